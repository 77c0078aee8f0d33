//! Partial units: the first write to a shared unit stores only its own pages. All others are absent, and fall through.
//!
//! The version of a unit lists its absent pages (`Version::absent`). So stores, resync and scrubs need no other state.
//! A plain partial unit has the capacity of a complete one. It saves writes, and needs no space to be completed.
//! Stores interleave those of closed layers, which then need a plain unit for each change (`store::interleave`).
//!
//! A unit stops being partial in one of these ways
//! - Clients write all its pages.
//! - It has most of its pages, or is old enough to cool. It is then *completed*: written whole, with the pages below.
//! - Only partial units still read a unit below. With one of them, its pages move down, and it is freed.
//!   Several are completed unless they are interleaved, and the unit below is freed.
//! - It moves to another pool, and is not interleaved there, or only a clone moves. It then arrives complete.
//!
//! `merges` reads and writes the units.
//!
//! Invariants
//! - The content of an absent page never changes. So a completion may change any layer, even that of a snapshot.
//! - Layer 0 has no partial unit, and no partial unit is cold.

use std::collections::BTreeSet;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{BlockKey, Layer, Version};
use xsan_formats::map::Durability;
use xsan_formats::mutation::Mutation;
use xsan_formats::units::{PageRange, UNITS_PER_BLOCK};

use super::Primary;
use super::merges::{Merge, Start};
use crate::replication::action::RequestId;
use crate::replication::context::Context;
use crate::replication::lineages::LayerTree;
use crate::store::{Entry, PageData, ReadPages, is_sparse, unit_bits};

/// A unit is completed when it lacks at most this many pages. A large read of it then needs one read of the device.
const ABSENT_PAGES_MAX: u32 = 3;
/// Units of a group that may wait for their completion. Others stay partial until their next write.
const WAITING_MAX: usize = 256;

/// The partial units that should be completed. A new primary starts without any.
pub(super) type Completions = BTreeSet<(BlockKey, u8)>;

/// Lets an entry start partial units. `units` has a bit for each one; its layer must lack them.
pub(super) fn starting_partial(mut entry: Entry, units: u64) -> Entry {
    let (first, last) = (entry.pages.first_unit(), entry.pages.last_unit());
    for (unit, previous) in [
        (Some(first), &mut entry.previous_first),
        ((last != first).then_some(last), &mut entry.previous_last),
    ] {
        if unit.is_some_and(|unit| units >> unit & 1 == 1) {
            assert!(*previous == Version::ZERO && entry.key.layer != Layer(0));
            *previous = Version::ABSENT;
        }
    }
    entry
}

impl Primary {
    /// Notes the units that have most of their pages after a client's entry.
    pub(super) fn note_nearly_complete(&mut self, entry: &Entry) {
        let pages = entry.pages;
        for (unit, previous) in
            [(pages.first_unit(), entry.previous_first), (pages.last_unit(), entry.previous_last)]
        {
            if (1..=ABSENT_PAGES_MAX).contains(&(previous.absent() & !unit_bits(pages, unit)).count_ones()) {
                self.note_completion(entry.key, unit);
            }
        }
    }

    /// Completes a partial unit soon. The caller must let the group tick.
    pub fn note_completion(&mut self, key: BlockKey, unit: u8) {
        if self.completions.len() < WAITING_MAX {
            self.completions.insert((key, unit));
        }
    }

    /// Starts the completions that were noted, as far as the pace allows. One that finds no room is dropped.
    pub(super) fn continue_completions(&mut self, context: &mut Context<'_>, left: &mut usize) {
        for (key, unit) in std::mem::take(&mut self.completions) {
            let tree = context.shared.lineages.get(key.lineage);
            let is_wanted = tree.is_some_and(|tree| tree.has_layer(key.layer) && !tree.is_moving())
                && self.replica.unit_version(context, key, unit).is_partial();
            let merge = Merge { key, unit, into: key.layer, is_needed: false };
            if is_wanted
                && (*left == 0
                    || matches!(self.start_merge(context, merge, left), Start::Later | Start::Busy))
            {
                self.completions.insert((key, unit));
            }
        }
    }

    /// The work that frees units of a block which only partial units still read.
    pub(super) fn merges_above(
        &self,
        context: &Context<'_>,
        tree: &LayerTree,
        key: BlockKey,
        units: u64,
    ) -> Vec<Merge> {
        let (mut merges, view) = (Vec::new(), context.stores.view(self.replica.store));
        let mut layers = self.layers_of(context, key);
        context.shared.lineages.keep_above(key, &mut layers);
        for layer in layers {
            let above = BlockKey { layer, ..key };
            let versions = self.replica.unit_versions_after(context, above, self.replica.last.seq);
            let is_wanted = |unit: &u8| units >> unit & 1 == 1 && versions[usize::from(*unit)].is_partial();
            for unit in (0..UNITS_PER_BLOCK as u8).filter(is_wanted) {
                if self.holder_below(context, above, unit) == Some(key.layer) {
                    let moves_down =
                        tree.has_same_views(layer, key.layer) && self.takes_pages(context, key, unit);
                    // Each completion of an interleaved unit would take the room of the one unit that all of them free.
                    if !moves_down && is_sparse(versions[usize::from(unit)]) && view.interleaves(above) {
                        continue;
                    }
                    merges.push(Merge {
                        key: above,
                        unit,
                        into: if moves_down { key.layer } else { layer },
                        is_needed: true,
                    });
                }
            }
        }
        merges
    }

    /// The newest layer below that of `key` with some page of the unit.
    pub(super) fn holder_below(&self, context: &Context<'_>, key: BlockKey, unit: u8) -> Option<Layer> {
        let stack = self.replica.stack_from(context, key, PageRange::of_unit(unit))?;
        self.holders(context, &stack, key, unit).find(|layer| *layer != key.layer)
    }

    /// Whether single pages can be merged into a unit. A stub takes none, and a packed unit would become plain.
    pub(super) fn takes_pages(&self, context: &Context<'_>, key: BlockKey, unit: u8) -> bool {
        !self.replica.unit_version(context, key, unit).is_cold()
            && !context.stores.view(self.replica.store).may_be_packed(key.lineage)
    }

    /// Writes the pages of a partial unit to a layer below. `read` has the whole unit.
    pub(super) fn sequence_pages(
        &mut self,
        context: &mut Context<'_>,
        (from, to): (BlockKey, BlockKey),
        unit: u8,
        read: ReadPages,
    ) {
        let (whole, data) =
            (PageRange::of_unit(unit), PageData { bytes: read.buffer.freeze(), checksums: read.checksums });
        let is_whole = Mutation::PartialMergedWhole.is_on();
        let has = if is_whole { u16::MAX } else { self.replica.unit_version(context, from, unit).pages() };
        // For each page: absent, zeroes or data.
        let held = (0..).zip(self.held(context, from, whole));
        let kinds: Vec<Option<bool>> =
            held.map(|(page, is_held)| (has >> page & 1 == 1).then_some(is_held)).collect();
        let mut starts = self.replica.unit_version(context, to, unit) == Version::ZERO
            && self.holder_below(context, to, unit).is_some()
            && !Mutation::PartialMergedComplete.is_on();
        let mut first = 0;
        for run in kinds.chunk_by(Option::eq) {
            if let Some(has_data) = run[0] {
                let pages = PageRange::new(whole.first + first as u16, run.len() as u16);
                let entry =
                    self.next_entry(context, to, pages, has_data.then(|| data.slice(first, run.len())));
                let started = u64::from(std::mem::take(&mut starts)) << unit;
                let entry = starting_partial(entry, started);
                let is_packed = has_data && context.stores.view(self.replica.store).interleaves(to);
                self.submit_write(context, None, if is_packed { entry.into_copy() } else { entry }, false);
            }
            first += run.len();
        }
    }

    /// The pages that a moving unit may go on lacking in its new group. 0: it must arrive complete.
    pub(super) fn absent_in_move(&self, context: &Context<'_>, key: BlockKey, unit: u8) -> u16 {
        let (lineages, version) = (&context.shared.lineages, self.replica.unit_version(context, key, unit));
        // A whiteout that hides nothing does not move.
        let has_data = |layer| !self.reads_no_data(context, BlockKey { layer, ..key }, unit);
        let stays = is_sparse(version)
            && lineages.map().feature_level >= FeatureLevel::SAFE_DEFAULTS
            && lineages.get(key.lineage).is_some_and(|tree| !tree.moves_part())
            && context.stores.view(self.replica.store).interleaves(key)
            && self.holder_below(context, key, unit).is_some_and(has_data);
        if stays { version.absent() } else { 0 }
    }

    /// Writes a unit that has moved here, without its absent pages. The last entry answers the request.
    pub(super) fn sequence_partial(
        &mut self,
        context: &mut Context<'_>,
        request: RequestId,
        (key, whole): (BlockKey, PageRange),
        (data, absent): (PageData, u16),
        durability: Durability,
    ) {
        let (mut left, mut starts) = (!absent, 1 << whole.first_unit());
        while left != 0 {
            let first = left.trailing_zeros() as u16;
            let count = (left >> first).trailing_ones() as u16;
            left &= u16::MAX.unbounded_shl(u32::from(first + count));
            let (pages, run) =
                (PageRange::new(whole.first + first, count), data.slice(first.into(), count.into()));
            let entry = starting_partial(
                self.next_entry(context, key, pages, Some(run)),
                std::mem::take(&mut starts),
            );
            let request = (left == 0).then_some(request);
            self.submit_write(context, request, entry.into_copy(), durability == Durability::EveryWrite);
        }
    }

    /// Writes a partial unit whole, in its own layer. `read` has the pages below it, too.
    pub(super) fn sequence_completion(
        &mut self,
        context: &mut Context<'_>,
        key: BlockKey,
        unit: u8,
        read: ReadPages,
    ) {
        let whole = PageRange::of_unit(unit);
        let Some(stack) = self.replica.stack_from(context, key, whole) else { return };
        if self.reads_no_data(context, key, unit) {
            // A zeroed whole unit would lose its version. Each half leaves the content as it is.
            for first in [whole.first, whole.first + whole.count / 2] {
                let half = PageRange::new(first, whole.count / 2);
                self.sequence(context, None, key, half, None, false, Durability::OnFlush);
            }
        } else {
            let data = PageData { bytes: read.buffer.freeze(), checksums: read.checksums };
            self.sequence_moved(context, None, (key, whole), data, Durability::OnFlush);
        }
        let below: Vec<Layer> = self.holders(context, &stack, key, unit).skip(1).collect();
        for layer in below {
            self.check_for_unread(context, &stack, BlockKey { layer, ..key });
        }
    }

    /// Whether a layer reads only zeroes without capacity in a unit that it has, also in the pages that are absent.
    pub(super) fn reads_no_data(&self, context: &Context<'_>, key: BlockKey, unit: u8) -> bool {
        let whole = PageRange::of_unit(unit);
        let is_partial =
            self.replica.unit_version_after(context, key, unit, self.replica.applied).is_partial();
        match is_partial.then(|| self.replica.stack_from(context, key, whole)).flatten() {
            Some(stack) => !self.has_data(context, &stack, key, whole),
            None => self.is_whiteout(context, key, unit),
        }
    }
}
