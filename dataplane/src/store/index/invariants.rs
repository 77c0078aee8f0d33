//! Checks the invariants of the index, for `store::invariants`: each block, and all lists and sums over the blocks.

use std::collections::BTreeMap;
use std::ops::Range;

use xsan_formats::disk::block_record::NO_CAPACITY;
use xsan_formats::disk::changes::change_bytes;
use xsan_formats::ids::{GroupId, Layer};
use xsan_formats::units::{PAGES_PER_UNIT, UNITS_PER_BLOCK};

use super::{Block, CLEAN, GroupUsage, IN_LOG, Index, NO_SLOT, Snapshot};

impl Index {
    /// `journal`: the positions that are durable and kept. `cycle`: the blocks of the running destage cycle.
    pub fn check_invariants(&self, journal: Range<u64>, cycle: &[Snapshot]) {
        self.all_blocks().for_each(|(_, block)| block.check_invariants(&journal));
        self.check_names();
        self.check_work(cycle);
        self.check_sums();
        self.check_usage();
        self.check_checksums();
    }

    fn all_blocks(&self) -> impl Iterator<Item = (u32, &Block)> {
        (0..).zip(&self.blocks).filter_map(|(id, block)| Some((id, block.as_ref()?)))
    }

    fn count(&self, is_counted: impl Fn(&Block) -> bool) -> usize {
        self.all_blocks().filter(|(_, block)| is_counted(block)).count()
    }

    /// The tables that find a block have exactly the blocks that exist.
    fn check_names(&self) {
        for (id, block @ &Block { group, key, .. }) in self.all_blocks() {
            assert!(self.id_of(group, key) == Some(id), "a block is found by its key");
            assert!(self.ordered.contains(&(group, key)), "a block is found in the order of the keys");
            if key.layer != Layer(0) {
                let layers = self.layers.get(&(group, key.lineage, key.index)).map_or(&[][..], Vec::as_slice);
                let listed = layers.iter().find(|listed| (listed.layer, listed.id) == (key.layer, id));
                let units = listed.expect("a block is found among the layers").units;
                assert!(block.entries() & !units == 0, "a layer lists every unit of its block");
                assert!(layers.is_sorted_by(|a, b| a.layer < b.layer), "the layers of a block are in order");
            }
        }
        let count = self.count(|_| true);
        assert!(self.by_key.len() == count, "each key names a block that exists");
        assert!(self.ordered.len() == count, "each ordered key names a block that exists");
        let listed: usize = self.layers.values().map(Vec::len).sum();
        assert!(
            listed == self.count(|block| block.key.layer != Layer(0)),
            "each layer names a block that exists"
        );
        assert!(self.free_ids.iter().all(|id| self.try_block(*id).is_none()), "a free id names no block");
        assert!(self.free_ids.len() + count == self.blocks.len(), "an id without a block is free");
    }

    /// The lists of destage have exactly the blocks that need it.
    fn check_work(&self, cycle: &[Snapshot]) {
        for (id, block) in self.all_blocks() {
            let (is_dirty, is_logged) = (block.dirty_since != CLEAN, block.logged_since != CLEAN);
            assert!(!is_dirty || self.dirty.contains(&(block.dirty_since, id)), "a changed block is listed");
            assert!(
                !is_logged || self.logged.contains(&(block.logged_since, id)),
                "a logged block is listed"
            );
            if !block.in_cycle {
                let frees = block.emptied_units > 0
                    || block.has_dead_space()
                    || self.replaced_units.contains_key(&id);
                assert!(
                    self.emptied.contains(&id) == frees,
                    "exactly the blocks with unused capacity are listed"
                );
                assert!(is_dirty || !frees, "destage frees all unused capacity");
                assert!(is_dirty || block.pages.is_empty(), "destage copies all journalled pages");
            }
        }
        assert!(
            self.dirty.len() == self.count(|block| block.dirty_since != CLEAN),
            "only changed blocks are listed"
        );
        assert!(
            self.logged.len() == self.count(|block| block.logged_since != CLEAN),
            "only logged blocks are listed"
        );
        let mut freeing = self.emptied.iter().chain(self.replaced_units.keys());
        assert!(
            freeing.all(|id| self.try_block(*id).is_some()),
            "unused capacity belongs to a block that exists"
        );
        assert!(cycle.iter().all(|snapshot| self.block(snapshot.id).in_cycle), "a block knows its cycle");
        assert!(cycle.len() == self.count(|block| block.in_cycle), "a block leaves its cycle at the end");
        let replaced = self.replaced_units.values().chain(cycle.iter().map(|snapshot| &snapshot.replaced));
        assert!(
            replaced.map(Vec::len).sum::<usize>() == self.replaced_count as usize,
            "the index counts replaced units"
        );
    }

    fn check_sums(&self) {
        let (mut promised, mut journalled, mut small_bytes, mut saved) = (0, 0, 0, 0);
        for (_, block) in self.all_blocks() {
            promised += block.units_needed();
            journalled += block.pages.len() as u64;
            saved += i64::from(block.saved_units());
            if block.slot == IN_LOG {
                small_bytes += change_bytes(block.small_units.into()) as u64;
            }
        }
        assert!(promised == self.promised_units, "the index counts the units that need capacity");
        assert!(journalled == self.journalled, "the index counts the journalled pages");
        assert!(saved == self.saved_units, "the index counts the units that packing saves");
        assert!(small_bytes == self.small_bytes, "the index counts the bytes of small blocks");
        let without_slot = self.count(|block| block.slot == NO_SLOT);
        assert!(
            without_slot == self.blocks_without_slot as usize,
            "the index counts the blocks without a slot"
        );
    }

    fn check_usage(&self) {
        let mut found: BTreeMap<GroupId, GroupUsage> = BTreeMap::new();
        for (_, block) in self.all_blocks() {
            let plain = block.units.iter().filter(|unit| unit.uses_capacity()).count();
            let usage = found.entry(block.group).or_default();
            usage.units += (plain + block.packed_space().len()) as u32;
            usage.blocks += u32::from(block.slot != IN_LOG);
            usage.small_bytes +=
                u32::from(block.slot == IN_LOG) * change_bytes(block.small_units.into()) as u32;
        }
        found.retain(|_, usage| *usage != GroupUsage::default());
        assert_eq!(found, self.usage, "the index counts the space of each group");
        let units: u32 = found.values().map(|usage| usage.units).sum();
        assert!(units == self.used_units, "the index counts the units of all groups");
    }
}

impl Block {
    fn check_invariants(&self, journal: &Range<u64>) {
        assert!(self.units.len() == self.mask.count_ones() as usize, "the mask has a bit for each unit");
        assert!(
            self.changed == 0 || self.dirty_since != CLEAN,
            "a block with changed units keeps the journal"
        );
        let is_kept = self.in_cycle || self.dirty_since != CLEAN || self.logged_since != CLEAN;
        assert!(self.slot != IN_LOG || is_kept, "a small block is in the change log or in the journal");
        assert!(self.pages.is_sorted_by(|a, b| a.page < b.page), "the journalled pages are in order");
        let mut journalled = [0_u16; UNITS_PER_BLOCK];
        for page in &self.pages {
            assert!(journal.contains(&page.position), "the journal keeps every journalled page");
            let page = usize::from(page.page);
            journalled[page / PAGES_PER_UNIT] |= 1 << (page % PAGES_PER_UNIT);
        }
        let (mut marked, mut emptied) = ([0_u16; UNITS_PER_BLOCK], 0);
        for (number, unit) in self.units() {
            assert!(unit.present == 0 || unit.capacity != NO_CAPACITY, "a present page has capacity");
            assert!(unit.packed & (unit.present | unit.journalled) == 0, "a packed page is nowhere else");
            marked[usize::from(number)] = unit.journalled;
            emptied += u8::from(unit.is_emptied());
        }
        assert!(marked == journalled, "the units mark exactly the journalled pages");
        assert!(emptied == self.emptied_units, "a block counts its emptied units");
        self.check_packed();
        self.check_labels();
    }
}
