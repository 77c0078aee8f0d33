//! Finds the layers in which a replica has the pages of a volume. `primary::layers` explains the layers.
//!
//! Used by the primary, and by followers for local reads.

use std::sync::Arc;

use xsan_formats::ids::{BlockKey, Layer, Seq, Version, VolumeHandle};
use xsan_formats::units::{PAGES_PER_UNIT, PageRange};

use super::context::Context;
use super::lineages::{LayerTree, View};
use super::replica::Replica;
use crate::store::unit_bits;

/// Some pages of a volume, and those of its layers that may have units there.
pub(super) struct Stack {
    pub tree: Arc<LayerTree>,
    pub view: View,
    /// Newest first, without layer 0.
    layers: Vec<Layer>,
}

/// Pages that lie in one layer. `None`: no layer has them.
pub(super) type Run = (Option<Layer>, PageRange);

/// Appends pages to the last run if they continue it.
pub(super) fn extend(runs: &mut Vec<Run>, layer: Option<Layer>, pages: PageRange) {
    match runs.last_mut() {
        Some((last, run)) if *last == layer && run.end() == pages.first => run.count += pages.count,
        _ => runs.push((layer, pages)),
    }
}

/// The pages of `pages` that are in `unit`.
pub(super) fn within(pages: PageRange, unit: u8) -> PageRange {
    let all = PageRange::of_unit(unit);
    let first = pages.first.max(all.first);
    PageRange::new(first, pages.end().min(all.end()) - first)
}

impl Replica {
    /// The layers that `view` may read for these pages of a block.
    pub fn stack(
        &self,
        context: &Context<'_>,
        tree: Arc<LayerTree>,
        view: View,
        key: BlockKey,
        pages: PageRange,
    ) -> Stack {
        let mut layers =
            context.stores.view(self.store).layers_with(self.group, key, pages, &mut tree.chain(view.top));
        for entry in self.unseen(context.shared.turn) {
            let is_here = entry.key.lineage == key.lineage && entry.key.index == key.index;
            if is_here
                && entry.key.layer != Layer(0)
                && let Err(place) = layers.binary_search_by(|layer| entry.key.layer.cmp(layer))
                && tree.reaches(view.top, entry.key.layer)
            {
                layers.insert(place, entry.key.layer);
            }
        }
        Stack { tree, view, layers }
    }

    /// The layers of the stack that have the unit after the entries up to `through`, newest first, with its versions.
    fn versions_after<'a>(
        &'a self,
        context: &'a Context<'_>,
        stack: &'a Stack,
        (key, unit): (BlockKey, u8),
        through: Seq,
    ) -> impl Iterator<Item = (Layer, Version)> + 'a {
        let version = move |layer| self.unit_version_after(context, BlockKey { layer, ..key }, unit, through);
        // Most units are in one of the newest layers, so the others are rarely looked at.
        let layers = stack.layers.iter().copied().chain([Layer(0)]);
        layers.map(move |layer| (layer, version(layer))).filter(|(_, version)| *version != Version::ZERO)
    }

    /// The layers of the stack that have some page of the unit after the entries up to `through`, newest first.
    pub fn holders_after<'a>(
        &'a self,
        context: &'a Context<'_>,
        stack: &'a Stack,
        unit: (BlockKey, u8),
        through: Seq,
    ) -> impl Iterator<Item = Layer> + 'a {
        self.versions_after(context, stack, unit, through).map(|(layer, _)| layer)
    }

    /// The layers that a layer reads for these pages of its block `key`. `None`: the map lacks the layer.
    pub fn stack_from(&self, context: &Context<'_>, key: BlockKey, pages: PageRange) -> Option<Stack> {
        let tree = context.shared.lineages.get(key.lineage).filter(|tree| tree.has_layer(key.layer))?;
        let (handle, top) = (VolumeHandle::FIRST, key.layer);
        let view = View { handle, top, is_snapshot: true, is_leaving: false, frozen_since: None };
        Some(self.stack(context, Arc::clone(tree), view, key, pages))
    }

    /// The layer of each page, for a read. The store returns only what applied entries wrote.
    pub fn runs(&self, context: &Context<'_>, stack: &Stack, key: BlockKey, pages: PageRange) -> Vec<Run> {
        self.runs_after(context, stack, (key, pages), self.applied)
    }

    /// The layer of each page after the entries up to `through`.
    pub fn runs_after(
        &self,
        context: &Context<'_>,
        stack: &Stack,
        (key, pages): (BlockKey, PageRange),
        through: Seq,
    ) -> Vec<Run> {
        let mut runs = Vec::with_capacity(1);
        for unit in pages.units() {
            let (part, mut left) = (within(pages, unit), unit_bits(pages, unit));
            let mut layers = [None; PAGES_PER_UNIT];
            for (layer, version) in self.versions_after(context, stack, (key, unit), through) {
                let found = left & version.pages();
                (0..PAGES_PER_UNIT)
                    .filter(|page| found >> page & 1 == 1)
                    .for_each(|page| layers[page] = Some(layer));
                left &= !found;
                if left == 0 {
                    break;
                }
            }
            let mut first = part.first;
            for same in
                layers[usize::from(first) % PAGES_PER_UNIT..][..part.count.into()].chunk_by(Option::eq)
            {
                extend(&mut runs, same[0], PageRange::new(first, same.len() as u16));
                first += same.len() as u16;
            }
        }
        runs
    }

    /// Whether the store holds nothing in these pages, also after it applies every acknowledged entry.
    pub fn is_empty(&self, context: &Context<'_>, key: BlockKey, pages: PageRange) -> bool {
        let view = context.stores.view(self.store);
        let empty = |unit: u8| view.unit_version(self.group, key, unit) == Version::ZERO;
        let mut unseen =
            self.unseen(context.shared.turn).take_while(|entry| entry.version.seq <= self.applied);
        pages.units().all(empty) && !unseen.any(|entry| entry.key == key && entry.pages.overlaps(pages))
    }

    /// Whether some of these pages were freed while they were read, because another layer has them now.
    pub fn is_freed(&self, context: &Context<'_>, key: BlockKey, pages: PageRange) -> bool {
        let has_layers = context.shared.lineages.get(key.lineage).is_some();
        let version = |unit| self.unit_version_after(context, key, unit, self.applied);
        has_layers && pages.units().any(|unit| unit_bits(pages, unit) & !version(unit).pages() != 0)
    }
}
