//! Loader: reads the page checksums of a block from its record, when a read, a repair or destage lacks them.
//!
//! # A damaged record
//!
//! Peers cannot repair a page whose checksum is unknown. So the loader computes the checksums from the block's data,
//! and checks them with the digests in the `summary`. Destage then writes a new record.
//! If that fails too, the store fails. Its next start reads all records, finds the damage, and has it relearned.
//!
//! Invariants
//! - A block has one load at a time, and a load one read.
//! - Only the record that is still the newest of its slot is used.
//! - Waiting reads continue before any checksums are evicted.

use std::collections::VecDeque;

use xsan_formats::disk::block_record::{BlockRecord, RECORD_SIZE, UnitRecord};
use xsan_formats::disk::summary::{HEAD_SIZE_MAX, SHEET_SIZE, Sheet, digest};
use xsan_formats::ids::{BlockKey, GroupId};
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT, UNIT_SIZE};

use super::codec;
use super::engine::{Store, read_buffer};
use super::index::bits;
use super::operations::DeviceOperation;
use crate::disk::buffers::BufferMut;
use crate::disk::crc;
use crate::hash::DeterministicMap;
use crate::io::{DeviceRole, DiskError, DiskOk};

/// The loader gives up after this many failures with one block. Each failed rebuild begins again with the record.
const FAILURES_MAX: u8 = 12;

#[derive(Clone, Copy, Debug)]
pub enum Waiter {
    Read(u64),
    /// The index of a block in the destage cycle.
    Cycle(usize),
}

#[derive(Debug)]
enum Step {
    Record,
    Sheet,
    /// `record` is from the summary, and has the checksums of the units in `done`.
    Unit {
        record: BlockRecord,
        done: u64,
        unit: u8,
    },
}

#[derive(Debug)]
struct Load {
    slot: u32,
    generation: u64,
    step: Step,
    failures: u8,
    waiters: Vec<Waiter>,
}

#[derive(Debug, Default)]
pub struct Loader {
    loads: DeterministicMap<(GroupId, BlockKey), Load>,
    /// Loads whose next read waits for a free buffer.
    stalled: VecDeque<(GroupId, BlockKey)>,
    has_lost_checksums: bool,
}

impl Loader {
    pub const fn has_lost_checksums(&self) -> bool {
        self.has_lost_checksums
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn has(&self, group: GroupId, key: BlockKey) -> bool {
        self.loads.contains_key(&(group, key))
    }
}

impl Store {
    /// Whether a block with a slot may use the change log, which keeps the checksums of its changes in memory.
    pub(super) fn has_memory_for_changes(&self) -> bool {
        self.index.checksum_bytes().1 <= self.memory.checksum_bytes() / 2
    }

    /// Continues the loads that lacked a buffer, and evicts checksums.
    pub(super) fn step_loader(&mut self) {
        for _ in 0..self.loader.stalled.len() {
            let name = self.loader.stalled.pop_front().expect("they were counted");
            self.issue_load(name);
        }
        // A head that the cycle is writing could land after the zeroes.
        if self.loader.has_lost_checksums && self.summary.is_some() && !self.destage.is_writing() {
            self.erase_summary();
        }
        self.memory.publish(self.index.memory_bytes());
        let (packer, repairs) = (&self.packer, &self.repairs);
        self.index.evict_checksums(self.memory.checksum_bytes(), |block| {
            packer.has_job(block.group, block.key) || repairs.is_waiting(block.group, block.key)
        });
    }

    pub(super) fn load_checksums(&mut self, id: u32, waiter: Option<Waiter>) {
        let block = self.index.block(id);
        let (name, slot) = ((block.group, block.key), block.slot);
        if let Some(load) = self.loader.loads.get_mut(&name) {
            return load.waiters.extend(waiter);
        }
        let (generation, waiters) = (self.slots.generation(slot), Vec::from_iter(waiter));
        self.loader.loads.insert(name, Load { slot, generation, step: Step::Record, failures: 0, waiters });
        self.counters.checksum_loads += 1;
        self.issue_load(name);
    }

    fn issue_load(&mut self, name: (GroupId, BlockKey)) {
        let load = &self.loader.loads[&name];
        let (offset, bytes) = match (&load.step, &self.summary) {
            (Step::Sheet, Some(summary)) => (summary.sheet_offset(load.slot), SHEET_SIZE),
            // A summary that has ended fails like an invalid one.
            (Step::Record | Step::Sheet, _) => {
                (self.layout.record_offset(load.slot, load.generation), RECORD_SIZE)
            }
            (Step::Unit { record, unit, .. }, _) => {
                let UnitRecord { capacity, packing, .. } = record.units[usize::from(*unit)];
                let span = packing.span();
                (self.layout.unit_offset(capacity) + (span.start * PAGE_SIZE) as u64, span.len() * PAGE_SIZE)
            }
        };
        let Some(buffer) = self.pool.alloc(bytes) else { return self.loader.stalled.push_back(name) };
        self.counters.read_bytes += bytes as u64;
        self.operations.read(DeviceOperation::Load(name.0, name.1), DeviceRole::Capacity, offset, buffer);
    }

    pub(super) fn on_load_read(&mut self, name: (GroupId, BlockKey), result: Result<DiskOk, DiskError>) {
        // A failed store has dropped its loads.
        let Some(mut load) = self.loader.loads.remove(&name) else { return };
        let is_current = |id: &u32| {
            self.index.block(*id).slot == load.slot && self.slots.generation(load.slot) == load.generation
        };
        let Some(id) = self.index.id_of(name.0, name.1).filter(is_current) else {
            return self.end_load(load, None);
        };
        let of_cycle = load.waiters.iter().map(|waiter| match waiter {
            Waiter::Cycle(block) => self.destage.unloaded_units(*block),
            Waiter::Read(_) => 0,
        });
        let wanted = of_cycle.fold(self.index.block(id).unloaded(u64::MAX), |all, units| all | units);
        let identity = (self.id, load.slot, load.generation, name);
        let is_it = |found: &BlockRecord| {
            (found.store, found.slot, found.generation, (found.group, found.key)) == identity
                && bits(wanted).all(|unit| found.units[usize::from(unit)].present != 0)
        };
        let buffer = result.ok().map(read_buffer);
        let rebuilt = match std::mem::replace(&mut load.step, Step::Record) {
            Step::Record => {
                if let Some(record) = buffer.and_then(|bytes| BlockRecord::decode(&bytes).ok()).filter(is_it)
                {
                    self.index.load_checksums(id, &record, u64::MAX);
                    return self.end_load(load, Some(&record));
                }
                // One failure may be one of the cable.
                load.step = if load.failures > 0 { Step::Sheet } else { Step::Record };
                None
            }
            Step::Sheet => {
                buffer.and_then(|bytes| self.entry_of(bytes, load.slot)).filter(is_it).map(|found| (found, 0))
            }
            // A unit that is not wanted any more may have lost its capacity.
            Step::Unit { record, done, unit } if wanted >> unit & 1 == 0 => Some((record, done)),
            Step::Unit { mut record, done, unit } => {
                let is_rebuilt =
                    buffer.is_some_and(|bytes| rebuild(&mut record.units[usize::from(unit)], &bytes));
                is_rebuilt.then_some((record, done | 1 << unit))
            }
        };
        match rebuilt {
            Some((record, done)) => match bits(wanted & !done).next() {
                Some(unit) => load.step = Step::Unit { record, done, unit },
                None => return self.on_rebuilt(id, load, &record),
            },
            None => load.failures += 1,
        }
        let is_lost = load.failures == FAILURES_MAX;
        self.loader.loads.insert(name, load);
        if is_lost { self.on_checksums_lost(name) } else { self.issue_load(name) }
    }

    /// The summary's entry of a slot, if all its units lie in the store.
    fn entry_of(&self, mut sheet: BufferMut, slot: u32) -> Option<BlockRecord> {
        let mut record = BlockRecord::blank(self.id);
        Sheet::decode(&mut sheet, self.id, slot).ok()?.read(slot, &mut record).ok()?;
        let pages = u64::from(self.units.count()) * PAGES_PER_UNIT as u64;
        let is_inside = |unit: &UnitRecord| {
            let length = unit.packing.span().end as u64;
            unit.present == 0 || u64::from(unit.capacity) * PAGES_PER_UNIT as u64 + length <= pages
        };
        record.units.iter().all(is_inside).then_some(record)
    }

    fn on_rebuilt(&mut self, id: u32, load: Load, record: &BlockRecord) {
        let (group, key) = (record.group, record.key);
        tracing::warn!(store = %self.id, %group, %key, "a block record was damaged, and is rebuilt from the block's data");
        self.counters.checksum_errors += 1;
        self.counters.repaired_pages += 1;
        self.index.load_checksums(id, record, u64::MAX);
        self.index.replace_record(id, self.journal.durable);
        self.end_load(load, Some(record));
    }

    /// Lets the waiters continue. Without a record, they look up their block again.
    fn end_load(&mut self, load: Load, record: Option<&BlockRecord>) {
        for waiter in load.waiters {
            match waiter {
                Waiter::Read(number) => self.resume_read(number),
                Waiter::Cycle(block) => self.destage.on_loaded(block, record),
            }
        }
    }

    fn on_checksums_lost(&mut self, (group, key): (GroupId, BlockKey)) {
        tracing::error!(store = %self.id, %group, %key, "a block record is damaged and cannot be rebuilt: the store fails; restart the node");
        self.counters.checksum_errors += 1;
        if !std::mem::replace(&mut self.loader.has_lost_checksums, true) && self.summary.is_none() {
            self.fail();
        }
    }

    /// Makes the next start read all records. The store fails when that is stable.
    fn erase_summary(&mut self) {
        let Some(mut zeroes) = self.pool.alloc(2 * HEAD_SIZE_MAX) else { return };
        let Some(summary) = self.summary.take() else { return };
        zeroes.fill(0);
        let (purpose, parts) = (DeviceOperation::SummaryErased, vec![zeroes.freeze()]);
        self.operations.write(purpose, DeviceRole::Capacity, summary.heads_offset(), parts);
    }
}

/// Replaces the digest of a unit with the checksums of its `stored` bytes. Returns whether they have this digest.
fn rebuild(unit: &mut UnitRecord, stored: &[u8]) -> bool {
    let mut plain = Vec::new();
    if unit.packing.is_interleaved() {
        plain.extend_from_slice(stored);
        plain.rotate_left(unit.packing.place_of(0) * PAGE_SIZE);
    } else if unit.packing.pages != 0 {
        plain.resize(UNIT_SIZE, 0);
        // The digest shows whether that has worked.
        _ = codec::unpack(unit.packing.codec, stored, &mut plain, 0..PAGES_PER_UNIT);
    }
    let expected = unit.checksums[0];
    let found = crc::of_pages(if plain.is_empty() { stored } else { &plain });
    unit.checksums.iter_mut().zip(found).for_each(|(checksum, found)| *checksum = found);
    digest(&unit.checksums, unit.present) == expected
}
