//! Behaviour without faults: volumes, data through every gateway, restarts and the cost of an idle cluster.

use std::thread;
use std::time::{Duration, Instant};

use xsan_protocol::proto::ClusterStatusReply;
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::load::nbd::NbdError;
use xsan_tests::load::stamp::{PAGE_SIZE, Stamp};
use xsan_tests::support::process;
use xsan_tests::support::wait::{Look, until};

/// Limits for an idle node: 2 % of a core and 200 MiB.
/// Debug builds get a higher CPU limit, which only detects busy loops. The counts below detect more.
const IDLE_CPU_SHARE_MAX: f64 = if cfg!(debug_assertions) { 0.25 } else { 0.02 };
const IDLE_RESIDENT_BYTES_MAX: u64 = 200 << 20;
/// Limits per second for all threads of an idle node, and for its shards. A busy host does not raise these counts.
/// Measured: 95 and 23.
const IDLE_WAKE_UPS_MAX: f64 = 250.0;
const IDLE_TURNS_MAX: f64 = 60.0;

#[test]
fn data_written_through_one_node_is_read_through_every_other() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("shared", "1GiB", 3).unwrap();
    let size_bytes = 1 << 30;

    let mut writer = cluster.connect(0, "shared").unwrap();
    assert_eq!(writer.size_bytes(), size_bytes);
    // Pages at both ends of the volume and at both sides of a block boundary.
    let pages = [0, 1, 1023, 1024, 100_000, size_bytes / PAGE_SIZE as u64 - 1];
    for page in pages {
        let bytes = Stamp { page, generation: 1, seed: 1 }.to_page();
        writer.write(page * PAGE_SIZE as u64, &bytes).unwrap();
    }
    for node in 0..3 {
        let mut reader = cluster.connect(node, "shared").unwrap();
        let mut bytes = vec![0; PAGE_SIZE];
        for page in pages {
            reader.read(page * PAGE_SIZE as u64, &mut bytes).unwrap();
            assert_eq!(Stamp::generation_of(&bytes, page, 1), Ok(1), "through node {node}");
        }
        reader.read(50_000 * PAGE_SIZE as u64, &mut bytes).unwrap();
        assert_eq!(Stamp::generation_of(&bytes, 50_000, 1), Ok(0), "a page that was never written");
    }
    drop(writer);
    cluster.stop().unwrap();
}

#[test]
fn sectors_zeroes_and_trims_are_exact() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("exact", "64MiB", 3).unwrap();
    let mut client = cluster.connect(1, "exact").unwrap();
    // The model mirrors the first MiB of the volume: every operation changes both.
    let mut model = vec![0_u8; 1 << 20];
    let mut random = xsan_tests::support::random::Random::new(42);
    for step in 0..400_u64 {
        let sector_count = random.within(1..40);
        let first = random.within(0..(model.len() as u64 / 512) - sector_count);
        let (offset, length) = (first * 512, sector_count * 512);
        let range = offset as usize..(offset + length) as usize;
        match step % 5 {
            0..=2 => {
                random.fill(&mut model[range.clone()]);
                client.write(offset, &model[range]).unwrap();
            }
            3 => {
                model[range].fill(0);
                client.write_zeroes(offset, length as u32).unwrap();
            }
            _ => {
                let mut bytes = vec![0; range.len()];
                client.read(offset, &mut bytes).unwrap();
                assert!(bytes == model[range], "step {step}: {length} bytes at {offset}");
            }
        }
    }
    // A trim may clear its range or leave it unchanged, but must not change other bytes.
    client.trim(256 << 10, 256 << 10).unwrap();
    let mut bytes = vec![0; model.len()];
    client.read(0, &mut bytes).unwrap();
    assert!(bytes[..256 << 10] == model[..256 << 10]);
    assert!(bytes[512 << 10..] == model[512 << 10..]);
    let pages = bytes.as_chunks::<PAGE_SIZE>().0.iter().zip(model.as_chunks::<PAGE_SIZE>().0).enumerate();
    for (page, (bytes, before)) in pages.skip((256 << 10) / PAGE_SIZE).take((256 << 10) / PAGE_SIZE) {
        let zero = bytes.iter().all(|byte| *byte == 0);
        assert!(zero || bytes == before, "page {page} was trimmed, and holds neither old data nor zeroes");
    }
    client.flush().unwrap();
}

pub fn a_request_past_the_end_is_refused_and_the_connection_stays_open(cluster: &Cluster) {
    cluster.create_volume("small", "64MiB", 1).unwrap();
    let mut client = cluster.connect(0, "small").unwrap();
    let end = 64 << 20;
    let refused = client.read(end - 4096, &mut [0; 8192]);
    assert!(matches!(refused, Err(NbdError::Request(22))), "EINVAL expected: {refused:?}");
    let refused = client.write(end, &[1; 4096]);
    assert!(matches!(refused, Err(NbdError::Request(28))), "ENOSPC expected: {refused:?}");
    client.write(end - 4096, &[1; 4096]).unwrap();
    let mut bytes = [0; 4096];
    client.read(end - 4096, &mut bytes).unwrap();
    assert_eq!(bytes, [1; 4096]);
}

pub fn volumes_are_listed_resized_and_deleted(cluster: &Cluster) {
    cluster.create_volume("vm-1", "1GiB", 3).unwrap();
    cluster.create_volume("vm-2", "2GiB", 2).unwrap();

    let listed = cluster.cli(&["volume", "list"]).unwrap().succeeded().unwrap().stdout;
    assert!(listed.contains("vm-1") && listed.contains("vm-2"), "{listed}");
    cluster.cli_json(&["volume", "info", "vm-1"]).unwrap();

    cluster.cli(&["volume", "resize", "vm-1", "--size", "3GiB"]).unwrap().succeeded().unwrap();
    assert_eq!(cluster.connect(2, "vm-1").unwrap().size_bytes(), 3 << 30);

    cluster.cli(&["volume", "delete", "vm-2", "--yes"]).unwrap().succeeded().unwrap();
    let listed = cluster.cli(&["volume", "list"]).unwrap().succeeded().unwrap().stdout;
    assert!(!listed.contains("vm-2"), "{listed}");

    for command in [["cluster", "status"], ["node", "list"]] {
        let shown = cluster.cli(&command).unwrap().succeeded().unwrap().stdout;
        assert!(shown.contains("node-003"), "{command:?} shows:\n{shown}");
        cluster.cli_json(&command).unwrap();
    }
    let commands: [&[&str]; 6] = [
        &["cluster-status"],
        &["cluster-topology"],
        &["volume-info", "vm-1"],
        &["volume-layout", "vm-1"],
        &["block-location", "vm-1:0"],
        &["perf-stats"],
    ];
    for command in commands {
        let shown = cluster.debug(command).unwrap().succeeded().unwrap().stdout;
        assert!(!shown.trim().is_empty(), "{command:?} shows nothing");
    }
}

#[test]
fn a_clean_stop_and_start_keeps_everything() {
    let mut cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("kept", "256MiB", 3).unwrap();
    let stamp = Stamp { page: 77, generation: 9, seed: 3 };
    cluster.connect(0, "kept").unwrap().write(77 * PAGE_SIZE as u64, &stamp.to_page()).unwrap();

    for node in 0..3 {
        cluster.stop_node(node).unwrap();
    }
    let started = Instant::now();
    cluster.start_again(&[0, 1, 2]).unwrap();
    let mut bytes = vec![0; PAGE_SIZE];
    cluster.connect(1, "kept").unwrap().read(77 * PAGE_SIZE as u64, &mut bytes).unwrap();
    println!("all three nodes stopped and started: served after {:?}", started.elapsed());
    assert_eq!(Stamp::generation_of(&bytes, 77, 3), Ok(9));
    cluster.wait_healthy(SETTLE_DEADLINE).unwrap();
}

#[test]
fn a_killed_supervisor_takes_its_processes_with_it() {
    let mut cluster = Cluster::start_small(1).unwrap();
    let children =
        [cluster.node(0).child("xsan-control").unwrap(), cluster.node(0).child("xsan-data").unwrap()];
    cluster.kill_node(0).unwrap();
    for child in &children {
        assert!(child.has_ended().unwrap());
    }
    cluster.restart(0).unwrap();
}

mod timed {
    use super::*;

    #[test]
    fn an_idle_cluster_costs_little() {
        let cluster = Cluster::start(3).unwrap();
        cluster.create_volume("idle", "1GiB", 3).unwrap();
        let span = Duration::from_secs(10);
        let before: Vec<process::Usage> = cluster.nodes().iter().map(|node| node.usage().unwrap()).collect();
        let processes = cluster.processes().unwrap();
        let counts = || {
            let wake_ups = processes.iter().map(|pid| process::wake_ups(*pid).unwrap()).sum::<u64>();
            [wake_ups, cluster.control().counter("turns").unwrap()].map(|count| count as f64 / 3.0)
        };
        let (began, counted) = (Instant::now(), counts());
        // CPU use is measured over a fixed time, so this test has to sleep.
        thread::sleep(span);
        let (now, span) = (counts(), began.elapsed());
        let [wake_ups, turns] = [0, 1].map(|index| (now[index] - counted[index]) / span.as_secs_f64());
        println!("an idle node has {wake_ups:.0} wake-ups and {turns:.0} turns per second");
        assert!(wake_ups < IDLE_WAKE_UPS_MAX && turns < IDLE_TURNS_MAX);
        for (node, before) in cluster.nodes().iter().zip(before) {
            let after = node.usage().unwrap();
            let share = (after.cpu - before.cpu).as_secs_f64() / span.as_secs_f64();
            println!(
                "{} idle: {:.2} % of a core, {} MiB",
                node.name,
                share * 100.0,
                after.resident_bytes >> 20
            );
            assert!(share < IDLE_CPU_SHARE_MAX, "{} uses {:.2} % of a core", node.name, share * 100.0);
            assert!(
                after.resident_bytes < IDLE_RESIDENT_BYTES_MAX,
                "{} uses {} bytes",
                node.name,
                after.resident_bytes
            );
        }
    }
}

#[test]
fn a_deleted_volume_gives_its_space_back() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("kept", "1GiB", 3).unwrap();
    cluster.create_volume("dropped", "1GiB", 3).unwrap();
    let (mebibyte, size_bytes) = (vec![7; 1 << 20], 32 << 20);
    let mut kept = cluster.connect(1, "kept").unwrap();
    kept.write(0, &mebibyte).unwrap();
    let mut dropped = cluster.connect(0, "dropped").unwrap();
    for offset in (0..size_bytes).step_by(mebibyte.len()) {
        dropped.write(offset, &mebibyte).unwrap();
    }
    let replicas_bytes = 3 * size_bytes;
    let holds = |status: &ClusterStatusReply| status.used_bytes >= replicas_bytes;
    cluster.wait_status("the space to be used", SETTLE_DEADLINE, holds).unwrap();
    drop(dropped);
    // The cluster needs a moment to notice that the client has disconnected.
    until("the volume to be deleted", SETTLE_DEADLINE, || {
        let answer = cluster.cli(&["volume", "delete", "dropped", "--yes"])?;
        Ok(if answer.succeeded().is_ok() {
            Look::Done(())
        } else {
            Look::NotYet("it is attached".to_owned())
        })
    })
    .unwrap();
    let freed = |status: &ClusterStatusReply| status.used_bytes < replicas_bytes / 4;
    cluster.wait_status("the space to be free", SETTLE_DEADLINE, freed).unwrap();
    let mut bytes = vec![0; mebibyte.len()];
    kept.read(0, &mut bytes).unwrap();
    assert!(bytes == mebibyte, "the other volume has changed");
}

#[test]
fn a_gateway_reads_its_own_replicas_and_flushes_in_one_round() {
    const BLOCKS: u64 = 32;
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("v", "128MiB", 3).unwrap();
    let offsets = || (0..BLOCKS).map(|block| block << 22);
    let counted = |name: &str, work: &mut dyn FnMut()| {
        let before = cluster.control().counter(name).unwrap();
        work();
        cluster.control().counter(name).unwrap() - before
    };
    // Node 2 has two shards. Two rounds took 15 frames for each write.
    let mut first = cluster.connect(2, "v").unwrap();
    until("the volume to be attached at one node", SETTLE_DEADLINE, || {
        let attached = cluster.control().volume("v")?.attached;
        Ok(if attached.len() == 1 { Look::Done(()) } else { Look::NotYet(attached.join(", ")) })
    })
    .unwrap();
    // The first flush covers all groups.
    first.flush().unwrap();
    let frames = counted("frames_sent", &mut || {
        for offset in (0..8).flat_map(|_| offsets()) {
            first.write(offset, &[1; 4096]).and_then(|()| first.flush()).unwrap();
        }
    });
    assert!(frames < 8 * BLOCKS * 10, "{frames} frames");

    let mut second = cluster.connect(1, "v").unwrap();
    // The attachment makes a new map. A member refuses local reads while it has another map than its primary.
    until("local reads under one map", SETTLE_DEADLINE, || {
        let local_reads = counted("local_reads", &mut || {
            for value in 2..6 {
                offsets().for_each(|offset| second.write(offset, &[value; 4096]).unwrap());
                for offset in offsets() {
                    let mut page = [0; 4096];
                    first.read(offset, &mut page).unwrap();
                    assert_eq!(page, [value; 4096]);
                }
            }
        });
        Ok(if local_reads >= BLOCKS {
            Look::Done(())
        } else {
            Look::NotYet(format!("{local_reads} local reads"))
        })
    })
    .unwrap();
    cluster.write_until_cached(|| second.write(0, &[1; 4096]).unwrap()).unwrap();
    let flushes = counted("device_flushes", &mut || first.flush().unwrap());
    assert!(flushes >= 3, "the writes of another gateway got {flushes} flushes");
    drop((first, second));
    cluster.stop().unwrap();
}
