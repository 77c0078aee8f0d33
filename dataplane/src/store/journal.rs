//! Journal: the ring of batches in which every record becomes durable.
//!
//! The journal queues records and writes them in one batch at the end of a turn.
//! The journal reports which prefix of the ring is complete or flushed.
//! `engine` drives it. The journal applies no entries and knows no index.
//!
//! Invariants
//! - `tail <= durable <= head` and `flushed <= durable`. None of these positions ever decreases.
//! - `durable` grows only in the order of positions, over complete batches.
//! - A batch never wraps around the end of the ring. If it does not fit there, it starts at the next lap.
//! - Queued records always fit, including a jump over the ring's end: callers ask `has_room` first.
//! - Bytes between `tail` and `head` are never overwritten. They span at most one lap.
//! - A batch is complete when its own write and those of its placed data are complete.

#[cfg(any(test, feature = "testing"))]
mod invariants;

use std::collections::VecDeque;

use xsan_formats::checksum::Checksums;
use xsan_formats::disk::journal::{
    BatchHeader, DATA_PAGES_MAX, DESCRIPTORS_MAX, Descriptor, HeadWriter, Kind, head_bytes,
};
use xsan_formats::ids::{BlockKey, GroupId, Seq, StoreId, Version};
use xsan_formats::mutation::Mutation;
use xsan_formats::units::{PAGE_SIZE, PageRange, UNIT_SIZE};

use super::cold::{pages_of_push, previous_of_push};
use super::relog::RelogPlace;
use super::{Entry, PageData, Record};
use crate::disk::buffers::{Buffer, BufferPool};
use crate::io::Parts;

/// Most batches in flight at once.
pub const BATCHES_MAX: usize = 4;

/// A record in a batch, with the data that its completion needs.
#[derive(Debug)]
pub enum BatchRecord {
    Entry {
        group: GroupId,
        seq: Seq,
        /// The group's `reset_count` when the entry was queued.
        reset_count: u32,
    },
    Relog {
        group: GroupId,
        relog: u32,
        place: RelogPlace,
    },
    Relogged {
        group: GroupId,
        relog: u32,
    },
    Push {
        token: u64,
        position: u64,
        group: GroupId,
        key: BlockKey,
        pages: PageRange,
        version: Version,
        as_of: Seq,
        stub_checksum: u32,
        reset_count: u32,
        data: Option<(u64, Checksums)>,
        units: Vec<u32>,
    },
    Reset {
        position: u64,
        group: GroupId,
        last: Version,
        reset_count: u32,
    },
}

/// An item that the journal can queue for a batch.
#[derive(Debug)]
pub enum Item {
    Record(Record),
    /// A copy of an entry that is already in the journal, with the number of the group's relog.
    Relog(Entry, u32),
    /// The end of a relog. The copies start at position `start` and cover the entries above `after`.
    Relogged {
        group: GroupId,
        relog: u32,
        after: Seq,
        start: u64,
    },
}

impl Item {
    fn group(&self) -> GroupId {
        match self {
            Self::Record(record) => record.group(),
            Self::Relog(entry, _) => entry.group,
            Self::Relogged { group, .. } => *group,
        }
    }

    fn data(&self) -> Option<&PageData> {
        match self {
            Self::Record(Record::Entry(entry)) | Self::Relog(entry, _) => entry.data.as_ref(),
            Self::Record(Record::Push { data, .. }) => data.as_ref(),
            Self::Record(Record::Reset { .. }) | Self::Relogged { .. } => None,
        }
    }

    fn into_data(self) -> Option<PageData> {
        match self {
            Self::Record(Record::Entry(entry)) | Self::Relog(entry, _) => entry.data,
            Self::Record(Record::Push { data, .. }) => data,
            Self::Record(Record::Reset { .. }) | Self::Relogged { .. } => None,
        }
    }
}

/// An item that waits for its batch.
#[derive(Debug)]
pub struct Queued {
    pub item: Item,
    pub reset_count: u32,
    /// Only for a reset: the newest entry that the group had applied before it.
    /// Replay drops the entries that have a higher seq and precede the reset.
    pub applied: Seq,
    /// The capacity units for the data. Empty when the data goes into the journal.
    pub units: Vec<u32>,
}

impl Queued {
    fn data(&self) -> Option<&PageData> {
        self.item.data()
    }

    /// Number of pages in the journal, and number of placed pages.
    fn pages(&self) -> (usize, usize) {
        let pages = self.data().map_or(0, |data| data.checksums.len());
        if self.units.is_empty() { (pages, 0) } else { (0, pages) }
    }

    /// `data_pages` and `placed_pages` are the numbers of such pages before this record.
    fn descriptor(&self, data_pages: usize, placed_pages: usize) -> Descriptor {
        let has_data = self.data().is_some();
        let none = Descriptor {
            kind: Kind::Reset,
            group: self.item.group(),
            version: Version::ZERO,
            acked: Seq(0),
            key: BlockKey::default(),
            pages: PageRange::of_unit(0),
            previous_first: Version::ZERO,
            previous_last: Version::ZERO,
            is_placed: !self.units.is_empty(),
            data_page: match (has_data, self.units.is_empty()) {
                (false, _) => 0,
                (true, true) => data_pages as u32,
                (true, false) => placed_pages as u32,
            },
            start: 0,
            lost: 0,
        };
        match &self.item {
            Item::Record(Record::Entry(entry)) => {
                let kind = if has_data { Kind::Write } else { Kind::Zero };
                Descriptor { kind, ..entry_descriptor(entry, none) }
            }
            Item::Relog(entry, _) => {
                let kind = if has_data { Kind::Relog } else { Kind::RelogZero };
                Descriptor { kind, ..entry_descriptor(entry, none) }
            }
            Item::Record(Record::Push { group, key, unit, version, as_of, lost, stub_checksum, .. }) => {
                let (previous_first, previous_last) = previous_of_push(*version, *stub_checksum);
                Descriptor {
                    kind: if has_data { Kind::Push } else { Kind::PushZero },
                    version: *version,
                    acked: *as_of,
                    key: *key,
                    pages: pages_of_push(*group, *unit),
                    previous_first,
                    previous_last,
                    lost: if has_data { *lost } else { 0 },
                    ..none
                }
            }
            Item::Record(Record::Reset { last, .. }) => {
                Descriptor { kind: Kind::Reset, version: *last, acked: self.applied, ..none }
            }
            Item::Relogged { after, start, .. } => {
                Descriptor { kind: Kind::Relogged, acked: *after, start: *start, ..none }
            }
        }
    }
}

fn entry_descriptor(entry: &Entry, none: Descriptor) -> Descriptor {
    Descriptor {
        version: entry.version,
        acked: entry.acked,
        key: entry.key,
        pages: entry.pages,
        previous_first: entry.previous_first,
        previous_last: entry.previous_last,
        ..none
    }
}

#[derive(Debug)]
struct Batch {
    position: u64,
    end: u64,
    /// Number of writes in flight.
    left: usize,
    records: Vec<BatchRecord>,
}

/// A batch that is ready for the device.
#[derive(Debug)]
pub struct NewBatch {
    pub position: u64,
    pub parts: Parts,
    pub bytes: usize,
    /// Data bytes of entries and pushes, excluding relogged copies.
    pub data_bytes: usize,
    /// Data for capacity units: the first unit, and the data of this and the following units.
    pub placed: Vec<(u32, Buffer)>,
}

/// Queued records that `Journal::withdraw` removed, except entries.
#[derive(Debug, Default)]
pub struct Cancelled {
    /// Tokens of the removed pushes.
    pub pushes: Vec<u64>,
    /// Whether copies of a relog were removed.
    pub relog: bool,
    /// Capacity units that were meant for the removed pushes.
    pub units: Vec<u32>,
}

#[derive(Debug)]
pub struct Journal {
    store: StoreId,
    session: u64,
    session_start: u64,
    ring_bytes: u64,
    batch_bytes_max: usize,
    pub tail: u64,
    pub head: u64,
    /// End of the newest batch. After a jump over the ring's end it is below `head`.
    previous_end: u64,
    pub durable: u64,
    pub flushed: u64,
    queue: VecDeque<Queued>,
    queued_pages: usize,
    in_flight: VecDeque<Batch>,
    /// The empty lists of complete batches. They keep their memory for later ones.
    spare: Vec<Vec<BatchRecord>>,
}

/// State of a journal when the store is opened.
#[derive(Clone, Copy, Debug)]
pub struct JournalStart {
    pub store: StoreId,
    pub session: u64,
    pub ring_bytes: u64,
    pub batch_bytes_max: usize,
    pub tail: u64,
    pub head: u64,
}

impl Journal {
    pub fn new(start: JournalStart) -> Self {
        assert!(start.tail <= start.head);
        assert!(start.head - start.tail <= start.ring_bytes);
        Self {
            store: start.store,
            session: start.session,
            session_start: start.head,
            ring_bytes: start.ring_bytes,
            batch_bytes_max: start.batch_bytes_max,
            tail: start.tail,
            head: start.head,
            previous_end: start.head,
            durable: start.head,
            flushed: start.head,
            queue: VecDeque::new(),
            queued_pages: 0,
            in_flight: VecDeque::new(),
            spare: Vec::new(),
        }
    }

    /// Number of times that the store was opened.
    pub const fn session(&self) -> u64 {
        self.session
    }

    /// The batches of this session start at or above this position.
    pub const fn session_start(&self) -> u64 {
        self.session_start
    }

    pub fn ring_bytes(&self) -> u64 {
        self.ring_bytes
    }

    /// Bytes that are still needed, including the queued records.
    pub fn used_bytes(&self) -> u64 {
        self.head - self.tail + self.queued_bytes()
    }

    /// Upper bound of the bytes that the queued records will take.
    fn queued_bytes(&self) -> u64 {
        // Counts one head page for each record. Larger batches need far less.
        ((self.queued_pages + self.queue.len()) * PAGE_SIZE) as u64
    }

    /// Whether `reserve` bytes remain free after `pages` more pages, including head pages.
    pub fn has_room(&self, pages: usize, reserve: u64) -> bool {
        let wanted = self.queued_bytes() + (pages * PAGE_SIZE) as u64 + reserve;
        let left_of_lap = self.ring_bytes - self.head % self.ring_bytes;
        let jump = if wanted > left_of_lap { self.batch_bytes_max as u64 } else { 0 };
        self.head - self.tail + wanted + jump <= self.ring_bytes
    }

    pub fn is_quiet(&self) -> bool {
        self.queue.is_empty() && self.in_flight.is_empty()
    }

    /// Drops the queued records after the store has failed.
    pub fn discard_queued(&mut self) {
        self.queue.clear();
        self.queued_pages = 0;
    }

    /// Removes a group's entries, pushes and relogged copies that are in no batch yet.
    pub fn withdraw(&mut self, group: GroupId) -> Cancelled {
        let mut taken = Cancelled::default();
        let pages = &mut self.queued_pages;
        self.queue.retain_mut(|queued| {
            let queued_pages = queued.pages().0;
            match &queued.item {
                item if item.group() != group => return true,
                Item::Record(Record::Entry(_)) => {}
                Item::Relog(..) => taken.relog = true,
                Item::Record(Record::Push { token, .. }) => {
                    taken.pushes.push(*token);
                    taken.units.append(&mut queued.units);
                }
                Item::Record(Record::Reset { .. }) | Item::Relogged { .. } => return true,
            }
            *pages -= queued_pages;
            false
        });
        taken
    }

    pub fn push(&mut self, queued: Queued) {
        self.queued_pages += queued.pages().0;
        self.queue.push_back(queued);
    }

    /// Returns how many queued records fit in one batch, and their numbers of data pages and placed pages.
    fn batch_size(&self) -> (usize, usize, usize) {
        let (mut records, mut pages, mut placed) = (0, 0, 0);
        for queued in self.queue.iter().take(DESCRIPTORS_MAX) {
            let more = queued.pages();
            let more = (pages + more.0, placed + more.1);
            let bytes = head_bytes(records + 1, more.0, more.1) + more.0 * PAGE_SIZE;
            let is_large = bytes > self.batch_bytes_max || more.0.max(more.1) > DATA_PAGES_MAX;
            if records > 0 && is_large {
                break;
            }
            (records, pages, placed) = (records + 1, more.0, more.1);
        }
        (records, pages, placed)
    }

    /// Forms a batch from the queue; `None` if too many are in flight or no buffer is free.
    ///
    /// `place` receives the positions of each record and of its data.
    pub fn next_batch(
        &mut self,
        pool: &'static BufferPool,
        mut place: impl FnMut(&Queued, u64, u64) -> BatchRecord,
    ) -> Option<NewBatch> {
        if self.queue.is_empty() || self.in_flight.len() == BATCHES_MAX {
            return None;
        }
        let (count, data_pages, placed_pages) = self.batch_size();
        let head_size = head_bytes(count, data_pages, placed_pages);
        let bytes = head_size + data_pages * PAGE_SIZE;
        assert!(bytes <= self.batch_bytes_max);
        let left_of_lap = self.ring_bytes - self.head % self.ring_bytes;
        let jump = if left_of_lap < bytes as u64 { left_of_lap } else { 0 };
        let position = self.head + jump;
        let end = position + bytes as u64;
        assert!(end - self.tail <= self.ring_bytes, "queued records fit in the ring");
        let mut head = pool.alloc(head_size)?;
        let header = BatchHeader {
            store: self.store,
            position,
            previous_end: self.previous_end,
            flushed: self.flushed,
            durable: self.durable,
            session: self.session,
            descriptor_count: count as u32,
            data_pages: data_pages as u32,
            placed_pages: placed_pages as u32,
        };
        let mut writer = HeadWriter::new(header, &mut head);
        let mut records = self.spare.pop().unwrap_or_default();
        let mut parts = Parts::with_capacity(count + 1);
        let (mut page, mut placed_page, mut data_bytes) = (0, 0, 0);
        let mut unit_writes = Vec::new();
        for (index, queued) in self.queue.drain(..count).enumerate() {
            let checksums: &[u32] = queued.data().map_or(&[], |data| &data.checksums);
            writer.push(&queued.descriptor(page, placed_page), checksums, &queued.units);
            let data_position = position + head_size as u64 + (page * PAGE_SIZE) as u64;
            records.push(place(&queued, position + index as u64, data_position));
            let pages = queued.pages();
            (page, placed_page) = (page + pages.0, placed_page + pages.1);
            let is_copy = matches!(queued.item, Item::Relog(..));
            data_bytes += if is_copy { 0 } else { (pages.0 + pages.1) * PAGE_SIZE };
            let data = queued.item.into_data().map(|data| data.bytes);
            match (data, queued.units.is_empty()) {
                (Some(bytes), true) => parts.push(bytes),
                // The data of a copied entry is already in its units.
                (Some(bytes), false) if !is_copy => unit_writes.extend(unit_runs(&queued.units, &bytes)),
                _ => {}
            }
        }
        writer.finish();
        parts.insert(0, head.freeze());
        self.queued_pages -= data_pages;
        self.in_flight.push_back(Batch { position, end, left: 1 + unit_writes.len(), records });
        self.head = end;
        self.previous_end = end;
        Some(NewBatch { position, parts, bytes, data_bytes, placed: unit_writes })
    }

    /// Handles a completed write of the batch at `position`.
    /// Passes the records that became durable, in order.
    pub fn on_written(&mut self, position: u64, mut durable: impl FnMut(BatchRecord)) {
        let batch = self.in_flight.iter_mut().find(|batch| batch.position == position);
        let batch = batch.expect("a completed batch was in flight");
        assert!(batch.left > 0, "each write of a batch completes once");
        batch.left -= 1;
        if Mutation::JournalOutOfOrder.is_on() {
            std::mem::take(&mut batch.records).into_iter().for_each(&mut durable);
        }
        while self.in_flight.front().is_some_and(|batch| batch.left == 0) {
            let mut batch = self.in_flight.pop_front().expect("the front batch exists, as checked above");
            assert!(self.durable < batch.end);
            self.durable = batch.end;
            batch.records.drain(..).for_each(&mut durable);
            self.spare.push(batch.records);
        }
    }

    /// Handles a completed flush: everything below `covered` is on stable media.
    pub fn on_flushed(&mut self, covered: u64) {
        assert!(covered <= self.durable);
        self.flushed = self.flushed.max(covered);
    }

    /// Frees the batches below `tail`.
    pub fn release(&mut self, tail: u64) {
        assert!(tail >= self.tail);
        assert!(tail <= self.durable);
        self.tail = tail;
    }
}

/// Splits the data of a record into runs of adjacent units.
fn unit_runs(units: &[u32], bytes: &Buffer) -> Vec<(u32, Buffer)> {
    let mut at = 0;
    let runs = units.chunk_by(|a, b| a + 1 == *b).map(|run| {
        let start = at;
        at += run.len() * UNIT_SIZE;
        (run[0], bytes.slice(start..at))
    });
    runs.collect()
}
