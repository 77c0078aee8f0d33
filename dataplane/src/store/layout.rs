//! Layout: the position of each part of a store on its devices.
//!
//! Format computes the layout once and writes it to the superblock. Later openings read it from there.
//! Used by the whole store.
//!
//! Invariants
//! - Parts are whole pages and do not overlap.
//! - The order of the parts is superblocks, checkpoints, journal, records, units.
//! - The journal has room for eight of its largest batches, so a jump over the ring's end always fits.

use xsan_formats::disk::block_record::SLOT_SIZE;
use xsan_formats::disk::superblock::{Extent, Superblock};
use xsan_formats::disk::{checkpoint, journal, superblock};
use xsan_formats::limits::PAGES_PER_WRITE_MAX;
use xsan_formats::units::{PAGE_SIZE, UNIT_SIZE};

use crate::io::DeviceRole;

/// Smallest journal. A batch may take an eighth of the journal and must hold the largest write.
pub const JOURNAL_BYTES_MIN: u64 = 16 << 20;
const JOURNAL_BYTES_DEFAULT_MIN: u64 = 64 << 20;
const JOURNAL_BYTES_DEFAULT_MAX: u64 = 4 << 30;
/// Fewest capacity units of a store (16 MiB).
const UNITS_MIN: u64 = 256;
/// Capacity units for each slot of block records.
/// A store whose blocks hold only 8 of their 64 units can still use all its capacity.
const UNITS_PER_SLOT: u64 = 8;
pub const CHECKPOINTS_OFFSET: u64 = 2 * UNIT_SIZE as u64;
const JOURNAL_OFFSET: u64 = 1 << 20;
/// The start of a device that is never encrypted. Superblocks and checkpoints contain no data of clients.
pub const PLAIN_BYTES: u64 = JOURNAL_OFFSET;
/// Fewest and most journals for which a new cache device has room.
const JOURNAL_SLOTS: std::ops::RangeInclusive<u64> = 4..=64;

const _: () = assert!(superblock::OFFSETS[1] + Superblock::SIZE as u64 <= CHECKPOINTS_OFFSET);
const _: () = assert!(CHECKPOINTS_OFFSET + 2 * checkpoint::SLOT_SIZE as u64 <= JOURNAL_OFFSET);
const _: () =
    assert!(batch_bytes_max(JOURNAL_BYTES_MIN) > journal::HEAD_BYTES_MAX + PAGES_PER_WRITE_MAX * PAGE_SIZE);

/// Size of the largest batch in a journal of `journal_bytes`.
const fn batch_bytes_max(journal_bytes: u64) -> usize {
    let whole = (journal::HEAD_BYTES_MAX + journal::DATA_PAGES_MAX * PAGE_SIZE) as u64;
    let eighth = journal_bytes / 8;
    (if eighth < whole { eighth } else { whole }) as usize
}

/// Returns the region and the number of the journal slots of a new cache device, which `stores` stores will share.
///
/// Twice as many slots leave room for later devices. They take a quarter of the device, and more of a small one.
pub fn plan_journal_slots(device_bytes: u64, stores: usize) -> (Extent, u8) {
    let count = (2 * stores as u64).clamp(*JOURNAL_SLOTS.start(), *JOURNAL_SLOTS.end());
    let journal = (device_bytes / 4 / count).clamp(JOURNAL_BYTES_MIN, JOURNAL_BYTES_DEFAULT_MAX);
    let slot_bytes = JOURNAL_OFFSET + journal / JOURNAL_OFFSET * JOURNAL_OFFSET;
    let count = count.min((device_bytes - JOURNAL_OFFSET) / slot_bytes);
    (Extent { offset: JOURNAL_OFFSET, bytes: count * slot_bytes }, count as u8)
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    pub journal: Extent,
    pub journal_device: DeviceRole,
    pub checkpoints: Extent,
    pub records: Extent,
    pub units: Extent,
}

/// The device is smaller than the smallest store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooSmall {
    pub found_bytes: u64,
    pub needed_bytes: u64,
}

impl Layout {
    /// Computes the layout of a new store.
    pub fn plan(
        device_bytes: u64,
        cache_bytes: Option<u64>,
        journal_bytes: Option<u64>,
    ) -> Result<Self, TooSmall> {
        let journal_home = cache_bytes.unwrap_or(device_bytes);
        let wanted = (journal_home / 16).clamp(JOURNAL_BYTES_DEFAULT_MIN, JOURNAL_BYTES_DEFAULT_MAX);
        // By default, the journal takes at most a quarter of a small device.
        // On a cache device it may take everything.
        let most = if cache_bytes.is_some() {
            journal_home.saturating_sub(JOURNAL_OFFSET)
        } else {
            journal_home / 4
        };
        let journal_bytes = journal_bytes.unwrap_or(wanted.min(most)).max(JOURNAL_BYTES_MIN);
        let journal_bytes = journal_bytes / UNIT_SIZE as u64 * UNIT_SIZE as u64;
        let journal = Extent { offset: JOURNAL_OFFSET, bytes: journal_bytes };
        if let Some(found_bytes) = cache_bytes.filter(|bytes| *bytes < journal.end()) {
            return Err(TooSmall { found_bytes, needed_bytes: journal.end() });
        }
        let records_offset = if cache_bytes.is_some() { JOURNAL_OFFSET } else { journal.end() };
        let group_bytes = UNITS_PER_SLOT * UNIT_SIZE as u64 + SLOT_SIZE as u64;
        let needed_bytes = records_offset + UNITS_MIN / UNITS_PER_SLOT * group_bytes;
        if device_bytes < needed_bytes {
            return Err(TooSmall { found_bytes: device_bytes, needed_bytes });
        }
        let groups =
            ((device_bytes - records_offset) / group_bytes).min(u64::from(u32::MAX) / UNITS_PER_SLOT - 1);
        // A slot is a quarter of a unit. With a multiple of 4 slots, the units stay aligned to their size.
        let slots = groups / 4 * 4;
        let records = Extent { offset: records_offset, bytes: slots * SLOT_SIZE as u64 };
        let unit_bytes = slots * UNITS_PER_SLOT * UNIT_SIZE as u64;
        Ok(Self {
            journal,
            journal_device: if cache_bytes.is_some() { DeviceRole::Cache } else { DeviceRole::Capacity },
            checkpoints: Extent { offset: CHECKPOINTS_OFFSET, bytes: 2 * checkpoint::SLOT_SIZE as u64 },
            records,
            units: Extent { offset: records.end(), bytes: unit_bytes },
        })
    }

    /// Reads the layout from the superblocks; `None` when it is not valid for a store.
    pub fn of(superblock: &Superblock, cache: Option<&Superblock>) -> Option<Self> {
        let journal = cache.unwrap_or(superblock).journal;
        let layout = Self {
            journal,
            journal_device: if cache.is_some() { DeviceRole::Cache } else { DeviceRole::Capacity },
            checkpoints: superblock.checkpoints,
            records: superblock.records,
            units: superblock.units,
        };
        let counts = layout.records.bytes / SLOT_SIZE as u64 <= u64::from(u32::MAX)
            && layout.units.bytes / (UNIT_SIZE as u64) < u64::from(u32::MAX);
        let sizes = journal.bytes >= JOURNAL_BYTES_MIN
            && layout.checkpoints.bytes == 2 * checkpoint::SLOT_SIZE as u64
            && layout.records.bytes >= SLOT_SIZE as u64
            && layout.units.bytes >= UNIT_SIZE as u64;
        (counts && sizes).then_some(layout)
    }

    pub fn slot_count(&self) -> u32 {
        (self.records.bytes / SLOT_SIZE as u64) as u32
    }

    pub fn unit_count(&self) -> u32 {
        (self.units.bytes / UNIT_SIZE as u64) as u32
    }

    /// Size of the largest batch in this store's journal.
    pub fn batch_bytes_max(&self) -> usize {
        batch_bytes_max(self.journal.bytes)
    }

    /// Device offset of a journal position.
    pub fn journal_offset(&self, position: u64) -> u64 {
        self.journal.offset + position % self.journal.bytes
    }

    /// Device offset of capacity unit `unit`.
    pub fn unit_offset(&self, unit: u32) -> u64 {
        self.units.offset + u64::from(unit) * UNIT_SIZE as u64
    }

    /// Device offset of the half of slot `slot` that holds the record of `generation`.
    pub fn record_offset(&self, slot: u32, generation: u64) -> u64 {
        let half = (generation % 2) * (SLOT_SIZE as u64 / 2);
        self.records.offset + u64::from(slot) * SLOT_SIZE as u64 + half
    }

    /// Device offset of a position in the change log, which takes the last `slots` slots.
    pub fn change_log_offset(&self, slots: u32, position: u64) -> u64 {
        let ring_bytes = u64::from(slots) * SLOT_SIZE as u64;
        self.records.end() - ring_bytes + position % ring_bytes
    }

    /// Device offset of the slot that holds checkpoint `number`.
    pub fn checkpoint_offset(&self, number: u64) -> u64 {
        self.checkpoints.offset + (number % 2) * checkpoint::SLOT_SIZE as u64
    }
}
