//! Pools get more groups when the cluster has enough stores.

use xsan_protocol::error::Code;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::load::writer::{Pages, Work, Writer};

const CODE: &str = "GROUP_COUNT_CHANGE";
const COLD_BYTES: usize = 48 << 20;

#[test]
fn hot_and_cold_volumes_move_to_more_groups_under_load_and_through_a_failure() {
    let mut cluster = Cluster::start_with(3, NodeOptions::many_stores::<11>()).unwrap();
    // Volumes this small do not make a new pool large.
    cluster.run("policy create bulk --erasure 2+1 --replica-count 3 --cold-after 1s").unwrap();
    for (name, policy) in [("hot", "default"), ("cold", "bulk")] {
        cluster.run(&format!("volume create --name {name} --size 4MiB --policy {policy}")).unwrap();
        cluster.control().resize(name, 1 << 30).unwrap();
    }
    let content = cluster.fill(0, "cold", COLD_BYTES, 1).unwrap();
    cluster.wait_cold("cold").unwrap();
    cluster.run("snapshot create cold@before").unwrap();
    let pages = Pages { first: 0, step: 256, count: 256 };
    let work = Work::new(vec![cluster.node(0).nbd], "hot", pages, 1);
    let writer = Writer::start(Work { flush_interval: 20, read_percent: 50, ..work }).unwrap();
    writer.wait_operations(1000, RESYNC_DEADLINE).unwrap();

    cluster.wait_finding(CODE, "needs 1024 groups in place of 256", true).unwrap();
    let refused = cluster.cli(&["cluster", "set", "group-count-delay", "400d"]).unwrap();
    refused.refused_with(&[Code::InvalidArgument], &["group-count-delay"]).unwrap();
    cluster.run("cluster set group-count-delay off").unwrap();
    cluster.wait_finding(CODE, "group-count-delay is off", true).unwrap();
    cluster.run("cluster set group-count-delay 1s").unwrap();
    cluster.wait_first_move().unwrap();
    cluster.kill_node(2).unwrap();
    writer.wait_operations(200, RESYNC_DEADLINE).unwrap();
    cluster.restart(2).unwrap();
    cluster.wait_group_count(1024, RESYNC_DEADLINE).unwrap();
    cluster.wait_finding(CODE, "", false).unwrap();
    writer.stop().unwrap().verify(&mut cluster.connect(1, "hot").unwrap(), 1).unwrap();

    // The fragments of groups above 255 have other numbers. They must outlast a restart, and replace a dead keeper.
    cluster.wait_cold("cold").unwrap();
    cluster.kill_all().unwrap();
    cluster.start_again(&[0, 1, 2]).unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    cluster.kill_node(1).unwrap();
    for name in ["cold", "cold@before"] {
        assert!(cluster.content(0, name, COLD_BYTES).unwrap() == content, "{name} differs");
    }
}
