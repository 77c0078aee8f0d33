//! The state of a block that a destage cycle records.
//!
//! It lists only the units that the record needs. Most cycles have one page in each of many full blocks.

use xsan_formats::disk::block_record::{BlockRecord, NO_CAPACITY, UnitRecord};
use xsan_formats::ids::{BlockKey, GroupId, Version};
use xsan_formats::units::PAGES_PER_UNIT;

use super::JournalPage;

#[derive(Debug)]
pub struct BlockState {
    pub group: GroupId,
    pub key: BlockKey,
    pub slot: u32,
    pub entry_position: u64,
    pub push_position: u64,
    pub acked: Version,
    /// Units that are not listed are empty. Otherwise they are unchanged, and only the change log can take the state.
    pub is_complete: bool,
    pub units: ListedUnits,
}

/// The records of some units of a block.
#[derive(Debug)]
pub struct ListedUnits {
    mask: u64,
    records: Vec<UnitRecord>,
}

/// The numbers of the bits that are set, in order.
pub fn bits(mut mask: u64) -> impl Iterator<Item = u8> {
    std::iter::from_fn(move || {
        let bit = (mask != 0).then(|| mask.trailing_zeros() as u8);
        mask &= mask.wrapping_sub(1);
        bit
    })
}

impl ListedUnits {
    /// Lists these units as empty.
    pub fn new(mask: u64) -> Self {
        Self { mask, records: vec![UnitRecord::EMPTY; mask.count_ones() as usize] }
    }

    fn rank(&self, unit: u8) -> Option<usize> {
        (self.mask >> unit & 1 == 1).then(|| (self.mask & ((1 << unit) - 1)).count_ones() as usize)
    }

    pub fn get(&self, unit: u8) -> &UnitRecord {
        self.rank(unit).map_or(&UnitRecord::EMPTY, |rank| &self.records[rank])
    }

    pub fn get_mut(&mut self, unit: u8) -> &mut UnitRecord {
        let rank = self.rank(unit).expect("each unit with a new state is listed");
        &mut self.records[rank]
    }

    pub fn set_checksums(&mut self, pages: &[JournalPage]) {
        for page in pages {
            let (unit, within) =
                (usize::from(page.page) / PAGES_PER_UNIT, usize::from(page.page) % PAGES_PER_UNIT);
            self.get_mut(unit as u8).checksums[within] = page.checksum;
        }
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut UnitRecord> {
        self.records.iter_mut()
    }
}

impl BlockState {
    /// The units with a version or with capacity.
    pub fn unit_mask(&self) -> u64 {
        assert!(self.is_complete);
        let holds = |unit: &UnitRecord| unit.capacity != NO_CAPACITY || unit.version != Version::ZERO;
        let held = bits(self.units.mask).zip(&self.units.records).filter(|(_, record)| holds(record));
        held.fold(0, |mask, (unit, _)| mask | 1 << unit)
    }

    pub fn is_free(&self) -> bool {
        self.is_complete && self.unit_mask() == 0
    }

    /// Gives `record` this state. Its units outside `mask` stay as they are.
    pub fn fill(&self, record: &mut BlockRecord, mask: u64) {
        assert!(self.is_complete || mask & !self.units.mask == 0, "only listed units are known");
        (record.group, record.key, record.slot, record.acked) = (self.group, self.key, self.slot, self.acked);
        (record.entry_position, record.push_position) = (self.entry_position, self.push_position);
        for unit in bits(mask) {
            record.units[usize::from(unit)] = *self.units.get(unit);
        }
    }
}
