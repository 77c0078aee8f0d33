//! Status of a store: sizes, counters, and the location of a block.

use xsan_formats::disk::block_record::Packing;
use xsan_formats::disk::changes::change_bytes;
use xsan_formats::ids::{BlockKey, GroupId, Version};
use xsan_formats::units::{PAGE_SIZE, UNIT_SIZE, UNITS_PER_BLOCK};

use super::engine::Store;
use super::index::Place;
use super::room::Reserve;

/// Counters since the store was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Data bytes of entries and pushes. Write amplification is relative to this number.
    pub entry_bytes: u64,
    pub written_journal_bytes: u64,
    pub written_capacity_bytes: u64,
    pub written_record_bytes: u64,
    pub written_checkpoint_bytes: u64,
    pub written_cache_bytes: u64,
    pub read_bytes: u64,
    /// Clients' reads that the read cache served, and reads that waited for the capacity device despite it.
    pub cache_hits: u64,
    pub cache_misses: u64,
    /// Reads and writes of the read cache that failed, or returned other data.
    pub cache_errors: u64,
    /// Clients' reads whose units were in memory already.
    pub memory_hits: u64,
    /// Block records that were read for their checksums.
    pub checksum_loads: u64,
    pub packed_units: u64,
    /// The part of them that was interleaved, and not compressed.
    pub interleaved_units: u64,
    pub discarded_bytes: u64,
    /// Pages that destage took from memory, and pages that it read back from the journal.
    pub destaged_from_memory: u64,
    pub destaged_from_journal: u64,
    /// Bytes that reads copied because their pages lay in several places.
    pub copied_bytes: u64,
    pub flushes: u64,
    pub destage_cycles: u64,
    /// Pages that did not match their checksum or could not be read.
    pub checksum_errors: u64,
    pub repaired_pages: u64,
}

impl Counters {
    /// Bytes written to devices for all purposes.
    pub const fn written_bytes(&self) -> u64 {
        self.written_journal_bytes
            + self.written_capacity_bytes
            + self.written_record_bytes
            + self.written_checkpoint_bytes
            + self.written_cache_bytes
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreStatus {
    pub capacity_bytes: u64,
    /// Capacity in use, and capacity that the pages in the journal will need.
    pub used_bytes: u64,
    /// Operators see this as used: the same, or the share of a scarcer resource once half of that is taken.
    pub shown_bytes: u64,
    /// Capacity that packing saves.
    pub saved_bytes: u64,
    pub read_cache_bytes: u64,
    pub read_cache_used_bytes: u64,
    /// The memory of the page checksums that count against the cache.
    pub checksum_bytes: u64,
    pub is_encrypted: bool,
    pub journal_bytes: u64,
    pub journal_used_bytes: u64,
    pub journalled_pages: u64,
    pub blocks: u64,
    pub failed: bool,
    pub damaged: bool,
    pub counters: Counters,
}

/// Space of a store, as placement counts it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreSpace {
    /// Capacity for client writes, without the reserve. In the smallest stores the reserve is an eighth.
    pub capacity_bytes: u64,
    pub used_bytes: u64,
    /// Every group that has data in this store, with its bytes, ordered by group.
    pub replicas: Vec<(GroupId, u64)>,
}

/// Location of one unit of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnitLocation {
    pub unit: u8,
    pub version: Version,
    /// Offset of the unit on the capacity device; `None` for a stub, or when all its pages are in the journal.
    pub device_offset: Option<u64>,
    pub present_pages: u8,
    pub journalled_pages: u8,
    /// Of a unit with packed pages. `device_offset` is then that of the first one.
    pub packing: Option<Packing>,
}

impl Store {
    pub fn status(&self) -> StoreStatus {
        let unit = UNIT_SIZE as u64;
        let [capacity_bytes, used_bytes] =
            [self.units.count(), self.index.used_units()].map(|units| u64::from(units) * unit);
        let scarcest_bytes = self.scarcest_bytes();
        StoreStatus {
            capacity_bytes,
            used_bytes,
            shown_bytes: if 2 * scarcest_bytes >= capacity_bytes { scarcest_bytes } else { used_bytes },
            saved_bytes: self.index.saved_units() * unit,
            read_cache_bytes: self.read_cache.bytes().0,
            read_cache_used_bytes: self.read_cache.bytes().1,
            checksum_bytes: self.index.checksum_bytes().0,
            is_encrypted: self.is_encrypted,
            journal_bytes: self.journal.ring_bytes(),
            journal_used_bytes: self.journal.used_bytes().min(self.journal.ring_bytes()),
            journalled_pages: self.index.journalled_pages(),
            blocks: self.index.block_count() as u64,
            failed: self.failed,
            damaged: self.damaged,
            counters: Counters {
                copied_bytes: self.counters.copied_bytes + self.payloads.copied_bytes,
                ..self.counters
            },
        }
    }

    /// Space used by the store and by each of its groups.
    ///
    /// A store can run out of slots, of room in the change log or of memory before it runs out of units. The scarcest counts.
    pub fn space(&self) -> StoreSpace {
        let (of_log, small_bytes) = (self.bytes_of_small_blocks(), self.index.small_bytes().max(1));
        let replicas = self.index.usage().iter().map(|(group, usage)| {
            let of_log = u128::from(of_log) * u128::from(usage.small_bytes) / u128::from(small_bytes);
            (*group, self.bytes_of(usage.units, usage.blocks).max(of_log as u64))
        });
        StoreSpace {
            capacity_bytes: self.open_bytes(),
            used_bytes: self.scarcest_bytes(),
            replicas: replicas.collect(),
        }
    }

    fn scarcest_bytes(&self) -> u64 {
        // All stores of a node share the memory, so it counts only when it is scarce. An empty one would get no replicas.
        let scarce_percent = Some(self.memory_percent().min(100)).filter(|percent| *percent >= 85);
        let of_memory = self.open_bytes() / 100 * u64::from(scarce_percent.unwrap_or(0));
        self.used_bytes(self.index.used_units(), 0).max(of_memory)
    }

    /// The space that the scarcest resource stands for, with this many units in use and some further blocks.
    pub(super) fn used_bytes(&self, units: u32, more_blocks: u32) -> u64 {
        self.bytes_of(units, self.used_slots(more_blocks)).max(self.bytes_of_small_blocks())
    }

    pub(super) fn bytes_of(&self, units: u32, slots: u32) -> u64 {
        let of_slots = u64::from(slots) * u64::from(self.units.count()) / u64::from(self.slots.count());
        u64::from(units).max(of_slots) * UNIT_SIZE as u64
    }

    /// New blocks count only as far as the change log cannot take them. A large one counts by its units anyway.
    pub(super) fn used_slots(&self, more_blocks: u32) -> u32 {
        let in_log = u32::try_from(self.small_bytes_left() / change_bytes(1) as u64).unwrap_or(u32::MAX);
        self.slots.count() - self.slots.free()
            + (self.index.blocks_without_slot() + more_blocks).saturating_sub(in_log)
    }

    /// The share of the slots that blocks have, in percent. Cold and packed blocks take a slot with little capacity.
    pub fn slots_percent(&self) -> u32 {
        (u64::from(self.slots.count() - self.slots.free()) * 100 / u64::from(self.slots.count())) as u32
    }

    /// The capacity that clients may use.
    pub(super) fn open_bytes(&self) -> u64 {
        let (units, slots) = (self.units.count(), self.slots.count());
        let open_units = self.bytes_of(units.saturating_sub(Reserve::ENTRIES.units(units)), 0);
        open_units.min(self.bytes_of(0, slots.saturating_sub(Reserve::ENTRIES.slots(slots))))
    }

    /// Grows with every change of `space`.
    pub fn space_changes(&self) -> u64 {
        self.index.usage_changes()
    }

    /// Returns the offset of a page on the journal's device, while the page waits for destage.
    pub fn locate_in_journal(&self, group: GroupId, key: BlockKey, page: u16) -> Option<u64> {
        match self.index.place(group, key, page) {
            Place::Journal { position, .. } => Some(self.layout.journal_offset(position)),
            _ => None,
        }
    }

    /// Returns the locations of a block's units, for diagnosis. The list is empty when nothing is stored.
    pub fn locate(&self, group: GroupId, key: BlockKey) -> Vec<UnitLocation> {
        let Some(block) = self.index.get(group, key) else { return Vec::new() };
        let hot = block.units().filter(|(unit, _)| block.stub(*unit).is_none()).map(|(unit, state)| {
            let extent = (state.packed != 0).then(|| block.extent(unit));
            let packed_offset =
                extent.map(|extent| self.layout.units.offset + extent.page() * PAGE_SIZE as u64);
            UnitLocation {
                unit,
                version: state.version(),
                device_offset: packed_offset
                    .or((state.present != 0).then(|| self.layout.unit_offset(state.capacity))),
                present_pages: (state.present | state.packed).count_ones() as u8,
                journalled_pages: state.journalled.count_ones() as u8,
                packing: extent.map(|extent| extent.packing),
            }
        });
        let cold = (0..UNITS_PER_BLOCK as u8).filter_map(|unit| {
            let version = block.stub(unit)?.version;
            Some(UnitLocation {
                unit,
                version,
                device_offset: None,
                present_pages: 0,
                journalled_pages: 0,
                packing: None,
            })
        });
        hot.chain(cold).collect()
    }
}
