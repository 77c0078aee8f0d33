//! Space: how many units each volume and snapshot of a lineage reads, and how many it reads alone.
//!
//! A layer counts the units that it adds to its parent. So a block costs as much as the layers that have it,
//! however many snapshots read it. `usage` adds up the blocks.

use std::collections::BTreeMap;

use xsan_formats::ids::Layer;

use super::LayerTree;
use crate::hash::DeterministicMap;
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

impl LayerTree {
    /// Adds the units of all layers of one block, which are in order, to `sums`.
    pub fn count_block(&self, block: &[LayerUnits], sums: &mut BTreeMap<Layer, Units>) {
        let known = block.iter().filter_map(|units| Some((units, *self.generation(units.layer)?)));
        let (block, generations): (Vec<&LayerUnits>, Vec<_>) = known.unzip();
        let nearest = self.nearest_below(&Vec::from_iter(block.iter().map(|units| units.layer)));
        let data = block.iter().fold(0, |data, units| data | units.data);
        let (mut added, mut readers) = (vec![0; block.len()], Vec::new());
        // For one unit: the layer in which each layer finds it, and the views that read each copy.
        let (mut found, mut copies) = (vec![None; block.len()], generations.clone());
        for bit in (0..u64::BITS).map(|unit| 1 << unit).filter(|bit| data & bit != 0) {
            let has_data = |index: usize| block[index].data & bit != 0;
            for (index, own) in generations.iter().enumerate() {
                found[index] = nearest[index].and_then(|below| found[below]);
                if block[index].held & bit == 0 {
                    continue;
                }
                if let Some(hidden) = found[index].replace(index) {
                    copies[hidden].views -= own.views;
                    copies[hidden].views_xor ^= own.views_xor;
                    added[index] -= i64::from(has_data(hidden));
                }
                (added[index], copies[index]) = (added[index] + i64::from(has_data(index)), *own);
            }
            let alone = (0..block.len()).filter(|index| has_data(*index) && copies[*index].views == 1);
            readers.extend(alone.map(|index| copies[index].views_xor));
        }
        for (units, added) in block.into_iter().zip(added) {
            let sum = sums.entry(units.layer).or_default();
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

    /// Returns these top layers in order, each with the number of units that it reads and that only its view reads.
    ///
    /// - `sums`: the sums of `count_block`.
    pub fn units_of_tops(
        &self,
        mut tops: Vec<Layer>,
        sums: impl Fn(Layer) -> Units,
    ) -> Vec<(Layer, i64, i64)> {
        tops.sort_unstable();
        tops.dedup();
        let (mut read, mut unknown) = (DeterministicMap::<Layer, i64>::default(), Vec::new());
        let of_top = |top| {
            let mut chain = self.chain(top).inspect(|layer| unknown.push(*layer));
            let below = chain.find_map(|layer| read.get(&layer).copied());
            drop(chain);
            unknown.truncate(unknown.len() - usize::from(below.is_some()));
            let mut units = below.unwrap_or(0);
            for layer in unknown.drain(..).rev() {
                units += sums(layer).added;
                read.insert(layer, units);
            }
            (top, units, sums(top).alone)
        };
        tops.into_iter().map(of_top).collect()
    }
}
