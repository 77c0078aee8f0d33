//! `xsan-debug why` names the reason for slow operations. The tests cause each reason in turn. They need root.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::Value;
use xsan_tests::cluster::node::{NodeOptions, node_name};
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::faults::device::LoopDevice;
use xsan_tests::faults::switch::Link;
use xsan_tests::faults::throttle::SlowWrites;
use xsan_tests::load::fio::Job;
use xsan_tests::load::writer::{Pages, Work, Writer};
use xsan_tests::support::wait::{Look, until};

const VOLUME: &str = "slow";
/// Index of the node that has a loop device, or slow links.
const VICTIM: usize = 1;
const OPERATIONS: u64 = 200;
const BULK_BYTES: u64 = 768 << 20;

/// One client that writes to all groups.
fn writer(cluster: &Cluster) -> Writer {
    cluster.create_volume(VOLUME, "256MiB", 3).unwrap();
    let pages = Pages { first: 0, step: 16, count: (256 << 20) / 4096 / 16 };
    let writer = Writer::start(Work::new(vec![cluster.node(0).nbd], VOLUME, pages, 3)).unwrap();
    writer.wait_operations(OPERATIONS, SETTLE_DEADLINE).unwrap();
    writer
}

/// Waits until `why` names this reason first. `node`: the node that it must name, if any.
fn wait_reason(cluster: &Cluster, reason: &str, node: Option<usize>) -> anyhow::Result<()> {
    let node = node.map_or(Value::Null, |index| node_name(index).into());
    until(reason, SETTLE_DEADLINE, || {
        let answer = cluster.debug(&["--json", "why", VOLUME, "--seconds", "1"])?.succeeded()?;
        let answer: Value = serde_json::from_str(&answer.stdout)?;
        let first = &answer["reasons"][0];
        let is_it = first["reason"] == reason && (node.is_null() || first["node"] == node);
        Ok(if is_it { Look::Done(()) } else { Look::NotYet(answer.to_string()) })
    })
}

#[test]
fn limits_devices_cores_and_rebuilds_are_named() {
    let mut cluster =
        Cluster::prepare(NodeOptions { file_size: "2GiB".into(), ..NodeOptions::default() }).unwrap();
    let device = LoopDevice::over_file(&cluster.directory().join("disk.img"), 2 << 30).unwrap();
    let path = device.path().to_owned();
    cluster.use_device(VICTIM, device);
    cluster.add_nodes(3).unwrap();
    let writer = writer(&cluster);

    cluster.cli(&["volume", "qos", VOLUME, "--iops-max", "50"]).unwrap().succeeded().unwrap();
    wait_reason(&cluster, "limit", None).unwrap();
    cluster.cli(&["volume", "qos", VOLUME, "--iops-max", "off"]).unwrap().succeeded().unwrap();

    let data = cluster.node(VICTIM).child("xsan-data").unwrap();
    let slow = SlowWrites::of(data.pid, &path, 100).unwrap();
    wait_reason(&cluster, "device", Some(VICTIM)).unwrap();
    drop(slow);

    let runs = AtomicBool::new(true);
    thread::scope(|scope| {
        for _ in 0..8 * thread::available_parallelism().unwrap().get() {
            scope.spawn(|| {
                while runs.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        let found = wait_reason(&cluster, "core", None);
        runs.store(false, Ordering::Relaxed);
        found.unwrap();
    });

    cluster.create_volume("bulk", "1GiB", 3).unwrap();
    cluster.kill_node(2).unwrap();
    let uri = cluster.uri(0, "bulk");
    let job = Job { pattern: "write", block_size: "1m", depth: 8, ..Job::plain(&uri, BULK_BYTES, 1) };
    job.run(&cluster.directory().join("fio.json")).unwrap();
    cluster.restart(2).unwrap();
    wait_reason(&cluster, "rebuild", None).unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    writer.stop().unwrap();
}

#[test]
fn a_slow_link_is_named() {
    let mut cluster = Cluster::start_switched(3, NodeOptions::default(), 5).unwrap();
    let writer = writer(&cluster);
    cluster.set_links(VICTIM, Link::slow(Duration::from_millis(10)));
    wait_reason(&cluster, "network", Some(VICTIM)).unwrap();
    cluster.heal();
    writer.stop().unwrap();
}
