//! Nodes that must not use io_uring. With `XSAN_NO_IO_URING=1`, all other process tests run on such nodes too.

use std::path::Path;

use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::guests::vhost::Guest;
use xsan_tests::load::crowd::{Crowd, Region};

#[test]
fn nodes_without_io_uring_say_so_and_serve_beside_others_through_a_kill() {
    let options = NodeOptions {
        file_size: "512MiB".to_owned(),
        forbids_io_uring: |index| index != 1,
        ..NodeOptions::default()
    };
    let cluster = Cluster::start_with(3, options).unwrap();
    for (node, is_named) in [("node-001", true), ("node-003", true), ("node-002", false)] {
        cluster.wait_finding("NO_IO_URING", node, is_named).unwrap();
    }
    assert!(cluster.node(0).log_text().unwrap().contains("the node uses epoll and threads"));

    cluster.create_volume("disk", "64MiB", 3).unwrap();
    let crowd = Crowd::start(&cluster, "disk", Region { first: 0, pages: 16_384, round: 0 }, 48).unwrap();
    crowd.wait_operations(300, SETTLE_DEADLINE, &[]).unwrap();
    // This node has two shards.
    cluster.kill_data(2).unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    crowd.wait_operations(300, SETTLE_DEADLINE, &[]).unwrap();
    assert_eq!(crowd.finish(&cluster, &[2]).unwrap().disconnects, 1);

    let socket = cluster.cli_json(&["vm", "socket", "disk"]).unwrap();
    let mut guest = Guest::connect(Path::new(socket["path"].as_str().unwrap()), 1).unwrap();
    guest.write(512, &[7; 200_192]).unwrap();
    guest.flush().unwrap();
    assert!(guest.read(512, 200_192).unwrap() == [7; 200_192]);
}
