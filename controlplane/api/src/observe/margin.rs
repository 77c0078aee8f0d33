//! The votes that work now, and the failures that they survive. `health`, the page and the plans of stops all ask here.
//!
//! Invariant: a voter counts only while it answers, and its log takes writes.

use std::collections::BTreeSet;

use xsan_protocol::map::Node;
use xsan_protocol::placement::DEFAULT_FAILURE_DOMAIN;

use super::survey::Survey;

/// After this time, a write to Raft's log counts as stuck. A voter that was needed would have ended all leases by then.
const LOG_WAIT_MS_MAX: u64 = 3000;

pub struct Margin<'a> {
    survey: &'a Survey,
    pub voters: Vec<&'a Node>,
}

impl<'a> Margin<'a> {
    pub fn of(survey: &'a Survey) -> Self {
        Self { survey, voters: survey.state.map().nodes.values().filter(|node| node.voter).collect() }
    }

    pub const fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// The age of the write at which the log of a node is stuck.
    pub fn stuck_ms(&self, node: &Node) -> Option<u64> {
        self.survey
            .answers
            .get(&node.id)
            .map(|answer| answer.status.log_wait_ms)
            .filter(|ms| *ms >= LOG_WAIT_MS_MAX)
    }

    /// Whether a node votes now, or could.
    pub fn works(&self, node: &Node) -> bool {
        self.survey.answers.contains_key(&node.id) && self.stuck_ms(node).is_none()
    }

    /// The votes that work without the nodes that `fails` selects.
    pub fn votes_without(&self, fails: impl Fn(&Node) -> bool) -> usize {
        self.voters.iter().filter(|node| self.works(node) && !fails(node)).count()
    }

    /// A failure domain whose loss would end the majority, although the nodes span three, or although it is a room.
    pub fn needed_domain(&self) -> Option<&'a str> {
        // A node without a configured domain is a domain of its own.
        let domain = |node: &'a Node| {
            Some(node.failure_domain.as_str())
                .filter(|name| !["", DEFAULT_FAILURE_DOMAIN].contains(name))
                .ok_or(node.id)
        };
        let all = BTreeSet::from_iter(self.survey.state.map().nodes.values().map(domain));
        let is_needed = |name: &&str| self.votes_without(|node| node.failure_domain == *name) < self.quorum();
        let rooms = self.survey.state.room_pairs().into_iter().flatten();
        all.iter().filter(|_| all.len() >= 3).filter_map(|name| name.ok()).chain(rooms).find(is_needed)
    }
}

#[cfg(test)]
mod tests {
    use xsan_control_core::sample;
    use xsan_protocol::ids::NodeId;

    use super::super::sample::{answers, survey};
    use super::*;

    #[test]
    fn a_voter_with_a_stuck_log_does_not_count() {
        let votes = |log_wait_ms| {
            let mut answers = answers(3, &[]);
            answers.get_mut(&NodeId(2)).unwrap().status.log_wait_ms = log_wait_ms;
            Margin::of(&survey(&sample::state(3, 3), answers)).votes_without(|node| node.id == NodeId(3))
        };
        assert_eq!([votes(LOG_WAIT_MS_MAX - 1), votes(LOG_WAIT_MS_MAX)], [2, 1]);
    }

    #[test]
    fn a_domain_with_the_majority_is_named_only_if_there_are_three() {
        let needed = |domains: &[&str], voters: &[u32], down: &[u32]| {
            let mut state = sample::racks(domains, 1);
            state.set_voters(voters.iter().copied().map(NodeId).collect());
            Margin::of(&survey(&state, answers(domains.len() as u32, down)))
                .needed_domain()
                .map(str::to_owned)
        };
        let rooms = ["a", "a", "b", "b", "w"];
        assert_eq!(needed(&rooms, &[1, 2, 3], &[]).as_deref(), Some("a"));
        assert_eq!(needed(&rooms, &[1, 2, 3, 4, 5], &[]), None);
        assert_eq!(needed(&rooms, &[1, 2, 3, 4, 5], &[2]).as_deref(), Some("b"));
        assert_eq!(needed(&rooms[..4], &[1, 2, 3], &[]), None);
    }
}
