//! The page checksums that the index has in memory. The others are in the block records, and `loader` fetches them.
//!
//! They leave the memory block by block, the oldest first. A block that was read meanwhile gets a second chance.
//!
//! Invariants
//! - If a unit's checksums are not in memory, the newest whole record of its block has them.
//!   That record also names the capacity of the unit's pages.
//! - So checksums stay while they are only in the journal or the change log, and while their block is in a cycle.

use std::cell::Cell;
use std::collections::VecDeque;

use xsan_formats::disk::block_record::BlockRecord;
use xsan_formats::units::PAGES_PER_UNIT;

use super::state::bits;
use super::{Block, Index};

pub type UnitChecksums = [u32; PAGES_PER_UNIT];

/// Most blocks that one turn examines for eviction.
const VISITS_MAX: usize = 1024;

/// The checksums of one block.
#[derive(Debug, Default)]
pub(super) struct Checksums {
    /// Bit n is set when unit n is in `of_units`.
    known: u64,
    /// The known units whose state the whole record may lack.
    unrecorded: u64,
    of_units: Box<[UnitChecksums]>,
    /// The numbers of known and of unrecorded units that `Cache` has counted.
    counted: (u8, u8),
    /// The same for `Block::memory_bytes`.
    counted_bytes: u16,
    is_recent: Cell<bool>,
    /// The record has proved unusable, so the next cycle writes a whole one.
    is_record_damaged: bool,
}

impl Checksums {
    fn rank(&self, unit: u8) -> Option<usize> {
        (self.known >> unit & 1 == 1).then(|| (self.known & ((1 << unit) - 1)).count_ones() as usize)
    }

    pub fn get(&self, unit: u8) -> Option<&UnitChecksums> {
        self.rank(unit).map(|rank| &self.of_units[rank])
    }

    pub fn first(&self) -> Option<&UnitChecksums> {
        self.of_units.first()
    }

    /// Keeps exactly these units. New ones begin with zeroes.
    fn keep(&mut self, units: u64) {
        if units != self.known {
            let mut kept = Vec::with_capacity(units.count_ones() as usize);
            kept.extend(bits(units).map(|unit| self.get(unit).copied().unwrap_or_default()));
            (self.of_units, self.known, self.unrecorded) = (kept.into(), units, self.unrecorded & units);
        }
    }

    /// Makes room for these units at once.
    pub fn add(&mut self, units: u64) {
        self.keep(self.known | units);
    }

    pub fn remove(&mut self, unit: u8) {
        self.keep(self.known & !(1 << unit));
    }

    fn get_or_new(&mut self, unit: u8) -> &mut UnitChecksums {
        self.add(1 << unit);
        let rank = self.rank(unit).expect("it was just added");
        &mut self.of_units[rank]
    }

    /// The checksums of a unit that gets pages which the whole record lacks.
    pub fn change(&mut self, unit: u8) -> &mut UnitChecksums {
        self.unrecorded |= 1 << unit;
        self.get_or_new(unit)
    }

    pub fn on_read(&self) {
        if !self.is_recent.get() {
            self.is_recent.set(true);
        }
    }

    /// The change log has a new state of these units.
    pub fn on_logged(&mut self, units: u64) {
        self.unrecorded |= units & self.known;
    }

    /// A new whole record has all units, except those that have `changed` since.
    pub fn on_recorded(&mut self, changed: u64) {
        (self.unrecorded, self.is_record_damaged) = (self.unrecorded & changed, false);
    }
}

impl Block {
    pub fn checksums(&self, unit: u8) -> Option<&UnitChecksums> {
        self.checksums.get(unit)
    }

    /// Those of `units` with a page in capacity whose checksum is not in memory.
    pub fn unloaded(&self, units: u64) -> u64 {
        let is_needed = |unit: &u8| {
            self.unit(*unit).is_some_and(|unit| (unit.present | unit.packed) & !unit.journalled != 0)
        };
        bits(units & self.mask & !self.checksums.known).filter(is_needed).fold(0, |all, unit| all | 1 << unit)
    }

    pub const fn is_record_damaged(&self) -> bool {
        self.checksums.is_record_damaged
    }

    const fn evictable(&self) -> u64 {
        self.checksums.known & !self.checksums.unrecorded & !self.changed
    }
}

/// The sums over all blocks, and the order of their eviction.
#[derive(Debug, Default)]
pub(super) struct Cache {
    known_units: u64,
    unrecorded_units: u64,
    block_bytes: u64,
    queue: VecDeque<u32>,
    /// A bit for each number in `queue`. The number may belong to another block by now, or to none.
    queued: Vec<u64>,
}

impl Cache {
    fn set_queued(&mut self, id: u32, is_queued: bool) -> bool {
        let (word, bit) = (id as usize / 64, 1 << (id % 64));
        self.queued.resize(self.queued.len().max(word + 1), 0);
        let before = self.queued[word];
        self.queued[word] = if is_queued { before | bit } else { before & !bit };
        before & bit != 0
    }

    pub fn on_removed(&mut self, block: &Block) {
        self.known_units -= u64::from(block.checksums.counted.0);
        self.unrecorded_units -= u64::from(block.checksums.counted.1);
        self.block_bytes -= u64::from(block.checksums.counted_bytes);
    }
}

impl Index {
    /// The memory of all blocks, with the checksums of the small ones.
    pub fn memory_bytes(&self) -> u64 {
        self.cache.block_bytes + self.small_bytes
    }

    /// The memory of all checksums, and of those that cannot be evicted.
    /// Small blocks do not count: they have no record, and the size of the change log bounds them.
    pub fn checksum_bytes(&self) -> (u64, u64) {
        let bytes = |units: u64| (units * size_of::<UnitChecksums>() as u64).saturating_sub(self.small_bytes);
        (bytes(self.cache.known_units), bytes(self.cache.unrecorded_units))
    }

    /// Must follow each change of a block's checksums or size.
    pub(super) fn count_memory(&mut self, id: u32) {
        let block = self.blocks[id as usize].as_mut().expect("ids in the index belong to existing blocks");
        self.cache.on_removed(block);
        block.checksums.counted_bytes = block.memory_bytes() as u16;
        self.cache.block_bytes += u64::from(block.checksums.counted_bytes);
        let Checksums { known, unrecorded, counted, .. } = &mut block.checksums;
        *counted = (known.count_ones() as u8, unrecorded.count_ones() as u8);
        self.cache.known_units += u64::from(counted.0);
        self.cache.unrecorded_units += u64::from(counted.1);
        if block.evictable() != 0 && !self.cache.set_queued(id, true) {
            self.cache.queue.push_back(id);
        }
    }

    /// Takes the checksums of these units from the block's newest whole record, unless they are in memory.
    pub fn load_checksums(&mut self, id: u32, record: &BlockRecord, units: u64) {
        let block = self.block_mut(id);
        let units = block.unloaded(units);
        block.checksums.add(units);
        bits(units)
            .for_each(|unit| *block.checksums.get_or_new(unit) = record.units[usize::from(unit)].checksums);
        self.count_memory(id);
    }

    /// Keeps the block's checksums in memory until destage has written a new record. `position` is the end of the journal.
    pub fn replace_record(&mut self, id: u32, position: u64) {
        let checksums = &mut self.block_mut(id).checksums;
        (checksums.unrecorded, checksums.is_record_damaged) = (checksums.known, true);
        self.count_memory(id);
        self.dirty_from(id, position);
    }

    /// Drops checksums until they take at most `bytes`, or until the work of one turn is done.
    pub fn evict_checksums(&mut self, bytes: u64, is_needed: impl Fn(&Block) -> bool) {
        for _ in 0..VISITS_MAX.min(2 * self.cache.queue.len()) {
            let is_over = self.checksum_bytes().0 > bytes;
            let Some(id) = self.cache.queue.pop_front_if(|_| is_over) else { return };
            self.cache.set_queued(id, false);
            let Some(block) = self.blocks[id as usize].as_mut() else { continue };
            if !block.checksums.is_recent.take() && !block.in_cycle && !is_needed(block) {
                block.checksums.keep(block.checksums.known & !block.evictable());
            }
            self.count_memory(id);
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl Index {
    pub(super) fn check_checksums(&self) {
        let (mut known, mut unrecorded) = (0, 0);
        for (id, block) in self.ids().map(|id| (id, self.block(id))) {
            let own = &block.checksums;
            assert!(own.known & !block.mask == 0, "only existing units have checksums");
            assert!(own.unrecorded & !own.known == 0, "checksums that no record has are in memory");
            assert!(block.slot < super::IN_LOG || block.unloaded(u64::MAX) == 0, "only a slot has a record");
            let is_queued =
                self.cache.queued.get(id as usize / 64).is_some_and(|word| word >> (id % 64) & 1 == 1);
            assert!(
                is_queued || block.in_cycle || block.evictable() == 0,
                "checksums that may leave are queued"
            );
            known += own.of_units.len() as u64;
            unrecorded += u64::from(own.unrecorded.count_ones());
        }
        let counted = (self.cache.known_units, self.cache.unrecorded_units);
        assert_eq!((known, unrecorded), counted, "the index counts its checksums");
    }
}
