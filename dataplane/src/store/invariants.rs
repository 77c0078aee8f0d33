//! Checks the relations between the parts of a store, for tests and the simulator. Each part checks its own.
//!
//! The checks hold between any two calls of the store. They change nothing.
//! `testing::InvariantChecks` decides which of them follows a step.

use super::cold::reservation_of_push;
use super::engine::Store;
use super::index::{IN_LOG, NO_SLOT};
use super::operations::DeviceOperation;
use super::reserve::Reservations;

/// Device operations in flight, by the part that waits for them.
#[derive(Default)]
struct InFlight {
    batch_writes: usize,
    flushes: usize,
    reads: usize,
    queued_reads: usize,
    discards: usize,
    pack_writes: usize,
    repair_writes: usize,
    unpacks: usize,
    of_cycle: usize,
}

impl Store {
    /// Checks everything. The cost grows with the index.
    ///
    /// # Panics
    /// Panics with the invariant that does not hold.
    pub fn check_invariants(&self) {
        self.check_positions();
        if self.failed {
            return;
        }
        self.journal.check_invariants();
        self.index.check_invariants(self.journal.tail..self.journal.durable, self.destage.snapshots());
        self.groups.values().for_each(|group| group.check_invariants(&self.journal));
        self.packer.arrivals.check_invariants();
        self.policies.check_invariants();
        self.read_cache.check_invariants();
        self.check_reservations();
        self.check_units();
        self.check_slots();
        self.check_operations();
    }

    /// Checks the positions of journal and change log, and the phase of destage. The cost is constant.
    ///
    /// # Panics
    /// Panics with the invariant that does not hold.
    pub fn check_positions(&self) {
        self.journal.check_positions();
        if self.failed {
            assert!(!self.operations.has_actions(), "a failed store starts no operation");
            assert!(self.reads.are_done(), "a failed store has answered its reads");
            return;
        }
        let is_kept = self.index.oldest_dirty().is_none_or(|position| position >= self.journal.tail);
        assert!(is_kept, "the journal keeps every change that no record has");
        self.destage.check_invariants(self.journal.tail..=self.journal.durable);
        assert!(
            self.destage.is_idle() || self.repairs.writes_in_flight() == 0,
            "no repair runs during a cycle"
        );
        let log_slots = self.change_log.as_ref().map_or(0, |log| log.slots);
        assert!(self.slots.count() + log_slots == self.layout.slot_count(), "log and records share no slot");
        match &self.change_log {
            Some(log) => log.check_invariants(self.index.oldest_logged()),
            None => assert!(self.index.oldest_logged().is_none(), "no block needs a missing change log"),
        }
    }

    fn check_reservations(&self) {
        let mut sum = Reservations::default();
        for (id, group) in self.groups.iter() {
            group.pending.iter().for_each(|entry| sum.add(*id, entry.key, entry.reservation));
        }
        for push in self.journal.pushes_with_data() {
            sum.add(push.group, push.key, reservation_of_push(push.group, push.unit));
        }
        assert!(sum == self.reservations, "the reservations are those of the pending entries and pushes");
    }

    fn check_units(&self) {
        let discarded = self.operations.in_flight().flat_map(|operation| match operation {
            DeviceOperation::Discard { units } => units.clone(),
            _ => 0..0,
        });
        let owned = (self.index.capacity_units())
            .chain(self.destage.snapshots().iter().flat_map(|snapshot| &snapshot.replaced).copied())
            .chain(self.groups.values().flat_map(|group| group.capacity_units()))
            .chain(self.journal.pushes_with_data().flat_map(|push| push.units).copied())
            .chain(self.placing.dropped_units())
            .chain(self.packer.taken_units().copied())
            .chain(discarded);
        self.units.check_invariants(owned);
    }

    fn check_slots(&self) {
        let slots = self.index.ids().map(|id| self.index.block(id).slot);
        self.slots.check_invariants(slots.filter(|slot| ![NO_SLOT, IN_LOG].contains(slot)));
    }

    /// A part that counts too many operations would wait for ever. One that counts too few would go on too early.
    fn check_operations(&self) {
        let mut found = InFlight::default();
        for operation in self.operations.in_flight() {
            match operation {
                DeviceOperation::Batch { .. } => found.batch_writes += 1,
                DeviceOperation::ClientFlush { .. } => found.flushes += 1,
                DeviceOperation::Read { is_queued, .. } => {
                    found.reads += 1;
                    found.queued_reads += usize::from(*is_queued);
                }
                DeviceOperation::JoinedRead { parts, is_queued } => {
                    found.reads += parts.len();
                    found.queued_reads += usize::from(*is_queued);
                }
                DeviceOperation::Discard { .. } => found.discards += 1,
                DeviceOperation::PackWrite => found.pack_writes += 1,
                DeviceOperation::Repair { .. } => found.repair_writes += 1,
                DeviceOperation::UnpackRead(_) | DeviceOperation::UnpackWrite => found.unpacks += 1,
                DeviceOperation::CycleWrite
                | DeviceOperation::CycleFlush { .. }
                | DeviceOperation::SheetRead { .. } => found.of_cycle += 1,
                DeviceOperation::DestageRead { run, .. } | DeviceOperation::DestageWrite { run } => {
                    assert!(self.destage.is_copying(*run), "destage keeps a run until it is written");
                }
                DeviceOperation::Load(group, key) => {
                    assert!(self.loader.has(*group, *key), "the loader keeps a block until it is read");
                }
                DeviceOperation::CacheFill { .. }
                | DeviceOperation::CapacityFlush
                | DeviceOperation::SummaryErased
                | DeviceOperation::LastFlush => {}
            }
        }
        assert!(found.batch_writes == self.journal.writes_in_flight(), "the journal counts its writes");
        assert!(
            found.flushes == usize::from(self.flushes.is_in_flight()),
            "one flush is in flight at a time"
        );
        assert!(found.reads == self.reads.segments_in_flight(), "the reads count their segments");
        assert!(found.queued_reads == self.shares.read_count(), "the shares count their reads");
        assert!(found.discards == usize::from(self.discards.is_in_flight()), "one discard runs at a time");
        assert!(found.pack_writes == self.packer.writes_in_flight(), "the packer counts its writes");
        assert!(found.repair_writes == self.repairs.writes_in_flight(), "the repairs count their writes");
        self.destage.check_operations(found.of_cycle, found.unpacks);
    }
}

#[cfg(test)]
mod tests;
