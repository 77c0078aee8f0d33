//! Loads units into memory before clients ask for them: for readahead on hard disks, and to fill the read cache.
//!
//! A load is an ordinary read, so its pages are verified. Reads of its units wait for it, and then copy from it.
//! Sequential reads never fill the cache. So a scan evicts nothing.
//!
//! Invariants
//! - A loaded unit is used only under the version that it had when the load began, and is verified again.
//! - The memory is a pool of its own. Without a free buffer, nothing is loaded.

use std::collections::VecDeque;
use std::ops::Range;

use xsan_formats::ids::{BlockKey, GroupId, Lineage, Version};
use xsan_formats::policy::Priority;
use xsan_formats::units::{PAGES_PER_BLOCK, PAGES_PER_UNIT, PageRange, UNIT_SIZE, UNITS_PER_BLOCK};

use super::engine::Store;
use super::read::Reader;
use super::read_cache::UnitName;
use super::{ReadError, ReadPages};
use crate::disk::buffers::{Buffer, BufferPool};

/// Readahead ends at multiples of this many units: 1 MiB.
const PIECE_UNITS: u8 = 16;
const LOADS_MAX: usize = 64;
const STREAMS_MAX: usize = 64;
/// A load that was not read to its end keeps its memory for this long.
const KEEP_NS: u64 = 2_000_000_000;

/// Adjacent reads of one lineage.
#[derive(Debug)]
struct Stream {
    lineage: Lineage,
    /// The page behind the last read, counted from the start of the volume.
    next: u64,
    reads: u32,
}

#[derive(Debug)]
struct Load {
    number: u64,
    group: GroupId,
    key: BlockKey,
    units: Range<u8>,
    versions: Vec<Version>,
    /// A bit for each unit of the block that enters the read cache.
    fills: u64,
    /// `None` while it is read.
    data: Option<Buffer>,
    /// Numbers of the reads that wait for it.
    waiting: Vec<u64>,
    keep_until_ns: u64,
}

/// A unit in a load.
pub enum Loaded {
    Ready(Buffer),
    /// The index of a load in flight, for `Ahead::wait`.
    Later(usize),
}

#[derive(Debug, Default)]
pub struct Ahead {
    streams: VecDeque<Stream>,
    /// The oldest first.
    loads: VecDeque<Load>,
    next_load: u64,
}

impl Ahead {
    pub fn is_empty(&self) -> bool {
        self.loads.is_empty()
    }

    fn position(&self, UnitName(group, key, unit): UnitName, version: Version) -> Option<usize> {
        self.loads.iter().position(|load| {
            (load.group, load.key) == (group, key)
                && load.units.contains(&unit)
                && load.versions[usize::from(unit - load.units.start)] == version
        })
    }

    /// Finds a unit of which a read wants the pages up to `end`.
    pub fn find(&mut self, unit: UnitName, version: Version, end: u16) -> Option<Loaded> {
        let index = self.position(unit, version)?;
        let load = &mut self.loads[index];
        let Some(data) = &load.data else { return Some(Loaded::Later(index)) };
        if usize::from(end) >= usize::from(load.units.end) * PAGES_PER_UNIT {
            load.keep_until_ns = 0;
        }
        let start = usize::from(unit.2 - load.units.start) * UNIT_SIZE;
        Some(Loaded::Ready(data.slice(start..start + UNIT_SIZE)))
    }

    pub fn wait(&mut self, index: usize, read: u64) {
        self.loads[index].waiting.push(read);
    }

    /// Notes a client's read. Returns the number of adjacent reads that it ends.
    fn follow(&mut self, key: BlockKey, pages: PageRange) -> u32 {
        let first = u64::from(key.index.0) * PAGES_PER_BLOCK as u64 + u64::from(pages.first);
        let found =
            self.streams.iter().position(|stream| (stream.lineage, stream.next) == (key.lineage, first));
        let reads = found
            .and_then(|index| self.streams.remove(index))
            .map_or(1, |stream| stream.reads.saturating_add(1));
        self.streams.truncate(STREAMS_MAX - 1);
        self.streams.push_front(Stream { lineage: key.lineage, next: first + u64::from(pages.count), reads });
        reads
    }

    /// Frees the oldest load that is no longer kept. Returns whether there was one.
    fn evict(&mut self, now_ns: u64) -> bool {
        let found = self.loads.iter().position(|load| load.data.is_some() && load.keep_until_ns <= now_ns);
        found.and_then(|index| self.loads.remove(index)).is_some()
    }
}

impl Store {
    /// Lets the store read ahead and fill its read cache, with memory from `pool` unless it has some.
    pub fn use_loads(&mut self, pool: impl FnOnce() -> Option<&'static BufferPool>) {
        self.options.loads = self.options.loads.or_else(pool);
    }

    /// Gives that memory away, after `close`.
    pub const fn take_loads(&mut self) -> Option<&'static BufferPool> {
        self.options.loads.take()
    }

    /// Frees the loads of a store that no client reads any more.
    pub(super) fn expire_loads(&mut self) {
        while self.now_ns >= self.reads.last_client_ns + KEEP_NS && self.ahead.evict(self.now_ns) {}
    }

    /// Starts the loads that a client's read asks for.
    pub(super) fn look_ahead(&mut self, group: GroupId, key: BlockKey, pages: PageRange, priority: Priority) {
        if self.options.loads.is_none() || !self.options.is_rotational && !self.read_cache.is_on() {
            return;
        }
        let reads = self.ahead.follow(key, pages);
        let missing = self.missing_units(group, key, pages.first_unit()..pages.last_unit() + 1);
        if reads == 1 && self.read_cache.is_on() {
            let units = pages.units().filter(|unit| missing >> unit & 1 == 1);
            let again = units.filter(|unit| self.read_cache.note_miss(UnitName(group, key, *unit)));
            let fills = again.fold(0, |fills, unit| fills | 1 << unit);
            self.load(group, key, fills, fills, priority);
        } else if reads > 1 && self.options.is_rotational {
            // Reads that the cache serves start no readahead.
            if missing == 0 && self.is_cached(UnitName(group, key, pages.last_unit())) {
                return;
            }
            let pieces = pages.last_unit() / PIECE_UNITS + if reads > 2 { 2 } else { 1 };
            for piece in pages.first_unit() / PIECE_UNITS..pieces.min(UNITS_PER_BLOCK as u8 / PIECE_UNITS) {
                let units = pages.first_unit().max(piece * PIECE_UNITS)..(piece + 1) * PIECE_UNITS;
                let missing = self.missing_units(group, key, units);
                self.load(group, key, missing, 0, priority);
            }
        }
    }

    fn is_cached(&mut self, name: UnitName) -> bool {
        let unit = self.index.get(name.0, name.1).and_then(|block| block.unit(name.2));
        self.read_cache.is_on()
            && unit.is_some_and(|unit| self.read_cache.find(name.tag(unit.version())).is_some())
    }

    /// Returns a bit for each of these units that has all its data in capacity, and is neither loaded nor cached.
    fn missing_units(&mut self, group: GroupId, key: BlockKey, units: Range<u8>) -> u64 {
        let mut missing = 0;
        for number in units {
            let name = UnitName(group, key, number);
            let Some(unit) = self.index.get(group, key).and_then(|block| block.unit(number)) else {
                continue;
            };
            let is_stored =
                unit.journalled == 0 && unit.present | unit.packed != 0 && unit.version() != Version::UNKNOWN;
            if is_stored && self.ahead.position(name, unit.version()).is_none() && !self.is_cached(name) {
                missing |= 1 << number;
            }
        }
        missing
    }

    /// Loads the units from the first to the last bit of `wanted`.
    fn load(&mut self, group: GroupId, key: BlockKey, wanted: u64, fills: u64, priority: Priority) {
        let Some(pool) = self.options.loads.filter(|_| wanted != 0) else { return };
        let first = wanted.trailing_zeros() as u8;
        let units = first..((u64::BITS - wanted.leading_zeros()) as u8).min(first + PIECE_UNITS);
        if self.ahead.loads.len() >= LOADS_MAX && !self.ahead.evict(self.now_ns) {
            return;
        }
        let buffer = loop {
            match pool.alloc(units.len() * UNIT_SIZE) {
                Some(buffer) => break buffer,
                None if self.ahead.evict(self.now_ns) => {}
                None => return,
            }
        };
        let number = self.ahead.next_load;
        self.ahead.next_load += 1;
        let versions = self.index.versions(group, key)[units.start.into()..units.end.into()].to_vec();
        let pages = PageRange::new(PageRange::of_unit(first).first, (units.len() * PAGES_PER_UNIT) as u16);
        let load = Load {
            number,
            group,
            key,
            units,
            versions,
            fills,
            data: None,
            waiting: Vec::new(),
            keep_until_ns: 0,
        };
        self.ahead.loads.push_back(load);
        self.begin_read(Reader::Load { number, priority }, group, key, pages, buffer);
    }

    pub(super) fn on_loaded(&mut self, number: u64, result: Result<ReadPages, ReadError>) {
        let index = self.ahead.loads.iter().position(|load| load.number == number);
        let mut load =
            self.ahead.loads.remove(index.expect("a load in flight is not evicted")).expect("it was found");
        let waiting = std::mem::take(&mut load.waiting);
        // After an error, the waiting reads find and report the damaged pages themselves.
        if let Ok(read) = result {
            let data = read.buffer.freeze();
            let versions = self.index.versions(load.group, load.key);
            for (index, unit) in load.units.clone().enumerate() {
                let version = load.versions[index];
                if load.fills >> unit & 1 == 1 && version == versions[usize::from(unit)] {
                    let bytes = data.slice(index * UNIT_SIZE..(index + 1) * UNIT_SIZE);
                    self.fill_cache(UnitName(load.group, load.key, unit).tag(version), bytes);
                }
            }
            let keep_until_ns = if load.fills == 0 { self.now_ns + KEEP_NS } else { 0 };
            self.ahead.loads.push_back(Load { data: Some(data), keep_until_ns, ..load });
        }
        waiting.into_iter().for_each(|read| self.resume_read(read));
    }
}
