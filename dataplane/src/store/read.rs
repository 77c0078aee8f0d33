//! Reads pages and verifies their checksums.
//!
//! If a request is contiguous on one device, the device reads straight into the caller's buffer.
//! Otherwise the store reads several segments and copies them together. A packed unit is a segment of its own.
//! Only clients read copies, from `ahead` and `read_cache`. Scrubs and resync must see the capacity device.
//!
//! The location of a page may change during a read: an entry is applied, or a block is destaged or packed.
//! So a page with a wrong checksum is damaged only if its location did not change since.
//! If the location changed, the store reads the request again.
//!
//! Invariants
//! - Every returned page matches the checksum that it had when its location was looked up.
//! - A copy never makes a page count as damaged. After a wrong copy, the request is read again without copies.

use std::collections::VecDeque;

use smallvec::SmallVec;
use xsan_formats::checksum::Checksums;
use xsan_formats::checksum::ZERO_PAGE;
use xsan_formats::cold::{FragmentGroup, Stub};
use xsan_formats::ids::{BlockKey, GroupId, VolumeHandle};
use xsan_formats::mutation::Mutation;
use xsan_formats::policy::{Compression, Priority};
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT, PageRange, UNIT_SIZE};

use super::ahead::Loaded;
use super::engine::{Store, mismatches, read_buffer};
use super::index::Place;
use super::joined::Part;
use super::loader::Waiter;
use super::operations::DeviceOperation;
use super::read_cache::UnitName;
use super::{ReadError, ReadPages, StoreEvent, codec};
use crate::disk::buffers::{Buffer, BufferMut};
use crate::hash::DeterministicMap;
use crate::io::{DeviceRole, DiskAction, DiskError, DiskOk};

/// Number of retries for a request whose pages moved. After that, the pages count as damaged.
const ATTEMPTS_MAX: u32 = 16;
const SPARE_MAX: usize = 256;

/// The receiver of a read's result.
#[derive(Clone, Copy, Debug)]
pub enum Reader {
    Client {
        token: u64,
        priority: Priority,
        /// Other reads of this turn have the pages around it: see `joined`.
        is_part: bool,
    },
    /// Replication, for its own work.
    Other {
        token: u64,
    },
    Load {
        number: u64,
        priority: Priority,
    },
    Packer,
}

#[derive(Clone, Debug)]
enum Source {
    Device(DeviceRole),
    /// The pages of a packed unit.
    Packed(Compression, u8),
    /// The copy with this tag.
    Cache(u64),
    /// A loaded unit.
    Memory(Buffer),
}

/// Pages of a request that have one source, and are adjacent there.
#[derive(Clone, Debug)]
struct Segment {
    /// First page, counted from the start of the request.
    first: u16,
    count: u16,
    source: Source,
    offset: u64,
}

impl Segment {
    /// The bytes that a device reads for it.
    fn device_bytes(&self) -> Option<usize> {
        match self.source {
            Source::Device(_) | Source::Cache(_) => Some(usize::from(self.count) * PAGE_SIZE),
            Source::Packed(_, pages) => Some(usize::from(pages) * PAGE_SIZE),
            Source::Memory(_) => None,
        }
    }

    fn pages(&self) -> std::ops::Range<usize> {
        usize::from(self.first)..usize::from(self.first + self.count)
    }
}

#[derive(Debug)]
struct Reading {
    reader: Reader,
    group: GroupId,
    key: BlockKey,
    pages: PageRange,
    /// `None` while the device fills the buffer, or after a failed read lost it.
    buffer: Option<BufferMut>,
    places: SmallVec<Place, 2>,
    /// The cold units that have data in the requested pages.
    stubs: Vec<(u8, Stub)>,
    expected: Checksums,
    segments: SmallVec<Segment, 1>,
    /// Number of segments whose reads are in flight.
    left: usize,
    damaged: Vec<u16>,
    attempts: u32,
    retry: bool,
    /// The request is read page by page after a longer read failed, so one bad sector damages only one page.
    page_by_page: bool,
    uses_copies: bool,
    /// The request has waited for a load, so it counts as a miss.
    has_waited: bool,
}

#[derive(Debug, Default)]
pub struct Reads {
    reads: DeterministicMap<u64, Box<Reading>>,
    next_read: u64,
    /// Finished reads. They keep their memory for later ones.
    #[expect(clippy::vec_box, reason = "the boxes are what is kept")]
    spare: Vec<Box<Reading>>,
    /// Reads that wait for a free buffer.
    stalled: VecDeque<u64>,
    /// Receives a packed unit. Allocated at its first use.
    unit: Vec<u8>,
    /// The segments that the end of the turn issues.
    pub(super) parts: Vec<Part>,
    /// Time of the last read of a client.
    pub last_client_ns: u64,
}

impl Reads {
    /// Whether no read is in progress or waits for a buffer.
    pub fn are_done(&self) -> bool {
        self.reads.is_empty()
    }
}

impl Store {
    /// Reads `pages` into `buffer`; ends with `ReadDone { token }` or `ReadCold { token }`.
    ///
    /// `client` is the volume or snapshot whose client waits for the read.
    /// Unallocated pages are zero and need no device read. `StoreView::allocated` reports them in advance.
    ///
    /// # Panics
    /// Panics if the buffer has another length than `pages`. This is a bug in the caller.
    pub fn read(
        &mut self,
        token: u64,
        client: Option<VolumeHandle>,
        group: GroupId,
        key: BlockKey,
        pages: PageRange,
        buffer: BufferMut,
    ) {
        self.read_part(token, client, (group, key, pages), buffer, false);
    }

    /// Like `read`. `is_part`: the client reads through several layers, and this is one of its runs.
    pub fn read_part(
        &mut self,
        token: u64,
        client: Option<VolumeHandle>,
        (group, key, pages): (GroupId, BlockKey, PageRange),
        buffer: BufferMut,
        is_part: bool,
    ) {
        assert!(buffer.len() == pages.bytes());
        if self.failed {
            self.events.push(StoreEvent::ReadDone { token, result: Err(ReadError::Failed) });
            return;
        }
        let reader = client.map_or(Reader::Other { token }, |handle| {
            let priority = self.policies.priority_of_read(key.lineage, handle);
            self.reads.last_client_ns = self.now_ns;
            self.look_ahead(group, key, pages, priority);
            Reader::Client { token, priority, is_part }
        });
        self.begin_read(reader, group, key, pages, buffer);
    }

    pub(super) fn begin_read(
        &mut self,
        reader: Reader,
        group: GroupId,
        key: BlockKey,
        pages: PageRange,
        buffer: BufferMut,
    ) {
        let number = self.reads.next_read;
        self.reads.next_read += 1;
        let reading = Reading {
            reader,
            group,
            key,
            pages,
            buffer: Some(buffer),
            places: SmallVec::with_capacity(usize::from(pages.count)),
            expected: Checksums::default(),
            stubs: Vec::new(),
            segments: SmallVec::new(),
            left: 0,
            damaged: Vec::new(),
            attempts: 0,
            retry: false,
            page_by_page: false,
            uses_copies: matches!(reader, Reader::Client { .. }),
            has_waited: false,
        };
        let reading = match self.reads.spare.pop() {
            Some(mut spare) => {
                *spare = reading;
                spare
            }
            None => Box::new(reading),
        };
        self.start_read(number, reading);
    }

    /// Looks up the pages and issues the reads. Without free buffers, the request waits.
    fn start_read(&mut self, number: u64, mut reading: Box<Reading>) {
        reading.places.clear();
        self.index.places(reading.group, reading.key, reading.pages, |_, place| reading.places.push(place));
        if reading.places.iter().any(|place| matches!(place, Place::Unloaded)) {
            let id = self.index.id_of(reading.group, reading.key).expect("the block has pages");
            self.reads.reads.insert(number, reading);
            return self.load_checksums(id, Some(Waiter::Read(number)));
        }
        reading.expected = reading.places.iter().map(|place| place.checksum().unwrap_or(ZERO_PAGE)).collect();
        self.find_stubs(&mut reading);
        if let Err(load) = self.find_segments(&mut reading) {
            self.ahead.wait(load, number);
            reading.has_waited = true;
            self.reads.reads.insert(number, reading);
            return;
        }
        reading.damaged.clear();
        reading.retry = false;
        if reading.buffer.is_none() {
            reading.buffer = self.pool.alloc(reading.pages.bytes());
        }
        let Some(mut buffer) = reading.buffer.take() else { return self.stall(number, reading) };
        if let [Segment { count, source: Source::Device(_) | Source::Cache(_), .. }] = reading.segments[..]
            && count == reading.pages.count
        {
            reading.left = 1;
            self.issue_read(number, &reading, 0, buffer);
            self.reads.reads.insert(number, reading);
            return;
        }
        let lengths =
            reading.segments.iter().enumerate().filter_map(|(index, one)| Some((index, one.device_bytes()?)));
        let parts: Option<Vec<_>> =
            lengths.map(|(index, bytes)| Some((index, self.pool.alloc(bytes)?))).collect();
        let Some(parts) = parts else {
            reading.buffer = Some(buffer);
            return self.stall(number, reading);
        };
        for (place, page) in reading.places.iter().zip(buffer.as_chunks_mut::<PAGE_SIZE>().0) {
            if *place == Place::Zero {
                page.fill(0);
            }
        }
        let is_intact = self.copy_from_memory(&reading, &mut buffer);
        reading.buffer = Some(buffer);
        if !is_intact {
            reading.uses_copies = false;
            return self.start_read(number, reading);
        }
        reading.left = parts.len();
        parts.into_iter().for_each(|(index, part)| self.issue_read(number, &reading, index, part));
        if reading.left == 0 {
            return self.finish_read(reading);
        }
        self.reads.reads.insert(number, reading);
    }

    fn find_stubs(&self, reading: &mut Reading) {
        reading.stubs.clear();
        for (page, _) in
            reading.pages.pages().zip(&reading.places).filter(|(_, place)| matches!(place, Place::Cold))
        {
            let unit = (usize::from(page) / PAGES_PER_UNIT) as u8;
            if reading.stubs.last().is_none_or(|(last, _)| *last != unit) {
                let stub = self.index.get(reading.group, reading.key).and_then(|block| block.stub(unit));
                reading.stubs.push((unit, stub.expect("a cold page has a stub")));
            }
        }
    }

    /// Chooses the source of each page.
    ///
    /// # Errors
    /// Returns the index of a load for which the request must wait.
    fn find_segments(&mut self, reading: &mut Reading) -> Result<(), usize> {
        let may_have_copies = reading.uses_copies && (self.read_cache.is_on() || !self.ahead.is_empty());
        let (mut copy, mut copy_unit) = (None, usize::MAX);
        reading.segments.clear();
        for (index, place) in reading.places.iter().enumerate() {
            let page = usize::from(reading.pages.first) + index;
            let (unit, within) = (page / PAGES_PER_UNIT, (page % PAGES_PER_UNIT * PAGE_SIZE) as u64);
            let Some((device, offset)) = self.source(*place) else { continue };
            let is_in_capacity = !matches!(place, Place::Journal { .. });
            if may_have_copies && is_in_capacity && std::mem::replace(&mut copy_unit, unit) != unit {
                copy =
                    self.find_copy(UnitName(reading.group, reading.key, unit as u8), reading.pages.end())?;
            }
            let (source, offset) = match (&copy, place) {
                (Some((source, start)), _) if is_in_capacity => (source.clone(), start + within),
                (_, Place::Packed { codec, pages, .. }) => (Source::Packed(*codec, *pages), offset),
                _ => (Source::Device(device), offset),
            };
            let continues = |last: &Segment| {
                let is_adjacent = last.offset + u64::from(last.count) * PAGE_SIZE as u64 == offset;
                match (&last.source, &source) {
                    (Source::Device(a), Source::Device(b)) => a == b && is_adjacent && !reading.page_by_page,
                    (Source::Cache(_), Source::Cache(_)) | (Source::Memory(_), Source::Memory(_)) => {
                        within != 0
                    }
                    (Source::Packed(..), Source::Packed(..)) => last.offset == offset,
                    _ => false,
                }
            };
            let is_packed = matches!(source, Source::Packed(..));
            // Other pages may lie between those of a packed unit. One read of the unit serves them all.
            let last = match is_packed {
                true => reading.segments.iter_mut().rev().take(PAGES_PER_UNIT).find(|last| continues(last)),
                false => {
                    reading.segments.last_mut().filter(|last| last.pages().end == index && continues(last))
                }
            };
            match last {
                Some(last) => last.count = index as u16 + 1 - last.first,
                None => reading.segments.push(Segment { first: index as u16, count: 1, source, offset }),
            }
        }
        Ok(())
    }

    /// Returns a copy of a unit with its offset, or the index of a load in flight.
    fn find_copy(&mut self, name: UnitName, end: u16) -> Result<Option<(Source, u64)>, usize> {
        let unit = self.index.get(name.0, name.1).and_then(|block| block.unit(name.2));
        let version = unit.expect("a page of the unit is in capacity").version();
        let tag = self.read_cache.is_on().then(|| name.tag(version));
        let cached = tag.and_then(|tag| Some((Source::Cache(tag), self.read_cache.find(tag)?)));
        match self.ahead.find(name, version, end) {
            Some(Loaded::Ready(unit)) => Ok(Some((Source::Memory(unit), 0))),
            Some(Loaded::Later(load)) if cached.is_none() => Err(load),
            _ => Ok(cached),
        }
    }

    /// Copies the segments that are in memory. Returns whether they match their checksums.
    fn copy_from_memory(&mut self, reading: &Reading, buffer: &mut [u8]) -> bool {
        reading.segments.iter().all(|segment| {
            let Source::Memory(unit) = &segment.source else { return true };
            let part = &mut buffer[segment.pages().start * PAGE_SIZE..segment.pages().end * PAGE_SIZE];
            part.copy_from_slice(&unit[segment.offset as usize..][..part.len()]);
            self.counters.copied_bytes += part.len() as u64;
            mismatches(part, &reading.expected[segment.pages()]).is_empty()
        })
    }

    fn issue_read(&mut self, number: u64, reading: &Reading, segment: usize, buffer: BufferMut) {
        let (device, offset) = match reading.segments[segment] {
            Segment { source: Source::Device(device), offset, .. } => (device, offset),
            Segment { source: Source::Cache(_), offset, .. } => (DeviceRole::ReadCache, offset),
            Segment { offset, .. } => (DeviceRole::Capacity, offset),
        };
        let priority = match reading.reader {
            Reader::Client { priority, .. } | Reader::Load { priority, .. } => Some(priority),
            Reader::Other { .. } | Reader::Packer => None,
        };
        let priority = priority.filter(|_| device == DeviceRole::Capacity && self.policies.has_priorities());
        let is_part = matches!(reading.reader, Reader::Client { is_part: true, .. });
        if is_part && device == DeviceRole::Capacity && reading.attempts == 0 {
            return self.reads.parts.push(Part { read: number, segment, offset, buffer, priority });
        }
        let purpose = DeviceOperation::Read { read: number, segment, is_queued: priority.is_some() };
        self.submit_read(purpose, (device, offset), buffer, priority);
    }

    /// A read with a `priority` waits for its share.
    #[inline]
    pub(super) fn submit_read(
        &mut self,
        purpose: DeviceOperation,
        (device, offset): (DeviceRole, u64),
        buffer: BufferMut,
        priority: Option<Priority>,
    ) {
        self.counters.read_bytes += buffer.len() as u64;
        let read = DiskAction::Read { id: self.operations.register(purpose), device, offset, buffer };
        match priority {
            Some(priority) => self.shares.queue_read(priority, read, self.now_ns),
            None => self.operations.submit(read),
        }
    }

    fn stall(&mut self, number: u64, reading: Box<Reading>) {
        self.reads.reads.insert(number, reading);
        self.reads.stalled.push_back(number);
    }

    pub(super) fn retry_stalled_reads(&mut self) {
        for _ in 0..self.reads.stalled.len() {
            let Some(number) = self.reads.stalled.pop_front() else { return };
            self.resume_read(number);
        }
    }

    /// Continues a read that has waited for a buffer, a load or its checksums.
    pub(super) fn resume_read(&mut self, number: u64) {
        if let Some(reading) = self.reads.reads.remove(&number) {
            self.start_read(number, reading);
        }
    }

    pub(super) fn on_read(&mut self, number: u64, index: usize, result: Result<DiskOk, DiskError>) {
        // The failed store has already answered this request.
        let Some(mut reading) = self.reads.reads.remove(&number) else { return };
        let segment = reading.segments[index].clone();
        let bad = match (result.map(read_buffer), &segment.source) {
            (part, Source::Packed(codec, _)) => self.take_packed(&mut reading, &segment, *codec, part.ok()),
            (Ok(part), _) => self.take_plain(&mut reading, &segment, part),
            (Err(_), Source::Device(_)) if segment.count > 1 => {
                (reading.retry, reading.page_by_page) = (true, true);
                Vec::new()
            }
            (Err(_), _) => vec![0],
        };
        for page in bad {
            let page = segment.first + page;
            let now = self.index.place(reading.group, reading.key, reading.pages.first + page);
            if let Source::Cache(tag) = segment.source {
                self.read_cache.forget(tag);
                self.counters.cache_errors += u64::from(std::mem::take(&mut reading.uses_copies));
                reading.retry = true;
            } else if now == reading.places[usize::from(page)] || reading.attempts >= ATTEMPTS_MAX {
                reading.damaged.push(page);
            } else {
                reading.retry = true;
            }
        }
        reading.left -= 1;
        if reading.left > 0 {
            self.reads.reads.insert(number, reading);
        } else if reading.retry || reading.buffer.is_none() && self.cannot_replace_buffer(&mut reading) {
            reading.attempts += 1;
            self.start_read(number, reading);
        } else {
            self.finish_read(reading);
        }
    }

    /// Puts the pages of a segment into the request's buffer. Returns the wrong ones, counted within the segment.
    fn take_plain(&mut self, reading: &mut Reading, segment: &Segment, part: BufferMut) -> Vec<u16> {
        let range = segment.pages();
        let mut bad = mismatches(&part, &reading.expected[range.clone()]);
        if Mutation::ChecksumIgnored.is_on() {
            bad.clear();
        }
        match &mut reading.buffer {
            Some(buffer) => {
                buffer[range.start * PAGE_SIZE..range.end * PAGE_SIZE].copy_from_slice(&part);
                self.counters.copied_bytes += part.len() as u64;
            }
            None => reading.buffer = Some(part),
        }
        bad
    }

    /// Like `take_plain`, for a packed unit. `None`: the device could not read it.
    fn take_packed(
        &mut self,
        reading: &mut Reading,
        segment: &Segment,
        codec: Compression,
        part: Option<BufferMut>,
    ) -> Vec<u16> {
        let unit = &mut self.reads.unit;
        unit.resize(UNIT_SIZE, 0);
        let first = usize::from(reading.pages.first + segment.first) % PAGES_PER_UNIT;
        let wanted = first..first + usize::from(segment.count);
        // The checksums show which pages are damaged. The other quarters of the unit stay readable.
        let is_read = part.map(|part| codec::unpack(codec, &part, unit, wanted)).is_some();
        let buffer =
            reading.buffer.as_mut().expect("the device reads a packed unit into a buffer of its own");
        let mut bad = Vec::new();
        for index in segment.pages().filter(|index| matches!(reading.places[*index], Place::Packed { .. })) {
            let within = (usize::from(reading.pages.first) + index) % PAGES_PER_UNIT;
            let page = &mut buffer[index * PAGE_SIZE..][..PAGE_SIZE];
            page.copy_from_slice(&unit[within * PAGE_SIZE..][..PAGE_SIZE]);
            if !is_read || !mismatches(page, &reading.expected[index..=index]).is_empty() {
                bad.push(index as u16 - segment.first);
            }
        }
        bad
    }

    /// Allocates a new buffer after a failed read lost the old one. Returns true if no buffer is free.
    fn cannot_replace_buffer(&self, reading: &mut Reading) -> bool {
        reading.buffer = self.pool.alloc(reading.pages.bytes());
        reading.buffer.is_none()
    }

    fn finish_read(&mut self, mut reading: Box<Reading>) {
        let buffer = reading.buffer.take().expect("a finished read has its buffer");
        if self.options.loads.is_some() && matches!(reading.reader, Reader::Client { .. }) {
            self.count_sources(&reading);
        }
        let expected = std::mem::take(&mut reading.expected);
        let result = if reading.damaged.is_empty() {
            Ok(ReadPages { buffer, checksums: expected })
        } else {
            reading.damaged.sort_unstable();
            // The audit that repairs a fragment reads it again, and that read counts.
            let is_counted_later =
                matches!(reading.reader, Reader::Packer) && FragmentGroup::of(reading.group).is_some();
            if !matches!(reading.reader, Reader::Load { .. }) && !is_counted_later {
                self.counters.checksum_errors += reading.damaged.len() as u64;
            }
            Err(ReadError::Damaged { buffer, damaged: std::mem::take(&mut reading.damaged), expected })
        };
        match reading.reader {
            Reader::Client { token, .. } | Reader::Other { token } if !reading.stubs.is_empty() => {
                self.events.push(StoreEvent::ReadCold { token, result, stubs: reading.stubs[..].into() })
            }
            Reader::Client { token, .. } | Reader::Other { token } => {
                self.events.push(StoreEvent::ReadDone { token, result })
            }
            Reader::Load { number, .. } => self.on_loaded(number, result),
            Reader::Packer => self.on_read_for_packing(result),
        }
        // A segment may hold a buffer.
        reading.segments.clear();
        if self.reads.spare.len() < SPARE_MAX {
            self.reads.spare.push(reading);
        }
    }

    fn count_sources(&mut self, reading: &Reading) {
        let has = |is_it: fn(&Source) -> bool| reading.segments.iter().any(|segment| is_it(&segment.source));
        let is_miss = reading.has_waited
            || has(|source| matches!(source, Source::Device(DeviceRole::Capacity) | Source::Packed(..)));
        if is_miss {
            self.counters.cache_misses += u64::from(self.read_cache.is_on());
        } else if has(|source| matches!(source, Source::Cache(_))) {
            self.counters.cache_hits += 1;
        } else if has(|source| matches!(source, Source::Memory(_))) {
            self.counters.memory_hits += 1;
        }
    }

    /// Answers every read with an error after the store has failed, in the order of the requests.
    pub(super) fn fail_reads(&mut self) {
        let mut reads: Vec<_> = std::mem::take(&mut self.reads.reads).into_iter().collect();
        reads.sort_unstable_by_key(|(number, _)| *number);
        for (_, reading) in reads {
            if let Reader::Client { token, .. } | Reader::Other { token } = reading.reader {
                self.events.push(StoreEvent::ReadDone { token, result: Err(ReadError::Failed) });
            }
        }
        self.reads.stalled.clear();
        self.reads.parts.clear();
    }
}

#[cfg(any(test, feature = "testing"))]
impl Reads {
    pub fn segments_in_flight(&self) -> usize {
        self.reads.values().map(|reading| reading.left).sum::<usize>() - self.parts.len()
    }
}
