//! Opens a store: reads the superblock, the checkpoint and the block records, and replays the journal.
//!
//! All calls block. They run before the shard has the store.
//!
//! 1. Read the superblock and the checkpoint, then every block record or its summary, and then the change log.
//! 2. Replay the journal over that state (`replay`).
//! 3. Write the first checkpoint of the new session.
//!
//! # Damaged stores
//!
//! A store is damaged in these cases:
//! - Block records are missing that the checkpoint counts.
//! - The journal lacks data that was flushed.
//! - The store was restored from an older copy, so it lacks acknowledged writes.
//!
//! A damaged store keeps the data it has.
//! Groups of a damaged store return as learners, and their peers repair them.
//!
//! # Missing block records
//!
//! A device may report a write as successful although it lost the write or wrote it elsewhere.
//! Page checksums detect this for data, and the chain of batches detects it for the journal.
//! A lost block record is harder to detect: its slot has an older record or is blank, and both are valid.
//!
//! - The generation of a slot counts how many records were written to it.
//! - The checkpoint has the sum of the newest generations of all slots.
//! - When the store opens, the generations found must have the same sum. Otherwise the store is damaged.
//! - A record that names this checkpoint as its cycle was written after it, and counts one less.
//! - An invalid half of a slot is blanked. The store is damaged only if the checkpoint counts that half.
//!
//! The sum does not show which record is missing, so the whole store is relearned.
//! A large store opens from its summary. There, `loader` finds a lost record by its generation.
//!
//! Rejected alternatives:
//! - The generation of every slot in the checkpoint would cost 8 bytes a slot in each checkpoint.
//! - In a checksum tree over the records, each record write changes all nodes above it.
//! - Unit versions show a lost record only after the next write. A read before that returns old data.
//!
//! # Invariants
//!
//! - All data is verified: heads of batches and records by their checksum, pages by their page checksums.
//! - A damaged store reports `damaged` at every open until each known group was reset and relearned.

mod changes;
mod placed;
mod records;
mod replay;

use std::collections::BTreeMap;
use std::io;

use xsan_formats::cold::FragmentGroup;
use xsan_formats::disk::block_record::{NO_CAPACITY, RECORD_SIZE};
use xsan_formats::disk::checkpoint::{self, Checkpoint};
use xsan_formats::disk::summary::Head;
use xsan_formats::disk::superblock::Superblock;
use xsan_formats::disk::{COUNTER_END, DiskFormatError};
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, GroupId, Seq};
use xsan_formats::units::PAGE_SIZE;

use super::allocator::{Slots, Units};
use super::change_log::ChangeLog;
use super::destage::{Destage, SKIP_NS};
use super::engine::{Options, Store};
use super::flushes::{Flushes, WriteThrough};
use super::format::{self, FormatError};
use super::group::Group;
use super::index::{IN_LOG, Index};
use super::journal::{Journal, JournalStart};
use super::layout::Layout;
use super::memory::MemoryShare;
use super::payloads::Payloads;
use super::placed::Placing;
use super::reserve::Reservations;
use super::status::Counters;
use super::summary::Summary;
use super::{Entry, GroupTail, departures};
use crate::disk::buffers::{BufferMut, BufferPool};
use crate::hash::DeterministicMap;
use crate::io::{Device, DeviceRole, DiskAction, DiskCompletion, DiskOk};
use records::Source;
use replay::FinishedRelog;

/// Size of large reads.
const READ_BYTES: usize = 1 << 20;
/// Highest valid counter of a store. No real store reaches it.
/// Opening a store near the end of the range could write a checkpoint that the next opening rejects.
const COUNTER_MAX: u64 = COUNTER_END / 2;

/// Findings of recovery that `Store::open` returns with the store.
#[derive(Debug)]
pub struct Recovered {
    pub groups: Vec<RecoveredGroup>,
    /// Part of the store's data was lost.
    /// Every group of the store must return as a learner, including groups that are not listed here.
    pub damaged: bool,
    /// Records are missing that were written but never flushed.
    /// Lost records are normal after a power loss. Without a power loss, the device has lost them.
    pub lost_end: bool,
    /// This start has found the damage, and not an earlier one.
    pub is_damage_new: bool,
    pub has_used_summary: bool,
}

impl Recovered {
    /// Groups that are complete in a damaged store, because they were relearned since the damage.
    pub fn intact_groups(&self) -> Vec<GroupId> {
        self.groups.iter().filter(|group| !group.damaged).map(|group| group.group).collect()
    }
}

/// Progress of a store. Both numbers only grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreMark {
    /// Number of times that the store was opened.
    pub session: u64,
    /// Number of the newest checkpoint.
    pub checkpoint: u64,
}

#[derive(Debug)]
pub struct RecoveredGroup {
    pub group: GroupId,
    pub tail: GroupTail,
    /// Journal entries that may not be acknowledged, with their data.
    pub pending: Vec<Entry>,
    /// The group was not relearned since the store was damaged.
    pub damaged: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("the superblock is not usable: {0}")]
    Superblock(#[source] DiskFormatError),
    #[error("the device is smaller than its store, or the cache device belongs to another store")]
    Mismatch,
    #[error("neither checkpoint is valid")]
    Checkpoint,
    #[error("a counter of the store has the impossible value {found}")]
    Counter { found: u64 },
    #[error("the remaining data of a damaged store does not fit its capacity")]
    TooLarge,
    #[error(transparent)]
    Device(#[from] FormatError),
}

impl From<io::Error> for OpenError {
    fn from(error: io::Error) -> Self {
        Self::Device(FormatError::Device(error))
    }
}

impl OpenError {
    pub const fn code(&self) -> Code {
        match self {
            Self::Superblock(error) => error.code(),
            Self::Mismatch => Code::DeviceInUse,
            Self::Checkpoint | Self::Counter { .. } | Self::TooLarge => Code::StoreCorrupt,
            Self::Device(error) => error.code(),
        }
    }
}

/// The devices of a store.
#[derive(Clone, Copy)]
struct Devices<'a> {
    capacity: &'a dyn Device,
    cache: Option<&'a dyn Device>,
    pool: &'static BufferPool,
}

impl<'a> Devices<'a> {
    fn of(&self, role: DeviceRole) -> &'a dyn Device {
        match role {
            DeviceRole::Capacity => self.capacity,
            DeviceRole::Cache => self.cache.expect("a store with a cache device was opened with it"),
            DeviceRole::ReadCache => unreachable!("a store gets its read cache when it is open"),
        }
    }

    fn buffer(&self, bytes: usize) -> Result<BufferMut, OpenError> {
        Ok(format::buffer(self.pool, bytes)?)
    }

    fn flush(&self) -> io::Result<()> {
        self.cache.map_or(Ok(()), Device::flush)?;
        self.capacity.flush()
    }
}

impl Store {
    /// Opens a store and recovers its state after a stop or a crash.
    ///
    /// # Errors
    /// 200 `StoreNotFormatted`, 201 `DeviceInUse` (another cluster's), 206 `StoreCorrupt`,
    /// 208 `FormatUnsupported`, 209 `DeviceUnusable`, 11 `MemoryShort`.
    pub fn open(
        device: &dyn Device,
        cache: Option<&dyn Device>,
        pool: &'static BufferPool,
        options: Options,
    ) -> Result<(Self, Recovered), OpenError> {
        let devices = Devices { capacity: device, cache, pool };
        let (superblock, layout) = read_layout(&devices)?;
        let checkpoint = read_checkpoint(&devices, &layout, &superblock)?;
        let begin = || Recovery::new(devices, layout.clone(), superblock.clone(), checkpoint.clone());
        let (mut recovery, is_small) = (begin(), checkpoint.slots_mark <= options.scanned_slots_max);
        if !is_small {
            if let Some(summary) = recovery.find_summary()?
                && recovery.load_records(&summary)?
            {
                recovery.load_rest(options.mark)?;
                if !recovery.damaged {
                    return recovery.finish(options, true);
                }
            }
            let (store, slots) = (superblock.store, checkpoint.slots_mark);
            tracing::info!(%store, slots, "the store has no usable summary, so it reads all block records");
            drop(recovery);
            recovery = begin();
        }
        if !recovery.load_records(&Source::Slots { keeps_checksums: is_small })? {
            tracing::error!(store = %superblock.store, "block records are missing");
            recovery.damaged = true;
        }
        recovery.load_rest(options.mark)?;
        recovery.finish(options, false)
    }
}

fn read_layout(devices: &Devices<'_>) -> Result<(Superblock, Layout), OpenError> {
    let read = |device| format::read_superblock(device, devices.pool)?.map_err(OpenError::Superblock);
    let superblock = read(devices.capacity)?;
    let cache = devices.cache.map(read).transpose()?;
    let sizes = devices.capacity.size_bytes() >= superblock.device_bytes
        && devices
            .cache
            .zip(cache.as_ref())
            .is_none_or(|(device, cache)| device.size_bytes() >= cache.device_bytes);
    let stores = cache.as_ref().is_none_or(|cache| cache.store == superblock.store);
    if superblock.cached != cache.is_some() || !sizes || !stores {
        return Err(OpenError::Mismatch);
    }
    let layout = Layout::of(&superblock, cache.as_ref());
    let layout = layout.ok_or(OpenError::Superblock(DiskFormatError::Field { field: "layout" }))?;
    Ok((superblock, layout))
}

fn read_checkpoint(
    devices: &Devices<'_>,
    layout: &Layout,
    superblock: &Superblock,
) -> Result<Checkpoint, OpenError> {
    let mut slot = devices.buffer(checkpoint::SLOT_SIZE)?;
    let (mut newest, mut unread) = (None::<Checkpoint>, None);
    for number in 0..2 {
        // Most checkpoints are smaller than their slot.
        // Unreadable pages in the rest of the slot do not matter.
        let failed = read_around(devices.capacity, layout.checkpoint_offset(number), &mut slot);
        unread = failed.err().or(unread);
        let found = Checkpoint::decode(&slot).ok().filter(|found| found.store == superblock.store);
        newest = newest.into_iter().chain(found).max_by_key(|found| found.number);
    }
    if newest.is_none()
        && let Some(error) = unread
    {
        return Err(error.into());
    }
    let slots =
        |found: &Checkpoint| found.slots_mark.checked_add(found.change_log.map_or(0, |log| log.slots));
    newest
        .filter(|found| slots(found).is_some_and(|slots| slots <= layout.slot_count()))
        .ok_or(OpenError::Checkpoint)
}

/// State of a store while it is being opened.
struct Recovery<'a> {
    devices: Devices<'a>,
    layout: Layout,
    superblock: Superblock,
    checkpoint: Checkpoint,
    summary: Option<Summary>,
    index: Index,
    units: Units,
    slots: Slots,
    groups: BTreeMap<GroupId, Group>,
    reservations: Reservations,
    /// Position of each reset in the journal, and the newest entry that the group had applied before it.
    resets: BTreeMap<GroupId, Vec<(u64, Seq)>>,
    relogs: BTreeMap<GroupId, Vec<FinishedRelog>>,
    /// For each slot, the cycle of its newest record plus 1; 0 without a record.
    slot_cycles: Vec<u64>,
    /// End of the change log.
    changes_end: u64,
    /// Cycle of the oldest chunk of the change log. Older records never contradict it.
    changes_since_cycle: u64,
    /// Blocks deleted since `changes_since_cycle`, with the slot of each deletion and its cycle plus 1.
    deleted: DeterministicMap<(GroupId, BlockKey), Vec<(u32, u64)>>,
    held_slots: Vec<(u32, u64)>,
    /// Device offsets of slot halves to blank, because they are invalid or contradict other records.
    broken: Vec<u64>,
    /// Highest journal position that any block record names.
    newest_record: u64,
    /// Number of slots whose newest record was written after the checkpoint, which does not count it.
    records_since_checkpoint: u64,
    /// Everything below this journal position was on stable media before the store was opened.
    flushed: u64,
    /// End of the replayed part of the journal.
    end: u64,
    /// End of the last valid batch that was seen, which may be after `end`.
    seen_end: u64,
    /// Newest session that any valid batch names.
    seen_session: u64,
    damaged: bool,
    lost_end: bool,
    /// Whether the device cannot read the end of the journal.
    has_bad_end: bool,
}

impl<'a> Recovery<'a> {
    fn new(devices: Devices<'a>, layout: Layout, superblock: Superblock, checkpoint: Checkpoint) -> Self {
        let rows = checkpoint.groups.iter();
        let groups = rows.map(|row| (row.group, Group::recovered(row)));
        let log_slots = checkpoint.change_log.map_or(0, |log| log.slots);
        Self {
            devices,
            units: Units::new(layout.unit_count()),
            slots: Slots::new(layout.slot_count() - log_slots, checkpoint.slots_mark),
            groups: groups.collect(),
            reservations: Reservations::default(),
            flushed: checkpoint.flushed,
            end: checkpoint.tail,
            seen_end: checkpoint.flushed,
            seen_session: checkpoint.session,
            summary: Summary::of(&layout, &checkpoint),
            index: Index::for_loading(checkpoint.slots_mark as usize),
            layout,
            superblock,
            checkpoint,
            resets: BTreeMap::new(),
            relogs: BTreeMap::new(),
            slot_cycles: Vec::new(),
            changes_end: 0,
            changes_since_cycle: u64::MAX,
            deleted: DeterministicMap::default(),
            held_slots: Vec::new(),
            broken: Vec::new(),
            newest_record: 0,
            records_since_checkpoint: 0,
            damaged: false,
            lost_end: false,
            has_bad_end: false,
        }
    }

    /// Adds the change log and the journal to the records.
    fn load_rest(&mut self, mark: Option<StoreMark>) -> Result<(), OpenError> {
        self.load_changes()?;
        self.take_units();
        self.replay()?;
        self.check_journal_end()?;
        self.check_age(mark);
        self.check_counters()?;
        self.take_placed_units();
        Ok(())
    }

    /// A record or a change of a later cycle means that a checkpoint is missing.
    fn check_cycle(&mut self, cycle: u64) {
        if cycle > self.checkpoint.number && !self.damaged {
            tracing::error!(store = %self.superblock.store, cycle, "the newest checkpoint is missing");
            self.damaged = true;
        }
    }

    fn on_contradiction(&mut self, slot: u32) {
        tracing::error!(store = %self.superblock.store, slot, "a block record contradicts another");
        self.damaged = true;
        self.broken.extend([0, 1].map(|half| self.layout.record_offset(slot, half)));
    }

    /// Takes the capacity units of all blocks. Two blocks that name the same unit contradict each other.
    fn take_units(&mut self) {
        let ids: Vec<u32> = self.index.ids().collect();
        let (mut abandoned, mut taken) = (Vec::new(), Vec::new());
        for id in ids {
            self.index.recover_packed_space(id);
            let block = self.index.block(id);
            taken.clear();
            taken.extend(block.capacities().filter(|capacity| *capacity != NO_CAPACITY));
            taken.extend_from_slice(block.packed_space());
            let slot = block.slot;
            if let Some(refused) = taken.iter().position(|capacity| !self.units.take(*capacity)) {
                abandoned.extend_from_slice(&taken[..refused]);
                self.index.remove_recovered(id);
                if slot == IN_LOG {
                    tracing::error!(store = %self.superblock.store, "a small block contradicts another");
                    self.damaged = true;
                    continue;
                }
                self.slots.release(slot);
                self.slots.set_recovered(slot, 0, false);
                self.on_contradiction(slot);
            }
        }
        // These stay taken during the loop, so that a later block that names one of them is dropped too.
        abandoned.into_iter().for_each(|unit| self.units.release(unit));
    }

    /// Marks the store as damaged if it is older than `mark`, which means that it was restored from a copy.
    fn check_age(&mut self, mark: Option<StoreMark>) {
        let found = StoreMark { session: self.checkpoint.session, checkpoint: self.checkpoint.number };
        // If the newest checkpoint is damaged, the previous one is good enough.
        let is_behind =
            |mark: &StoreMark| found.session < mark.session || found.checkpoint + 1 < mark.checkpoint;
        if let Some(mark) = mark.filter(is_behind) {
            let store = self.superblock.store;
            tracing::error!(%store, ?found, ?mark, "the store is an older copy and lacks acknowledged writes");
            self.damaged = true;
        }
    }

    /// Refuses a store with impossible counters before anything is written to it.
    fn check_counters(&self) -> Result<(), OpenError> {
        let counters = [self.checkpoint.number, self.seen_session, self.seen_end, self.newest_record];
        let found = counters.into_iter().max().unwrap_or_default();
        if found < COUNTER_MAX { Ok(()) } else { Err(OpenError::Counter { found }) }
    }

    /// Writes the first checkpoint of this session and returns the store.
    fn finish(mut self, options: Options, has_used_summary: bool) -> Result<(Store, Recovered), OpenError> {
        self.blank_broken_halves()?;
        self.devices.flush()?;
        let mut recovered = Vec::new();
        // Fragments are no replica. Their primary finds the missing ones.
        self.groups.retain(|group, _| FragmentGroup::of(*group).is_none());
        let departures = self.groups.remove_entry(&departures::GROUP);
        self.resets.remove(&departures::GROUP);
        if self.damaged {
            // Any data may be missing, so all pending entries are dropped and every group is relearned.
            for (id, group) in &mut self.groups {
                group.drop_pending(*id, &mut self.reservations);
                group.damaged = true;
            }
        }
        // As at runtime, the damage ends when all known groups were reset.
        let relearned = !self.resets.is_empty() && self.groups.values().all(|group| !group.damaged);
        let damaged = self.damaged || self.checkpoint.damaged && !relearned;
        for (group, state) in &mut self.groups {
            // An entry may acknowledge later entries that never arrived here. Their seqs may be used again.
            state.acknowledged = state.acknowledged.min(state.last.seq);
            recovered.push(RecoveredGroup {
                group: *group,
                tail: GroupTail { last: state.last, acked: state.applied.seq },
                pending: state.pending.iter().map(|entry| entry.entry(*group, state.applied.seq)).collect(),
                damaged: state.damaged,
            });
        }
        self.groups.extend(departures);
        let devices = self.devices;
        let lost_end = self.lost_end;
        let (lost, seen_end) = (self.damaged, self.seen_end.max(self.newest_record));
        let lap = self.layout.journal.bytes;
        let discards = options.discards;
        let mut store = self.into_store(Options { discards: false, ..options }, damaged);
        store.write_checkpoint(&devices)?;
        store.confirm_summary(&devices)?;
        if lost {
            // Abandoned batches still occupy positions after the end.
            // So the store destages everything and restarts the journal after all of these positions.
            store.destage_all(&devices)?;
            store.restart_journal(seen_end.max(store.journal.head).next_multiple_of(lap) + lap);
            store.write_checkpoint(&devices)?;
        }
        store.units.assume_released();
        store.options.discards = discards;
        Ok((store, Recovered { groups: recovered, damaged, lost_end, is_damage_new: lost, has_used_summary }))
    }

    /// Zeroes invalid and contradicting halves, so that no later recovery uses them.
    fn blank_broken_halves(&self) -> Result<(), OpenError> {
        let mut zeroes = self.devices.buffer(RECORD_SIZE)?;
        zeroes.fill(0);
        for offset in &self.broken {
            self.devices.capacity.write_at(*offset, &zeroes)?;
        }
        Ok(())
    }

    fn into_store(mut self, options: Options, damaged: bool) -> Store {
        let session = self.seen_session + 1;
        let journal = Journal::new(JournalStart {
            store: self.superblock.store,
            session,
            ring_bytes: self.layout.journal.bytes,
            batch_bytes_max: self.layout.batch_bytes_max(),
            tail: self.checkpoint.tail,
            head: self.end,
        });
        let change_log = self.checkpoint.change_log;
        let pool = self.devices.pool;
        self.held_slots.into_iter().for_each(|(slot, until)| self.slots.hold(slot, until));
        Store {
            id: self.superblock.store,
            change_log: change_log.map(|mark| ChangeLog::recovered(mark, self.changes_end)),
            placing: Placing::recovered(&self.checkpoint),
            summary: self.summary,
            loader: Default::default(),
            memory: MemoryShare::new(options.memory.clone(), self.layout.unit_count()),
            payloads: Payloads::new(options.payloads),
            flushes: Flushes::new(WriteThrough {
                capacity: self.devices.capacity.is_write_through(),
                journal: self.devices.of(self.layout.journal_device).is_write_through(),
            }),
            layout: self.layout,
            pool,
            damaged,
            failed: false,
            format: self.superblock.format,
            is_encrypted: self.superblock.wrapped_key.is_some(),
            now_ns: options.now_ns,
            last_append_ns: options.now_ns,
            options,
            journal,
            index: self.index,
            units: self.units,
            slots: self.slots,
            groups: self.groups.into_iter().map(|(id, group)| (id, Box::new(group))).collect(),
            reservations: self.reservations,
            relog_schedule: Default::default(),
            reads: Default::default(),
            ahead: Default::default(),
            read_cache: Default::default(),
            repairs: Default::default(),
            policies: Default::default(),
            shares: Default::default(),
            packer: Default::default(),
            discards: Default::default(),
            destage: Destage::new(self.checkpoint.number),
            operations: Default::default(),
            events: Vec::new(),
            counters: Counters { checksum_errors: self.has_bad_end.into(), ..Counters::default() },
        }
    }
}

/// Retries a failed read once, because recovery treats unreadable data as missing.
fn read_again(device: &dyn Device, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    device.read_at(offset, buffer).or_else(|_| device.read_at(offset, buffer))
}

/// Reads a range page by page if the whole read fails. Unreadable pages are filled with zeroes.
///
/// # Errors
/// Returns the error of the last unreadable page.
fn read_around(device: &dyn Device, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    if read_again(device, offset, buffer).is_ok() {
        return Ok(());
    }
    let mut result = Ok(());
    for (page, at) in buffer.as_chunks_mut::<PAGE_SIZE>().0.iter_mut().zip((offset..).step_by(PAGE_SIZE)) {
        if let Err(error) = read_again(device, at, page) {
            page.fill(0);
            result = Err(error);
        }
    }
    result
}

impl Store {
    pub fn mark(&self) -> StoreMark {
        StoreMark { session: self.journal.session(), checkpoint: self.destage.checkpoint_number }
    }

    /// Takes all further buffers from `pool`, instead of the pool with which the store was opened.
    /// `payloads` replaces `Options::payloads`.
    pub fn use_buffers(&mut self, pool: &'static BufferPool, payloads: Option<&'static BufferPool>) {
        (self.pool, self.payloads) = (pool, Payloads::new(payloads));
    }

    fn write_checkpoint(&mut self, devices: &Devices<'_>) -> Result<(), OpenError> {
        let checkpoint = self.next_checkpoint(self.new_tail());
        let mut buffer = devices.buffer(Checkpoint::size(checkpoint.groups.len()))?;
        checkpoint.encode(&mut buffer);
        devices.capacity.write_at(self.layout.checkpoint_offset(checkpoint.number), &buffer)?;
        devices.capacity.flush()?;
        self.destage.checkpoint_number = checkpoint.number;
        self.journal.release(checkpoint.tail);
        self.on_checkpoint_stable(&checkpoint);
        Ok(())
    }

    /// Writes the first head of this session. It follows the checkpoint, so no other release can get this session's number.
    fn confirm_summary(&mut self, devices: &Devices<'_>) -> Result<(), OpenError> {
        let Some(summary) = &mut self.summary else { return Ok(()) };
        let mut buffer = devices.buffer(Head::size(0))?;
        Head { store: self.id, session: self.journal.session(), cycle: 0, pending: Vec::new() }
            .encode(&mut buffer);
        devices.capacity.write_at(summary.next_head_offset(), &buffer)?;
        Ok(devices.capacity.flush()?)
    }

    /// Destages everything and blocks until it is done. Damaged pages are copied as they are.
    fn destage_all(&mut self, devices: &Devices<'_>) -> Result<(), OpenError> {
        self.destage.drain = true;
        let mut actions = Vec::new();
        for _ in 0..2 {
            loop {
                self.end_turn(&mut actions);
                if actions.is_empty() {
                    break;
                }
                for action in actions.drain(..) {
                    self.on_disk(carry_out(devices, action)?);
                }
            }
            // The second round copies the damaged pages that the first round skipped.
            self.tick(self.now_ns + SKIP_NS);
        }
        self.destage.drain = false;
        self.take_events(&mut Vec::new());
        if self.index.oldest_dirty().is_some() {
            return Err(OpenError::TooLarge);
        }
        Ok(())
    }

    /// Restarts the journal at `position`. Nothing in the old journal is needed.
    fn restart_journal(&mut self, position: u64) {
        assert!(self.journal.is_quiet());
        self.journal = Journal::new(JournalStart {
            store: self.id,
            session: self.journal.session(),
            ring_bytes: self.layout.journal.bytes,
            batch_bytes_max: self.layout.batch_bytes_max(),
            tail: position,
            head: position,
        });
    }
}

fn carry_out(devices: &Devices<'_>, action: DiskAction) -> io::Result<DiskCompletion> {
    let (id, done) = match action {
        DiskAction::Read { id, device, offset, mut buffer } => {
            devices.of(device).read_at(offset, &mut buffer)?;
            (id, DiskOk::Read(buffer))
        }
        DiskAction::Write { id, device, mut offset, parts } => {
            for part in &parts {
                devices.of(device).write_at(offset, part)?;
                offset += part.len() as u64;
            }
            (id, DiskOk::Written)
        }
        DiskAction::Flush { id, device } => {
            devices.of(device).flush()?;
            (id, DiskOk::Flushed)
        }
        DiskAction::Discard { .. } => unreachable!("a store discards only when it is open"),
    };
    Ok(DiskCompletion { id, result: Ok(done) })
}
