//! The packed units of a block, and the capacity units that they share.
//!
//! A page is in the journal, in the unit's plain capacity, or in its packed pages: `Unit` has a mask for each.
//! A record names either plain or packed capacity. So destage unpacks a unit that has or needs plain capacity.
//!
//! Invariants
//! - A unit with a bit in `Unit::packed` has an extent. The extents of other units are dead.
//! - `Packed::space` has every capacity unit that a live extent or the block's record on disk names.

use xsan_formats::disk::block_record::{NO_CAPACITY, Packing, UnitRecord};
use xsan_formats::ids::{BlockKey, GroupId};
use xsan_formats::policy::Compression;
use xsan_formats::units::PAGES_PER_UNIT;

use super::{Block, Index};

/// The place of a packed unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PackedUnit {
    pub unit: u8,
    pub capacity: u32,
    pub packing: Packing,
}

impl PackedUnit {
    /// Its first page, among the pages of all capacity units.
    pub fn page(&self) -> u64 {
        u64::from(self.capacity) * PAGES_PER_UNIT as u64 + self.packing.span().start as u64
    }

    fn capacities(&self) -> std::ops::RangeInclusive<u32> {
        let spans = self.packing.span().end > PAGES_PER_UNIT;
        self.capacity..=self.capacity + u32::from(spans)
    }
}

#[derive(Debug, Default)]
pub(super) struct Packed {
    extents: Vec<PackedUnit>,
    space: Vec<u32>,
    /// Units that need no capacity of their own, less the units in `space`.
    saved: i32,
    /// A unit of `space` has no live extent.
    has_dead_unit: bool,
}

impl Packed {
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.extents.capacity() * size_of::<PackedUnit>()
            + self.space.capacity() * size_of::<u32>()
    }
}

impl Block {
    /// # Panics
    /// Panics if the unit has no packed pages.
    pub fn extent(&self, unit: u8) -> PackedUnit {
        let mut extents = self.packed.iter().flat_map(|packed| &packed.extents);
        *extents.find(|extent| extent.unit == unit).expect("a unit with packed pages has an extent")
    }

    /// The capacity units that hold packed pages.
    pub fn packed_space(&self) -> &[u32] {
        self.packed.as_ref().map_or(&[], |packed| &packed.space)
    }

    /// The capacity units that packing saves.
    pub fn saved_units(&self) -> i32 {
        self.packed.as_ref().map_or(0, |packed| packed.saved)
    }

    pub fn has_dead_space(&self) -> bool {
        self.packed.as_ref().is_some_and(|packed| packed.has_dead_unit)
    }

    /// Whether the unit's state is on disk, with all its pages either plain or packed.
    pub fn is_at_rest(&self, unit: u8) -> bool {
        let is_of_one_kind = |state: &super::Unit| {
            state.journalled == 0 && (state.packed == 0 || state.capacity == NO_CAPACITY)
        };
        self.changed >> unit & 1 == 0 && self.unit(unit).is_some_and(is_of_one_kind)
    }

    /// Limits the age of the units. It would wrap around while the block waits for room, and make cold units warm.
    pub fn keep_cold(&mut self, period: u8, age_max: u8) {
        for unit in &mut self.units {
            unit.written = period.wrapping_sub(period.wrapping_sub(unit.written).min(age_max));
        }
    }

    /// Gives these units an age, unless they have changed since their last destage.
    pub fn set_age(&mut self, units: u64, period: u8, age: u8) {
        let (mut mask, chosen) = (self.mask, units & !self.changed);
        for unit in &mut self.units {
            if chosen >> mask.trailing_zeros() & 1 == 1 {
                unit.written = period.wrapping_sub(age);
            }
            mask &= mask - 1;
        }
    }

    fn live_extents(&self) -> impl Iterator<Item = &PackedUnit> {
        let extents = self.packed.iter().flat_map(|packed| &packed.extents);
        extents.filter(|extent| self.unit(extent.unit).is_some_and(|unit| unit.packed != 0))
    }

    /// Returns the size of the packed space if a quarter of it can be freed, or if it has a weaker codec.
    pub fn worth_repacking(&self, codec: Compression) -> Option<usize> {
        // The next destage frees that space anyway. A repacking would leave new dead space, and so never end.
        if self.has_dead_space() {
            return None;
        }
        let pages: usize = self.live_extents().map(|extent| usize::from(extent.packing.pages)).sum();
        let space = self.packed_space().len();
        let is_weaker = self.live_extents().any(|extent| extent.packing.codec < codec);
        (space > 0 && (is_weaker || 4 * pages.div_ceil(PAGES_PER_UNIT) <= 3 * space)).then_some(space)
    }

    /// The units of the packed space that a record with these packed units does not name.
    pub fn space_without(&self, is_named: impl Fn(&PackedUnit) -> bool) -> Vec<u32> {
        let named = Vec::from_iter(
            self.live_extents().filter(|extent| is_named(extent)).flat_map(PackedUnit::capacities),
        );
        self.packed_space().iter().copied().filter(|unit| !named.contains(unit)).collect()
    }

    fn set_extent(&mut self, extent: PackedUnit) {
        let extents = &mut self.packed.get_or_insert_default().extents;
        extents.retain(|other| other.unit != extent.unit);
        extents.push(extent);
    }

    /// Gives a unit the state of its record, without the checksums.
    pub(super) fn set_recovered(&mut self, unit: u8, stored: &UnitRecord) {
        let version = self.recover_label(unit, stored);
        let state = self.unit_or_new(unit);
        state.set_version(version);
        if stored.packing.pages == 0 {
            (state.capacity, state.present, state.packed) = (stored.capacity, stored.present, 0);
            state.tried = stored.packing.codec;
        } else {
            (state.capacity, state.present, state.packed) = (NO_CAPACITY, 0, stored.present);
            state.tried = Compression::None;
            self.set_extent(PackedUnit { unit, capacity: stored.capacity, packing: stored.packing });
        }
        if self.unit(unit).is_some_and(|state| state.is_empty() && state.capacity == NO_CAPACITY) {
            self.remove_unit(unit);
        }
    }
}

impl Index {
    /// Capacity units that packing saves in the whole store.
    pub fn saved_units(&self) -> u64 {
        self.saved_units.max(0) as u64
    }

    /// Must follow each change of a block that has packed units.
    pub(super) fn count_packed(&mut self, id: u32) {
        let block = self.block(id);
        let Some(before) = &block.packed else { return };
        let live: Vec<PackedUnit> = block.live_extents().copied().collect();
        let alone = block.units.iter().filter(|unit| unit.packed != 0 && !unit.uses_capacity()).count();
        let (saved, has_dead_unit) =
            (alone as i32 - before.space.len() as i32, !block.space_without(|_| true).is_empty());
        self.saved_units += i64::from(saved - before.saved);
        let block = self.block_mut(id);
        let space = block.packed.take().expect("it was found above").space;
        block.packed =
            (!space.is_empty()).then(|| Box::new(Packed { extents: live, space, saved, has_dead_unit }));
    }

    /// Derives the packed space of a block from its recovered units.
    pub fn recover_packed_space(&mut self, id: u32) {
        if self.block(id).packed.is_none() {
            return;
        }
        let mut space = Vec::from_iter(self.block(id).live_extents().flat_map(PackedUnit::capacities));
        space.sort_unstable();
        space.dedup();
        self.add_space(id, space);
    }

    fn add_space(&mut self, id: u32, space: Vec<u32>) {
        self.change_usage(self.block(id).group, space.len() as i32, 0);
        if let Some(packed) = &mut self.block_mut(id).packed {
            packed.space.extend(space);
        }
        self.count_packed(id);
        self.count_memory(id);
    }

    /// Removes units from the packed space. No stable record names them.
    pub(super) fn drop_space(&mut self, id: u32, units: &[u32]) {
        self.change_usage(self.block(id).group, -(units.len() as i32), 0);
        if let Some(packed) = &mut self.block_mut(id).packed {
            packed.space.retain(|unit| !units.contains(unit));
        }
        self.count_packed(id);
    }

    /// Lets units use their packed pages in `space`, and notes the units that `codec` could not shrink.
    ///
    /// The next destage of the block records that, and frees the old capacity. `position` is the end of the journal.
    pub fn pack(
        &mut self,
        id: u32,
        extents: &[PackedUnit],
        space: Vec<u32>,
        (codec, plain): (Compression, &[u8]),
        position: u64,
    ) {
        let block = self.block_mut(id);
        assert!(!block.in_cycle);
        let mut replaced = Vec::new();
        for extent in extents {
            let unit = block.unit_or_new(extent.unit);
            let pages = if extent.packing.is_interleaved() {
                unit.interleaved_pages()
            } else {
                unit.packed | unit.present
            };
            (unit.packed, unit.present, unit.tried) = (pages, 0, Compression::None);
            replaced.extend(
                Some(std::mem::replace(&mut unit.capacity, NO_CAPACITY)).filter(|old| *old != NO_CAPACITY),
            );
            block.set_extent(*extent);
            block.changed |= 1 << extent.unit;
        }
        for unit in plain {
            block.unit_or_new(*unit).tried = codec;
            block.changed |= 1 << unit;
        }
        let group = block.group;
        self.change_usage(group, -(replaced.len() as i32), 0);
        self.add_space(id, space);
        if !replaced.is_empty() {
            self.replaced_count += replaced.len() as u32;
            self.replaced_units.entry(id).or_default().extend(replaced);
        }
        self.newest.entry(group).or_default().packings += 1;
        self.note_emptied(id);
        self.dirty_from(id, position);
    }

    /// For an injected bug: takes the replaced units of a block before its record is stable.
    pub fn take_replaced(&mut self, id: u32) -> Vec<u32> {
        let units = self.replaced_units.remove(&id).unwrap_or_default();
        self.replaced_count -= units.len() as u32;
        self.note_emptied(id);
        units
    }

    /// Returns the plain capacity of a packed unit, from `allocate` if it has none. The next destage unpacks the unit.
    pub fn make_plain(
        &mut self,
        group: GroupId,
        key: BlockKey,
        number: u8,
        position: u64,
        allocate: impl FnOnce() -> Option<u32>,
    ) -> Option<u32> {
        let id = self.id_of(group, key)?;
        let block = self.block_mut(id);
        let unit = block.unit_or_new(number);
        let (was_promised, was_counted) = (unit.needs_capacity(), unit.uses_capacity());
        if unit.capacity == NO_CAPACITY {
            unit.capacity = allocate()?;
        }
        let capacity = unit.capacity;
        block.changed |= 1 << number;
        self.promised_units -= u32::from(was_promised);
        self.change_usage(group, i32::from(!was_counted), 0);
        self.count_packed(id);
        self.dirty_from(id, position);
        Some(capacity)
    }

    /// These pages were written to the plain capacity of their units. Pages that have changed meanwhile are left out.
    pub fn on_pages_unpacked(&mut self, group: GroupId, key: BlockKey, pages: &[u16]) {
        let Some(id) = self.id_of(group, key).filter(|_| !pages.is_empty()) else { return };
        for page in pages {
            let page = usize::from(*page);
            self.block_mut(id).on_unpacked((page / PAGES_PER_UNIT) as u8, 1 << (page % PAGES_PER_UNIT));
        }
        self.count_packed(id);
        self.note_emptied(id);
    }
}

#[cfg(any(test, feature = "testing"))]
impl Block {
    pub(super) fn check_packed(&self) {
        let packed_count = self.units.iter().filter(|unit| unit.packed != 0).count();
        assert!(self.live_extents().count() == packed_count, "each packed unit has one extent");
        let Some(packed) = &self.packed else { return };
        let mut named = self.live_extents().flat_map(PackedUnit::capacities);
        assert!(named.all(|unit| packed.space.contains(&unit)), "an extent lies in the block's packed space");
        let alone = self.units.iter().filter(|unit| unit.packed != 0 && !unit.uses_capacity()).count();
        assert!(packed.saved == alone as i32 - packed.space.len() as i32, "a block counts its saved units");
        let has_dead_unit = !self.space_without(|_| true).is_empty();
        assert!(packed.has_dead_unit == has_dead_unit, "a block knows its dead space");
    }
}
