//! Loads the block records: from the summary where that is current, and otherwise from their slots.
//!
//! Each sheet that was not used is written again. So the next start finds a complete summary.

use std::collections::BTreeSet;
use std::ops::Range;

use xsan_formats::disk::block_record::{BlockRecord, RECORD_SIZE, SLOT_SIZE};
use xsan_formats::disk::summary::{HEAD_SIZE_MAX, Head, SHEET_SIZE, SLOTS_PER_SHEET, Sheet};
use xsan_formats::mutation::Mutation;

use super::{COUNTER_MAX, OpenError, READ_BYTES, Recovery, read_again, read_around};

const SLOTS_AT_ONCE: u32 = (READ_BYTES / SHEET_SIZE) as u32 * SLOTS_PER_SHEET;

/// Where recovery takes the records from.
pub(super) enum Source {
    /// A small store keeps the checksums.
    Slots { keeps_checksums: bool },
    /// The entries of the `pending` slots may be wrong.
    Summary { pending: BTreeSet<u32> },
}

impl Recovery<'_> {
    /// Returns the summary, if the last session has kept it current.
    pub(super) fn find_summary(&self) -> Result<Option<Source>, OpenError> {
        let Some(summary) = &self.summary else { return Ok(None) };
        let mut buffer = self.devices.buffer(2 * HEAD_SIZE_MAX)?;
        if read_again(self.devices.capacity, summary.heads_offset(), &mut buffer).is_err() {
            return Ok(None);
        }
        let heads = buffer.chunks(HEAD_SIZE_MAX).filter_map(|bytes| Head::decode(bytes).ok());
        let current = (self.superblock.store, self.checkpoint.session);
        let heads = Vec::from_iter(heads.filter(|head| (head.store, head.session) == current));
        let is_unfinished =
            |head: &&Head| head.cycle >= self.checkpoint.number && !Mutation::PendingSlotsIgnored.is_on();
        let pending = heads.iter().filter(is_unfinished).flat_map(|head| &head.pending).copied().collect();
        Ok((!heads.is_empty()).then_some(Source::Summary { pending }))
    }

    /// Loads every slot below the mark. Returns whether their generations have the sum that the checkpoint counts.
    pub(super) fn load_records(&mut self, source: &Source) -> Result<bool, OpenError> {
        self.changes_since_cycle = self.oldest_cycle_in_log()?;
        let mark = self.checkpoint.slots_mark;
        self.slot_cycles = vec![0; mark as usize];
        let mut sheets = self.devices.buffer(READ_BYTES)?;
        let mut slots = self.devices.buffer(SLOTS_PER_SHEET as usize * SLOT_SIZE)?;
        let mut entries = std::array::from_fn(|_| BlockRecord::blank(self.superblock.store));
        for first in (0..mark).step_by(SLOTS_AT_ONCE as usize) {
            let count = (mark - first).min(SLOTS_AT_ONCE).div_ceil(SLOTS_PER_SHEET);
            let sheets = &mut sheets[..count as usize * SHEET_SIZE];
            let offset = self.summary.as_ref().map(|summary| summary.sheet_offset(first));
            if let (Source::Summary { .. }, Some(offset)) = (source, offset) {
                // Unreadable pages make their sheets invalid.
                _ = read_around(self.devices.capacity, offset, sheets);
            }
            let mut rewritten = Vec::new();
            for (index, sheet) in sheets.as_chunks_mut::<SHEET_SIZE>().0.iter_mut().enumerate() {
                let first = first + index as u32 * SLOTS_PER_SHEET;
                let numbers = first..mark.min(first + SLOTS_PER_SHEET);
                if self.load_sheet(source, numbers.clone(), sheet, &mut entries).is_none() {
                    self.load_slots(source, numbers, &mut slots, sheet);
                    rewritten.push(index);
                }
            }
            for (run, offset) in rewritten.chunk_by(|a, b| a + 1 == *b).filter_map(|run| Some((run, offset?)))
            {
                let bytes = &sheets[run[0] * SHEET_SIZE..][..run.len() * SHEET_SIZE];
                self.devices.capacity.write_at(offset + (run[0] * SHEET_SIZE) as u64, bytes)?;
            }
        }
        Ok(self.slots.generations().wrapping_sub(self.records_since_checkpoint)
            == self.checkpoint.generations)
    }

    /// Takes all these slots from their sheet, or none of them.
    fn load_sheet(
        &mut self,
        source: &Source,
        numbers: Range<u32>,
        bytes: &mut [u8],
        entries: &mut [BlockRecord; SLOTS_PER_SHEET as usize],
    ) -> Option<()> {
        let Source::Summary { pending } = source else { return None };
        let sheet = Sheet::decode(bytes, self.superblock.store, numbers.start).ok()?;
        for (slot, entry) in numbers.clone().zip(entries.iter_mut()) {
            entry.generation =
                sheet.generation(slot).filter(|found| *found < COUNTER_MAX && !pending.contains(&slot))?;
            if entry.generation != 0 {
                sheet.read(slot, entry).ok().filter(|()| entry.cycle < self.checkpoint.number)?;
            }
        }
        for entry in entries[..numbers.len()].iter().filter(|entry| entry.generation != 0) {
            self.load_record(entry);
        }
        Some(())
    }

    /// Reads the slots of one sheet, and builds that sheet.
    fn load_slots(&mut self, source: &Source, numbers: Range<u32>, buffer: &mut [u8], sheet: &mut [u8]) {
        let part = &mut buffer[..numbers.len() * SLOT_SIZE];
        if self.devices.capacity.read_at(self.layout.record_offset(numbers.start, 0), part).is_err() {
            self.read_halves_separately(numbers.start, part);
        }
        let mut sheet = Sheet::blank(sheet, self.superblock.store, numbers.start);
        for (number, slot) in numbers.zip(part.as_chunks::<SLOT_SIZE>().0) {
            let Some(record) = self.newest_of(number, slot) else { continue };
            sheet.set(&record);
            if let (Some(id), Source::Slots { keeps_checksums: true }) = (self.load_record(&record), source) {
                self.index.load_checksums(id, &record, u64::MAX);
            }
        }
        sheet.finish();
    }

    /// Reads slots half by half after a larger read failed. An unreadable half counts as invalid.
    fn read_halves_separately(&self, first: u32, part: &mut [u8]) {
        for (index, half) in part.as_chunks_mut::<RECORD_SIZE>().0.iter_mut().enumerate() {
            let offset = self.layout.record_offset(first, 0) + (index * RECORD_SIZE) as u64;
            if read_again(self.devices.capacity, offset, half).is_err() {
                half.fill(0xff);
            }
        }
    }

    /// Returns the newer one of the slot's valid records.
    fn newest_of(&mut self, number: u32, slot: &[u8]) -> Option<BlockRecord> {
        let mut newest: Option<BlockRecord> = None;
        for (half, bytes) in slot.as_chunks::<RECORD_SIZE>().0.iter().enumerate() {
            let valid = BlockRecord::decode(bytes).ok().filter(|record| {
                record.store == self.superblock.store
                    && record.slot == number
                    && record.generation < COUNTER_MAX
                    && record.generation % 2 == half as u64
            });
            if let Some(record) = valid {
                newest = newest.into_iter().chain([record]).max_by_key(|record| record.generation);
                continue;
            }
            if bytes.iter().any(|byte| *byte != 0) {
                // The half was torn by a crash, or it is damaged.
                // The sum of the generations shows whether the store needs this half.
                tracing::warn!(store = %self.superblock.store, slot = number, half, "a block record is invalid");
                self.broken.push(self.layout.record_offset(number, half as u64));
            }
        }
        newest
    }

    /// Takes the newest record of a slot. Returns the number of its block, if it has one.
    fn load_record(&mut self, record: &BlockRecord) -> Option<u32> {
        let number = record.slot;
        self.slots.set_recovered(number, record.generation, false);
        self.slot_cycles[number as usize] = record.cycle + 1;
        self.records_since_checkpoint += u64::from(record.cycle == self.checkpoint.number);
        self.check_cycle(record.cycle);
        self.newest_record = self.newest_record.max(record.entry_position).max(record.push_position);
        let group = self.groups.entry(record.group).or_default();
        // For earlier cycles, the checkpoint already has this `acked` or a newer one, except after a reset.
        if record.cycle > self.checkpoint.number && record.acked.seq > group.applied.seq {
            (group.applied, group.last, group.acknowledged) = (record.acked, record.acked, record.acked.seq);
        }
        if record.is_free() {
            if record.cycle >= self.changes_since_cycle {
                self.deleted.entry((record.group, record.key)).or_default().push((number, record.cycle + 1));
            }
            return None;
        }
        if self.index.get(record.group, record.key).is_some() {
            self.slots.set_recovered(number, 0, false);
            self.on_contradiction(number);
            return None;
        }
        self.slots.set_recovered(number, record.generation, true);
        Some(self.index.insert_recovered(record))
    }
}
