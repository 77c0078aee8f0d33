//! Finds the limits that a cluster is about to reach. Part of `health`.

use xsan_control_core::state::counts::Count;
use xsan_protocol::proto::ClusterStatusReply;

const WARNING_PERCENT: usize = 80;
/// Fewer waiting layers do no harm, and one deletion of a volume's snapshots may leave that many.
const BACKLOG_MIN: u64 = 1000;

/// Returns a message if more layers wait for their merge than two rounds of schedules leave.
pub fn merges_behind(status: &ClusterStatusReply) -> Option<String> {
    let (layers, volumes) = (status.merge_backlog, u64::from(status.volume_count));
    (layers >= BACKLOG_MIN && layers > 2 * volumes)
        .then(|| format!("{layers} layers of deleted snapshots wait for their merge"))
}

/// Returns the object, the message and the remedy of a finding.
pub fn finding(Count { name, used, max, what, remedy }: Count) -> Option<(String, String, &'static str)> {
    let message = format!("the cluster has used {used} of its {max} {what}");
    (used * 100 >= max * WARNING_PERCENT).then(|| (format!("limit {name}"), message, remedy))
}
