//! The state of one group in a store: its entries that are in the journal but not applied yet.
//!
//! Used by `engine` at runtime and by `recover` during replay.
//! Pending entries keep their payload buffers. Replication shares these buffers.
//!
//! Invariants
//! - `pending` has no gaps: its first entry follows `applied`, and its last entry is `last`.
//! - Entries are applied in order, and only when they are durable here and acknowledged.

use std::collections::VecDeque;

use xsan_formats::checksum::Checksums;
use xsan_formats::disk::checkpoint::GroupRow;
use xsan_formats::ids::{BlockKey, GroupId, Seq, Version};
use xsan_formats::units::PageRange;

use super::index::{Change, Index};
use super::relog::Relog;
use super::reserve::{Reservation, Reservations};
use super::{Entry, PageData};
use crate::disk::buffers::Buffer;

#[derive(Debug)]
pub struct Pending {
    /// Journal position of the entry's descriptor; 0 while the entry is queued.
    pub position: u64,
    pub data_position: u64,
    pub durable: bool,
    pub version: Version,
    pub key: BlockKey,
    pub pages: PageRange,
    pub previous_first: Version,
    pub previous_last: Version,
    pub checksums: Option<Checksums>,
    /// Payload of the entry; `None` for zeroes, or after the store has failed.
    pub bytes: Option<Buffer>,
    /// The capacity units with the payload. Empty when it is in the journal.
    pub units: Vec<u32>,
    pub reservation: Reservation,
}

impl Pending {
    pub fn of(entry: &Entry, units: Vec<u32>, reservation: Reservation) -> Self {
        Self {
            position: 0,
            data_position: 0,
            durable: false,
            version: entry.version,
            key: entry.key,
            pages: entry.pages,
            previous_first: entry.previous_first,
            previous_last: entry.previous_last,
            checksums: entry.data.as_ref().map(|data| data.checksums.clone()),
            bytes: entry.data.as_ref().map(|data| data.bytes.clone()),
            units,
            reservation,
        }
    }

    /// Rebuilds the entry as it was appended. `acked` is the newest acknowledged seq of the group.
    pub fn entry(&self, group: GroupId, acked: Seq) -> Entry {
        let data = self.bytes.clone().zip(self.checksums.clone());
        Entry {
            group,
            version: self.version,
            acked,
            key: self.key,
            pages: self.pages,
            data: data.map(|(bytes, checksums)| PageData { bytes, checksums }),
            previous_first: self.previous_first,
            previous_last: self.previous_last,
        }
    }

    pub fn change(&self, group: GroupId) -> Change<'_> {
        Change {
            position: self.position,
            push: false,
            group,
            key: self.key,
            pages: self.pages,
            version: self.version,
            previous_first: self.previous_first,
            previous_last: self.previous_last,
            data: self.checksums.as_deref().map(|checksums| (self.data_position, checksums)),
            units: &self.units,
        }
    }
}

#[derive(Debug, Default)]
pub struct Group {
    pub last: Version,
    pub applied: Version,
    /// Entries up to this seq are acknowledged. They are applied when they are durable here.
    pub acknowledged: Seq,
    pub pending: VecDeque<Pending>,
    /// Number of resets so far. Completions of entries that were queued before the last reset are ignored.
    pub reset_count: u32,
    pub damaged: bool,
    /// Journal position of the newest durable reset; 0 without one.
    pub reset_position: u64,
    /// Applied version before a reset that is not durable yet; `None` without such a reset.
    /// A checkpoint must not claim more than this version until the reset is durable.
    applied_before_reset: Option<Version>,
    /// Journal position of the oldest entry that a reset dropped.
    /// Replay needs that entry until the reset is durable.
    dropped_position: Option<u64>,
    /// Capacity units of the entries that resets dropped.
    dropped_units: Vec<u32>,
    /// The relog in progress.
    pub(super) relog: Option<Relog>,
    pub(super) relogs: u32,
}

impl Group {
    pub fn recovered(row: &GroupRow) -> Self {
        let GroupRow { applied, reset_position, damaged, .. } = *row;
        Self { last: applied, applied, acknowledged: applied.seq, damaged, reset_position, ..Self::default() }
    }

    /// Whether a checkpoint with this journal tail must list the group.
    /// Otherwise recovery finds the same state without it: that of a group that the store never had.
    pub fn needs_row(&self, tail: u64) -> bool {
        self.last != Version::ZERO
            || self.applied != Version::ZERO
            || self.applied_before_reset.is_some()
            || self.damaged
            || self.reset_position >= tail.max(1)
    }

    /// Finds the pending entry with this seq.
    pub fn entry_mut(&mut self, seq: Seq) -> Option<&mut Pending> {
        let first = self.pending.front()?.version.seq.0;
        let index = seq.0.checked_sub(first)?;
        self.pending.get_mut(index as usize)
    }

    /// Applies every entry that is durable and acknowledged, in order, and releases its reservation.
    ///
    /// `keep` receives each change with its payload, and the journal positions of the pages that it replaced.
    pub fn apply_ready(
        &mut self,
        group: GroupId,
        index: &mut Index,
        reservations: &mut Reservations,
        mut keep: impl FnMut(&Change<'_>, Option<&Buffer>, &[u64]),
    ) {
        let acknowledged = self.acknowledged;
        while let Some(entry) =
            self.pending.pop_front_if(|entry| entry.durable && entry.version.seq <= acknowledged)
        {
            assert!(entry.version.seq == self.applied.seq.next(), "entries are applied in order");
            let change = entry.change(group);
            index.apply(&change);
            keep(&change, entry.bytes.as_ref(), &index.replaced);
            self.applied = entry.version;
            reservations.release(group, entry.key, entry.reservation);
        }
    }

    /// The applied version that a checkpoint may record.
    pub fn applied_for_checkpoint(&self) -> Version {
        self.applied_before_reset.unwrap_or(self.applied)
    }

    /// Handles a durable reset: `last` and `reset_count` are from the reset, `position` is in the journal.
    ///
    /// Returns the capacity units of the dropped entries, unless a later reset follows.
    pub fn on_reset_durable(&mut self, position: u64, last: Version, reset_count: u32) -> Vec<u32> {
        self.reset_position = position;
        if reset_count != self.reset_count {
            self.applied_before_reset = Some(last);
            return Vec::new();
        }
        self.applied_before_reset = None;
        self.dropped_position = None;
        self.damaged = false;
        std::mem::take(&mut self.dropped_units)
    }

    /// Drops all pending entries. The next entry must follow `last`.
    pub fn reset(&mut self, group: GroupId, last: Version, reservations: &mut Reservations) {
        self.applied_before_reset = Some(self.applied_for_checkpoint());
        self.dropped_position = self.oldest_position();
        self.cancel_relog();
        for entry in self.pending.drain(..) {
            reservations.release(group, entry.key, entry.reservation);
            self.dropped_units.extend(entry.units);
        }
        self.reset_count += 1;
        self.last = last;
        self.applied = last;
        self.acknowledged = last.seq;
    }

    /// Drops all pending entries when a damaged store is opened. The next checkpoint records this.
    pub fn drop_pending(&mut self, group: GroupId, reservations: &mut Reservations) {
        self.pending.drain(..).for_each(|entry| reservations.release(group, entry.key, entry.reservation));
        self.last = self.applied;
        self.acknowledged = self.applied.seq;
    }

    /// Removes the entries that are in no batch yet. Returns the capacity units that were meant for them.
    pub fn withdraw(&mut self, group: GroupId, reservations: &mut Reservations) -> Vec<u32> {
        let mut units = Vec::new();
        while let Some(entry) = self.pending.pop_back_if(|entry| entry.position == 0) {
            reservations.release(group, entry.key, entry.reservation);
            units.extend(entry.units);
        }
        self.last = self.pending.back().map_or(self.applied, |entry| entry.version);
        units
    }

    /// Journal position of the oldest entry that replay may still need.
    /// The entry is pending, or was dropped by a reset or replaced by a relog that is not durable yet.
    pub fn oldest_position(&self) -> Option<u64> {
        self.dropped_position.or_else(|| self.relog_kept_position()).or_else(|| self.oldest_pending())
    }

    /// Whether a reset is queued or in flight.
    pub(super) fn is_resetting(&self) -> bool {
        self.applied_before_reset.is_some()
    }

    pub(super) fn oldest_pending(&self) -> Option<u64> {
        self.pending.front().map(|entry| entry.position).filter(|position| *position != 0)
    }
}

#[cfg(any(test, feature = "testing"))]
impl Group {
    pub fn check_invariants(&self, journal: &super::journal::Journal) {
        assert!(self.applied.seq <= self.acknowledged, "only acknowledged entries are applied");
        let is_kept = self.oldest_position().is_none_or(|position| position >= journal.tail);
        assert!(is_kept, "the journal keeps every entry that replay needs");
        let is_ready = |entry: &Pending| entry.durable && entry.version.seq <= self.acknowledged;
        assert!(
            !self.pending.front().is_some_and(is_ready),
            "a durable, acknowledged entry is applied at once"
        );
        assert!(
            self.pending.iter().is_sorted_by_key(|entry| !entry.durable),
            "entries become durable in order"
        );
        let positions = self.pending.iter().map(|entry| entry.position.wrapping_sub(1));
        assert!(positions.is_sorted(), "entries lie in the journal in order, before the queued ones");
        let mut before = self.applied;
        for entry in &self.pending {
            assert!(entry.version.seq == before.seq.next(), "the pending entries have no gap");
            assert!(entry.bytes.is_some() == entry.checksums.is_some(), "a pending entry keeps its payload");
            let is_complete = (1..journal.durable).contains(&entry.position);
            assert!(entry.durable == is_complete, "an entry is durable with its batch and all earlier ones");
            before = entry.version;
        }
        assert!(before == self.last, "the pending entries end with the last one");
        if !self.is_resetting() {
            assert!(self.dropped_position.is_none(), "a durable reset keeps no dropped entry");
            assert!(self.dropped_units.is_empty(), "a durable reset keeps no dropped unit");
        }
    }

    /// The capacity units of the pending entries, and of those that a reset is dropping.
    pub fn capacity_units(&self) -> impl Iterator<Item = u32> {
        self.pending.iter().flat_map(|entry| &entry.units).chain(&self.dropped_units).copied()
    }
}
