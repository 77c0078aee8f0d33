//! Learners as their primary sees them: how far each has come, and which entries are kept for it.
//!
//! A learner starts behind a known entry and gets every later one. `resync` finds and pushes what it lacks.
//!
//! Invariants
//! - A learner that acted since the last settled epoch starts only after the present epoch is settled.
//!   Starting drops the end of its journal, which may hold the only copy of an acknowledged write.
//! - A learner that was proposed for the acting set does not start again in that epoch.
//!   The proposal may still be accepted, and a member with a dropped journal must not act.

use std::collections::VecDeque;

use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, Epoch, GroupId, NodeId, Seq, StoreId, Version};
use xsan_formats::units::UNIT_SIZE;
use xsan_formats::wire::header::{Header, Opcode};
use xsan_formats::wire::replication::PeerInfo;

use super::members::{ASK_AGAIN_NS, PROPOSE_AGAIN_NS, is_due};
use super::resync::{Compare, Difference, Pass};
use super::{LearnerFilter, Primary};
use crate::replication::action::Change;
use crate::replication::context::Context;
use crate::replication::frames;
use crate::replication::lag::Lag;
use crate::replication::push_window::LearnerRoom;

/// A learner whose store is full or too slow rests for this long before it starts again.
/// Meanwhile clients do not wait for memory that it would hold.
const REST_NS: u64 = 1_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The learner has not started, or has lost its state.
    Lost,
    /// The primary has asked the learner to drop its journal after this entry, and to accept the following entries.
    Starting(Version),
    Running(Version),
    /// The connection broke after the learner was proposed. The primary asks where the learner's journal ends.
    Resuming(Version),
    /// The learner was proposed, but lacks entries that the primary has dropped. It starts again in the next epoch.
    Behind,
}

#[derive(Debug)]
pub(in crate::replication) struct Learner {
    pub node: NodeId,
    pub store: StoreId,
    pub(super) step: Step,
    /// Distinguishes this start of the learner from earlier starts.
    pub(super) attempt: u32,
    asked_ns: Option<u64>,
    pub(super) sent: Seq,
    pub(super) durable: Seq,
    /// How far the learner lags behind the acknowledged entries.
    lag: Lag,
    /// An entry whose time to the learner's journal is measured, and when it was sent.
    timed: Option<(Seq, u64)>,
    pub(super) pass: Pass,
    pub(super) differences: u64,
    /// A block whose units have no known version here. This replica therefore cannot complete the learner.
    pub(super) unknown: Option<BlockKey>,
    pub(super) compare: Option<Compare>,
    pub(super) to_push: VecDeque<Difference>,
    /// The learner's store has no room for some missing units. The next pass waits until the store has room.
    pub(super) waits_for_room: bool,
    pub(super) room: LearnerRoom,
    /// Number of units that the learner's store refused in this pass, because it is full.
    pub(super) refused: usize,
    /// Pushed units without an answer.
    pub(super) pushing: usize,
    /// Number of the flush that makes its content stable.
    pub(super) flush: Option<u64>,
    pub(super) complete: bool,
    /// The next pass begins after this time, because a unit could not be read or stored.
    pub(super) resume_ns: u64,
    proposed_ns: Option<u64>,
}

impl Learner {
    pub fn new(node: NodeId, store: StoreId) -> Self {
        Self {
            node,
            store,
            step: Step::Lost,
            attempt: 0,
            asked_ns: None,
            sent: Seq(0),
            durable: Seq(0),
            lag: Lag::default(),
            timed: None,
            pass: Pass::From(BlockKey::default()),
            differences: 0,
            unknown: None,
            compare: None,
            to_push: VecDeque::new(),
            waits_for_room: false,
            room: LearnerRoom::default(),
            refused: 0,
            pushing: 0,
            flush: None,
            complete: false,
            resume_ns: 0,
            proposed_ns: None,
        }
    }

    /// Whether the learner gets new entries.
    pub fn is_running(&self) -> bool {
        matches!(self.step, Step::Running(_))
    }

    /// Records that a new entry was sent to the learner.
    pub fn on_sent(&mut self, seq: Seq, now_ns: u64) {
        self.sent = seq;
        // Before the learner is complete, pushed units would distort the measured time.
        if self.complete && self.timed.is_none() {
            self.timed = Some((seq, now_ns));
        }
    }

    /// Records that the learner's journal has the entries up to `durable`. Returns how long the measured entry took.
    pub fn on_durable(&mut self, durable: Seq, now_ns: u64) -> Option<u64> {
        self.durable = self.durable.max(durable);
        let (_, sent_ns) = self.timed.take_if(|(seq, _)| *seq <= durable)?;
        Some(now_ns.saturating_sub(sent_ns))
    }

    /// Whether the learner is complete and gets every new entry.
    pub fn has_everything(&self) -> bool {
        self.is_running() && self.proposed_ns.is_some()
    }

    /// The primary keeps the entries after the returned seq for this learner.
    pub fn needs_after(&self) -> Option<Seq> {
        match self.step {
            Step::Starting(start) => Some(start.seq),
            Step::Running(_) | Step::Resuming(_) => Some(self.durable),
            _ => None,
        }
    }

    /// Records how far the learner lags behind the acknowledged entries.
    pub fn watch(&mut self, acked: Seq, now_ns: u64) {
        match self.needs_after() {
            Some(after) => self.lag.watch(after, acked, now_ns),
            None => self.lag = Lag::default(),
        }
    }

    /// Whether the learner lacks entries that were acknowledged some time ago.
    pub fn is_late(&self, now_ns: u64) -> bool {
        self.lag.is_late(now_ns)
    }

    /// Handles a broken connection to the learner, or a gap in its entries.
    fn lose(&mut self, context: &mut Context<'_>) {
        self.timed = None;
        match self.step {
            Step::Running(start) if self.proposed_ns.is_some() => {
                self.step = Step::Resuming(start);
                self.asked_ns = None;
            }
            Step::Resuming(_) => self.asked_ns = None,
            Step::Behind => {}
            _ => self.restart(context),
        }
    }

    fn rest(&mut self, context: &Context<'_>) {
        self.asked_ns = Some(context.now_ns + REST_NS);
    }

    /// Drops the entries kept for a learner that lags too far behind.
    fn give_up(&mut self, context: &mut Context<'_>) {
        if self.proposed_ns.is_some() {
            self.step = Step::Behind;
        } else {
            self.restart(context);
            self.rest(context);
        }
    }

    /// Forgets the learner's progress, so that it starts again.
    fn restart(&mut self, context: &mut Context<'_>) {
        context.shared.push_window.end(self.store, self.pushing);
        *self = Self { attempt: self.attempt, ..Self::new(self.node, self.store) };
    }

    pub(super) fn propose(
        &mut self,
        context: &mut Context<'_>,
        group: GroupId,
        epoch: Epoch,
        change: Change,
    ) {
        if is_due(self.proposed_ns, PROPOSE_AGAIN_NS, context.now_ns) {
            self.proposed_ns = Some(context.now_ns);
            context.propose(group, epoch, self.node, change);
        }
    }

    /// Bytes that are known to be missing: queued or being pushed.
    pub fn bytes_left(&self) -> u64 {
        ((self.to_push.len() + self.pushing) * UNIT_SIZE) as u64
    }
}

impl Primary {
    pub(super) fn learner(&mut self, node: NodeId) -> Option<&mut Learner> {
        self.learners.iter_mut().find(|learner| learner.node == node)
    }

    /// Starts or resumes the learners that do not run yet.
    pub(super) fn start_learners(&mut self, context: &mut Context<'_>) {
        if !self.is_active() {
            return;
        }
        let last = self.replica.last;
        for learner in &mut self.learners {
            let quiet = matches!(learner.step, Step::Running(_) | Step::Behind)
                || self.settling.holds_back_learner(learner.node);
            if quiet || !is_due(learner.asked_ns, ASK_AGAIN_NS, context.now_ns) {
                continue;
            }
            learner.asked_ns = Some(context.now_ns);
            if matches!(learner.step, Step::Resuming(_)) {
                context.send(learner.node, frames::frame(Opcode::Peer, self.id, self.epoch));
                continue;
            }
            let start = match learner.step {
                Step::Starting(start) => start,
                _ => {
                    learner.attempt = context.shared.fresh_token() as u32;
                    learner.step = Step::Starting(last);
                    last
                }
            };
            let frame = frames::learn_start(Opcode::LearnStart, self.id, self.epoch, start, learner.attempt);
            context.send(learner.node, frame);
        }
    }

    /// The learner has dropped the end of its journal. The primary now sends it every entry after the start.
    pub(super) fn on_learner_started(&mut self, context: &mut Context<'_>, from: NodeId, header: &Header) {
        let (last, epoch, acked) = (self.replica.last.seq, self.epoch, self.replica.acked);
        let Some(learner) = self.learners.iter_mut().find(|learner| learner.node == from) else { return };
        let (start, attempt) = frames::learn_start_of(header);
        if header.status.is_some() || learner.step != Step::Starting(start) || learner.attempt != attempt {
            return;
        }
        if !self.replica.has_from(start.seq.next()) {
            return learner.restart(context);
        }
        learner.step = Step::Running(start);
        (learner.sent, learner.durable) = (last, start.seq);
        for entry in self.replica.entries_from(start.seq.next()) {
            context.send(from, frames::of_entry(Opcode::Append, entry, epoch, acked, true));
        }
        self.on_progress(context);
    }

    /// A learner that was proposed reports where its journal ends: it continues there, if the entries are kept.
    pub(super) fn on_learner_info(&mut self, context: &mut Context<'_>, from: NodeId, info: PeerInfo) {
        let (epoch, last, acked) = (self.epoch, self.replica.last.seq, self.replica.acked);
        let known = self.replica.version_at(info.last.seq) == Some(info.last);
        let resumable = known && self.replica.has_from(info.last.seq.next());
        let Some(learner) = self.learner(from) else { return };
        if learner.is_running() {
            // The learner answers a question about its room. It will not report this progress again in an AppendOk.
            return self.on_append_answer(context, from, None, info.durable);
        }
        let Step::Resuming(start) = learner.step else { return };
        if !resumable {
            learner.step = Step::Behind;
            return;
        }
        learner.step = Step::Running(start);
        (learner.sent, learner.durable) = (last, info.durable);
        for entry in self.replica.entries_from(info.last.seq.next()) {
            context.send(from, frames::of_entry(Opcode::Append, entry, epoch, acked, true));
        }
        context.send(from, frames::numbered(Opcode::Commit, self.id, epoch, acked.0));
    }

    /// A learner reports whether its store has room for new units.
    pub(super) fn on_learner_room(&mut self, context: &mut Context<'_>, from: NodeId, has_room: bool) {
        if let Some(learner) = self.learner(from).filter(|learner| learner.is_running()) {
            context.shared.push_window.on_room(learner.store, &mut learner.room, has_room, context.now_ns);
        }
    }

    /// The learner or the connection to it lost its state. `refusal`: the learner refused a frame.
    pub(super) fn lose_learner(&mut self, context: &mut Context<'_>, node: NodeId, refusal: Option<Code>) {
        self.pushes.unlock_learner(node);
        context.cancel_sends(node, self.id);
        if let Some(learner) = self.learner(node) {
            learner.lose(context);
            if matches!(refusal, Some(Code::StorageFull | Code::Busy)) {
                learner.rest(context);
            }
        }
        context.shared.ticking.insert(self.id);
    }

    /// Memory of the acknowledged entries, if they are kept for a learner that `selected` names.
    pub fn retains_for(&self, now_ns: u64, selected: LearnerFilter) -> Option<usize> {
        let any = self.learners.iter().any(|learner| selected(learner, now_ns));
        any.then(|| self.replica.retained_bytes())
    }

    /// Keeps no more entries for the selected learners: they start again.
    pub fn give_up_learners(&mut self, context: &mut Context<'_>, selected: LearnerFilter) {
        let now_ns = context.now_ns;
        for learner in self.learners.iter_mut().filter(|learner| selected(learner, now_ns)) {
            tracing::warn!(group = %self.id, node = %learner.node, "a learner fell too far behind");
            context.cancel_sends(learner.node, self.id);
            learner.give_up(context);
            self.pushes.unlock_learner(learner.node);
        }
        context.shared.ticking.insert(self.id);
    }
}

#[cfg(any(test, feature = "testing"))]
impl Learner {
    /// `locks`: the number of units that are locked for this learner.
    pub(super) fn check_invariants(&self, replica: &crate::replication::replica::Replica, locks: usize) {
        assert!(self.durable <= self.sent, "a learner has only entries that it was sent");
        assert!(locks <= self.pushing, "each locked unit counts as a push");
        assert!(locks == 0 || self.is_running(), "units are locked only for a running learner");
        assert!(self.complete || self.proposed_ns.is_none(), "only a complete learner is proposed");
        if self.complete || self.flush.is_some() {
            assert!(self.pass == Pass::Done, "a learner flushes after a whole pass");
            assert!(self.differences == 0, "a learner flushes after a pass without a difference");
            assert!(self.bytes_left() == 0, "a learner flushes when it has all pushed units");
        }
        match self.step {
            Step::Lost => assert!(self.bytes_left() == 0, "a lost learner has no pushes"),
            Step::Starting(start) => {
                assert!(self.proposed_ns.is_none(), "a proposed learner does not start again");
                assert!(replica.has_from(start.seq.next()), "the entries after a learner's start are kept");
            }
            Step::Running(_) => assert!(self.sent == replica.last.seq, "a running learner gets every entry"),
            Step::Resuming(_) | Step::Behind => {
                assert!(self.proposed_ns.is_some(), "a learner that was not proposed starts again instead");
            }
        }
    }
}
