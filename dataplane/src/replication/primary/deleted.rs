//! Deleted data: the primary zeroes what no volume and no snapshot reads any more, so that the space is free.
//!
//! - Blocks of deleted lineages and layers are zeroed as a whole.
//! - In layers that remain, single units may become unread: every volume that could read them has newer ones.
//! - The same search also moves the units of layers that can be dropped (see `merges`), and blocks that belong
//!   in another pool (see `moves`). It erases the data behind the end of a volume, too (see `erase`).
//!
//! All of it is zeroed by ordinary writes of the group, without a client.
//!
//! A lineage that moves, or whose blocks have to wait, gets a search of its own. So it delays no other lineage.

use xsan_protocol::ids::{BlockIndex, BlockKey, Lineage};
use xsan_protocol::map::{self, MOVED};
use xsan_protocol::units::{PAGES_PER_BLOCK, PAGES_PER_UNIT, PageRange};

use super::Primary;
use crate::replication::context::Context;
use crate::replication::reclaim::BLOCKS_ZEROED;

/// Blocks looked at in one tick of a group.
const BLOCKS_SCANNED: usize = 256;
/// The same for the search of one lineage, which mostly waits at its first block.
const LINEAGE_BLOCKS_SCANNED: usize = 32;
/// Blocks with unread units that are noted one by one. With more, the search looks at all blocks.
const UNREAD_MAX: usize = 1024;

/// Wait before the next search for blocks that could not be merged or moved.
const SEARCH_AGAIN_NS: u64 = 1_000_000_000;

/// Position of the search for deleted data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Search {
    Done,
    /// It continues after this block; `None`: it starts with the first.
    After(Option<BlockKey>),
}

/// The search of one lineage.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LineageSearch {
    /// It continues after this block; `None`: it starts with the first, at `again_ns`.
    after: Option<BlockKey>,
    again_ns: u64,
    /// It has passed a block that had to wait, so it starts again at the end.
    has_postponed: bool,
    /// Whether the lineage moves, and whether that move is turning. Each change starts the search again.
    mode: (bool, bool),
}

/// The key behind all blocks of a lineage.
const fn end_of(lineage: Lineage) -> BlockKey {
    BlockKey { lineage, layer: MOVED, index: BlockIndex(u32::MAX) }
}

fn mode_of(context: &Context<'_>, lineage: Lineage) -> (bool, bool) {
    context.shared.lineages.get(lineage).map_or((false, false), |tree| (tree.is_moving(), tree.is_turning()))
}

impl Primary {
    /// The lineages that still have work, once all others are searched. `None`: these are not searched yet.
    pub fn unfinished(&self) -> Option<impl Iterator<Item = Lineage>> {
        let is_searched =
            self.is_active() && self.search == Search::Done && self.replica.acked >= self.searched_at;
        let unread = self.unread.iter().map(|key| key.lineage);
        is_searched.then(|| self.lineage_searches.keys().copied().chain(unread).chain(self.moving_lineage()))
    }

    /// Starts the search: data was deleted, or may have been before this node led the group.
    pub fn search_for_deleted(&mut self, context: &mut Context<'_>) {
        self.search = Search::After(None);
        self.searches_from = self.replica.last.seq;
        self.erased.clear();
        context.shared.ticking.insert(self.id);
    }

    /// Zeroes the next few blocks of deleted data.
    pub(super) fn continue_search(&mut self, context: &mut Context<'_>) {
        if !self.is_active() || !self.serves() || !context.has_lease() {
            return;
        }
        let mut left = BLOCKS_ZEROED;
        if self.unread.len() > UNREAD_MAX {
            self.unread.clear();
            self.search = Search::After(None);
        }
        for key in std::mem::take(&mut self.unread) {
            if !self.free_unread(context, key, &mut left) {
                self.unread.insert(key);
            }
        }
        // The store shows only blocks of applied entries. Layers that are merged get no blocks after these.
        if self.replica.applied < self.searches_from || !self.replica.is_view_fresh(context.shared.turn) {
            return;
        }
        self.search_all(context, &mut left);
        let mut lineages: Vec<Lineage> = self.lineage_searches.keys().copied().collect();
        // A reversal is short, and may free the space that other moves wait for.
        lineages.sort_by_key(|lineage| !mode_of(context, *lineage).1);
        for lineage in lineages {
            self.search_lineage(context, lineage, &mut left);
        }
    }

    fn search_all(&mut self, context: &mut Context<'_>, left: &mut usize) {
        let Search::After(after) = self.search else { return };
        let found = context.stores.view(self.replica.store).blocks_after(self.id, after, BLOCKS_SCANNED);
        let is_complete = found.len() < BLOCKS_SCANNED;
        for (key, _) in found {
            if mode_of(context, key.lineage).0 {
                self.lineage_searches.entry(key.lineage).or_default();
                self.search = Search::After(Some(end_of(key.lineage)));
            } else if self.free_unread(context, key, left) {
                self.search = Search::After(Some(key));
            } else {
                return;
            }
        }
        if is_complete && self.end_search(context) {
            self.search = Search::Done;
        }
    }

    fn search_lineage(&mut self, context: &mut Context<'_>, lineage: Lineage, left: &mut usize) {
        let mode = mode_of(context, lineage);
        let search = self.lineage_searches.get_mut(&lineage).expect("the caller has listed it");
        if search.mode != mode {
            *search = LineageSearch { mode, ..LineageSearch::default() };
            self.cleared = None;
        }
        if search.after.is_none() {
            if context.now_ns < search.again_ns {
                return;
            }
            search.has_postponed = false;
        }
        let after = search.after.or(lineage.0.checked_sub(1).map(Lineage).map(end_of));
        let mut found =
            context.stores.view(self.replica.store).blocks_after(self.id, after, LINEAGE_BLOCKS_SCANNED);
        found.retain(|(key, _)| key.lineage == lineage);
        let is_complete = found.len() < LINEAGE_BLOCKS_SCANNED;
        for (key, _) in found {
            if !self.free_unread(context, key, left) {
                return;
            }
            self.lineage_searches.entry(lineage).or_default().after = Some(key);
        }
        if is_complete && self.lineage_searches[&lineage].has_postponed {
            self.lineage_searches.entry(lineage).or_default().after = None;
        } else if is_complete && self.end_search(context) {
            self.lineage_searches.remove(&lineage);
        }
    }

    /// Notes the entries that must be acknowledged before a search counts. Returns `false` if that has to wait.
    fn end_search(&mut self, context: &mut Context<'_>) -> bool {
        // An erasure has skipped the data that clients have trimmed. A power loss must not bring that back.
        let is_flushed =
            self.replica.last.seq.0 == 0 || self.flushed.is_some_and(|seq| seq >= self.replica.last.seq);
        if let Some(lineage) = context.shared.lineages.erased_lineage().filter(|_| !is_flushed)
            && !self.write_barrier(context, lineage)
        {
            return false;
        }
        self.searched_at = self.replica.last.seq;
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

    /// A block cannot be merged, moved or erased now. The search goes on, because it may free the space for that.
    pub(super) fn search_again(&mut self, lineage: Lineage, now_ns: u64) {
        let search = self.lineage_searches.entry(lineage).or_default();
        (search.has_postponed, search.again_ns) = (true, now_ns + SEARCH_AGAIN_NS);
    }

    /// Zeroes the units of a block that nothing reads. Returns `false` if that has to wait.
    fn free_unread(&mut self, context: &mut Context<'_>, key: BlockKey, left: &mut usize) -> bool {
        let is_moving = context.shared.lineages.get(key.lineage).is_some_and(|tree| tree.is_moving());
        if !is_moving && context.shared.lineages.is_deleted(key) {
            return self.zero_unread(context, key, PageRange::new(0, PAGES_PER_BLOCK as u16), left);
        }
        let Some(tree) = context.shared.lineages.get(key.lineage).cloned() else { return true };
        if tree.is_moving() {
            return self.move_block(context, key, tree.is_turning(), left);
        }
        if !self.erase_block(context, &tree, key, left) {
            return false;
        }
        let (is_top, into) = (tree.is_top(key.layer), tree.merges_into(key.layer));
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
        let units = if is_top { 0 } else { self.unread_units(context, &tree, key) };
        if let (0, Some(into)) = (units, into) {
            return self.merge_block(context, key, into, left);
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
        into.is_none()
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
