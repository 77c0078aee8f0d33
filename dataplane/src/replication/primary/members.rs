//! Members: the acting set as its primary sees it.
//!
//! The primary proposes to the control plane to demote a member that is silent, stalled or diverged.
//! Broken connections, refused appends and full stores are noted here, too.
//!
//! Invariant: a member gets every entry, in order, from the moment it is `synced` until it is lost.

use xsan_formats::error::Code;
use xsan_formats::ids::{Lineage, MapVersion, NodeId, Seq, StoreId};
use xsan_formats::map::Room;
use xsan_formats::wire::header::Opcode;
use xsan_formats::wire::replication::PeerInfo;

use super::{Learner, Phase, Primary};
use crate::replication::action::Change;
use crate::replication::context::Context;
use crate::replication::frames;

/// A question without an answer is repeated after this time.
pub(super) const ASK_AGAIN_NS: u64 = 100_000_000;
/// A proposal that had no effect is repeated after this time.
pub(super) const PROPOSE_AGAIN_NS: u64 = 500_000_000;
/// A report of room for moving data counts for this long.
const ROOM_AGE_MAX_NS: u64 = 200_000_000;
/// The primary proposes to demote a member that does not answer for this long.
const SILENT_MAX_NS: u64 = 300_000_000;
/// Each time this many groups of a shard are busy, an idle one adds the same time to its wait, before it asks or demotes.
/// After a new pool or a failed host, a member may have thousands of questions before this one.
const BUSY_GROUPS_PER_WAIT: usize = 256;
/// The primary also proposes to demote a member that has waiting entries and makes none durable for this long.
const STALLED_MAX_NS: u64 = 2_000_000_000;
/// A primary whose store hangs hands over only in an epoch of this age. Two such members would otherwise take turns
/// before either could have the other demoted.
const HAND_OVER_AFTER_NS: u64 = 1_000_000_000;

/// Whether it is time to repeat an action that was last taken at `last_ns`.
pub(super) fn is_due(last_ns: Option<u64>, every_ns: u64, now_ns: u64) -> bool {
    last_ns.is_none_or(|last| now_ns.saturating_sub(last) >= every_ns)
}

#[derive(Debug)]
pub(super) struct Member {
    pub node: NodeId,
    /// The member's answer to Peer, which says where its journal ends.
    pub info: Option<PeerInfo>,
    /// The member has answered Peer, and has been sent every entry since.
    pub synced: bool,
    /// The newest entry that was sent to the member.
    pub sent: Seq,
    /// The map for which the member was last granted local reads.
    pub read_grant: Option<MapVersion>,
    pub asked_ns: Option<u64>,
    pub silent_since_ns: u64,
    pub progress_ns: u64,
    proposed_ns: Option<u64>,
    pub store: StoreId,
    /// The time of the member's last answer, and the room for moving data that it reported.
    pub room: Option<(u64, Room)>,
    /// That answer reported that the member must pack copied data before it gets more.
    pub is_packing: bool,
    /// The member's last answer reported that its entries need no flush.
    pub is_stable: bool,
    /// The member's journal contradicts the group's, or lacks entries that no node keeps any more.
    pub diverged: bool,
}

impl Member {
    pub fn new(node: NodeId, store: StoreId, now_ns: u64) -> Self {
        Self {
            node,
            info: None,
            synced: false,
            sent: Seq(0),
            read_grant: None,
            asked_ns: None,
            silent_since_ns: now_ns,
            progress_ns: now_ns,
            proposed_ns: None,
            store,
            room: None,
            is_packing: false,
            is_stable: false,
            diverged: false,
        }
    }
}

/// A member whose newer journal this node cannot fetch: it should lead the group.
#[derive(Debug)]
pub(super) struct Successor {
    node: NodeId,
    proposed_ns: Option<u64>,
}

impl Primary {
    /// The factor for waits for a member's answer. It is 1 while a client waits for this group.
    fn patience(&self, context: &Context<'_>) -> u64 {
        let is_idle = self.waiting.is_empty() && self.in_flight.is_empty() && self.flushes.is_empty();
        if is_idle { 1 + (context.shared.ticking.len() / BUSY_GROUPS_PER_WAIT) as u64 } else { 1 }
    }

    /// Asks the members that have not answered where their journals end, each at most every `ASK_AGAIN_NS`.
    pub(super) fn ask_members(&mut self, context: &mut Context<'_>) {
        let (own, again_ns) = (context.node(), ASK_AGAIN_NS * self.patience(context));
        for member in &mut self.members {
            let due = is_due(member.asked_ns, again_ns, context.now_ns);
            if member.node == own || member.synced || member.info.is_some() || !due {
                continue;
            }
            member.asked_ns = Some(context.now_ns);
            context.send(member.node, frames::frame(Opcode::Peer, self.id, self.epoch));
        }
    }

    /// Checks that the stores of all members have room for new places.
    /// A member that reported a full store some time ago is asked again.
    ///
    /// # Errors
    /// - `StorageFull`: a member has just reported a full store.
    /// - `Busy`: a member that was full has not answered yet.
    pub(super) fn admit_at_members(&mut self, context: &mut Context<'_>) -> Result<(), Code> {
        let mut admitted = Ok(());
        for member in &mut self.members {
            let Some(&(full_ns, code)) = context.shared.full_stores.get(&(member.node, member.store)) else {
                continue;
            };
            if !is_due(Some(full_ns), ASK_AGAIN_NS, context.now_ns) {
                return Err(code);
            }
            admitted = Err(Code::Busy);
            if is_due(member.asked_ns, ASK_AGAIN_NS, context.now_ns) {
                member.asked_ns = Some(context.now_ns);
                context.send(member.node, frames::frame(Opcode::Peer, self.id, self.epoch));
            }
        }
        admitted
    }

    /// Whether the cluster has homes, and the store of a member is near the fill limit.
    pub(super) fn is_crowded(&self, context: &Context<'_>) -> bool {
        context.shared.home_fill_percent.is_some_and(|percent| {
            self.members.iter().any(|member| member.room.is_some_and(|(_, room)| room != Room::Free))
                || !context.stores.view(self.replica.store).is_below(percent)
        })
    }

    /// Returns the least room that the store of any member has for moving data.
    /// `None`: a member has not reported recently, and is asked now.
    pub(super) fn least_room(&mut self, context: &mut Context<'_>) -> Option<Room> {
        let (own, now_ns) = (context.node(), context.now_ns);
        let mut least = Some(context.room(self.replica.store));
        for member in self.members.iter_mut().filter(|member| member.node != own) {
            let recent = member.room.filter(|(at_ns, _)| !is_due(Some(*at_ns), ROOM_AGE_MAX_NS, now_ns));
            least = least.zip(recent).map(|(least, (_, room))| least.max(room));
            if recent.is_none() && is_due(member.asked_ns, ASK_AGAIN_NS, now_ns) {
                member.asked_ns = Some(now_ns);
                context.send(member.node, frames::frame(Opcode::Peer, self.id, self.epoch));
            }
        }
        least
    }

    /// Whether copies of the lineage wait until some member has packed earlier ones. Valid after `least_room`.
    pub(super) fn waits_for_packing(&self, context: &Context<'_>, lineage: Lineage) -> bool {
        context.stores.view(self.replica.store).packs(lineage) && self.is_packing_behind(context)
    }

    pub(super) fn is_packing_behind(&self, context: &Context<'_>) -> bool {
        context.stores.view(self.replica.store).is_packing_behind()
            || self.members.iter().any(|member| member.is_packing)
    }

    /// A member or learner has entries up to `durable` in its journal, or refused one.
    pub(super) fn on_append_answer(
        &mut self,
        context: &mut Context<'_>,
        from: NodeId,
        status: Option<Code>,
        durable: Seq,
    ) {
        if let Some(learner) = self.learners.iter_mut().find(|learner| learner.node == from) {
            return match status {
                // A learner also refuses all entries after a missing entry. The primary has already marked it as lost.
                Some(_) if !learner.is_running() => {}
                Some(code) => self.lose_learner(context, from, Some(code)),
                None => {
                    if learner.is_running() && durable <= learner.sent {
                        let taken_ns = learner.on_durable(durable, context.now_ns);
                        taken_ns.into_iter().for_each(|ns| context.shared.latencies.record_member(from, ns));
                    }
                }
            };
        }
        let Some(member) = self.members.iter_mut().find(|member| member.node == from) else { return };
        if let Some(code) = status {
            // The member lacks an entry, or knows of a newer epoch: the primary asks it again.
            tracing::debug!(group = %self.id, %from, ?code, "a member refused an append");
            if std::mem::replace(&mut member.synced, false) {
                member.silent_since_ns = context.now_ns;
                member.info = None;
                member.asked_ns = Some(context.now_ns);
            }
            context.shared.ticking.insert(self.id);
            return;
        }
        // A member may report progress before all others have answered Peer, and reports nothing twice.
        if let Some(info) = &mut member.info {
            info.durable = info.durable.max(durable.min(info.last.seq));
        }
        if durable > self.replica.last.seq && self.quorum.is_some() {
            tracing::warn!(group = %self.id, %from, %durable, "a member reports entries that it was never sent");
            return;
        }
        self.on_append_ok(context, from, durable);
    }

    /// The connection to `node` broke: frames in flight are lost.
    pub fn on_peer_lost(&mut self, context: &mut Context<'_>, node: NodeId) {
        if self.learners.iter().any(|learner| learner.node == node) {
            self.lose_learner(context, node, None);
            return self.on_progress(context);
        }
        let Some(member) = self.members.iter_mut().find(|member| member.node == node) else { return };
        if member.synced || member.info.is_some() {
            member.silent_since_ns = context.now_ns;
        }
        (member.synced, member.info, member.asked_ns) = (false, None, None);
        self.scrub.iter_mut().for_each(|scrub| scrub.step_back());
        if matches!(self.phase, Phase::Fetching { from, .. } if from == node) {
            self.phase = Phase::Asking;
        }
        context.shared.ticking.insert(self.id);
        if let Some(number) = self.flushes.round() {
            self.on_round_flushed(context, node, number, false);
        }
    }

    /// A new connection to `node` is open.
    pub fn on_peer_up(&mut self, context: &mut Context<'_>, node: NodeId) {
        let Some(member) = self.members.iter_mut().find(|member| member.node == node) else {
            return self.start_learners(context);
        };
        if !member.synced {
            (member.info, member.asked_ns) = (None, None);
            if self.phase != Phase::Active && self.quorum.is_none() {
                self.phase = Phase::Asking;
            }
        }
        self.ask_members(context);
    }

    /// Sends the acknowledged seq to all members and learners, unless an append has carried it.
    pub(super) fn announce_acked(&mut self, context: &mut Context<'_>) {
        let (acked, own) = (self.replica.acked, context.node());
        if self.quorum.is_none() || self.announced >= acked {
            return;
        }
        self.announced = acked;
        let members = self.members.iter().filter(|member| member.synced && member.node != own);
        let learners = self.learners.iter().filter(|learner| learner.is_running());
        for node in members.map(|member| member.node).chain(learners.map(|learner| learner.node)) {
            context.send(node, frames::numbered(Opcode::Commit, self.id, self.epoch, acked.0));
        }
    }

    /// The map under which members may serve local reads, if they may.
    pub(super) fn read_grant(&self, context: &Context<'_>) -> Option<MapVersion> {
        let may_serve =
            context.shared.has_local_reads && self.settling.is_settled() && self.is_active() && self.serves();
        may_serve.then(|| context.shared.lineages.map_version())
    }

    /// Grants local reads to members that no append has reached under this map.
    ///
    /// The first read from another node causes this, or a late read. A grant for each new map would cost two frames for every group.
    pub fn grant_reads(&mut self, context: &mut Context<'_>) {
        let (own, Some(map)) = (context.node(), self.read_grant(context)) else { return };
        for member in self.members.iter_mut().filter(|member| member.synced && member.node != own) {
            if member.read_grant.replace(map) != Some(map) {
                let commit = frames::numbered(Opcode::Commit, self.id, self.epoch, self.replica.acked.0);
                context.send(member.node, frames::grant_in_commit(commit, map, self.replica.last.seq));
            }
        }
    }

    /// `node` has entries that this node lacks and cannot fetch: it should lead the group.
    pub(super) fn yield_to(&mut self, context: &mut Context<'_>, node: NodeId) {
        if self.successor.as_ref().is_none_or(|successor| successor.node != node) {
            self.successor = Some(Successor { node, proposed_ns: None });
        }
        self.propose_changes(context);
    }

    /// Proposes another primary where one is needed, and the demotion of members that hold up the group.
    pub(super) fn propose_changes(&mut self, context: &mut Context<'_>) {
        let (id, epoch, own, now_ns) = (self.id, self.epoch, context.node(), context.now_ns);
        if let Some(successor) = &mut self.successor
            && is_due(successor.proposed_ns, PROPOSE_AGAIN_NS, now_ns)
        {
            successor.proposed_ns = Some(now_ns);
            tracing::warn!(group = %id, node = %successor.node, "proposing the member with the longest journal as primary");
            context.propose(id, epoch, successor.node, Change::Lead);
        }
        // An up-to-date learner can replace a demoted member.
        let has_substitute = self.learners.iter().any(Learner::has_everything);
        let member_count = self.members.len();
        let is_spare = member_count + usize::from(has_substitute) > self.min_replicas;
        let (last, patience) = (self.replica.last.seq, self.patience(context));
        let hands_over = context.shared.hanging.contains(&self.replica.store)
            && is_due(Some(self.since_ns), HAND_OVER_AFTER_NS, now_ns);
        for member in &mut self.members {
            let hangs = hands_over && member.node == own;
            let durable = self.quorum.as_ref().and_then(|quorum| quorum.durable(member.node));
            let silent = member.node != own
                && !member.synced
                && member.info.is_none()
                && now_ns.saturating_sub(member.silent_since_ns) >= SILENT_MAX_NS * patience;
            let stalled = member.synced
                && durable.is_some_and(|durable| durable < last)
                && now_ns.saturating_sub(member.progress_ns) >= STALLED_MAX_NS;
            let flushes = self.flushes.waits_for(member.node, member_count, STALLED_MAX_NS, now_ns);
            let wanted = member.diverged || (is_spare && (silent || stalled || flushes || hangs));
            if wanted && is_due(member.proposed_ns, PROPOSE_AGAIN_NS * patience, now_ns) {
                member.proposed_ns = Some(now_ns);
                xsan_common::warn_limited!(
                    group = %id, node = %member.node, diverged = member.diverged, silent, stalled, flushes, hangs,
                    "proposing to demote a member of the acting set"
                );
                let change = if member.diverged { Change::Exclude } else { Change::Demote };
                context.propose(id, epoch, member.node, change);
            }
        }
    }
}
