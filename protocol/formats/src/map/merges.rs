//! Which layers of deleted snapshots are to be merged into the layers below.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::ClusterMap;
use crate::ids::{Layer, Lineage};

/// A layer whose units move into the layer below, until the map drops it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Merge {
    pub from: Layer,
    pub into: Layer,
}

impl ClusterMap {
    /// Chooses the layers to merge, at most one of each lineage.
    pub fn merges(&self) -> BTreeMap<Lineage, Merge> {
        let mut merges = BTreeMap::new();
        let mut next = self.layers.get_min().map(|((lineage, _), _)| *lineage);
        while let Some(lineage) = next {
            merges.extend(self.merge_of(lineage).map(|merge| (lineage, merge)));
            let after = (Bound::Excluded((lineage, Layer(u32::MAX))), Bound::Unbounded);
            next = self.layers.range(after).next().map(|((lineage, _), _)| *lineage);
        }
        merges
    }

    /// Chooses the layer of a lineage to merge.
    ///
    /// No volume and no snapshot starts at the lower layer, and only the upper one builds on it.
    /// So whatever reads the lower layer has read the upper one before.
    /// The upper layer is not the top of a volume: that one always gets new units.
    pub fn merge_of(&self, lineage: Lineage) -> Option<Merge> {
        if self.moves.contains_key(&lineage) {
            // Its blocks leave their groups anyway.
            return None;
        }
        let mut tops: BTreeMap<Layer, bool> = BTreeMap::new();
        for one in self.volumes.of_lineage(lineage) {
            *tops.entry(one.top).or_default() |= one.snapshot_of.is_none();
            // Primaries with an older map still write to this layer.
            tops.extend(self.frozen_layer(one).map(|layer| (layer, true)));
        }
        // The only layer above each one; `None` if there are several.
        let mut above: BTreeMap<Layer, Option<Layer>> = BTreeMap::new();
        for ((_, layer), parent) in self.layers.range((lineage, Layer(0))..=(lineage, Layer(u32::MAX))) {
            if let Some(parent) = parent {
                above.entry(*parent).and_modify(|only| *only = None).or_insert(Some(*layer));
            }
        }
        // The lowest one comes first. Its upper layer gets no units from another merge.
        above.into_iter().find_map(|(into, from)| {
            let from = from.filter(|from| !tops.contains_key(&into) && tops.get(from) != Some(&true))?;
            Some(Merge { from, into })
        })
    }
}
