//! Group: one placement group on this node, which either leads it or follows its primary.
//!
//! Used by `Replication`. Passes every event to the part concerned (`primary` or `follower`), and changes
//! the part when the cluster map says so. The replica moves along.
//!
//! Invariant: the epoch only grows; it is the map's.

use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, Epoch, NodeId, Seq};
use xsan_formats::map;
use xsan_formats::units::PageRange;
use xsan_formats::wire::header::{Header, Opcode};

use super::action::Request;
use super::context::{Context, ReadJob, ReadPurpose, RepairJob, Token};
use super::follower::Follower;
use super::frames;
use super::peer_reads::{answer_check, answer_fetch_pages};
use super::primary::Primary;
use super::replica::Replica;
use super::status::ReplicationStatus;
use crate::net::frame::Frame;
use crate::store::{ReadError, ReadPages};

/// Frames of a newer epoch that are kept until its map arrives. A primary sends few before it is answered.
const EARLY_FRAMES_MAX: usize = 4096;

#[derive(Debug)]
pub(super) enum Group {
    Primary(Box<Primary>),
    Follower(Box<Follower>),
}

impl Group {
    /// A group whose map entry has not arrived yet.
    pub fn new(replica: Replica) -> Self {
        Self::Follower(Box::new(Follower::new(replica)))
    }

    pub fn epoch(&self) -> Epoch {
        match self {
            Self::Primary(primary) => primary.epoch,
            Self::Follower(follower) => follower.epoch,
        }
    }

    pub fn replica(&self) -> &Replica {
        match self {
            Self::Primary(primary) => &primary.replica,
            Self::Follower(follower) => &follower.replica,
        }
    }

    pub fn replica_mut(&mut self) -> &mut Replica {
        match self {
            Self::Primary(primary) => &mut primary.replica,
            Self::Follower(follower) => &mut follower.replica,
        }
    }

    /// The replica, without any part in the group.
    pub fn into_replica(self, context: &mut Context<'_>) -> Replica {
        match self {
            Self::Primary(primary) => primary.step_down(context),
            Self::Follower(follower) => follower.replica,
        }
    }

    pub fn add_to(&self, status: &mut ReplicationStatus) {
        match self {
            Self::Primary(primary) => primary.add_to(status),
            Self::Follower(follower) => follower.add_to(status),
        }
    }

    /// The map has the group at a newer epoch: this node may lead it, follow or have no part in it.
    pub fn on_map(self, context: &mut Context<'_>, group: &map::Group, min_replicas: u8) -> Self {
        assert!(group.epoch > self.epoch());
        assert!(group.id == self.replica().group, "a role changes only by the group's own entry in the map");
        let store = self.replica().store;
        let member = group.member(context.node());
        let member =
            member.filter(|member| member.incarnation == context.shared.incarnation && member.store == store);
        let leads = member.is_some_and(|member| !member.learner && group.primary == Some(member.node));
        let part = match self {
            Self::Primary(mut primary) => {
                primary.cancel_sends(context);
                // In the very next epoch no other node can have led the group: waiting requests stay valid.
                if leads && group.epoch == primary.epoch.next() {
                    Self::Primary(primary)
                } else {
                    Self::new(primary.step_down(context))
                }
            }
            follower @ Self::Follower(_) => follower,
        };
        let mut part = match part {
            Self::Follower(follower) if leads => {
                let replica = follower.promote(context);
                Self::Primary(Box::new(Primary::new(context, replica)))
            }
            part => part,
        };
        match &mut part {
            Self::Primary(primary) => primary.begin_epoch(context, group, min_replicas),
            Self::Follower(follower) => follower.on_map(context, group, member, min_replicas),
        }
        part.replica_mut().maybe_sync(context);
        context.shared.ticking.insert(group.id);
        part
    }

    pub fn on_request(&mut self, context: &mut Context<'_>, request: Request) {
        match self {
            Self::Primary(primary) => primary.on_request(context, request),
            Self::Follower(follower) => follower.on_request(context, request),
        }
    }

    pub fn on_frame(&mut self, context: &mut Context<'_>, from: NodeId, frame: Frame) {
        match (self, is_command(frame.header.opcode)) {
            (Self::Primary(primary), false) => primary.on_answer(context, from, frame),
            (Self::Follower(follower), true) => follower.on_command(context, from, frame),
            // This node no longer leads the group, so it ignores the late answer.
            (Self::Follower(_), false) => {}
            (Self::Primary(primary), true) => {
                let epoch = primary.epoch;
                if frame.header.epoch > epoch {
                    return hold_early(context, from, frame);
                }
                let is_old = frame.header.epoch < epoch;
                let code = if is_old { Code::StaleEpoch } else { Code::NotPrimary };
                refuse(context, from, &frame.header, code);
            }
        }
    }

    /// The store has the entries up to `seq` in its journal.
    pub fn on_durable(&mut self, context: &mut Context<'_>, seq: Seq) {
        self.replica_mut().on_durable(context, seq);
        self.on_confirmed(context);
    }

    /// The replica may confirm more entries than before.
    pub fn on_confirmed(&mut self, context: &mut Context<'_>) {
        match self {
            Self::Primary(primary) => primary.on_own_durable(context),
            Self::Follower(follower) => follower.on_confirmed(context),
        }
    }

    /// The journal has dropped the entries that the replica gave up.
    pub fn on_reset(&mut self, context: &mut Context<'_>) {
        self.replica_mut().on_reset();
        match self {
            Self::Primary(primary) => primary.replica.maybe_apply(context),
            Self::Follower(follower) => follower.continue_learning(context),
        }
    }

    /// Destage met damaged pages here. A primary repairs them like any read; a follower asks its primary.
    pub fn on_destage_damaged(&mut self, context: &mut Context<'_>, key: BlockKey, pages: PageRange) {
        match self {
            Self::Primary(primary) => primary.repair_at(context, context.node(), key, pages),
            Self::Follower(follower) => follower.report_damage(context, key, pages),
        }
    }

    pub fn on_read_done(
        &mut self,
        context: &mut Context<'_>,
        job: ReadJob,
        result: Result<ReadPages, ReadError>,
    ) {
        match (&job.purpose, self) {
            (ReadPurpose::Serve { to, header }, _) => answer_fetch_pages(context, *to, header, result),
            (ReadPurpose::Check { to, header, versions }, group) => {
                let now = group.replica().versions_of(context, header.key, job.pages);
                answer_check(context, (*to, header), job.pages, (versions, &now), result);
            }
            (ReadPurpose::Local { .. }, Self::Follower(follower)) => {
                follower.on_read_done(context, job, result)
            }
            (_, Self::Primary(primary)) if primary.is_of_tenure(job.tenure) => {
                primary.on_read_done(context, job, result);
            }
            _ => abandon_read(context, job),
        }
    }

    /// Handles a repair for which a replica will not send the requested pages.
    pub fn on_unanswered_repair(&mut self, context: &mut Context<'_>, repair: RepairJob) {
        match self {
            Self::Primary(primary) => primary.on_unanswered_repair(context, repair),
            Self::Follower(_) => abandon_read(context, repair.read),
        }
    }

    pub fn on_tick(&mut self, context: &mut Context<'_>) {
        match self {
            Self::Primary(primary) => primary.on_tick(context),
            Self::Follower(follower) => follower.on_tick(context),
        }
    }

    /// Continues work that had to wait until the store shows an earlier decision.
    pub fn on_deferred(&mut self, context: &mut Context<'_>) {
        match self {
            Self::Primary(primary) => primary.on_progress(context),
            Self::Follower(follower) => follower.continue_learning(context),
        }
    }
}

/// Whether primaries send this kind of frame to their members. All other replication frames are answers.
const fn is_command(opcode: Opcode) -> bool {
    matches!(
        opcode,
        Opcode::Append
            | Opcode::Commit
            | Opcode::Peer
            | Opcode::Fetch
            | Opcode::MemberFlush
            | Opcode::LearnStart
            | Opcode::Compare
            | Opcode::Push
            | Opcode::PushStub
            | Opcode::FetchPages
            | Opcode::Check
            | Opcode::Repair
    )
}

/// Ends a read that began before this node's part in the group changed. Only clients get an answer.
pub(super) fn abandon_read(context: &mut Context<'_>, job: ReadJob) {
    if let ReadPurpose::Client { request, .. } | ReadPurpose::Local { request, .. } = job.purpose {
        context.complete(request, Err(Code::NotPrimary));
    }
}

/// Refuses a primary's frame with a code, if its opcode has an answer.
pub(super) fn refuse(context: &mut Context<'_>, to: NodeId, header: &Header, code: Code) {
    if !matches!(code, Code::StaleEpoch | Code::Busy | Code::StorageFull) {
        tracing::warn!(group = %header.group, from = %to, opcode = ?header.opcode, ?code, "frame refused");
        context.shared.counters.frames_refused += 1;
    }
    if let Some(frame) = frames::refusal(header, code) {
        context.send(to, frame);
    }
}

/// Keeps a frame whose epoch the map has not reached, within bounds.
pub(super) fn hold_early(context: &mut Context<'_>, from: NodeId, frame: Frame) {
    let worth = matches!(frame.header.opcode, Opcode::Peer | Opcode::LearnStart);
    if worth && context.shared.early.len() < EARLY_FRAMES_MAX {
        // A primary repeats a frame until it gets an answer. So only the newest frame of each kind is kept.
        let same = |(node, held): &(NodeId, Frame)| {
            *node == from
                && held.header.group == frame.header.group
                && held.header.opcode == frame.header.opcode
        };
        match context.shared.early.iter_mut().find(|held| same(held)) {
            Some(held) => held.1 = frame,
            None => context.shared.early.push((from, frame)),
        }
    } else {
        refuse(context, from, &frame.header, Code::Busy);
    }
}

/// Answers Push: the learner's store has the unit in its journal, or refused it with a code.
pub(super) fn answer_push(context: &mut Context<'_>, token: u64, code: Option<Code>) {
    let Some(Token::Pushed { group, to, header }) = context.shared.take_token(token) else { return };
    let mut answer = frames::numbered(Opcode::PushReply, group, header.epoch, header.request_id);
    (answer.header.key, answer.header.offset, answer.header.status) = (header.key, header.offset, code);
    context.send(to, answer);
}
