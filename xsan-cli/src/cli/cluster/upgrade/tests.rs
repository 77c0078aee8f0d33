use super::*;
use crate::sample;

fn status(levels: [Option<u32>; 3], level: u32) -> ClusterStatusReply {
    let mut status = sample::cluster_status();
    status.feature_level = level;
    status.feature_level_next = levels.into_iter().flatten().max().unwrap_or(level);
    for (node, level) in status.nodes.iter_mut().zip(levels) {
        node.feature_level = level;
    }
    status
}

#[test]
fn the_status_shows_the_nodes_that_delay_an_upgrade() {
    let shown = show(&status([Some(2), Some(1), None], 1));
    assert_eq!(
        shown.lines().collect::<Vec<_>>(),
        [
            "The cluster uses feature level 1; 2 of 3 nodes do not support level 2 yet.",
            "Upgrade and start these nodes one at a time, then check again.",
            "",
            "NODE      STATE  RELEASE  SUPPORTED LEVEL",
            "node-001  up     0.1.0                  2",
            "node-002  up     0.1.0                  1",
            "node-003  down   0.1.0                  -",
        ]
    );
}

#[test]
fn the_status_shows_whether_an_upgrade_is_ready_or_finished() {
    let ready = status([Some(2); 3], 1);
    assert!(show(&ready).contains("xsan-cli cluster upgrade finish"));
    assert_eq!(xsan_client::view::value(UpgradeView::of(&ready))["ready"], true);
    let done = status([Some(2); 3], 2);
    assert!(show(&done).starts_with("The cluster uses feature level 2; no upgrade is in progress."));
    assert_eq!(xsan_client::view::value(UpgradeView::of(&done))["ready"], false);
    // Replies of the first release contain no level.
    let old = ClusterStatusReply::default();
    assert_eq!(levels(&old), (1, 1));
}
