//! Interleaving: the partial units of a closed layer share capacity units, so a snapshot costs about what was written.
//!
//! Each unit is rotated by some pages, until its pages fall on free ones of a capacity unit.
//! So the place of a page depends on no other page, and reads and repairs treat it like a plain one.
//!
//! This file chooses the blocks and the places. `pack` carries the work out, with the same steps as for compression.
//! A write or merge gives a unit plain capacity again (`destage::unpack`). `arrivals` has merged units interleaved at once.
//!
//! Rejected: storing the pages one after another. The record has no room for their mask, which trims change.

use std::collections::BTreeSet;

use xsan_formats::disk::block_record::Packing;
use xsan_formats::ids::{BlockKey, Layer, Lineage, Version};
use xsan_formats::map::ClusterMap;
use xsan_formats::units::PAGES_PER_UNIT;

use super::engine::Store;
use super::index::{Block, Unit};

/// A unit with more pages stays plain.
const PAGES_MAX: u32 = 12;
/// With more new snapshots, the next sweep examines all blocks.
const NEW_LAYERS_MAX: usize = 4096;
/// Layers whose blocks one turn marks.
const LAYERS_MARKED: usize = 4;

/// Whether a unit with this version is interleaved in a closed layer. That is the same for all replicas.
pub fn is_sparse(version: Version) -> bool {
    version.is_partial() && version.pages().count_ones() <= PAGES_MAX
}

/// Whether the merge of two units of closed layers takes no more capacity than they do.
pub fn merges_without_growth(upper: Version, lower: Version) -> bool {
    // More than half a unit rarely finds a partner.
    let whole = PAGES_PER_UNIT as u32;
    let cost = |pages: u16| Some(pages.count_ones()).filter(|count| 2 * count <= whole).unwrap_or(whole);
    cost(upper.pages() | lower.pages()) <= cost(upper.pages()) + cost(lower.pages())
}

impl Unit {
    /// The pages that take room when the unit is interleaved. A copied unit also has zeroes for its absent pages.
    pub(super) fn interleaved_pages(&self) -> u16 {
        if is_sparse(self.version()) { (self.present | self.packed) & self.version().pages() } else { 0 }
    }
}

/// The places of some units in at most `max` capacity units.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The taken pages of each capacity unit.
    taken: Vec<u16>,
    /// Each unit that has found a place, with the index of its capacity unit.
    pub places: Vec<(u8, usize, Packing)>,
}

impl Plan {
    /// Takes the first place that fits for each unit. So neighbours in the block lie close together.
    pub fn of<'a>(units: impl Iterator<Item = (u8, &'a Unit)>, max: usize) -> Self {
        let mut plan = Self::default();
        for (unit, pages) in
            units.map(|(unit, state)| (unit, state.interleaved_pages())).filter(|(_, pages)| *pages != 0)
        {
            let fit = |(index, taken): (usize, u16)| {
                (0..PAGES_PER_UNIT as u8)
                    .find(|by| pages.rotate_left((*by).into()) & taken == 0)
                    .map(|by| (index, by))
            };
            let Some((index, by)) = plan.taken.iter().copied().chain([0]).take(max).enumerate().find_map(fit)
            else {
                continue;
            };
            plan.taken.resize(plan.taken.len().max(index + 1), 0);
            plan.taken[index] |= pages.rotate_left(by.into());
            plan.places.push((unit, index, Packing::interleaved(by)));
        }
        plan
    }

    pub fn capacity_units(&self) -> usize {
        self.taken.len()
    }

    fn units(&self) -> u64 {
        self.places.iter().fold(0, |all, (unit, ..)| all | 1 << unit)
    }
}

/// The layers that no volume writes to as its top.
#[derive(Debug, Default)]
pub struct ClosedLayers {
    /// Empty below level `INTERLEAVED_UNITS`.
    map: ClusterMap,
    /// Layers that have got a snapshot, and whose blocks are not marked yet.
    new: BTreeSet<(Lineage, Layer)>,
}

impl ClosedLayers {
    pub const fn is_in_use(&self) -> bool {
        self.map.feature_level.number() >= xsan_formats::feature::FeatureLevel::INTERLEAVED_UNITS.number()
    }

    /// While data moves, the map has its layers under the old lineage.
    fn lineage_of(&self, key: BlockKey) -> Lineage {
        self.map.copied_from(key.lineage).unwrap_or(key.lineage)
    }

    /// Whether a snapshot begins at the layer of this block. No client writes to it then.
    pub fn has_snapshot(&self, key: BlockKey) -> bool {
        key.layer != Layer(0)
            && self.map.volumes.on_layer(self.lineage_of(key), key.layer).any(|one| one.snapshot_of.is_some())
    }

    /// Layer 0 never counts, because it has no partial units.
    pub fn has(&self, key: BlockKey) -> bool {
        key.layer != Layer(0) && self.map.layers.children(self.lineage_of(key), key.layer).next().is_some()
            || self.has_snapshot(key)
    }
}

impl Store {
    /// Takes over the layers of a newer map.
    pub fn use_layers(&mut self, map: &ClusterMap) {
        if map.feature_level < xsan_formats::feature::FeatureLevel::INTERLEAVED_UNITS {
            return;
        }
        let closed = &mut self.policies.closed;
        let before = std::mem::replace(&mut closed.map, map.clone());
        for (old, new) in map.volumes.changes_since(&before.volumes) {
            let [old, new] = [old, new]
                .map(|one| one.filter(|one| one.snapshot_of.is_some()).map(|one| (one.lineage, one.top)));
            closed.new.extend(new.filter(|(_, layer)| old != new && *layer != Layer(0)));
            if closed.new.len() > NEW_LAYERS_MAX {
                closed.new.clear();
                return self.packer.visit_all();
            }
        }
    }

    pub(super) fn has_new_snapshots(&self) -> bool {
        !self.failed && !self.policies.closed.new.is_empty()
    }

    /// Marks the blocks of some new snapshots for the next sweep.
    pub(super) fn mark_new_snapshots(&mut self) {
        for layer in std::iter::from_fn(|| self.policies.closed.new.pop_first()).take(LAYERS_MARKED) {
            for group in self.index.usage().keys() {
                let keys = self.index.keys_of_layer(*group, layer, None);
                keys.filter_map(|key| self.index.id_of(*group, key)).for_each(|id| self.packer.mark(id));
            }
        }
    }
}

/// The units of a block to interleave in at most `room` capacity units, and whether it needs a later look.
pub(super) fn choose(block: &Block, room: usize) -> (u64, bool) {
    let sparse = || block.units().filter(|(_, unit)| is_sparse(unit.version()) && unit.has_data());
    let resting = || sparse().filter(|(number, _)| block.is_at_rest(*number));
    let plain = || resting().filter(|(_, unit)| unit.packed == 0);
    let alone = Plan::of(plain(), room);
    let freed_alone = alone.places.len() - alone.capacity_units();
    let is_early = resting().count() < sparse().count() || block.has_dead_space();
    let is_cut = alone.capacity_units() == room && alone.places.len() < plain().count();
    // The units that are interleaved already move again, if that frees a quarter of their space.
    let (together, space) = (Plan::of(resting(), room), block.packed_space().len());
    let packed = block.units().filter(|(_, unit)| unit.packed != 0).fold(0, |all, (unit, _)| all | 1 << unit);
    let taken = space + (together.units() & !packed).count_ones() as usize;
    let gain = taken.saturating_sub(together.capacity_units() + freed_alone);
    let units = if !is_early && packed & !together.units() == 0 && gain > 0 && 4 * gain >= space {
        together.units()
    } else if freed_alone > 0 {
        alone.units()
    } else {
        0
    };
    (units, is_early || is_cut)
}

#[cfg(test)]
mod tests {
    use xsan_formats::ids::{Epoch, Seq};

    use super::*;

    /// Such merges used the reserve of a full store, and never gave it back.
    #[test]
    fn two_units_that_shared_their_places_grow_into_one_that_cannot() {
        let of = |pages: u16| Version::new(Epoch(1), Seq(1)).with_absent(!pages);
        let stays = |upper, lower| merges_without_growth(of(upper), of(lower));
        assert!(!stays(0x001f, 0x0f00) && !stays(0x00ff, 0x0f00));
        assert!(
            stays(0x000f, 0x0f00) && stays(0x00ff, 0x000f) && stays(0x01ff, 0x1000) && stays(0x00ff, 0xff00)
        );
    }
}
