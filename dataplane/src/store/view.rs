//! Answers the questions of `replication` about a store's content and room. Changes nothing.

use xsan_formats::cold::{FragmentGroup, Stub};
use xsan_formats::ids::{BlockIndex, BlockKey, GroupId, Layer, Lineage, MapVersion, Version};
use xsan_formats::map::bytes_for_moves;
use xsan_formats::policy::Compression;
use xsan_formats::units::{PAGES_PER_UNIT, PageRange, UNITS_PER_BLOCK};
use xsan_formats::wire::replication::block_digest;

use super::engine::Store;
use super::index::{Block, Place};
use super::room::Reserve;
use super::{CopyReserve, StoreError, StoreView};

impl StoreView for Store {
    fn unit_version(&self, group: GroupId, key: BlockKey, unit: u8) -> Version {
        self.index.get(group, key).map_or(Version::ZERO, |block| block.named_version(unit))
    }

    fn unit_versions(&self, group: GroupId, key: BlockKey) -> [Version; UNITS_PER_BLOCK] {
        let versions = |block: &Block| std::array::from_fn(|unit| block.named_version(unit as u8));
        self.index.get(group, key).map_or([Version::ZERO; UNITS_PER_BLOCK], versions)
    }

    fn stub(&self, group: GroupId, key: BlockKey, unit: u8) -> Option<Stub> {
        self.index.get(group, key)?.stub(unit)
    }

    fn fragment(&self, group: GroupId, key: BlockKey, unit: u8) -> Option<(Version, PageRange)> {
        self.index.get(group, key)?.fragment(unit)
    }

    fn last_push(&self, group: GroupId, key: BlockKey) -> u64 {
        self.index.get(group, key).map_or(0, Block::push_position)
    }

    fn fragment_groups(&self) -> Vec<GroupId> {
        self.index.usage().keys().copied().filter(|group| FragmentGroup::of(*group).is_some()).collect()
    }

    fn knows_departure(&self, map: MapVersion) -> bool {
        self.last_departure() >= map
    }

    fn fill_percent(&self) -> u32 {
        (self.bytes_of(self.index.used_units(), 0) * 100 / self.open_bytes().max(1)) as u32
    }

    fn layers(&self, group: GroupId, lineage: Lineage, index: BlockIndex) -> Vec<Layer> {
        self.index.layers(group, lineage, index).map(|(layer, _)| layer).collect()
    }

    fn layers_with(
        &self,
        group: GroupId,
        key: BlockKey,
        pages: PageRange,
        chain: &mut dyn Iterator<Item = Layer>,
    ) -> Vec<Layer> {
        self.index.layers_with(group, key, pages.units().fold(0, |all, unit| all | 1 << unit), chain)
    }

    fn blocks_of_layer(
        &self,
        group: GroupId,
        layer: (Lineage, Layer),
        after: Option<BlockIndex>,
        max: usize,
    ) -> Vec<BlockKey> {
        let has_data = |key: &BlockKey| self.unit_versions(group, *key) != [Version::ZERO; UNITS_PER_BLOCK];
        self.index.keys_of_layer(group, layer, after).filter(has_data).take(max).collect()
    }

    fn blocks_after(&self, group: GroupId, after: Option<BlockKey>, max: usize) -> Vec<(BlockKey, u64)> {
        let keys = self.index.keys_after(group, after);
        let digests = keys.map(|key| (key, block_digest(&self.unit_versions(group, key))));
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
        self.flushes.write_through().journal
    }

    fn is_full(&self) -> bool {
        !self.failed && self.check_capacity((1, 1), Reserve::ENTRIES) == Err(StoreError::Full)
    }

    fn awaits_room(&self) -> bool {
        let has_changes =
            self.index.blocks_without_slot() + self.reservations.blocks() + self.index.replaced_count() > 0;
        has_changes && self.check_capacity((1, 1), Reserve::ENTRIES) == Err(StoreError::JournalFull)
    }

    fn has_spare_unit(&self, reserve: CopyReserve) -> bool {
        self.failed || self.check_copy((1, 0), reserve).is_ok()
    }

    fn interleaves(&self, key: BlockKey) -> bool {
        self.policies.interleaves(key)
    }

    fn admit_write(&self, group: GroupId, key: BlockKey, pages: PageRange) -> Result<(), StoreError> {
        if self.failed {
            return Err(StoreError::Failed);
        }
        self.check_journal(usize::from(pages.count), 8)?;
        if self.exceeds_share(key) {
            return Err(StoreError::JournalFull);
        }
        self.check_capacity(self.index.space_needed(group, key, pages).counts(), Reserve::ENTRIES)
    }

    fn wants_room(&self, group: GroupId, key: BlockKey, pages: PageRange) -> bool {
        self.policies.may_be_packed(key.lineage)
            || !self.index.space_needed(group, key, pages).is_none()
            || self.may_grow_elsewhere(group, key, pages)
    }

    fn may_grow_elsewhere(&self, group: GroupId, key: BlockKey, pages: PageRange) -> bool {
        // Each store packs by itself. So a unit that is plain here may need fresh capacity at another member.
        let may_be_interleaved = |unit| {
            let state = self.index.get(group, key).and_then(|block| block.unit(unit));
            // A trim may have completed a unit that is still interleaved.
            state.is_some_and(|state| {
                state.version().is_partial() || state.present | state.journalled != u16::MAX
            })
        };
        self.policies.interleaves(key)
            && pages.units().any(may_be_interleaved)
            && self.index.space_needed(group, key, pages).is_none()
    }

    fn has_room(&self, group: GroupId, key: BlockKey, pages: PageRange) -> bool {
        self.check_capacity(self.index.space_needed(group, key, pages).counts(), Reserve::ENTRIES).is_ok()
    }

    fn is_below(&self, percent: u8) -> bool {
        let units = self.index.used_units() + self.reservations.units();
        let used = self.used_bytes(units, self.reservations.blocks());
        used <= bytes_for_moves(self.open_bytes(), percent)
    }

    fn lacks_spare_journal(&self, pages: usize) -> bool {
        self.check_journal(pages, 4).is_err()
    }

    fn lacks_spare_slot(&self, group: GroupId, key: BlockKey, percent: u8) -> bool {
        let of_slots = self.used_bytes(0, self.reservations.blocks() + 1);
        let of_units = self.bytes_of(self.index.used_units(), 0);
        of_slots > bytes_for_moves(self.open_bytes(), percent).max(of_units)
            && self.index.get(group, key).is_none()
    }

    fn admit_copies(&self, reserve: CopyReserve) -> Result<(), StoreError> {
        if self.failed { Ok(()) } else { self.check_copy((1, 1), reserve) }
    }

    fn admit_copy(
        &self,
        group: GroupId,
        key: BlockKey,
        unit: u8,
        reserve: CopyReserve,
    ) -> Result<(), StoreError> {
        let block = self.index.get(group, key);
        if FragmentGroup::of(group).is_some() {
            return self.check_copy((1, block.is_none().into()), reserve);
        }
        // A replica that returns must be able to catch up with the units that it has.
        let is_packed = block.and_then(|block| block.unit(unit)).is_some_and(|unit| unit.packed != 0);
        let reserve =
            if is_packed && !matches!(reserve, CopyReserve::Limit(_)) { CopyReserve::Least } else { reserve };
        self.check_copy(self.index.space_needed(group, key, PageRange::of_unit(unit)).counts(), reserve)
    }

    fn packs(&self, lineage: Lineage) -> bool {
        self.policies.compression(lineage) != Compression::None
    }

    fn may_be_packed(&self, lineage: Lineage) -> bool {
        self.policies.may_be_packed(lineage)
    }

    fn is_packed(&self, group: GroupId, key: BlockKey) -> bool {
        self.index.get(group, key).is_some_and(|block| !block.packed_space().is_empty())
    }

    fn is_packing_behind(&self) -> bool {
        self.packer.needs_ticks() && self.is_extended() && self.packer.backlog() >= self.backlog_max()
    }
}
