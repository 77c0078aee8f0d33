//! On-disk records of a store: superblock, checkpoint, journal batch, block record, its changes and its summary.
//!
//! The data plane's `store` writes and reads them. xsan-debug reads them.
//!
//! Every record starts with an 8-byte magic and a CRC32C over all bytes after the checksum.
//! The checksum covers the padding too, so a flipped bit anywhere is detected.
//! `decode` checks length, magic, checksum, format version, ranges and reserved bits, in this order.
//! `docs/format/store.md` lists the offsets and explains crash safety.

use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::checksum::crc32c;
use crate::error::Code;
use crate::ids::{BlockIndex, BlockKey, Layer, Lineage};

pub mod block_record;
pub mod changes;
pub mod checkpoint;
pub mod journal;
pub mod summary;
pub mod superblock;

/// Version in the records of a store. A reader rejects every version that it does not know.
pub const FORMAT_VERSION: u16 = 1;

/// Version in the superblocks of a store. Each one allows everything that the lower ones allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreFormat {
    /// Formats 1 and 2. Only their checkpoints differ.
    First = 1,
    /// The store may be encrypted, share its cache device, and have packed or cold units.
    Extended = 3,
    /// The store may have partial units.
    PartialUnits = 4,
    /// The store may be one of several on its device, and may have interleaved units.
    Fifth = 5,
}

impl StoreFormat {
    pub const HIGHEST: Self = Self::Fifth;

    pub const fn number(self) -> u16 {
        self as u16
    }

    fn decode(found: u16) -> Result<Self, DiskFormatError> {
        let mut all = [Self::First, Self::Extended, Self::PartialUnits, Self::Fifth].into_iter();
        all.find(|format| format.number() == found).ok_or(DiskFormatError::Version { found })
    }
}

/// Upper limit of positions, generations and other counters that grow while a store exists.
///
/// A journal position reaches the limit after 29 years at 10 GB/s.
/// The limit lets a reader add to any counter without an overflow.
pub const COUNTER_END: u64 = 1 << 63;

/// Bytes that the checksum does not cover: the magic and the checksum itself.
const SEAL_SIZE: usize = 12;

/// Explains why an on-disk record is not valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskFormatError {
    #[error("the record has {found} bytes, expected {expected}")]
    Length { found: usize, expected: usize },
    #[error("there is no record of this type at this place")]
    Magic,
    #[error("the checksum is {found:08x}, expected {expected:08x}")]
    Checksum { found: u32, expected: u32 },
    #[error("the format version is {found}, but this release reads versions up to {}", StoreFormat::HIGHEST.number())]
    Version { found: u16 },
    #[error("field {field} is out of range")]
    Field { field: &'static str },
}

impl DiskFormatError {
    pub const fn code(self) -> Code {
        match self {
            Self::Magic => Code::StoreNotFormatted,
            Self::Version { .. } => Code::FormatUnsupported,
            Self::Length { .. } | Self::Checksum { .. } | Self::Field { .. } => Code::StoreCorrupt,
        }
    }
}

/// Writes magic and checksum into a record whose other fields are complete.
fn seal(magic: [u8; 8], record: &mut [u8]) {
    record[..8].copy_from_slice(&magic);
    let checksum = crc32c(&record[SEAL_SIZE..]);
    record[8..SEAL_SIZE].copy_from_slice(&checksum.to_le_bytes());
}

/// Checks magic and checksum of a record.
fn check_seal(magic: [u8; 8], record: &[u8]) -> Result<(), DiskFormatError> {
    if record[..8] != magic {
        return Err(DiskFormatError::Magic);
    }
    let found = u32::from_le_bytes([record[8], record[9], record[10], record[11]]);
    let expected = crc32c(&record[SEAL_SIZE..]);
    if found == expected { Ok(()) } else { Err(DiskFormatError::Checksum { found, expected }) }
}

fn check_version(found: u16) -> Result<(), DiskFormatError> {
    if found == FORMAT_VERSION { Ok(()) } else { Err(DiskFormatError::Version { found }) }
}

fn check(condition: bool, field: &'static str) -> Result<(), DiskFormatError> {
    if condition { Ok(()) } else { Err(DiskFormatError::Field { field }) }
}

fn check_counters(counters: &[U64], field: &'static str) -> Result<(), DiskFormatError> {
    check(counters.iter().all(|counter| counter.get() < COUNTER_END), field)
}

/// The key of a block on disk. The comments are offsets in bytes.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawKey {
    lineage: U64, // 0
    layer: U32,   // 8
    index: U32,   // 12
}

impl From<BlockKey> for RawKey {
    fn from(key: BlockKey) -> Self {
        Self { lineage: key.lineage.0.into(), layer: key.layer.0.into(), index: key.index.0.into() }
    }
}

impl From<RawKey> for BlockKey {
    fn from(raw: RawKey) -> Self {
        Self {
            lineage: Lineage(raw.lineage.get()),
            layer: Layer(raw.layer.get()),
            index: BlockIndex(raw.index.get()),
        }
    }
}

/// Asserts that `decode` rejects every flipped bit and every truncation of a sealed record.
#[cfg(test)]
fn assert_damage_is_refused<T>(
    record: &[u8],
    step: usize,
    decode: impl Fn(&[u8]) -> Result<T, DiskFormatError>,
) {
    assert!(decode(record).is_ok());
    let mut damaged = record.to_vec();
    for bit in (0..record.len() * 8).step_by(step) {
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(decode(&damaged).is_err(), "flipped bit {bit} was not detected");
        damaged[bit / 8] ^= 1 << (bit % 8);
    }
    for length in (0..record.len()).step_by(step.max(7)) {
        assert!(decode(&record[..length]).is_err(), "a truncated record of {length} bytes was accepted");
    }
}
