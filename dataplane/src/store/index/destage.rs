//! The index's side of destage: which blocks are due, and their state before and after a cycle.
//!
//! `store::destage` copies the pages and writes the records.

use xsan_formats::disk::block_record::{BlockRecord, NO_CAPACITY, Packing, UnitRecord};
use xsan_formats::ids::{BlockKey, GroupId, Version};
use xsan_formats::mutation::Mutation;

use super::state::{BlockState, ListedUnits, bits};
use super::{CLEAN, IN_LOG, Index, JournalPage, NO_SLOT, PackedUnit};

/// State of a block in a destage cycle: its new record, and the journal pages to copy.
#[derive(Debug)]
pub struct Snapshot {
    pub id: u32,
    pub record: BlockState,
    pub pages: Vec<JournalPage>,
    /// Bit n is set when unit n has changed since the last destage of the block.
    pub changed: u64,
    /// The block's whole record is written, and not only its changes.
    pub is_whole: bool,
    /// A small block moves to a slot.
    pub was_small: bool,
    dirty_since: u64,
    /// Units without content, and their capacity. It is free when the new record is stable.
    emptied: Vec<(u8, u32)>,
    /// Capacity that placed data replaced before. It is free when the new record is stable.
    pub replaced: Vec<u32>,
    /// Packed units that become plain, each with a bit for the pages to copy.
    pub unpacked: Vec<(PackedUnit, u16)>,
    /// Packed space that the new record does not name. It is free when that is stable.
    unnamed: Vec<u32>,
    /// The units whose checksums `record` still lacks, except for the pages to copy.
    pub unloaded: u64,
    /// A page could not be copied, so the block stays in the journal.
    pub failed: bool,
    /// Destage copies damaged pages as they are.
    pub copy_damaged: bool,
}

impl Snapshot {
    /// Position of the oldest change that the snapshot covers.
    pub fn dirty_since(&self) -> u64 {
        self.dirty_since
    }

    /// Takes the missing checksums from the block's previous record.
    pub fn load_checksums(&mut self, previous: &BlockRecord) {
        let unloaded = std::mem::take(&mut self.unloaded);
        for unit in bits(unloaded) {
            self.record.units.get_mut(unit).checksums = previous.units[usize::from(unit)].checksums;
        }
        self.record.units.set_checksums(&self.pages);
    }
}

/// Capacity units and the slot that are free after a block's destage.
#[derive(Debug, Default)]
pub struct Freed {
    pub units: Vec<u32>,
    /// The slot, and the position that the tail of the change log must pass before the slot is free.
    pub slot: Option<(u32, u64)>,
}

impl Index {
    /// Notes that the change log has changes of the block from `position` on.
    pub fn set_logged(&mut self, id: u32, position: u64) {
        let block = self.blocks[id as usize].as_mut().expect("ids in the index belong to existing blocks");
        if position < block.logged_since {
            self.logged.remove(&(block.logged_since, id));
            block.logged_since = position;
            self.logged.insert((position, id));
        }
    }

    /// Notes that the change log has the complete state of a small block at `position`.
    pub fn set_small_logged(&mut self, id: u32, position: u64) {
        let block = self.blocks[id as usize].as_mut().expect("ids in the index belong to existing blocks");
        self.logged.remove(&(block.logged_since, id));
        block.logged_since = position;
        self.logged.insert((position, id));
    }

    /// The oldest position of the change log that a block still needs; `None` if no block needs the log.
    pub fn oldest_logged(&self) -> Option<u64> {
        self.logged.first().map(|(position, _)| *position)
    }

    /// Blocks whose oldest change in the change log is below `position`, oldest first.
    pub fn logged_below(&self, position: u64) -> impl Iterator<Item = u32> {
        self.logged.range(..(position, 0)).map(|(_, id)| *id)
    }

    /// Position of the oldest change that is in no record yet; `None` when there is none.
    pub fn oldest_dirty(&self) -> Option<u64> {
        self.dirty.first().map(|(position, _)| *position)
    }

    /// Lets destage retry the block after one of its damaged pages was repaired.
    pub fn resume_destage(&mut self, group: GroupId, key: BlockKey) {
        if let Some(id) = self.by_key.get(&(group, key)) {
            let id = *id;
            self.block_mut(id).skip_until_ns = 0;
        }
    }

    /// Blocks with changes, oldest change first.
    pub fn dirty_blocks(&self) -> impl Iterator<Item = u32> {
        self.dirty.iter().map(|(_, id)| *id)
    }

    /// Changed blocks with capacity that their next destage frees.
    pub fn emptied_blocks(&self) -> impl Iterator<Item = u32> {
        self.emptied.iter().copied().filter(|id| self.block(*id).dirty_since != CLEAN)
    }

    /// Adds the block to a destage cycle, with everything that was applied to it so far.
    ///
    /// - `changes`: see `Block::changes_alone`. `None` records the complete state.
    /// - `allocate` returns new capacity for a unit. The caller has checked that there is enough.
    pub fn begin_destage(
        &mut self,
        id: u32,
        slot: u32,
        changes: Option<u64>,
        period: u8,
        mut allocate: impl FnMut(u8) -> u32,
    ) -> Snapshot {
        let block = self.blocks[id as usize].as_mut().expect("ids in the index belong to existing blocks");
        assert!(!block.in_cycle);
        let before = block.slot;
        assert!(before == NO_SLOT || before == slot || before == IN_LOG);
        // A block without changes gets a whole record so that the change log can drop its older changes.
        assert!(self.dirty.remove(&(block.dirty_since, id)) || block.dirty_since == CLEAN);
        let dirty_since = std::mem::replace(&mut block.dirty_since, CLEAN);
        let changed = std::mem::take(&mut block.changed);
        block.in_cycle = true;
        let mut units = ListedUnits::new(changes.unwrap_or(block.entries()));
        let mut emptied = Vec::new();
        for index in bits(block.mask & changes.unwrap_or(u64::MAX)) {
            let checksums = block.checksums(index).copied().unwrap_or_default();
            let unit = block.unit_or_new(index);
            if unit.is_emptied() {
                emptied.push((index, unit.capacity));
            }
            if unit.is_empty() {
                continue;
            }
            if unit.needs_capacity() {
                unit.capacity = allocate(index);
                self.promised_units -= 1;
            }
            if changed >> index & 1 == 1 {
                unit.written = period;
            }
            *units.get_mut(index) = UnitRecord {
                version: if Mutation::AbsentPagesUnrecorded.is_on() {
                    unit.version().untagged()
                } else {
                    unit.version()
                },
                // A unit that was trimmed page by page keeps its version but has no capacity.
                capacity: if unit.has_data() { unit.capacity } else { NO_CAPACITY },
                present: unit.present | unit.journalled | unit.packed,
                checksums,
                packing: Packing { codec: unit.tried, ..Packing::NONE },
            };
        }
        let mut unpacked = Vec::new();
        for (index, unit) in
            block.units().take_while(|_| changes.is_none()).filter(|(_, unit)| unit.packed != 0)
        {
            let (extent, record) = (block.extent(index), units.get_mut(index));
            if unit.capacity == NO_CAPACITY {
                (record.capacity, record.packing) = (extent.capacity, extent.packing);
            } else {
                unpacked.push((extent, unit.packed));
            }
        }
        let unnamed = block.space_without(|extent| units.get(extent.unit).packing.pages != 0);
        units.set_checksums(&block.pages);
        let unloaded = block.unloaded(changes.unwrap_or(u64::MAX));
        block.record_labels(&mut units);
        let record = BlockState {
            slot,
            group: block.group,
            key: block.key,
            entry_position: block.entry_position,
            push_position: block.push_position,
            acked: Version::ZERO,
            is_complete: changes.is_none(),
            units,
        };
        let pages = block.pages.clone();
        let was_small = before == IN_LOG && slot != IN_LOG;
        self.blocks_without_slot -= u32::from(before == NO_SLOT);
        if slot == IN_LOG {
            self.set_small(id, record.unit_mask().count_ones());
        } else if was_small {
            self.end_small(id, slot);
        } else {
            self.block_mut(id).slot = slot;
        }
        Snapshot {
            id,
            record,
            pages,
            changed,
            is_whole: true,
            was_small,
            dirty_since,
            emptied,
            replaced: self.replaced_units.remove(&id).unwrap_or_default(),
            unpacked,
            unnamed,
            unloaded,
            failed: false,
            copy_damaged: false,
        }
    }

    /// Ends a block's destage, after its record is on stable media or after the copy failed.
    ///
    /// The copied pages leave the journal list, unless they have newer changes.
    pub fn end_destage(&mut self, snapshot: &Snapshot) -> Freed {
        let mut freed = Freed::default();
        let block = self.blocks[snapshot.id as usize].as_mut().expect("a block stays while it is in a cycle");
        assert!(block.in_cycle);
        block.in_cycle = false;
        if snapshot.failed {
            block.damaged_cycles = block.damaged_cycles.saturating_add(1);
            block.changed |= snapshot.changed;
            if !snapshot.replaced.is_empty() {
                self.replaced_units.entry(snapshot.id).or_default().extend(&snapshot.replaced);
                self.emptied.insert(snapshot.id);
            }
            self.dirty_from(snapshot.id, snapshot.dirty_since);
            self.count_memory(snapshot.id);
            if snapshot.was_small {
                // The change log still holds the block's only state on disk.
                let slot = snapshot.record.slot;
                self.set_small(snapshot.id, snapshot.record.unit_mask().count_ones());
                freed.slot = Some((slot, 0));
            }
            return freed;
        }
        (block.skip_until_ns, block.damaged_cycles) = (0, 0);
        if snapshot.was_small && block.logged_since != CLEAN && !Mutation::SlotReusedEarly.is_on() {
            block.stale_until = block.logged_since + 1;
        }
        let is_deleted = snapshot.record.is_free() && block.slot == IN_LOG;
        if snapshot.is_whole || is_deleted {
            self.logged.remove(&(block.logged_since, snapshot.id));
            block.logged_since = CLEAN;
        }
        let moved = block.retire(&snapshot.pages);
        self.journalled -= moved;
        if snapshot.is_whole || Mutation::LoggedChecksumsEvicted.is_on() && block.slot != IN_LOG {
            block.checksums.on_recorded(block.changed);
        } else {
            block.checksums.on_logged(snapshot.changed);
        }
        let group = block.group;
        snapshot.unpacked.iter().for_each(|(extent, pages)| block.on_unpacked(extent.unit, *pages));
        for (unit, capacity) in &snapshot.emptied {
            // The unit may have new content, or even new capacity that the journal still names.
            if block.unit(*unit).is_none_or(|state| state.capacity != *capacity || state.has_data()) {
                continue;
            }
            let state = block.unit_or_new(*unit);
            state.capacity = NO_CAPACITY;
            if state.is_empty() {
                block.remove_unit(*unit);
            }
            freed.units.push(*capacity);
            block.emptied_units -= 1;
        }
        if block.labels.is_some() || !freed.units.is_empty() {
            block.units.shrink_to_fit();
        }
        if snapshot.record.is_free() && block.entries() == 0 {
            self.blocks_without_slot += 1;
            if block.slot == IN_LOG {
                self.end_small(snapshot.id, NO_SLOT);
            } else {
                freed.slot = Some((std::mem::replace(&mut block.slot, NO_SLOT), block.stale_until));
                block.stale_until = 0;
            }
        }
        self.change_usage(group, -(freed.units.len() as i32), 0);
        self.drop_space(snapshot.id, &snapshot.unnamed);
        if !snapshot.unnamed.is_empty() {
            self.newest.entry(group).or_default().packings += 1;
        }
        self.note_emptied(snapshot.id);
        self.count_memory(snapshot.id);
        freed.units.extend(snapshot.replaced.iter().chain(&snapshot.unnamed));
        self.replaced_count -= snapshot.replaced.len() as u32;
        self.maybe_remove(snapshot.id);
        freed
    }
}
