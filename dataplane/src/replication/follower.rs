//! Follower: this node's part in a group that another node leads.
//!
//! An acting member or learner journals the primary's entries and reports what is durable.
//! The learner's additional work is in `learner`, reads for the primary are in `peer_reads`,
//! and reads for this node's clients in `local_reads`.
//!
//! Invariant: after a new epoch of the map, the old primary's frames are accepted until the new one sends
//! Peer or LearnStart. The answer to that is the fence: it includes everything that was confirmed before.

use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{BlockKey, Epoch, GroupId, MapVersion, NodeId, Seq, Version};
use xsan_formats::map;
use xsan_formats::mutation::Mutation;
use xsan_formats::units::PageRange;
use xsan_formats::wire::header::{Header, Opcode, flags};
use xsan_formats::wire::replication::PeerInfo;

use super::action::Action;
use super::context::{Context, Shared};
use super::flush::FlushWaiter;
use super::frames;
use super::group::{hold_early, refuse};
use super::learner::Learning;
use super::replica::Replica;
use super::status::ReplicationStatus;
use crate::net::frame::{Frame, Meta};
use crate::store::{CopyReserve, Entry};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The map does not list this replica: the replica is obsolete, or only a newer map lists it.
    None,
    Learner,
    Acting,
}

/// The primary that this member answered last. The member refuses frames of any other primary.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fence {
    pub epoch: Epoch,
    pub primary: NodeId,
}

#[derive(Debug)]
pub(super) struct Follower {
    pub id: GroupId,
    pub epoch: Epoch,
    pub role: Role,
    /// The primary of `epoch`.
    leader: Option<NodeId>,
    pub fence: Option<Fence>,
    /// The newest entry that was reported as durable to the fence's primary.
    reported: Seq,
    /// This replica lacks an entry. The primary knows that, and will send Peer again.
    broken: bool,
    /// The group has too few acting members for I/O, and may be waiting for this learner.
    is_awaited: bool,
    /// The group has fewer acting members than its pool asks for.
    is_degraded: bool,
    /// The group has enough acting members for I/O without this one.
    pub is_spare: bool,
    /// The time of the first refusal in this epoch because the store hangs.
    pub refusing_since_ns: Option<u64>,
    /// The map marks this replica as one that may lack data.
    pub is_damaged: bool,
    /// The map under which the primary allows local reads. This replica has all entries that were sent before.
    pub read_grant: Option<MapVersion>,
    pub replica: Replica,
    pub learning: Option<Learning>,
}

impl Follower {
    pub fn new(replica: Replica) -> Self {
        Self {
            id: replica.group,
            epoch: Epoch(0),
            role: Role::None,
            leader: None,
            fence: None,
            reported: Seq(0),
            broken: false,
            is_awaited: false,
            is_degraded: false,
            is_spare: false,
            refusing_since_ns: None,
            is_damaged: false,
            read_grant: None,
            replica,
            learning: None,
        }
    }

    pub fn add_to(&self, status: &mut ReplicationStatus) {
        match self.role {
            Role::None => {}
            Role::Learner => status.groups_learner += 1,
            Role::Acting => status.groups_secondary += 1,
        }
    }

    /// A newer epoch. `member`: this replica in the map.
    pub fn on_map(
        &mut self,
        context: &mut Context<'_>,
        group: &map::Group,
        member: Option<&map::Member>,
        min_replicas: u8,
    ) {
        self.epoch = group.epoch;
        self.is_awaited = group.acting().count() < usize::from(min_replicas);
        let others = group.acting().filter(|other| other.node != context.node()).count();
        (self.is_spare, self.refusing_since_ns) = (others >= usize::from(min_replicas), None);
        let pool = context.shared.lineages.map().pools.get(&group.id.pool());
        self.is_degraded = pool.is_some_and(|pool| group.acting().count() < usize::from(pool.replica_count));
        context.forget_waiting_copy(self.replica.store, self.id);
        self.leader = group.primary;
        (self.is_damaged, self.read_grant) = (member.is_some_and(|member| member.damaged), None);
        self.role = match member {
            None => Role::None,
            Some(member) if member.learner => Role::Learner,
            Some(_) => Role::Acting,
        };
        if self.role != Role::Learner
            && let Some(learning) = &mut self.learning
        {
            learning.forget_start();
        }
        match self.role {
            Role::Acting => self.replica.is_unfinished = false,
            Role::None => {
                self.fence = None;
                self.stop_learning(context);
            }
            Role::Learner => {}
        }
        self.drop_failed(context.shared);
    }

    /// Ends this part: the node is to lead the group with the replica.
    pub fn promote(mut self, context: &mut Context<'_>) -> Replica {
        if let Some(learning) = &mut self.learning {
            learning.forget_start();
        }
        self.replica.is_unfinished = false;
        self.stop_learning(context);
        self.replica
    }

    /// The replica acts from now on, or may later be asked for its entries.
    ///
    /// No client's flush waited for this replica while it learned, and its journal's end does not show
    /// missing units. So it confirms that content only once all of it is on stable media.
    fn stop_learning(&mut self, context: &mut Context<'_>) {
        let has_learned = self.learning.take().is_some_and(|learning| learning.is_started());
        if has_learned && !Mutation::PromotedUnflushed.is_on() {
            self.replica.sync_all(context);
        }
        self.replica.apply_limit = None;
    }

    /// Frees the memory of an obsolete replica whose store has failed.
    pub fn drop_failed(&mut self, shared: &Shared) {
        if self.role == Role::None && shared.has_failed(self.replica.store) {
            self.replica.discard();
        }
    }

    /// A frame from a primary to this member.
    pub fn on_command(&mut self, context: &mut Context<'_>, from: NodeId, frame: Frame) {
        let header = frame.header;
        if Mutation::OldEpochFollowed.is_on() && self.role != Role::None {
            self.fence = Some(Fence { epoch: header.epoch, primary: from });
        }
        let follows = self.fence.is_some_and(|fence| fence.epoch == header.epoch && fence.primary == from);
        if !follows {
            if header.epoch > self.epoch {
                return hold_early(context, from, frame);
            }
            if header.epoch < self.epoch {
                return refuse(context, from, &header, Code::StaleEpoch);
            }
            if self.role == Role::None || self.leader != Some(from) {
                return refuse(context, from, &header, Code::NotPrimary);
            }
            if !matches!(header.opcode, Opcode::Peer | Opcode::LearnStart) {
                return refuse(context, from, &header, Code::ReplicaBehind);
            }
        }
        if context.shared.has_failed(self.replica.store) {
            return refuse(context, from, &header, Code::StoreFailed);
        } else if self.stays_out(context, header.opcode) {
            return refuse(context, from, &header, Code::Busy);
        }
        match header.opcode {
            Opcode::Append => self.on_append(context, from, frame),
            Opcode::Commit => self.on_commit(context, &header),
            Opcode::Peer => self.on_peer(context, from, &header),
            Opcode::Fetch => self.on_fetch(context, from, &frame),
            Opcode::MemberFlush => {
                let Header { epoch, request_id, .. } = header;
                let waiter = FlushWaiter::Member { group: self.id, epoch, to: from, request_id };
                context.flush(self.replica.store, waiter);
            }
            Opcode::LearnStart => self.on_learn_start(context, from, &header),
            Opcode::Compare | Opcode::Push | Opcode::PushStub => self.on_resync(context, from, frame),
            Opcode::FetchPages => self.replica.on_fetch_pages(context, from, &header),
            Opcode::Check => self.replica.on_check(context, from, &header),
            Opcode::Repair => self.on_repair(context, from, frame),
            _ => unreachable!("`Group::on_frame` passes these opcodes only"),
        }
    }

    fn on_append(&mut self, context: &mut Context<'_>, from: NodeId, frame: Frame) {
        let header = frame.header;
        let sync = header.flags & flags::FUA != 0;
        self.read_grant = None;
        let entry = match frames::entry_of(frame) {
            Ok(entry) => entry,
            Err(code) => return refuse(context, from, &header, code),
        };
        let (seq, last) = (entry.version.seq, self.replica.last);
        if seq <= last.seq {
            self.replica.on_acked(context, entry.acked);
            return self.report(context, true);
        }
        if seq != last.seq.next() || !self.replica.takes_entries() {
            if !std::mem::replace(&mut self.broken, true) {
                tracing::warn!(group = %self.id, %from, %seq, last = %last, "an append came out of order");
                refuse(context, from, &header, Code::ReplicaBehind);
            }
            return;
        }
        let is_outdated = entry.version.epoch < last.epoch && !Mutation::OldEpochFollowed.is_on();
        if is_outdated || entry.version.epoch > header.epoch {
            return refuse(context, from, &header, Code::FrameInvalid);
        }
        if self.role == Role::Learner && !self.has_room_for(context, &entry) {
            return refuse(context, from, &header, Code::StorageFull);
        }
        let acked = entry.acked;
        self.read_grant = frames::grant_of_append(&header);
        self.replica.on_append(context, entry, sync);
        self.replica.on_acked(context, acked);
        self.replica.trim(context.shared.turn, Seq(u64::MAX));
    }

    fn on_commit(&mut self, context: &mut Context<'_>, header: &Header) {
        if let Some((map, last)) = frames::grant_of_commit(header) {
            self.read_grant = (last == self.replica.last.seq).then_some(map);
        }
        self.replica.on_acked(context, Seq(header.request_id));
        context.shared.ticking.insert(self.id);
    }

    /// A primary asks where this journal ends. The answer fences out all earlier primaries.
    fn on_peer(&mut self, context: &mut Context<'_>, from: NodeId, header: &Header) {
        let resumes = self.role == Role::Learner
            && self.fence.is_some_and(|fence| fence.epoch == header.epoch)
            && self.learning.as_ref().is_some_and(Learning::is_started);
        if self.role != Role::Acting && !resumes {
            return refuse(context, from, header, Code::ReplicaBehind);
        }
        if resumes && self.replica.is_late(context.now_ns) {
            return refuse(context, from, header, Code::Busy);
        }
        if resumes {
            // The primary asks a learner again and again while it has units that did not fit.
            context.note_waiting_copy(self.replica.store, self.id, self.copy_reserve(context));
        } else {
            self.stop_learning(context);
        }
        self.fence = Some(Fence { epoch: header.epoch, primary: from });
        self.broken = false;
        self.reported = self.replica.confirmed();
        let mut answer = frames::numbered(Opcode::PeerInfo, self.id, header.epoch, header.request_id);
        answer.header.flags = self.store_flags(context);
        answer.meta = Meta::PeerInfo(PeerInfo {
            last: self.replica.last,
            durable: self.reported,
            acked: self.replica.acked,
        });
        context.send(from, answer);
    }

    /// The new primary lacks entries that this member has.
    fn on_fetch(&mut self, context: &mut Context<'_>, from: NodeId, frame: &Frame) {
        let header = frame.header;
        let Meta::Fetch(meta) = frame.meta else { return refuse(context, from, &header, Code::FrameInvalid) };
        if !self.replica.has_from(meta.from) || meta.to > self.replica.last.seq {
            return refuse(context, from, &header, Code::ReplicaBehind);
        }
        let acked = self.replica.acked;
        for entry in self.replica.entries_from(meta.from).take_while(|entry| entry.version.seq <= meta.to) {
            context.send(from, frames::of_entry(Opcode::FetchReply, entry, header.epoch, acked, true));
        }
    }

    /// Takes the primary's copies of pages that are damaged here. The store accepts only copies that it expects.
    fn on_repair(&mut self, context: &mut Context<'_>, from: NodeId, mut frame: Frame) {
        let header = frame.header;
        let pages = frames::pages_of(&header);
        let data = pages.and_then(|pages| frames::page_data(&mut frame, pages).map(|data| (pages, data)));
        let Some((pages, data)) = data else { return refuse(context, from, &header, Code::FrameInvalid) };
        let (store, token) = (self.replica.store, context.shared.fresh_token());
        context.out.push(Action::Repair { store, token, group: self.id, key: header.key, pages, data });
    }

    /// Asks the primary for pages that destage found damaged here.
    /// While no primary is known, nothing is sent, and destage reports the damage again later.
    pub fn report_damage(&self, context: &mut Context<'_>, key: BlockKey, pages: PageRange) {
        let fence = self.fence.filter(|fence| fence.epoch == self.epoch && self.role != Role::None);
        if let Some(fence) = fence {
            context.send(fence.primary, frames::about(Opcode::Damaged, self.id, self.epoch, key, pages));
        }
    }

    /// The replica may confirm more entries than before.
    pub fn on_confirmed(&mut self, context: &mut Context<'_>) {
        self.report(context, false);
        self.continue_learning(context);
    }

    /// Reports to the primary which entries are durable here, if they are new or `again` is set.
    fn report(&mut self, context: &mut Context<'_>, again: bool) {
        let Some(fence) = self.fence else { return };
        let confirmed = self.replica.confirmed();
        if confirmed > self.reported || again {
            self.reported = confirmed;
            let mut answer = frames::numbered(Opcode::AppendOk, self.id, fence.epoch, confirmed.0);
            answer.header.flags = self.store_flags(context);
            context.send(fence.primary, answer);
        }
    }

    /// Whether a learner's store has room for the entry. Without room the learner starts again later.
    /// An acting member accepts every entry, because its primary has checked for room before.
    fn has_room_for(&self, context: &Context<'_>, entry: &Entry) -> bool {
        let view = context.stores.view(self.replica.store);
        entry.data.is_none() || view.has_room(self.id, entry.key, entry.pages)
    }

    /// Capacity that this learner's copy must leave free. `room` gives the reasons.
    pub(super) fn copy_reserve(&self, context: &Context<'_>) -> CopyReserve {
        match context.shared.copy_reserve() {
            CopyReserve::Small if self.is_awaited => CopyReserve::Least,
            reserve if self.is_degraded && !self.replica.is_unfinished => reserve,
            reserve => context.shared.fill_limit().unwrap_or(reserve),
        }
    }

    /// Header flags that report whether this store needs flushes, and whether it has room for new data.
    /// A learner needs the room for missing units, and an acting member needs it for clients' writes.
    fn store_flags(&self, context: &Context<'_>) -> u16 {
        let view = context.stores.view(self.replica.store);
        let level = context.shared.lineages.map().feature_level;
        let full = match self.role {
            Role::Learner if view.is_full_for_copies(self.copy_reserve(context)) => flags::STORE_FULL,
            Role::Learner => 0,
            _ if view.is_full() => flags::STORE_FULL,
            _ if !view.awaits_room() => 0,
            _ if level < FeatureLevel::PASSING_SHORTAGES => flags::STORE_FULL,
            _ => flags::STORE_FULL | flags::PASSING,
        };
        let stable = if context.is_stable(self.replica.store) { flags::STABLE } else { 0 };
        let packing =
            if level >= FeatureLevel::GUARDS && view.is_packing_behind() { flags::PACKING } else { 0 };
        stable | packing | full | context.room(self.replica.store).to_flags()
    }

    /// Memory that a learner's entries hold, and whether its journal is late with them.
    pub fn learner_holds(&self, now_ns: u64) -> Option<(usize, bool)> {
        let learner = self.role == Role::Learner && self.replica.takes_entries();
        learner.then(|| (self.replica.held_bytes(), self.replica.is_late(now_ns)))
    }

    /// The store has dropped a late learner's entries after `last`, which it had not submitted to the device.
    /// The primary sends them again, or starts the learner again.
    pub fn on_withdrawn(&mut self, context: &mut Context<'_>, last: Version) {
        if last == self.replica.last {
            return;
        }
        tracing::warn!(group = %self.id, %last, had = %self.replica.last, "a late learner drops entries that its device has not taken");
        self.replica.on_withdrawn(last);
        if let Some(Fence { epoch, primary }) = self.fence
            && !std::mem::replace(&mut self.broken, true)
        {
            let header = frames::frame(Opcode::Append, self.id, epoch).header;
            refuse(context, primary, &header, Code::Busy);
        }
    }

    /// This node starts again as a learner, and has reported nothing yet.
    pub fn restart_reports(&mut self) {
        self.reported = self.replica.last.seq;
        self.broken = false;
    }

    pub fn on_tick(&mut self, context: &mut Context<'_>) {
        self.replica.retry_refused(context);
        self.continue_learning(context);
        self.replica.trim(context.shared.turn, Seq(u64::MAX));
        self.replica.watch(context.now_ns);
        let learns = self.learning.as_ref().is_some_and(Learning::is_waiting);
        if !self.replica.is_busy() && !learns {
            context.shared.ticking.remove(&self.id);
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl Follower {
    /// # Panics
    /// Panics with the invariant that does not hold.
    pub fn check_invariants(&self, shared: &Shared) {
        let replica = &self.replica;
        assert!(replica.group == self.id, "the follower has the replica of its group");
        assert!(self.reported <= replica.durable, "only durable entries are reported");
        assert!(self.fence.is_none_or(|fence| fence.epoch <= self.epoch), "no fence is ahead of the map");
        assert!(self.read_grant.is_none() || self.fence.is_some(), "only a primary grants local reads");
        assert!(!replica.is_busy() || shared.ticking.contains(&self.id), "a group with entries gets ticks");
        replica.check_invariants();
        match self.role {
            Role::None => {
                assert!(self.fence.is_none(), "an obsolete replica follows no primary");
                assert!(self.learning.is_none(), "an obsolete replica does not learn");
            }
            Role::Learner => {}
            Role::Acting => assert!(!replica.is_unfinished, "an acting replica is complete"),
        }
        self.learning.iter().for_each(|learning| learning.check_invariants(self.role, replica.apply_limit));
    }
}
