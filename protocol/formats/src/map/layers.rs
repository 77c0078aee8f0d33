//! The layers of a map, found by their number or by their parent.

use std::ops::Deref;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};

use crate::ids::{Layer, Lineage};

/// The layers of all lineages that had snapshots, with their parents. All other lineages have only layer 0.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Layers {
    parents: OrdMap<(Lineage, Layer), Option<Layer>>,
    /// Each parent with each of its children.
    children: OrdSet<(Lineage, Layer, Layer)>,
}

/// A layer that differs between two maps. Each side has its parent, or is `None` without the layer.
#[derive(Clone, Copy, Debug)]
pub struct LayerChange {
    pub lineage: Lineage,
    pub layer: Layer,
    pub old: Option<Option<Layer>>,
    pub new: Option<Option<Layer>>,
}

impl Deref for Layers {
    type Target = OrdMap<(Lineage, Layer), Option<Layer>>;

    fn deref(&self) -> &Self::Target {
        &self.parents
    }
}

impl Layers {
    /// Adds a layer, or gives it another parent.
    pub fn insert(&mut self, (lineage, layer): (Lineage, Layer), parent: Option<Layer>) {
        if let Some(Some(before)) = self.parents.insert((lineage, layer), parent) {
            self.children.remove(&(lineage, before, layer));
        }
        self.children.extend(parent.map(|parent| (lineage, parent, layer)));
    }

    /// Returns the parent that the layer had.
    pub fn remove(&mut self, &(lineage, layer): &(Lineage, Layer)) -> Option<Option<Layer>> {
        let removed = self.parents.remove(&(lineage, layer))?;
        if let Some(parent) = removed {
            self.children.remove(&(lineage, parent, layer));
        }
        Some(removed)
    }

    pub fn parent(&self, lineage: Lineage, layer: Layer) -> Option<Layer> {
        *self.parents.get(&(lineage, layer))?
    }

    /// The layers that build directly on this one, in order.
    pub fn children(&self, lineage: Lineage, layer: Layer) -> impl Iterator<Item = Layer> {
        let children = self.children.range((lineage, layer, Layer(0))..=(lineage, layer, Layer(u32::MAX)));
        children.map(|(_, _, child)| *child)
    }

    /// The layers of a lineage in order, each with its parent.
    pub fn of_lineage(&self, lineage: Lineage) -> impl Iterator<Item = (Layer, Option<Layer>)> {
        let layers = self.parents.range((lineage, Layer(0))..=(lineage, Layer(u32::MAX)));
        layers.map(|((_, layer), parent)| (*layer, *parent))
    }

    /// The layers that differ from `before`, in order. The effort depends on their number.
    pub fn changes_since<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = LayerChange> {
        before.parents.diff(&self.parents).map(|item| {
            let (&(lineage, layer), old, new) = match item {
                DiffItem::Add(key, new) => (key, None, Some(*new)),
                DiffItem::Update { old: (key, old), new: (_, new) } => (key, Some(*old), Some(*new)),
                DiffItem::Remove(key, old) => (key, Some(*old), None),
            };
            LayerChange { lineage, layer, old, new }
        })
    }
}

impl Extend<((Lineage, Layer), Option<Layer>)> for Layers {
    fn extend<T: IntoIterator<Item = ((Lineage, Layer), Option<Layer>)>>(&mut self, layers: T) {
        layers.into_iter().for_each(|(key, parent)| self.insert(key, parent));
    }
}

impl FromIterator<((Lineage, Layer), Option<Layer>)> for Layers {
    fn from_iter<T: IntoIterator<Item = ((Lineage, Layer), Option<Layer>)>>(layers: T) -> Self {
        let mut all = Self::default();
        all.extend(layers);
        all
    }
}
