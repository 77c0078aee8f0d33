//! Placed data after the replay: takes its capacity units, and reads the data of pending entries.
//!
//! During replay a unit of placed data may belong to several records in turn, because units are reused.
//! So units are taken only when replay has ended.

use xsan_formats::disk::journal::BatchHead;
use xsan_formats::mutation::Mutation;
use xsan_formats::units::UNIT_SIZE;

use super::replay::replay_buffer;
use super::{Recovery, read_again};
use crate::disk::buffers::Buffer;
use crate::store::engine::mismatches;

impl Recovery<'_> {
    /// Reads whole capacity units; `None` if the device cannot read them or if a page is invalid.
    pub(super) fn read_units(&self, units: &[u32], checksums: &[u32]) -> Option<Buffer> {
        let mut buffer = replay_buffer(units.len() * UNIT_SIZE);
        for (unit, part) in units.iter().zip(buffer.as_chunks_mut::<UNIT_SIZE>().0) {
            read_again(self.devices.capacity, self.layout.unit_offset(*unit), part).ok()?;
        }
        let is_intact = mismatches(&buffer, checksums).is_empty() || Mutation::TornBatchReplayed.is_on();
        is_intact.then(|| buffer.freeze())
    }

    /// Whether the device has all units that a batch names.
    pub(super) fn has_units(&self, batch: &BatchHead) -> bool {
        let count = self.layout.unit_count();
        batch.descriptors.iter().all(|descriptor| batch.units(descriptor).iter().all(|unit| *unit < count))
    }

    /// Takes the units that only the journal names. Units that are missing or taken twice are damage.
    pub(super) fn take_placed_units(&mut self) {
        let units = &mut self.units;
        let store = self.superblock.store;
        if self.index.end_replay(self.checkpoint.tail, |unit| units.take(unit)) {
            tracing::error!(%store, "the journal names a capacity unit that another block has");
            self.damaged = true;
        }
        let mut taken = Vec::new();
        let mut groups = std::mem::take(&mut self.groups);
        for entry in groups.values_mut().flat_map(|group| &mut group.pending) {
            let before = taken.len();
            taken.extend(entry.units.iter().filter(|unit| self.units.take(**unit)));
            if entry.bytes.is_none() && !entry.units.is_empty() {
                let checksums = entry.checksums.as_deref().expect("placed data has checksums");
                entry.bytes = self.read_units(&entry.units, checksums);
                if entry.bytes.is_none() {
                    tracing::error!(%store, position = entry.position, "the data of a pending entry is invalid");
                    self.damaged = true;
                }
            }
            if taken.len() - before != entry.units.len() {
                tracing::error!(%store, position = entry.position, "a pending entry names a unit that is taken");
                self.damaged = true;
            }
        }
        self.groups = groups;
        if self.damaged {
            // The store drops all pending entries.
            taken.into_iter().for_each(|unit| self.units.release(unit));
        }
    }
}
