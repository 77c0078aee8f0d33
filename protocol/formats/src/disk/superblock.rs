//! Superblock: identifies a device and its owner, and locates the regions of the store.
//!
//! Each device has two copies. The newer valid copy counts.

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::{DiskFormatError, StoreFormat, check, check_counters, check_seal, seal};
use crate::ids::{ClusterId, NodeId, StoreId};
use crate::limits::{DEVICE_STORES_MAX, NAME_BYTES_MAX};
use crate::units::{PAGE_SIZE, UNIT_SIZE};

pub const MAGIC: [u8; 8] = *b"XSANSUPR";
/// Device offsets of the two copies. The distance protects against one overwritten region.
pub const OFFSETS: [u64; 2] = [0, UNIT_SIZE as u64];

/// Bytes of a wrapped key: a salt of 32, the key of 64, and a tag of 16.
pub const WRAPPED_KEY_BYTES: usize = 112;

/// The role of a device in its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Role {
    /// Holds checkpoints, block records and capacity. Without a cache device, it holds the journal too.
    Capacity = 1,
    /// Holds only the journal.
    Cache = 2,
    /// Its `journal` has `journal_slots` equal parts. Each is blank, or laid out like a device of role `Cache`.
    SharedCache = 3,
}

/// A contiguous region of a device, in bytes. Offset and length are page-aligned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extent {
    pub offset: u64,
    pub bytes: u64,
}

impl Extent {
    pub const fn end(self) -> u64 {
        self.offset + self.bytes
    }
}

/// The place of a store on a device with several. Each part is laid out like a device of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    pub index: u8,
    pub count: u8,
    /// The size of each part but the last, which reaches to the end of the device.
    pub bytes: u64,
}

impl Part {
    /// The extents of all parts. `None`: the device ends before the last one begins.
    pub fn extents(self, device_bytes: u64) -> Option<Vec<Extent>> {
        let last = self.bytes.checked_mul(u64::from(self.count - 1))?;
        let rest = device_bytes.checked_sub(last).filter(|rest| *rest >= 2 * UNIT_SIZE as u64)?;
        let offsets = (0..u64::from(self.count)).map(|index| index * self.bytes);
        Some(
            offsets
                .map(|offset| Extent { offset, bytes: if offset == last { rest } else { self.bytes } })
                .collect(),
        )
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Superblock {
    pub role: Role,
    pub store: StoreId,
    pub cluster: ClusterId,
    /// The node that owns the store. Another node would treat the data as an unneeded replica and delete it.
    pub node: NodeId,
    /// Grows with every rewrite. The copy with the higher generation counts.
    pub generation: u64,
    pub created_ns: u64,
    pub device_bytes: u64,
    /// Whether the journal is on a cache device.
    pub cached: bool,
    /// The journal. Empty on a capacity device whose journal is on a cache device.
    pub journal: Extent,
    /// Two checkpoint slots of equal size.
    pub checkpoints: Extent,
    /// Slots of two block records each.
    pub records: Extent,
    /// Capacity units.
    pub units: Extent,
    /// The next fields need at least `Extended`.
    pub format: StoreFormat,
    /// The key of the device, wrapped with the key of the node. `None`: the device is not encrypted.
    pub wrapped_key: Option<[u8; WRAPPED_KEY_BYTES]>,
    /// 0 unless the role is `SharedCache`.
    pub journal_slots: u8,
    /// It needs the format `Fifth`. `None`: the store has the whole device.
    pub part: Option<Part>,
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawExtent {
    offset: U64, // 0
    bytes: U64,  // 8
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawSuperblock {
    magic: [u8; 8],                       // 0
    checksum: U32,                        // 8
    version: U16,                         // 12
    role: u8,                             // 14
    cached: u8,                           // 15
    store: U64,                           // 16
    generation: U64,                      // 24
    created_ns: U64,                      // 32
    device_bytes: U64,                    // 40
    journal: RawExtent,                   // 48
    checkpoints: RawExtent,               // 64
    records: RawExtent,                   // 80
    units: RawExtent,                     // 96
    page_bytes: U32,                      // 112
    unit_bytes: U32,                      // 116
    name_length: U16,                     // 120
    encryption: u8,                       // 122, 1: AES-256-XTS
    journal_slots: u8,                    // 123
    node: U32,                            // 124
    name: [u8; NAME_BYTES_MAX],           // 128, name of the cluster
    founding: U64,                        // 256
    wrapped_key: [u8; WRAPPED_KEY_BYTES], // 264
    part_bytes: U64,                      // 376
    part_index: u8,                       // 384
    part_count: u8,                       // 385
    padding: [u8; PAGE_SIZE - 386],       // 386
}

const _: () = assert!(size_of::<RawSuperblock>() == Superblock::SIZE);

impl From<Extent> for RawExtent {
    fn from(extent: Extent) -> Self {
        Self { offset: extent.offset.into(), bytes: extent.bytes.into() }
    }
}

impl RawExtent {
    fn decode(self, device_bytes: u64, field: &'static str) -> Result<Extent, DiskFormatError> {
        let extent = Extent { offset: self.offset.get(), bytes: self.bytes.get() };
        let aligned =
            extent.offset.is_multiple_of(PAGE_SIZE as u64) && extent.bytes.is_multiple_of(PAGE_SIZE as u64);
        let end = extent.offset.checked_add(extent.bytes);
        check(aligned && end.is_some_and(|end| end <= device_bytes), field)?;
        Ok(extent)
    }
}

impl Superblock {
    pub const SIZE: usize = PAGE_SIZE;

    /// The store that a page names if it begins like a superblock. Nothing else of it is checked.
    pub fn claimed_store(page: &[u8]) -> Option<StoreId> {
        let raw = RawSuperblock::ref_from_bytes(page).ok()?;
        (raw.magic == MAGIC).then(|| StoreId(raw.store.get()))
    }

    /// # Panics
    /// The cluster name is longer than `NAME_BYTES_MAX`. The control plane rejects such names.
    pub fn encode(&self) -> Vec<u8> {
        let length = self.cluster.name.len();
        assert!(length <= NAME_BYTES_MAX);
        let mut name = [0; NAME_BYTES_MAX];
        name[..length].copy_from_slice(self.cluster.name.as_bytes());
        let raw = RawSuperblock {
            magic: MAGIC,
            checksum: 0.into(),
            version: self.format.number().into(),
            role: self.role as u8,
            cached: self.cached.into(),
            store: self.store.0.into(),
            generation: self.generation.into(),
            created_ns: self.created_ns.into(),
            device_bytes: self.device_bytes.into(),
            journal: self.journal.into(),
            checkpoints: self.checkpoints.into(),
            records: self.records.into(),
            units: self.units.into(),
            page_bytes: (PAGE_SIZE as u32).into(),
            unit_bytes: (UNIT_SIZE as u32).into(),
            name_length: (length as u16).into(),
            encryption: self.wrapped_key.is_some().into(),
            journal_slots: self.journal_slots,
            node: self.node.0.into(),
            name,
            founding: self.cluster.founding.into(),
            wrapped_key: self.wrapped_key.unwrap_or([0; WRAPPED_KEY_BYTES]),
            part_bytes: self.part.map_or(0, |part| part.bytes).into(),
            part_index: self.part.map_or(0, |part| part.index),
            part_count: self.part.map_or(0, |part| part.count),
            padding: [0; PAGE_SIZE - 386],
        };
        let mut bytes = raw.as_bytes().to_vec();
        seal(MAGIC, &mut bytes);
        bytes
    }

    /// # Errors
    /// 200 `StoreNotFormatted` (no magic), 206 `StoreCorrupt`, 208 `FormatUnsupported`.
    pub fn decode(bytes: &[u8]) -> Result<Self, DiskFormatError> {
        let length = DiskFormatError::Length { found: bytes.len(), expected: Self::SIZE };
        let raw = RawSuperblock::ref_from_bytes(bytes).map_err(|_| length)?;
        check_seal(MAGIC, bytes)?;
        let format = StoreFormat::decode(raw.version.get())?;
        let is_extended = format >= StoreFormat::Extended;
        let role = match raw.role {
            1 => Role::Capacity,
            2 => Role::Cache,
            3 if is_extended => Role::SharedCache,
            _ => return Err(DiskFormatError::Field { field: "role" }),
        };
        check(raw.cached <= 1, "cached")?;
        check(raw.page_bytes.get() as usize == PAGE_SIZE, "page_bytes")?;
        check(raw.unit_bytes.get() as usize == UNIT_SIZE, "unit_bytes")?;
        check(raw.encryption <= u8::from(is_extended), "encryption")?;
        check(raw.encryption == 1 || raw.wrapped_key == [0; WRAPPED_KEY_BYTES], "wrapped_key")?;
        check((raw.journal_slots != 0) == (role == Role::SharedCache), "journal_slots")?;
        check(raw.padding.iter().all(|byte| *byte == 0), "padding")?;
        let part = Part { index: raw.part_index, count: raw.part_count, bytes: raw.part_bytes.get() };
        let part = Some(part).filter(|part| *part != Part { index: 0, count: 0, bytes: 0 });
        let is_valid = |Part { index, count, bytes }| {
            (format >= StoreFormat::Fifth && role == Role::Capacity && raw.cached == 0)
                && ((2..=DEVICE_STORES_MAX).contains(&count) && index < count)
                && (bytes.is_multiple_of(UNIT_SIZE as u64) && bytes >= 2 * UNIT_SIZE as u64)
        };
        check(part.is_none_or(is_valid), "part")?;
        let length = usize::from(raw.name_length.get());
        check(length <= NAME_BYTES_MAX, "name_length")?;
        let (name, rest) = raw.name.split_at(length);
        check(rest.iter().all(|byte| *byte == 0), "name")?;
        let name = std::str::from_utf8(name).map_err(|_| DiskFormatError::Field { field: "name" })?;
        let device_bytes = raw.device_bytes.get();
        check_counters(&[raw.generation], "generation")?;
        let superblock = Self {
            role,
            store: StoreId(raw.store.get()),
            cluster: ClusterId { name: name.to_owned(), founding: raw.founding.get() },
            node: NodeId(raw.node.get()),
            generation: raw.generation.get(),
            created_ns: raw.created_ns.get(),
            device_bytes,
            cached: raw.cached == 1,
            journal: raw.journal.decode(device_bytes, "journal")?,
            checkpoints: raw.checkpoints.decode(device_bytes, "checkpoints")?,
            records: raw.records.decode(device_bytes, "records")?,
            units: raw.units.decode(device_bytes, "units")?,
            format,
            wrapped_key: (raw.encryption == 1).then_some(raw.wrapped_key),
            journal_slots: raw.journal_slots,
            part,
        };
        check(superblock.regions_are_disjoint(), "extents")?;
        let slot_pages = u64::from(raw.journal_slots.max(1)) * PAGE_SIZE as u64;
        check(superblock.journal.bytes.is_multiple_of(slot_pages), "journal_slots")?;
        Ok(superblock)
    }

    /// The number of stores on the device.
    pub fn store_count(&self) -> u8 {
        self.part.map_or(1, |part| part.count)
    }

    /// The parts of a shared cache device that hold one journal each.
    pub fn journal_slots(&self) -> impl Iterator<Item = Extent> + use<> {
        let (first, count) = (self.journal.offset, u64::from(self.journal_slots));
        let bytes = self.journal.bytes / count.max(1);
        (0..count).map(move |slot| Extent { offset: first + slot * bytes, bytes })
    }

    /// Whether the regions overlap neither each other nor a copy of the superblock.
    fn regions_are_disjoint(&self) -> bool {
        let copies = OFFSETS.map(|offset| Extent { offset, bytes: Self::SIZE as u64 });
        let parts = [copies[0], copies[1], self.journal, self.checkpoints, self.records, self.units];
        let overlap = |a: &Extent, b: &Extent| a.offset < b.end() && b.offset < a.end();
        parts.iter().enumerate().all(|(index, part)| {
            part.bytes == 0 || parts[..index].iter().all(|other| other.bytes == 0 || !overlap(part, other))
        })
    }
}

#[cfg(test)]
mod tests;
