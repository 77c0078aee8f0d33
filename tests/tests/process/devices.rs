//! Devices that fail under load.
//!
//! Replicas of a failed device move to other stores, no client sees an error, and `health` names the device.
//! The tests use loop devices and need root.

use std::time::{Duration, Instant};

use serde_json::Value;
use xsan_protocol::proto::NodeStatus;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::faults::device::LoopDevice;
use xsan_tests::faults::power::Disk;
use xsan_tests::load::crowd::{Crowd, Region};
use xsan_tests::load::nbd::request_header;
use xsan_tests::load::stamp::{PAGE_SIZE, Stamp};
use xsan_tests::support::wait::{Look, until};

const VOLUME: &str = "device";
const VOLUME_PAGES: u64 = (256 << 20) / PAGE_SIZE as u64;
const PAGES_AT_ONCE: u64 = 256;
const SEED: u64 = 91;
const DEVICE_BYTES: u64 = 1 << 30;
/// Size of the pool: less than the volume, and more than an empty store needs.
const POOL_BYTES: u64 = 200 << 20;
/// Time limit for a clean stop of a node with a failed store. Waiting for flushes would take 5 s.
const STOP_MAX: Duration = Duration::from_secs(4);
const OPERATIONS_AFTER: u64 = 200;
const VICTIM: usize = 1;

fn start(devices: &[&dyn Fn(&Cluster) -> LoopDevice]) -> Cluster {
    let mut cluster = Cluster::prepare(NodeOptions::default()).unwrap();
    for device in devices {
        let device = device(&cluster);
        cluster.use_device(VICTIM, device);
    }
    cluster.add_nodes(3).unwrap();
    cluster.create_volume(VOLUME, "256MiB", 3).unwrap();
    cluster
}

fn over_file(cluster: &Cluster, name: &str) -> LoopDevice {
    LoopDevice::over_file(&cluster.directory().join(name), DEVICE_BYTES).unwrap()
}

/// Waits until `health` reports the node's failed store and exits with the code for errors.
fn wait_store_failed_reported(cluster: &Cluster) {
    until("health to name the failed store", SETTLE_DEADLINE, || {
        let answer = cluster.cli(&["--json", "health"])?;
        let findings: Value = serde_json::from_str(&answer.stdout)?;
        let named = findings.as_array().into_iter().flatten().any(|finding| {
            finding["code"] == "STORE_FAILED" && finding.to_string().contains(&cluster.node(VICTIM).name)
        });
        Ok(if named && answer.exit_code == Some(2) { Look::Done(()) } else { Look::NotYet(answer.stdout) })
    })
    .unwrap();
}

#[test]
fn clients_continue_when_a_device_becomes_read_only() {
    let cluster = start(&[&|cluster| over_file(cluster, "disk.img")]);
    let region = Region { first: 0, pages: VOLUME_PAGES, round: 0 };
    let crowd = Crowd::start(&cluster, VOLUME, region, 90).unwrap();
    crowd.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE, &[]).unwrap();
    cluster.device(VICTIM).set_read_only(true).unwrap();
    wait_store_failed_reported(&cluster);
    crowd.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE, &[]).unwrap();

    cluster.device(VICTIM).set_read_only(false).unwrap();
    cluster.kill_data(VICTIM).unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    crowd.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE, &[]).unwrap();
    let summary = crowd.finish(&cluster, &[VICTIM]).unwrap();
    println!("a device turned read-only, was repaired and its data process started again: {summary:?}");
    assert_eq!(summary.disconnects, 1, "only the killed process's client lost its connection");
}

#[test]
fn a_disconnected_disk_returns_to_its_running_node_three_times() {
    let cluster = start(&[&|cluster| over_file(cluster, "disk.img")]);
    let processes = cluster.processes().unwrap();
    let crowd =
        Crowd::start(&cluster, VOLUME, Region { first: 0, pages: VOLUME_PAGES / 8, round: 0 }, 93).unwrap();
    let reconnect = || {
        cluster.device(VICTIM).set_connected(false).unwrap();
        cluster.wait_finding("STORE_FAILED", "is disconnected", true).unwrap();
        cluster.device(VICTIM).set_connected(true).unwrap();
    };
    for _ in 0..3 {
        crowd.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE, &[]).unwrap();
        reconnect();
        cluster.wait_finding("STORE_FAILED", "", false).unwrap();
        cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    }
    let summary = crowd.finish(&cluster, &[VICTIM]).unwrap();
    assert_eq!((summary.disconnects, cluster.processes().unwrap()), (0, processes));
    let events = cluster.run("events").unwrap();
    assert!(events.contains("store-closed") && events.contains("store-opened"), "{events}");

    cluster.device(VICTIM).set_connected(false).unwrap();
    cluster.fill(0, VOLUME, PAGE_SIZE, 1).unwrap();
    reconnect();
    cluster.wait_finding("STORE_FAILED", "after 3 returns", true).unwrap();
    let new = over_file(&cluster, "new.img");
    let (node, old) = (&cluster.node(VICTIM).name, cluster.device(VICTIM).path().display());
    cluster
        .run(&format!("device replace {node} {old} {} --type ssd --yes --wait", new.path().display()))
        .unwrap();
    cluster.wait_finding("STORE_FAILED", "", false).unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
}

/// The failed reads counted as lost data, and `accept-loss` then zeroed pages that the disk still had.
#[test]
fn a_disk_that_is_disconnected_during_reads_has_lost_no_data() {
    let cluster = start(&[&|cluster| over_file(cluster, "disk.img")]);
    cluster.create_volume("single", "96MiB", 1).unwrap();
    let content = cluster.fill(0, "single", 96 << 20, 1).unwrap();
    cluster.connect(0, "single").unwrap().flush().unwrap();
    cluster.wait_destaged().unwrap();
    cluster.device(VICTIM).set_connected(false).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.content(0, "single", content.len()).is_ok());
        wait_store_failed_reported(&cluster);
        let health = cluster.cli(&["health"]).unwrap().stdout;
        assert!(!health.contains("DATA_LOST") && !health.contains("CHECKSUM_ERRORS"), "{health}");
        cluster.device(VICTIM).set_connected(true).unwrap();
        cluster.kill_data(VICTIM).unwrap();
    });
    assert!(cluster.content(0, "single", content.len()).unwrap() == content);
}

/// The cache device was shown as healthy, and `health` advised replacing the intact disk whose journal it held.
#[test]
fn a_disconnected_cache_device_is_named_and_its_store_returns_with_it() {
    let cluster = Cluster::start_small(3).unwrap();
    let (node, [cache, disk]) =
        (&cluster.node(VICTIM).name, ["cache.img", "disk.img"].map(|name| over_file(&cluster, name)));
    for (device, role) in [(&cache, "cache"), (&disk, "capacity")] {
        cluster
            .run(&format!("device add {node} {} --type ssd --role {role}", device.path().display()))
            .unwrap();
    }
    cluster.create_volume(VOLUME, "64MiB", 3).unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    cache.set_connected(false).unwrap();
    let content = cluster.fill(0, VOLUME, 64 << 20, 1).unwrap();
    cluster
        .wait_finding("CACHE_UNUSED", &format!("{} is disconnected", cache.path().display()), true)
        .unwrap();
    cluster.wait_finding("STORE_FAILED", "journal", true).unwrap();
    cache.set_connected(true).unwrap();
    ["STORE_FAILED", "CACHE_UNUSED"]
        .into_iter()
        .for_each(|code| cluster.wait_finding(code, "", false).unwrap());
    assert!(cluster.content(VICTIM, VOLUME, content.len()).unwrap() == content);
    cluster.stop().unwrap();
}

/// An idle store went on, although the cache of the device may have lost its journal too.
#[test]
fn a_failed_write_to_a_cache_device_fails_all_stores_with_a_journal_on_it() {
    let cluster = Cluster::start_small(3).unwrap();
    let devices = ["cache.img", "a.img", "b.img"].map(|name| over_file(&cluster, name));
    for (device, role) in devices.iter().zip(["ssd --role cache", "hdd", "hdd"]) {
        cluster.run(&format!("device add node-002 {} --type {role}", device.path().display())).unwrap();
    }
    cluster.run("policy create slow --replica-count 1 --media hdd").unwrap();
    cluster.run("volume create --name vm --size 4MiB --policy slow").unwrap();
    cluster.fill(0, "vm", 4096, 1).unwrap();
    cluster.connect(0, "vm").unwrap().flush().unwrap();
    cluster.wait_destaged().unwrap();
    devices[0].set_read_only(true).unwrap();
    let mut client = cluster.connect(0, "vm").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| client.write(0, &[7; 4096]).is_ok());
        for disk in &devices[1..] {
            let problem =
                format!("{} has its journal on {}", disk.path().display(), devices[0].path().display());
            cluster.wait_finding("STORE_FAILED", &problem, true).unwrap();
        }
        devices[0].set_read_only(false).unwrap();
        cluster.kill_data(VICTIM).unwrap();
    });
}

mod timed {
    use super::*;

    #[test]
    fn replicas_of_a_failed_device_are_rebuilt_on_the_nodes_other_device() {
        let mut cluster = start(&[&|cluster| over_file(cluster, "disk-1.img"), &|cluster| {
            over_file(cluster, "disk-2.img")
        }]);
        let processes = cluster.processes().unwrap();
        let region = Region { first: 0, pages: VOLUME_PAGES, round: 0 };
        let crowd = Crowd::start(&cluster, VOLUME, region, 92).unwrap();
        crowd.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE, &[]).unwrap();
        cluster.device(VICTIM).set_read_only(true).unwrap();
        wait_store_failed_reported(&cluster);
        let name = &cluster.node(VICTIM).name;
        cluster
            .wait_status("every replica of the node to act", RESYNC_DEADLINE, |status| {
                let groups = status.groups.unwrap_or_default();
                let is_it = |node: &&NodeStatus| node.node.as_ref().is_some_and(|node| node.name == *name);
                let node = status.nodes.iter().find(is_it).unwrap();
                let failed = node.stores.iter().filter(|store| store.failed).count();
                assert!(failed <= 1, "the other device must not fail");
                failed == 1 && node.member_groups == groups.total && groups.healthy == groups.total
            })
            .unwrap();
        crowd.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE, &[]).unwrap();
        let summary = crowd.finish(&cluster, &[VICTIM]).unwrap();
        println!("one of a node's two devices failed, and all of its replicas are on the other: {summary:?}");
        assert_eq!(
            (summary.disconnects, cluster.processes().unwrap()),
            (0, processes),
            "no connection broke and no process ended"
        );
        // Regression: a node with a failed store did not stop until it was killed.
        let begin = Instant::now();
        cluster.stop_node(VICTIM).unwrap();
        assert!(begin.elapsed() < STOP_MAX, "{:?}", begin.elapsed());
    }
}

#[test]
fn clients_continue_when_the_pool_of_a_thin_device_is_full() {
    // The pool has room for the empty store, but not for the volume's data.
    let cluster = start(&[&|_| LoopDevice::over_memory(DEVICE_BYTES, POOL_BYTES).unwrap()]);
    let mut client = cluster.connect(0, VOLUME).unwrap();
    // Every page contains its own number, so that misplaced data is detected.
    let content = |first: u64| -> Vec<u8> {
        (first..first + PAGES_AT_ONCE)
            .flat_map(|page| Stamp { page, generation: 1, seed: SEED }.to_page())
            .collect()
    };
    let firsts = (0..VOLUME_PAGES).step_by(PAGES_AT_ONCE as usize);
    for first in firsts.clone() {
        client.write(first * PAGE_SIZE as u64, &content(first)).unwrap();
    }
    client.flush().unwrap();
    wait_store_failed_reported(&cluster);
    let mut read = vec![0; PAGES_AT_ONCE as usize * PAGE_SIZE];
    for first in firsts {
        client.read(first * PAGE_SIZE as u64, &mut read).unwrap();
        for (page, bytes) in (first..).zip(read.as_chunks::<PAGE_SIZE>().0) {
            assert_eq!(Stamp::generation_of(bytes, page, SEED), Ok(1));
        }
    }
}

/// udev gives up on a disk that has a lock.
#[test]
fn a_disk_is_open_exclusively_and_has_no_lock() {
    use std::os::unix::fs::OpenOptionsExt;
    let cluster = start(&[&|cluster| over_file(cluster, "disk.img")]);
    let open =
        |flags| std::fs::File::options().read(true).custom_flags(flags).open(cluster.device(VICTIM).path());
    assert_eq!(open(libc::O_EXCL).unwrap_err().raw_os_error(), Some(libc::EBUSY));
    open(0).unwrap().try_lock_shared().unwrap();
}

/// A read waited for as long as the disk of its home hung, although two replicas were up. `health` blamed the network.
#[test]
fn no_request_waits_for_a_hanging_disk_for_more_than_three_seconds() -> anyhow::Result<()> {
    const WAIT_MAX: Duration = Duration::from_secs(3);
    const MIB: usize = 1 << 20;
    let scratch = tempfile::tempdir()?;
    let disk = Disk::create(&scratch.path().join("disk"), DEVICE_BYTES)?;
    let devices = [(VICTIM, vec![disk.device.path().to_owned()])].into();
    let cluster = Cluster::start_with(3, NodeOptions { devices, ..NodeOptions::one_shard() })?;
    let name = &cluster.node(VICTIM).name;
    cluster.run("policy set default --locality auto")?;
    cluster.run("volume create home --size 64MiB")?;
    let mut client =
        xsan_tests::load::nbd::Client::connect(cluster.node(VICTIM).socket(), "home", SETTLE_DEADLINE)?;
    (0..64).try_for_each(|index| client.write(index << 20, &vec![index as u8 + 1; MIB]))?;
    client.flush()?;
    // The first request to meet the hang is a read at the home, then a write there, then a write from elsewhere.
    cluster.run("policy create spread --locality any")?;
    cluster.run("volume create spread --size 64MiB --policy spread")?;
    let mut other = cluster.connect(0, "spread")?;
    for first in ["read", "write", "remote write"] {
        cluster.wait_healthy(RESYNC_DEADLINE)?;
        cluster.wait_destaged()?;
        disk.device.drop_cache()?;
        let (hang, begun) = (disk.hold(), Instant::now());
        let mut longest = Duration::ZERO;
        for index in 0..64 {
            let (started, mut page) = (Instant::now(), [index as u8 + 1; PAGE_SIZE]);
            match first {
                "read" => client.read((index << 20) + 8192, &mut page)?,
                "write" => client.write(index << 20, &page)?,
                _ => other.write(index << 20, &page)?,
            }
            assert_eq!(page, [index as u8 + 1; PAGE_SIZE]);
            longest = longest.max(started.elapsed());
        }
        println!("{first}: the longest of 64 took {longest:?}, and all {:?}", begun.elapsed());
        assert!(longest <= WAIT_MAX, "{first}: {longest:?}");
        assert!(begun.elapsed() <= 2 * WAIT_MAX, "{first}: each group has waited by itself");
        cluster.wait_finding(
            "DEVICE_HANGS",
            &format!("{} of node {name}", disk.device.path().display()),
            true,
        )?;
        drop(hang);
        cluster.wait_finding("DEVICE_HANGS", name, false)?;
    }
    cluster.wait_healthy(RESYNC_DEADLINE)?;
    Ok(())
}

/// Six reads reached the devices, however many there were. Over hard disks that was 157 MB/s.
#[test]
fn one_connection_gets_64_large_reads_to_a_paused_device() -> anyhow::Result<()> {
    const READ_BYTES: u64 = 256 << 10;
    let scratch = tempfile::tempdir()?;
    let disk = Disk::create(&scratch.path().join("disk"), DEVICE_BYTES)?;
    let devices = [(0, vec![disk.device.path().to_owned()])].into();
    let cluster = Cluster::start_with(1, NodeOptions { devices, ..NodeOptions::one_shard() })?;
    cluster.create_volume(VOLUME, "64MiB", 1)?;
    cluster.fill(0, VOLUME, 64 << 20, 1)?;
    cluster.wait_destaged()?;
    let mut client = cluster.connect(0, VOLUME)?;
    disk.device.drop_cache()?;
    let paused = disk.hold();
    // Each MiB was written at once, so each read is one request to the device. The kernel cannot merge them.
    for number in 0..64 {
        client.send_raw(&request_header(0, 0, number, number << 20, READ_BYTES as u32))?;
    }
    until("64 reads at the device", SETTLE_DEADLINE, || {
        let count = disk.device.reads_in_flight()?;
        Ok(if count == 64 { Look::Done(()) } else { Look::NotYet(format!("{count} reads")) })
    })?;
    drop(paused);
    Ok(())
}
