//! Checks the relations between the fields of a primary. Tests and the simulator call this after each step.
//!
//! The check changes nothing. Its cost grows with the requests in progress, and not with the data of the group.

use xsan_formats::ids::NodeId;

use super::learners::Step;
use super::{Gather, Phase, Primary};
use crate::replication::context::Shared;
use crate::testing::are_distinct;

impl Primary {
    /// # Panics
    /// Panics with the invariant that does not hold.
    pub fn check_invariants(&self, shared: &Shared) {
        let (replica, last) = (&self.replica, self.replica.last.seq);
        assert!(replica.group == self.id, "the primary has the replica of its group");
        assert!(replica.last.epoch <= self.epoch, "no entry is of a later epoch");
        assert!(replica.apply_limit.is_none(), "a primary applies every acknowledged entry");
        assert!(self.announced <= replica.acked, "only acknowledged entries are announced");
        replica.check_invariants();
        self.check_phase();
        self.check_members(shared.node);
        self.check_learners();
        self.check_requests();
        self.check_locks();
        self.check_merges();
        self.check_shared(shared);
        self.settling.check_invariants(last, self.quorum.is_some());
        self.flushes.check_invariants((replica.acked, last), self.is_active(), |node| self.acts(node));
        self.searches.check_invariants(last);
        self.moves.check_invariants(last);
        self.scrub.iter().for_each(|scrub| scrub.check_invariants(|node| self.acts(node)));
    }

    /// The units that this group has in the shard's push window.
    pub fn push_count(&self) -> usize {
        self.learners.iter().map(|learner| learner.pushing).sum()
    }

    fn acts(&self, node: NodeId) -> bool {
        self.members.iter().any(|member| member.node == node)
    }

    fn check_phase(&self) {
        match self.phase {
            Phase::Asking => assert!(self.quorum.is_none(), "the quorum needs the answers of all members"),
            Phase::Fetching { from, to } => {
                assert!(self.quorum.is_none(), "the quorum needs the longest journal");
                assert!(self.acts(from), "entries are fetched from an acting member");
                assert!(self.replica.last.seq < to, "a fetch ends with its last entry");
            }
            Phase::Journaling => {}
            Phase::Active => {
                assert!(self.quorum.is_some(), "an active group has the answers of all members");
                assert!(!self.settling.holds_back_writes(), "a group that lost members settles first");
            }
        }
        assert!(self.is_active() || self.moves.block().is_none(), "only an active group moves a block");
    }

    fn check_members(&self, own: NodeId) {
        let nodes = || self.members.iter().map(|member| member.node);
        let learners = self.learners.iter().map(|learner| learner.node);
        assert!(self.acts(own), "the primary is an acting member");
        assert!(are_distinct(nodes().chain(learners)), "a node has one part in the group");
        let Some(quorum) = &self.quorum else { return };
        let replica = &self.replica;
        assert!(quorum.members().map(|(node, _)| node).eq(nodes()), "the quorum counts the acting set");
        assert!(quorum.durable(own) <= Some(replica.durable), "the primary counts only its durable entries");
        assert!(replica.acked <= quorum.acked(), "only the quorum acknowledges entries");
        assert!(
            replica.acked == quorum.acked() || self.settling.holds_back_writes(),
            "the replica learns each acknowledgement at once"
        );
        for (member, (_, durable)) in self.members.iter().zip(quorum.members()) {
            assert!(durable <= replica.last.seq, "a member's journal is a prefix of the primary's");
            assert!(member.synced || member.node != own, "the primary never loses itself");
            if member.synced {
                assert!(member.sent == replica.last.seq, "a synced member gets every entry");
                // The quorum counts the primary's own entries later, if they wait for a flush. Its journal has them.
                let known = if member.node == own {
                    Some(replica.durable)
                } else {
                    member.info.map(|info| info.last.seq)
                };
                let has = known.map_or(durable, |known| known.max(durable));
                assert!(replica.has_from(has.next()), "the entries that a synced member may lack are kept");
            }
        }
    }

    fn check_learners(&self) {
        let mut lock_count = 0;
        for learner in &self.learners {
            let locks = self.pushes.learners().filter(|node| *node == learner.node).count();
            learner.check_invariants(&self.replica, locks);
            lock_count += locks;
            if learner.step != Step::Lost {
                assert!(self.is_active(), "learners start only in an active group");
                assert!(!self.settling.holds_back_learner(learner.node), "a former member keeps its journal");
            }
        }
        assert!(self.pushes.learners().count() == lock_count, "each locked unit belongs to a learner");
    }

    fn check_requests(&self) {
        let (acked, last) = (self.replica.acked, self.replica.last.seq);
        let seqs = self.in_flight.iter().map(|flight| flight.seq);
        assert!(seqs.is_sorted_by(|a, b| a < b), "the writes in flight are in the order of their seqs");
        if let (Some(oldest), Some(newest)) = (self.in_flight.front(), self.in_flight.back()) {
            assert!(oldest.seq > acked, "an acknowledged write is not in flight");
            assert!(newest.seq <= last, "a write in flight has its entry");
            assert!(self.serves(), "no write is in flight with fewer than `min_replicas` members");
        }
        for waiting in &self.waiting {
            assert!(waiting.request.epoch == self.epoch, "a waiting request has the present epoch");
            assert!(waiting.after <= last, "a request waits for an entry that exists");
        }
        let requests = (self.in_flight.iter().filter_map(|flight| flight.request))
            .chain(self.waiting.iter().map(|waiting| waiting.request.id))
            .chain(self.partial_writes.iter().map(|lock| lock.request))
            .chain(self.gathers.iter().filter_map(Gather::request))
            .chain(self.held.iter().map(|done| done.request))
            .chain(self.flushes.requests());
        assert!(are_distinct(requests), "a request waits in one place, so it is answered once");
    }

    fn check_locks(&self) {
        let pages = self.partial_writes.iter().map(|lock| (lock.key, lock.pages.first));
        assert!(are_distinct(pages), "a page has one partial write at a time");
        let units = self.copies.iter().map(|copy| (copy.key, copy.unit));
        assert!(are_distinct(units), "a unit has one copy at a time");
    }

    /// The shard's own lists must agree with this group.
    fn check_shared(&self, shared: &Shared) {
        let is_moving = self.moves.block().is_some();
        assert!(shared.moving.contains(&self.id) == is_moving, "the shard counts each moving block");
        let running = shared.scrubber.running.filter(|order| order.group == self.id);
        assert!(running == self.scrub.as_ref().map(|scrub| scrub.order), "the shard knows the running scrub");
        let continues = shared.ticking.contains(&self.id) || shared.deferred.contains(&self.id);
        assert!(continues || !self.is_busy(), "a group with work gets another call");
    }
}

#[cfg(test)]
mod tests;
