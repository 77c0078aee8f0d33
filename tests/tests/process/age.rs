//! A cluster in its second year: many snapshots of small changes, which come and go.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::faults::rot;
use xsan_tests::load::files::Mount;
use xsan_tests::load::nbd::{Client, NbdError};
use xsan_tests::support::random::Random;
use xsan_tests::support::wait::{Look, until};

#[path = "age/counters.rs"]
mod counters;
#[path = "age/files.rs"]
mod files;
#[path = "age/soak.rs"]
mod soak;

const PAGE: usize = 4096;
const UNIT: usize = 64 << 10;
const BLOCK: usize = 4 << 20;
const MIB: u64 = 1 << 20;
const DEADLINE: Duration = Duration::from_secs(90);

/// Nodes that interleave the units of a snapshot within a second.
fn start(nodes: usize) -> Cluster {
    let configure = |config: &mut serde_json::Value, _: &_| config["storage"]["compress_after"] = "1s".into();
    Cluster::start_with(nodes, NodeOptions { configure, ..NodeOptions::small() }).unwrap()
}

fn used_bytes(cluster: &Cluster) -> u64 {
    cluster.status().unwrap().used_bytes
}

fn wait_until_used(cluster: &Cluster, bytes_max: u64) {
    until(&format!("at most {bytes_max} used bytes"), DEADLINE, || {
        let used = cluster.status()?.used_bytes;
        Ok(if used <= bytes_max { Look::Done(()) } else { Look::NotYet(used.to_string()) })
    })
    .unwrap();
}

fn wait_for_layers(cluster: &Cluster, count: usize) {
    until(&format!("{count} layers"), DEADLINE, || {
        let found = cluster.control().map()?.layers.len();
        Ok(if found == count { Look::Done(()) } else { Look::NotYet(found.to_string()) })
    })
    .unwrap();
}

/// Writes random pages of a volume, and of its model. Returns `false` once the store is full.
fn write_pages(client: &mut Client, content: &mut [u8], count: usize, random: &mut Random) -> bool {
    (0..count).all(|_| {
        let (at, mut page) = (random.index(content.len() / PAGE) * PAGE, [0; PAGE]);
        random.fill(&mut page);
        is_taken(client.write(at as u64, &page))
            .then(|| content[at..at + PAGE].copy_from_slice(&page))
            .is_some()
    })
}

fn is_taken(result: Result<(), NbdError>) -> bool {
    assert!(matches!(result, Ok(()) | Err(NbdError::Request(28))), "only ENOSPC may refuse: {result:?}");
    result.is_ok()
}

/// These 19 MiB took 277 MiB, and a read of 1 MiB needed 111 reads of the device.
#[test]
fn snapshots_cost_about_what_was_written() {
    let configure = |config: &mut serde_json::Value, _: &_| config["storage"]["compress_after"] = "1s".into();
    let mut cluster = Cluster::start_with(1, NodeOptions { configure, ..NodeOptions::default() }).unwrap();
    cluster.create_volume("vm", "64MiB", 1).unwrap();
    let (mut content, mut random) = (cluster.fill(0, "vm", 64 << 20, 1).unwrap(), Random::new(2));
    let (mut client, mut tenth) = (cluster.connect(0, "vm").unwrap(), Vec::new());
    cluster.control().take_snapshot("vm@0").unwrap();
    for number in 1..=30 {
        assert!(write_pages(&mut client, &mut content, 160, &mut random));
        cluster.control().take_snapshot(&format!("vm@{number}")).unwrap();
        if number == 10 {
            tenth.clone_from(&content);
        }
    }
    cluster.wait_destaged().unwrap();
    wait_until_used(&cluster, (64 + 60) * MIB);
    let device_reads =
        || -> u64 { cluster.control().latencies("device.read").unwrap().iter().map(|one| one.count).sum() };
    let reads = until("few reads of the device", DEADLINE, || {
        let (before, mut read) = (device_reads(), vec![0; MIB as usize]);
        for (at, expected) in (0..).step_by(read.len()).zip(content.chunks(read.len())) {
            client.read(at, &mut read)?;
            assert!(read == expected);
        }
        let each = (device_reads() - before) / 64;
        Ok(if each <= 48 { Look::Done(each) } else { Look::NotYet(each.to_string()) })
    });
    println!(
        "the snapshots take {} MiB; 1 MiB takes {} reads",
        used_bytes(&cluster) / MIB - 64,
        reads.unwrap()
    );
    drop(client);
    cluster.kill_node(0).unwrap();
    cluster.start_again(&[0]).unwrap();
    cluster.wait_healthy(DEADLINE).unwrap();
    // Two runs merge at once: one into interleaved units, and one into the first layer.
    for number in (0..30).filter(|number| *number != 10) {
        cluster.run(&format!("snapshot delete --yes vm@{number}")).unwrap();
    }
    wait_for_layers(&cluster, 3);
    wait_until_used(&cluster, (64 + 20) * MIB);
    assert!(cluster.content(0, "vm", content.len()).unwrap() == content);
    assert!(cluster.content(0, "vm@10", content.len()).unwrap() == tenth);
}

/// A store that was full of units to interleave refused writes for 147 s, until its next period.
#[test]
fn a_crowded_store_packs_its_snapshots_at_once() {
    let cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("vm", "32MiB", 1).unwrap();
    let (mut content, mut random) = (cluster.fill(0, "vm", 32 << 20, 1).unwrap(), Random::new(2));
    let mut client = cluster.connect(0, "vm").unwrap();
    // Unpacked, these take one and a half times the store.
    for number in 0..26 {
        cluster.control().take_snapshot(&format!("vm@{number}")).unwrap();
        until("room", Duration::from_secs(30), || {
            let is_taken = write_pages(&mut client, &mut content, 300, &mut random);
            Ok(if is_taken { Look::Done(()) } else { Look::NotYet(used_bytes(&cluster).to_string()) })
        })
        .unwrap();
    }
    assert!(cluster.content(0, "vm", content.len()).unwrap() == content);
}

/// All volumes got ENOSPC at 35 %, and some writes from 8 % on, while the cluster offered room.
#[test]
fn single_pages_and_trims_fill_a_store_before_it_refuses_them() {
    let cluster = start(1);
    cluster.create_volume("vm", "1GiB", 1).unwrap();
    let (mut client, mut pages) = (cluster.connect(0, "vm").unwrap(), 0);
    let rounds = (0..100).take_while(|round| {
        let all_taken = (0..256).map(|block| (block * BLOCK) as u64).all(|at| {
            let is_write = round % 2 == 0;
            let is_taken =
                is_taken(if is_write { client.write(at, &[1; PAGE]) } else { client.trim(at, UNIT as u32) });
            pages += u64::from(is_write && is_taken);
            is_taken
        });
        all_taken && cluster.control().take_snapshot(&format!("vm@{round}")).is_ok()
    });
    let rounds = rounds.count();
    let status = cluster.status().unwrap();
    let [shown, data] =
        [status.used_bytes, pages * UNIT as u64].map(|bytes| bytes * 100 / status.capacity_bytes);
    println!("refused in round {rounds}: the store shows {shown} %, and data fills {data} %");
    assert!(shown >= 90 && data >= 80);
    assert!(status.usable.iter().all(|space| space.free_bytes == 0), "{:?}", status.usable);
    for round in 0..rounds {
        cluster.run(&format!("snapshot delete --yes vm@{round}")).unwrap();
    }
    wait_for_layers(&cluster, 2);
    wait_until_used(&cluster, 2 * 256 * UNIT as u64);
    client.write(0, &[2; PAGE]).unwrap();
}

/// Interleaved units need plain capacity to be merged, on every replica.
#[test]
fn deleted_snapshots_of_several_clones_free_space_in_full_stores() {
    let cluster = start(3);
    cluster.create_volume("template", "4MiB", 3).unwrap();
    let (base, mut random) = (cluster.fill(0, "template", BLOCK, 1).unwrap(), Random::new(2));
    cluster.control().take_snapshot("template@base").unwrap();
    let names = ["a", "b", "c"].map(str::to_owned);
    cluster.control().clone_snapshot("template@base", &names, 1).unwrap();
    let contents = names.each_ref().map(|name| {
        let (mut client, mut content) = (cluster.connect(0, name).unwrap(), base.clone());
        for number in 0..4 {
            // Each snapshot has the same two pages of every unit.
            for (at, unit) in (0..).step_by(UNIT).zip(content.chunks_mut(UNIT)) {
                random.fill(&mut unit[..2 * PAGE]);
                client.write(at, &unit[..2 * PAGE]).unwrap();
            }
            // A block that is still being destaged is interleaved in two steps, and may keep one unit more.
            rot::wait_destaged(&cluster, name, 1).unwrap();
            cluster.control().take_snapshot(&format!("{name}@{number}")).unwrap();
        }
        content
    });
    // Each of the twelve layers takes a slot, which counts like twelve units.
    wait_until_used(&cluster, 3 * (64 + 12 * 8) * UNIT as u64);
    cluster.create_volume("other", "1GiB", 3).unwrap();
    let mut other = cluster.connect(0, "other").unwrap();
    let mut next = (0..1 << 30).step_by(UNIT);
    assert!(next.any(|at| !is_taken(other.write(at, &base[..UNIT]))));
    cluster.wait_destaged().unwrap();
    let full = used_bytes(&cluster);
    for (name, number) in names.iter().flat_map(|name| (0..3).map(move |number| (name, number))) {
        cluster.run(&format!("snapshot delete --yes {name}@{number}")).unwrap();
    }
    wait_until_used(&cluster, full - 3 * 60 * UNIT as u64);
    wait_for_layers(&cluster, 2 + 3 * 2);
    other.write(next.next().unwrap(), &base[..UNIT]).unwrap();
    for (node, (name, content)) in names.iter().zip(contents).enumerate() {
        assert!(cluster.content(node, name, BLOCK).unwrap() == content);
    }
}

/// A unit with holes counted as one that another replica may have interleaved. So its merge waited for room.
#[test]
fn deleted_snapshots_of_a_thin_volume_free_space_in_full_stores() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("thin", "4MiB", 3).unwrap();
    let (mut client, mut content) = (cluster.connect(0, "thin").unwrap(), vec![0; BLOCK]);
    for number in 0..3 {
        cluster.control().take_snapshot(&format!("thin@{number}")).unwrap();
        for at in (number * PAGE..BLOCK).step_by(UNIT) {
            content[at..at + PAGE].fill(1 + number as u8);
            client.write(at as u64, &content[at..at + PAGE]).unwrap();
        }
    }
    cluster.create_volume("other", "1GiB", 3).unwrap();
    let mut other = cluster.connect(0, "other").unwrap();
    assert!((0..1 << 30).step_by(UNIT).any(|at| !is_taken(other.write(at, &[1; UNIT]))));
    cluster.wait_destaged().unwrap();
    let layers = cluster.control().map().unwrap().layers.len();
    cluster.run("snapshot delete --yes thin@1").unwrap();
    wait_for_layers(&cluster, layers - 1);
    assert!(cluster.content(1, "thin", BLOCK).unwrap() == content);
}

/// A family merged one layer at a time, so 931 deleted layers waited after a minute.
#[test]
fn merges_keep_up_with_the_schedules_of_many_clones() {
    const CLONES: usize = 80;
    let cluster = start(3);
    cluster.run("policy create often").unwrap();
    cluster.run("volume create --name template --size 4MiB --policy often").unwrap();
    cluster.fill(0, "template", BLOCK, 1).unwrap();
    cluster.control().take_snapshot("template@base").unwrap();
    let names = Vec::from_iter((0..CLONES).map(|number| format!("vm-{number}")));
    cluster.control().clone_snapshot("template@base", &names, 16).unwrap();
    cluster.run("policy set often --snapshots 5s:1").unwrap();
    let (started, mut most) = (Instant::now(), 0);
    let first = cluster.control().map().unwrap().layer_end;
    // Each snapshot takes two numbers.
    until("four rounds of snapshots", DEADLINE, || {
        let map = cluster.control().map()?;
        // Each volume and snapshot has one layer. All others wait for a merge.
        most = most.max(map.layers.len().saturating_sub(map.volumes.len()));
        let rounds = (map.layer_end - first) as usize / 2 / CLONES;
        Ok(if rounds >= 4 { Look::Done(()) } else { Look::NotYet(rounds.to_string()) })
    })
    .unwrap();
    println!("at most {most} layers waited in {:.1?}", started.elapsed());
    assert!(most < 2 * CLONES);
}

/// A node that stopped directly after 64 MiB of flushed writes got 61 MiB of them again.
#[test]
fn a_node_that_stops_keeps_the_writes_that_it_has() {
    let mut cluster = Cluster::start(3).unwrap();
    cluster.run("policy set default --locality any").unwrap();
    cluster.create_volume("vm", "256MiB", 3).unwrap();
    let mut client = cluster.connect(0, "vm").unwrap();
    // Each write is the last one of its block, and nearly each the last one of its group.
    (0..64).for_each(|block| client.write((block * BLOCK) as u64, &vec![1; MIB as usize]).unwrap());
    client.flush().unwrap();
    cluster.stop_node(2).unwrap();
    client.write(0, &[2; PAGE]).unwrap();
    cluster.start_again(&[2]).unwrap();
    let moved = cluster.wait_healthy(DEADLINE).unwrap().groups.unwrap().resync_bytes_moved;
    println!("{moved} bytes were sent again");
    // A member learns some milliseconds later that a write is acknowledged.
    assert!((1..=16 * MIB).contains(&moved));
}

/// Makes synced files of one size from 16 threads, until each of them is refused. Returns all, also incomplete ones.
fn fill_with_files(mount: &Mount, size: usize) -> Vec<PathBuf> {
    let fill = |thread: u64| {
        let (mut content, mut paths) = (vec![0; size], Vec::new());
        Random::new(thread).fill(&mut content);
        loop {
            let path = mount.path(&format!("{size}-{thread}-{}", paths.len()));
            let file = File::create(&path).inspect(|_| paths.push(path));
            if let Err(error) =
                file.and_then(|mut file| file.write_all(&content).and_then(|()| file.sync_all()))
            {
                assert_eq!(error.raw_os_error(), Some(libc::ENOSPC));
                return paths;
            }
        }
    };
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..16).map(|thread| scope.spawn(move || fill(thread))));
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    })
}

/// The smallest of these files lie in the database of the file system.
#[test]
fn a_cluster_that_files_have_filled_takes_writes_after_their_deletion() {
    let cluster = start(1);
    cluster.create_volume("ballast", "128MiB", 1).unwrap();
    cluster.run("policy create one --replica-count 1").unwrap();
    cluster.run("fs create home --policy one").unwrap();
    cluster.fill(0, "ballast", 96 << 20, 1).unwrap();
    let mount = Mount::start(&cluster, 0, "home").unwrap();
    for size in [4000, 12 << 10, 3 << 20] {
        let paths = fill_with_files(&mount, size);
        paths.iter().for_each(|path| fs::remove_file(path).unwrap());
        let (path, mut content) = (mount.path("large"), vec![0; paths.len() * size / 3]);
        Random::new(1).fill(&mut content);
        until("room for a third of the deleted bytes", DEADLINE, || {
            let written =
                File::create(&path).and_then(|mut file| file.write_all(&content).and(file.sync_all()));
            Ok(written.map_or_else(|error| Look::NotYet(error.to_string()), Look::Done))
        })
        .unwrap();
        assert!(fs::read(&path).unwrap() == content);
        fs::remove_file(&path).unwrap();
        println!("{} files of {size} bytes", paths.len());
    }
}
