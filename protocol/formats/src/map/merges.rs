//! Which layers of deleted snapshots are emptied into the layers below, until the map drops them.
//!
//! The leader and every shard derive the merges from their map, so a merge needs no record.
//! From level `JOINT_MERGES` on, all layers merge together. Below it, a lineage merges only its lowest one.
//!
//! Invariant: a layer that can merge stays so until it is removed, and gets no further unit.
//! Only a move of its lineage pauses it. So "searched under a map since its merge began" proves that it is empty.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use imbl::ordmap::DiffItem;

use super::{ClusterMap, Volume};
use crate::feature::FeatureLevel;
use crate::ids::{Layer, Lineage, MapVersion};

/// The merges of a map. The effort of following a newer map depends on its changes.
#[derive(Debug, Default)]
pub struct Merges {
    map: ClusterMap,
    possible: BTreeSet<(Lineage, Layer)>,
    /// Those that run, each with the first map in which this process has seen that.
    running: BTreeMap<(Lineage, Layer), MapVersion>,
}

const fn all_of(lineage: Lineage) -> RangeInclusive<(Lineage, Layer)> {
    (lineage, Layer(0))..=(lineage, Layer(u32::MAX))
}

impl ClusterMap {
    /// Whether everything that reads the parent of a layer has read the layer before, and no volume writes to it.
    fn can_merge(&self, lineage: Lineage, layer: Layer) -> bool {
        let on = |layer| self.volumes.on_layer(lineage, layer);
        let is_hidden =
            |parent| on(parent).next().is_none() && self.layers.children(lineage, parent).nth(1).is_none();
        self.layers.parent(lineage, layer).is_some_and(is_hidden)
            && on(layer).all(|one| one.snapshot_of.is_some())
            // Primaries with an older map still write to the layer below a frozen volume.
            && self.layers.children(lineage, layer).flat_map(on).all(|one| one.frozen.is_none())
    }

    /// Those of the `possible` layers of a lineage that merge now.
    fn merging(&self, lineage: Lineage, possible: impl Iterator<Item = Layer>) -> Vec<Layer> {
        if self.moves.contains_key(&lineage) {
            // Its blocks leave their groups anyway.
            Vec::new()
        } else if self.feature_level >= FeatureLevel::JOINT_MERGES {
            possible.collect()
        } else {
            Vec::from_iter(possible.min_by_key(|layer| self.layers.parent(lineage, *layer)))
        }
    }

    /// Whether the units of a layer move down. Below level `JOINT_MERGES`, this looks at the whole lineage.
    pub fn is_merging(&self, lineage: Lineage, layer: Layer) -> bool {
        let has_rivals = self.feature_level < FeatureLevel::JOINT_MERGES;
        let rivals = self.layers.of_lineage(lineage).take_while(|_| has_rivals).map(|(rival, _)| rival);
        let possible = rivals.chain([layer]).filter(|one| self.can_merge(lineage, *one));
        self.merging(lineage, possible).contains(&layer)
    }

    /// The layers for which `can_merge` may differ from `before`.
    fn merges_to_check(&self, before: &Self) -> BTreeSet<(Lineage, Layer)> {
        let mut changed = BTreeSet::new();
        for change in self.layers.changes_since(&before.layers) {
            let parents = [change.old, change.new].into_iter().flatten().flatten();
            changed.extend(parents.chain([change.layer]).map(|layer| (change.lineage, layer)));
        }
        let place = |volume: &Volume| (volume.lineage, volume.top, volume.frozen);
        for (old, new) in self.volumes.changes_since(&before.volumes) {
            for (map, volume) in [(before, old), (self, new)] {
                if let Some(volume) = volume.filter(|_| old.map(place) != new.map(place)) {
                    let layers = map.frozen_layer(volume).into_iter().chain([volume.top]);
                    changed.extend(layers.map(|layer| (volume.lineage, layer)));
                }
            }
        }
        // Only a sole child can merge.
        let child = |&(lineage, layer): &_| Some((lineage, self.layers.children(lineage, layer).next()?));
        changed.extend(Vec::from_iter(changed.iter().filter_map(child)));
        changed
    }
}

impl Merges {
    pub fn of(map: &ClusterMap) -> Self {
        let mut merges = Self::default();
        merges.update(map);
        merges
    }

    /// Takes over a newer map. Returns the merges that begin with it.
    pub fn update(&mut self, map: &ClusterMap) -> Vec<(Lineage, Layer)> {
        let before = std::mem::replace(&mut self.map, map.clone());
        let (mut lineages, mut begun) = (BTreeSet::new(), Vec::new());
        for key @ (lineage, layer) in map.merges_to_check(&before) {
            if map.can_merge(lineage, layer) {
                self.possible.insert(key)
            } else {
                self.possible.remove(&key)
            };
            lineages.insert(lineage);
        }
        for item in before.moves.diff(&map.moves) {
            let (DiffItem::Add(from, _)
            | DiffItem::Update { new: (from, _), .. }
            | DiffItem::Remove(from, _)) = item;
            lineages.insert(*from);
        }
        if before.feature_level != map.feature_level {
            lineages.extend(self.possible.iter().map(|(lineage, _)| *lineage));
        }
        for lineage in lineages {
            let merging = map.merging(lineage, self.possible.range(all_of(lineage)).map(|(_, layer)| *layer));
            let has_ended = |(_, layer): &(_, Layer), _: &mut _| merging.binary_search(layer).is_err();
            self.running.extract_if(all_of(lineage), has_ended).for_each(drop);
            for key in merging.into_iter().map(|layer| (lineage, layer)) {
                self.running.entry(key).or_insert_with(|| {
                    begun.push(key);
                    map.version
                });
            }
        }
        begun
    }

    /// The merging layers in order, each with the first map in which this process has seen it merge.
    pub fn running(&self) -> impl Iterator<Item = (Lineage, Layer, MapVersion)> {
        self.running.iter().map(|(&(lineage, layer), since)| (lineage, layer, *since))
    }

    /// The layers whose merge waits for the end of a move.
    pub fn paused(&self) -> impl Iterator<Item = (Lineage, Layer)> {
        self.map.moves.keys().flat_map(|lineage| self.possible.range(all_of(*lineage))).copied()
    }

    pub fn has(&self, lineage: Lineage, layer: Layer) -> bool {
        self.running.contains_key(&(lineage, layer))
    }

    /// The layer that gets the units of a merging one: the first below it that does not merge itself.
    pub fn target(&self, lineage: Lineage, layer: Layer) -> Option<Layer> {
        let below =
            |layer: &Layer| self.map.layers.parent(lineage, *layer).filter(|_| self.has(lineage, *layer));
        std::iter::successors(below(&layer), below).last()
    }

    /// The number of layers that will be dropped, also of those whose merge has to wait.
    pub fn backlog(&self) -> usize {
        self.possible.len()
    }
}
