//! Flushes of a group: clients' writes become stable on every acting member.
//!
//! One round at a time flushes all members; requests that arrive meanwhile share the next one.
//! A write with FUA needs no round: each member flushes before it confirms the entry.
//! Nor does any write if no member has a volatile cache. Its reply then tells the gateway that it needs no flush.
//!
//! Invariant: a flush is answered only after a round, or such an entry, that covers every entry acknowledged before it.

use xsan_formats::ids::{Epoch, NodeId, Seq};
use xsan_formats::mutation::Mutation;
use xsan_formats::wire::header::Opcode;

use super::super::context::Context;
use super::super::flush::FlushWaiter;
use super::super::frames;
use super::super::quorum::Quorum;
use super::flush_queue::FlushWait;
use super::members::Member;
use super::{Done, Primary};

impl Primary {
    /// Whether everything acknowledged in the group is stable on every member, so that a flush does nothing.
    pub fn is_flushed(&self, context: &Context<'_>) -> bool {
        self.is_active()
            && self.serves()
            && context.has_lease()
            && !context.shared.has_failed(self.replica.store)
            && self.flushes.is_flushed(self.replica.last.seq)
    }

    pub fn flushed(&self) -> Option<(Epoch, Seq)> {
        self.flushes.flushed().map(|seq| (self.epoch, seq))
    }

    /// Whether the entries that the members have confirmed in this epoch are on stable media without a flush.
    pub(super) fn are_members_stable(&self, context: &Context<'_>) -> bool {
        let is_stable = |member: &Member| member.node == context.node() || member.is_stable;
        (self.members.iter().all(is_stable) || Mutation::StableByPrimaryOnly.is_on())
            && context.is_stable(self.replica.store)
    }

    /// Every member has flushed its journal with this entry in it, and so with all earlier ones.
    ///
    /// An entry of an earlier epoch proves nothing: a new member may have received units after it.
    pub(super) fn on_stable_entry(&mut self, seq: Seq) {
        if seq > self.settling.inherited() {
            self.flushes.on_flushed(seq);
        }
    }

    /// Completes the requests whose entries are stable, and starts a round if others wait for one.
    pub(super) fn continue_flushes(&mut self, context: &mut Context<'_>) {
        if self.flushes.is_empty() {
            return;
        }
        let acked = self.replica.acked;
        let flushed =
            if Mutation::FlushAnsweredAtOnce.is_on() { Some(acked) } else { self.flushes.flushed() };
        for FlushWait { request, started_ns, .. } in self.flushes.take_covered(flushed) {
            self.complete_under_lease(
                context,
                Done { request, started_ns, last: NodeId(0), is_stable: false, is_crowded: false },
            );
        }
        if self.flushes.needs_round(acked) {
            self.maybe_start_round(context);
        }
    }

    pub(super) fn maybe_start_round(&mut self, context: &mut Context<'_>) {
        if self.flushes.round().is_some()
            || !self.is_active()
            || !self.members.iter().all(|member| member.synced)
        {
            return;
        }
        let number = context.shared.fresh_token();
        let mut awaiting: Vec<NodeId> = self.members.iter().map(|member| member.node).collect();
        if Mutation::FlushOfPrimaryOnly.is_on() {
            awaiting.retain(|node| *node == context.node());
        }
        // A new member may still lack entries that were acknowledged before it acted.
        let everywhere = self.quorum.as_ref().map_or(Seq(0), Quorum::durable_everywhere);
        self.flushes.begin_round(
            number,
            if Mutation::FlushOfPrimaryOnly.is_on() {
                self.replica.acked
            } else {
                self.replica.acked.min(everywhere)
            },
            awaiting.clone(),
            context.now_ns,
        );
        for node in awaiting {
            if node == context.node() {
                context.flush(self.replica.store, FlushWaiter::Round { group: self.id, round: number });
            } else {
                context.send(node, frames::numbered(Opcode::MemberFlush, self.id, self.epoch, number));
            }
        }
    }

    /// A member answered round `number`: its journal is on stable media, or the flush failed.
    pub fn on_round_flushed(&mut self, context: &mut Context<'_>, node: NodeId, number: u64, ok: bool) {
        // After a failure, the next tick starts another round, or the next epoch leaves out the member that fails.
        let Some(mut covers) = self.flushes.on_answer(node, number, ok) else { return };
        if Mutation::FlushCoversLaterWrites.is_on() {
            covers = self.replica.acked;
        }
        assert!(covers <= self.replica.acked, "a round covers only acknowledged entries");
        self.flushes.on_flushed(covers);
        self.continue_flushes(context);
    }
}
