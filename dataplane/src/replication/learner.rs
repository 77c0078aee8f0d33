//! Learner: the follower's side of resync and scrub.
//!
//! A learner takes the entries that follow a version which the primary names.
//! It also answers comparisons and stores pushed units.
//! An acting member answers the comparisons of a scrub. The primary's sides are `resync` and `scrub`.
//!
//! Invariants
//! - A comparison is answered from exactly the state that the primary compared.
//!   Every entry up to its `as_of` is applied then, and no later one, so writes cause no false difference.
//! - A unit is stored after every entry up to its `as_of`, and before every later entry of its pages.
//! - Pushed units never take the room that clients' writes need: `room` says where they stop.

use std::collections::VecDeque;

use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, NodeId, Seq, StoreId, Version};
use xsan_formats::units::PAGES_PER_UNIT;
use xsan_formats::wire::header::{Header, Opcode};
use xsan_formats::wire::replication::{BlockDigest, BlockVersions, block_digest};
use zerocopy::IntoBytes;

use super::action::Action;
use super::context::{Context, Token};
use super::follower::{Fence, Follower, Role};
use super::frames::{self, KEY_MAX};
use super::group::refuse;
use crate::net::frame::Frame;
use crate::store::{CopyReserve, Record, StoreView};

/// Comparisons that may wait for the journal. A primary sends fewer at once.
const COMPARES_MAX: usize = 4;
/// Blocks in one CompareReply.
const BLOCKS_REPORTED_MAX: usize = 1024;
const BLOCKS_SCANNED: usize = 256;

const _: () =
    assert!(BLOCKS_REPORTED_MAX * size_of::<BlockVersions>() <= xsan_formats::limits::FRAME_DATA_MAX);

#[derive(Debug, Default)]
pub(super) struct Learning {
    attempt: Option<u32>,
    starting: Option<Starting>,
    /// Comparisons in order of arrival, each with the entry up to which the state must be applied.
    waiting: VecDeque<(NodeId, Seq, Frame)>,
}

/// A LearnStart that waits until the journal has dropped its old end.
#[derive(Debug)]
struct Starting {
    from: NodeId,
    header: Header,
    /// Whether the reset was passed to the store. Before that, the journal must have all old entries.
    is_reset: bool,
}

impl Learning {
    /// Whether the learner accepts appends.
    pub fn is_started(&self) -> bool {
        self.attempt.is_some()
    }

    /// The replica will act, so it keeps its journal.
    pub fn forget_start(&mut self) {
        self.starting = None;
    }

    pub fn is_waiting(&self) -> bool {
        self.starting.is_some() || !self.waiting.is_empty()
    }
}

impl Follower {
    pub(super) fn on_learn_start(&mut self, context: &mut Context<'_>, from: NodeId, header: &Header) {
        if self.role != Role::Learner {
            return refuse(context, from, header, Code::ReplicaBehind);
        }
        let fence = self.fence.replace(Fence { epoch: header.epoch, primary: from });
        let same = fence.is_some_and(|fence| fence.epoch == header.epoch);
        let learning = self.learning.get_or_insert_default();
        let (_, attempt) = frames::learn_start_of(header);
        if same && learning.attempt == Some(attempt) {
            return answer_start(context, from, header);
        }
        let is_starting = |starting: &Starting| frames::learn_start_of(&starting.header).1 == attempt;
        if same && learning.starting.as_ref().is_some_and(is_starting) {
            return;
        }
        let starting = Starting { from, header: *header, is_reset: false };
        *learning = Learning { starting: Some(starting), ..Learning::default() };
        self.continue_learning(context);
    }

    /// A comparison, which waits for its turn, or a pushed unit.
    pub(super) fn on_resync(&mut self, context: &mut Context<'_>, from: NodeId, frame: Frame) {
        let acked = self.replica.acked;
        let scrubbed = self.role == Role::Acting && is_compare(&frame);
        if scrubbed {
            self.learning.get_or_insert_default();
        }
        let Some(learning) = self.learning.as_mut().filter(|learning| learning.is_started() || scrubbed)
        else {
            return refuse(context, from, &frame.header, Code::ReplicaBehind);
        };
        if !is_compare(&frame) {
            return self.on_push(context, from, frame);
        }
        if learning.waiting.len() >= COMPARES_MAX {
            return refuse(context, from, &frame.header, Code::Busy);
        }
        learning.waiting.push_back((from, acked, frame));
        self.continue_learning(context);
    }

    /// Starts learning and answers waiting comparisons, as far as the store allows now.
    pub(super) fn continue_learning(&mut self, context: &mut Context<'_>) {
        self.maybe_start(context);
        while let Some(learning) = &mut self.learning {
            self.replica.apply_limit = learning.waiting.front().map(|(_, as_of, _)| *as_of);
            let Some((_, as_of, _)) = learning.waiting.front() else { break };
            let as_of = *as_of;
            if self.replica.durable < as_of {
                break;
            }
            self.replica.on_acked(context, as_of);
            if !self.replica.is_view_fresh(context.shared.turn) {
                context.shared.deferred.insert(self.id);
                return;
            }
            let Some((from, _, frame)) = learning.waiting.pop_front() else { break };
            self.on_compare(context, from, &frame);
        }
        self.replica.maybe_apply(context);
    }

    fn maybe_start(&mut self, context: &mut Context<'_>) {
        let Some(learning) = &mut self.learning else { return };
        if !self.replica.is_journal_idle() {
            return;
        }
        let Some(starting) = &mut learning.starting else { return };
        let (after, attempt) = frames::learn_start_of(&starting.header);
        if !std::mem::replace(&mut starting.is_reset, true) {
            assert!(self.role == Role::Learner, "only a learner drops the end of its journal");
            self.replica.reset(context, after);
            return self.restart_reports();
        }
        let Starting { from, header, .. } = *starting;
        learning.starting = None;
        learning.attempt = Some(attempt);
        answer_start(context, from, &header);
    }

    fn on_compare(&mut self, context: &mut Context<'_>, from: NodeId, frame: &Frame) {
        let header = &frame.header;
        let bytes: &[u8] = frame.data.as_deref().unwrap_or_default();
        let list = match BlockDigest::list(bytes) {
            Ok(list) if !list.is_empty() && list.is_sorted_by(|a, b| a.key() < b.key()) => list,
            _ => return refuse(context, from, header, Code::FrameInvalid),
        };
        let view = context.stores.view(self.replica.store);
        let (found, covered) = differing(view, self.id, header.key, list);
        let mut answer = frames::numbered(Opcode::CompareReply, self.id, header.epoch, header.request_id);
        answer.header.key = covered;
        if !found.is_empty() {
            let Some(mut buffer) = context.shared.pool.alloc(found.len() * size_of::<BlockVersions>()) else {
                return refuse(context, from, header, Code::Busy);
            };
            buffer.copy_from_slice(found.as_slice().as_bytes());
            answer.data = Some(buffer.freeze());
        }
        context.send(from, answer);
    }

    /// Appends a pushed unit to the journal, after the entries that the unit includes and before all later entries.
    /// Replay keeps that order.
    fn on_push(&mut self, context: &mut Context<'_>, from: NodeId, mut frame: Frame) {
        let header = frame.header;
        if self.replica.has_refused_entry() {
            return refuse(context, from, &header, Code::Busy);
        }
        let pages = frames::pages_of(&header).filter(|pages| {
            usize::from(pages.count) == PAGES_PER_UNIT && pages.covers_unit(pages.first_unit())
        });
        let (Some((meta, stub_checksum)), Some(pages)) = (frames::push_of(&frame), pages) else {
            return refuse(context, from, &header, Code::FrameInvalid);
        };
        let had_data = frame.data.is_some();
        let data = frames::page_data(&mut frame, pages);
        if had_data != data.is_some() || (data.is_none() && meta.lost != 0) {
            return refuse(context, from, &header, Code::FrameInvalid);
        }
        if meta.as_of > self.replica.last.seq {
            return refuse(context, from, &header, Code::ReplicaBehind);
        }
        let (store, unit): (StoreId, u8) = (self.replica.store, pages.first_unit());
        if let Err(code) = self.admit_push(context, (header.key, unit), meta.version, data.is_some()) {
            return refuse(context, from, &header, code);
        }
        self.replica.on_acked(context, meta.as_of);
        let token = context.shared.add_token(Token::Pushed { group: self.id, to: from, header });
        self.replica.mark_view_stale(context.shared.turn);
        let record = Record::Push {
            token,
            group: self.id,
            key: header.key,
            unit,
            version: meta.version,
            as_of: meta.as_of,
            data,
            lost: meta.lost,
            stub_checksum,
        };
        context.out.push(Action::Append { store, record: record.into() });
    }

    /// Checks whether the store has room for a pushed unit, and has packed enough of the earlier ones.
    fn admit_push(
        &self,
        context: &mut Context<'_>,
        (key, unit): (BlockKey, u8),
        version: Version,
        has_data: bool,
    ) -> Result<(), Code> {
        let (store, reserve) = (self.replica.store, self.copy_reserve(context));
        // A whiteout takes no capacity, but its version needs a record. A stub takes room only in a new block.
        let takes_room = if version.is_cold() {
            matches!(reserve, CopyReserve::Limit(_))
                && context
                    .stores
                    .view(store)
                    .unit_versions(self.id, key)
                    .iter()
                    .all(|own| *own == Version::ZERO)
        } else {
            has_data || version != Version::ZERO
        };
        if takes_room {
            context.admit_copy((store, self.id), (key, unit), reserve)?;
        }
        if has_data && context.waits_for_packing(store, key.lineage) { Err(Code::Busy) } else { Ok(()) }
    }
}

fn is_compare(frame: &Frame) -> bool {
    frame.header.opcode == Opcode::Compare
}

fn answer_start(context: &mut Context<'_>, to: NodeId, header: &Header) {
    let (after, attempt) = frames::learn_start_of(header);
    let answer = frames::learn_start(Opcode::LearnStartReply, header.group, header.epoch, after, attempt);
    context.send(to, answer);
}

/// Blocks from `first` to the last key of `list` whose versions differ from the list.
/// Also returns the last key compared: an early one when many blocks differ.
pub(super) fn differing(
    view: &dyn StoreView,
    group: xsan_formats::ids::GroupId,
    first: BlockKey,
    list: &[BlockDigest],
) -> (Vec<BlockVersions>, BlockKey) {
    let end = list.last().map_or(KEY_MAX, BlockDigest::key);
    let mut found = Vec::new();
    let mut theirs = list.iter().peekable();
    let (mut own, mut after, mut exhausted) = (VecDeque::new(), frames::predecessor(first), false);
    loop {
        if own.is_empty() && !exhausted {
            let batch = view.blocks_after(group, after, BLOCKS_SCANNED);
            after = batch.last().map(|(key, _)| *key);
            exhausted = batch.len() < BLOCKS_SCANNED || after.is_some_and(|key| key >= end);
            own.extend(batch.into_iter().map(|(key, _)| key).take_while(|key| *key <= end));
        }
        let key = match (own.front().copied(), theirs.peek().map(|block| block.key())) {
            (Some(own), Some(their)) => own.min(their),
            (Some(key), None) | (None, Some(key)) => key,
            (None, None) => return (found, end),
        };
        if found.len() == BLOCKS_REPORTED_MAX {
            let covered = frames::predecessor(key).expect("keys were reported before this one");
            return (found, covered);
        }
        own.pop_front_if(|front| *front == key);
        let digest = theirs.next_if(|block| block.key() == key).map_or(0, BlockDigest::digest);
        let versions = view.unit_versions(group, key);
        if block_digest(&versions) != digest || versions.contains(&Version::UNKNOWN) {
            found.push(BlockVersions::new(key, &versions));
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl Learning {
    pub fn check_invariants(&self, role: Role, apply_limit: Option<Seq>) {
        assert!(self.waiting.len() <= COMPARES_MAX, "the waiting comparisons are bounded");
        let as_of = self.waiting.front().map(|(_, as_of, _)| *as_of);
        assert!(apply_limit == as_of, "the oldest comparison decides which entries are applied");
        if self.starting.is_some() {
            assert!(role == Role::Learner, "only a learner drops the end of its journal");
            assert!(!self.is_started(), "a learner takes no entry while it starts again");
        }
    }
}
