//! Space: how many units each volume and snapshot of a lineage reads, and how many it reads alone.
//!
//! A layer counts the units that it adds to its parent. So a block costs as much as the layers that have it,
//! however many snapshots read it. `usage` adds up the blocks.

use std::collections::BTreeMap;

use xsan_formats::ids::Layer;

use super::{Generation, LayerTree};
use crate::store::LayerUnits;

/// The share of one layer in the space of its lineage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Units {
    /// Number of units with data that this layer reads, minus the number that its parent reads.
    pub added: i64,
    /// Number of units with data that only one view reads. This layer is the top of that view.
    pub alone: i64,
    /// Units with data in this layer.
    pub stored: i64,
    /// The part of them that is cold.
    pub cold: i64,
    /// Capacity units that packing saves in this layer.
    pub saved: i64,
}

/// One layer's copy of a unit, and the views that read it.
struct UnitCopy<'a> {
    layer: &'a Generation,
    has_data: bool,
    views: u32,
    views_xor: u32,
}

impl LayerTree {
    /// Adds the units of all layers of one block to `sums`.
    pub fn count_block(&self, block: &[LayerUnits], sums: &mut BTreeMap<Layer, Units>) {
        let mut layers: Vec<(&Generation, &LayerUnits, i64)> =
            block.iter().filter_map(|units| Some((self.generation(units.layer)?, units, 0))).collect();
        // In this order, each layer comes directly before all layers above it.
        layers.sort_unstable_by_key(|(layer, ..)| layer.first);
        let data = layers.iter().fold(0, |data, (_, units, _)| data | units.data);
        let (mut below, mut readers): (Vec<UnitCopy<'_>>, Vec<u32>) = (Vec::new(), Vec::new());
        let only_reader = |copy: UnitCopy<'_>| (copy.has_data && copy.views == 1).then_some(copy.views_xor);
        for bit in (0..u64::BITS).map(|unit| 1 << unit).filter(|bit| data & bit != 0) {
            for (layer, units, added) in layers.iter_mut().filter(|(_, units, _)| units.held & bit != 0) {
                while let Some(copy) = below.pop_if(|copy| copy.layer.end <= layer.first) {
                    readers.extend(only_reader(copy));
                }
                if let Some(hidden) = below.last_mut() {
                    hidden.views -= layer.views;
                    hidden.views_xor ^= layer.views_xor;
                    *added -= i64::from(hidden.has_data);
                }
                let has_data = units.data & bit != 0;
                *added += i64::from(has_data);
                below.push(UnitCopy { layer, has_data, views: layer.views, views_xor: layer.views_xor });
            }
            readers.extend(below.drain(..).filter_map(only_reader));
        }
        for (layer, units, added) in layers {
            let sum = sums.entry(layer.layer).or_default();
            sum.added += added;
            sum.stored += i64::from(units.data.count_ones());
            sum.saved += i64::from(units.saved);
            sum.cold += i64::from(units.cold.count_ones());
        }
        readers.sort_unstable();
        for same in readers.chunk_by(u32::eq) {
            sums.entry(Layer(same[0])).or_default().alone += same.len() as i64;
        }
    }

    /// Returns each top layer, with the number of units that it reads and the number that only its view reads.
    ///
    /// - `sums`: the sums of `count_block`, ordered by layer.
    pub fn units_of_tops(&self, sums: impl Iterator<Item = (Layer, Units)>) -> Vec<(Layer, i64, i64)> {
        let (mut sums, mut tops) = (sums.peekable(), Vec::new());
        let mut read: Vec<i64> = Vec::with_capacity(self.layers.len());
        for one in &self.layers {
            while sums.next_if(|(layer, _)| *layer < one.layer).is_some() {}
            let (_, own) = sums.next_if(|(layer, _)| *layer == one.layer).unwrap_or_default();
            let units = own.added + one.parent.map_or(0, |parent| read[parent as usize]);
            read.push(units);
            tops.extend((one.tops > 0).then_some((one.layer, units, own.alone)));
        }
        tops
    }

    pub const fn layer_count(&self) -> usize {
        self.layers.len()
    }
}
