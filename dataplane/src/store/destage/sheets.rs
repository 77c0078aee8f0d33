//! Keeps the summary current: the head before a cycle's records, and the sheets with them.

use xsan_formats::disk::summary::{Head, PENDING_SLOTS_MAX, SHEET_SIZE, SLOTS_PER_SHEET, Sheet};

use super::choose::CYCLE_BLOCKS_LOGGED_MAX;
use super::{Snapshot, Store};
use crate::io::{DeviceRole, DiskError, DiskOk};
use crate::store::engine::read_buffer;
use crate::store::index::IN_LOG;
use crate::store::operations::DeviceOperation;

/// Most operations of the cycle in flight when the next sheet is read.
const IN_FLIGHT_MAX: usize = 16;

const _: () = assert!(CYCLE_BLOCKS_LOGGED_MAX <= PENDING_SLOTS_MAX);

impl Store {
    /// Lists the slots that this cycle may write. Returns `false` without a free buffer.
    pub(super) fn write_summary_head(&mut self, cycle: u64) -> bool {
        let may_be_whole =
            |snapshot: &&Snapshot| snapshot.record.is_complete && snapshot.record.slot != IN_LOG;
        let pending =
            Vec::from_iter(self.destage.blocks.iter().filter(may_be_whole).map(|one| one.record.slot));
        let Some(summary) = self.summary.as_mut().filter(|_| !pending.is_empty()) else { return true };
        let Some(mut buffer) = self.pool.alloc(Head::size(pending.len())) else { return false };
        Head { store: self.id, session: self.journal.session(), cycle, pending }.encode(&mut buffer);
        let offset = summary.next_head_offset();
        self.counters.written_record_bytes += buffer.len() as u64;
        self.cycle_write(offset, vec![buffer.freeze()]);
        true
    }

    /// Reads the sheets of the records that this cycle has written.
    pub(super) fn step_sheets(&mut self) {
        while self.destage.left < IN_FLIGHT_MAX
            && let Some(first) = self.destage.sheets.first_entry()
        {
            let slot = first.key() * SLOTS_PER_SHEET;
            let Some(summary) = &self.summary else { return self.destage.sheets.clear() };
            let Some(buffer) = self.pool.alloc(SHEET_SIZE) else { return };
            let purpose = DeviceOperation::SheetRead { slot, blocks: first.remove() };
            self.destage.left += 1;
            self.operations.read(purpose, DeviceRole::Capacity, summary.sheet_offset(slot), buffer);
        }
    }

    /// Writes the sheet again, with the records of these blocks of the cycle.
    pub(in crate::store) fn on_sheet_read(
        &mut self,
        first: u32,
        blocks: &[usize],
        result: Result<DiskOk, DiskError>,
    ) {
        self.destage.left -= 1;
        let Some(summary) = self.summary.as_ref().filter(|_| !self.failed) else { return };
        // Without a buffer the sheet stays outdated, which the next start notices.
        let Some(mut buffer) = result.map(read_buffer).ok().or_else(|| self.pool.alloc(SHEET_SIZE)) else {
            return;
        };
        let mut sheet = match Sheet::decode(&mut buffer, self.id, first) {
            Ok(sheet) => sheet,
            Err(_) => Sheet::blank(&mut buffer, self.id, first),
        };
        let mut record = self.blank_record();
        for block in blocks {
            self.destage.blocks[*block].record.fill(&mut record, u64::MAX);
            record.generation = self.slots.generation(record.slot);
            sheet.set(&record);
        }
        (first..first + SLOTS_PER_SHEET).for_each(|slot| sheet.confirm(slot, self.slots.generation(slot)));
        sheet.finish();
        self.counters.written_record_bytes += SHEET_SIZE as u64;
        self.cycle_write(summary.sheet_offset(first), vec![buffer.freeze()]);
    }
}
