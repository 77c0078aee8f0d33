//! Quorum: decides when an entry of a group is acknowledged. No other code decides this.
//!
//! Used by `primary`. Knows members and seqs, but no frame, store or request.
//!
//! Invariants
//! - `acked` only grows.
//! - An entry is acknowledged only when every acting member has it in its journal, with all earlier entries.
//!
//! Source: Lin et al., "PacificA: Replication in Log-Based Distributed Storage Systems", 2008.

use xsan_formats::ids::{NodeId, Seq};
use xsan_formats::mutation::Mutation;

#[derive(Debug)]
pub(super) struct Quorum {
    /// The acting members, each with the newest entry that its journal is known to have.
    members: Vec<(NodeId, Seq)>,
    acked: Seq,
}

impl Quorum {
    /// `members`: the acting set, each with the newest entry in its journal.
    /// `acked`: the newest entry that is known to be acknowledged.
    ///
    /// # Panics
    /// If the acting set is empty.
    pub fn new(members: Vec<(NodeId, Seq)>, acked: Seq) -> Self {
        assert!(!members.is_empty());
        let mut quorum = Self { members, acked };
        quorum.acked = acked.max(quorum.durable_everywhere());
        quorum
    }

    /// `node` has every entry up to `durable` in its journal.
    /// Returns the newest acknowledged entry of the group if more entries are acknowledged than before.
    pub fn record(&mut self, node: NodeId, durable: Seq) -> Option<Seq> {
        let member = self.members.iter_mut().find(|(member, _)| *member == node)?;
        if durable <= member.1 {
            return None;
        }
        member.1 = durable;
        let everywhere = self.durable_everywhere();
        if everywhere <= self.acked {
            return None;
        }
        self.acked = everywhere;
        Some(everywhere)
    }

    pub fn acked(&self) -> Seq {
        self.acked
    }

    pub fn members(&self) -> impl Iterator<Item = (NodeId, Seq)> {
        self.members.iter().copied()
    }

    /// The newest entry that the journal of `node` is known to have.
    pub fn durable(&self, node: NodeId) -> Option<Seq> {
        self.members.iter().find(|(member, _)| *member == node).map(|(_, durable)| *durable)
    }

    /// The newest entry that every member has in its journal.
    pub fn durable_everywhere(&self) -> Seq {
        if Mutation::AckedByFastest.is_on() {
            return self
                .members
                .iter()
                .map(|(_, durable)| *durable)
                .max()
                .expect("the acting set is not empty");
        }
        self.members.iter().map(|(_, durable)| *durable).min().expect("the acting set is not empty")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_acknowledged_when_the_slowest_member_has_it() {
        let mut quorum =
            Quorum::new(vec![(NodeId(1), Seq(4)), (NodeId(2), Seq(3)), (NodeId(3), Seq(5))], Seq(2));
        assert_eq!(quorum.acked(), Seq(3));
        assert_eq!(quorum.record(NodeId(1), Seq(9)), None);
        assert_eq!(quorum.record(NodeId(2), Seq(7)), Some(Seq(5)));
        assert_eq!(quorum.record(NodeId(2), Seq(6)), None);
        assert_eq!(quorum.record(NodeId(4), Seq(60)), None);
        assert_eq!(quorum.record(NodeId(3), Seq(8)), Some(Seq(7)));
    }

    #[test]
    fn acknowledged_entries_stay_acknowledged_when_a_member_is_behind() {
        let mut quorum = Quorum::new(vec![(NodeId(1), Seq(4)), (NodeId(2), Seq(1))], Seq(4));
        assert_eq!(quorum.record(NodeId(2), Seq(3)), None);
        assert_eq!(quorum.acked(), Seq(4));
    }
}
