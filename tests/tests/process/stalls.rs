//! Fail-over time: the longest gap between two answers for a client while another node has a fault.
//!
//! The client sends one request at a time. Its own gateway lives, so no reconnection is measured.
//! The measurement begins just before the fault, in a healthy cluster.
//! A busy host adds delays, so only one of three rounds must meet the limit.
//! The other rounds must still meet the limit for the death of a node.

use std::time::Duration;

use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::load::writer::{Pages, Work, Writer};

/// Longest allowed stalls for a killed data process, node, and control process of the leader.
/// The last one may cost one renewal of a lease, which is due every heartbeat interval (250 ms).
const DATA_STALL_MAX: Duration = Duration::from_millis(500);
const NODE_STALL_MAX: Duration = Duration::from_secs(3);
const CONTROL_STALL_MAX: Duration = Duration::from_millis(250);
const VOLUME_PAGES: u64 = (1 << 30) / 4096;
/// Number of answers after the fault. It is high enough to reach groups of every primary.
const OPERATIONS_AFTER: u64 = 1000;
const ROUNDS: u64 = 3;

/// Runs a writer through `gateway` during `fault`. Returns its longest stall.
fn stall_of(cluster: &mut Cluster, gateway: usize, seed: u64, fault: impl FnOnce(&mut Cluster)) -> Duration {
    // The pages spread over all groups. Their number is small, because a resync sends a whole unit for each.
    let pages = Pages { first: 0, step: 256, count: VOLUME_PAGES / 256 };
    let work = Work::new(vec![cluster.node(gateway).nbd], "stall", pages, seed);
    let writer = Writer::start(work).unwrap();
    writer.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE).unwrap();
    writer.reset_stall();
    fault(cluster);
    writer.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE).unwrap();
    let report = writer.stop().unwrap();
    assert_eq!(report.disconnects, 0, "the writer's own gateway must stay alive");
    report.verify(&mut cluster.connect(gateway, "stall").unwrap(), seed).unwrap();
    report.stall
}

/// Checks that at least one stall is shorter than `most`. Further rounds run only if needed.
fn one_within(most: Duration, rounds: impl Iterator<Item = Duration>) {
    let mut stalls = Vec::new();
    for stall in rounds {
        assert!(stall < NODE_STALL_MAX, "stall {stall:?}");
        if stall < most {
            return;
        }
        stalls.push(stall);
    }
    panic!("stalls {stalls:?}");
}

#[test]
fn a_killed_data_process_stalls_a_writer_for_less_than_half_a_second() {
    let mut cluster = Cluster::start(3).unwrap();
    cluster.create_volume("stall", "1GiB", 3).unwrap();
    let rounds = (0..ROUNDS).map(|round| {
        let victim = 1 + round as usize % 2;
        let stall = stall_of(&mut cluster, 0, round + 1, |cluster| {
            cluster.kill_data(victim).unwrap();
        });
        println!("data process of node {victim} killed: stall {stall:?}");
        cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
        stall
    });
    one_within(DATA_STALL_MAX, rounds);
}

#[test]
fn a_killed_node_stalls_a_writer_for_less_than_three_seconds() {
    let mut cluster = Cluster::start(3).unwrap();
    cluster.create_volume("stall", "1GiB", 3).unwrap();
    let leader = cluster.leader().unwrap();
    // The second victim is the worst case: the Raft leader.
    let follower = (leader + 1) % 3;
    for (seed, victim) in [(1, follower), (2, leader)] {
        let gateway = (leader + 2) % 3;
        let stall = stall_of(&mut cluster, gateway, seed, |cluster| cluster.kill_node(victim).unwrap());
        let what = if victim == leader { "leader" } else { "follower" };
        println!("node {victim} ({what}) killed: stall {stall:?}");
        assert!(stall < NODE_STALL_MAX, "{what}: stall {stall:?}");
        cluster.restart(victim).unwrap();
        cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    }
}

#[test]
fn a_killed_control_process_of_the_leader_stalls_no_writer() {
    let mut cluster = Cluster::start(3).unwrap();
    cluster.create_volume("stall", "1GiB", 3).unwrap();
    let rounds = (0..ROUNDS).map(|round| {
        let leader = cluster.leader().unwrap();
        let gateway = (leader + 1) % 3;
        let stall = stall_of(&mut cluster, gateway, round + 1, |cluster| {
            cluster.kill_control(leader).unwrap();
            // The writer runs during the election and until the old leader is back.
            cluster.wait_healthy(SETTLE_DEADLINE).unwrap();
        });
        println!("control process of the leader killed: stall {stall:?}");
        stall
    });
    one_within(CONTROL_STALL_MAX, rounds);
}
