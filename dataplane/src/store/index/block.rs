//! One block of the index: its units, their versions, and its pages in the journal.
//!
//! # Unit versions
//!
//! Each 64 KiB unit of a block has the version (epoch and seq) of the last write to it.
//! A returning replica is brought up to date by comparing versions.
//! So two units with equal versions must have equal content.
//!
//! - A partial write carries the version that the unit had on the primary before the write.
//! - If the replica's unit has a different version, its version becomes `UNKNOWN`, which equals no version.
//! - The `UNKNOWN` version protects learners, which accept new writes before they have a unit's old content.
//! - A completely zeroed unit has version `ZERO`, as if it was never written. So trims need no tombstones.
//! - A missed 4 KiB write costs a resync of at most 64 KiB.
//!
//! Rejected alternatives:
//! - A log of missed writes grows without bound while a node is away, and is lost with its own node.
//! - Comparing digests of the content reads everything on both sides.
//! - A version for each page takes sixteen times the memory.
//! - A version for each block makes a missed 4 KiB write cost 4 MiB.

use xsan_formats::disk::block_record::NO_CAPACITY;
use xsan_formats::ids::{BlockKey, Epoch, GroupId, Seq, Version};
use xsan_formats::mutation::Mutation;
use xsan_formats::policy::Compression;
use xsan_formats::units::{PAGES_PER_UNIT, PageRange, UNITS_PER_BLOCK};

use super::checksums::Checksums;
use super::labels::Labels;
use super::packed::Packed;
use super::state::bits;

/// Location and checksum of a page in the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalPage {
    /// Journal position of the page's data.
    pub position: u64,
    pub checksum: u32,
    pub page: u16,
}

const _: () = assert!(size_of::<JournalPage>() == 16);

#[derive(Clone, Debug)]
pub struct Unit {
    pub(super) seq: Seq,
    pub(super) epoch: Epoch,
    pub capacity: u32,
    /// Bit n is set when page n is in the capacity unit. `journalled` takes precedence.
    pub present: u16,
    pub journalled: u16,
    /// Bit n is set when page n is read from the unit's packed pages. It is then in neither of the other masks.
    pub packed: u16,
    /// The codec that could not shrink this content.
    pub tried: Compression,
    /// The period of the unit's last destage, modulo 256.
    pub written: u8,
}

const _: () = assert!(size_of::<Unit>() == 24);

impl Unit {
    pub(super) const EMPTY: Self = Self {
        seq: Seq(0),
        epoch: Epoch(0),
        capacity: NO_CAPACITY,
        present: 0,
        journalled: 0,
        packed: 0,
        tried: Compression::None,
        written: 0,
    };

    pub fn version(&self) -> Version {
        Version::new(self.epoch, self.seq)
    }

    pub(super) fn set_version(&mut self, version: Version) {
        self.epoch = version.epoch;
        self.seq = version.seq;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.version() == Version::ZERO && !self.has_data()
    }

    /// Uses a capacity unit that already has the data of all pages. Returns the unit before.
    pub(super) fn place(&mut self, capacity: u32) -> u32 {
        (self.present, self.journalled, self.packed) = (u16::MAX, 0, 0);
        std::mem::replace(&mut self.capacity, capacity)
    }

    /// Whether a page of the unit holds data. A unit with a version but without data is a whiteout.
    pub fn has_data(&self) -> bool {
        self.present | self.journalled | self.packed != 0
    }

    /// Whether both have the same version and the same pages in capacity.
    pub fn has_pages_of(&self, other: &Self) -> bool {
        let pages = |unit: &Self| (unit.version(), unit.present | unit.packed, unit.journalled);
        pages(self) == pages(other)
    }

    /// Whether destage must allocate a capacity unit for this unit.
    pub(super) fn needs_capacity(&self) -> bool {
        self.capacity == NO_CAPACITY && self.journalled != 0
    }

    /// Whether the unit has capacity, or will get it at the next destage.
    pub(super) fn uses_capacity(&self) -> bool {
        self.capacity != NO_CAPACITY || self.journalled != 0
    }

    /// Whether the next destage frees the capacity of this unit.
    pub(super) fn is_emptied(&self) -> bool {
        self.capacity != NO_CAPACITY && !self.has_data()
    }
}

#[derive(Debug)]
pub struct Block {
    pub group: GroupId,
    pub key: BlockKey,
    /// Bit n is set when unit n is in `units`.
    pub(super) mask: u64,
    pub(super) units: Vec<Unit>,
    pub(super) checksums: Checksums,
    /// Journalled pages, ordered by page number.
    pub(super) pages: Vec<JournalPage>,
    pub(super) packed: Option<Box<Packed>>,
    pub(super) labels: Option<Box<Labels>>,
    pub slot: u32,
    pub(super) in_cycle: bool,
    /// Bit n is set when unit n has changed since the last destage of the block.
    pub(super) changed: u64,
    /// Position in the change log of the oldest change that the block's record lacks.
    pub(super) logged_since: u64,
    pub(super) dirty_since: u64,
    pub(super) entry_position: u64,
    pub(super) push_position: u64,
    /// Destage skips the block until this time, because it has damaged pages in the journal.
    pub skip_until_ns: u64,
    /// Number of consecutive destage cycles that found damaged pages in the block.
    pub damaged_cycles: u8,
    /// Number of units whose capacity the next destage frees.
    pub(super) emptied_units: u8,
    /// Units of a small block in the change log.
    pub small_units: u8,
    /// Below this position, the change log has older states from the time when the block was small.
    pub(super) stale_until: u64,
}

impl Block {
    pub(super) fn rank(&self, unit: u8) -> usize {
        (self.mask & ((1u64 << unit) - 1)).count_ones() as usize
    }

    pub fn unit(&self, unit: u8) -> Option<&Unit> {
        (self.mask & (1 << unit) != 0).then(|| &self.units[self.rank(unit)])
    }

    pub(super) fn unit_or_new(&mut self, unit: u8) -> &mut Unit {
        let rank = self.rank(unit);
        if self.mask & (1 << unit) == 0 {
            self.mask |= 1 << unit;
            let count = self.units.len();
            if count == self.units.capacity() {
                self.units.reserve_exact(count.clamp(1, UNITS_PER_BLOCK - count));
            }
            self.units.insert(rank, Unit::EMPTY);
        }
        &mut self.units[rank]
    }

    pub(super) fn remove_unit(&mut self, unit: u8) {
        let rank = self.rank(unit);
        self.mask &= !(1 << unit);
        self.units.remove(rank);
        self.checksums.remove(unit);
    }

    /// Iterates over the units that the block holds, in order.
    pub fn units(&self) -> impl Iterator<Item = (u8, &Unit)> {
        let mask = self.mask;
        (0..UNITS_PER_BLOCK as u8).filter(move |unit| mask & (1 << unit) != 0).zip(&self.units)
    }

    /// The plain capacity of each unit, or `NO_CAPACITY`.
    pub fn capacities(&self) -> impl Iterator<Item = u32> {
        self.units.iter().map(|unit| unit.capacity)
    }

    /// Returns a bit for each unit that takes the place of the units below it, and a bit for each unit with data.
    pub fn held_and_data(&self) -> (u64, u64) {
        self.units().fold((self.labelled(), self.labelled()), |(held, data), (unit, state)| {
            let is_held = state.has_data() || state.version().pages() == u16::MAX;
            (held | u64::from(is_held) << unit, data | u64::from(state.has_data()) << unit)
        })
    }

    pub(super) fn pages_of(&self, range: PageRange) -> std::ops::Range<usize> {
        let first = self.pages.partition_point(|page| page.page < range.first);
        let end = self.pages.partition_point(|page| page.page < range.end());
        first..end
    }

    /// Number of capacity units that destage must allocate for the block.
    pub fn units_needed(&self) -> u32 {
        let needs = |unit: &u8| self.unit(*unit).is_some_and(Unit::needs_capacity);
        bits(self.journalled_units()).filter(needs).count() as u32
    }

    /// A bit for each unit with a page in the journal. The units themselves are rarely in the processor's cache.
    fn journalled_units(&self) -> u64 {
        self.pages.iter().fold(0, |mask, page| mask | 1 << (usize::from(page.page) / PAGES_PER_UNIT))
    }

    /// The units that the next destage changes, if it needs to know no other unit.
    pub fn changes_alone(&self) -> Option<u64> {
        let is_plain = self.packed.is_none() && self.labels.is_none() && !self.is_of_keeper();
        let changed = if Mutation::ChangedUnitUnrecorded.is_on() { 0 } else { self.changed };
        (is_plain && !self.is_record_damaged() && self.emptied_units == 0 && !self.pages.is_empty())
            .then(|| changed | self.journalled_units())
    }

    /// The first of 64 capacity units in which a unit of the block is at its own place.
    pub fn home(&self) -> Option<u32> {
        let is_at_home = |(number, unit): &(u8, &Unit)| {
            unit.capacity != NO_CAPACITY && unit.capacity % 64 == u32::from(*number)
        };
        self.units().find(is_at_home).map(|(number, unit)| unit.capacity - u32::from(number))
    }

    /// The plain capacity of a unit has these pages now. Only pages that are still packed count.
    pub(super) fn on_unpacked(&mut self, unit: u8, pages: u16) {
        if self.unit(unit).is_some() {
            let unit = self.unit_or_new(unit);
            unit.present |= unit.packed & pages;
            unit.packed &= !pages;
        }
    }

    /// A bit for each entry that the block's record needs.
    pub(super) fn entries(&self) -> u64 {
        self.mask | self.labelled()
    }

    pub fn unit_count(&self) -> u32 {
        self.entries().count_ones()
    }

    pub const fn push_position(&self) -> u64 {
        self.push_position
    }

    /// The memory of the block, without that of its checksums and of journalled pages.
    pub fn memory_bytes(&self) -> usize {
        // Its entries in the tables of the index and of the slots, with their slack.
        let tables = if self.key.layer.0 == 0 { 104 } else { 240 };
        size_of::<Self>()
            + tables
            + self.packed.as_deref().map_or(0, Packed::memory_bytes)
            + self.units.capacity() * size_of::<Unit>()
            + self.labels.as_deref().map_or(0, Labels::memory_bytes)
    }

    pub fn journalled_pages(&self) -> usize {
        self.pages.len()
    }

    pub const fn logged_since(&self) -> u64 {
        self.logged_since
    }
}

impl Block {
    /// Moves copied pages from the journal list to their capacity units. Returns the number of pages moved.
    pub(super) fn retire(&mut self, copied: &[JournalPage]) -> u64 {
        let mut copied = copied.iter().peekable();
        let before = self.pages.len();
        let mut pages = std::mem::take(&mut self.pages);
        pages.retain(|page| {
            while copied.next_if(|done| done.page < page.page).is_some() {}
            if copied.peek() != Some(&page) {
                return true;
            }
            let (unit, within) = (page.page as usize / PAGES_PER_UNIT, page.page as usize % PAGES_PER_UNIT);
            self.checksums.change(unit as u8)[within] = page.checksum;
            let rank = self.rank(unit as u8);
            let unit = &mut self.units[rank];
            unit.journalled &= !(1 << within);
            unit.present |= 1 << within;
            false
        });
        if pages.is_empty() {
            pages = Vec::new();
        }
        let moved = before - pages.len();
        self.pages = pages;
        moved as u64
    }
}

/// Bit mask of the pages of `unit` that are in `pages`.
pub fn unit_bits(pages: PageRange, unit: u8) -> u16 {
    let start = u16::from(unit) * PAGES_PER_UNIT as u16;
    let first = pages.first.max(start) - start;
    let end = pages.end().min(start + PAGES_PER_UNIT as u16) - start;
    (((1u32 << end) - 1) & !((1u32 << first) - 1)) as u16
}

/// Returns the version of a unit after a write.
///
/// - `version`: the version of the write.
/// - `has_data`: false if the write only zeroes pages.
/// - `bits`: the pages of the unit that the write covers.
/// - `previous`: the version of the primary's unit before the write.
/// - `before`: the version of this replica's unit before the write.
///
/// A partial write gives its version only to a unit that had the same content as the primary's.
/// An empty unit stays at `ZERO` when the write only zeroes pages.
/// A partial unit gains the pages, also if they are zeroes. It begins where `previous` is `ABSENT`.
/// A stub loses the zeroed pages from its tag, and becomes a whiteout with the last one.
pub fn version_after(
    version: Version,
    has_data: bool,
    bits: u16,
    previous: Version,
    before: Version,
) -> Version {
    let is_started = previous == Version::ABSENT && before == Version::ZERO;
    let continues = is_started || before == previous && before != Version::UNKNOWN;
    if bits == u16::MAX {
        if has_data { version } else { Version::ZERO }
    } else if let Some(present) = before.tag() {
        match present & !bits {
            _ if has_data || !continues => Version::UNKNOWN,
            0 => version,
            left => before.with_tag(left),
        }
    } else if continues || Mutation::PreviousVersionIgnored.is_on() {
        let stays_empty = !has_data && before == Version::ZERO && !is_started;
        if stays_empty { Version::ZERO } else { version.with_absent(previous.absent() & !bits) }
    } else {
        Version::UNKNOWN
    }
}
