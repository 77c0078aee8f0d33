//! Block record: the capacity units of a block, their versions, and the checksums of their pages.
//!
//! Each slot has two halves, which are written in turn. The half with the higher generation is valid.
//! A torn write leaves the previous record intact.
//!
//! A record describes the complete state of the block at one moment.
//! `entry_position` and `push_position` name the newest entry and the newest push in that state.
//! Replay of the journal skips everything up to them.

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::{
    DiskFormatError, FORMAT_VERSION, RawKey, check, check_counters, check_seal, check_version, seal,
};
use crate::ids::{BlockKey, GroupId, StoreId, Version};
use crate::policy::Compression;
use crate::units::{PAGE_SIZE, PAGES_PER_BLOCK, PAGES_PER_UNIT, UNITS_PER_BLOCK};
use crate::wire::replication::RawVersion;

pub const MAGIC: [u8; 8] = *b"XSANBLCK";
/// Bytes of a record, which is one half of a slot.
pub const RECORD_SIZE: usize = 2 * PAGE_SIZE;
/// Bytes of a slot.
pub const SLOT_SIZE: usize = 2 * RECORD_SIZE;
/// Marks a unit without capacity: none of its pages was ever written to the capacity region.
pub const NO_CAPACITY: u32 = u32::MAX;

/// Most pages of a packed unit. A unit that saves fewer than two pages stays plain.
pub const PACKED_PAGES_MAX: u8 = PAGES_PER_UNIT as u8 - 2;

/// How a unit is compressed, or interleaved with others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Packing {
    /// With `pages` 0, the unit is plain, because this codec could not shrink it.
    pub codec: Compression,
    /// The page of the capacity unit at which the data begins. The data may continue in the next capacity unit.
    pub first: u8,
    pub pages: u8,
}

impl Packing {
    pub const NONE: Self = Self { codec: Compression::None, first: 0, pages: 0 };

    /// Plain pages that share a capacity unit: page n is at page (n + `by`) mod 16. Needs store format 5.
    pub const fn interleaved(by: u8) -> Self {
        Self { codec: Compression::None, first: by, pages: PAGES_PER_UNIT as u8 }
    }

    pub const fn is_interleaved(self) -> bool {
        self.pages as usize == PAGES_PER_UNIT
    }

    /// The page of the capacity unit that has this page of an interleaved unit.
    pub const fn place_of(self, page: usize) -> usize {
        (page + self.first as usize) % PAGES_PER_UNIT
    }

    /// The pages with the data, counted from the start of the capacity unit.
    pub const fn span(self) -> std::ops::Range<usize> {
        let (first, pages) = (self.first as usize, self.pages as usize);
        if pages == 0 || self.is_interleaved() { 0..PAGES_PER_UNIT } else { first..first + pages }
    }

    /// Bits 0 to 3 are the codec, 4 to 7 the first page, and 8 to 12 the pages.
    const fn encode(self) -> u16 {
        self.codec as u16 | (self.first as u16) << 4 | (self.pages as u16) << 8
    }

    fn decode(bits: u16) -> Result<Self, DiskFormatError> {
        let codec = *Compression::ALL
            .get(usize::from(bits & 0xf))
            .ok_or(DiskFormatError::Field { field: "codec" })?;
        let (first, pages) = (bits as u8 >> 4, (bits >> 8) as u8);
        let is_valid = match codec {
            _ if pages == 0 => first == 0,
            Compression::None => usize::from(pages) == PAGES_PER_UNIT,
            _ => pages <= PACKED_PAGES_MAX,
        };
        check(is_valid, "packing").map(|()| Self { codec, first, pages })
    }
}

/// One unit of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnitRecord {
    pub version: Version,
    /// Number of the capacity unit, or [`NO_CAPACITY`].
    pub capacity: u32,
    /// Bit n is set if page n is in the capacity unit. All other pages read as zeros.
    pub present: u16,
    /// Of the plain pages, also if the unit is packed.
    pub checksums: [u32; PAGES_PER_UNIT],
    pub packing: Packing,
}

impl UnitRecord {
    pub const EMPTY: Self = Self {
        version: Version::ZERO,
        capacity: NO_CAPACITY,
        present: 0,
        checksums: [0; PAGES_PER_UNIT],
        packing: Packing::NONE,
    };
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockRecord {
    pub store: StoreId,
    pub slot: u32,
    pub generation: u64,
    pub group: GroupId,
    pub key: BlockKey,
    pub timestamp_ns: u64,
    /// Number of the newest checkpoint when the record was written. That checkpoint excludes the record.
    pub cycle: u64,
    pub entry_position: u64,
    pub push_position: u64,
    /// The newest entry that the group had applied when the record was created.
    pub acked: Version,
    pub is_encrypted: bool,
    /// The units of the block. If all units are empty, the slot is free.
    pub units: Box<[UnitRecord; UNITS_PER_BLOCK]>,
}

/// The header of a block record. The comments are offsets in bytes.
///
/// `group` and `key` identify the block; `key` contains the lineage of the volume.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawHeader {
    magic: [u8; 8],      // 0
    checksum: U32,       // 8
    version: U16,        // 12
    compression: u8,     // 14, bit 0: LZ4 units, bit 1: zstd units
    encryption: u8,      // 15, 1: the store is encrypted
    store: U64,          // 16
    generation: U64,     // 24
    key: RawKey,         // 32
    group: U32,          // 48
    slot: U32,           // 52
    timestamp_ns: U64,   // 56
    size_bytes: U32,     // 64, size of all present pages
    acked: RawVersion,   // 68
    entry_position: U64, // 80
    push_position: U64,  // 88
    cycle: U64,          // 96
    reserved: [u8; 24],  // 104
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(super) struct RawUnit {
    version: RawVersion, // 0
    capacity: U32,       // 12
    present: U16,        // 16
    packing: U16,        // 18
}

impl From<UnitRecord> for RawUnit {
    fn from(unit: UnitRecord) -> Self {
        Self {
            version: unit.version.into(),
            capacity: unit.capacity.into(),
            present: unit.present.into(),
            packing: unit.packing.encode().into(),
        }
    }
}

impl RawUnit {
    /// Decodes the unit, without its checksums.
    pub(super) fn decode(&self) -> Result<UnitRecord, DiskFormatError> {
        let packing = Packing::decode(self.packing.get())?;
        check(packing.pages == 0 || self.present.get() != 0, "packing")?;
        check(self.present.get() == 0 || self.capacity.get() != NO_CAPACITY, "present")?;
        Ok(UnitRecord {
            version: self.version.into(),
            capacity: self.capacity.get(),
            present: self.present.get(),
            packing,
            ..UnitRecord::EMPTY
        })
    }
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawRecord {
    header: RawHeader,                                       // 0
    units: [RawUnit; UNITS_PER_BLOCK],                       // 128
    checksums: [[U32; PAGES_PER_UNIT]; UNITS_PER_BLOCK],     // 1408
    padding: [u8; RECORD_SIZE - 1408 - PAGES_PER_BLOCK * 4], // 5504
}

const _: () = assert!(size_of::<RawHeader>() == 128);
const _: () = assert!(size_of::<RawUnit>() == 20);
const _: () = assert!(size_of::<RawRecord>() == RECORD_SIZE);

impl BlockRecord {
    /// A record without a block, whose counters are 0.
    pub fn blank(store: StoreId) -> Self {
        Self {
            store,
            slot: 0,
            generation: 0,
            group: GroupId(0),
            key: BlockKey::default(),
            timestamp_ns: 0,
            cycle: 0,
            entry_position: 0,
            push_position: 0,
            acked: Version::ZERO,
            is_encrypted: false,
            units: Box::new([UnitRecord::EMPTY; UNITS_PER_BLOCK]),
        }
    }

    /// Writes the record to `out`.
    ///
    /// # Panics
    /// The length of `out` is not [`RECORD_SIZE`].
    pub fn encode(&self, out: &mut [u8]) {
        out.fill(0);
        let raw = RawRecord::mut_from_bytes(out).expect("`out` has the length of one record");
        let present: u32 = self.units.iter().map(|unit| unit.present.count_ones()).sum();
        raw.header = RawHeader {
            magic: MAGIC,
            checksum: 0.into(),
            version: FORMAT_VERSION.into(),
            compression: codecs_of(&self.units[..]),
            encryption: self.is_encrypted.into(),
            store: self.store.0.into(),
            generation: self.generation.into(),
            key: self.key.into(),
            group: self.group.0.into(),
            slot: self.slot.into(),
            timestamp_ns: self.timestamp_ns.into(),
            size_bytes: (present * PAGE_SIZE as u32).into(),
            acked: self.acked.into(),
            entry_position: self.entry_position.into(),
            push_position: self.push_position.into(),
            cycle: self.cycle.into(),
            reserved: [0; 24],
        };
        for (index, unit) in self.units.iter().enumerate() {
            raw.units[index] = (*unit).into();
            raw.checksums[index] = unit.checksums.map(U32::from);
        }
        seal(MAGIC, out);
    }

    /// # Errors
    /// 200 `StoreNotFormatted` (never written), 206 `StoreCorrupt`, 208 `FormatUnsupported`.
    pub fn decode(bytes: &[u8]) -> Result<Self, DiskFormatError> {
        let length = DiskFormatError::Length { found: bytes.len(), expected: RECORD_SIZE };
        let raw = RawRecord::ref_from_bytes(bytes).map_err(|_| length)?;
        check_seal(MAGIC, bytes)?;
        let header = &raw.header;
        check_version(header.version.get())?;
        check(header.encryption <= 1, "encryption")?;
        check(header.reserved == [0; 24], "reserved")?;
        let RawHeader { generation, cycle, entry_position, push_position, .. } = *header;
        check_counters(&[generation, cycle, entry_position, push_position], "counters")?;
        check(raw.padding.iter().fold(0, |all, byte| all | byte) == 0, "padding")?;
        let mut units = Box::new([UnitRecord::EMPTY; UNITS_PER_BLOCK]);
        let mut size = 0;
        for (index, unit) in raw.units.iter().enumerate() {
            units[index] = UnitRecord { checksums: raw.checksums[index].map(U32::get), ..unit.decode()? };
            size += units[index].present.count_ones() * PAGE_SIZE as u32;
        }
        check(size == header.size_bytes.get(), "size_bytes")?;
        check(header.compression == codecs_of(&units[..]), "compression")?;
        Ok(Self {
            store: StoreId(header.store.get()),
            slot: header.slot.get(),
            generation: header.generation.get(),
            group: GroupId(header.group.get()),
            key: header.key.into(),
            timestamp_ns: header.timestamp_ns.get(),
            cycle: header.cycle.get(),
            entry_position: header.entry_position.get(),
            push_position: header.push_position.get(),
            acked: header.acked.into(),
            is_encrypted: header.encryption == 1,
            units,
        })
    }

    /// The units that hold something, one bit for each.
    pub fn unit_mask(&self) -> u64 {
        let holds = |unit: &UnitRecord| unit.capacity != NO_CAPACITY || unit.version != Version::ZERO;
        let held = self.units.iter().enumerate().filter(|(_, unit)| holds(unit));
        held.fold(0, |mask, (index, _)| mask | 1 << index)
    }

    /// Whether the slot holds no block.
    pub fn is_free(&self) -> bool {
        self.units.iter().all(|unit| unit.capacity == NO_CAPACITY && unit.version == Version::ZERO)
    }
}

/// The codecs of the packed units, with a bit for each.
fn codecs_of(units: &[UnitRecord]) -> u8 {
    let packed = units.iter().filter(|unit| unit.packing.pages != 0);
    packed.fold(0, |codecs, unit| codecs | 1 << unit.packing.codec as u8 >> 1)
}

#[cfg(test)]
mod tests;
