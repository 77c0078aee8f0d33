//! Deleted data: the primary zeroes what no volume and no snapshot reads any more, so that the space is free.
//!
//! - Blocks of deleted lineages and layers are zeroed as a whole.
//! - In layers that remain, single units may become unread: every volume that could read them has newer ones.
//! - The same search also moves the units of layers that can be dropped (see `merges`), and blocks that belong
//!   in another pool (see `moves`). It erases the data behind the end of a volume, too (see `erase`).
//!
//! All of it is zeroed by ordinary writes of the group, without a client.

use xsan_protocol::ids::BlockKey;
use xsan_protocol::map;
use xsan_protocol::units::{PAGES_PER_BLOCK, PAGES_PER_UNIT, PageRange};

use super::Primary;
use crate::replication::context::Context;
use crate::replication::reclaim::BLOCKS_ZEROED;

/// Blocks looked at in one tick of a group.
const BLOCKS_SCANNED: usize = 256;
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

impl Primary {
    /// Starts the search: data was deleted, or may have been before this node led the group.
    pub fn search_for_deleted(&mut self, context: &mut Context<'_>) {
        self.search = Search::After(None);
        self.searches_from = self.replica.last.seq;
        self.cleared = None;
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
        let Search::After(mut after) = self.search else { return };
        // The store shows only blocks of applied entries. Layers that are merged get no blocks after these.
        if self.replica.applied < self.searches_from || !self.replica.is_view_fresh(context.shared.turn) {
            return;
        }
        if after.is_none() {
            if context.now_ns < self.searches_again_ns {
                return;
            }
            self.has_postponed = false;
        }
        let found = context.stores.view(self.replica.store).blocks_after(self.id, after, BLOCKS_SCANNED);
        let complete = found.len() < BLOCKS_SCANNED;
        for (key, _) in found {
            if !self.free_unread(context, key, &mut left) {
                self.search = Search::After(after);
                return;
            }
            after = Some(key);
        }
        self.searched_at = self.replica.last.seq;
        self.search = match (complete, self.has_postponed) {
            (false, _) => Search::After(after),
            (true, false) => Search::Done,
            (true, true) => Search::After(None),
        };
    }

    /// A block cannot be merged or moved now. The search goes on, because it may free the space that this needs.
    pub(super) fn search_again(&mut self, now_ns: u64) {
        (self.has_postponed, self.searches_again_ns) = (true, now_ns + SEARCH_AGAIN_NS);
        if self.search == Search::Done {
            self.search = Search::After(None);
        }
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
