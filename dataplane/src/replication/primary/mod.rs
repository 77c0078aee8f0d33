//! Primary: this node's part in a group that it leads.
//!
//! - `peering` completes the journals at the start of an epoch, and `members` watches the acting set.
//! - `requests` orders clients' writes, `reads` serves their reads, `flushes` makes writes stable.
//! - `layers` finds the data of volumes with snapshots, and `whiteouts` keeps their trimmed units empty.
//!   `partial` has the units that lack pages, and `gathers` reads from several layers.
//! - `learners` and `resync` bring learners up to date.
//! - `repair` restores damaged pages; `scrub` and `check` look for them; `deleted` frees deleted volumes.
//! - `merges` empties the layers of deleted snapshots, and `moves` copies blocks to another pool.
//! - `stubs` makes units cold and hot, for `replication::cold`.
//!
//! Parts with a state of their own are types that do not know the primary:
//! `settling`, `flush_queue`, `push_locks`, `searches` and `block_move`.
//!
//! [`Phase`] is the state of the group: requests wait, in order, until it is `Active`.
//!
//! Invariants
//! - Requests for the same pages take effect in the order in which they arrived.
//! - No write gets a seq while the group is not active.
//! - No request succeeds without a lease.
//! - Every queue is bounded; a request beyond the bound gets `Busy`.
//!
//! `invariants` checks the relations between the fields, in tests.

use std::collections::{BTreeMap, VecDeque};

use xsan_formats::error::Code;
use xsan_formats::ids::{Epoch, GroupId, NodeId, Seq};
use xsan_formats::map::Room;
use xsan_formats::mutation::Mutation;
use xsan_formats::proto::{GroupDamage, LostPages};
use xsan_formats::wire::header::{Opcode, flags};

use super::action::{Action, Served};
use super::action::{Origin, Reply, RequestId};
use super::context::Context;
use super::replica::Replica;
use super::scrubber::ScrubFindings;
use super::status::ReplicationStatus;
use crate::net::frame::Frame;

mod block_move;
mod check;
mod deleted;
mod flush_queue;
mod flushes;
mod gathers;
#[cfg(any(test, feature = "testing"))]
mod invariants;
mod layer_searches;
mod layers;
mod learners;
mod listing;
mod members;
mod merges;
mod moves;
mod partial;
mod peering;
mod push_locks;
mod reads;
mod repair;
mod requests;
mod resync;
mod scrub;
mod searches;
mod settling;
mod stubs;
mod timeouts;
mod truncation;
mod whiteouts;

use block_move::Moves;
use flush_queue::FlushQueue;
use gathers::Gather;
use layers::Copy;
pub(super) use learners::Learner;
use members::{Member, Successor};
use merges::MergeRead;
use partial::Completions;
use peering::Phase;
use push_locks::PushLocks;
use requests::{InFlight, PartialWriteLock, Waiting};
use scrub::Scrub;
use searches::Searches;
use settling::Settling;

use super::quorum::Quorum;

/// Selects learners for which the primary keeps no more entries at the given time.
pub(super) type LearnerFilter = fn(&Learner, u64) -> bool;

#[derive(Debug)]
pub(super) struct Primary {
    pub id: GroupId,
    pub epoch: Epoch,
    pub replica: Replica,
    /// Identifies this period as primary. Reads that began in another tenure are abandoned.
    tenure: u64,
    phase: Phase,
    /// When the epoch began here.
    since_ns: u64,
    min_replicas: usize,
    /// The acting set, with this node.
    members: Vec<Member>,
    learners: Vec<Learner>,
    /// `None` until every acting member has answered.
    quorum: Option<Quorum>,
    /// The journals of members and learners when the group was last active.
    /// A learner that needs no kept entry counts as complete.
    journals: BTreeMap<NodeId, Seq>,
    in_flight: VecDeque<InFlight>,
    /// An entry of the next request takes new room in a crowded store.
    takes_crowded_room: bool,
    waiting: VecDeque<Waiting>,
    partial_writes: Vec<PartialWriteLock>,
    copies: Vec<Copy>,
    merges: Vec<MergeRead>,
    completions: Completions,
    gathers: Vec<Gather>,
    pushes: PushLocks,
    flushes: FlushQueue,
    /// Successful replies that wait for the lease to be renewed.
    held: Vec<Done>,
    /// The acknowledged seq that every member was sent.
    announced: Seq,
    settling: Settling,
    successor: Option<Successor>,
    searches: Searches,
    moves: Moves,
    scrub: Option<Box<Scrub>>,
    /// The pages that nothing could repair since the last deep scrub began. The control plane records them.
    damage: Vec<LostPages>,
}

/// A write or flush that succeeded.
#[derive(Clone, Copy, Debug)]
struct Done {
    request: RequestId,
    started_ns: u64,
    /// The member that was the last to have a write in its journal. 0: unknown.
    last: NodeId,
    /// The write is on stable media of every member.
    is_stable: bool,
    is_crowded: bool,
}

impl Done {
    fn answer(self, context: &mut Context<'_>) {
        let Self { is_stable, is_crowded, .. } = self;
        let served =
            Served { is_stable, is_crowded, ..Served::since(self.started_ns, context.now_ns, self.last) };
        context.out.push(Action::Complete { request: self.request, result: Ok(Reply::Done), served });
    }
}

impl Primary {
    /// Creates a primary that serves no requests until the caller calls `begin_epoch`.
    pub fn new(context: &mut Context<'_>, replica: Replica) -> Self {
        assert!(replica.apply_limit.is_none(), "a primary applies every acknowledged entry");
        Self {
            id: replica.group,
            epoch: Epoch(0),
            replica,
            tenure: context.shared.fresh_token(),
            phase: Phase::Asking,
            since_ns: 0,
            min_replicas: 1,
            members: Vec::new(),
            learners: Vec::new(),
            quorum: None,
            journals: BTreeMap::new(),
            in_flight: VecDeque::new(),
            takes_crowded_room: false,
            waiting: VecDeque::new(),
            partial_writes: Vec::new(),
            copies: Vec::new(),
            merges: Vec::new(),
            completions: Completions::new(),
            gathers: Vec::new(),
            pushes: PushLocks::default(),
            flushes: FlushQueue::default(),
            held: Vec::new(),
            announced: Seq(0),
            settling: Settling::default(),
            successor: None,
            searches: Searches::default(),
            moves: Moves::default(),
            scrub: None,
            damage: Vec::new(),
        }
    }

    pub fn is_active(&self) -> bool {
        self.phase == Phase::Active
    }

    /// Whether enough members act for client I/O.
    pub fn serves(&self) -> bool {
        self.members.len() >= self.min_replicas
    }

    /// Whether the control plane has not settled the epoch yet.
    pub const fn is_unsettled(&self) -> bool {
        !self.settling.is_settled()
    }

    /// Whether this node still leads the group as it did when a read began.
    pub const fn is_of_tenure(&self, tenure: u64) -> bool {
        self.tenure == tenure
    }

    /// Whether the next tick has something to do.
    fn is_busy(&self) -> bool {
        !self.is_active()
            || !self.settling.is_settled()
            || !self.learners.is_empty()
            || !self.in_flight.is_empty()
            || !self.waiting.is_empty()
            || !self.held.is_empty()
            || !self.flushes.is_empty()
            || self.announced < self.replica.acked
            || !self.searches.is_idle()
            || !self.completions.is_empty()
            || self.moves.block().is_some()
            || self.scrub.is_some()
            || self.members.iter().any(|member| !member.synced)
            || self.replica.is_busy()
    }

    pub fn add_to(&self, status: &mut ReplicationStatus) {
        status.groups_primary += 1;
        status.groups_active += usize::from(self.is_active() && self.serves());
        status.writes_in_flight += self.in_flight.len();
        status.requests_waiting += self.waiting.len();
        status.resync_bytes_left += self.learners.iter().map(Learner::bytes_left).sum::<u64>();
        if !self.damage.is_empty() {
            status.damage.push(GroupDamage { group: self.id.0, blocks: self.damage.clone() });
        }
    }

    pub fn scrub_findings(&self) -> Option<ScrubFindings> {
        self.scrub.as_ref().map(|scrub| scrub.findings)
    }

    /// A frame of a member or learner: an answer to this primary, or a report of damage.
    pub fn on_answer(&mut self, context: &mut Context<'_>, from: NodeId, frame: Frame) {
        let header = frame.header;
        if self.epoch != header.epoch {
            return;
        }
        if matches!(header.opcode, Opcode::AppendOk | Opcode::PeerInfo) {
            let is_full = header.flags & flags::STORE_FULL != 0;
            if let Some(member) = self.members.iter_mut().find(|member| member.node == from) {
                member.is_stable = header.flags & flags::STABLE != 0;
                if is_full {
                    let code =
                        if header.flags & flags::PASSING == 0 { Code::StorageFull } else { Code::Busy };
                    context.shared.full_stores.insert((from, member.store), (context.now_ns, code));
                } else if header.status.is_none() {
                    context.shared.full_stores.remove(&(from, member.store));
                }
                member.is_packing = header.flags & flags::PACKING != 0;
                let room = Room::from_flags(header.flags);
                member.room = Some((context.now_ns, room));
                if room != Room::Free && context.shared.home_fill_percent.is_some() {
                    context.shared.pace.on_crowded(context.now_ns);
                }
            } else if header.status.is_none() {
                self.on_learner_room(context, from, !is_full);
            }
        }
        match header.opcode {
            Opcode::AppendOk => self.on_append_answer(context, from, header.status, Seq(header.request_id)),
            Opcode::PeerInfo => self.on_peer_info(context, from, &frame),
            Opcode::FetchReply => self.on_fetched(context, from, frame),
            Opcode::MemberFlushReply => {
                let ok = header.status.is_none();
                if !self.on_learner_flushed(context, from, header.request_id, ok) {
                    self.on_round_flushed(context, from, header.request_id, ok);
                }
            }
            Opcode::LearnStartReply => self.on_learner_started(context, from, &header),
            Opcode::CompareReply => {
                if !self.on_scrub_compared(context, from, &frame) {
                    self.on_compared(context, from, &frame);
                }
            }
            Opcode::PushReply => self.on_pushed(context, from, &header),
            Opcode::FetchPagesReply => self.on_pages(context, from, frame),
            Opcode::CheckReply => self.on_check_reply(context, from, &frame),
            Opcode::Damaged => self.on_damaged(context, from, &header),
            opcode => {
                tracing::warn!(group = %self.id, %from, ?opcode, "not a frame of replication");
                context.shared.counters.frames_refused += 1;
            }
        }
    }

    pub fn on_tick(&mut self, context: &mut Context<'_>) {
        self.replica.retry_refused(context);
        self.ask_members(context);
        self.settle(context);
        self.propose_changes(context);
        self.announce_acked(context);
        let acked = self.replica.acked;
        for learner in &mut self.learners {
            learner.watch(acked, context.now_ns);
        }
        if context.has_lease() {
            self.held.drain(..).for_each(|done| done.answer(context));
        }
        self.fail_hopeless_requests(context);
        self.start_learners(context);
        self.continue_scrub(context);
        self.continue_search(context);
        self.on_progress(context);
        if !self.is_busy() && !context.shared.hanging.contains(&self.replica.store) {
            context.shared.ticking.remove(&self.id);
        }
    }

    /// Continues whatever may have waited for the event that just happened.
    pub fn on_progress(&mut self, context: &mut Context<'_>) {
        self.trim(context);
        self.continue_move(context);
        self.run_waiting(context);
        self.continue_flushes(context);
        self.continue_resync(context);
        context.shared.ticking.insert(self.id);
    }

    /// Handles a change of the volumes' layers, for which requests may have waited.
    pub fn on_layers_changed(&mut self, context: &mut Context<'_>) {
        if !self.waiting.is_empty() {
            context.shared.deferred.insert(self.id);
        }
    }

    /// Completes a request with success as soon as this node has a lease.
    /// It fails instead when another node becomes primary first.
    fn complete_under_lease(&mut self, context: &mut Context<'_>, done: Done) {
        if context.has_lease() {
            return done.answer(context);
        }
        self.held.push(done);
        context.shared.ticking.insert(self.id);
    }

    /// Fails every request that waits here. A write among them may have taken effect or not.
    fn fail_requests(&mut self, context: &mut Context<'_>, code: Code) {
        let mut requests: Vec<RequestId> =
            self.in_flight.drain(..).filter_map(|flight| flight.request).collect();
        requests.extend(self.held.drain(..).map(|done| done.request));
        requests.extend(self.flushes.take_requests());
        requests.extend(self.waiting.drain(..).map(|waiting| waiting.request.id));
        requests.extend(self.partial_writes.drain(..).map(|lock| lock.request));
        requests.extend(
            self.gathers
                .extract_if(.., |gather| gather.request().is_some())
                .filter_map(|gather| gather.request()),
        );
        for request in requests {
            context.complete(request, Err(code));
        }
    }

    /// Drops content that was not sent yet: it belongs to an epoch that has passed.
    /// Members that lack it report so at the next epoch, and get it then.
    pub fn cancel_sends(&mut self, context: &mut Context<'_>) {
        let members = self.members.iter().map(|member| member.node).filter(|node| *node != context.node());
        let learners = self.learners.iter().map(|learner| learner.node);
        let nodes: Vec<NodeId> = members.chain(learners).collect();
        nodes.into_iter().for_each(|node| context.cancel_sends(node, self.id));
    }

    /// Ends this node's leadership of the group; the replica stays.
    pub fn step_down(mut self, context: &mut Context<'_>) -> Replica {
        self.fail_requests(context, Code::NotPrimary);
        self.stop_scrub(context);
        self.end_move(context);
        self.end_pushes(context);
        self.replica
    }

    /// Releases this group's share of the shard's push window.
    fn end_pushes(&self, context: &mut Context<'_>) {
        for learner in &self.learners {
            context.shared.push_window.end(learner.store, learner.pushing);
        }
    }

    /// Drops the requests of a fenced session that have no seq yet, and replies to none of the others.
    /// Returns whether other requests may have waited for them.
    pub fn on_session_fenced(&mut self, origin: Origin) -> bool {
        if Mutation::FencedRequestKept.is_on() {
            return false;
        }
        let gone = |request: &RequestId| request.origin == origin;
        for flight in &mut self.in_flight {
            flight.request = flight.request.filter(|request| !gone(request));
        }
        let before = self.waiting.len() + self.partial_writes.len() + self.flushes.len();
        self.held.retain(|done| !gone(&done.request));
        self.waiting.retain(|waiting| !gone(&waiting.request.id));
        self.partial_writes.retain(|lock| !gone(&lock.request));
        self.gathers.retain(|gather| !gather.request().as_ref().is_some_and(gone));
        self.flushes.on_session_fenced(origin);
        before != self.waiting.len() + self.partial_writes.len() + self.flushes.len()
    }

    /// Drops entries that are applied here and in the journal of every member and learner.
    fn trim(&mut self, context: &mut Context<'_>) {
        let Some(quorum) = &self.quorum else { return };
        let slowest = self.learners.iter().filter_map(Learner::needs_after).min();
        let floor = quorum.durable_everywhere().min(slowest.unwrap_or(Seq(u64::MAX)));
        self.replica.trim(context.shared.turn, floor);
    }

    /// Drops entries that no member of the next acting set lacks. Learners start again anyway.
    /// The primary drops no further entries until the members have answered, which may take several epochs.
    fn trim_for(&mut self, context: &mut Context<'_>, acting: impl Iterator<Item = NodeId>) {
        if let Some(quorum) = &self.quorum {
            let learners = self.learners.iter();
            let learners =
                learners.map(|learner| (learner.node, learner.needs_after().unwrap_or(Seq(u64::MAX))));
            self.journals = quorum.members().chain(learners).collect();
        }
        // `None` sorts first: a node with an unknown journal keeps every entry.
        let floor = acting.map(|node| self.journals.get(&node).copied()).min().flatten();
        self.replica.trim(context.shared.turn, floor.unwrap_or(Seq(0)));
    }
}
