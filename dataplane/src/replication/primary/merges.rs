//! Merging: the units of a layer move into the layer below, so that the map can drop the empty layer.
//!
//! Without this, each snapshot would leave a layer for ever, although it was deleted long ago.
//! `map::Merges` chooses the layers: only what reads the upper layer reads the lower one.
//! All layers of a run of deleted snapshots move their units directly to the layer below the run.
//! The search of `deleted` moves the units, one block at a time.
//! The control plane drops the layer once all groups are searched.
//!
//! `partial` uses the same steps to move single pages down, and to complete a unit in its own layer.
//!
//! Invariants
//! - A unit is in the lower layer before it leaves the upper one, and both have the same content.
//!   A whiteout that hides nothing leaves both.
//! - A unit passes no layer that has it too: the older copy would hide it. So a run is emptied from its lowest layer upwards.
//! - A unit that a client has changed since it was read does not move. The search tries again.

use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, Layer, Version};
use xsan_formats::map::{Durability, Room};
use xsan_formats::mutation::Mutation;
use xsan_formats::units::{PAGE_SIZE, PageRange, UNIT_SIZE, UNITS_PER_BLOCK};

use super::Primary;
use crate::replication::context::{Context, ReadPurpose};
use crate::replication::pace::Work;
use crate::store::{ReadPages, is_sparse, merges_without_growth};

/// A unit that is to be moved. `key` is its block in the upper layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Merge {
    pub key: BlockKey,
    pub unit: u8,
    /// The layer of `key`: the unit is partial, and is completed there.
    pub into: Layer,
    /// It frees a unit, or the map waits for it. Otherwise nothing depends on it.
    pub is_needed: bool,
}

/// A unit that is being read for a merge.
#[derive(Clone, Copy, Debug)]
pub(super) struct MergeRead {
    key: BlockKey,
    unit: u8,
    is_needed: bool,
    /// Neither replicas nor keepers could return it.
    has_failed: bool,
}

/// The result of an attempt to start a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    Reading,
    /// The pace, a lock or the lack of buffers delays it.
    Later,
    /// It must wait for the reports or the packing of the members.
    Busy,
    NoRoom,
    /// The last attempt could not read the unit.
    Failed,
}

/// The state of the merges of one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Progress {
    Done,
    /// The remaining units find no room, or cannot be read.
    Stuck,
    Delayed,
    /// The search must wait at this block.
    Runs,
}

impl Primary {
    /// The work that moves the units of a block to the layer `into`, and whether others wait for a layer in between.
    pub(super) fn merges_of(&self, context: &Context<'_>, key: BlockKey, into: Layer) -> (Vec<Merge>, bool) {
        let versions = context.stores.view(self.replica.store).unit_versions(self.id, key);
        let held = (0..UNITS_PER_BLOCK as u8).filter(|unit| versions[usize::from(*unit)] != Version::ZERO);
        let (free, waiting): (Vec<u8>, Vec<u8>) =
            held.partition(|unit| self.can_reach(context, (key, *unit), into));
        let merge = |unit: u8| {
            let must_complete = versions[usize::from(unit)].is_partial()
                && !self.takes_pages(context, BlockKey { layer: into, ..key }, unit);
            Merge { key, unit, into: if must_complete { key.layer } else { into }, is_needed: true }
        };
        (free.into_iter().map(merge).collect(), !waiting.is_empty())
    }

    /// Whether no layer between that of `key` and `into` has the unit.
    fn can_reach(&self, context: &Context<'_>, (key, unit): (BlockKey, u8), into: Layer) -> bool {
        self.holder_below(context, key, unit) <= Some(into) || Mutation::RunMergedUnordered.is_on()
    }

    /// Starts the merges of one block. The caller has checked that no entry of the block is unacknowledged.
    pub(super) fn merge_units(
        &mut self,
        context: &mut Context<'_>,
        merges: Vec<Merge>,
        left: &mut usize,
    ) -> Progress {
        let has_failed = |merge: &Merge| self.merge_read(*merge).map(|index| self.merges[index].has_failed);
        let states: Vec<bool> = merges.iter().filter_map(has_failed).collect();
        if states.contains(&true) {
            if states.contains(&false) {
                return Progress::Runs;
            }
            self.merges.retain(|read| !merges.iter().any(|one| (one.key, one.unit) == (read.key, read.unit)));
            return Progress::Stuck;
        }
        let mut progress = Progress::Done;
        for merge in merges {
            match self.start_merge(context, merge, left) {
                Start::Reading => progress = Progress::Runs,
                Start::Busy => return Progress::Runs,
                Start::NoRoom | Start::Failed => progress = progress.max(Progress::Stuck),
                Start::Later => return progress.max(Progress::Delayed),
            }
        }
        progress
    }

    fn merge_read(&self, merge: Merge) -> Option<usize> {
        self.merges.iter().position(|read| (read.key, read.unit) == (merge.key, merge.unit))
    }

    /// Starts to read a unit for a merge, unless it is being read already.
    pub(super) fn start_merge(&mut self, context: &mut Context<'_>, merge: Merge, left: &mut usize) -> Start {
        match self.merge_read(merge) {
            Some(index) if self.merges[index].has_failed => {
                self.merges.swap_remove(index);
                return Start::Failed;
            }
            Some(_) => return Start::Reading,
            None => {}
        }
        let Merge { key, unit, into, is_needed } = merge;
        let pages = PageRange::of_unit(unit);
        let version = self.replica.unit_version_after(context, key, unit, self.replica.applied);
        // The units below a partial one may still be on their way from another pool.
        if version.is_partial()
            && context.shared.lineages.map().copied_from(key.lineage).is_some()
            && context.stores.view(self.replica.store).interleaves(key)
        {
            return Start::Failed;
        }
        let is_completion = into == key.layer;
        let is_empty = if is_completion {
            self.reads_no_data(context, key, unit)
        } else {
            self.is_whiteout(context, key, unit)
        };
        if version != self.replica.unit_version(context, key, unit) {
            return Start::Later;
        }
        match self.admit_merge(context, merge, is_empty) {
            Ok(()) => {}
            Err(Code::Busy) => return Start::Busy,
            Err(Code::StorageFull) => return Start::NoRoom,
            Err(_) => return Start::Later,
        }
        let bytes = match version.pages().count_ones() as usize {
            _ if is_empty => PAGE_SIZE,
            _ if is_completion => UNIT_SIZE,
            count => count * PAGE_SIZE,
        };
        let can_start = *left > 0
            && self.takes_writes_of(key, pages)
            && context.shared.pace.grant(context.now_ns, Work::Merge, bytes);
        let job = self.read_job(key, pages, ReadPurpose::Merge { into, version });
        let reads = can_start
            && if is_completion {
                self.read_complete(context, job)
            } else {
                context.read(self.replica.store, job)
            };
        if !reads {
            return Start::Later;
        }
        self.merges.push(MergeRead { key, unit, is_needed, has_failed: false });
        *left -= 1;
        Start::Reading
    }

    /// Checks the room of all members for a unit that may grow, because it arrives plain and hot. See `room`.
    ///
    /// # Errors
    /// - `Busy`: a member has not reported recently, or must pack first.
    /// - `StorageFull`: a member has too little room.
    fn admit_merge(&mut self, context: &mut Context<'_>, merge: Merge, is_empty: bool) -> Result<(), Code> {
        let (key, view) = (merge.key, context.stores.view(self.replica.store));
        let is_cold = self.replica.unit_version(context, key, merge.unit).is_cold();
        if context.shared.fill_limit().is_some() && (is_cold || !is_empty && view.may_be_packed(key.lineage))
        {
            let needed = match view.packs(key.lineage) && !is_cold {
                _ if self.may_borrow(context, merge) => Room::Scarce,
                true => Room::Crowded,
                false => Room::Free,
            };
            let least = self.least_room(context).filter(|_| !self.waits_for_packing(context, key.lineage));
            let least = least.ok_or(Code::Busy)?;
            if least > needed {
                context.note_waiting_merge(key.lineage);
                return Err(Code::StorageFull);
            }
            if least == Room::Scarce && !context.may_borrow_now() {
                return Err(Code::Busy);
            }
        } else if !is_empty && (self.interleaves_again(context, merge) || self.fits_here(context, merge)) {
            let least =
                self.least_room(context).filter(|_| !self.is_packing_behind(context)).ok_or(Code::Busy)?;
            match least {
                _ if !self.may_borrow(context, merge) => {}
                Room::None => {
                    context.note_waiting_merge(key.lineage);
                    return Err(Code::StorageFull);
                }
                Room::Scarce if !context.may_borrow_now() => return Err(Code::Busy),
                _ => {}
            }
        }
        self.admit_entries(context, merge)
    }

    /// Whether the merge moves a few pages to a plain unit, which the stores then interleave.
    fn interleaves_again(&self, context: &Context<'_>, Merge { key, unit, into, .. }: Merge) -> bool {
        let to = BlockKey { layer: into, ..key };
        let below = self.replica.unit_version(context, to, unit);
        into != key.layer
            && (below.is_partial()
                || below == Version::ZERO && is_sparse(self.replica.unit_version(context, key, unit)))
            && context.stores.view(self.replica.store).interleaves(to)
    }

    /// Whether the merge needs no room in this store, and at most one unit in a store that has interleaved its target.
    fn fits_here(&self, context: &Context<'_>, Merge { key, unit, into, .. }: Merge) -> bool {
        let (view, to) = (context.stores.view(self.replica.store), BlockKey { layer: into, ..key });
        into != key.layer && view.may_grow_elsewhere(self.id, to, PageRange::of_unit(unit))
    }

    /// Whether the merge may use the reserve of a store that is full for clients.
    ///
    /// In a lineage with packed units, only a completion frees the unit below. It stays as large, or is packed again.
    /// Two partial units become one, which is interleaved again and may be too large to share its place.
    fn may_borrow(&self, context: &Context<'_>, merge @ Merge { key, unit, into, is_needed }: Merge) -> bool {
        let view = context.stores.view(self.replica.store);
        if self.fits_here(context, merge) {
            return true;
        } else if self.interleaves_again(context, merge) {
            let [upper, lower] = [key, BlockKey { layer: into, ..key }]
                .map(|key| self.replica.unit_version(context, key, unit));
            return lower != Version::ZERO && merges_without_growth(upper, lower);
        }
        let stays_small =
            view.packs(key.lineage) || view.may_be_packed(key.lineage) && !view.is_packed(self.id, key);
        is_needed && into == key.layer && stays_small && context.shared.fill_limit().is_some()
    }

    /// Checks whether the stores take the entries of a merge now.
    fn admit_entries(&mut self, context: &mut Context<'_>, merge: Merge) -> Result<(), Code> {
        let (to, pages) = (BlockKey { layer: merge.into, ..merge.key }, PageRange::of_unit(merge.unit));
        match self.admit_write(context, to, pages, self.needs_room(context, merge)) {
            Err(Code::StorageFull) if self.may_borrow(context, merge) => Ok(()),
            admitted => admitted,
        }
    }

    /// A unit was read, to be moved to the layer `into`.
    pub(super) fn finish_merge(
        &mut self,
        context: &mut Context<'_>,
        key: BlockKey,
        pages: PageRange,
        (into, version): (Layer, Version),
        read: ReadPages,
    ) {
        let is_needed = self.take_merge(key, pages).is_some_and(|read| read.is_needed);
        let (to, unit) = (BlockKey { layer: into, ..key }, pages.first_unit());
        let (merge, now) =
            (Merge { key, unit, into, is_needed }, self.replica.unit_version(context, key, unit));
        // Whatever prevents the move now, the search tries again.
        let can_move = now == version
            && self.is_merge_wanted(context, merge, version)
            && self.is_active()
            && self.serves()
            && !self.is_pushing(to, pages)
            && !self.is_pushing(key, pages)
            && self.admit_entries(context, merge).is_ok();
        if !can_move {
            return;
        }
        if to == key {
            return self.sequence_completion(context, key, unit, read);
        }
        if version.is_partial() {
            self.sequence_pages(context, (key, to), unit, read);
        } else if self.is_needed_below(context, (key, unit), into) {
            self.sequence_copy(context, (key, to), unit, read);
        } else {
            self.sequence(context, None, to, pages, None, false, Durability::OnFlush);
        }
        // All these entries are on stable media before this one is acknowledged.
        // Otherwise a power loss could undo the move after the map has dropped the layer.
        self.sequence(context, None, key, pages, None, false, Durability::EveryWrite);
        // A client may have written to a layer above since the search.
        self.searches.note_unread(to);
    }

    /// Whether the present map and the layers below still allow the merge of a unit with this version.
    fn is_merge_wanted(
        &self,
        context: &Context<'_>,
        Merge { key, unit, into, .. }: Merge,
        version: Version,
    ) -> bool {
        let Some(tree) = context.shared.lineages.get(key.lineage).filter(|tree| !tree.is_moving()) else {
            return false;
        };
        let is_of_map = context.shared.lineages.merges().target(key.lineage, key.layer) == Some(into)
            && self.can_reach(context, (key, unit), into);
        if !version.is_partial() {
            return is_of_map;
        }
        let is_next =
            || tree.has_same_views(key.layer, into) && self.holder_below(context, key, unit) == Some(into);
        into == key.layer
            || (is_of_map || is_next()) && self.takes_pages(context, BlockKey { layer: into, ..key }, unit)
    }

    /// Whether the merge writes data.
    fn needs_room(&self, context: &Context<'_>, Merge { key, unit, into, .. }: Merge) -> bool {
        if into == key.layer {
            return !self.reads_no_data(context, key, unit);
        }
        self.is_needed_below(context, (key, unit), into)
    }

    /// Whether the layer `into` needs the unit, because the unit has data or may hide data of an older layer.
    fn is_needed_below(&self, context: &Context<'_>, (key, unit): (BlockKey, u8), into: Layer) -> bool {
        !self.is_whiteout(context, key, unit)
            || self.holder_below(context, BlockKey { layer: into, ..key }, unit).is_some()
                && !Mutation::WhiteoutDropped.is_on()
    }

    /// A unit could not be read.
    pub(super) fn fail_merge(&mut self, key: BlockKey, pages: PageRange, code: Code) {
        let lasts = matches!(code, Code::KeepersUnreachable | Code::FragmentsLost | Code::ChecksumMismatch);
        let failed = self.take_merge(key, pages).filter(|read| lasts && read.is_needed);
        self.merges.extend(failed.map(|read| MergeRead { has_failed: true, ..read }));
    }

    fn take_merge(&mut self, key: BlockKey, pages: PageRange) -> Option<MergeRead> {
        let index = self.merges.iter().position(|read| (read.key, read.unit) == (key, pages.first_unit()))?;
        Some(self.merges.swap_remove(index))
    }
}

#[cfg(any(test, feature = "testing"))]
impl Primary {
    pub(super) fn check_merges(&self) {
        let units = self.merges.iter().map(|merge| (merge.key, merge.unit));
        assert!(crate::testing::are_distinct(units), "a unit is in one merge at a time");
    }
}
