//! Adds and removes the layers of lineages. The effort does not depend on the size of a family.
//!
//! Invariants
//! - A layer exists as long as it is the top of a volume or snapshot, or the parent of another layer.
//! - Layers are never used again. So a stale replica never shows old data in a new layer.

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Layer, Lineage};
use xsan_formats::limits::{LAYERS_MAX, LAYERS_MAX_FOURTH};
use xsan_formats::map::Volume;

use super::command::{DropLayer, DropLayers, Reply};
use super::error::StateError;
use super::{ClusterState, Touched};

/// Snapshots and clones leave the numbers from here on to opens, takeovers and rollbacks. So all data stays usable.
pub(super) const SNAPSHOT_NUMBERS_END: u32 = 4_000_000_000;

impl ClusterState {
    /// Checks that one open, takeover, rollback or move gets its numbers from `new_layer`.
    pub(super) fn check_numbers_left(&self) -> Result<(), StateError> {
        self.map
            .layer_end
            .0
            .checked_add(3)
            .map(drop)
            .ok_or(StateError::IdsUsedUp { what: "open or rollback" })
    }

    /// Checks that so many snapshots or clones get their two numbers from `new_layer`.
    pub(super) fn check_snapshot_numbers_left(&self, count: usize) -> Result<(), StateError> {
        let fits = self.map.layer_end.0 as usize + 2 * count <= SNAPSHOT_NUMBERS_END as usize;
        fits.then_some(()).ok_or(StateError::IdsUsedUp { what: "snapshot or clone" })
    }

    pub(super) fn layers_max(&self) -> usize {
        if self.feature_level() < FeatureLevel::MANY_SNAPSHOTS { LAYERS_MAX_FOURTH } else { LAYERS_MAX }
    }

    pub(super) fn check_layers_fit(&self, count: usize) -> Result<(), StateError> {
        let max = self.layers_max();
        if self.map.layers.len() + count > max { Err(StateError::TooManyLayers { max }) } else { Ok(()) }
    }

    /// Takes the next unused number for a layer, a handle or a fencing token.
    pub(super) fn new_layer(&mut self) -> Layer {
        let layer = self.map.layer_end.max(Layer(1));
        self.map.layer_end = Layer(layer.0 + 1);
        layer
    }

    /// Earlier levels keep all layers of a lineage in one record.
    pub(super) fn has_layer_records(&self) -> bool {
        self.feature_level() >= FeatureLevel::JOINT_MERGES
    }

    fn touch_layer(&self, key: (Lineage, Layer), touched: &mut Touched) {
        if self.has_layer_records() {
            touched.layers.insert(key)
        } else {
            touched.lineages.insert(key.0)
        };
    }

    pub(super) fn set_layer(&mut self, key: (Lineage, Layer), parent: Option<Layer>, touched: &mut Touched) {
        self.map.layers.insert(key, parent);
        self.touch_layer(key, touched);
    }

    /// Returns the parent of the layer.
    pub(super) fn remove_layer(&mut self, key: (Lineage, Layer), touched: &mut Touched) -> Option<Layer> {
        self.map.layers.remove(&key).inspect(|_| self.touch_layer(key, touched))?
    }

    /// Adds a layer on top of `below`.
    pub(super) fn add_layer(&mut self, lineage: Lineage, below: Layer, touched: &mut Touched) -> Layer {
        // Lineages without snapshots list no layer.
        if !self.map.layers.contains_key(&(lineage, below)) {
            self.set_layer((lineage, below), None, touched);
        }
        let layer = self.new_layer();
        self.set_layer((lineage, layer), Some(below), touched);
        layer
    }

    /// Removes a layer that nothing uses any more, with all such layers below it.
    pub(super) fn drop_unused_layer(&mut self, lineage: Lineage, layer: Layer, touched: &mut Touched) {
        let mut next = Some(layer);
        while let Some(layer) = next
            && self.map.volumes.on_layer(lineage, layer).next().is_none()
            && self.map.layers.children(lineage, layer).next().is_none()
        {
            next = self.remove_layer((lineage, layer), touched);
        }
    }

    /// Removes a layer whose units have moved into the one below. Does nothing if the merge has changed.
    pub(super) fn drop_layer(
        &mut self,
        command: &DropLayer,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let (lineage, layer) = (Lineage(command.lineage), Layer(command.from));
        if self.map.layers.parent(lineage, layer) == Some(Layer(command.into)) {
            self.drop_merged(lineage, layer, touched);
        }
        Ok(Reply::Done)
    }

    pub(super) fn drop_layers(
        &mut self,
        command: &DropLayers,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        for one in &command.layers {
            self.drop_merged(Lineage(one.lineage), Layer(one.layer), touched);
        }
        Ok(Reply::Done)
    }

    /// Removes an empty layer. Everything that began at it begins at its parent.
    fn drop_merged(&mut self, lineage: Lineage, layer: Layer, touched: &mut Touched) {
        if !self.map.is_merging(lineage, layer) {
            return;
        }
        let parent = self.remove_layer((lineage, layer), touched).expect("a merging layer has a parent");
        for child in Vec::from_iter(self.map.layers.children(lineage, layer)) {
            self.set_layer((lineage, child), Some(parent), touched);
        }
        for snapshot in Vec::from_iter(self.map.volumes.on_layer(lineage, layer).cloned()) {
            touched.volumes.insert(snapshot.id);
            self.map.volumes.insert(snapshot.id, Volume { top: parent, ..snapshot });
        }
    }
}
