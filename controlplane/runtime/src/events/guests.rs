//! The events of guests: restarts, moves, and starts that have failed.

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::guests::Guests;
use xsan_protocol::ids::NodeId;

use super::EventLog;

const NAMES_MAX: usize = 20;

pub fn compare(unix_ms: u64, earlier: &Guests, state: &ClusterState, log: &mut EventLog) {
    for (old, new) in state.guests().changes_since(earlier) {
        let (object, name) = (format!("guest {}", new.name()), |node| state.node_name(NodeId(node)));
        let mut add = |kind, what: String| log.add(unix_ms, kind, object.clone(), format!("{object} {what}"));
        match (old.node, new.node) {
            (from, to) if from == to || to == 0 => {}
            (_, to) if let Some(doubt) = new.doubt() => {
                add("guest-failed", format!("does not start at {}: {doubt}", name(to)));
            }
            (from, to) if new.is_ordered => {
                add("guest-restarted", format!("of {} starts at {}", name(from), name(to)))
            }
            (from, to) => add("guest-moved", format!("has moved from {} to {}", name(from), name(to))),
        }
        for failure in new.failures.iter().filter(|failure| !old.failures.contains(failure)) {
            add("guest-failed", format!("does not start at {}: {}", name(failure.node), failure.reason));
        }
    }
}

/// Names the guests of a node that has just gone down.
pub fn on_node_down(unix_ms: u64, state: &ClusterState, node: NodeId, log: &mut EventLog) {
    let running =
        Vec::from_iter(state.guests().at(node).filter(|guest| guest.is_active()).map(|guest| guest.name()));
    if !running.is_empty() {
        let (object, more) = (
            format!("node {}", state.node_name(node)),
            if running.len() > NAMES_MAX { ", and more" } else { "" },
        );
        let names = running[..running.len().min(NAMES_MAX)].join(", ");
        log.add(
            unix_ms,
            "guests-down",
            object.clone(),
            format!("{object} had the running guests {names}{more}"),
        );
    }
}
