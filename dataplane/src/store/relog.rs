//! Relog: copies old unacknowledged entries to the head of the journal, so that their space can be reused.
//!
//! An entry may wait for its acknowledgement for hours.
//! It waits while its primary is cut off, or while its group has fewer than `min_replicas` members.
//! The journal is a ring, so it can free space only up to the oldest entry that it must keep.
//! Without a relog, one waiting entry would stop all groups of the store after one lap of the journal.
//!
//! # Steps
//!
//! 1. The store queues copies (`Kind::Relog`) of all unapplied entries of the group, in order.
//! 2. When the last copy is durable, the group uses the copies, except for entries that were applied since.
//!    The store then queues an end record (`Kind::Relogged`).
//! 3. When the end record is durable, the journal no longer keeps the original entries.
//!
//! Replay uses the copies if it finds the end record. Otherwise it uses the original entries.
//! Replication keeps the payloads of pending entries in memory, and the store shares these buffers.
//! Payloads in capacity units stay there, and the copy names the same units.
//!
//! # Invariants
//!
//! - No other entry of the group is queued between the copies of a relog.
//! - The journal frees an original entry only when its complete relog, with the end record, is durable.
//! - Destage skips the group between the copies and the end record.
//!   Otherwise a block record could name a position in copies that replay does not use.
//!
//! # Limits
//!
//! - An entry is relogged when three eighths of the ring have been written after it.
//! - The store reserves space to relog all pending entries, up to an eighth of the ring.
//! - If more than an eighth waits for acknowledgement, nothing is relogged.
//!   Writes then fail with `JournalFull` as soon as the journal is full.
//! - The limit of an eighth ignores entries in the newest eighth of the ring.
//!   A busy store could never relog otherwise.
//! - Relogging usually writes at most half as many bytes as clients write.
//!   Relogging may write twice as many bytes as clients if an eighth of younger entries waits too.
//! - Opening a store with a finished relog reads the journal data twice, once to find the end of replay.
//!
//! # Rejected alternatives
//!
//! - A learner could drop unapplied entries when it is cut off.
//!   But the learner may be the only replica left, and groups below `min_replicas` would still wait.
//! - Entries applied before their acknowledgement would need an undo when a new primary lacks them.
//! - A separate region for waiting entries would need a second path for durability and for replay.
//! - If the ring jumped over waiting entries, every batch would have to be split at these holes.
//!
//! Source: the segment cleaner in Rosenblum and Ousterhout,
//! "The Design and Implementation of a Log-Structured File System", SOSP '91.

use xsan_formats::ids::{GroupId, Seq};
use xsan_formats::mutation::Mutation;
use xsan_formats::units::PAGE_SIZE;

use super::engine::Store;
use super::group::Group;
use super::journal::{Item, Queued};

/// Groups are relogged together until their copies take this many pages.
/// Client writes queue after the copies.
const BURST_PAGES: u32 = 256;

/// Time before the next attempt when nothing can be relogged.
const RETRY_NS: u64 = 10_000_000;

/// Journal pages that are reserved to relog an entry with `pages` data pages.
/// One page is for the head of a batch, and one for the end record of the group.
pub(super) fn pages_to_relog(pages: usize) -> u32 {
    pages as u32 + 2
}

/// Journal positions of a copied entry: its descriptor and its data.
#[derive(Clone, Copy, Debug)]
pub(super) struct RelogPlace {
    pub seq: Seq,
    pub position: u64,
    pub data_position: u64,
}

/// A relog in progress.
#[derive(Debug)]
pub(super) struct Relog {
    number: u32,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// Copies are being written. `left` counts those that are not durable; `places` lists the durable ones.
    Copying { left: usize, places: Vec<RelogPlace> },
    /// The end record is not durable yet. Replay may still need the original entries from position `kept` on.
    Ending { kept: u64 },
}

/// When the store next looks for entries to relog. It looks at once after it was opened.
#[derive(Debug, Default)]
pub(super) struct RelogSchedule {
    /// The store looks when the journal reaches this position.
    position: u64,
    /// The store retries a relog that had no room at this time.
    retry_ns: u64,
}

impl RelogSchedule {
    /// Something has changed that a relog depends on.
    pub const fn look_now(&mut self) {
        self.position = 0;
    }

    pub const fn needs_ticks(&self) -> bool {
        self.retry_ns != u64::MAX
    }

    const fn look_at(&mut self, position: u64) {
        self.position = position;
    }

    const fn retry(&mut self, now_ns: u64) {
        self.retry_ns = now_ns + RETRY_NS;
    }

    /// Whether to look now that the journal ends at `end`. If so, no further look is planned.
    const fn take_due(&mut self, end: u64, now_ns: u64) -> bool {
        let is_due = end >= self.position || now_ns >= self.retry_ns;
        if is_due {
            *self = Self { position: u64::MAX, retry_ns: u64::MAX };
        }
        is_due
    }
}

impl Group {
    /// Position of the oldest pending entry; `None` if there is none or if no relog may start now.
    fn oldest_to_relog(&self) -> Option<u64> {
        if self.relog.is_some() || self.is_resetting() { None } else { self.oldest_pending() }
    }

    /// Journal pages needed to relog the pending entries up to position `through`.
    fn pages_waiting(&self, through: u64) -> u32 {
        let waiting = self.pending.iter().take_while(|entry| (1..=through).contains(&entry.position));
        waiting.map(|entry| entry.reservation.journal_pages).sum()
    }

    fn is_copying(&self) -> bool {
        self.relog.as_ref().is_some_and(|relog| matches!(relog.stage, Stage::Copying { .. }))
    }

    /// Whether the group uses the copies while their end record is not durable yet.
    /// Destage must not write block records for the group in this state.
    pub(super) fn is_ending_relog(&self) -> bool {
        self.relog_kept_position().is_some()
    }

    /// Position from which the journal is kept until the end record is durable.
    pub(super) fn relog_kept_position(&self) -> Option<u64> {
        match self.relog.as_ref()?.stage {
            Stage::Copying { .. } => None,
            Stage::Ending { kept } => Some(kept),
        }
    }

    /// Cancels the copying, because some of the group's entries or copies were withdrawn.
    pub(super) fn cancel_relog(&mut self) {
        self.relog.take_if(|relog| matches!(relog.stage, Stage::Copying { .. }));
    }

    /// Handles a durable copy of relog `number`. Returns whether it was the last one.
    pub(super) fn on_copy_durable(&mut self, number: u32, place: RelogPlace) -> bool {
        let relog = self.relog.as_mut().filter(|relog| relog.number == number);
        let Some(Stage::Copying { left, places }) = relog.map(|relog| &mut relog.stage) else { return false };
        places.push(place);
        *left -= 1;
        *left == 0
    }

    /// Switches the group to the copies.
    /// Returns the end record to queue, or `None` if every entry was applied since.
    fn use_copies(&mut self, group: GroupId) -> Option<Item> {
        let Relog { number, stage: Stage::Copying { places, .. } } = self.relog.take()? else {
            unreachable!("the last copy of this relog has just become durable")
        };
        let (after, start, kept) = (self.applied.seq, places.first()?.position, self.oldest_pending()?);
        let mut taken = false;
        for place in places.iter().filter(|place| place.seq > after) {
            let entry = self.entry_mut(place.seq).expect("an unapplied entry is pending");
            (entry.position, entry.data_position) = (place.position, place.data_position);
            taken = true;
        }
        if !taken {
            return None;
        }
        if !Mutation::RelogFreedEarly.is_on() {
            self.relog = Some(Relog { number, stage: Stage::Ending { kept } });
        }
        Some(Item::Relogged { group, relog: number, after, start })
    }

    pub(super) fn on_relog_end_durable(&mut self, number: u32) {
        self.relog.take_if(|relog| relog.number == number);
    }
}

impl Store {
    /// Most bytes that may be relogged. Space is reserved up to this limit.
    fn relog_bytes_max(&self) -> u64 {
        self.journal.ring_bytes() / 8
    }

    /// Bytes that are reserved to relog all pending entries and `more_pages` more pages.
    pub(super) fn relog_reserve(&self, more_pages: u32) -> u64 {
        let all = u64::from(self.reservations.journal_pages() + more_pages) * PAGE_SIZE as u64;
        all.min(self.relog_bytes_max())
    }

    /// Number of end records that are not queued yet. Each needs one page.
    pub(super) fn relog_ends_due(&self) -> usize {
        self.groups.values().filter(|group| group.is_copying()).count()
    }

    /// Starts to relog entries when three eighths of the ring have been written after them, oldest first.
    ///
    /// The relog must start before the journal is full, whatever part of the journal is reserved.
    pub(super) fn relog_old_entries(&mut self) {
        let all = self.journal.ring_bytes();
        let age = all * 3 / 8;
        let end = self.journal.tail + self.journal.used_bytes();
        if !self.relog_schedule.take_due(end, self.now_ns) || self.relog_ends_due() > 0 {
            return;
        }
        if !self.may_relog(end.saturating_sub(all / 8)) {
            self.relog_schedule.retry(self.now_ns);
            return;
        }
        let pending = self.groups.iter().filter_map(|(id, group)| Some((group.oldest_to_relog()?, *id)));
        let mut pending: Vec<(u64, GroupId)> = pending.collect();
        pending.sort_unstable();
        let mut pages = 0;
        for (position, id) in pending {
            if position + age > end {
                self.relog_schedule.look_at(position + age);
                return;
            }
            if pages >= BURST_PAGES {
                return;
            }
            match self.relog(id) {
                Some(more) => pages += more,
                None => {
                    self.relog_schedule.retry(self.now_ns);
                    return;
                }
            }
        }
        // Newer entries start at the head, so none of them is due before this position.
        self.relog_schedule.look_at(self.journal.head + age);
    }

    /// Whether the entries up to position `through` are few enough to be relogged.
    fn may_relog(&self, through: u64) -> bool {
        let pages_max = self.relog_bytes_max() / PAGE_SIZE as u64;
        let mut pages = 0;
        self.groups.values().all(|group| {
            pages += u64::from(group.pages_waiting(through));
            pages <= pages_max
        })
    }

    /// Queues copies of the group's entries. Returns the number of pages; `None` if there is no room.
    fn relog(&mut self, id: GroupId) -> Option<u32> {
        let relog_ends_due = self.relog_ends_due();
        let group = self.groups.get_mut(&id).expect("the caller found the group in the map");
        let pages = group.pending.iter().map(|entry| entry.reservation.journal_pages).sum();
        if !self.journal.has_room(pages as usize + relog_ends_due, 0) {
            return None;
        }
        let count = group.pending.len();
        tracing::debug!(store = %self.id, group = %id, entries = count, pages, "copying unacknowledged entries to the journal's head");
        group.relogs += 1;
        let number = group.relogs;
        for entry in &group.pending {
            let item = Item::Relog(entry.entry(id, group.applied.seq), number);
            let units = entry.units.clone();
            self.journal.push(Queued { item, reset_count: group.reset_count, applied: Seq(0), units });
        }
        let stage = Stage::Copying { left: count, places: Vec::with_capacity(count) };
        group.relog = Some(Relog { number, stage });
        Some(pages)
    }

    /// Ends the copying after all copies of the group's relog became durable.
    pub(super) fn end_relog(&mut self, id: GroupId) {
        let group = self.groups.get_mut(&id).expect("a group with a relog exists");
        if let Some(item) = group.use_copies(id) {
            let reset_count = group.reset_count;
            self.journal.push(Queued { item, reset_count, applied: Seq(0), units: Vec::new() });
        }
        // Other groups may be waiting for their relog.
        self.relog_schedule.look_now();
    }
}
