//! The state machine of a store. It takes records, reads and completions, and returns operations and events.
//!
//! `shard` calls it once a turn, with requests and completions, and then calls `end_turn`.
//! `end_turn` returns all device operations of the turn, with at most one journal append.
//! Reads are in `read`, and background work is in `destage`.
//!
//! Invariants
//! - `Durable` is reported for an entry when its batch and every earlier batch are complete.
//! - After the first failed write or flush, the store issues no more operations.
//! - After that failure, nothing more becomes durable, flushed or repaired.
//! - The same events give the same actions. Nothing depends on a clock, on chance or on a hash map's order.
//!
//! The format is in docs/format/store.md.
//! Source for the handling of failures: Rebello et al.,
//! "Can Applications Recover from fsync Failures?", ATC '20.

use std::sync::Arc;

use xsan_protocol::disk::checkpoint::GROUPS_MAX;
use xsan_protocol::ids::{BlockIndex, BlockKey, GroupId, Layer, Lineage, Seq, StoreId, Version};
use xsan_protocol::map::bytes_for_moves;
use xsan_protocol::mutation::Mutation;
use xsan_protocol::units::{PAGE_SIZE, PAGES_PER_UNIT, PageRange, UNIT_SIZE, UNITS_PER_BLOCK};
use xsan_protocol::wire::replication::block_digest;

use super::allocator::{Slots, Units};
use super::change_log::ChangeLog;
use super::destage::Destage;
use super::group::{Group, Pending};
use super::index::{Change, Index, Place};
use super::journal::{BatchRecord, Item, Journal, Queued};
use super::layout::Layout;
use super::payloads::Payloads;
use super::placed::Placing;
use super::read::Reads;
use super::recover::StoreMark;
use super::relog::{RelogPlace, pages_to_relog};
use super::reserve::{Reservation, Reservations, SpaceNeeded};
use super::status::{Counters, StoreSpace, StoreStatus, UnitLocation};
use super::{CopyReserve, GroupTail, Record, Refused, StoreError, StoreEvent, StoreView, Withdrawn};
use crate::disk::buffers::BufferPool;
use crate::disk::crc;
use crate::group_map::GroupMap;
use crate::hash::DeterministicMap;
use crate::io::{DeviceRole, DiskAction, DiskCompletion, DiskError, DiskOk};

/// The purpose of a device operation in flight.
#[derive(Debug)]
pub(super) enum DeviceOperation {
    Batch {
        position: u64,
    },
    ClientFlush {
        covered: u64,
    },
    Read {
        read: u64,
        segment: usize,
    },
    Repair {
        repair: u64,
    },
    DestageRead {
        run: u64,
        piece: usize,
    },
    DestageWrite {
        run: u64,
    },
    /// A flush for which nothing waits.
    CapacityFlush,
    /// A write of a destage cycle: a block record, a checkpoint, or zeroes.
    CycleWrite,
    /// A flush of a destage cycle. `covered` is the journal position it covers, if it flushes the journal.
    CycleFlush {
        covered: Option<u64>,
    },
}

/// Options for opening a store. The defaults suit most callers.
#[derive(Clone, Debug)]
pub struct Options {
    /// Time of the opening, on the clock of `tick`. Used for timestamps of records and for idle detection.
    pub now_ns: u64,
    /// After this time without an append, destage empties the journal.
    pub idle_after_ns: u64,
    /// Memory for payloads that wait for destage. Without it, destage reads them back from the journal.
    pub payloads: Option<&'static BufferPool>,
    /// Progress of the store when it was last open. A store with less progress now is damaged.
    pub mark: Option<StoreMark>,
}

impl Default for Options {
    fn default() -> Self {
        Self { now_ns: 0, idle_after_ns: 500_000_000, payloads: None, mark: None }
    }
}

/// A part of the capacity that stays free: the size divided by `divisor`, within limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reserve {
    divisor: u32,
    units_max: u32,
    slots_max: u32,
}

impl Reserve {
    /// Reserve for entries of acting members, which are never refused. All other uses must leave it free.
    const ENTRIES: Self = Self { divisor: 64, units_max: 4096, slots_max: 1024 };

    /// Capacity that resync must leave free.
    pub(super) const fn for_resync(reserve: CopyReserve) -> Self {
        let divisor = match reserve {
            CopyReserve::Large => 10,
            CopyReserve::Small => 40,
            CopyReserve::Least => return Self { divisor: 128, units_max: 2048, slots_max: 512 },
        };
        Self { divisor, units_max: u32::MAX, slots_max: u32::MAX }
    }

    fn units(self, count: u32) -> u32 {
        (count / self.divisor).clamp(16, self.units_max)
    }

    fn slots(self, count: u32) -> u32 {
        (count / self.divisor).clamp(4, self.slots_max)
    }
}

#[derive(Debug, Default)]
pub(super) struct Flushes {
    waiting: Vec<u64>,
    in_flight: Option<Vec<u64>>,
    /// A flush must start although no client waits for it.
    is_forced: bool,
}

/// The devices of a store that have no volatile cache, and so are never flushed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WriteThrough {
    pub capacity: bool,
    pub journal: bool,
}

/// One store. The module header describes it.
#[derive(Debug)]
pub struct Store {
    pub(super) id: StoreId,
    pub(super) layout: Layout,
    pub(super) options: Options,
    pub(super) pool: &'static BufferPool,
    pub(super) session: u64,
    pub(super) session_start: u64,
    /// Part of the store's data was lost. Cleared when every group was relearned.
    pub(super) damaged: bool,
    pub(super) failed: bool,
    pub(super) now_ns: u64,
    pub(super) last_append_ns: u64,
    pub(super) journal: Journal,
    pub(super) index: Index,
    pub(super) units: Units,
    pub(super) slots: Slots,
    /// `None` in clusters below level `CHANGE_LOG`, and in stores without room for it.
    pub(super) change_log: Option<ChangeLog>,
    /// Slots of deleted blocks, each with the position that the tail of the change log must pass first.
    pub(super) held_slots: Vec<(u32, u64)>,
    pub(super) payloads: Payloads,
    pub(super) placing: Placing,
    pub(super) groups: GroupMap<Box<Group>>,
    /// Reservations of all pending entries.
    pub(super) reservations: Reservations,
    /// Journal position at which the store next looks for entries to relog; 0 means now.
    pub(super) relog_at_position: u64,
    /// Time at which the store retries a relog that had no room.
    pub(super) relog_retry_ns: u64,
    pub(super) flushes: Flushes,
    pub(super) write_through: WriteThrough,
    pub(super) reads: Reads,
    pub(super) destage: Destage,
    pub(super) operations: DeterministicMap<u64, DeviceOperation>,
    pub(super) next_operation: u64,
    pub(super) actions: Vec<DiskAction>,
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
        if !units.is_empty() {
            reservation.space.units = 0;
            reservation.journal_pages = pages_to_relog(0);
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
            Record::Push { as_of, .. } => {
                assert!(*as_of <= group.last.seq, "a push as of {as_of} needs all entries up to that seq");
                (group.reset_count, Seq(0))
            }
            Record::Reset { last, .. } => {
                let applied = group.applied.seq;
                group.reset(record.group(), *last, &mut self.reservations);
                self.relog_at_position = 0;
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
            self.relog_at_position = 0;
        }
        Withdrawn { last: state.last, pushes: taken.pushes }
    }

    /// Checks whether there is room for the record. Returns the reservation for an entry.
    fn check(&self, record: &Record) -> Result<Reservation, StoreError> {
        if self.failed {
            return Err(StoreError::Failed);
        }
        if !self.has_row_for(record.group()) {
            // Rows become free as the journal moves on.
            return Err(StoreError::JournalFull);
        }
        match record {
            Record::Entry(entry) => {
                let pages = entry.data.as_ref().map_or(0, |_| usize::from(entry.pages.count));
                let mut space = SpaceNeeded::default();
                if let Some(data) = &entry.data {
                    assert!(data.checksums.len() == pages);
                    assert!(data.bytes.len() == pages * PAGE_SIZE);
                    space = self.index.space_needed(entry.group, entry.key, entry.pages);
                }
                // Zeroes free space, so they may use almost all of the journal.
                // Capacity is not checked here: the primary checks it before it assigns a seq.
                // An entry that does not fit waits in the journal until capacity is freed.
                self.check_journal(pages, if entry.data.is_some() { 16 } else { 64 })?;
                Ok(Reservation { space, journal_pages: pages_to_relog(pages) })
            }
            Record::Push { group, key, unit, version, data, .. } => {
                self.check_journal(data.as_ref().map_or(0, |_| PAGES_PER_UNIT), 16)?;
                if let Some(data) = data {
                    assert!(data.checksums.len() == PAGES_PER_UNIT);
                    assert!(data.bytes.len() == UNIT_SIZE);
                }
                if data.is_some() || *version != Version::ZERO {
                    let space = self.index.space_needed(*group, *key, PageRange::of_unit(*unit));
                    self.check_capacity(space.counts(), Reserve::ENTRIES)?;
                }
                Ok(Reservation::default())
            }
            // A reset releases reservations, and there are few resets.
            Record::Reset { .. } if self.journal.has_room(1 + self.relog_ends_due(), 0) => {
                Ok(Reservation::default())
            }
            Record::Reset { .. } => Err(StoreError::JournalFull),
        }
    }

    /// Whether a checkpoint has room for the group. Placement stays far below that limit.
    fn has_row_for(&self, group: GroupId) -> bool {
        let needs_row = |group: &Group| group.needs_row(self.journal.tail);
        self.groups.len() < GROUPS_MAX
            || self.groups.get(&group).is_some_and(|group| needs_row(group))
            || self.groups.values().filter(|group| needs_row(group)).count() < GROUPS_MAX
    }

    /// Whether the journal has room for `pages` more pages.
    ///
    /// One `share`-th of the ring must stay free for records with a larger `share`.
    /// The space to relog all pending entries must also stay free.
    fn check_journal(&self, pages: usize, share: u64) -> Result<(), StoreError> {
        let reserve = self.journal.ring_bytes() / share;
        let relog = self.relog_reserve(pages_to_relog(pages));
        if self.journal.has_room(pages + 1, reserve + relog) { Ok(()) } else { Err(StoreError::JournalFull) }
    }

    /// Whether new units and blocks fit without using the reserve.
    pub(super) fn check_capacity(
        &self,
        (units, blocks): (u32, u32),
        reserve: Reserve,
    ) -> Result<(), StoreError> {
        let (unit_reserve, slot_reserve) =
            (reserve.units(self.units.count()), reserve.slots(self.slots.count()));
        let units_used = self.index.promised_units() + self.reservations.units();
        let slots_used = self.index.blocks_without_slot() + self.reservations.blocks();
        let units_fit = units == 0 || units_used + units + unit_reserve <= self.units.free();
        let slots_fit = blocks == 0 || slots_used + blocks + slot_reserve <= self.free_blocks();
        if units_fit && slots_fit { Ok(()) } else { Err(StoreError::Full) }
    }

    /// Marks entries up to `through` as acknowledged. They become readable when they are durable here.
    pub fn apply(&mut self, group: GroupId, through: Seq) {
        let Some(state) = self.groups.get_mut(&group) else { return };
        state.acknowledged = state.acknowledged.max(through);
        let payloads = &mut self.payloads;
        state.apply_ready(group, &mut self.index, &mut self.reservations, |change, bytes, replaced| {
            payloads.keep(change, bytes, replaced);
        });
    }

    /// Starts to use the change log. Older releases cannot open the store from then on.
    pub fn use_change_log(&mut self) {
        if self.change_log.is_none()
            && let Some(slots) = ChangeLog::slots_for(self.layout.slot_count())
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
            self.flushes.waiting.push(token);
        }
    }

    /// Flushes the devices now and from now on, because one has got a volatile cache.
    pub fn use_flushes(&mut self) {
        self.flushes.is_forced = true;
        if self.layout.journal_device != DeviceRole::Capacity && !self.failed {
            let id = self.operation(DeviceOperation::CapacityFlush);
            self.actions.push(DiskAction::Flush { id, device: DeviceRole::Capacity });
        }
        self.write_through = WriteThrough::default();
    }

    /// Returns the device operations of this turn.
    pub fn end_turn(&mut self, out: &mut Vec<DiskAction>) {
        if !self.failed {
            self.relog_old_entries();
            self.issue_batch();
            self.issue_flush();
            self.retry_stalled_reads();
            self.issue_repairs();
            self.step_destage();
        }
        out.append(&mut self.actions);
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
        let retries_relog = self.relog_retry_ns != u64::MAX;
        !self.failed && (is_busy || has_changes || retries_relog)
    }

    pub fn take_events(&mut self, out: &mut Vec<StoreEvent>) {
        out.append(&mut self.events);
    }

    pub(super) fn operation(&mut self, operation: DeviceOperation) -> u64 {
        let id = self.next_operation;
        self.next_operation += 1;
        self.operations.insert(id, operation);
        id
    }

    fn issue_batch(&mut self) {
        let groups = &mut self.groups;
        let batch = self.journal.next_batch(self.pool, |queued, position, data_position| {
            place(groups, queued, position, data_position)
        });
        let Some(batch) = batch else { return };
        self.counters.written_journal_bytes += batch.bytes as u64;
        self.counters.entry_bytes += batch.data_bytes as u64;
        let id = self.operation(DeviceOperation::Batch { position: batch.position });
        let device = self.layout.journal_device;
        let offset = self.layout.journal_offset(batch.position);
        self.actions.push(DiskAction::Write { id, device, offset, parts: batch.parts });
        for (unit, bytes) in batch.placed {
            self.counters.written_capacity_bytes += bytes.len() as u64;
            self.placing.unflushed_bytes += bytes.len() as u64;
            let id = self.operation(DeviceOperation::Batch { position: batch.position });
            let offset = self.layout.unit_offset(unit);
            let device = DeviceRole::Capacity;
            self.actions.push(DiskAction::Write { id, device, offset, parts: vec![bytes] });
        }
    }

    fn issue_flush(&mut self) {
        let is_due = !self.flushes.waiting.is_empty() || self.placing.needs_flush() || self.flushes.is_forced;
        if !is_due || self.flushes.in_flight.is_some() {
            return;
        }
        (self.placing.unflushed_bytes, self.flushes.is_forced) = (0, false);
        self.flushes.in_flight = Some(std::mem::take(&mut self.flushes.waiting));
        let covered = self.journal.durable;
        let id = self.operation(DeviceOperation::ClientFlush { covered });
        self.counters.flushes += 1;
        self.actions.push(DiskAction::Flush { id, device: self.layout.journal_device });
    }

    /// Handles the completion of a device operation.
    ///
    /// # Panics
    /// Panics if this store did not issue the operation or if it completed before. Both are bugs.
    pub fn on_disk(&mut self, completion: DiskCompletion) {
        let operation = self.operations.remove(&completion.id).expect("each operation completes once");
        match (operation, completion.result) {
            (DeviceOperation::Read { read, segment }, result) => self.on_read(read, segment, result),
            (DeviceOperation::DestageRead { run, piece }, result) => self.on_destage_read(run, piece, result),
            (_, Err(error)) => self.fail(error),
            (_, Ok(_)) if self.failed => {}
            (DeviceOperation::Batch { position }, Ok(_)) => self.on_batch(position),
            (DeviceOperation::ClientFlush { mut covered }, Ok(_)) => {
                if Mutation::StoreFlushCoversLater.is_on() {
                    covered = self.journal.durable;
                }
                self.journal.on_flushed(covered);
                let tokens = self.flushes.in_flight.take().expect("one flush is in flight");
                self.events.extend(tokens.into_iter().map(|token| StoreEvent::Flushed { token }));
            }
            (DeviceOperation::Repair { repair }, Ok(_)) => self.on_repair_written(repair),
            (DeviceOperation::DestageWrite { run }, Ok(_)) => self.on_destage_written(run),
            (DeviceOperation::CapacityFlush, Ok(_)) => {}
            (DeviceOperation::CycleWrite, Ok(_)) => self.on_cycle_written(),
            (DeviceOperation::CycleFlush { covered }, Ok(_)) => {
                if let Some(covered) = covered {
                    self.journal.on_flushed(covered);
                }
                self.on_cycle_written();
            }
        }
    }

    fn fail(&mut self, error: DiskError) {
        if !std::mem::replace(&mut self.failed, true) {
            tracing::error!(store = %self.id, errno = error.errno, "a write or flush failed: the store accepts no more records");
            self.events.push(StoreEvent::Failed);
            self.actions.clear();
            self.fail_reads();
            // Releases the buffers, because other stores need the memory.
            self.journal.discard_queued();
            self.destage.discard_copies();
            self.payloads.clear();
            let pending = self.groups.values_mut().flat_map(|group| &mut group.pending);
            pending.for_each(|entry| entry.bytes = None);
        }
    }

    fn on_batch(&mut self, position: u64) {
        // A batch has records of few groups, so searching a list is faster than a map.
        let mut durable: Vec<(GroupId, Seq)> = Vec::new();
        let (groups, index, events) = (&mut self.groups, &mut self.index, &mut self.events);
        let (reservations, mut relearned) = (&mut self.reservations, false);
        let payloads = &mut self.payloads;
        let (mut relogged, mut ended) = (Vec::new(), false);
        let placing = &mut self.placing;
        self.journal.on_written(position, |record| match record {
            BatchRecord::Entry { group, seq, reset_count } => {
                let state = groups.get_mut(&group).expect("a group with entries in flight is kept");
                if state.reset_count != reset_count {
                    return;
                }
                state.entry_mut(seq).expect("an entry is not applied before it is durable").durable = true;
                if seq <= state.acknowledged {
                    state.apply_ready(group, index, reservations, |change, bytes, replaced| {
                        payloads.keep(change, bytes, replaced);
                    });
                }
                match durable.iter_mut().rev().find(|(of, _)| *of == group) {
                    Some((_, newest)) => *newest = seq,
                    None => durable.push((group, seq)),
                }
            }
            BatchRecord::Relog { group, relog, place } => {
                let state = groups.get_mut(&group).expect("a group with entries in flight is kept");
                if state.on_copy_durable(relog, place) {
                    relogged.push(group);
                }
            }
            BatchRecord::Relogged { group, relog } => {
                let state = groups.get_mut(&group).expect("a group with entries in flight is kept");
                state.on_relog_end_durable(relog);
                ended = true;
            }
            BatchRecord::Push {
                token,
                position,
                group,
                key,
                pages,
                version,
                as_of,
                reset_count,
                data,
                units,
            } => {
                let state = groups.get_mut(&group).expect("a group with pushes in flight is kept");
                if state.reset_count == reset_count {
                    state.acknowledged = state.acknowledged.max(as_of);
                    state.apply_ready(group, index, reservations, |change, bytes, replaced| {
                        payloads.keep(change, bytes, replaced);
                    });
                }
                let data = data.as_ref().map(|(position, checksums)| (*position, &checksums[..]));
                let (previous_first, previous_last) = (Version::ZERO, Version::ZERO);
                let change = Change {
                    position,
                    push: true,
                    group,
                    key,
                    pages,
                    version,
                    previous_first,
                    previous_last,
                    data,
                    units: &units,
                };
                index.apply(&change);
                payloads.keep(&change, None, &index.replaced);
                events.push(StoreEvent::Pushed { token });
            }
            BatchRecord::Reset { position, group, last, reset_count } => {
                let state = groups.get_mut(&group).expect("the group was created when the reset was queued");
                let units = state.on_reset_durable(position, last, reset_count);
                placing.drop_units(group, position, &units);
                events.push(StoreEvent::Reset { group });
                (relearned, ended) = (true, true);
            }
        });
        if self.write_through.journal {
            self.journal.on_flushed(self.journal.durable);
            self.placing.unflushed_bytes = 0;
        }
        if relearned && self.damaged {
            self.damaged = self.groups.values().any(|group| group.damaged);
        }
        if ended {
            self.relog_at_position = 0;
        }
        relogged.into_iter().for_each(|group| self.end_relog(group));
        self.events.extend(durable.into_iter().map(|(group, seq)| StoreEvent::Durable { group, seq }));
    }

    /// Returns the end of a group's journal; zero for an unknown group.
    pub fn tail(&self, group: GroupId) -> GroupTail {
        let state = self.groups.get(&group);
        state
            .map_or_else(GroupTail::default, |state| GroupTail { last: state.last, acked: state.applied.seq })
    }

    pub fn status(&self) -> StoreStatus {
        let unit = UNIT_SIZE as u64;
        StoreStatus {
            capacity_bytes: u64::from(self.units.count()) * unit,
            used_bytes: u64::from(self.index.used_units()) * unit,
            journal_bytes: self.journal.ring_bytes(),
            journal_used_bytes: self.journal.used_bytes().min(self.journal.ring_bytes()),
            journalled_pages: self.index.journalled_pages(),
            blocks: self.index.block_count() as u64,
            failed: self.failed,
            damaged: self.damaged,
            counters: self.counters,
        }
    }

    /// Space used by the store and by each of its groups.
    ///
    /// A store can run out of slots for blocks before it runs out of units. The scarcer of the two counts.
    pub fn space(&self) -> StoreSpace {
        let replicas = self.index.usage().iter();
        let replicas = replicas.map(|(group, usage)| (*group, self.bytes_of(usage.units, usage.blocks)));
        StoreSpace {
            capacity_bytes: self.open_bytes(),
            used_bytes: self.bytes_of(self.index.used_units(), self.used_slots()),
            replicas: replicas.collect(),
        }
    }

    fn bytes_of(&self, units: u32, slots: u32) -> u64 {
        let of_slots = u64::from(slots) * u64::from(self.units.count()) / u64::from(self.slots.count());
        u64::from(units).max(of_slots) * UNIT_SIZE as u64
    }

    fn used_slots(&self) -> u32 {
        self.slots.count() - self.slots.free() + self.index.blocks_without_slot()
    }

    /// The capacity that clients may use.
    fn open_bytes(&self) -> u64 {
        let (units, slots) = (self.units.count(), self.slots.count());
        let open_units = self.bytes_of(units.saturating_sub(Reserve::ENTRIES.units(units)), 0);
        open_units.min(self.bytes_of(0, slots.saturating_sub(Reserve::ENTRIES.slots(slots))))
    }

    /// Grows with every change of `space`.
    pub fn space_changes(&self) -> u64 {
        self.index.usage_changes()
    }

    /// Returns the locations of a block's units, for diagnosis. The list is empty when nothing is stored.
    pub fn locate(&self, group: GroupId, key: BlockKey) -> Vec<UnitLocation> {
        let block = self.index.get(group, key);
        let units = block.into_iter().flat_map(|block| block.units());
        let places = units.map(|(unit, state)| UnitLocation {
            unit,
            version: state.version(),
            device_offset: (state.present != 0).then(|| self.layout.unit_offset(state.capacity)),
            present_pages: state.present.count_ones() as u8,
            journalled_pages: state.journalled.count_ones() as u8,
        });
        places.collect()
    }

    /// Returns the device and the offset of a page; `None` for zeroes.
    pub(super) fn source(&self, place: Place) -> Option<(DeviceRole, u64)> {
        match place {
            Place::Zero => None,
            Place::Journal { position, .. } => {
                Some((self.layout.journal_device, self.layout.journal_offset(position)))
            }
            Place::Capacity { page, .. } => {
                Some((DeviceRole::Capacity, self.layout.units.offset + page * PAGE_SIZE as u64))
            }
        }
    }
}

/// Records the journal position of a queued record that is now in a batch.
fn place(
    groups: &mut GroupMap<Box<Group>>,
    queued: &Queued,
    position: u64,
    data_position: u64,
) -> BatchRecord {
    let reset_count = queued.reset_count;
    match &queued.item {
        Item::Relog(entry, relog) => {
            let place = RelogPlace { seq: entry.version.seq, position, data_position };
            BatchRecord::Relog { group: entry.group, relog: *relog, place }
        }
        Item::Relogged { group, relog, .. } => BatchRecord::Relogged { group: *group, relog: *relog },
        Item::Record(Record::Entry(entry)) => {
            let state =
                groups.get_mut(&entry.group).expect("the group was created when the entry was queued");
            if state.reset_count == reset_count {
                let pending = state.entry_mut(entry.version.seq).expect("a queued entry is pending");
                pending.position = position;
                pending.data_position = data_position;
            }
            BatchRecord::Entry { group: entry.group, seq: entry.version.seq, reset_count }
        }
        Item::Record(Record::Push { token, group, key, unit, version, as_of, data, .. }) => {
            BatchRecord::Push {
                token: *token,
                position,
                group: *group,
                key: *key,
                pages: PageRange::of_unit(*unit),
                version: *version,
                as_of: *as_of,
                reset_count,
                data: data.as_ref().map(|data| (data_position, Arc::clone(&data.checksums))),
                units: queued.units.clone(),
            }
        }
        Item::Record(Record::Reset { group, last }) => {
            BatchRecord::Reset { position, group: *group, last: *last, reset_count }
        }
    }
}

impl StoreView for Store {
    fn unit_version(&self, group: GroupId, key: BlockKey, unit: u8) -> Version {
        let block = self.index.get(group, key);
        block.and_then(|block| block.unit(unit)).map_or(Version::ZERO, |unit| unit.version())
    }

    fn unit_versions(&self, group: GroupId, key: BlockKey) -> [Version; UNITS_PER_BLOCK] {
        self.index.versions(group, key)
    }

    fn layers(&self, group: GroupId, lineage: Lineage, index: BlockIndex) -> Vec<Layer> {
        self.index.layers(group, lineage, index).map(|(layer, _)| layer).collect()
    }

    fn layers_with(&self, group: GroupId, key: BlockKey, pages: PageRange) -> Vec<Layer> {
        let wanted = pages.units().fold(0_u64, |all, unit| all | 1 << unit);
        let layers = self.index.layers(group, key.lineage, key.index);
        layers.filter(|(_, units)| units & wanted != 0).map(|(layer, _)| layer).collect()
    }

    fn blocks_after(&self, group: GroupId, after: Option<BlockKey>, max: usize) -> Vec<(BlockKey, u64)> {
        let keys = self.index.keys_after(group, after);
        let digests = keys.map(|key| (key, block_digest(&self.index.versions(group, key))));
        digests.filter(|(_, digest)| *digest != 0).take(max).collect()
    }

    fn allocated(&self, group: GroupId, key: BlockKey, pages: PageRange) -> Vec<bool> {
        let mut flags = Vec::with_capacity(usize::from(pages.count));
        self.index.places(group, key, pages, |_, place| flags.push(place != Place::Zero));
        flags
    }

    fn admit(&self, pages: usize) -> Result<(), StoreError> {
        if self.failed {
            return Err(StoreError::Failed);
        }
        self.check_journal(pages, 8)?;
        let units = if pages == 0 { 0 } else { (pages - 1).div_ceil(PAGES_PER_UNIT) + 1 } as u32;
        self.check_capacity((units, u32::from(pages > 0)), Reserve::ENTRIES)
    }

    fn is_write_through(&self) -> bool {
        self.write_through.journal
    }

    fn is_full(&self) -> bool {
        !self.failed && self.check_capacity((1, 1), Reserve::ENTRIES).is_err()
    }

    fn admit_write(&self, group: GroupId, key: BlockKey, pages: PageRange) -> Result<(), StoreError> {
        if self.failed {
            return Err(StoreError::Failed);
        }
        self.check_journal(usize::from(pages.count), 8)?;
        self.check_capacity(self.index.space_needed(group, key, pages).counts(), Reserve::ENTRIES)
    }

    fn wants_room(&self, group: GroupId, key: BlockKey, pages: PageRange) -> bool {
        !self.index.space_needed(group, key, pages).is_none()
    }

    fn has_room(&self, group: GroupId, key: BlockKey, pages: PageRange) -> bool {
        self.check_capacity(self.index.space_needed(group, key, pages).counts(), Reserve::ENTRIES).is_ok()
    }

    fn is_below(&self, percent: u8) -> bool {
        let units = self.index.used_units() + self.reservations.units();
        let used = self.bytes_of(units, self.used_slots() + self.reservations.blocks());
        used <= bytes_for_moves(self.open_bytes(), percent)
    }

    fn is_full_for_copies(&self, reserve: CopyReserve) -> bool {
        !self.failed && self.check_capacity((1, 1), Reserve::for_resync(reserve)).is_err()
    }

    fn has_room_for_copy(&self, group: GroupId, key: BlockKey, unit: u8, reserve: CopyReserve) -> bool {
        let space = self.index.space_needed(group, key, PageRange::of_unit(unit));
        self.check_capacity(space.counts(), Reserve::for_resync(reserve)).is_ok()
    }
}

/// Returns the numbers of the pages in `bytes` that do not match their CRC32C.
pub(super) fn mismatches(bytes: &[u8], checksums: &[u32]) -> Vec<u16> {
    assert!(bytes.len() == checksums.len() * PAGE_SIZE);
    let pages = crc::of_pages(bytes).zip(checksums).enumerate();
    pages.filter(|(_, (found, checksum))| *found != **checksum).map(|(index, _)| index as u16).collect()
}

/// Returns the buffer of a completed read.
pub(super) fn read_buffer(done: DiskOk) -> crate::disk::buffers::BufferMut {
    match done {
        DiskOk::Read(buffer) => buffer,
        DiskOk::Written | DiskOk::Flushed => unreachable!("a completed read has its buffer"),
    }
}
