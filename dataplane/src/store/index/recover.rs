//! Builds the index from block records, their changes and the journal, while the store is opened.

use std::collections::{BTreeMap, BTreeSet};
use std::hint::black_box;

use xsan_formats::disk::block_record::{BlockRecord, NO_CAPACITY};
use xsan_formats::disk::changes::BlockChange;
use xsan_formats::ids::{BlockKey, GroupId, Version};

use super::{IN_LOG, Index, NO_SLOT, NewestPositions, Unit, bits};

impl Index {
    /// An empty index with room for this many blocks. It cannot list keys in order before `end_replay`.
    pub fn for_loading(blocks: usize) -> Self {
        let mut index = Self { blocks: Vec::with_capacity(blocks), is_loading: true, ..Self::default() };
        index.by_key.reserve(blocks);
        index
    }

    /// Adds a block from its record, without the checksums. Returns its number.
    pub fn insert_recovered(&mut self, record: &BlockRecord) -> u32 {
        let seen = NewestPositions { entry: record.entry_position, push: record.push_position, packings: 0 };
        let id = self.create(record.group, record.key, seen);
        self.blocks_without_slot -= 1;
        let block = self.block_mut(id);
        block.slot = record.slot;
        let (mask, is_of_keeper) = (record.unit_mask(), block.is_of_keeper());
        block.units.reserve_exact(mask.count_ones() as usize);
        for (unit, stored) in bits(mask).map(|unit| (unit, &record.units[usize::from(unit)])) {
            if is_of_keeper || stored.packing.pages != 0 || stored.version.tag().is_some() {
                block.set_recovered(unit, stored);
                continue;
            }
            let (Version { epoch, seq }, tried) = (stored.version, stored.packing.codec);
            block.units.push(Unit {
                epoch,
                seq,
                tried,
                capacity: stored.capacity,
                present: stored.present,
                ..Unit::EMPTY
            });
            block.mask |= 1 << unit;
        }
        block.units.shrink_to_fit();
        let taken_units = block.units.iter().filter(|unit| unit.uses_capacity()).count();
        self.note_units(id);
        self.change_usage(record.group, taken_units as i32, 0);
        self.count_memory(id);
        id
    }

    /// Brings the memory that these changes will touch into the processor's cache.
    ///
    /// The misses of one change depend on each other. Those of one pass do not, so they overlap.
    pub fn prefetch(&self, changes: &[BlockChange]) {
        let found = changes
            .iter()
            .filter_map(|change| Some((self.id_of(change.group, change.key)?, change.units.first()?.0)));
        let found = Vec::from_iter(found);
        for (id, _) in &found {
            let block = self.block(*id);
            black_box((
                block.mask,
                block.logged_since,
                block.slot,
                block.entry_position,
                block.checksums.first().is_some(),
            ));
        }
        for (id, unit) in found {
            let block = self.block(id);
            black_box((
                block.unit(unit).map(|unit| unit.capacity),
                block.checksums.first().map(|first| first[0]),
            ));
        }
    }

    /// Adds the changes of a block from the change log when the store is opened.
    pub fn insert_recovered_change(&mut self, change: &BlockChange, log_position: u64) {
        let (group, key) = (change.group, change.key);
        let id = match self.by_key.get(&(group, key)) {
            Some(id) => *id,
            None => {
                let id = self.create(group, key, NewestPositions::default());
                self.blocks_without_slot -= 1;
                self.block_mut(id).slot = change.slot;
                id
            }
        };
        let block = self.block_mut(id);
        block.entry_position = change.entry_position;
        block.push_position = change.push_position;
        let mut taken_units = 0;
        for (unit, stored) in &change.units {
            taken_units -= i32::from(block.unit(*unit).is_some_and(Unit::uses_capacity));
            block.set_recovered(*unit, stored);
            let state = block.unit_or_new(*unit);
            taken_units += i32::from(state.uses_capacity());
            if state.is_empty() {
                block.remove_unit(*unit);
            } else {
                *block.checksums.change(*unit) = stored.checksums;
            }
        }
        if block.labels.is_some() {
            block.units.shrink_to_fit();
        }
        self.note_units(id);
        self.change_usage(group, taken_units, 0);
        self.set_logged(id, log_position);
        self.count_memory(id);
    }

    /// Takes the complete state of a small block from the change log when the store is opened.
    /// This state replaces all earlier states. A state without units means that the block was deleted.
    pub fn insert_recovered_small(&mut self, change: &BlockChange, log_position: u64) {
        if let Some(id) = self.by_key.get(&(change.group, change.key)) {
            self.remove_recovered(*id);
        }
        if change.units.is_empty() {
            return;
        }
        let id = self.create(change.group, change.key, NewestPositions::default());
        self.blocks_without_slot -= 1;
        self.set_small(id, change.units.len() as u32);
        self.insert_recovered_change(change, log_position);
    }

    /// Records that the change log still has a state of this block from before the block moved to its slot.
    pub fn set_stale(&mut self, group: GroupId, key: BlockKey, log_position: u64) {
        if let Some(id) = self.by_key.get(&(group, key)) {
            let id = *id;
            let block = self.block_mut(id);
            block.stale_until = block.stale_until.max(log_position + 1);
        }
    }

    /// Starts the replay of the journal.
    pub fn begin_replay(&mut self) {
        self.unrecorded = Some(BTreeSet::new());
    }

    /// Ends the replay. Calls `take` with each capacity unit that only the journal names.
    ///
    /// Drops content and version of units that `take` refuses. Returns whether there were any.
    /// Their blocks count as changed since the journal position `tail`.
    pub fn end_replay(&mut self, tail: u64, mut take: impl FnMut(u32) -> bool) -> bool {
        let unrecorded = self.unrecorded.take().expect("replay has begun");
        self.ordered = self.by_key.keys().copied().collect();
        self.is_loading = false;
        let mut refused = BTreeMap::new();
        let ids: Vec<u32> = if unrecorded.is_empty() { Vec::new() } else { self.ids().collect() };
        for id in ids {
            let block =
                self.blocks[id as usize].as_mut().expect("ids in the index belong to existing blocks");
            let named = bits(block.mask)
                .zip(&mut block.units)
                .filter(|(_, unit)| unrecorded.contains(&unit.capacity));
            let (mut dropped, mut changed) = (0, 0);
            for (index, unit) in named.filter(|(_, unit)| !take(unit.capacity)) {
                refused.insert(unit.capacity, id);
                changed |= 1 << index;
                block.emptied_units -= u8::from(unit.is_emptied());
                (unit.capacity, unit.present) = (NO_CAPACITY, 0);
                // Resync copies only units whose versions differ.
                unit.set_version(Version::UNKNOWN);
                dropped += i32::from(unit.journalled == 0);
                self.promised_units += u32::from(unit.needs_capacity());
            }
            block.changed |= changed;
            let group = block.group;
            self.change_usage(group, -dropped, 0);
            if changed != 0 {
                self.note_emptied(id);
                self.dirty_from(id, tail);
            }
        }
        let is_refused = !refused.is_empty();
        if is_refused {
            self.free_at_destage(refused);
        }
        is_refused
    }

    /// Lets the destage of a block free each of these capacity units, unless it still has an owner.
    ///
    /// An outdated record and the journal may both name a unit. Both blocks then drop it.
    fn free_at_destage(&mut self, mut blocks_by_unit: BTreeMap<u32, u32>) {
        self.capacity_units().for_each(|unit| _ = blocks_by_unit.remove(&unit));
        for (unit, id) in blocks_by_unit {
            self.replaced_units.entry(id).or_default().push(unit);
            self.replaced_count += 1;
            self.note_emptied(id);
        }
    }

    /// The capacity units of all blocks, and those that placed or packed data has replaced.
    pub fn capacity_units(&self) -> impl Iterator<Item = u32> {
        let of_blocks = self.blocks.iter().flatten().flat_map(|block| {
            let plain = block.units.iter().map(|unit| unit.capacity).filter(|unit| *unit != NO_CAPACITY);
            plain.chain(block.packed_space().iter().copied())
        });
        of_blocks.chain(self.replaced_units.values().flatten().copied())
    }

    /// Removes a recovered block that contradicts another one.
    pub fn remove_recovered(&mut self, id: u32) {
        if self.block(id).slot == IN_LOG {
            self.end_small(id, NO_SLOT);
        }
        let block = self.blocks[id as usize].take().expect("the caller found the block");
        let taken_units =
            block.units.iter().filter(|unit| unit.uses_capacity()).count() + block.packed_space().len();
        self.saved_units -= i64::from(block.saved_units());
        self.cache.on_removed(&block);
        self.forget(block.group, block.key);
        self.logged.remove(&(block.logged_since, id));
        self.change_usage(block.group, -(taken_units as i32), -1);
        self.free_ids.push(id);
    }
}
