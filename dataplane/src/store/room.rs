//! Decides whether the journal and the capacity have room for a record, and which parts of them must stay free.
//!
//! `engine` asks before it queues a record. A primary asks through `view`, before it gives a write its seq.

use xsan_formats::cold::FragmentGroup;
use xsan_formats::disk::checkpoint::GROUPS_MAX;
use xsan_formats::ids::{GroupId, Version};
use xsan_formats::limits::PAGES_PER_WRITE_MAX;
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT, PageRange, UNIT_SIZE};

use super::change_log::ChangeLog;
use super::cold::reservation_of_push;
use super::engine::Store;
use super::group::Group;
use super::relog::pages_to_relog;
use super::reserve::{Reservation, SpaceNeeded};
use super::{CopyReserve, Record, StoreError};

/// A part of the capacity that stays free: the size divided by `divisor`, within limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reserve {
    divisor: u32,
    units_max: u32,
    slots_max: u32,
}

impl Reserve {
    /// Reserve for entries of acting members, which are never refused. All other uses must leave it free.
    pub(super) const ENTRIES: Self = Self { divisor: 64, units_max: 4096, slots_max: 1024 };

    /// Capacity that a fragment must leave free if its stub will free a unit of this store, or if it replaces one.
    pub(super) const OWN_FRAGMENTS: Self = Self { divisor: 256, units_max: 1024, slots_max: 256 };

    /// Capacity that resync must leave free.
    pub(super) const fn for_resync(reserve: CopyReserve) -> Self {
        let divisor = match reserve {
            CopyReserve::Large => 10,
            CopyReserve::Limit(_) | CopyReserve::Small => 40,
            CopyReserve::Least => return Self { divisor: 128, units_max: 2048, slots_max: 512 },
        };
        Self { divisor, units_max: u32::MAX, slots_max: u32::MAX }
    }

    pub(super) fn units(self, count: u32) -> u32 {
        (count / self.divisor).clamp(16, self.units_max)
    }

    pub(super) fn slots(self, count: u32) -> u32 {
        (count / self.divisor).clamp(4, self.slots_max)
    }
}

impl Store {
    /// Checks whether there is room for the record. Returns the reservation for an entry.
    pub(super) fn check(&self, record: &Record) -> Result<Reservation, StoreError> {
        if self.failed {
            return Err(StoreError::Failed);
        }
        if !self.has_row_for(record.group()) {
            // Rows become free as the journal moves on.
            return Err(StoreError::JournalFull);
        }
        if record.format() > self.format {
            // The superblocks change soon after the map that allows such records.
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
                if let Some(fragments) = FragmentGroup::of(*group) {
                    let Some(data) = data else {
                        return self.check_journal(0, 16).map(|()| Reservation::default());
                    };
                    assert!(data.bytes.len() == usize::from(fragments.pages) * PAGE_SIZE);
                    return self
                        .check_fragment(fragments, *key, *unit)
                        .map(|()| reservation_of_push(*group, *unit));
                }
                self.check_journal(data.as_ref().map_or(0, |_| PAGES_PER_UNIT), 16)?;
                if let Some(data) = data {
                    assert!(data.checksums.len() == PAGES_PER_UNIT);
                    assert!(data.bytes.len() == UNIT_SIZE);
                }
                if data.is_some() || *version != Version::ZERO {
                    let mut space = self.index.space_needed(*group, *key, PageRange::of_unit(*unit));
                    if version.is_cold() {
                        space.units = 0;
                    }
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
            || FragmentGroup::of(group).is_some()
            || self.groups.get(&group).is_some_and(|group| needs_row(group))
            || self.groups.values().filter(|group| needs_row(group)).count() < GROUPS_MAX
    }

    /// Whether the journal has room for `pages` more pages.
    ///
    /// One `share`-th of the ring must stay free for records with a larger `share`.
    /// The space to relog all pending entries must also stay free.
    pub(super) fn check_journal(&self, pages: usize, share: u64) -> Result<(), StoreError> {
        let reserve = self.journal.ring_bytes() / share;
        let relog = self.relog_reserve(pages_to_relog(pages));
        if self.journal.has_room(pages + 1, reserve + relog) { Ok(()) } else { Err(StoreError::JournalFull) }
    }

    /// Whether small blocks have outgrown the change log, because cold or packed blocks have taken all slots.
    pub(super) fn is_out_of_records(&self) -> bool {
        let is_exceeded =
            |log: &ChangeLog| self.index.small_bytes() > log.small_bytes_max(self.slots.count());
        self.slots.free() == 0 && self.change_log.as_ref().is_some_and(is_exceeded)
    }

    /// Free units that no page and no pending entry will need.
    pub(super) fn spare_units(&self) -> u32 {
        self.units.free().saturating_sub(self.index.promised_units() + self.reservations.units())
    }

    /// Whether the new units and blocks of a copy fit. `JournalFull`: they may fit once earlier copies are packed.
    pub(super) fn check_copy(
        &self,
        (units, blocks): (u32, u32),
        reserve: CopyReserve,
    ) -> Result<(), StoreError> {
        let is_within_limit = |freed: u32| {
            let CopyReserve::Limit(percent) = reserve else { return true };
            let used_units =
                (self.index.used_units() + self.reservations.units() + units).saturating_sub(freed);
            let used = self.used_bytes(used_units, self.reservations.blocks() + blocks);
            units + blocks == 0 || used <= self.open_bytes() / 100 * u64::from(percent)
        };
        let reserve = Reserve::for_resync(reserve);
        if self.check_capacity((units, blocks), reserve).is_ok() && is_within_limit(0) {
            return Ok(());
        }
        let backlog = self.packer.backlog();
        let freed = backlog
            + if self.policies.has_compression() || self.packer.has_work() {
                self.index.replaced_count()
            } else {
                0
            };
        let may_fit = freed > 0
            && self.check_capacity((0, blocks), reserve).is_ok()
            && self.spare_units() + freed >= units + reserve.units(self.units.count())
            && is_within_limit(backlog);
        Err(if may_fit { StoreError::JournalFull } else { StoreError::Full })
    }

    /// Whether new units and blocks fit without using the reserve. `JournalFull`: they may fit after the next destage.
    pub(super) fn check_capacity(
        &self,
        (units, blocks): (u32, u32),
        reserve: Reserve,
    ) -> Result<(), StoreError> {
        let (unit_reserve, slot_reserve) =
            (reserve.units(self.units.count()), reserve.slots(self.slots.count()));
        let units_used = self.index.promised_units() + self.reservations.units();
        let units_fit = |freed: u32| {
            units == 0
                || units_used + units + unit_reserve <= self.units.free() + freed && !self.is_out_of_records()
        };
        let blocks_fit = |new: u32| blocks == 0 || new + blocks + slot_reserve <= self.free_blocks();
        let (used, limit) = self.memory.index_bytes();
        let has_memory = units + blocks == 0 || used < limit - limit / u64::from(reserve.divisor);
        if units_fit(0)
            && blocks_fit(self.index.blocks_without_slot() + self.reservations.blocks())
            && has_memory
        {
            Ok(())
        } else if units_fit(self.index.replaced_count()) && blocks_fit(0) && has_memory {
            // A new block counts with the largest size until destage has recorded it.
            Err(StoreError::JournalFull)
        } else {
            Err(StoreError::Full)
        }
    }

    /// Whether the largest write would have to wait for destage.
    pub(super) fn destage_makes_room(&self) -> bool {
        let waits = |need| self.check_capacity(need, Reserve::ENTRIES) == Err(StoreError::JournalFull);
        let largest = (PAGES_PER_WRITE_MAX / PAGES_PER_UNIT + 1) as u32;
        self.index.blocks_without_slot() > 0 && waits((0, 1))
            || self.index.replaced_count() > 0 && self.check_capacity((largest, 0), Reserve::ENTRIES).is_err()
    }
}
