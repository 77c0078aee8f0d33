//! Searches: how far the primary has come in its walks over the blocks of its group.
//!
//! One search passes all blocks. A lineage that moves, or whose blocks have to wait, gets a search of its own.
//! So it delays no other lineage. `layer_searches` has those for deleted snapshots.
//!
//! `deleted` does the work at each block. This file knows no store and writes no entry.

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::ids::{BlockIndex, BlockKey, Layer, Lineage, Seq};
use xsan_formats::map::MOVED;

use super::layer_searches::LayerSearches;

/// Blocks with unread units that are noted one by one. With more, the search looks at all blocks.
const UNREAD_MAX: usize = 1024;
/// Wait before the next search for blocks that could not be moved or erased.
const SEARCH_AGAIN_NS: u64 = 1_000_000_000;
/// Wait before the next attempt to free units that only cost space.
const RETRY_STUCK_NS: u64 = 3_000_000_000;

/// Position of the search of all blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Search {
    #[default]
    Done,
    /// It continues after this block; `None`: it starts with the first.
    After(Option<BlockKey>),
}

/// The state of a lineage's move. Each change starts the lineage's search again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Mode {
    pub is_moving: bool,
    pub is_turning: bool,
    /// One clone may leave its family directly after another.
    pub to: Option<Lineage>,
}

/// The search of one lineage.
#[derive(Clone, Copy, Debug, Default)]
struct LineageSearch {
    /// It continues after this block; `None`: it starts with the first, at `again_ns`.
    after: Option<BlockKey>,
    again_ns: u64,
    /// It has passed a block that had to wait, so it starts again at the end.
    has_postponed: bool,
    mode: Mode,
}

#[derive(Debug, Default)]
pub(super) struct Searches {
    all: Search,
    /// The searches continue once this entry is applied.
    from: Seq,
    /// The newest entry when the last search ended.
    ended_at: Seq,
    /// The last entry that was written only to flush the earlier ones.
    pub barrier: Seq,
    lineages: BTreeMap<Lineage, LineageSearch>,
    pub layers: LayerSearches,
    /// Blocks that may have units that no volume or snapshot reads any more.
    unread: BTreeSet<BlockKey>,
    /// Such blocks whose units cannot be freed now. Nothing waits for them, and they are noted again at `retry_ns`.
    stuck: BTreeSet<BlockKey>,
    retry_ns: u64,
    /// The last block whose remains the present search has removed from the new pool.
    cleared: Option<BlockKey>,
    /// The last blocks of volumes whose last unit the present search has tried to erase behind their end.
    /// `false`: that has failed.
    erased: BTreeMap<BlockKey, bool>,
}

/// The key behind all blocks of a lineage.
pub(super) const fn end_of(lineage: Lineage) -> BlockKey {
    BlockKey { lineage, layer: MOVED, index: BlockIndex(u32::MAX) }
}

impl Searches {
    pub fn is_idle(&self) -> bool {
        self.all == Search::Done
            && self.lineages.is_empty()
            && self.layers.is_empty()
            && self.unread.is_empty()
            && self.stuck.is_empty()
    }

    /// The lineages that still have work, once all others are searched. `None`: these are not searched yet.
    pub fn unfinished(&self, acked: Seq) -> Option<impl Iterator<Item = Lineage>> {
        let is_searched = self.all == Search::Done && acked >= self.ended_at;
        is_searched.then(|| self.lineages().chain(self.unread.iter().map(|key| key.lineage)))
    }

    /// Starts the search of all blocks again. It waits until the entry `last` is applied.
    pub fn restart(&mut self, last: Seq) {
        self.all = Search::After(None);
        self.from = last;
        self.erased.clear();
    }

    /// Starts the search of these layers. It waits until the entry `last` is applied.
    pub fn start_layers(&mut self, layers: &[(Lineage, Layer)], last: Seq) {
        layers.iter().for_each(|layer| self.layers.note(*layer));
        self.from = last;
    }

    pub fn may_continue(&self, applied: Seq) -> bool {
        applied >= self.from
    }

    /// A search has ended. It counts once the entries up to `last` are acknowledged.
    pub const fn on_ended(&mut self, last: Seq) {
        self.ended_at = last;
    }

    pub const fn position(&self) -> Search {
        self.all
    }

    pub const fn pass(&mut self, key: BlockKey) {
        self.all = Search::After(Some(key));
    }

    /// Leaves the blocks of a lineage to a search of its own.
    pub fn pass_lineage(&mut self, lineage: Lineage) {
        self.lineages.entry(lineage).or_default();
        self.pass(end_of(lineage));
    }

    pub const fn finish(&mut self) {
        self.all = Search::Done;
    }

    /// The lineages that have a search of their own.
    pub fn lineages(&self) -> impl Iterator<Item = Lineage> {
        self.lineages.keys().copied()
    }

    /// Returns whether the search of one of the `lineages` may continue now.
    pub fn resume_lineage(&mut self, lineage: Lineage, mode: Mode, now_ns: u64) -> bool {
        let search = self.lineages.get_mut(&lineage).expect("the caller has listed it");
        if search.mode != mode {
            *search = LineageSearch { mode, ..LineageSearch::default() };
            self.cleared = None;
        }
        if search.after.is_none() {
            if now_ns < search.again_ns {
                return false;
            }
            search.has_postponed = false;
        }
        true
    }

    /// The key after which the search of one of the `lineages` continues.
    pub fn position_in(&self, lineage: Lineage) -> Option<BlockKey> {
        self.lineages[&lineage].after.or(lineage.0.checked_sub(1).map(Lineage).map(end_of))
    }

    pub fn pass_in_lineage(&mut self, key: BlockKey) {
        self.lineages.entry(key.lineage).or_default().after = Some(key);
    }

    /// A block cannot be moved or erased now. The search goes on, because it may free the space for that.
    pub fn postpone(&mut self, lineage: Lineage, now_ns: u64) {
        let search = self.lineages.entry(lineage).or_default();
        (search.has_postponed, search.again_ns) = (true, now_ns + SEARCH_AGAIN_NS);
    }

    /// At the end of a lineage: starts its search again if a block was postponed. Returns whether it did.
    pub fn repeat_lineage(&mut self, lineage: Lineage) -> bool {
        let search = self.lineages.get_mut(&lineage).filter(|search| search.has_postponed);
        search.map(|search| search.after = None).is_some()
    }

    pub fn finish_lineage(&mut self, lineage: Lineage) {
        self.lineages.remove(&lineage);
    }

    pub fn note_unread(&mut self, key: BlockKey) {
        self.unread.insert(key);
    }

    /// Looks at a block again later. Its lineage counts as searched meanwhile.
    pub fn retry(&mut self, key: BlockKey, now_ns: u64) {
        if self.stuck.len() <= UNREAD_MAX {
            self.stuck.insert(key);
        }
        self.retry_ns = now_ns + RETRY_STUCK_NS;
    }

    /// Takes the noted blocks. If they are too many, the search of all blocks finds them instead.
    pub fn take_unread(&mut self, now_ns: u64) -> BTreeSet<BlockKey> {
        if now_ns >= self.retry_ns {
            self.unread.append(&mut self.stuck);
        }
        if self.unread.len() > UNREAD_MAX {
            self.unread.clear();
            self.all = Search::After(None);
        }
        std::mem::take(&mut self.unread)
    }

    /// The new pool has removed the remains of a block.
    pub const fn on_cleared(&mut self, block: BlockKey) {
        self.cleared = Some(block);
    }

    pub fn has_cleared(&self, block: BlockKey) -> bool {
        self.cleared == Some(block)
    }

    /// The last unit of a volume has only zeroes behind the end.
    pub fn on_erased(&mut self, key: BlockKey) {
        self.erased.insert(key, true);
    }

    pub fn on_truncation_failed(&mut self, key: BlockKey) {
        self.erased.insert(key, false);
    }

    pub fn has_erased(&self, key: BlockKey) -> bool {
        self.erased.get(&key) == Some(&true)
    }

    /// Whether the truncation of the block's last unit has failed. The next search tries again.
    pub fn take_failed_truncation(&mut self, key: BlockKey) -> bool {
        self.erased.get(&key) == Some(&false) && self.erased.remove(&key).is_some()
    }
}

#[cfg(any(test, feature = "testing"))]
impl Searches {
    /// `last`: the newest entry of the group.
    pub fn check_invariants(&self, last: Seq) {
        assert!(self.from <= last, "a search begins after an entry that exists");
        assert!(self.ended_at <= last, "a search ends at an entry that exists");
        for (lineage, search) in &self.lineages {
            let is_inside = search.after.is_none_or(|key| key.lineage == *lineage);
            assert!(is_inside, "the search of a lineage stays in that lineage");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A lost page below a partial unit kept every layer of its lineage in the map.
    #[test]
    fn a_block_that_cannot_be_freed_is_retried_and_delays_no_merge() {
        let (mut searches, key) = (Searches::default(), BlockKey::default());
        searches.retry(key, 5);
        assert_eq!(searches.unfinished(Seq(0)).map(Iterator::count), Some(0));
        assert!(!searches.is_idle() && searches.take_unread(6).is_empty());
        assert_eq!(searches.take_unread(5 + RETRY_STUCK_NS), [key].into());
        assert!(searches.is_idle());
    }
}
