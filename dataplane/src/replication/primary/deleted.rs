//! Deleted data: the primary zeroes what no volume and no snapshot reads any more, so that the space is free.
//!
//! - Blocks of deleted lineages and layers are zeroed as a whole.
//! - In layers that remain, single units may become unread: every volume that could read them has newer ones.
//!   If some of those are partial, their pages and these are joined first (see `partial`).
//! - The same search also moves the units of layers that can be dropped (see `merges`), and blocks that belong
//!   in another pool (see `moves`). It erases the data behind the end of a volume, too (see `truncation`).
//!
//! All of it is zeroed by ordinary writes of the group, without a client.
//! `searches` keeps the positions.

use xsan_formats::ids::{BlockKey, Layer, Lineage};
use xsan_formats::map;
use xsan_formats::units::{PAGES_PER_BLOCK, PAGES_PER_UNIT, PageRange};

use super::Primary;
use super::merges::Progress;
use super::searches::{Mode, Search, end_of};
use crate::replication::context::Context;
use crate::replication::reclaim::BLOCKS_ZEROED;

/// Blocks looked at in one tick of a group.
const BLOCKS_SCANNED: usize = 256;
/// The same for the search of one lineage, which mostly waits at its first block.
const LINEAGE_BLOCKS_SCANNED: usize = 32;
/// Layers that get a turn in one tick of a group, and the most of them that have blocks there.
const LAYER_TURNS: usize = 256;
const LAYERS_SCANNED: usize = 8;

fn mode_of(context: &Context<'_>, lineage: Lineage) -> Mode {
    let tree = context.shared.lineages.get(lineage);
    let to = context.shared.lineages.moves_to(lineage);
    tree.map_or(Mode::default(), |tree| Mode {
        is_moving: tree.is_moving(),
        is_turning: tree.is_turning(),
        to,
    })
}

impl Primary {
    /// The lineages that still have work, once all others are searched. `None`: these are not searched yet.
    pub fn unfinished(&self) -> Option<impl Iterator<Item = Lineage>> {
        let searched = self.searches.unfinished(self.replica.acked).filter(|_| self.is_active())?;
        Some(searched.chain(self.moves.block().map(|moving| moving.key().lineage)))
    }

    /// Starts the search: data was deleted, or may have been before this node led the group.
    pub fn search_for_deleted(&mut self, context: &mut Context<'_>) {
        self.searches.restart(self.replica.last.seq);
        context.shared.ticking.insert(self.id);
    }

    /// Starts the search of layers that merge, or have lost a reader.
    pub fn search_layers(&mut self, context: &mut Context<'_>, layers: &[(Lineage, Layer)]) {
        self.searches.start_layers(layers, self.replica.last.seq);
        context.shared.ticking.insert(self.id);
    }

    /// The layers whose search has not ended.
    pub fn searched_layers(&self) -> impl Iterator<Item = (Lineage, Layer)> {
        self.searches.layers.layers()
    }

    /// Zeroes the next few blocks of deleted data.
    pub(super) fn continue_search(&mut self, context: &mut Context<'_>) {
        if !self.is_active() || !self.serves() || !context.has_lease() {
            return;
        }
        let mut left = BLOCKS_ZEROED;
        self.continue_completions(context, &mut left);
        for key in self.searches.take_unread(context.now_ns) {
            if !self.free_unread(context, key, &mut left) {
                self.searches.note_unread(key);
            }
        }
        // The store shows only blocks of applied entries. Layers that are merged get no blocks after these.
        if !self.searches.may_continue(self.replica.applied)
            || !self.replica.is_view_fresh(context.shared.turn)
        {
            return;
        }
        self.search_all(context, &mut left);
        let mut lineages: Vec<Lineage> = self.searches.lineages().collect();
        // A reversal is short, and may free the space that other moves wait for.
        lineages.sort_by_key(|lineage| !mode_of(context, *lineage).is_turning);
        for lineage in lineages {
            self.search_lineage(context, lineage, &mut left);
        }
        self.continue_layers(context, &mut left);
    }

    fn continue_layers(&mut self, context: &mut Context<'_>, left: &mut usize) {
        let (mut ended, mut scanned, now_ns) = (Vec::new(), 0, context.now_ns);
        for own @ (lineage, layer) in self.searches.layers.next(LAYER_TURNS) {
            if scanned == LAYERS_SCANNED {
                break;
            }
            self.searches.layers.on_turn(own);
            let lineages = &context.shared.lineages;
            // The units of this layer would only wait for those of a merging layer below.
            let is_behind = |below| {
                lineages.merges().has(lineage, below)
                    && self.searches.layers.is_running((lineage, below), now_ns)
                    && !ended.contains(&(lineage, below))
            };
            if mode_of(context, lineage).is_moving {
                // The search of the move frees deleted layers. After it, merges begin again.
                ended.push(own);
            } else if self.searches.layers.is_running(own, now_ns)
                && !lineages.map().layers.parent(lineage, layer).is_some_and(is_behind)
            {
                let after = self.searches.layers.resume(own).map(|key| key.index);
                let view = context.stores.view(self.replica.store);
                let found = view.blocks_of_layer(self.id, own, after, LINEAGE_BLOCKS_SCANNED);
                scanned += usize::from(!found.is_empty());
                let is_complete = found.len() < LINEAGE_BLOCKS_SCANNED;
                let passes = |key: BlockKey| {
                    self.free_unread(context, key, left).then(|| self.searches.layers.pass(key)).is_some()
                };
                if found.into_iter().all(passes) && is_complete && !self.searches.layers.repeat(own) {
                    ended.push(own);
                }
            }
        }
        let has_merged =
            ended.iter().any(|(lineage, layer)| context.shared.lineages.merges().has(*lineage, *layer));
        if !has_merged || self.end_search(context) {
            ended.into_iter().for_each(|layer| self.searches.layers.finish(layer));
        }
    }

    fn search_all(&mut self, context: &mut Context<'_>, left: &mut usize) {
        let Search::After(after) = self.searches.position() else { return };
        let found = context.stores.view(self.replica.store).blocks_after(self.id, after, BLOCKS_SCANNED);
        let is_complete = found.len() < BLOCKS_SCANNED;
        for (key, _) in found {
            if mode_of(context, key.lineage).is_moving {
                self.searches.pass_lineage(key.lineage);
            } else if self.free_unread(context, key, left) {
                self.searches.pass(key);
            } else {
                return;
            }
        }
        if is_complete && self.end_search(context) {
            self.searches.finish();
        }
    }

    fn search_lineage(&mut self, context: &mut Context<'_>, lineage: Lineage, left: &mut usize) {
        if !self.searches.resume_lineage(lineage, mode_of(context, lineage), context.now_ns) {
            return;
        }
        let after = self.searches.position_in(lineage);
        let mut found =
            context.stores.view(self.replica.store).blocks_after(self.id, after, LINEAGE_BLOCKS_SCANNED);
        found.retain(|(key, _)| key.lineage == lineage);
        let is_complete = found.len() < LINEAGE_BLOCKS_SCANNED;
        for (key, _) in found {
            if !self.free_unread(context, key, left) {
                return;
            }
            self.searches.pass_in_lineage(key);
        }
        if is_complete && !self.searches.repeat_lineage(lineage) && self.end_search(context) {
            self.searches.finish_lineage(lineage);
        }
    }

    /// Notes the entries that must be acknowledged before a search counts. Returns `false` if that has to wait.
    fn end_search(&mut self, context: &mut Context<'_>) -> bool {
        // A truncation has skipped the data that clients have trimmed. A power loss must not bring that back.
        // A merge has skipped the units that newer ones hide. A power loss must not take those back.
        let is_flushed =
            self.replica.last.seq == self.searches.barrier || self.flushes.is_flushed(self.replica.last.seq);
        if let Some(lineage) = context.shared.lineages.shrinking_lineage().filter(|_| !is_flushed) {
            if !self.write_barrier(context, lineage) {
                return false;
            }
            self.searches.barrier = self.replica.last.seq;
        }
        self.searches.on_ended(self.replica.last.seq);
        true
    }

    /// Adds an entry that changes nothing. All earlier ones are on stable media before it is acknowledged.
    /// Returns `false` if that has to wait.
    pub(super) fn write_barrier(&mut self, context: &mut Context<'_>, lineage: Lineage) -> bool {
        let can_write =
            self.is_active() && self.serves() && context.stores.view(self.replica.store).admit(0).is_ok();
        if can_write {
            self.sequence(
                context,
                None,
                end_of(lineage),
                PageRange::new(0, 1),
                None,
                false,
                map::Durability::EveryWrite,
            );
        }
        can_write
    }

    /// Zeroes the units of a block that nothing reads. Returns `false` if that has to wait.
    fn free_unread(&mut self, context: &mut Context<'_>, key: BlockKey, left: &mut usize) -> bool {
        let tree = context.shared.lineages.get(key.lineage);
        let moves_whole = tree.is_some_and(|tree| tree.is_moving() && !tree.moves_part());
        if !moves_whole && context.shared.lineages.is_deleted(key) {
            // While this layer had the block, a leaving clone may have written it in a layer that the search has passed.
            let leaving = tree.filter(|tree| tree.is_moving()).cloned();
            return leaving.is_none_or(|tree| self.move_block(context, &tree, key, left))
                && self.zero_unread(context, key, PageRange::new(0, PAGES_PER_BLOCK as u16), left);
        }
        let Some(tree) = context.shared.lineages.get(key.lineage).cloned() else { return true };
        if tree.is_moving() {
            return !tree.moves_layer(key.layer) || self.move_block(context, &tree, key, left);
        }
        if !self.erase_block(context, &tree, key, left) {
            return false;
        }
        let (is_top, into) =
            (tree.is_top(key.layer), context.shared.lineages.merges().target(key.lineage, key.layer));
        if is_top && into.is_none() {
            return true;
        }
        // The store shows the units of applied entries only.
        let pages = PageRange::new(0, PAGES_PER_BLOCK as u16);
        let is_settled = self.replica.is_view_fresh(context.shared.turn)
            && self.replica.newest_unacked_of_block(key, pages).is_none()
            && self.replica.applied >= self.replica.acked;
        if !is_settled {
            return false;
        }
        let (units, shadowed) = if is_top { (0, 0) } else { self.unread_units(context, &tree, key) };
        if units == 0 {
            let mut merges =
                if shadowed == 0 { Vec::new() } else { self.merges_above(context, &tree, key, shadowed) };
            if let Some(into) = into.filter(|_| merges.is_empty()) {
                let must_wait;
                (merges, must_wait) = self.merges_of(context, key, into);
                if must_wait {
                    self.searches.layers.postpone(key, context.now_ns);
                }
            }
            // The blocks behind this one must not wait for it. They may free the room that it needs.
            match self.merge_units(context, merges, left) {
                Progress::Runs => return false,
                Progress::Stuck if into.is_none() => self.searches.retry(key, context.now_ns),
                Progress::Stuck | Progress::Delayed => self.searches.layers.postpone(key, context.now_ns),
                Progress::Done => {}
            }
            return true;
        }
        let mut unit = 0;
        while unit < u64::BITS {
            let count = (units >> unit).trailing_ones();
            if count > 0 {
                let pages = PAGES_PER_UNIT as u32;
                let range = PageRange::new((unit * pages) as u16, (count * pages) as u16);
                if !self.zero_unread(context, key, range, left) {
                    return false;
                }
            }
            unit += count + 1;
        }
        into.is_none() && shadowed == 0
    }

    /// Writes zeroes to whole units. Returns `false` if the write has to wait.
    pub(super) fn zero_unread(
        &mut self,
        context: &mut Context<'_>,
        key: BlockKey,
        pages: PageRange,
        left: &mut usize,
    ) -> bool {
        // A reversal of a move relies on it that freed blocks and marks never come back.
        let is_moving = context.shared.lineages.get(key.lineage).is_some_and(|tree| tree.is_moving());
        let durability = if is_moving { map::Durability::EveryWrite } else { map::Durability::OnFlush };
        if *left == 0
            || !self.takes_writes_of(key, pages)
            || context.stores.view(self.replica.store).admit(0).is_err()
        {
            return false;
        }
        *left -= 1;
        self.sequence(context, None, key, pages, None, false, durability);
        true
    }
}
