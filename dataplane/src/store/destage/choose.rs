//! Chooses the blocks of a destage cycle, and the place of each one's state: the change log or a slot.

use xsan_formats::disk::changes::{change_bytes, chunk_bytes};

use super::{CYCLE_BLOCKS_MAX, Store};
use crate::store::change_log::SMALL_UNITS_MAX;
use crate::store::index::{Block, IN_LOG, NO_SLOT};
use crate::store::room::Reserve;

/// Most blocks in one cycle, when most of them need only an entry in the change log.
pub(super) const CYCLE_BLOCKS_LOGGED_MAX: usize = 4096;

/// The place of a block's state after a cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Home {
    /// Only the change log: the block is small.
    Log,
    /// The slot that the block already has.
    Slot,
    /// Its slot keeps its record, and the change log gets these units.
    Changes(u64),
    /// A slot that the block gets in this cycle.
    NewSlot,
}

impl Store {
    /// Number of slots that large blocks may need later. New small blocks leave these slots free.
    fn slots_for_large_blocks(&self) -> u32 {
        let small_units = self.index.small_bytes() / change_bytes(1) as u64;
        (u64::from(self.units.free()) + small_units).div_ceil(u64::from(SMALL_UNITS_MAX) + 1) as u32
    }

    /// The bytes of the change log that further small blocks may take.
    pub(in crate::store) fn small_bytes_left(&self) -> u64 {
        let bytes_max = self.change_log.as_ref().map_or(0, |log| log.small_bytes_max(self.slots.count()));
        bytes_max.saturating_sub(self.index.small_bytes())
    }

    /// New blocks that surely find a place, whatever their size.
    pub(in crate::store) fn free_blocks(&self) -> u32 {
        if self.change_log.as_ref().is_none_or(|log| log.small_bytes_max(self.slots.count()) == 0) {
            return self.slots.free();
        }
        let in_log = (self.small_bytes_left() / change_bytes(SMALL_UNITS_MAX) as u64) as u32;
        match self.slots.free().checked_sub(self.slots_for_large_blocks()) {
            Some(spare) => in_log + spare,
            // Cold, packed and trimmed blocks take a slot with few units or none. So the slots can end before the units.
            None => in_log.min(self.slots.free()),
        }
    }

    /// The space that the small blocks stand for. It reaches the capacity when clients get no further block.
    pub(in crate::store) fn bytes_of_small_blocks(&self) -> u64 {
        let used = self.index.small_bytes();
        if used == 0 {
            return 0;
        }
        let (large, spare) = (
            change_bytes(SMALL_UNITS_MAX) as u64,
            self.slots.free().saturating_sub(self.slots_for_large_blocks()),
        );
        let in_log = self.small_bytes_left() / large;
        let blocks =
            (in_log + u64::from(spare)).saturating_sub(Reserve::ENTRIES.slots(self.slots.count()).into());
        let left = blocks.min(in_log) * large + blocks.saturating_sub(in_log) * change_bytes(1) as u64;
        (u128::from(self.open_bytes()) * u128::from(used) / u128::from(used + left)) as u64
    }

    /// Chooses the place for a block's state.
    /// This cycle has already promised `small_bytes` and `slots` to other blocks.
    fn home_of(&self, block: &Block, small_bytes: u64, slots: u32) -> Home {
        if block.slot != NO_SLOT && block.slot != IN_LOG {
            return Home::Slot;
        }
        let Some(log) = &self.change_log else { return Home::NewSlot };
        let bytes_max = log.small_bytes_max(self.slots.count());
        if block.unit_count() > SMALL_UNITS_MAX {
            let has_slot = slots < self.slots.free();
            return if block.slot == IN_LOG && !has_slot { Home::Log } else { Home::NewSlot };
        }
        let fits =
            self.index.small_bytes() + small_bytes + change_bytes(block.unit_count()) as u64 <= bytes_max;
        if block.slot == IN_LOG || fits { Home::Log } else { Home::NewSlot }
    }

    /// Selects the first dirty blocks for which capacity units, slots and space in the change log are free.
    /// Small blocks come first, and then those with changes alone. So they share chunks, and find room in the log.
    pub(super) fn choose_blocks(&self, dirty: impl Iterator<Item = u32>) -> Vec<(Home, u32)> {
        let (mut chosen, mut pages, mut units, mut slots, mut small_bytes) = (Vec::new(), 0, 0, 0, 0);
        let (room, rewrite_below) =
            self.change_log.as_ref().map_or((0, 0), |log| (log.room(), log.rewrite_below()));
        let (size, mut listed_units, mut changes_bytes) = (self.cycle_size(), 0, 0);
        let most = if self.change_log.is_some() { CYCLE_BLOCKS_LOGGED_MAX } else { CYCLE_BLOCKS_MAX };
        let may_log = self.has_memory_for_changes();
        for id in dirty {
            let block = self.index.block(id);
            if chosen.len() == most || pages >= size.pages || listed_units >= size.units {
                break;
            }
            let home = self.home_of(block, small_bytes, slots);
            let needed = (block.units_needed(), u32::from(home == Home::NewSlot));
            let state_bytes = if home == Home::Log { change_bytes(block.unit_count()) as u64 } else { 0 };
            // Only new states wait for room in the change log. A rewrite of an old state frees room.
            let is_old = block.logged_since() < rewrite_below;
            let has_room = state_bytes == 0 || is_old || small_bytes + changes_bytes + state_bytes <= room;
            let fits =
                units + needed.0 <= self.units.free() && slots + needed.1 <= self.slots.free() && has_room;
            let ending_relog = self.groups.get(&block.group).is_some_and(|group| group.is_ending_relog());
            if block.skip_until_ns > self.now_ns || !fits || ending_relog {
                continue;
            }
            // Twice the bytes leave room for the headers and the padding of several chunks.
            let is_logged = |changes: &u64| {
                let bytes = small_bytes + changes_bytes + change_bytes(changes.count_ones()) as u64;
                let takes = self.change_log.as_ref().is_some_and(|log| log.takes(changes.count_ones()));
                home == Home::Slot
                    && !is_old
                    && may_log
                    && takes
                    && chunk_bytes(2 * bytes as usize) as u64 <= room
            };
            let changes = block.changes_alone().filter(is_logged);
            let listed = changes.map_or(block.unit_count(), u64::count_ones);
            changes_bytes += changes.map_or(0, |_| change_bytes(listed) as u64);
            listed_units += listed;
            chosen.push((changes.map_or(home, Home::Changes), id));
            pages += block.journalled_pages();
            (units, slots, small_bytes) = (units + needed.0, slots + needed.1, small_bytes + state_bytes);
        }
        chosen.sort_by_key(|(home, _)| (*home != Home::Log, !matches!(home, Home::Changes(_))));
        chosen
    }
}
