//! Destage: copies applied pages from the journal to their capacity units, and frees journal space.
//!
//! One cycle runs at a time. It takes a limited number of blocks, the oldest first.
//! A block is destaged with everything that was applied to it when the cycle starts.
//! So its new record is one consistent state of the block. `pace` decides when a cycle runs, and how fast.
//!
//! # Steps of a cycle
//!
//! 1. Flush the journal. Write and flush a checkpoint that records the applied entries of each group.
//!    Only then may a page be overwritten in place: its newer content is stable and known as acknowledged.
//!    Otherwise replay could leave the new entry pending while the old page is already overwritten.
//! 2. Load the checksums that the new records need. Read the pages back, verify them, and copy them to their units. The journal still covers torn writes.
//!    A packed unit that was written gets a fresh unit, with its other pages decompressed.
//! 3. Flush the capacity device, so that no record names content that is not stable.
//! 4. Append the changed units of each block, or the complete state of a small one, to the change log.
//!    Without a log, or if its oldest changes must make room, write whole block records instead.
//!    A whole record goes to the older half of its slot, and to the `summary`.
//! 5. Flush the records and the journal.
//! 6. Free the units and slots that the new records no longer name.
//!    Write a checkpoint with the new tail and with the groups' state at step 5.
//! 7. Flush the checkpoint, and free the journal below its tail.
//!
//! A device without a volatile cache gets no flush. Each step still waits for the writes of the one before.
//! After a crash at any point, the last stable checkpoint still covers the unfinished cycle.
//!
//! # Damaged pages in the journal
//!
//! A damaged page is unreadable or does not match its checksum. Destage does not copy it at first.
//! The block of a damaged page stays in the journal, and no journal space after it can be freed.
//! So one damaged page could fill the journal and stop all groups of the store.
//!
//! - Destage reports exactly the damaged pages, and the primary of the group repairs them at once.
//! - If a longer read fails, the next cycle reads page by page to find the bad sectors.
//! - No repair request is stored. The next cycle finds and reports the remaining damage again.
//! - The next cycle for the block starts after one second, or as soon as one of its pages was repaired.
//! - After eight cycles with damage, destage copies the damaged pages as they are.
//!   The block record keeps the expected checksums, so reads still detect the damage.
//! - If the journal is three quarters full, damaged pages are copied after the first cycle.
//! - An unreadable page is copied as zeroes. The next repair, read or deep scrub finds the damage there.
//!
//! So a page may be lost if the device returns wrong data only for some seconds and no other replica has it.
//! If many reads fail at once, some repairs wait for later reads and scrubs.
//!
//! Rejected alternatives:
//! - Failing the store: one flipped bit would cost a whole replica.
//! - Fetching every page from a peer before destage: it doubles the reads for a rare case.
//!
//! # Invariants
//!
//! - The checkpoint's tail never passes an unapplied entry, or a change that is in no stable record.
//! - Entries that a checkpoint records as applied are stable in the journal or in block records.
//! - Slots at or above the checkpoint's mark are never written.
//!   A separate cycle zeroes new slots and then raises the mark.
//!   So recovery can distinguish a blank slot from a damaged one.

mod choose;
mod copy;
#[cfg(any(test, feature = "testing"))]
mod invariants;
mod pace;
mod records;
mod sheets;
mod unpack;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use xsan_formats::disk::block_record::{BlockRecord, SLOT_SIZE};
use xsan_formats::disk::checkpoint::{ChangeLogMark, Checkpoint, GroupRow};
use xsan_formats::ids::Version;
use xsan_formats::mutation::Mutation;
use xsan_formats::policy::Compression;
use xsan_formats::units::PAGE_SIZE;

use super::change_log::ChangeLog;
use super::engine::Store;
use super::index::{IN_LOG, Snapshot};
use super::loader::Waiter;
use super::operations::DeviceOperation;
use crate::disk::buffers::Buffer;
use crate::disk::pooled::Pooled;
use crate::hash::DeterministicMap;
use crate::io::DeviceRole;
use choose::Home;
use copy::{Copying, Run};
use pace::Pace;
pub(super) use unpack::Unpack;

/// Most blocks in one cycle, when each of them needs a whole record.
const CYCLE_BLOCKS_MAX: usize = 512;
/// Most blocks in one cycle that get a whole record so that the change log can be reused.
const REWRITTEN_BLOCKS_MAX: usize = 1024;
/// The small blocks in this much of the change log are rewritten together with an old block, in one chunk.
/// Each chunk takes at least a page. Without merging, each rewrite could make the next chunk old, for ever.
const MERGED_BYTES: u64 = 4 * PAGE_SIZE as u64;
/// Number of slots that are zeroed each time the mark is raised.
const MARK_STEP: u32 = CYCLE_BLOCKS_MAX as u32;
/// Most blocks of a cycle whose checksums are being loaded at once.
const LOADS_MAX: usize = 16;
/// Size of the zeroed buffer that is written to new slots.
const ZERO_BYTES: usize = 64 * 1024;
/// Destage skips a block with a damaged page for this time, or until one of its pages is repaired.
pub(super) const SKIP_NS: u64 = 1_000_000_000;
/// Number of cycles that may find damage in a block before its damaged pages are copied as they are.
const COPY_DAMAGED_AFTER_CYCLES: u8 = 8;
/// When this many eighths of the journal are taken, damaged pages are copied after one cycle.
const COPY_DAMAGED_EIGHTHS: usize = 6;

/// On a hard disk, a block that gets this many units at once begins in 64 free units.
const HOME_UNITS_MIN: u32 = 8;

/// Capacity of trimmed units is freed within this time when half of the store is taken.
const FREE_AFTER_NS: u64 = 500_000_000;

/// Phase of the cycle: the operations that it waits for, or the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Idle,
    FlushJournal,
    Copy,
    FlushCapacity,
    Records,
    FlushRecords,
    ZeroSlots,
    FlushZeroes,
    Checkpoint,
    FlushCheckpoint,
}

#[derive(Debug)]
pub struct Destage {
    phase: Phase,
    blocks: Vec<Snapshot>,
    /// The blocks that lack checksums, and the number of those that wait for the loader.
    unloaded: Vec<usize>,
    loading: usize,
    /// The blocks with a new whole record, by the number of their sheet, until that is read.
    sheets: BTreeMap<u32, Vec<usize>>,
    runs: VecDeque<Run>,
    copying: DeterministicMap<u64, Pooled<Copying>>,
    unpacks: VecDeque<Unpack>,
    /// Device operations for unpacking that are in flight.
    unpacking: usize,
    next_run: u64,
    pages_in_flight: usize,
    next_record: usize,
    /// Number of writes and flushes of this phase that are in flight.
    left: usize,
    checkpoint: Option<Checkpoint>,
    /// Whether `checkpoint` is the one of step 1, before the copying.
    before_copy: bool,
    pub(super) checkpoint_number: u64,
    /// Whether the whole journal must be emptied. Recovery of a damaged store sets this.
    pub(super) drain: bool,
    /// Time when the last cycle ended.
    ended_ns: u64,
    pace: Pace,
    /// The last cycle was for the packer. The journal gets the next one, if it needs one.
    was_for_arrivals: bool,
    /// The flush of a clean stop, which follows the running checkpoint.
    last_flush: Option<u64>,
}

impl Destage {
    pub fn new(checkpoint_number: u64) -> Self {
        Self {
            phase: Phase::Idle,
            blocks: Vec::new(),
            unloaded: Vec::new(),
            loading: 0,
            sheets: BTreeMap::new(),
            runs: VecDeque::new(),
            copying: DeterministicMap::default(),
            unpacks: VecDeque::new(),
            unpacking: 0,
            next_run: 0,
            pages_in_flight: 0,
            next_record: 0,
            left: 0,
            checkpoint: None,
            before_copy: false,
            checkpoint_number,
            drain: false,
            ended_ns: 0,
            pace: Pace::default(),
            was_for_arrivals: false,
            last_flush: None,
        }
    }

    /// Drops the copies in progress after the store has failed.
    pub fn discard_copies(&mut self) {
        self.copying.clear();
    }

    pub fn is_idle(&self) -> bool {
        self.phase == Phase::Idle
    }

    pub const fn is_writing(&self) -> bool {
        self.left > 0
    }

    /// The units whose checksums a block of the cycle lacks.
    pub fn unloaded_units(&self, block: usize) -> u64 {
        self.blocks[block].unloaded
    }

    /// The loader has ended for a block of the cycle. Without its record, the block asks again.
    pub fn on_loaded(&mut self, block: usize, record: Option<&BlockRecord>) {
        self.loading -= 1;
        match record {
            Some(record) => self.blocks[block].load_checksums(record),
            None => self.unloaded.push(block),
        }
    }
}

impl Store {
    /// Advances the cycle as far as possible now.
    pub(super) fn step_destage(&mut self) {
        loop {
            while self.destage.loading < LOADS_MAX
                && let Some(block) = self.destage.unloaded.pop()
            {
                self.destage.loading += 1;
                self.load_checksums(self.destage.blocks[block].id, Some(Waiter::Cycle(block)));
            }
            let before = self.destage.phase;
            match before {
                Phase::Idle => self.maybe_start_cycle(),
                Phase::Copy => self.step_copy(),
                Phase::Records => self.step_records(),
                Phase::Checkpoint => self.step_checkpoint(),
                Phase::ZeroSlots => self.step_zero_slots(),
                Phase::FlushJournal
                | Phase::FlushCapacity
                | Phase::FlushRecords
                | Phase::FlushZeroes
                | Phase::FlushCheckpoint => {}
            }
            if self.destage.phase == before {
                return;
            }
        }
    }

    /// Like `flush`, for a clean stop. A checkpoint first records which entries are acknowledged.
    ///
    /// Only later entries of a group say that otherwise. The replica would drop its last ones, and get them again by resync.
    pub fn flush_last(&mut self, token: u64) {
        if self.failed
            || !self.destage.is_idle()
            || !self.repairs.are_done()
            || self.index.oldest_dirty().is_none()
        {
            return self.flush(token);
        }
        self.destage.last_flush = Some(token);
        self.enter_flush(Phase::FlushRecords);
    }

    /// Whether trimmed capacity should be freed now, although the journal has room.
    fn freeing_is_due(&self) -> bool {
        let half_taken =
            self.units.free() < self.units.count() / 2 || self.slots.free() < self.slots.count() / 2;
        half_taken
            && self.now_ns >= self.destage.ended_ns.saturating_add(FREE_AFTER_NS)
            && self.index.emptied_blocks().next().is_some()
    }

    /// Chooses from the blocks with old entries in the change log, and then from the changed ones.
    fn choose_due_blocks(&self) -> Vec<(Home, u32)> {
        let below = self.change_log.as_ref().map_or(0, ChangeLog::rewrite_below);
        // A store that only serves reads comes here in each turn.
        if self.index.oldest_dirty().is_none()
            && (below == 0 || self.index.logged_below(below).next().is_none())
        {
            return Vec::new();
        }
        // Many blocks become old at once. They leave half of the cycle to the journal.
        let mut units_left = i64::from(self.cycle_size().units / 2);
        let has_old = self.index.logged_below(below).next().is_some();
        let is_due = |id: &u32| {
            let block = self.index.block(*id);
            block.slot == IN_LOG || block.logged_since() < below
        };
        let due = self.index.logged_below(if has_old { below + MERGED_BYTES } else { 0 }).filter(is_due);
        let old = due.take(REWRITTEN_BLOCKS_MAX).take_while(|id| {
            units_left -= i64::from(self.index.block(*id).unit_count());
            units_left >= 0
        });
        let old = Vec::from_iter(old);
        let is_old = BTreeSet::from_iter(old.iter().copied());
        self.choose_blocks(old.into_iter().chain(self.index.dirty_blocks().filter(|id| !is_old.contains(id))))
    }

    fn maybe_start_cycle(&mut self) {
        if !self.repairs.are_done() {
            return;
        }
        let is_due = self.destage_is_due();
        let is_for_arrivals = !(is_due && self.destage.was_for_arrivals) && self.awaits_destage();
        let arrivals =
            if is_for_arrivals { self.choose_blocks(self.unrecorded_arrivals()) } else { Vec::new() };
        self.destage.was_for_arrivals = !arrivals.is_empty();
        if is_for_arrivals && arrivals.is_empty() {
            self.on_arrivals_chosen(&BTreeSet::new());
        }
        let chosen = if !arrivals.is_empty() {
            arrivals
        } else if is_due {
            self.choose_due_blocks()
        } else if self.freeing_is_due() {
            self.choose_blocks(self.index.emptied_blocks())
        } else {
            return;
        };
        if chosen.is_empty() {
            // No block needs copying, but changes that cancelled each other may still hold the tail.
            let frees_journal = self.eighths_taken() >= 4 || self.destage.drain;
            if frees_journal && self.new_tail() > self.journal.tail || self.placing.has_dropped_units() {
                self.enter_flush(Phase::FlushRecords);
            }
            return;
        }
        let slots = chosen.iter().filter(|(home, _)| *home == Home::NewSlot).count() as u32;
        if slots > self.slots.ready() && self.slots.mark() < self.slots.count() {
            self.destage.phase = Phase::ZeroSlots;
            return;
        }
        self.take_snapshots(&chosen);
        self.counters.destage_cycles += 1;
        if self.destage.was_for_arrivals {
            self.on_arrivals_chosen(&chosen.iter().map(|(_, id)| *id).collect());
        }
        self.destage.before_copy = true;
        self.destage.checkpoint = Some(self.next_checkpoint(self.journal.tail));
        if self.journal.flushed < self.journal.durable {
            self.enter_flush(Phase::FlushJournal);
        } else {
            self.destage.phase = Phase::Checkpoint;
        }
    }

    fn take_snapshots(&mut self, chosen: &[(Home, u32)]) {
        assert!(self.destage.blocks.is_empty(), "one cycle runs at a time");
        let urgent = self.eighths_taken() >= COPY_DAMAGED_EIGHTHS || self.destage.drain;
        let cycles_min = if urgent { 1 } else { COPY_DAMAGED_AFTER_CYCLES };
        for (home, id) in chosen {
            let slot = match home {
                Home::Log => IN_LOG,
                Home::Slot | Home::Changes(_) => self.index.block(*id).slot,
                Home::NewSlot => self.slots.allocate().expect("`choose_blocks` checked that enough are free"),
            };
            let changes = if let Home::Changes(units) = home { Some(*units) } else { None };
            let (home, period) = (self.place_for(*id), self.period() as u8);
            let units = &mut self.units;
            let allocate = |unit: u8| {
                let at_home = home.map(|first| first + u32::from(unit)).filter(|wanted| units.take(*wanted));
                at_home.or_else(|| units.allocate()).expect("`choose_blocks` checked that enough are free")
            };
            let mut snapshot = self.index.begin_destage(*id, slot, changes, period, allocate);
            snapshot.copy_damaged =
                self.index.block(*id).damaged_cycles >= cycles_min && !Mutation::DamageLeft.is_on();
            snapshot.record.acked = self
                .groups
                .get(&snapshot.record.group)
                .map_or(Version::ZERO, |group| group.applied_for_checkpoint());
            if Mutation::UnitReusedEarly.is_on() {
                snapshot.replaced.iter().for_each(|unit| self.units.release(*unit));
            }
            self.destage.unloaded.extend((snapshot.unloaded != 0).then_some(self.destage.blocks.len()));
            self.destage.blocks.push(snapshot);
        }
        self.index.placed_units = 0;
        let mut runs = Vec::new();
        for (block, snapshot) in self.destage.blocks.iter().enumerate() {
            self.runs_of(block, snapshot, &mut runs);
        }
        runs.sort_unstable_by_key(|run: &Run| run.offset);
        self.destage.runs = runs.into();
        let mut unpacks = Vec::new();
        for (block, snapshot) in self.destage.blocks.iter().enumerate() {
            unpacks.extend(
                snapshot.unpacked.iter().flat_map(|&(extent, pages)| Unpack::of(block, extent, pages)),
            );
        }
        unpacks.sort_unstable_by_key(|unpack| unpack.extent.page());
        self.destage.unpacks = unpacks.into();
        self.destage.next_record = 0;
        self.begin_pace();
    }

    /// On a hard disk, returns the first of 64 capacity units that keep the block's units in their order.
    fn place_for(&mut self, id: u32) -> Option<u32> {
        let block = self.options.is_rotational.then(|| self.index.block(id))?;
        block.home().or_else(|| (block.units_needed() >= HOME_UNITS_MIN).then(|| self.units.find_run(64))?)
    }

    fn cycle_write(&mut self, offset: u64, parts: Vec<Buffer>) {
        self.destage.left += 1;
        self.operations.write(DeviceOperation::CycleWrite, DeviceRole::Capacity, offset, parts);
    }

    /// Issues the flushes of a phase. A journal flush covers everything that is durable now.
    fn enter_flush(&mut self, phase: Phase) {
        assert!(self.destage.left == 0);
        if phase == Phase::FlushCapacity && Mutation::RecordBeforeData.is_on() {
            self.destage.phase = Phase::Records;
            return;
        }
        if phase == Phase::FlushRecords && Mutation::CheckpointBeforeRecords.is_on() {
            self.destage.checkpoint = Some(self.next_checkpoint(self.new_tail()));
            self.retire_blocks();
            self.destage.phase = Phase::Checkpoint;
            return;
        }
        self.destage.phase = phase;
        let capacity = phase != Phase::FlushJournal;
        let journal = matches!(phase, Phase::FlushJournal | Phase::FlushRecords | Phase::FlushZeroes);
        let is_separate = self.layout.journal_device != DeviceRole::Capacity;
        if matches!(phase, Phase::FlushRecords | Phase::FlushZeroes) {
            self.destage.checkpoint = Some(self.next_checkpoint(self.new_tail()));
        }
        if capacity && !self.flushes.write_through().capacity {
            let covered = (!is_separate).then_some(self.journal.durable);
            self.cycle_flush(DeviceRole::Capacity, covered);
        }
        if journal && (is_separate || !capacity) && !self.flushes.write_through().journal {
            self.cycle_flush(self.layout.journal_device, Some(self.journal.durable));
        }
        if self.destage.left == 0 {
            self.end_phase();
        }
    }

    fn cycle_flush(&mut self, device: DeviceRole, covered: Option<u64>) {
        self.destage.left += 1;
        self.counters.flushes += 1;
        self.placing.unflushed_bytes = 0;
        self.operations.flush(DeviceOperation::CycleFlush { covered }, device);
    }

    /// Oldest journal position that replay will need after this cycle. Failed blocks still need the journal.
    pub(super) fn new_tail(&self) -> u64 {
        let failed = self.destage.blocks.iter().filter(|snapshot| snapshot.failed);
        let kept = failed.map(Snapshot::dirty_since).chain(self.index.oldest_dirty());
        let pending = self.groups.values().filter_map(|group| group.oldest_position());
        let oldest = kept.chain(pending).min().unwrap_or(u64::MAX);
        let page = PAGE_SIZE as u64;
        (oldest / page * page).min(self.journal.durable).max(self.journal.tail)
    }

    pub(super) fn next_checkpoint(&self, tail: u64) -> Checkpoint {
        let rows =
            self.groups.iter().filter(|(_, state)| state.needs_row(tail)).map(|(group, state)| GroupRow {
                group: *group,
                applied: state.applied_for_checkpoint(),
                reset_position: state.reset_position,
                damaged: state.damaged,
            });
        Checkpoint {
            store: self.id,
            number: self.destage.checkpoint_number + 1,
            tail,
            flushed: self.journal.flushed.max(tail),
            session: self.journal.session(),
            session_start: self.journal.session_start(),
            slots_mark: self.slots.mark(),
            generations: self.slots.generations(),
            change_log: self.change_log.as_ref().map(|log| ChangeLogMark {
                slots: log.slots,
                tail: self
                    .index
                    .oldest_logged()
                    .filter(|_| !Mutation::ChangesDropped.is_on())
                    .unwrap_or(log.head),
                head: log.head,
            }),
            damaged: self.damaged,
            groups: rows.collect(),
        }
    }

    fn step_zero_slots(&mut self) {
        let mark = self.slots.mark();
        if self.destage.left > 0 {
            return;
        }
        if self.summary.as_ref().is_some_and(|summary| summary.first_slot <= mark) {
            if self.loader.has_lost_checksums() {
                return;
            }
            self.summary = None;
            tracing::warn!(store = %self.id, "blocks need the place of the summary, so each start reads all their records");
        }
        let end = self.summary.as_ref().map_or(self.slots.count(), |summary| summary.first_slot);
        let goal = (mark + MARK_STEP).min(end);
        let Some(mut zeroes) = self.pool.alloc(ZERO_BYTES) else { return };
        zeroes.fill(0);
        let zeroes = zeroes.freeze();
        let (mut offset, end) = (self.layout.record_offset(mark, 0), self.layout.record_offset(goal - 1, 0));
        let end = end + SLOT_SIZE as u64;
        while offset < end {
            let bytes = (end - offset).min(1 << 20) as usize;
            let parts = (0..bytes).step_by(ZERO_BYTES);
            let parts = parts.map(|at| zeroes.slice(0..ZERO_BYTES.min(bytes - at)));
            self.counters.written_record_bytes += bytes as u64;
            self.cycle_write(offset, parts.collect());
            offset += bytes as u64;
        }
        self.destage.next_record = goal as usize;
    }

    fn step_checkpoint(&mut self) {
        if self.destage.left > 0 {
            return;
        }
        let checkpoint =
            self.destage.checkpoint.as_mut().expect("the checkpoint was created with the flush before it");
        // The flush before this checkpoint is complete.
        checkpoint.flushed = checkpoint.flushed.max(self.journal.flushed);
        let Some(mut buffer) = self.pool.alloc(Checkpoint::size(checkpoint.groups.len())) else { return };
        checkpoint.encode(&mut buffer);
        let offset = self.layout.checkpoint_offset(checkpoint.number);
        if Mutation::JournalFreedEarly.is_on() {
            self.journal.release(checkpoint.tail);
        }
        let cycle = checkpoint.number;
        if self.destage.before_copy && !self.write_summary_head(cycle) {
            return;
        }
        self.counters.written_checkpoint_bytes += buffer.len() as u64;
        self.cycle_write(offset, vec![buffer.freeze()]);
    }

    /// Handles the completion of a write or flush of the cycle.
    pub(super) fn on_cycle_written(&mut self) {
        self.destage.left -= 1;
        if self.destage.left == 0 {
            self.end_phase();
        }
    }

    fn end_phase(&mut self) {
        match self.destage.phase {
            Phase::FlushJournal => self.destage.phase = Phase::Checkpoint,
            Phase::FlushCapacity => self.destage.phase = Phase::Records,
            Phase::FlushRecords => {
                self.retire_blocks();
                self.destage.phase = Phase::Checkpoint;
            }
            Phase::ZeroSlots => self.enter_flush(Phase::FlushZeroes),
            Phase::FlushZeroes => {
                let goal = self.destage.next_record as u32;
                self.slots.raise_mark(goal);
                let checkpoint =
                    self.destage.checkpoint.as_mut().expect("the checkpoint was created with the flush");
                checkpoint.slots_mark = goal;
                self.destage.phase = Phase::Checkpoint;
            }
            Phase::Checkpoint => {
                if Mutation::JournalFreedUnflushed.is_on()
                    && let Some(checkpoint) = &self.destage.checkpoint
                {
                    self.journal.release(checkpoint.tail);
                }
                self.enter_flush(Phase::FlushCheckpoint);
            }
            Phase::FlushCheckpoint => {
                let checkpoint =
                    self.destage.checkpoint.take().expect("the checkpoint has just been written");
                assert!(checkpoint.number == self.destage.checkpoint_number + 1, "no checkpoint is skipped");
                assert!(
                    self.destage.blocks.is_empty() || checkpoint.tail == self.journal.tail,
                    "journal space is reused only after the records of the cycle are stable"
                );
                self.destage.checkpoint_number = checkpoint.number;
                self.journal.release(checkpoint.tail);
                self.payloads.release(checkpoint.tail);
                self.on_checkpoint_stable(&checkpoint);
                if let (Some(log), Some(mark)) = (&mut self.change_log, checkpoint.change_log) {
                    log.release(mark.tail);
                    self.slots.release_held(mark.tail);
                }
                self.relog_schedule.look_now();
                let before_copy = std::mem::take(&mut self.destage.before_copy);
                self.destage.phase = if before_copy { Phase::Copy } else { Phase::Idle };
                self.destage.ended_ns = self.now_ns;
                if let Some(token) = self.destage.last_flush.take() {
                    self.flush(token);
                }
            }
            // `step_records` checks whether more records follow.
            Phase::Records => {}
            Phase::Idle | Phase::Copy => unreachable!("no operation of the cycle is in flight"),
        }
    }

    /// Ends the blocks of the cycle after their records are stable. Frees the units and slots they dropped.
    fn retire_blocks(&mut self) {
        assert!(self.destage.left == 0, "units are reused only when no record is being written");
        assert!(self.destage.copying.is_empty(), "units are reused only when no page is being copied");
        for snapshot in std::mem::take(&mut self.destage.blocks) {
            let key = snapshot.record.key;
            if self.policies.has_compression() && self.policies.compression(key.lineage) != Compression::None
                || self.policies.closed.has_snapshot(key)
            {
                self.packer.mark(snapshot.id);
            }
            let mut freed = self.index.end_destage(&snapshot);
            if Mutation::UnitReusedEarly.is_on() {
                freed.units.retain(|unit| !snapshot.replaced.contains(unit));
            }
            freed.units.into_iter().for_each(|unit| self.units.release(unit));
            match freed.slot {
                Some((slot, until)) if until > self.change_log.as_ref().map_or(0, |log| log.tail) => {
                    self.slots.hold(slot, until);
                }
                Some((slot, _)) => self.slots.release(slot),
                None => {}
            }
        }
    }
}
