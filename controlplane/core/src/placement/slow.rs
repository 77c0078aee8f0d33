//! Decides which nodes are far slower than their peers, from what the data processes report.
//!
//! A write waits for every acting member, so one slow device or link delays every write of its groups.
//! Each data process reports the nodes that it finds slow; `dataplane` measures this.
//! The Raft leader keeps these reports and counts a node as slow when two nodes report it.
//! One of the two reports may come from the slow node itself.
//! One report is not enough: a node with a slow link finds all its peers slow and would demote them.
//! For the same reason, the report of a slow node cannot make a further node slow.
//!
//! The operator decides what follows, with `cluster set slow-nodes`:
//! - `report`, the default, only shows slow nodes in `health` and in the events.
//! - `demote` also hands over the primaries of slow nodes and makes their replicas learners.
//!
//! `report` is the default because a demotion leaves a group with one acting replica fewer.
//! With three replicas and one demoted, a second failure stops the group until the slow replica acts.
//!
//! Demotion (in `decide`, `maintenance` and `balance`)
//! - A group keeps `min_replicas` acting members that are not in maintenance, and one in each of its rooms.
//! - A demoted replica acts again once its node is no longer slow.
//! - A demoted replica acts at once if too few other members act, or if another one makes no progress.
//!   No replica of that group is then demoted for `SHORT_FOR`.
//! - A new leader does not know the slow nodes yet.
//!   For `SLOW_REPORT_AGE_MAX` a new leader promotes no learner if enough members act.
//! - A demoted replica that fell too far behind starts its resync again in a new epoch (`Renew`).
//! - Groups with a demoted replica are not scrubbed.
//!
//! Invariants
//! - A node stays slow for `SLOW_HOLD` after two nodes last reported it, which avoids repeated changes.
//!
//! Limits
//! - A node is reported but not demoted if only one other node leads groups with it.
//! - A learner without writes is not measured, so a node with only such learners stops counting as slow.
//!   The replicas of such a node are promoted, and demoted again if the node is still slow.
//!
//! Rejected
//! - Writes that wait for a majority (Raft, Paxos): every read or every fail-over would pay for them.
//! - Acting sets of two in every group of three: power loss on two hosts would lose acknowledged writes.
//!
//! Source: Huang et al., "Gray Failure: The Achilles' Heel of Cloud-Scale Systems", HotOS '17.

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::ids::NodeId;

use crate::time::BootTime;
use crate::timing::{SLOW_HOLD, SLOW_REPORT_AGE_MAX};

/// How many nodes must report a node as slow.
const WITNESSES_MIN: usize = 2;

#[derive(Debug, Default)]
pub struct SlowNodes {
    /// For each reported node: the nodes that reported it, and when each last did.
    reports: BTreeMap<NodeId, BTreeMap<NodeId, BootTime>>,
    /// When enough reports last existed, for each slow node.
    slow: BTreeMap<NodeId, BootTime>,
}

impl SlowNodes {
    /// Records that `witness` finds these nodes slow.
    pub fn on_report(&mut self, now: BootTime, witness: NodeId, nodes: impl IntoIterator<Item = NodeId>) {
        for node in nodes {
            self.reports.entry(node).or_default().insert(witness, now);
        }
    }

    /// Returns the nodes that count as slow now.
    pub fn at(&mut self, now: BootTime) -> BTreeSet<NodeId> {
        let known = BTreeSet::from_iter(self.slow.keys().copied());
        self.reports.retain(|node, witnesses| {
            witnesses.retain(|_, at| now.since(*at) < SLOW_REPORT_AGE_MAX);
            let counts = |witness: &&NodeId| known.contains(node) || !known.contains(witness);
            if witnesses.keys().filter(counts).count() >= WITNESSES_MIN {
                self.slow.insert(*node, now);
            }
            !witnesses.is_empty()
        });
        self.slow.retain(|_, last| now.since(*last) < SLOW_HOLD);
        self.slow.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    #[test]
    fn two_nodes_must_find_a_node_slow() {
        let mut slow = SlowNodes::default();
        let now = BootTime(1);
        // Node 3 has a slow link: it reports the others, and they report it.
        slow.on_report(now, NODES[2], [NODES[0], NODES[1]]);
        slow.on_report(now, NODES[0], [NODES[2]]);
        assert_eq!(slow.at(now), BTreeSet::new());
        slow.on_report(now, NODES[1], [NODES[2]]);
        assert_eq!(slow.at(now), [NODES[2]].into());
    }

    /// Regression: beside a slow link, one brief delay had a sound node demoted in place of the slow one.
    #[test]
    fn a_slow_node_is_no_witness_against_its_peers() {
        let mut slow = SlowNodes::default();
        let now = BootTime(1);
        slow.on_report(now, NODES[2], [NODES[0], NODES[1]]);
        NODES[..2].iter().for_each(|witness| slow.on_report(now, *witness, [NODES[2]]));
        assert_eq!(slow.at(now), [NODES[2]].into());
        slow.on_report(now, NODES[1], [NODES[0]]);
        assert_eq!(slow.at(now), [NODES[2]].into());
        slow.on_report(now, NODES[0], [NODES[0]]);
        assert_eq!(slow.at(now), [NODES[0], NODES[2]].into(), "two sound witnesses still count");
    }

    #[test]
    fn old_reports_do_not_count_and_a_node_stays_slow_for_a_while() {
        let mut slow = SlowNodes::default();
        let start = BootTime(1);
        slow.on_report(start, NODES[0], [NODES[2]]);
        let late = start + SLOW_REPORT_AGE_MAX;
        slow.on_report(late, NODES[1], [NODES[2]]);
        assert_eq!(slow.at(late), BTreeSet::new(), "the first report is too old");
        slow.on_report(late, NODES[2], [NODES[2]]);
        assert_eq!(slow.at(late), [NODES[2]].into(), "its own report counts");
        let last = late + SLOW_HOLD;
        assert_eq!(slow.at(BootTime(last.0 - 1)), [NODES[2]].into());
        assert_eq!(slow.at(last), BTreeSet::new());
    }
}
