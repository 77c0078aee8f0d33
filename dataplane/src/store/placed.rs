//! Placed data: whole units that are written to free capacity units at once, and not to the journal first.
//!
//! The journal then has only their descriptor, with the checksums and the numbers of the units.
//! So each byte of a large write is written once. Parts of units go through the journal.
//!
//! # Why a crash cannot harm the store
//!
//! - A batch is complete when its placed data is written too. It is durable after all batches before it.
//! - Replay verifies placed data from the newest known flushed position on. A mismatch is a torn end.
//!   Below that position the data is stable, and its units may have been reused since. So nothing is verified.
//! - The new unit replaces the old one in the index. The old one is free when the block's new record is stable.
//!   A stable checkpoint then names a flushed position above all journal records with the old unit.
//! - Units of entries that a reset dropped are free when a checkpoint that names the flushed reset is stable.
//!
//! Data and descriptor are written at the same time. With the descriptor after the data, each large write and all
//! later writes of its group would wait for two writes of the device in turn.
//!
//! Placing needs the change log, because its checkpoints keep older releases away from the store.
//! With a cache device all data goes through the journal: its flush covers only that device.

use xsan_formats::cold::FragmentGroup;
use xsan_formats::disk::checkpoint::Checkpoint;
use xsan_formats::ids::GroupId;
use xsan_formats::units::{PAGES_PER_UNIT, PageRange};

use super::engine::Store;
use super::room::Reserve;
use super::{CopyReserve, Record};
use crate::io::DeviceRole;

/// Most replaced units that wait until they are free: 1 GiB.
const REPLACED_MAX: u32 = 16_384;
/// The store flushes after this many bytes of placed data, because replay must read all unflushed data.
const UNFLUSHED_MAX: u64 = 1 << 30;

#[derive(Debug, Default)]
pub struct Placing {
    /// Number of stable checkpoints in a row that name a change log, up to 2.
    logged_checkpoints: u8,
    /// Bytes of placed data since the last flush.
    pub unflushed_bytes: u64,
    /// Units of dropped entries, with the group and the journal position of its reset.
    dropped: Vec<(GroupId, u64, u32)>,
}

impl Placing {
    pub fn recovered(checkpoint: &Checkpoint) -> Self {
        Self { logged_checkpoints: checkpoint.change_log.is_some().into(), ..Self::default() }
    }

    /// Whether older releases refuse both checkpoints of the store.
    ///
    /// An older release would open the other checkpoint, and take placed data for the torn end of the journal.
    pub fn is_allowed(&self) -> bool {
        self.logged_checkpoints == 2
    }

    /// Notes the units of entries that a reset dropped. The reset is durable at `position`.
    pub fn drop_units(&mut self, group: GroupId, position: u64, units: &[u32]) {
        self.dropped.extend(units.iter().map(|unit| (group, position, *unit)));
    }

    #[cfg(test)]
    pub fn logged_checkpoints(&self) -> u8 {
        self.logged_checkpoints
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn dropped_units(&self) -> impl Iterator<Item = u32> {
        self.dropped.iter().map(|(_, _, unit)| *unit)
    }

    pub fn needs_flush(&self) -> bool {
        self.unflushed_bytes >= UNFLUSHED_MAX
    }

    pub fn has_dropped_units(&self) -> bool {
        !self.dropped.is_empty()
    }
}

impl Store {
    /// Allocates capacity units for the data of a record. Returns none if the data belongs into the journal.
    pub(super) fn place_whole_units(&mut self, record: &Record) -> Vec<u32> {
        let pages = match record {
            Record::Entry(entry) if entry.data.is_some() => entry.pages,
            Record::Push { group, unit, data: Some(_), lost: 0, .. }
                if FragmentGroup::of(*group).is_none() =>
            {
                PageRange::of_unit(*unit)
            }
            Record::Entry(_) | Record::Push { .. } | Record::Reset { .. } => return Vec::new(),
        };
        let count = u32::from(pages.count) / PAGES_PER_UNIT as u32;
        let is_possible = self.placing.is_allowed() && self.layout.journal_device == DeviceRole::Capacity;
        if !is_possible || !pages.is_whole_units() || !self.has_room_to_place(count) {
            return Vec::new();
        }
        self.units.allocate_run(count)
    }

    /// Whether enough capacity is free to replace `count` units.
    ///
    /// The old units are free only after the next destage, and new writes must not fail until then.
    fn has_room_to_place(&self, count: u32) -> bool {
        self.index.replaced_count() + count <= self.replaced_max()
            && self.check_capacity((count, 0), Reserve::for_resync(CopyReserve::Small)).is_ok()
    }

    fn replaced_max(&self) -> u32 {
        (self.units.free() / 4).min(REPLACED_MAX)
    }

    /// Whether destage should free replaced units, so that later writes can be placed too.
    pub(super) fn has_many_replaced_units(&self) -> bool {
        self.index.replaced_count() > self.replaced_max() / 2
    }

    /// Frees the units of dropped entries whose reset is flushed and in the checkpoint.
    /// Only then does replay ignore the entries.
    pub(super) fn on_checkpoint_stable(&mut self, checkpoint: &Checkpoint) {
        let logged = if checkpoint.change_log.is_some() { self.placing.logged_checkpoints + 1 } else { 0 };
        self.placing.logged_checkpoints = logged.min(2);
        let units = &mut self.units;
        self.placing.dropped.retain(|(group, position, unit)| {
            let row = checkpoint.groups.binary_search_by_key(group, |row| row.group);
            // A group without a row has its reset before the tail.
            let has_reset = *position < checkpoint.tail
                || row.is_ok_and(|row| checkpoint.groups[row].reset_position >= *position);
            let is_free = has_reset && *position < checkpoint.flushed;
            if is_free {
                units.release(*unit);
            }
            !is_free
        });
    }
}
