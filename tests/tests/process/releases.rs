//! Opens data directories that earlier releases wrote, before and after the upgrade is finished.

#[path = "releases/clusters.rs"]
mod clusters;

use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::released;
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};

#[test]
fn data_of_earlier_releases_is_complete_before_and_after_the_upgrade() {
    let archives = released::archives().unwrap();
    assert!(!archives.is_empty());
    for archive in archives {
        let mut cluster = Cluster::prepare_recorded(NodeOptions::default()).unwrap();
        let node = cluster.add_released_node(&archive).unwrap();
        released::verify(&mut cluster.connect(node, released::VOLUME).unwrap()).unwrap();
        let status = cluster.cli_json(&["cluster", "upgrade", "status"]).unwrap();
        assert_eq!((&status["feature_level"], &status["ready"]), (&1.into(), &true.into()), "{status}");
        cluster.cli(&["cluster", "upgrade", "finish", "--stay-open"]).unwrap().succeeded().unwrap();
        cluster.stop_node(node).unwrap();
        cluster.restart(node).unwrap();
        cluster.wait_healthy(SETTLE_DEADLINE).unwrap();
        assert!(cluster.status().unwrap().feature_level > 1);
        released::verify(&mut cluster.connect(node, released::VOLUME).unwrap()).unwrap();
        cluster.stop().unwrap();
    }
}
