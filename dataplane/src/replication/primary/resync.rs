//! Resync: the primary brings a learner up to date, and moves only the units that differ.
//!
//! 1. A pass compares unit versions, one batch of blocks at a time.
//! 2. Each unit that differs is read here and pushed to the learner.
//! 3. After a pass without a difference the learner flushes its journal.
//! 4. Then the primary proposes it for the acting set.
//!
//! The learner's side is `learner`. `store::index` describes unit versions.
//!
//! Invariants
//! - While a unit is read and pushed, no write to it gets a seq. So on the connection the unit comes after
//!   every entry that it contains, and before every entry that it lacks.
//! - A unit of a block that the learner lacks is neither read nor sent while the learner's store is full.
//!   Units of its other blocks are sent: a store can be full only for new blocks.
//! - A comparison begins only when every entry up to the learner's start is applied here.

use std::collections::BTreeMap;

use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, NodeId, Version};
use xsan_formats::mutation::Mutation;
use xsan_formats::units::{PAGE_SIZE, PageRange, UNIT_SIZE, UNITS_PER_BLOCK};
use xsan_formats::wire::header::{Header, Opcode};
use xsan_formats::wire::replication::{BlockDigest, BlockVersions, PushMeta, block_digest};
use zerocopy::IntoBytes;

use super::Primary;
use super::learners::Step;
use super::push_locks::Push;
use crate::net::frame::Frame;
use crate::replication::action::Change;
use crate::replication::context::{Context, ReadPurpose};
use crate::replication::frames::{self, KEY_MAX};
use crate::replication::pace::Work;
use crate::store::PageData;

/// Blocks of one comparison.
pub(super) const COMPARE_BLOCKS: usize = 64;
/// Units of one group that are pushed to one learner at once.
const LEARNER_PUSHES_MAX: usize = 8;
/// When a full store has refused more units than this in one pass, it gets no other units that take new room.
/// More than `LEARNER_PUSHES_MAX`, so that units of its present blocks are tried, and not only new blocks.
const REFUSED_MAX: usize = 2 * LEARNER_PUSHES_MAX;
/// Pause after a pass that could not push some units.
const RESUME_AFTER_NS: u64 = 200_000_000;
/// Pause after a pass that pushed units without a known version.
const UNKNOWN_AFTER_NS: u64 = 10_000_000_000;

/// A comparison that waits for the learner's answer.
#[derive(Debug)]
pub(super) struct Compare {
    number: u64,
    /// This node's versions when the request was sent.
    blocks: BTreeMap<BlockKey, [Version; UNITS_PER_BLOCK]>,
    end: BlockKey,
}

/// Position of a pass over the group's blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pass {
    From(BlockKey),
    Done,
}

/// A unit that differs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Difference {
    key: BlockKey,
    unit: u8,
    /// The learner has no data in this unit, so the unit needs new capacity.
    is_new: bool,
    /// The learner has no data in the whole block.
    in_new_block: bool,
    /// Only its stub moves.
    is_cold: bool,
}

impl Primary {
    /// Continues the resync of every learner as far as possible.
    pub fn continue_resync(&mut self, context: &mut Context<'_>) {
        if !self.is_active() {
            return;
        }
        for index in 0..self.learners.len() {
            self.continue_learner(context, index);
        }
        self.read_pushes(context);
    }

    fn continue_learner(&mut self, context: &mut Context<'_>, index: usize) {
        let (id, epoch) = (self.id, self.epoch);
        let learner = &mut self.learners[index];
        let start = match learner.step {
            Step::Running(start) => start,
            Step::Behind => return learner.propose(context, id, epoch, Change::Renew),
            _ => return,
        };
        if self.replica.acked < start.seq {
            return;
        }
        self.start_pushes(context, index);
        let learner = &mut self.learners[index];
        if learner.compare.is_some() || !learner.to_push.is_empty() {
            return;
        }
        if let Pass::From(key) = learner.pass {
            return self.compare(context, index, key);
        }
        if learner.pushing > 0 && !Mutation::PromotedEarly.is_on() {
            return;
        }
        if learner.differences > 0 && !Mutation::PromotedEarly.is_on() {
            self.begin_next_pass(context, index);
        } else if learner.complete {
            learner.propose(context, id, epoch, Change::Promote);
        } else if learner.flush.is_none() {
            // A new member first makes everything stable, while the group's writes wait (`stop_learning`).
            // This flush does most of that work before anyone waits for it.
            let number = context.shared.fresh_token();
            learner.flush = Some(number);
            let node = learner.node;
            context.send(node, frames::numbered(Opcode::MemberFlush, id, epoch, number));
        }
    }

    /// Locks the next units for a push, as many as the learner, its store and the pace allow.
    fn start_pushes(&mut self, context: &mut Context<'_>, index: usize) {
        let learner = &mut self.learners[index];
        while learner.pushing < LEARNER_PUSHES_MAX
            && context.shared.push_window.has_room(learner.store, context.now_ns)
            && let Some(Difference { key, unit, is_new, in_new_block, is_cold }) =
                learner.to_push.front().copied()
        {
            let is_refused = in_new_block || is_new && learner.refused > REFUSED_MAX;
            if is_refused && context.shared.push_window.is_full(learner.store, &learner.room) {
                learner.to_push.pop_front();
                learner.waits_for_room = true;
                continue;
            }
            if !context.shared.pace.grant(
                context.now_ns,
                Work::Rebuild,
                if is_cold { PAGE_SIZE } else { UNIT_SIZE },
            ) {
                context.shared.paced.insert(self.id);
                break;
            }
            learner.to_push.pop_front();
            learner.pushing += 1;
            context.shared.push_window.begin(learner.store);
            self.pushes.lock(Push { learner: learner.node, key, unit });
        }
    }

    /// Begins another pass as soon as possible, because the last pass found differences.
    fn begin_next_pass(&mut self, context: &mut Context<'_>, index: usize) {
        let learner = &mut self.learners[index];
        if let Some(block) = learner.unknown.take() {
            tracing::error!(group = %self.id, %block, learner = %learner.node, "this replica has units without a known version, so the learner cannot be completed");
            learner.resume_ns = context.now_ns + UNKNOWN_AFTER_NS;
        }
        if context.now_ns < learner.resume_ns {
            return;
        }
        if learner.waits_for_room && context.shared.push_window.is_full(learner.store, &learner.room) {
            if learner.room.asks(context.now_ns) {
                context.send(learner.node, frames::frame(Opcode::Peer, self.id, self.epoch));
            }
            return;
        }
        learner.waits_for_room = false;
        learner.refused = 0;
        learner.differences = 0;
        learner.pass = Pass::From(BlockKey::default());
        self.compare(context, index, BlockKey::default());
    }

    /// The learner answered its last flush; `false` when the number is not of a learner's flush.
    pub(super) fn on_learner_flushed(
        &mut self,
        context: &mut Context<'_>,
        from: NodeId,
        number: u64,
        ok: bool,
    ) -> bool {
        let Some(learner) = self.learner(from) else { return false };
        if learner.flush != Some(number) {
            return false;
        }
        learner.flush = None;
        learner.complete = ok;
        if ok {
            self.on_progress(context);
        }
        true
    }

    /// Sends the digests of the next blocks from `first` on.
    fn compare(&mut self, context: &mut Context<'_>, index: usize, first: BlockKey) {
        if !self.replica.is_view_fresh(context.shared.turn) {
            context.shared.deferred.insert(self.id);
            return;
        }
        let view = context.stores.view(self.replica.store);
        let found = view.blocks_after(self.id, frames::predecessor(first), COMPARE_BLOCKS);
        let blocks: BTreeMap<_, _> =
            found.iter().map(|(key, _)| (*key, view.unit_versions(self.id, *key))).collect();
        let mut list: Vec<BlockDigest> =
            blocks.iter().map(|(key, versions)| BlockDigest::new(*key, block_digest(versions))).collect();
        let last = found.last().map(|(key, _)| *key);
        let end = if found.len() < COMPARE_BLOCKS { KEY_MAX } else { last.unwrap_or(KEY_MAX) };
        if last != Some(end) {
            list.push(BlockDigest::new(end, 0));
        }
        let Some(mut buffer) = context.shared.pool.alloc(size_of_val(list.as_slice())) else { return };
        buffer.copy_from_slice(list.as_slice().as_bytes());
        let number = context.shared.fresh_token();
        let learner = &mut self.learners[index];
        learner.compare = Some(Compare { number, blocks, end });
        let mut frame = frames::numbered(Opcode::Compare, self.id, self.epoch, number);
        frame.header.key = first;
        frame.data = Some(buffer.freeze());
        // The learner applies the same entries before it answers.
        let commit = frames::numbered(Opcode::Commit, self.id, self.epoch, self.replica.acked.0);
        context.send(learner.node, commit);
        context.send(learner.node, frame);
    }

    /// The learner lists its blocks that differ.
    pub(super) fn on_compared(&mut self, context: &mut Context<'_>, from: NodeId, frame: &Frame) {
        let header = frame.header;
        let Some(learner) = self.learner(from) else { return };
        let Some(compare) = learner.compare.take_if(|compare| compare.number == header.request_id) else {
            return;
        };
        let bytes: &[u8] = frame.data.as_deref().unwrap_or_default();
        let list = BlockVersions::list(bytes);
        let (None, Ok(list)) = (header.status, list) else {
            // The next tick repeats this comparison.
            context.shared.ticking.insert(self.id);
            return;
        };
        learner.complete = false;
        for block in list {
            learner.differences += 1;
            let ours = compare.blocks.get(&block.key()).copied().unwrap_or([Version::ZERO; UNITS_PER_BLOCK]);
            let theirs = block.versions();
            let differs = |unit: &usize| ours[*unit] != theirs[*unit] || theirs[*unit] == Version::UNKNOWN;
            let in_new_block = theirs.iter().all(|version| *version == Version::ZERO);
            let difference = |unit: usize| Difference {
                key: block.key(),
                unit: unit as u8,
                is_new: theirs[unit] == Version::ZERO,
                is_cold: ours[unit].is_cold(),
                in_new_block,
            };
            learner.to_push.extend((0..UNITS_PER_BLOCK).filter(differs).map(difference));
            if ours.contains(&Version::UNKNOWN) {
                learner.unknown = Some(block.key());
            }
        }
        let covered = header.key.min(compare.end);
        learner.pass = frames::successor(covered).map_or(Pass::Done, Pass::From);
        self.on_progress(context);
    }

    /// Reads the locked units whose entries are all applied.
    fn read_pushes(&mut self, context: &mut Context<'_>) {
        for push @ Push { learner: node, key, unit } in self.pushes.unread() {
            let pages = PageRange::of_unit(unit);
            let unacked = self.replica.newest_unacked(key, pages).is_some();
            let is_partly_written =
                self.partial_writes.iter().any(|lock| lock.key == key && lock.pages.overlaps(pages));
            if unacked || is_partly_written || self.replica.applied < self.replica.acked {
                continue;
            }
            let (version, as_of) = (self.replica.unit_version(context, key, unit), self.replica.acked);
            let Some(learner) = self.learner(node) else { continue };
            let attempt = learner.attempt;
            if version.is_cold() {
                self.push_stub(context, (node, attempt), (key, unit), version);
                continue;
            }
            // The first release accepts no whiteout. It cannot be in a cluster that has layers.
            let has_layers = context.shared.lineages.get(key.lineage).is_some();
            if version == Version::ZERO || has_layers && self.is_whiteout(context, key, unit) {
                let meta = PushMeta { version, as_of, lost: 0 };
                self.send_push(context, (node, attempt), (key, unit), meta, None);
                self.run_waiting(context);
                continue;
            }
            let purpose = ReadPurpose::Push { learner: node, attempt, unit, version, as_of };
            let reads = context.read(self.replica.store, self.read_job(key, pages, purpose));
            self.pushes.set_reading(push, reads);
        }
    }

    /// Sends a stub as soon as the store shows it, and unlocks its unit.
    fn push_stub(
        &mut self,
        context: &mut Context<'_>,
        (node, attempt): (NodeId, u32),
        (key, unit): (BlockKey, u8),
        version: Version,
    ) {
        let stub = context.stores.view(self.replica.store).stub(self.id, key, unit);
        if let Some(stub) = stub.filter(|stub| stub.version == version)
            && self.unlock((node, attempt), (key, unit))
        {
            let mut frame = frames::push_stub(self.id, self.epoch, (key, unit), stub, self.replica.acked);
            frame.header.request_id = u64::from(attempt);
            context.send(node, frame);
            self.run_waiting(context);
        }
    }

    /// Sends a unit, and unlocks it for writes.
    pub(super) fn send_push(
        &mut self,
        context: &mut Context<'_>,
        (node, attempt): (NodeId, u32),
        (key, unit): (BlockKey, u8),
        meta: PushMeta,
        data: Option<PageData>,
    ) {
        if !self.unlock((node, attempt), (key, unit)) {
            return;
        }
        context.shared.counters.resync_bytes_moved += if data.is_some() { UNIT_SIZE as u64 } else { 0 };
        let mut frame = frames::push(self.id, self.epoch, key, unit, meta, data);
        frame.header.request_id = u64::from(attempt);
        context.send(node, frame);
    }

    /// Ends the lock of a push; `false` when the learner has started again since.
    fn unlock(&mut self, (node, attempt): (NodeId, u32), (key, unit): (BlockKey, u8)) -> bool {
        self.learner(node).is_some_and(|learner| learner.attempt == attempt)
            && self.pushes.unlock(Push { learner: node, key, unit })
    }

    /// Drops the push of a unit that cannot be read now. The next pass finds the unit again.
    pub(super) fn drop_push(
        &mut self,
        context: &mut Context<'_>,
        learner: (NodeId, u32),
        unit: (BlockKey, u8),
    ) {
        if self.unlock(learner, unit) {
            self.push_ended(context, learner.0, true);
        }
    }

    fn push_ended(&mut self, context: &mut Context<'_>, node: NodeId, failed: bool) {
        if let Some(learner) = self.learner(node)
            && learner.pushing > 0
        {
            learner.pushing -= 1;
            context.shared.push_window.end(learner.store, 1);
            if failed {
                learner.resume_ns = context.now_ns + RESUME_AFTER_NS;
            }
        }
    }

    /// The learner has the unit in its journal, or refused it. The next pass finds a refused unit again.
    pub(super) fn on_pushed(&mut self, context: &mut Context<'_>, from: NodeId, header: &Header) {
        let Some(learner) = self.learner(from) else { return };
        if let Some(code) = header.status {
            tracing::debug!(group = %header.group, %from, block = %header.key, ?code, "a learner did not take a unit");
        }
        if !learner.is_running() || u64::from(learner.attempt) != header.request_id {
            return;
        }
        if header.status == Some(Code::ReplicaBehind) {
            return self.lose_learner(context, from, None);
        }
        match header.status {
            Some(Code::StorageFull) => {
                learner.waits_for_room = true;
                learner.refused += 1;
                context.shared.push_window.on_full(learner.store, &mut learner.room, context.now_ns);
            }
            Some(Code::Busy) => {
                // The learner packs each block once it has arrived, so the unit must not wait for the next pass.
                if let Some(unit) = u8::try_from(header.offset as usize / UNIT_SIZE)
                    .ok()
                    .filter(|unit| usize::from(*unit) < UNITS_PER_BLOCK)
                {
                    let (key, is_new) = (header.key, true);
                    learner.to_push.push_front(Difference {
                        key,
                        unit,
                        is_new,
                        in_new_block: false,
                        is_cold: false,
                    });
                }
                context.shared.push_window.on_refused(learner.store, context.now_ns);
            }
            Some(_) => context.shared.push_window.on_refused(learner.store, context.now_ns),
            None => context.shared.push_window.on_taken(learner.store),
        }
        self.push_ended(context, from, header.status.is_some());
        self.on_progress(context);
    }
}
