//! Settling: whether the control plane relies on the acting set of the present epoch alone.
//!
//! Used by `peering`, which says why epochs are settled. Knows no frame, store or request.
//!
//! Invariant: a settled epoch holds back no acknowledgement and no learner.

use xsan_formats::ids::{NodeId, Seq};
use xsan_formats::map;
use xsan_formats::mutation::Mutation;

use super::members::is_due;

/// The group makes no progress until its epoch is settled, so the primary repeats the request after this time.
const SETTLE_AGAIN_NS: u64 = 100_000_000;

#[derive(Debug, Default)]
pub(super) struct Settling {
    is_settled: bool,
    /// Nodes that acted since the last settled epoch and do not act now.
    dropped: Vec<NodeId>,
    /// The last settled acting set has members that do not act now.
    lacks_members: bool,
    inherited: Seq,
    /// When the control plane was last asked to settle the epoch.
    asked_ns: Option<u64>,
}

impl Settling {
    pub fn begin_epoch(&mut self, group: &map::Group) {
        self.is_settled = group.is_settled();
        self.dropped = group.dropped.iter().map(|member| member.node).collect();
        self.lacks_members = !Mutation::SettledAtOnce.is_on() && group.removed().next().is_some();
        self.asked_ns = None;
    }

    pub const fn is_settled(&self) -> bool {
        self.is_settled
    }

    /// Whether nothing may be acknowledged yet, because members of the last settled epoch are missing.
    pub const fn holds_back_writes(&self) -> bool {
        self.lacks_members
    }

    /// Whether `node` must keep its journal, and so cannot start as a learner yet.
    pub fn holds_back_learner(&self, node: NodeId) -> bool {
        self.dropped.contains(&node)
    }

    /// The newest entry that any member had when the epoch began.
    pub const fn inherited(&self) -> Seq {
        self.inherited
    }

    /// All members have answered, and the longest journal ends with `last`.
    pub const fn on_journals_compared(&mut self, last: Seq) {
        self.inherited = last;
    }

    /// Whether to ask the control plane now. Every member has the entries up to `everywhere`.
    pub fn asks(&mut self, everywhere: Seq, now_ns: u64) -> bool {
        let asks = !self.is_settled
            && everywhere >= self.inherited
            && is_due(self.asked_ns, SETTLE_AGAIN_NS, now_ns);
        if asks {
            self.asked_ns = Some(now_ns);
        }
        asks
    }

    /// Returns whether writes were held back until now.
    pub fn on_settled(&mut self) -> bool {
        self.is_settled = true;
        self.dropped.clear();
        std::mem::take(&mut self.lacks_members)
    }
}

#[cfg(any(test, feature = "testing"))]
impl Settling {
    /// `last`: the newest entry of the primary. `is_compared`: all members have answered in this epoch.
    pub fn check_invariants(&self, last: Seq, is_compared: bool) {
        assert!(self.inherited <= last, "the primary has the entries that the epoch inherited");
        assert!(is_compared || self.asked_ns.is_none(), "settling begins after all members have answered");
        if self.is_settled {
            assert!(!self.lacks_members, "a settled epoch holds back no write");
            assert!(self.dropped.is_empty(), "a settled epoch holds back no learner");
        }
    }
}
