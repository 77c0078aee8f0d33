//! Which nodes vote in Raft. Maintenance and removal count the votes, and not only replicas.

use std::time::{Duration, Instant};

use xsan_protocol::error::Code;
use xsan_protocol::proto::ClusterStatusReply;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::faults::power::Freezable;

/// Regression: the maintenance of the only voter was accepted, and all I/O stopped with that node.
#[test]
fn the_only_voter_hands_over_its_vote_or_is_refused() {
    let mut cluster = Cluster::start_small(2).unwrap();
    cluster.create_volume("vm", "16MiB", 2).unwrap();
    let names = [0, 1].map(|index| cluster.node(index).name.clone());
    let mut client = cluster.connect(1, "vm").unwrap();
    cluster.cli(&["node", "maintenance", &names[0], "on"]).unwrap().succeeded().unwrap();
    cluster.stop_node(0).unwrap();
    client.write_fua(0, &[1; 4096]).unwrap();
    drop(client);

    // Without volumes, only the vote refuses the maintenance of the other node.
    let is_closed = |_: &_| cluster.cli(&["volume", "delete", "--yes", "vm"]).unwrap().exit_code == Some(0);
    cluster.wait_status("the volume to be deleted", RESYNC_DEADLINE, is_closed).unwrap();
    cluster
        .wait_status("its pool to be removed", RESYNC_DEADLINE, |status| status.groups.unwrap().total == 0)
        .unwrap();
    let refused = cluster.cli(&["node", "maintenance", &names[1], "on"]).unwrap();
    refused.refused_with(&[Code::MaintenanceStopsIo], &[&names[1], "majority"]).unwrap();

    cluster.restart(0).unwrap();
    cluster.cli(&["node", "maintenance", &names[0], "off"]).unwrap().succeeded().unwrap();
    cluster.cli_at(0, &["node", "remove", &names[1], "--yes", "--wait"]).unwrap().succeeded().unwrap();
    cluster
        .cli_at(0, &["volume", "create", "--name", "next", "--size", "16MiB", "--replica-count", "1"])
        .unwrap()
        .succeeded()
        .unwrap();
    cluster.connect(0, "next").unwrap().write_fua(0, &[1; 4096]).unwrap();
}

fn wait_voters(cluster: &Cluster, wanted: &[usize]) {
    let is_reached = |status: &ClusterStatusReply| {
        let nodes = status.nodes.iter().filter_map(|status| status.node.as_ref());
        nodes.filter(|node| node.voter).map(|node| node.id as usize - 1).eq(wanted.iter().copied())
    };
    cluster.wait_status(&format!("the voters {wanted:?}"), RESYNC_DEADLINE, is_reached).unwrap();
}

#[test]
fn with_a_witness_either_host_may_fail() {
    let options =
        NodeOptions { without_stores: Some(2), file_size: "256MiB".into(), ..NodeOptions::default() };
    let mut cluster = Cluster::start_with(3, options).unwrap();
    cluster.create_volume("vm", "16MiB", 2).unwrap();
    let mut content = cluster.fill(0, "vm", 16 << 20, 9).unwrap();
    for (failed, other) in [(0, 1), (1, 0)] {
        cluster.kill_node(failed).unwrap();
        assert!(cluster.content(other, "vm", content.len()).unwrap() == content);
        content = cluster.fill(other, "vm", content.len(), failed as u64).unwrap();
        cluster.restart(failed).unwrap();
        cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    }
    assert!(cluster.content(1, "vm", content.len()).unwrap() == content);
}

/// Regression: it got no beats any more, so all leases ended until it resigned.
#[test]
fn a_leader_that_loses_its_vote_stops_no_write() {
    let cluster = Cluster::start_small(4).unwrap();
    cluster.create_volume("vm", "16MiB", 3).unwrap();
    let leader = cluster.leader().unwrap();
    cluster.run(&format!("node vote {} never", cluster.node(leader).name)).unwrap();
    wait_voters(&cluster, &Vec::from_iter((0..4).filter(|index| *index != leader)));
    let (mut client, began) = (cluster.connect(leader, "vm").unwrap(), Instant::now());
    while began.elapsed() < Duration::from_secs(5) {
        client.write_fua(0, &[1; 4096]).unwrap();
    }
    assert!(!cluster.node(leader).log_text().unwrap().contains("resigns"));
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
}

#[test]
fn votes_follow_the_operator_and_leave_dead_nodes() {
    let mut cluster = Cluster::start_small(4).unwrap();
    cluster.run("node vote node-002 never").unwrap();
    wait_voters(&cluster, &[0, 2, 3]);
    cluster.run("node vote node-002 auto").unwrap();
    cluster.run("cluster set down-out-interval 5s").unwrap();
    cluster.kill_node(3).unwrap();
    wait_voters(&cluster, &[0, 1, 2]);
    // This commit comes after the end of the change of the voters.
    cluster.run("cluster set down-out-interval 10min").unwrap();
    cluster.kill_node(2).unwrap();
    cluster.run("cluster set down-out-interval 11min").unwrap();
}

/// Regression: `health` exited with 0, and `safe-to-stop` passed a node whose stop ended the quorum.
#[test]
fn a_voter_with_a_frozen_data_directory_does_not_count() {
    let mut cluster = Cluster::prepare(NodeOptions::small()).unwrap();
    let directory = Freezable::mount(&mut cluster, 2).unwrap();
    cluster.add_nodes(3).unwrap();
    let hang = directory.freeze().unwrap();
    cluster.run("policy create first").unwrap();
    cluster.wait_finding("NO_QUORUM_MARGIN", "cluster", true).unwrap();
    let answer = cluster.cli(&["node", "safe-to-stop", "node-002"]).unwrap();
    assert!(answer.exit_code != Some(0) && answer.stdout.contains("majority"), "{answer:?}");
    drop(hang);
    cluster.wait_finding("NO_QUORUM_MARGIN", "cluster", false).unwrap();
}
