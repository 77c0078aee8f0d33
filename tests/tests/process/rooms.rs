//! Two rooms and a witness, with 2 ms in each direction between them. `guests::rooms` has guests, and more losses.
//!
//! Each node has its own network namespace, which needs root.

use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;
use xsan_tests::cluster::node::{NodeOptions, node_name};
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::faults::device::LoopDevice;
use xsan_tests::faults::switch::Link;
use xsan_tests::load::writer::{Pages, Work, Writer};
use xsan_tests::support::wait::{Look, until};

const DOMAINS: [&str; 6] = ["a", "a", "b", "b", "witness", "b"];
pub const A: [usize; 2] = [0, 1];
pub const B: [usize; 3] = [2, 3, DISKLESS];
pub const WITNESS: usize = 4;
const DISKLESS: usize = 5;
const VOLUME: &str = "vm";
const PAGES: u64 = (64 << 20) / 4096;
/// The switch counts the bytes of links with a rate.
const FAR: Link = Link { rate: Some(1 << 30), ..Link::slow(Duration::from_millis(2)) };

/// Starts all nodes. The first one has two disks.
pub fn start() -> Cluster {
    let configure = |config: &mut Value, data_dir: &Path| {
        let index = (0..DOMAINS.len()).find(|index| data_dir.ends_with(node_name(*index))).unwrap();
        config["cluster"]["failure_domain"] = DOMAINS[index].into();
        if index >= WITNESS {
            config["dataplane"]["stores"] = 0.into();
        }
    };
    let options = NodeOptions { configure, file_size: "256MiB".into(), ..NodeOptions::one_shard() };
    let mut cluster = Cluster::prepare_switched(DOMAINS.len(), options, 1).unwrap();
    for name in ["first.img", "second.img"] {
        cluster.use_device(0, LoopDevice::over_file(&cluster.directory().join(name), 256 << 20).unwrap());
    }
    cluster.add_nodes(DOMAINS.len()).unwrap();
    set_link(&cluster, FAR);
    cluster.run("cluster set link-trust-delay 2s").unwrap();
    cluster.run("policy create metro --replica-count 4 --per-domain 2").unwrap();
    cluster.run(&format!("volume create --name {VOLUME} --size 64MiB --policy metro")).unwrap();
    cluster
}

fn set_link(cluster: &Cluster, link: Link) {
    A.iter().for_each(|near| B.iter().for_each(|far| cluster.switch().set_both(*near, *far, link)));
}

pub fn heal(cluster: &mut Cluster) {
    cluster.heal();
    set_link(cluster, FAR);
}

/// Starts a client of a node that writes every 16th page of its half of the volume, and reads them.
pub fn writer(cluster: &Cluster, node: usize, seed: u64) -> Writer {
    let pages = Pages { first: if A.contains(&node) { 0 } else { PAGES / 2 }, step: 16, count: PAGES / 32 };
    let work = Work::new(vec![cluster.node(node).nbd], VOLUME, pages, seed);
    let writer = Writer::start(Work { read_percent: 20, flush_interval: 50, ..work }).unwrap();
    goes_on(&writer);
    writer
}

#[track_caller]
pub fn goes_on(writer: &Writer) {
    writer.wait_operations(100, SETTLE_DEADLINE).unwrap();
}

/// Checks through another node that the volume has every acknowledged write.
#[track_caller]
pub fn verify(cluster: &Cluster, writer: Writer, node: usize, seed: u64) {
    writer.stop().unwrap().verify(&mut cluster.connect(node, VOLUME).unwrap(), seed).unwrap();
}

#[test]
fn reads_stay_in_their_room_and_one_room_outlives_the_link_the_other_room_and_a_disk() {
    let mut cluster = start();
    let voters = cluster.control().map().unwrap().nodes.into_iter().map(|node| node.voter);
    assert_eq!(Vec::from_iter(voters), [true, true, true, true, true, false]);

    // With clients in both rooms, both have primaries.
    let mut clients = [0, DISKLESS].map(|node| cluster.connect(node, VOLUME).unwrap());
    let offsets = || (0..PAGES * 4096).step_by(4 << 20);
    offsets().for_each(|offset| clients[0].write(offset, &[7; 256 << 10]).unwrap());
    until("reads that stay in their room", SETTLE_DEADLINE, || {
        let (before, mut bytes) = (cluster.switch().counts().cable_bytes, vec![0; 256 << 10]);
        for client in &mut clients {
            offsets().try_for_each(|offset| client.read(offset, &mut bytes))?;
            assert!(bytes.iter().all(|byte| *byte == 7));
        }
        let crossed = cluster.switch().counts().cable_bytes - before;
        Ok(if crossed < 256 << 10 {
            Look::Done(())
        } else {
            Look::NotYet(format!("{crossed} bytes crossed"))
        })
    })
    .unwrap();
    offsets().for_each(|offset| clients[0].write(offset, &[0; 256 << 10]).unwrap());
    drop(clients);

    let writers = [1, DISKLESS].map(|node| writer(&cluster, node, 1));
    set_link(&cluster, Link::CUT);
    A.into_iter().chain(B).for_each(|node| cluster.avoid(node));
    let cut = Instant::now();
    cluster.wait_finding("ROOM_MISSING", "it is set aside", true).unwrap();
    let is_aside = |status: &xsan_protocol::proto::ClusterStatusReply, room: &[usize]| {
        (0..DOMAINS.len()).all(|node| (status.nodes[node].state != "up") == room.contains(&node))
    };
    let status = cluster
        .wait_status("one room without leases", SETTLE_DEADLINE, |status| {
            is_aside(status, &A) || is_aside(status, &B)
        })
        .unwrap();
    let staying = &writers[usize::from(is_aside(&status, &A))];
    goes_on(staying);
    println!(
        "a room was set aside after {:.1?}; the other one stalled for {:.1?}",
        cut.elapsed(),
        staying.stall()
    );
    assert!(cluster.cli_at(WITNESS, &["node", "safe-to-stop", &node_name(WITNESS)]).is_err());
    heal(&mut cluster);
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();

    let [near, far] = writers;
    goes_on(&far);
    let far = far.stop().unwrap();
    near.reset_stall();
    cluster.kill_nodes(&B).unwrap();
    cluster.wait_finding("ROOM_MISSING", "room b", true).unwrap();
    goes_on(&near);
    println!("the loss of a room stalled the other one for {:.1?}", near.stall());

    near.reset_stall();
    cluster.device(0).set_connected(false).unwrap();
    cluster.wait_finding("STORE_FAILED", "", true).unwrap();
    cluster.wait_finding("GROUPS_UNAVAILABLE", "", false).unwrap();
    goes_on(&near);
    println!("the loss of a disk then stalled it for {:.1?}", near.stall());
    verify(&cluster, near, 0, 1);
    far.verify(&mut cluster.connect(0, VOLUME).unwrap(), 1).unwrap();
}
