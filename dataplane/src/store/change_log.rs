//! Change log: the ring on disk that holds recent changes of block records.
//!
//! A block record takes 8 KiB, but a write of 4 KiB changes only one of its units.
//! So destage appends the changed units here, and writes whole records rarely (`destage`).
//! The ring lies in the last slots of the block records, so stores of the first release have room for it.
//!
//! Small blocks
//! - A block with few units needs no slot: its complete state is one change here, and each new one replaces it.
//!   So snapshots and sparse volumes do not use up the slots while most of the capacity is free.
//! - The newest state of each small block is written again before the ring comes round to it.
//! - A block that grows moves to a slot. Until the log has dropped its last state there, the slot keeps the
//!   block's record, even if the block is deleted: recovery then knows that the older state does not count.
//!
//! It exists in clusters of level `CHANGE_LOG`. The checkpoint names it, so older releases refuse the store.
//!
//! Invariants
//! - A chunk is written after the data and before the checkpoint that counts it.
//! - A chunk is overwritten only when whole records on stable media include all its changes.
//!
//! The format is in `xsan_formats::disk::changes`.

use xsan_formats::disk::block_record::SLOT_SIZE;
use xsan_formats::disk::changes::{CHUNK_BYTES_MAX, change_bytes, chunk_bytes};
use xsan_formats::disk::checkpoint::ChangeLogMark;
use xsan_formats::units::PAGE_SIZE;

/// The log takes a third of the slots, which is 1 % of the device. It then holds 1.7 small blocks for each capacity unit.
/// The other slots still suffice for blocks with more than `SMALL_UNITS_MAX` units.
const SLOTS_DIVISOR: u32 = 3;
/// The same for a store that has too few slots for that, or has used them.
const SLOTS_DIVISOR_SHORT: u32 = 8;
const SLOTS_MIN: u32 = 8;
/// Most slots of a log: 1 GiB.
const SLOTS_MAX: u32 = 65_536;
/// With more changed units, a whole record costs hardly more.
const UNITS_MAX: u32 = 32;
/// Most units of a small block. Larger blocks always find a slot: there is one for every 12 units of capacity.
pub const SMALL_UNITS_MAX: u32 = 12;
/// Stores with fewer slots have no small blocks: their log is too short.
const SMALL_SLOTS_MIN: u32 = 64;

#[derive(Debug)]
pub struct ChangeLog {
    pub slots: u32,
    pub tail: u64,
    pub head: u64,
    /// End of the newest chunk. After a jump over the ring's end it is below `head`.
    pub previous_end: u64,
}

impl ChangeLog {
    /// Number of slots for the log of a store with this many slots, of which the first `used` are taken.
    /// `None` for a store that is too small.
    pub fn slots_for(slot_count: u32, used: u32) -> Option<u32> {
        let [long, short] = [SLOTS_DIVISOR, SLOTS_DIVISOR_SHORT]
            .map(|divisor| (slot_count / divisor).clamp(SLOTS_MIN, SLOTS_MAX));
        let has_room = slot_count >= long + used.max(2 * SMALL_SLOTS_MIN);
        if has_room { Some(long) } else { (slot_count >= 4 * short).then_some(short) }
    }

    /// An empty log.
    pub const fn new(slots: u32) -> Self {
        Self { slots, tail: 0, head: 0, previous_end: 0 }
    }

    /// A log after recovery, which continues at `end`.
    pub const fn recovered(mark: ChangeLogMark, end: u64) -> Self {
        Self { slots: mark.slots, tail: mark.tail, head: end, previous_end: end }
    }

    pub const fn ring_bytes(&self) -> u64 {
        self.slots as u64 * SLOT_SIZE as u64
    }

    /// Largest chunk of this log.
    pub fn chunk_bytes_max(&self) -> usize {
        let eighth = self.ring_bytes() as usize / 8 / PAGE_SIZE * PAGE_SIZE;
        eighth.min(CHUNK_BYTES_MAX)
    }

    /// Bytes that the newest states of all small blocks may take, in a store with this many slots for records.
    /// With more, the log would mostly repeat them.
    pub const fn small_bytes_max(&self, slot_count: u32) -> u64 {
        if slot_count < SMALL_SLOTS_MIN { 0 } else { self.ring_bytes() / 8 * 3 }
    }

    /// Bytes that changes may take now. The rest is kept for writing small blocks again.
    pub fn room(&self) -> u64 {
        let free = self.ring_bytes() - (self.head - self.tail);
        free.saturating_sub(2 * self.chunk_bytes_max() as u64)
    }

    /// Whether this many changed units of a block belong into the log.
    pub fn takes(&self, unit_count: u32) -> bool {
        unit_count <= UNITS_MAX && chunk_bytes(change_bytes(unit_count)) <= self.chunk_bytes_max()
    }

    /// Blocks with changes below this position are written again, so that the ring can be reused.
    ///
    /// Small blocks may take three eighths of the ring, and a jump over its end another eighth.
    /// So destage can rewrite all small blocks before the first of them are due again.
    pub const fn rewrite_below(&self) -> u64 {
        self.head.saturating_sub(self.ring_bytes() / 8 * 5)
    }

    /// Position of the next chunk, if the ring has room for it.
    fn next_position(&self, bytes: u64) -> Option<u64> {
        let left_of_lap = self.ring_bytes() - self.head % self.ring_bytes();
        let position = self.head + if left_of_lap < bytes { left_of_lap } else { 0 };
        (position + bytes - self.tail <= self.ring_bytes()).then_some(position)
    }

    pub fn has_room(&self, bytes: usize) -> bool {
        self.next_position(bytes as u64).is_some()
    }

    /// Takes the place of the next chunk. Returns its position and the end of the chunk before it.
    ///
    /// # Panics
    /// Panics if there is no room, which is a bug in the store.
    pub fn append(&mut self, bytes: usize) -> (u64, u64) {
        let position = self.next_position(bytes as u64).expect("the caller has checked `has_room`");
        let previous_end = self.previous_end;
        self.head = position + bytes as u64;
        self.previous_end = self.head;
        (position, previous_end)
    }

    /// Frees the chunks below `tail`.
    pub fn release(&mut self, tail: u64) {
        assert!(tail <= self.head);
        self.tail = self.tail.max(tail);
    }
}

#[cfg(any(test, feature = "testing"))]
impl ChangeLog {
    /// `oldest_needed`: the oldest position that a block needs.
    pub fn check_invariants(&self, oldest_needed: Option<u64>) {
        assert!(self.tail <= self.head, "the change log frees only written chunks");
        assert!(self.head - self.tail <= self.ring_bytes(), "the change log spans at most one lap");
        let is_kept = oldest_needed.is_none_or(|position| (self.tail..self.head).contains(&position));
        assert!(is_kept, "the change log keeps every change that no whole record has");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_never_wraps_and_never_overwrites_a_needed_one() {
        let mut log = ChangeLog::new(1);
        let page = PAGE_SIZE as u64;
        assert_eq!(log.append(3 * PAGE_SIZE), (0, 0));
        assert!(!log.has_room(2 * PAGE_SIZE), "one page is left of the lap");
        assert!(log.has_room(PAGE_SIZE));
        log.release(3 * page);
        // The chunk jumps over the last page of the ring.
        assert_eq!(log.append(2 * PAGE_SIZE), (4 * page, 3 * page));
        assert_eq!(log.append(PAGE_SIZE), (6 * page, 6 * page));
        assert!(!log.has_room(PAGE_SIZE), "the jumped page counts until the tail has passed it");
        log.release(4 * page);
        assert!(log.has_room(PAGE_SIZE));
    }

    #[test]
    fn tiny_stores_have_no_log() {
        assert_eq!(ChangeLog::slots_for(31, 0), None);
        assert_eq!(ChangeLog::slots_for(32, 0), Some(SLOTS_MIN));
        assert_eq!(ChangeLog::slots_for(60_000, 0), Some(20_000));
        assert_eq!(ChangeLog::slots_for(64_000, 50_000), Some(8000));
    }
}
