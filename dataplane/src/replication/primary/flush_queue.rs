//! Flush queue: the flushes that wait in a group, the round in progress, and the entries that are stable.
//!
//! `flushes` sends the frames and answers the clients. This file knows no frame and no store.
//!
//! Invariant: within an epoch, `flushed` only grows.

use xsan_formats::ids::{NodeId, Seq};

use crate::replication::action::{Origin, RequestId};

/// A client's flush.
#[derive(Debug)]
pub(super) struct FlushWait {
    pub request: RequestId,
    /// The newest entry that the flush must cover. `None`: the group's newest entry when it becomes active.
    pub through: Option<Seq>,
    pub started_ns: u64,
}

/// One flush of every acting member.
#[derive(Debug)]
struct Round {
    number: u64,
    covers: Seq,
    since_ns: u64,
    awaiting: Vec<NodeId>,
    /// A member refused or its connection broke: another round is needed.
    has_failed: bool,
}

#[derive(Debug, Default)]
pub(super) struct FlushQueue {
    waiting: Vec<FlushWait>,
    round: Option<Round>,
    flushed: Option<Seq>,
}

impl FlushQueue {
    /// Earlier flushes prove nothing about a new acting set. The requests keep waiting.
    pub fn begin_epoch(&mut self) {
        (self.round, self.flushed) = (None, None);
    }

    /// The group has become active, with `last` as its newest entry.
    pub fn on_active(&mut self, last: Seq) {
        for wait in &mut self.waiting {
            wait.through.get_or_insert(last);
        }
    }

    /// Every acting member has the entries up to this one on stable media, in this epoch.
    pub const fn flushed(&self) -> Option<Seq> {
        self.flushed
    }

    pub fn is_flushed(&self, seq: Seq) -> bool {
        self.flushed >= Some(seq)
    }

    pub fn on_flushed(&mut self, through: Seq) {
        self.flushed = self.flushed.max(Some(through));
    }

    pub const fn len(&self) -> usize {
        self.waiting.len()
    }

    pub const fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn push(&mut self, wait: FlushWait) {
        self.waiting.push(wait);
    }

    /// Takes the flushes that need no entry after `flushed`.
    pub fn take_covered(&mut self, flushed: Option<Seq>) -> Vec<FlushWait> {
        self.waiting.extract_if(.., |wait| wait.through.is_some() && wait.through <= flushed).collect()
    }

    pub fn take_requests(&mut self) -> impl Iterator<Item = RequestId> {
        self.waiting.drain(..).map(|wait| wait.request)
    }

    pub fn on_session_fenced(&mut self, origin: Origin) {
        self.waiting.retain(|wait| wait.request.origin != origin);
    }

    /// Whether a round that covers the entries up to `acked` would end a flush.
    pub fn needs_round(&self, acked: Seq) -> bool {
        self.waiting.iter().any(|wait| wait.through.is_some_and(|through| through <= acked))
    }

    /// The number of the round in progress.
    pub fn round(&self) -> Option<u64> {
        self.round.as_ref().map(|round| round.number)
    }

    pub fn round_since_ns(&self) -> Option<u64> {
        self.round.as_ref().map(|round| round.since_ns)
    }

    pub fn begin_round(&mut self, number: u64, covers: Seq, awaiting: Vec<NodeId>, now_ns: u64) {
        assert!(self.round.is_none(), "one round runs at a time");
        self.round = Some(Round { number, covers, since_ns: now_ns, awaiting, has_failed: false });
    }

    /// Takes a member's answer. Returns the newest entry that the round covers, if it has just succeeded.
    pub fn on_answer(&mut self, node: NodeId, number: u64, ok: bool) -> Option<Seq> {
        let round = self.round.as_mut().filter(|round| round.number == number)?;
        round.awaiting.retain(|awaited| *awaited != node);
        round.has_failed |= !ok;
        let ended = self.round.take_if(|round| round.awaiting.is_empty())?;
        (!ended.has_failed).then_some(ended.covers)
    }

    /// Whether `node` has not answered the round for `time_ns`, while at least half of the members have.
    pub fn waits_for(&self, node: NodeId, member_count: usize, time_ns: u64, now_ns: u64) -> bool {
        self.round.as_ref().is_some_and(|round| {
            let is_one_of_few = round.awaiting.contains(&node) && 2 * round.awaiting.len() <= member_count;
            is_one_of_few && now_ns.saturating_sub(round.since_ns) >= time_ns
        })
    }
}

#[cfg(any(test, feature = "testing"))]
impl FlushQueue {
    pub fn requests(&self) -> impl Iterator<Item = RequestId> + Clone {
        self.waiting.iter().map(|wait| wait.request)
    }

    pub fn check_invariants(
        &self,
        (acked, last): (Seq, Seq),
        is_active: bool,
        acts: impl Fn(NodeId) -> bool,
    ) {
        assert!(self.flushed <= Some(acked), "only acknowledged entries count as flushed");
        for wait in &self.waiting {
            assert!(wait.through <= Some(last), "a flush waits for an entry that exists");
            assert!(wait.through.is_some() || !is_active, "in an active group each flush knows its entry");
            assert!(wait.through.is_none_or(|seq| !self.is_flushed(seq)), "a covered flush does not wait");
        }
        let Some(round) = &self.round else { return };
        assert!(is_active, "only an active group runs a round of flushes");
        assert!(round.covers <= acked, "a round covers only acknowledged entries");
        assert!(!round.awaiting.is_empty(), "a round ends with its last answer");
        assert!(round.awaiting.iter().all(|node| acts(*node)), "a round waits only for acting members");
    }
}
