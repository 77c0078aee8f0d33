//! Maintenance and removal count the votes of Raft, and not only replicas.

use xsan_protocol::error::Code;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};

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
