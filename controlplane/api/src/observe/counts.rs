//! Finds the limits that a cluster is about to reach. Part of `health`.

use xsan_control_core::state::counts::{Count, Counted};
use xsan_protocol::proto::ClusterStatusReply;

const WARNING_PERCENT: u64 = 80;
/// Fewer waiting layers do no harm, and one deletion of a volume's snapshots may leave that many.
const BACKLOG_MIN: u64 = 1000;

/// Returns a message if more layers wait for their merge than two rounds of schedules leave.
pub fn merges_behind(status: &ClusterStatusReply) -> Option<String> {
    let (layers, volumes) = (status.merge_backlog, u64::from(status.volume_count));
    (layers >= BACKLOG_MIN && layers > 2 * volumes)
        .then(|| format!("{layers} layers of deleted snapshots wait for their merge"))
}

/// Returns the object, the message and the remedy of a finding.
pub fn finding(Count { kind, used, max }: Count) -> Option<(String, String, &'static str)> {
    const NUMBERS_REMEDY: &str = "take snapshots and points of mirrors less often, and plan a move to a new cluster; numbers do not return";
    let (what, remedy) = match kind {
        Counted::Volumes => {
            ("volumes and snapshots", "delete volumes or snapshots, or let the schedules keep fewer")
        }
        Counted::Layers => (
            "layers, with those of deleted snapshots that wait for a merge",
            "take snapshots and points of mirrors less often, until the merges have caught up",
        ),
        Counted::LayerNumbers => ("numbers for layers and opens", NUMBERS_REMEDY),
        Counted::VolumeNumbers => ("numbers for volumes and snapshots", NUMBERS_REMEDY),
        Counted::PoolNumbers => (
            "numbers for pools and homes",
            "move homes less often; at the limit, volumes get no new home and use the common pools",
        ),
    };
    let message = format!("the cluster has used {used} of its {max} {what}");
    (used * 100 >= max * WARNING_PERCENT).then(|| (format!("limit {}", kind.name()), message, remedy))
}
