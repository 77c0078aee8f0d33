//! The state machine of a store. It takes records, reads and completions, and returns operations and events.
//!
//! `shard` calls it once a turn, with requests and completions, and then calls `end_turn`.
//! `end_turn` returns all device operations of the turn, with at most one journal append.
//! `room` admits records, `batches` writes them, `read` reads, and `destage` works in the background.
//!
//! Invariants
//! - `Durable` is reported for an entry when its batch and every earlier batch are complete.
//! - After the first failed write or flush, the store issues no more operations.
//! - After that failure, nothing more becomes durable, flushed or repaired.
//! - The same events give the same actions. Nothing depends on a clock, on chance or on a hash map's order.
//!
//! `invariants` checks the relations between the parts, in tests.
//! The format is in docs/format/store.md.
//! Source for the handling of failures: Rebello et al.,
//! "Can Applications Recover from fsync Failures?", ATC '20.

use std::sync::Arc;

use xsan_formats::disk::StoreFormat;
use xsan_formats::disk::superblock::Extent;
use xsan_formats::ids::{GroupId, Seq, StoreId, Version};
use xsan_formats::mutation::Mutation;
use xsan_formats::units::PAGE_SIZE;

use super::ahead::Ahead;
use super::allocator::{Slots, Units};
use super::change_log::ChangeLog;
use super::destage::Destage;
use super::discard::Discards;
use super::flushes::Flushes;
use super::group::{Group, Pending};
use super::index::{Index, Place};
use super::journal::{Item, Journal, Queued};
use super::layout::Layout;
use super::loader::Loader;
use super::memory::{MemoryShare, StoreMemory};
use super::operations::{DeviceOperation, Operations};
use super::pack::Packer;
use super::payloads::Payloads;
use super::placed::Placing;
use super::policies::Policies;
use super::read::Reads;
use super::read_cache::ReadCache;
use super::recover::StoreMark;
use super::relog::{RelogSchedule, pages_to_relog};
use super::repair::Repairs;
use super::reserve::Reservations;
use super::shares::Shares;
use super::status::Counters;
use super::summary::Summary;
use super::{Entry, GroupTail, Record, Refused, StoreEvent, Withdrawn};
use crate::disk::buffers::{BufferMut, BufferPool};
use crate::disk::crc;
use crate::group_map::GroupMap;
use crate::io::{DeviceRole, DiskAction, DiskCompletion, DiskError, DiskOk};

/// Options for opening a store. The defaults suit most callers.
#[derive(Clone, Debug)]
pub struct Options {
    /// Time of the opening, on the clock of `tick`. Used for timestamps of records and for idle detection.
    pub now_ns: u64,
    /// After this time without an append, destage empties the journal.
    pub idle_after_ns: u64,
    /// On flash, a destage cycle starts when this many pages wait. Fewer pages would need more flushes each.
    pub cycle_pages: u64,
    /// Memory for payloads that wait for destage. Without it, destage reads them back from the journal.
    pub payloads: Option<&'static BufferPool>,
    /// Progress of the store when it was last open. A store with less progress now is damaged.
    pub mark: Option<StoreMark>,
    /// The capacity is on a hard disk.
    pub is_rotational: bool,
    /// Free capacity is discarded.
    pub discards: bool,
    /// Memory for readahead, and for units on their way to the read cache. Without it, the store does neither.
    pub loads: Option<&'static BufferPool>,
    /// Units are packed when they were not written for 1 to 1.5 times this long.
    pub pack_after_ns: u64,
    /// Without it, the index has no limit, and all checksums that were loaded stay.
    pub memory: Option<Arc<StoreMemory>>,
    /// A store that has used at most this many slots reads all its records when it opens, and keeps their checksums.
    pub scanned_slots_max: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            now_ns: 0,
            idle_after_ns: 500_000_000,
            cycle_pages: 512,
            payloads: None,
            mark: None,
            is_rotational: false,
            discards: false,
            loads: None,
            pack_after_ns: 600_000_000_000,
            memory: None,
            scanned_slots_max: 8192,
        }
    }
}

/// One store. The module header describes it.
#[derive(Debug)]
pub struct Store {
    pub(super) id: StoreId,
    pub(super) layout: Layout,
    pub(super) options: Options,
    pub(super) pool: &'static BufferPool,
    /// Part of the store's data was lost. Cleared when every group was relearned.
    pub(super) damaged: bool,
    pub(super) failed: bool,
    /// Both superblocks have at least this format.
    pub(super) format: StoreFormat,
    pub(super) is_encrypted: bool,
    pub(super) now_ns: u64,
    pub(super) last_append_ns: u64,
    pub(super) journal: Journal,
    pub(super) index: Index,
    pub(super) units: Units,
    pub(super) slots: Slots,
    /// `None` in clusters below level `CHANGE_LOG`, and in stores without room for it.
    pub(super) change_log: Option<ChangeLog>,
    /// `None` in stores whose blocks have used its place.
    pub(super) summary: Option<Summary>,
    pub(super) loader: Loader,
    pub(super) memory: MemoryShare,
    pub(super) payloads: Payloads,
    pub(super) placing: Placing,
    pub(super) groups: GroupMap<Box<Group>>,
    /// Reservations of all pending entries.
    pub(super) reservations: Reservations,
    pub(super) relog_schedule: RelogSchedule,
    pub(super) flushes: Flushes,
    pub(super) reads: Reads,
    pub(super) ahead: Ahead,
    pub(super) read_cache: ReadCache,
    pub(super) repairs: Repairs,
    pub(super) policies: Policies,
    pub(super) shares: Shares,
    pub(super) destage: Destage,
    pub(super) packer: Packer,
    pub(super) discards: Discards,
    pub(super) operations: Operations,
    pub(super) events: Vec<StoreEvent>,
    pub(super) counters: Counters,
}

impl Store {
    pub fn id(&self) -> StoreId {
        self.id
    }

    /// Queues one record for the journal. `Durable`, `Pushed` or `Reset` reports that it is written.
    ///
    /// # Errors
    /// 203 `JournalFull`: retry after the next destage.
    /// 202 `StorageFull`: the capacity is full.
    /// 204 `StoreFailed`: this replica must leave its groups.
    ///
    /// # Panics
    /// Panics if an entry is out of order or if its data does not fit its pages. Both are bugs in the caller.
    pub fn append(&mut self, record: Record) -> Result<(), Refused> {
        let mut reservation = match self.check(&record) {
            Ok(reservation) => reservation,
            Err(error) => return Err(Refused { record: Box::new(record), error }),
        };
        let units = self.place_whole_units(&record);
        if !units.is_empty() && matches!(record, Record::Entry(_)) {
            reservation.space.units = 0;
            reservation.journal_pages = pages_to_relog(0);
        }
        if let Record::Entry(entry @ Entry { data: Some(_), .. }) = &record
            && self.policies.has_priorities()
        {
            self.shares.charge_write(
                self.policies.priority_of_write(entry.key),
                entry.pages.count,
                self.now_ns,
            );
        }
        let group = self.groups.get_or_insert_with(record.group(), Box::default);
        let (reset_count, applied) = match &record {
            Record::Entry(entry) => {
                let follows = entry.version.seq == group.last.seq.next();
                assert!(follows, "entry {} follows {}", entry.version, group.last);
                group.last = entry.version;
                group.pending.push_back(Pending::of(entry, units.clone(), reservation));
                self.reservations.add(entry.group, entry.key, reservation);
                (group.reset_count, Seq(0))
            }
            Record::Push { group: id, key, as_of, .. } => {
                self.reservations.add(*id, *key, reservation);
                assert!(*as_of <= group.last.seq, "a push as of {as_of} needs all entries up to that seq");
                (group.reset_count, Seq(0))
            }
            Record::Reset { last, .. } => {
                let applied = group.applied.seq;
                group.reset(record.group(), *last, &mut self.reservations);
                self.relog_schedule.look_now();
                (group.reset_count, applied)
            }
        };
        self.last_append_ns = self.now_ns;
        self.journal.push(Queued { item: Item::Record(record), reset_count, applied, units });
        Ok(())
    }

    /// Removes the group's entries and pushes that were not sent to the device yet.
    pub fn withdraw(&mut self, group: GroupId) -> Withdrawn {
        let taken = self.journal.withdraw(group);
        let Some(state) = self.groups.get_mut(&group) else {
            return Withdrawn { last: Version::ZERO, pushes: taken.pushes };
        };
        let units = state.withdraw(group, &mut self.reservations);
        units.into_iter().chain(taken.units).for_each(|unit| self.units.release(unit));
        if taken.relog {
            state.cancel_relog();
            self.relog_schedule.look_now();
        }
        Withdrawn { last: state.last, pushes: taken.pushes }
    }

    /// Marks entries up to `through` as acknowledged. They become readable when they are durable here.
    pub fn apply(&mut self, group: GroupId, through: Seq) {
        let Some(state) = self.groups.get_mut(&group) else { return };
        state.acknowledged = state.acknowledged.max(through);
        let payloads = &mut self.payloads;
        state.apply_ready(group, &mut self.index, &mut self.reservations, |change, bytes, replaced| {
            self.packer.arrivals.on_entry(&self.policies, change, self.now_ns);
            payloads.keep(change, bytes, replaced, self.pool);
        });
    }

    /// Starts to use the change log. Older releases cannot open the store from then on.
    pub fn use_change_log(&mut self) {
        if self.change_log.is_none()
            && let Some(slots) = ChangeLog::slots_for(self.layout.slot_count(), self.slots.mark())
            && self.slots.give_up(slots)
        {
            self.change_log = Some(ChangeLog::new(slots));
        }
    }

    /// Requests `Flushed { token }`, which reports that everything durable now is on stable media.
    ///
    /// A failed store never sends this event.
    pub fn flush(&mut self, token: u64) {
        if self.failed {
            return;
        }
        if self.journal.flushed == self.journal.durable {
            self.events.push(StoreEvent::Flushed { token });
        } else {
            self.flushes.request(token);
        }
    }

    /// Flushes the devices now and from now on, because one has got a volatile cache.
    pub fn use_flushes(&mut self) {
        self.flushes.end_write_through();
        if self.layout.journal_device != DeviceRole::Capacity && !self.failed {
            self.operations.flush(DeviceOperation::CapacityFlush, DeviceRole::Capacity);
        }
    }

    /// Returns the device operations of this turn.
    pub fn end_turn(&mut self, out: &mut Vec<DiskAction>) {
        if !self.failed {
            self.operations.all_unflushed().into_iter().for_each(|device| device.note_ends(self.now_ns));
            self.relog_old_entries();
            self.issue_batch();
            self.issue_flush();
            self.retry_stalled_reads();
            self.issue_repairs();
            // Each turn of a plain volume would pay for needless calls with misses of the processor's caches.
            if self.has_new_snapshots() {
                self.mark_new_snapshots();
            }
            if self.packer.has_work() {
                self.step_packing();
            }
            self.step_destage();
            self.step_loader();
            self.step_discards();
            if self.options.loads.is_some() {
                self.expire_loads();
            }
            if !self.reads.parts.is_empty() {
                self.issue_parts();
            }
            self.shares.issue_reads(&mut self.operations, self.options.is_rotational, self.now_ns);
            self.operations.all_unflushed().into_iter().for_each(|device| device.note_starts(self.now_ns));
        }
        assert!(!self.failed || !self.operations.has_actions(), "a failed store starts no operation");
        self.operations.take_actions(self.now_ns, out);
    }

    /// The device that has completed nothing for a while. Valid after `end_turn`.
    pub const fn hanging_device(&self) -> Option<DeviceRole> {
        self.operations.hanging_device()
    }

    /// Sets the current time, for idle detection and timestamps.
    pub fn tick(&mut self, now_ns: u64) {
        self.now_ns = self.now_ns.max(now_ns);
    }

    /// Whether the store has work that continues with time, or that may wait for a free buffer.
    /// Such work needs regular turns. All other work continues with an event.
    pub fn needs_ticks(&self) -> bool {
        let is_busy = !self.journal.is_quiet() || !self.reads.are_done() || !self.destage.is_idle();
        let has_changes =
            self.index.oldest_dirty().is_some() || self.destage.drain || self.placing.has_dropped_units();
        let retries_relog = self.relog_schedule.needs_ticks();
        let has_upkeep = !self.repairs.are_done()
            || self.packer.needs_ticks()
            || self.has_new_snapshots()
            || self.discards.needs_ticks();
        !self.failed && (is_busy || has_changes || retries_relog || has_upkeep || !self.ahead.is_empty())
    }

    pub const fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    pub fn take_events(&mut self, out: &mut Vec<StoreEvent>) {
        if out.is_empty() { std::mem::swap(out, &mut self.events) } else { out.append(&mut self.events) }
    }

    fn issue_flush(&mut self) {
        let (journal, write_through) = (self.layout.journal_device, self.flushes.write_through());
        let mut is_due = |device, is_write_through: bool| {
            // A hard disk needs its cache to sort the writes.
            let is_sorting = device == DeviceRole::Capacity && self.options.is_rotational;
            !is_write_through && !is_sorting && self.operations.unflushed(device).is_flush_due()
        };
        let is_wanted = is_due(journal, write_through.journal) || self.placing.needs_flush();
        if journal != DeviceRole::Capacity && is_due(DeviceRole::Capacity, write_through.capacity) {
            self.counters.flushes += 1;
            self.operations.flush(DeviceOperation::CapacityFlush, DeviceRole::Capacity);
        }
        if !self.flushes.maybe_begin(is_wanted) {
            return;
        }
        self.placing.unflushed_bytes = 0;
        self.counters.flushes += 1;
        let covered = self.journal.durable;
        self.operations.flush(DeviceOperation::ClientFlush { covered }, self.layout.journal_device);
    }

    /// Handles the completion of a device operation.
    ///
    /// # Panics
    /// Panics if this store did not issue the operation or if it completed before. Both are bugs.
    pub fn on_disk(&mut self, completion: DiskCompletion) {
        let operation = self.operations.complete(completion.id);
        match (operation, completion.result) {
            (DeviceOperation::Read { read, segment, is_queued }, result) => {
                if is_queued {
                    self.shares.on_read();
                }
                self.on_read(read, segment, result);
            }
            (DeviceOperation::JoinedRead { parts, is_queued }, result) => {
                if is_queued {
                    self.shares.on_read();
                }
                self.on_joined_read(parts, result);
            }
            (DeviceOperation::CacheFill { slot, generation }, result) => {
                self.on_cache_filled(slot, generation, result)
            }
            (DeviceOperation::Discard { units }, result) => self.on_discarded(units, result),
            (DeviceOperation::UnpackRead(unpack), result) => self.on_unpack_read(*unpack, result),
            (DeviceOperation::DestageRead { run, piece }, result) => self.on_destage_read(run, piece, result),
            (DeviceOperation::Load(group, key), result) => self.on_load_read((group, key), result),
            (DeviceOperation::SheetRead { slot, blocks }, result) => {
                self.on_sheet_read(slot, &blocks, result)
            }
            (DeviceOperation::LastFlush, _) => self.fail(),
            (_, Err(error)) => self.on_write_failed(error),
            (_, Ok(_)) if self.failed => {}
            (DeviceOperation::Batch { position }, Ok(_)) => self.on_batch(position),
            (DeviceOperation::ClientFlush { mut covered }, Ok(_)) => {
                if Mutation::StoreFlushCoversLater.is_on() {
                    covered = self.journal.durable;
                }
                self.journal.on_flushed(covered);
                let tokens = self.flushes.end();
                self.events.extend(tokens.into_iter().map(|token| StoreEvent::Flushed { token }));
            }
            (DeviceOperation::Repair { repair }, Ok(_)) => self.on_repair_written(repair),
            (DeviceOperation::DestageWrite { run }, Ok(_)) => self.on_destage_written(run),
            (DeviceOperation::UnpackWrite, Ok(_)) => self.on_unpack_written(),
            (DeviceOperation::PackWrite, Ok(_)) => self.on_packed_written(),
            (DeviceOperation::CapacityFlush, Ok(_)) => {}
            (DeviceOperation::SummaryErased, Ok(_)) => {
                self.operations.flush(DeviceOperation::LastFlush, DeviceRole::Capacity)
            }
            (DeviceOperation::CycleWrite, Ok(_)) => self.on_cycle_written(),
            (DeviceOperation::CycleFlush { covered }, Ok(_)) => {
                if let Some(covered) = covered {
                    self.journal.on_flushed(covered);
                }
                self.on_cycle_written();
            }
        }
    }

    fn on_write_failed(&mut self, error: DiskError) {
        if !self.failed {
            tracing::error!(store = %self.id, errno = error.errno, "a write or flush failed: the store accepts no more records");
        }
        self.fail();
    }

    /// A device with its data or its journal is disconnected. Its failed reads must not count as damaged pages.
    pub fn on_disconnected(&mut self) {
        if !self.failed {
            tracing::error!(store = %self.id, "a device is disconnected or dead: the store accepts no more records");
        }
        self.fail();
    }

    pub(super) fn fail(&mut self) {
        if !self.failed {
            self.events.push(StoreEvent::Failed);
            self.stop();
        }
    }

    /// Stops a store whose devices are removed, and frees its index. It then behaves like a failed store.
    pub fn close(&mut self) {
        self.stop();
        (self.index, self.memory) = Default::default();
        self.groups = GroupMap::default();
        self.options.loads.iter().for_each(|pool| pool.release_free_memory());
    }

    /// Ends all work, and releases the buffers, because other stores need the memory.
    fn stop(&mut self) {
        self.failed = true;
        self.operations.drop_actions();
        self.fail_reads();
        self.shares.discard_waiting();
        self.set_read_cache(Extent::default());
        (self.ahead, self.repairs, self.packer, self.loader) = Default::default();
        self.journal.discard_queued();
        self.destage.discard_copies();
        self.payloads.clear();
        let pending = self.groups.values_mut().flat_map(|group| &mut group.pending);
        pending.for_each(|entry| entry.bytes = None);
    }

    /// Returns the end of a group's journal; zero for an unknown group.
    pub fn tail(&self, group: GroupId) -> GroupTail {
        let state = self.groups.get(&group);
        state
            .map_or_else(GroupTail::default, |state| GroupTail { last: state.last, acked: state.applied.seq })
    }

    /// Returns the device and the offset of a page; `None` for zeroes, and for pages that are cold or not loaded.
    pub(super) fn source(&self, place: Place) -> Option<(DeviceRole, u64)> {
        match place {
            Place::Zero | Place::Cold | Place::Unloaded => None,
            Place::Journal { position, .. } => {
                Some((self.layout.journal_device, self.layout.journal_offset(position)))
            }
            Place::Capacity { page, .. } | Place::Packed { page, .. } => {
                Some((DeviceRole::Capacity, self.layout.units.offset + page * PAGE_SIZE as u64))
            }
        }
    }
}

/// Returns the numbers of the pages in `bytes` that do not match their CRC32C.
pub(super) fn mismatches(bytes: &[u8], checksums: &[u32]) -> Vec<u16> {
    assert!(bytes.len() == checksums.len() * PAGE_SIZE);
    let pages = crc::of_pages(bytes).zip(checksums).enumerate();
    pages.filter(|(_, (found, checksum))| *found != **checksum).map(|(index, _)| index as u16).collect()
}

/// Returns the buffer of a completed read.
pub(super) fn read_buffer(done: DiskOk) -> BufferMut {
    match done {
        DiskOk::Read(buffer) => buffer,
        DiskOk::Written | DiskOk::Flushed | DiskOk::Discarded => {
            unreachable!("a completed read has its buffer")
        }
    }
}
