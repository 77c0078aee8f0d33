//! Writes the new states of a destage cycle: changes to the change log, and whole block records.

use xsan_formats::disk::block_record::{BlockRecord, RECORD_SIZE};
use xsan_formats::disk::changes::{ChunkHeader, ChunkWriter, change_bytes, chunk_bytes};
use xsan_formats::disk::summary::SLOTS_PER_SHEET;

use super::{Phase, Store};
use crate::store::index::{IN_LOG, Snapshot};

/// Most block records being written at once.
const RECORDS_IN_FLIGHT: usize = 32;

impl Store {
    pub(super) fn step_records(&mut self) {
        while self.destage.left < RECORDS_IN_FLIGHT {
            let Some(snapshot) = self.destage.blocks.get(self.destage.next_record) else { break };
            let has_buffer = if snapshot.failed {
                self.destage.next_record += 1;
                true
            } else if self.is_logged(snapshot, 0) {
                self.write_changes()
            } else {
                self.write_record()
            };
            if !has_buffer {
                break;
            }
        }
        if self.destage.next_record < self.destage.blocks.len() {
            return;
        }
        self.step_sheets();
        if self.destage.sheets.is_empty() && self.destage.left == 0 {
            self.enter_flush(Phase::FlushRecords);
        }
    }

    /// A record of this cycle, without a block.
    pub(super) fn blank_record(&self) -> BlockRecord {
        let (timestamp_ns, cycle) = (self.now_ns, self.destage.checkpoint_number);
        BlockRecord { timestamp_ns, cycle, is_encrypted: self.is_encrypted, ..BlockRecord::blank(self.id) }
    }

    /// Writes the whole record of the next block; `false` without a free buffer.
    fn write_record(&mut self) -> bool {
        let Some(mut buffer) = self.pool.alloc(RECORD_SIZE) else { return false };
        let mut record = self.blank_record();
        self.destage.blocks[self.destage.next_record].record.fill(&mut record, u64::MAX);
        record.generation = self.slots.next_generation(record.slot);
        record.encode(&mut buffer);
        let offset = self.layout.record_offset(record.slot, record.generation);
        self.destage.sheets.entry(record.slot / SLOTS_PER_SHEET).or_default().push(self.destage.next_record);
        self.destage.next_record += 1;
        self.counters.written_record_bytes += RECORD_SIZE as u64;
        self.cycle_write(offset, vec![buffer.freeze()]);
        true
    }

    /// Whether the changes of a block go to the change log, in a chunk that already has `bytes` of changes.
    fn is_logged(&self, snapshot: &Snapshot, bytes: usize) -> bool {
        let Some(log) = &self.change_log else { return false };
        if snapshot.record.slot == IN_LOG || !snapshot.record.is_complete {
            let chunk = chunk_bytes(bytes + change_bytes(logged_units(snapshot).count_ones()));
            return bytes == 0 || chunk <= log.chunk_bytes_max() && log.has_room(chunk);
        }
        let units = snapshot.changed.count_ones();
        let chunk = chunk_bytes(bytes + change_bytes(units));
        // A whole record lets the log drop the block's older changes.
        let is_old = self.index.block(snapshot.id).logged_since() < log.rewrite_below();
        // A fragment's label and pages are in different entries. After the loss of a record, changes would mix them up.
        let is_kept = !is_old
            && self.has_memory_for_changes()
            && !self.index.block(snapshot.id).is_record_damaged()
            && !self.index.block(snapshot.id).is_of_keeper()
            && !snapshot.record.is_free()
            && !snapshot.was_small;
        is_kept
            && log.takes(units)
            && chunk <= log.chunk_bytes_max()
            && chunk as u64 <= log.room()
            && log.has_room(chunk)
    }

    /// Writes the changes of the next blocks as one chunk; `false` without a free buffer.
    fn write_changes(&mut self) -> bool {
        let (first, mut end, mut bytes) = (self.destage.next_record, self.destage.next_record, 0);
        while let Some(snapshot) = self.destage.blocks.get(end)
            && (snapshot.failed || self.is_logged(snapshot, bytes))
        {
            let units = logged_units(snapshot).count_ones();
            bytes += if snapshot.failed { 0 } else { change_bytes(units) };
            end += 1;
        }
        let log = self.change_log.as_ref().expect("`is_logged` found a log");
        if !log.has_room(chunk_bytes(bytes)) {
            // These blocks cannot get a whole record. Their changes stay in the journal until the change log has room.
            self.destage.blocks[first..end].iter_mut().for_each(|snapshot| snapshot.failed = true);
            self.destage.next_record = end;
            return true;
        }
        let Some(mut buffer) = self.pool.alloc(chunk_bytes(bytes)) else { return false };
        let log = self.change_log.as_mut().expect("`is_logged` found a log");
        let (position, previous_end) = log.append(buffer.len());
        let offset = self.layout.change_log_offset(log.slots, position);
        let header = ChunkHeader {
            store: self.id,
            position,
            previous_end,
            session: self.journal.session(),
            cycle: self.destage.checkpoint_number,
            bytes: 0,
            change_count: 0,
        };
        let (mut writer, mut record) = (ChunkWriter::new(header, &mut buffer), self.blank_record());
        for snapshot in self.destage.blocks[first..end].iter_mut().filter(|snapshot| !snapshot.failed) {
            let units = logged_units(snapshot);
            snapshot.record.fill(&mut record, units);
            writer.push(&record, units);
            snapshot.is_whole = false;
            if snapshot.record.slot == IN_LOG {
                self.index.set_small_logged(snapshot.id, position);
            } else {
                self.index.set_logged(snapshot.id, position);
            }
        }
        writer.finish();
        self.destage.next_record = end;
        self.counters.written_record_bytes += buffer.len() as u64;
        self.cycle_write(offset, vec![buffer.freeze()]);
        true
    }
}

/// The units of a block that its change in the log lists. A small block lists its complete state.
fn logged_units(snapshot: &Snapshot) -> u64 {
    if snapshot.record.slot == IN_LOG { snapshot.record.unit_mask() } else { snapshot.changed }
}
