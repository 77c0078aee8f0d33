//! Peering: the primary completes the group's journals at the start of every epoch, before it serves.
//!
//! 1. It asks every acting member where its journal ends.
//! 2. The longest journal wins: the primary fetches the entries that it lacks, each with its old version.
//! 3. It sends every member the entries that this member lacks.
//! 4. It asks the control plane to settle the epoch once all members have everything.
//!
//! The journals of an acting set are prefixes of one another. A member that diverged is proposed out.
//! The member's side is `Follower::on_peer`.
//!
//! Invariants
//! - The group becomes active only after every acting member has answered in this epoch.
//! - By then this node's journal holds every entry that any of them holds.
//! - A member that has answered takes no frame of an older epoch.
//! - Without all members of the last settled epoch, nothing is acknowledged before this one is settled.
//!
//! docs/durability.md says why epochs are settled.
//! Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm", 2014,
//! for comparing journals by (epoch, seq).

use xsan_formats::error::Code;
use xsan_formats::ids::{NodeId, Seq};
use xsan_formats::map;
use xsan_formats::mutation::Mutation;
use xsan_formats::wire::header::Opcode;
use xsan_formats::wire::replication::FetchMeta;

use super::members::Member;
use super::{Learner, Primary};
use crate::net::frame::{Frame, Meta};
use crate::replication::action::Change;
use crate::replication::context::Context;
use crate::replication::frames;
use crate::replication::quorum::Quorum;
use crate::replication::status::Stage;

/// The progress of a primary in its epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Some members have not answered yet.
    Asking,
    /// This node fetches entries that only a member has.
    Fetching { from: NodeId, to: Seq },
    /// This node's journal is not durable up to its end yet.
    Journaling,
    /// The group serves clients.
    Active,
}

impl Primary {
    /// Leads the group from this epoch on. Requests that have no seq yet stay in their queue.
    pub fn begin_epoch(&mut self, context: &mut Context<'_>, group: &map::Group, min_replicas: u8) {
        assert!(group.epoch > self.epoch, "the epoch only grows");
        assert!(group.primary == Some(context.node()), "the map makes this node the primary");
        self.trim_for(context, group.acting().map(|member| member.node));
        self.end_pushes(context);
        self.end_move(context);
        self.moves.begin_epoch();
        self.epoch = group.epoch;
        self.phase = Phase::Asking;
        self.since_ns = context.now_ns;
        self.min_replicas = usize::from(min_replicas);
        self.members =
            group.acting().map(|member| Member::new(member.node, member.store, context.now_ns)).collect();
        self.learners = group.learners().map(|member| Learner::new(member.node, member.store)).collect();
        self.quorum = None;
        self.pushes.unlock_all();
        self.flushes.begin_epoch();
        self.announced = Seq(0);
        self.settling.begin_epoch(group);
        self.successor = None;
        let acts = |node| group.acting().any(|member| member.node == node);
        self.scrub.iter_mut().for_each(|scrub| scrub.on_acting(acts));
        for waiting in &mut self.waiting {
            waiting.request.epoch = group.epoch;
        }
        if !self.serves() {
            self.fail_requests(context, Code::GroupInactive);
        }
        self.ask_members(context);
        self.maybe_compare_journals(context);
    }

    /// A member reports where its journal ends.
    pub(super) fn on_peer_info(&mut self, context: &mut Context<'_>, from: NodeId, frame: &Frame) {
        let Meta::PeerInfo(info) = frame.meta else { return };
        if frame.header.status.is_some() {
            return;
        }
        let Some(member) = self.members.iter_mut().find(|member| member.node == from) else {
            return self.on_learner_info(context, from, info);
        };
        if member.synced {
            // The member was asked twice. It will not report this progress again in an AppendOk.
            return self.on_append_answer(context, from, None, info.durable);
        }
        if info.durable > info.last.seq || info.last.epoch > self.epoch {
            tracing::warn!(group = %self.id, %from, ?info, "a member reports an impossible end of its journal");
            return;
        }
        member.info = Some(info);
        if self.quorum.is_some() {
            self.catch_up(context, from);
            self.on_progress(context);
        } else {
            self.maybe_compare_journals(context);
        }
    }

    /// Finds the longest journal, once all members have answered.
    fn maybe_compare_journals(&mut self, context: &mut Context<'_>) {
        let (own, last) = (context.node(), self.replica.last);
        let waits = |member: &Member| member.node != own && member.info.is_none();
        if self.phase != Phase::Asking || self.members.iter().any(waits) {
            return;
        }
        let longest = self
            .members
            .iter()
            .filter_map(|member| member.info.map(|info| (info.last, member.node)))
            .max()
            .filter(|(longest, _)| *longest > last && !Mutation::LongestJournalIgnored.is_on());
        let Some((longest, from)) = longest else { return self.roll_forward(context) };
        if longest.seq <= last.seq {
            tracing::error!(group = %self.id, own = %last, %from, longest = %longest, "this node's journal is no prefix of a newer one");
            return self.yield_to(context, from);
        }
        self.phase = Phase::Fetching { from, to: longest.seq };
        let mut fetch = frames::frame(Opcode::Fetch, self.id, self.epoch);
        fetch.meta = Meta::Fetch(FetchMeta { from: last.seq.next(), to: longest.seq });
        context.send(from, fetch);
    }

    /// A member sends an entry that this node lacks.
    pub(super) fn on_fetched(&mut self, context: &mut Context<'_>, from: NodeId, frame: Frame) {
        let Phase::Fetching { from: source, to } = self.phase else { return };
        if source != from {
            return;
        }
        if let Some(code) = frame.header.status {
            tracing::error!(group = %self.id, %from, ?code, "a member's longer journal cannot be fetched");
            return self.yield_to(context, from);
        }
        let epochs = self.replica.last.epoch..=self.epoch;
        let entry = match frames::entry_of(frame) {
            Ok(entry) if epochs.contains(&entry.version.epoch) => entry,
            _ => {
                tracing::warn!(group = %self.id, %from, "a fetched entry is malformed");
                context.shared.counters.frames_refused += 1;
                return;
            }
        };
        if entry.version.seq != self.replica.last.seq.next() {
            return;
        }
        self.replica.on_append(context, entry, true);
        if self.replica.last.seq == to {
            self.roll_forward(context);
        }
    }

    /// This node has the longest journal: it sends each member the missing entries, and counts their journals.
    fn roll_forward(&mut self, context: &mut Context<'_>) {
        let own = context.node();
        assert!(self.quorum.is_none(), "the journals are compared once in an epoch");
        self.phase = Phase::Journaling;
        let infos = self.members.iter().filter_map(|member| member.info);
        let acked = infos.map(|info| info.acked).max().unwrap_or(Seq(0)).max(self.replica.acked);
        let last = self.replica.last.seq;
        if acked > last {
            tracing::error!(group = %self.id, %acked, %last, "an acknowledged entry is in no journal");
        }
        // A missing entry no longer counts as acknowledged, because a new entry will get its seq.
        let acked = acked.min(last);
        self.replica.acked = self.replica.acked.min(acked);
        let nodes: Vec<NodeId> = self.members.iter().map(|member| member.node).collect();
        for &node in nodes.iter().filter(|node| **node != own) {
            self.catch_up(context, node);
        }
        if self.members.iter().any(|member| member.diverged) {
            return;
        }
        for member in self.members.iter_mut().filter(|member| member.node == own) {
            (member.synced, member.sent) = (true, last);
        }
        let confirmed = self.replica.confirmed();
        let durable = |member: &Member| match member.info {
            _ if member.node == own => (own, confirmed),
            Some(info) => (member.node, info.durable),
            // The connection broke after the answer: the primary asks this member again.
            None => (member.node, Seq(0)),
        };
        let quorum = Quorum::new(self.members.iter().map(durable).collect(), acked);
        let everywhere = quorum.acked();
        self.quorum = Some(quorum);
        self.settling.on_journals_compared(last);
        let acked = if self.settling.holds_back_writes() { acked } else { everywhere };
        self.on_acknowledged(context, acked, NodeId(0));
        self.settle(context);
        self.maybe_activate(context);
    }

    /// Sends a member the entries that it lacks. It gets every later entry, too.
    fn catch_up(&mut self, context: &mut Context<'_>, node: NodeId) {
        let Some(member) = self.members.iter_mut().find(|member| member.node == node) else { return };
        let Some(info) = member.info else { return };
        let is_prefix = match self.replica.version_at(info.last.seq) {
            Some(version) => version == info.last,
            None => info.last.seq < self.replica.last.seq,
        };
        if !is_prefix || !self.replica.has_from(info.last.seq.next()) {
            tracing::error!(
                group = %self.id, %node, theirs = %info.last, own = %self.replica.last,
                "a member's journal does not continue into the group's: it is proposed out"
            );
            member.diverged = true;
            return;
        }
        (member.synced, member.read_grant) = (true, None);
        member.sent = self.replica.last.seq;
        member.progress_ns = context.now_ns;
        let (epoch, acked) = (self.epoch, self.replica.acked);
        for entry in self.replica.entries_from(info.last.seq.next()) {
            context.send(node, frames::of_entry(Opcode::Append, entry, epoch, acked, true));
        }
        context.send(node, frames::numbered(Opcode::Commit, self.id, epoch, acked.0));
        if self.quorum.is_some() {
            self.on_append_ok(context, node, info.durable);
        }
    }

    /// Asks the control plane to settle the epoch, once every acting member has the journals' common end.
    /// From then on the control plane relies on this acting set alone.
    ///
    /// Without that step an acknowledged write could be lost:
    /// 1. A restarts and has lost nothing.
    /// 2. B has lost its power. Nothing has noticed yet, and B alone becomes the acting set.
    /// 3. B returns without its unflushed writes, and counts as the only complete replica.
    ///
    /// With it, A still counts in step 3, because B never answered in that epoch.
    /// A primary with a failed store does not know the content of its journal, so it does not settle the epoch.
    pub(super) fn settle(&mut self, context: &mut Context<'_>) {
        if context.shared.has_failed(self.replica.store) {
            return;
        }
        let Some(quorum) = &self.quorum else { return };
        if self.settling.asks(quorum.durable_everywhere(), context.now_ns) {
            context.shared.ticking.insert(self.id);
            context.propose(self.id, self.epoch, context.node(), Change::Settle);
        }
    }

    /// The control plane has settled the epoch and no longer relies on former members.
    pub fn on_settled(&mut self, context: &mut Context<'_>) {
        if self.settling.on_settled()
            && let Some(quorum) = &self.quorum
        {
            let acked = quorum.acked();
            self.on_acknowledged(context, acked, NodeId(0));
            self.maybe_activate(context);
        }
        self.start_learners(context);
    }

    /// Serves clients, once this node's journal is durable up to its end.
    pub(super) fn maybe_activate(&mut self, context: &mut Context<'_>) {
        let complete = self.replica.confirmed() >= self.replica.last.seq;
        let ready = self.quorum.is_some() && !self.settling.holds_back_writes() && complete;
        if self.phase != Phase::Journaling || !ready {
            return;
        }
        self.phase = Phase::Active;
        self.flushes.on_active(self.replica.last.seq);
        context.sample(Stage::Peering, self.since_ns);
        tracing::debug!(group = %self.id, epoch = %self.epoch, last = %self.replica.last, "the group is active");
        self.search_for_deleted(context);
        self.start_learners(context);
        self.on_progress(context);
    }
}
