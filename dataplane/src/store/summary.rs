//! Summary: a dense copy of the block records without their checksums, from which a large store opens.
//!
//! It lies in the last slots before the change log, which no block has used yet. When blocks need them, it ends.
//! So it changes neither the format nor the space of a store, and earlier releases ignore it.
//!
//! 1. With the first checkpoint of a cycle, destage writes a head that lists the slots that may get a record.
//! 2. With the records, it writes their sheets.
//! 3. Recovery takes the listed slots from their records, and so the slots of each invalid sheet.
//!
//! The summary is never the only copy of anything. Recovery reads all records instead in these cases:
//! - The head is not of the last session, so another release may have written records.
//! - The generations do not have the checkpoint's sum, so a sheet is outdated.
//! - The store is damaged.
//!
//! Rejected: serving while the records load. Without all of them, the store knows neither its free units nor the slot
//! of a block. The format is in `xsan_formats::disk::summary`.

use xsan_formats::disk::block_record::SLOT_SIZE;
use xsan_formats::disk::checkpoint::Checkpoint;
use xsan_formats::disk::summary::{HEAD_SIZE_MAX, SHEET_SIZE, SLOTS_PER_SHEET};

use super::change_log::ChangeLog;
use super::layout::Layout;

const HEAD_SLOTS: u32 = (2 * HEAD_SIZE_MAX / SLOT_SIZE) as u32;
/// The sheets of this many slots fill one slot.
const RATIO: u64 = (SLOT_SIZE / SHEET_SIZE) as u64 * SLOTS_PER_SHEET as u64;

#[derive(Debug)]
pub struct Summary {
    /// The summary covers the slots below this one, and begins in it.
    pub first_slot: u32,
    offset: u64,
    /// Number of heads that this session has written.
    heads: u64,
}

impl Summary {
    /// `None` if blocks have used its place.
    pub fn of(layout: &Layout, checkpoint: &Checkpoint) -> Option<Self> {
        let log = checkpoint
            .change_log
            .map(|log| log.slots)
            .or(ChangeLog::slots_for(layout.slot_count(), checkpoint.slots_mark));
        let slots = layout.slot_count().checked_sub(log.unwrap_or(0) + HEAD_SLOTS)?;
        let first_slot = (u64::from(slots) * RATIO / (RATIO + 1)) as u32;
        let offset = layout.record_offset(first_slot, 0);
        (checkpoint.slots_mark.max(1) <= first_slot).then_some(Self { first_slot, offset, heads: 0 })
    }

    /// The device offset of both heads.
    pub const fn heads_offset(&self) -> u64 {
        self.offset
    }

    /// The device offset for the next head. A torn write then leaves the previous one.
    pub const fn next_head_offset(&mut self) -> u64 {
        self.heads += 1;
        self.offset + self.heads % 2 * HEAD_SIZE_MAX as u64
    }

    pub fn sheet_offset(&self, slot: u32) -> u64 {
        assert!(slot < self.first_slot);
        self.offset + 2 * HEAD_SIZE_MAX as u64 + u64::from(slot / SLOTS_PER_SHEET) * SHEET_SIZE as u64
    }
}
