//! Index: the location and the checksum of each page of each block, and the version of each unit.
//!
//! The index holds applied entries, which are acknowledged, and applied pushes.
//! `engine` updates it at runtime and `recover` during replay. `destage` writes it to block records.
//! The index knows no device and no queue.
//!
//! # Invariants
//!
//! - `Unit::journalled` marks exactly the pages of the unit that are in `Block::pages`.
//! - A journalled page is read from the journal, whatever `present` says.
//! - `dirty` has exactly the blocks with changes that are in no record and in no running destage cycle.
//! - `dirty` orders blocks by the position of their oldest change. The journal is kept from there on.
//! - An empty unit stays in the index while the record on disk may still name its capacity.
//! - `usage` has the units and blocks of every group.
//! - `emptied` has the blocks with capacity that no read uses any more.
//! - `Block::changed` marks the units whose state is in no record, in no change and in no running cycle.
//! - `logged` has the blocks with changes in the change log that their whole records lack.
//! - `replaced_units` has the capacity units that placed or packed data replaced, until no record names them any more.
//!
//! Memory: 24 bytes for each unit, 16 for each stub or fragment, and about 280 for each block.
//! The checksums of a unit take 64 bytes while they are in memory.
//! A journalled page takes 16 bytes, or up to 32 while its list grows.

mod apply;
mod block;
mod checksums;
mod destage;
#[cfg(any(test, feature = "testing"))]
mod invariants;
mod labels;
mod packed;
mod recover;
mod state;

use crate::hash::DeterministicMap;
use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::disk::block_record::NO_CAPACITY;
use xsan_formats::disk::changes::change_bytes;
use xsan_formats::ids::{BlockIndex, BlockKey, GroupId, Layer, Lineage, Version};
use xsan_formats::policy::Compression;
use xsan_formats::units::{PAGES_PER_UNIT, PageRange, UNITS_PER_BLOCK};

use super::reserve::SpaceNeeded;
pub use apply::Change;
pub use block::{Block, JournalPage, Unit, unit_bits, version_after};
pub use destage::Snapshot;
pub use packed::PackedUnit;
pub use state::bits;

/// Marks a block that has no slot.
pub const NO_SLOT: u32 = u32::MAX;
/// Marks a small block, whose state is only in the change log.
pub const IN_LOG: u32 = u32::MAX - 1;
/// Value of `dirty_since` and `logged_since` for a block without such changes.
const CLEAN: u64 = u64::MAX;

/// Location of a page's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    Zero,
    /// The unit is a stub, and the keepers have the page.
    Cold,
    /// The page is in capacity, and its checksum is not in memory.
    Unloaded,
    Journal {
        position: u64,
        checksum: u32,
    },
    /// `page` numbers the pages of all capacity units.
    Capacity {
        page: u64,
        checksum: u32,
    },
    /// The whole unit is compressed into `pages` pages, from `page` on.
    Packed {
        page: u64,
        pages: u8,
        codec: Compression,
        checksum: u32,
    },
}

impl Place {
    pub const fn checksum(self) -> Option<u32> {
        match self {
            Self::Zero | Self::Cold | Self::Unloaded => None,
            Self::Journal { checksum, .. }
            | Self::Capacity { checksum, .. }
            | Self::Packed { checksum, .. } => Some(checksum),
        }
    }
}

/// Capacity that one group uses in the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupUsage {
    /// Units that have capacity, or will get it at the next destage.
    pub units: u32,
    /// Number of blocks, excluding small blocks.
    pub blocks: u32,
    /// The bytes of its small blocks in the change log.
    pub small_bytes: u32,
}

/// Journal positions of the newest applied entry and of the newest applied push.
#[derive(Clone, Copy, Debug, Default)]
struct NewestPositions {
    entry: u64,
    push: u64,
    /// Number of times that units of the group were packed or unpacked.
    packings: u64,
}

/// The block of one layer.
#[derive(Debug)]
struct LayerBlock {
    layer: Layer,
    id: u32,
    /// A bit for each unit that the block has or had. So a read visits only the blocks that may have its units.
    units: u64,
}

#[derive(Debug, Default)]
pub struct Index {
    blocks: Vec<Option<Block>>,
    free_ids: Vec<u32>,
    by_key: DeterministicMap<(GroupId, BlockKey), u32>,
    ordered: BTreeSet<(GroupId, BlockKey)>,
    /// The layers above layer 0 that have a block here, in order.
    layers: DeterministicMap<(GroupId, Lineage, BlockIndex), Vec<LayerBlock>>,
    cache: checksums::Cache,
    /// Units that were placed since destage last reset this number.
    pub placed_units: u32,
    /// The store is being opened. `ordered` is built at the end, which is faster and takes less memory.
    is_loading: bool,
    /// Journal positions of the pages that the last `apply` replaced.
    pub replaced: Vec<u64>,
    /// Changes of the number of units with data, until `Store::take_growth`. `None`: they are not recorded.
    pub growth: Option<Vec<(GroupId, BlockKey, i32)>>,
    dirty: BTreeSet<(u64, u32)>,
    logged: BTreeSet<(u64, u32)>,
    /// Number of units that get capacity at their next destage.
    promised_units: u32,
    /// Number of blocks that have no slot yet.
    blocks_without_slot: u32,
    /// Bytes of the newest states of all small blocks in the change log.
    small_bytes: u64,
    journalled: u64,
    /// Capacity use of every group that has blocks here.
    usage: BTreeMap<GroupId, GroupUsage>,
    usage_changes: u64,
    /// Sum of the units in `usage`.
    used_units: u32,
    /// Blocks with capacity that their next destage frees.
    emptied: BTreeSet<u32>,
    /// Capacity units of each block that placed data replaced since its last destage.
    replaced_units: DeterministicMap<u32, Vec<u32>>,
    /// Number of replaced units that are not free yet.
    replaced_count: u32,
    /// Sum of `Block::saved_units`.
    saved_units: i64,
    /// Only during replay: the units of placed data that no record on disk names yet.
    unrecorded: Option<BTreeSet<u32>>,
    /// Newest applied positions of each group.
    /// A new block starts with these positions, so replay skips older changes to it.
    newest: DeterministicMap<GroupId, NewestPositions>,
}

impl Index {
    pub fn promised_units(&self) -> u32 {
        self.promised_units
    }

    pub fn blocks_without_slot(&self) -> u32 {
        self.blocks_without_slot
    }

    /// Bytes of the newest states of all small blocks in the change log.
    pub fn small_bytes(&self) -> u64 {
        self.small_bytes
    }

    pub fn journalled_pages(&self) -> u64 {
        self.journalled
    }

    pub fn block_count(&self) -> usize {
        self.ordered.len()
    }

    /// Capacity use of every group that has blocks here.
    pub fn usage(&self) -> &BTreeMap<GroupId, GroupUsage> {
        &self.usage
    }

    /// Number of units that have capacity, or will get it at the next destage.
    ///
    /// Capacity for entries that are not applied yet does not count, nor does replaced capacity.
    pub fn used_units(&self) -> u32 {
        self.used_units
    }

    /// Number of units that placed data replaced, and that the next destage frees.
    pub fn replaced_count(&self) -> u32 {
        self.replaced_count
    }

    /// Grows with every change of `usage`.
    pub fn usage_changes(&self) -> u64 {
        self.usage_changes
    }

    /// Numbers that change with the content of the group, and with the space that it takes.
    pub fn stamp(&self, group: GroupId) -> [u64; 3] {
        self.newest.get(&group).map_or([0; 3], |newest| [newest.entry, newest.push, newest.packings])
    }

    fn change_usage(&mut self, group: GroupId, units: i32, blocks: i32) {
        if units == 0 && blocks == 0 {
            return;
        }
        let usage = self.usage.entry(group).or_default();
        usage.units = usage.units.checked_add_signed(units).expect("each unit is counted once");
        self.used_units = self.used_units.checked_add_signed(units).expect("the sum counts the same units");
        usage.blocks = usage.blocks.checked_add_signed(blocks).expect("each block is counted once");
        if *usage == GroupUsage::default() {
            self.usage.remove(&group);
        }
        self.usage_changes += 1;
    }

    pub fn get(&self, group: GroupId, key: BlockKey) -> Option<&Block> {
        self.by_key.get(&(group, key)).map(|id| self.block(*id))
    }

    /// The layers above layer 0 that have a block with this index, in order. Each has a bit for each unit it may have.
    pub fn layers(
        &self,
        group: GroupId,
        lineage: Lineage,
        index: BlockIndex,
    ) -> impl Iterator<Item = (Layer, u64)> {
        let layers = self.layers.get(&(group, lineage, index)).map_or(&[][..], Vec::as_slice);
        debug_assert!(layers.iter().all(|block| self.block(block.id).entries() & !block.units == 0));
        layers.iter().map(|block| (block.layer, block.units))
    }

    /// Those layers of a `chain` whose block may have one of these units. Both lists have the newest first.
    ///
    /// Thousands of clones may have the block, so the effort depends on the chain.
    pub fn layers_with(
        &self,
        group: GroupId,
        key: BlockKey,
        units: u64,
        chain: &mut dyn Iterator<Item = Layer>,
    ) -> Vec<Layer> {
        let mut rest = self.layers.get(&(group, key.lineage, key.index)).map_or(&[][..], Vec::as_slice);
        let mut found = Vec::new();
        while let Some(last) = rest.last()
            && let Some(layer) = Iterator::find(&mut &mut *chain, |layer| *layer <= last.layer)
        {
            let (below, others) = rest.split_at(rest.partition_point(|block| block.layer < layer));
            found.extend((others[0].layer == layer && others[0].units & units != 0).then_some(layer));
            rest = below;
        }
        found
    }

    /// Keys of the blocks of one layer, in order.
    pub fn keys_of_layer(
        &self,
        group: GroupId,
        (lineage, layer): (Lineage, Layer),
        after: Option<BlockIndex>,
    ) -> impl Iterator<Item = BlockKey> {
        let name = |index| (group, BlockKey { lineage, layer, index });
        let keys = self.ordered.range(name(after.unwrap_or_default())..=name(BlockIndex(u32::MAX)));
        keys.map(|(_, key)| *key).filter(move |key| Some(key.index) > after)
    }

    /// Must follow each change that gives a block a unit for the first time.
    fn note_units(&mut self, id: u32) {
        let (&Block { group, key, .. }, mask) = (self.block(id), self.block(id).entries());
        if key.layer != Layer(0) {
            let layers =
                self.layers.get_mut(&(group, key.lineage, key.index)).expect("`create` has listed it");
            let place = layers.partition_point(|block| block.layer < key.layer);
            layers[place].units |= mask;
        }
    }

    /// Removes the name of a block that no longer exists.
    fn forget(&mut self, group: GroupId, key: BlockKey) {
        self.by_key.remove(&(group, key));
        self.ordered.remove(&(group, key));
        let Some(layers) = self.layers.get_mut(&(group, key.lineage, key.index)) else { return };
        layers.retain(|block| block.layer != key.layer);
        if layers.is_empty() {
            self.layers.remove(&(group, key.lineage, key.index));
        }
    }

    pub fn id_of(&self, group: GroupId, key: BlockKey) -> Option<u32> {
        self.by_key.get(&(group, key)).copied()
    }

    /// All numbers of blocks are lower.
    pub fn id_end(&self) -> usize {
        self.blocks.len()
    }

    pub fn try_block(&self, id: u32) -> Option<&Block> {
        self.blocks.get(id as usize)?.as_ref()
    }

    pub fn block(&self, id: u32) -> &Block {
        self.blocks[id as usize].as_ref().expect("ids in the index belong to existing blocks")
    }

    pub fn block_mut(&mut self, id: u32) -> &mut Block {
        self.blocks[id as usize].as_mut().expect("ids in the index belong to existing blocks")
    }

    /// Keys of the group's blocks after `after`, in order.
    pub fn keys_after(&self, group: GroupId, after: Option<BlockKey>) -> impl Iterator<Item = BlockKey> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let start = after.map_or(Included((group, BlockKey::default())), |key| Excluded((group, key)));
        self.ordered.range((start, Unbounded)).take_while(move |(of, _)| *of == group).map(|(_, key)| *key)
    }

    /// The versions of the content in this store. `Block::named_version` also knows stubs and fragments.
    pub fn versions(&self, group: GroupId, key: BlockKey) -> [Version; UNITS_PER_BLOCK] {
        let mut versions = [Version::ZERO; UNITS_PER_BLOCK];
        for (unit, state) in self.get(group, key).into_iter().flat_map(Block::units) {
            versions[usize::from(unit)] = state.version();
        }
        versions
    }

    /// Calls `each` with the location of every page of `pages`, in order.
    pub fn places(&self, group: GroupId, key: BlockKey, pages: PageRange, mut each: impl FnMut(u16, Place)) {
        let Some(block) = self.get(group, key) else {
            pages.pages().for_each(|page| each(page, Place::Zero));
            return;
        };
        let mut journalled = block.pages[block.pages_of(pages)].iter().peekable();
        let mut current = (u8::MAX, None, None);
        block.checksums.on_read();
        for page in pages.pages() {
            if let Some(found) = journalled.next_if(|found| found.page == page) {
                each(page, Place::Journal { position: found.position, checksum: found.checksum });
                continue;
            }
            let unit = (page as usize / PAGES_PER_UNIT) as u8;
            if current.0 != unit {
                current = (unit, block.unit(unit), block.checksums(unit));
            }
            let within = page as usize % PAGES_PER_UNIT;
            let place = match (current.1, current.2) {
                (Some(unit), Some(checksums)) if unit.present & (1 << within) != 0 => Place::Capacity {
                    page: u64::from(unit.capacity) * PAGES_PER_UNIT as u64 + within as u64,
                    checksum: checksums[within],
                },
                (Some(state), Some(checksums)) if state.packed & (1 << within) != 0 => {
                    let extent = block.extent(unit);
                    let (pages, codec) = (extent.packing.pages, extent.packing.codec);
                    let (page, checksum) = (extent.page(), checksums[within]);
                    match extent.packing.is_interleaved() {
                        true => {
                            Place::Capacity { page: page + extent.packing.place_of(within) as u64, checksum }
                        }
                        false => Place::Packed { page, pages, codec, checksum },
                    }
                }
                (Some(state), None) if (state.present | state.packed) & (1 << within) != 0 => Place::Unloaded,
                _ if block.stub(unit).is_some_and(|stub| stub.present() >> within & 1 == 1) => Place::Cold,
                _ => Place::Zero,
            };
            each(page, place);
        }
    }

    pub fn place(&self, group: GroupId, key: BlockKey, page: u16) -> Place {
        let mut place = Place::Zero;
        self.places(group, key, PageRange::new(page, 1), |_, found| place = found);
        place
    }

    /// Capacity units and blocks that a write of these pages must newly allocate.
    pub fn space_needed(&self, group: GroupId, key: BlockKey, pages: PageRange) -> SpaceNeeded {
        let block = self.get(group, key);
        let has = |unit: u8| {
            block
                .and_then(|block| block.unit(unit))
                .is_some_and(|unit| unit.capacity != NO_CAPACITY || unit.journalled != 0)
        };
        let units = pages.units().filter(|unit| !has(*unit)).fold(0, |units, unit| units | 1 << unit);
        SpaceNeeded { units, block: block.is_none() }
    }

    /// Must follow each change of the capacity that a block no longer uses.
    fn note_emptied(&mut self, id: u32) {
        let block = self.block(id);
        if block.emptied_units > 0 || block.has_dead_space() || self.replaced_units.contains_key(&id) {
            self.emptied.insert(id);
        } else {
            self.emptied.remove(&id);
        }
    }

    /// Keeps the journal from `position` on for the block.
    ///
    /// The position may be older than the block's oldest change so far.
    /// A push is applied at once, but an older entry only when it is acknowledged.
    fn dirty_from(&mut self, id: u32, position: u64) {
        let block = self.blocks[id as usize].as_mut().expect("ids in the index belong to existing blocks");
        let since = block.dirty_since.min(position);
        let before = std::mem::replace(&mut block.dirty_since, since);
        if since < before {
            self.dirty.remove(&(before, id));
            self.dirty.insert((since, id));
        }
    }

    fn create(&mut self, group: GroupId, key: BlockKey, seen: NewestPositions) -> u32 {
        let block = Block {
            group,
            key,
            mask: 0,
            units: Vec::new(),
            checksums: Default::default(),
            pages: Vec::new(),
            packed: None,
            labels: None,
            slot: NO_SLOT,
            in_cycle: false,
            changed: 0,
            logged_since: CLEAN,
            dirty_since: CLEAN,
            entry_position: seen.entry,
            push_position: seen.push,
            skip_until_ns: 0,
            damaged_cycles: 0,
            emptied_units: 0,
            small_units: 0,
            stale_until: 0,
        };
        let id = self.free_ids.pop().unwrap_or_else(|| {
            self.blocks.push(None);
            (self.blocks.len() - 1) as u32
        });
        self.blocks[id as usize] = Some(block);
        self.blocks_without_slot += 1;
        self.change_usage(group, 0, 1);
        assert!(self.by_key.insert((group, key), id).is_none());
        assert!(self.is_loading || self.ordered.insert((group, key)));
        if key.layer != Layer(0) {
            let layers = self.layers.entry((group, key.lineage, key.index)).or_default();
            let place = layers.partition_point(|block| block.layer < key.layer);
            layers.insert(place, LayerBlock { layer: key.layer, id, units: 0 });
        }
        id
    }

    /// Removes a block that holds no data, neither in memory nor on disk.
    fn maybe_remove(&mut self, id: u32) {
        let block = self.block(id);
        if block.in_cycle || block.slot != NO_SLOT || block.entries() != 0 {
            return;
        }
        assert!(block.pages.is_empty() && block.packed.is_none() && !self.replaced_units.contains_key(&id));
        assert!(block.logged_since == CLEAN, "the slot is free only after its whole record is written");
        let (group, key, dirty_since) = (block.group, block.key, block.dirty_since);
        self.cache.on_removed(self.blocks[id as usize].as_ref().expect("it was found above"));
        self.dirty.remove(&(dirty_since, id));
        self.forget(group, key);
        self.change_usage(group, 0, -1);
        self.blocks_without_slot -= 1;
        self.blocks[id as usize] = None;
        self.free_ids.push(id);
    }

    /// Notes that the block is small, with this many units in the change log.
    fn set_small(&mut self, id: u32, units: u32) {
        let block = self.blocks[id as usize].as_mut().expect("ids in the index belong to existing blocks");
        let (group, was_small, before) = (block.group, block.slot == IN_LOG, block.small_units);
        (block.slot, block.small_units) = (IN_LOG, units as u8);
        let before = if was_small { change_bytes(before.into()) } else { 0 };
        self.change_small_bytes(group, change_bytes(units) as i32 - before as i32);
        self.change_usage(group, 0, -i32::from(!was_small));
    }

    /// The group must keep a block, so that its entry in `usage` stays.
    fn change_small_bytes(&mut self, group: GroupId, bytes: i32) {
        let usage = self.usage.get_mut(&group).expect("the group has a block");
        usage.small_bytes = usage.small_bytes.checked_add_signed(bytes).expect("each block is counted once");
        self.small_bytes =
            self.small_bytes.checked_add_signed(bytes.into()).expect("the sum counts the same");
        self.usage_changes += u64::from(bytes != 0);
    }

    /// Gives a small block another slot, or none.
    fn end_small(&mut self, id: u32, slot: u32) {
        let block = self.blocks[id as usize].as_mut().expect("ids in the index belong to existing blocks");
        assert!(block.slot == IN_LOG);
        let (group, units) = (block.group, block.small_units);
        block.slot = slot;
        self.change_usage(group, 0, 1);
        self.change_small_bytes(group, -(change_bytes(units.into()) as i32));
    }

    /// The numbers of all blocks, in the order of their creation.
    pub fn ids(&self) -> impl Iterator<Item = u32> {
        (0..).zip(&self.blocks).filter(|(_, block)| block.is_some()).map(|(id, _)| id)
    }
}
