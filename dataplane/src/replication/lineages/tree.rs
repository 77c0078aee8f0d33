//! Layer tree: the layers of one lineage, and how many volumes and snapshots read each of them.
//!
//! A family may have 100,000 layers. So a change or a question costs at most the depth of the layers that it concerns.

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::ids::{Layer, MapVersion, VolumeHandle};
use xsan_formats::map::{LayerChange, MOVED};
use xsan_formats::mutation::Mutation;

use crate::hash::{DeterministicMap, shrink_if_sparse};

/// The layers of a lineage that had snapshots, and its volumes and snapshots.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LayerTree {
    layers: DeterministicMap<Layer, Generation>,
    views: DeterministicMap<VolumeHandle, View>,
    /// The last map that has changed it.
    pub version: MapVersion,
    /// The blocks of the lineage move to another pool.
    pub(super) is_moving: bool,
    /// The move is being reversed.
    pub(super) is_turning: bool,
    /// Present if only some of the volumes move.
    pub(super) part: Option<Part>,
    /// The volumes whose data behind their end is to be erased.
    pub(super) truncations: Vec<Truncation>,
}

/// The part of a lineage that leaves it.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Part {
    /// The layer that marks its blocks as moved.
    pub marks: Layer,
    /// The layers that its volumes and snapshots read.
    pub layers: BTreeSet<Layer>,
}

/// A volume that must have no data behind its end.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Truncation {
    pub handle: VolumeHandle,
    pub size_bytes: u64,
    pub(super) since: MapVersion,
}

/// One layer of a lineage.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Generation {
    parent: Option<Layer>,
    /// Volumes and snapshots whose top is this layer.
    tops: u32,
    /// Volumes and snapshots that may read this layer.
    pub views: u32,
    /// The XOR of the top layers of these views. With one view, it is the top of that view.
    pub views_xor: u32,
}

/// A volume or snapshot.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct View {
    pub handle: VolumeHandle,
    pub top: Layer,
    pub is_snapshot: bool,
    pub is_leaving: bool,
    /// The first map of the snapshot that is being taken.
    pub frozen_since: Option<MapVersion>,
}

impl LayerTree {
    pub(super) fn new(parents: &BTreeMap<Layer, Option<Layer>>, views: impl Iterator<Item = View>) -> Self {
        let layers =
            parents.iter().map(|(layer, &parent)| (*layer, Generation { parent, ..Generation::default() }));
        let mut tree = Self { layers: layers.collect(), ..Self::default() };
        for view in views {
            let top = tree.listed(view.top);
            (top.tops, top.views, top.views_xor) = (top.tops + 1, top.views + 1, top.views_xor ^ view.top.0);
            tree.views.insert(view.handle, view);
        }
        // Parents come first, so one pass from the end adds up everything above a layer.
        for (layer, parent) in parents.iter().rev().filter_map(|(layer, parent)| Some((*layer, (*parent)?))) {
            let (above, below) = (*tree.listed(layer), tree.listed(parent));
            (below.views, below.views_xor) = (below.views + above.views, below.views_xor ^ above.views_xor);
        }
        tree
    }

    fn listed(&mut self, layer: Layer) -> &mut Generation {
        self.layers.get_mut(&layer).expect("the map lists every parent and top")
    }

    /// Replaces views and layers. A new layer lies below no view that stays, and a new parent was below its child before.
    pub(super) fn change(&mut self, (old, new): (&[View], &[View]), layers: &[LayerChange]) {
        for view in old {
            self.views.remove(&view.handle);
            self.count_view(view.top, -1);
        }
        for change in layers {
            match change.new {
                Some(parent) => self.layers.entry(change.layer).or_default().parent = parent,
                None => drop(self.layers.remove(&change.layer)),
            }
        }
        for view in new {
            self.views.insert(view.handle, *view);
            self.count_view(view.top, 1);
        }
        shrink_if_sparse(&mut self.layers);
        shrink_if_sparse(&mut self.views);
    }

    fn count_view(&mut self, top: Layer, change: i32) {
        let add = |count: u32| count.checked_add_signed(change).expect("each view is counted once");
        let mut one = self.listed(top);
        one.tops = add(one.tops);
        loop {
            (one.views, one.views_xor) = (add(one.views), one.views_xor ^ top.0);
            let Some(parent) = one.parent else { return };
            one = self.listed(parent);
        }
    }

    pub(super) fn generation(&self, layer: Layer) -> Option<&Generation> {
        self.layers.get(&layer)
    }

    /// The volume or snapshot with this handle.
    pub fn view(&self, handle: VolumeHandle) -> Option<View> {
        self.views.get(&handle).copied()
    }

    pub(super) fn views(&self) -> impl Iterator<Item = &View> {
        self.views.values()
    }

    /// A layer and all layers below it, newest first. Empty for an unknown layer.
    pub fn chain(&self, top: Layer) -> impl Iterator<Item = Layer> {
        let mut next = Some(top);
        std::iter::from_fn(move || {
            let layer = next?;
            next = self.generation(layer)?.parent;
            Some(layer)
        })
    }

    /// Whether `layer` is `above`, or one of the layers below it.
    pub fn reaches(&self, above: Layer, layer: Layer) -> bool {
        self.chain(above).find(|one| *one <= layer) == Some(layer)
    }

    /// For each of these layers, the index of the nearest one below it. They must be in order.
    pub(super) fn nearest_below(&self, layers: &[Layer]) -> Vec<Option<usize>> {
        let nearest = |layer: &Layer| {
            let mut below = self.chain(*layer).skip(1).take_while(|one| *one >= layers[0]);
            below.find_map(|one| layers.binary_search(&one).ok())
        };
        layers.iter().map(nearest).collect()
    }

    /// The layers that only one of two views may read, in order. Without `other`, all layers of the first.
    /// `None`: a view is unknown.
    pub fn layers_apart(&self, handle: VolumeHandle, other: Option<VolumeHandle>) -> Option<Vec<Layer>> {
        let chain = |handle| Some(BTreeSet::from_iter(self.chain(self.view(handle)?.top)));
        let other = other.map_or(Some(BTreeSet::new()), chain)?;
        Some(chain(handle)?.symmetric_difference(&other).copied().collect())
    }

    /// Whether the blocks of the lineage move to another pool.
    pub const fn is_moving(&self) -> bool {
        self.is_moving
    }

    /// Whether the blocks of this volume or snapshot move.
    pub fn moves_view(&self, view: View) -> bool {
        self.is_moving && (self.part.is_none() || view.is_leaving || Mutation::FamilyFollowsMarks.is_on())
    }

    /// Whether a block moves if it has data in this layer.
    pub fn moves_layer(&self, layer: Layer) -> bool {
        self.part.as_ref().is_none_or(|part| part.layers.contains(&layer))
    }

    /// Whether only some volumes move, so that the lineage keeps their blocks.
    pub const fn moves_part(&self) -> bool {
        self.part.is_some()
    }

    /// The layer that marks a block as moved.
    pub fn marks(&self) -> Layer {
        self.part.as_ref().map_or(MOVED, |part| part.marks)
    }

    /// Whether the move is being reversed, so that no further block moves.
    pub const fn is_turning(&self) -> bool {
        self.is_turning
    }

    /// The volumes whose data behind their end is to be erased.
    pub fn truncations(&self) -> &[Truncation] {
        &self.truncations
    }

    /// Whether a volume or snapshot may read the layer.
    pub fn has_layer(&self, layer: Layer) -> bool {
        self.generation(layer).is_some()
    }

    /// Whether more than one volume or snapshot reads the layer.
    pub fn is_shared(&self, layer: Layer) -> bool {
        let views = self.generation(layer).map_or(0, |generation| generation.views);
        views > 1 && !Mutation::SharedUnitWritten.is_on()
    }

    /// Whether `upper` builds on `lower`, and every volume and snapshot that reads `lower` also reads `upper`.
    pub fn has_same_views(&self, upper: Layer, lower: Layer) -> bool {
        let both = self.generation(upper).zip(self.generation(lower));
        both.is_some_and(|(above, below)| above.views == below.views && self.reaches(upper, lower))
    }

    /// Whether a volume or snapshot reads the layer before any other, and so needs all its units.
    pub fn is_top(&self, layer: Layer) -> bool {
        self.generation(layer).is_some_and(|generation| generation.tops > 0)
    }

    /// The units of a block's layer that no volume and no snapshot reads.
    ///
    /// `held` has that layer, and then the later ones with the block, in order. Each has a bit for each of its units.
    pub fn unread_units(&self, held: &[(Layer, u64)]) -> u64 {
        let (layer, units) = held[0];
        let Some(own) = self.generation(layer) else { return 0 };
        let nearest = self.nearest_below(&Vec::from_iter(held.iter().map(|(layer, _)| *layer)));
        // For each layer above the first, the units that it or a layer in between hides.
        let (mut hidden, mut reads) = (vec![Some(0)], [0; u64::BITS as usize]);
        for ((above, held), nearest) in held.iter().zip(nearest).skip(1) {
            let below = nearest.and_then(|index| hidden[index]);
            hidden.push(below.map(|below| below | held));
            let mut hides = below.map_or(0, |below| held & units & !below);
            while hides != 0 {
                reads[hides.trailing_zeros() as usize] += self.layers[above].views;
                hides &= hides - 1;
            }
        }
        let is_unread = |reads: u32| reads >= own.views || Mutation::NeededUnitFreed.is_on() && reads > 0;
        (0..).zip(reads).fold(0, |all, (unit, reads)| all | u64::from(is_unread(reads)) << unit) & units
    }
}
