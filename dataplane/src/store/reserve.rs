//! Reservations for pending entries: capacity they may need, and journal space to relog them.
//!
//! Used by `engine`, `room`, `group`, `relog` and `recover`.
//! Space that several entries share is reserved once: many small writes to a new block reserve one block.
//!
//! Invariant: `units` and `blocks` count each unit and block once, however many pending entries need it.

use crate::hash::DeterministicMap;
use std::collections::hash_map;

use xsan_formats::ids::{BlockKey, GroupId};
use xsan_formats::units::UNITS_PER_BLOCK;

const _: () = assert!(UNITS_PER_BLOCK <= u64::BITS as usize);

/// New space that a write needs for one block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceNeeded {
    /// Bit n is set when unit n has no capacity yet.
    pub units: u64,
    /// Whether the block is new, so that it needs a slot.
    pub block: bool,
}

impl SpaceNeeded {
    pub const fn is_none(self) -> bool {
        self.units == 0 && !self.block
    }

    /// Number of units and number of blocks.
    pub fn counts(self) -> (u32, u32) {
        (self.units.count_ones(), u32::from(self.block))
    }

    fn units(self) -> impl Iterator<Item = usize> {
        (0..UNITS_PER_BLOCK).filter(move |unit| self.units >> unit & 1 == 1)
    }
}

/// Space that is reserved for one entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reservation {
    pub space: SpaceNeeded,
    /// Journal pages that are needed to relog the entry.
    pub journal_pages: u32,
}

/// The sum of the reservations of all pending entries.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Reservations {
    journal_pages: u32,
    units: u32,
    blocks: u32,
    by_block: DeterministicMap<(GroupId, BlockKey), BlockReservations>,
}

/// Number of entries with a reservation in one block: in total, for the block's slot, and for each unit.
#[derive(Debug, PartialEq, Eq)]
struct BlockReservations {
    entries: u32,
    block: u32,
    units: [u32; UNITS_PER_BLOCK],
}

impl Reservations {
    pub const fn journal_pages(&self) -> u32 {
        self.journal_pages
    }

    pub const fn units(&self) -> u32 {
        self.units
    }

    pub const fn blocks(&self) -> u32 {
        self.blocks
    }

    pub fn add(&mut self, group: GroupId, key: BlockKey, reservation: Reservation) {
        self.journal_pages += reservation.journal_pages;
        if reservation.space.is_none() {
            return;
        }
        let none = BlockReservations { entries: 0, block: 0, units: [0; UNITS_PER_BLOCK] };
        let counts = self.by_block.entry((group, key)).or_insert(none);
        counts.entries += 1;
        if reservation.space.block {
            self.blocks += u32::from(counts.block == 0);
            counts.block += 1;
        }
        for unit in reservation.space.units() {
            self.units += u32::from(counts.units[unit] == 0);
            counts.units[unit] += 1;
        }
    }

    /// # Panics
    /// Panics if this reservation was not added or was already released, which is a bug in the store.
    pub fn release(&mut self, group: GroupId, key: BlockKey, reservation: Reservation) {
        self.journal_pages -= reservation.journal_pages;
        if reservation.space.is_none() {
            return;
        }
        let hash_map::Entry::Occupied(mut found) = self.by_block.entry((group, key)) else {
            panic!("{group} {key:?} has no reservation");
        };
        let counts = found.get_mut();
        counts.entries -= 1;
        if reservation.space.block {
            counts.block -= 1;
            self.blocks -= u32::from(counts.block == 0);
        }
        for unit in reservation.space.units() {
            counts.units[unit] -= 1;
            self.units -= u32::from(counts.units[unit] == 0);
        }
        if counts.entries == 0 {
            found.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use xsan_formats::ids::{BlockIndex, Layer, Lineage, PoolId};

    use super::*;

    const fn reservation(units: u64, block: bool) -> Reservation {
        Reservation { space: SpaceNeeded { units, block }, journal_pages: 2 }
    }

    #[test]
    fn shared_space_is_reserved_once_until_its_last_entry_releases_it() {
        let group = GroupId::new(PoolId(1), 0);
        let key = |index| BlockKey { lineage: Lineage(1), layer: Layer(0), index: BlockIndex(index) };
        let mut reservations = Reservations::default();
        reservations.add(group, key(0), reservation(0b011, true));
        reservations.add(group, key(0), reservation(0b110, true));
        reservations.add(group, key(1), reservation(1 << 63, false));
        reservations.add(group, key(2), reservation(0, false));
        assert_eq!((reservations.units(), reservations.blocks(), reservations.journal_pages()), (4, 1, 8));
        reservations.release(group, key(0), reservation(0b011, true));
        assert_eq!((reservations.units(), reservations.blocks()), (3, 1), "the other entry still needs it");
        reservations.release(group, key(0), reservation(0b110, true));
        reservations.release(group, key(1), reservation(1 << 63, false));
        reservations.release(group, key(2), reservation(0, false));
        assert_eq!(reservations, Reservations::default());
    }
}
