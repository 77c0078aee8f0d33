//! Checks the invariants of the journal, for `store::invariants`.

use xsan_formats::ids::{BlockKey, GroupId};

use super::{BATCHES_MAX, BatchRecord, Item, Journal};
use crate::store::Record;

/// A push that is not durable yet.
pub struct PendingPush<'a> {
    pub group: GroupId,
    pub key: BlockKey,
    pub unit: u8,
    /// The capacity units of its placed data.
    pub units: &'a [u32],
}

impl Journal {
    pub fn check_positions(&self) {
        assert!(self.tail <= self.flushed, "the journal frees only flushed batches");
        assert!(self.flushed <= self.durable, "only durable batches are flushed");
        assert!(self.durable <= self.head, "only written batches are durable");
        assert!(self.session_start <= self.durable, "a session begins behind the replayed batches");
        assert!(self.head - self.tail <= self.ring_bytes, "the journal spans at most one lap");
    }

    pub fn check_invariants(&self) {
        let pages: usize = self.queue.iter().map(|queued| queued.pages().0).sum();
        assert!(pages == self.queued_pages, "the journal counts its queued pages");
        assert!(self.in_flight.len() <= BATCHES_MAX, "the batches in flight are bounded");
        assert!(self.in_flight.front().is_none_or(|batch| batch.left > 0), "a complete prefix is durable");
        let mut end = self.durable;
        for batch in &self.in_flight {
            let follows = batch.position == end || batch.position == end.next_multiple_of(self.ring_bytes);
            assert!(follows, "a batch starts behind the one before, or at the next lap");
            let laps = (batch.position / self.ring_bytes, (batch.end - 1) / self.ring_bytes);
            assert!(laps.0 == laps.1, "no batch wraps around the end of the ring");
            end = batch.end;
        }
        assert!(end == self.head, "the journal is durable up to its batches in flight");
    }

    pub fn writes_in_flight(&self) -> usize {
        self.in_flight.iter().map(|batch| batch.left).sum()
    }

    /// The pushes with data that are queued or in flight.
    pub fn pushes_with_data(&self) -> impl Iterator<Item = PendingPush<'_>> {
        let queued = self.queue.iter().filter_map(|queued| match queued.item {
            Item::Record(Record::Push { group, key, unit, data: Some(_), .. }) => {
                Some(PendingPush { group, key, unit, units: &queued.units })
            }
            _ => None,
        });
        let records = self.in_flight.iter().flat_map(|batch| &batch.records);
        queued.chain(records.filter_map(|record| match record {
            BatchRecord::Push { group, key, pages, data: Some(_), units, .. } => {
                Some(PendingPush { group: *group, key: *key, unit: pages.first_unit(), units })
            }
            _ => None,
        }))
    }
}
