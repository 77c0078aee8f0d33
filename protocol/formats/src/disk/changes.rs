//! Chunk of the change log: units of blocks that changed since their block records were written.
//!
//! A change takes about 150 bytes, a whole block record 8 KiB. So most changes go to this log.
//! The log is a ring behind the slots of the block records. The checkpoint names its size and its tail.
//!
//! Each change names the complete new state of the units that it lists.
//! A change counts only if its `cycle` is higher than that of the record in its slot.

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::block_record::{BlockRecord, RawUnit, UnitRecord};
use super::{
    DiskFormatError, FORMAT_VERSION, RawKey, check, check_counters, check_seal, check_version, seal,
};
use crate::ids::{BlockKey, GroupId, StoreId, Version};
use crate::units::{PAGE_SIZE, PAGES_PER_UNIT, UNITS_PER_BLOCK};
use crate::wire::replication::RawVersion;

pub const MAGIC: [u8; 8] = *b"XSANCHNG";
/// Maximum number of bytes of a chunk.
pub const CHUNK_BYTES_MAX: usize = 128 * 1024;

const HEADER_SIZE: usize = 64;
const CHANGE_SIZE: usize = 64;
const UNIT_SIZE: usize = 84;

/// Describes one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkHeader {
    pub store: StoreId,
    /// Position of the chunk in the log. Positions only grow.
    pub position: u64,
    /// End of the chunk before it. A chunk that does not fit at the ring's end starts the next lap.
    pub previous_end: u64,
    pub session: u64,
    /// Number of the newest checkpoint when the chunk was written.
    pub cycle: u64,
    /// Bytes of the chunk, in whole pages.
    pub bytes: u32,
    pub change_count: u32,
}

/// Changed units of one block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockChange {
    pub slot: u32,
    pub group: GroupId,
    pub key: BlockKey,
    pub entry_position: u64,
    pub push_position: u64,
    /// The newest entry that the group had applied when the change was created.
    pub acked: Version,
    /// The changed units and their new state.
    pub units: Vec<(u8, UnitRecord)>,
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawHeader {
    magic: [u8; 8],    // 0
    checksum: U32,     // 8
    version: U16,      // 12
    reserved: U16,     // 14
    store: U64,        // 16
    position: U64,     // 24
    previous_end: U64, // 32
    session: U64,      // 40
    cycle: U64,        // 48
    bytes: U32,        // 56
    change_count: U32, // 60
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawChange {
    key: RawKey,         // 0
    group: U32,          // 16
    slot: U32,           // 20
    entry_position: U64, // 24
    push_position: U64,  // 32
    unit_mask: U64,      // 40, bit n: unit n follows
    acked: RawVersion,   // 48
    reserved: U32,       // 60
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawUnitChange {
    unit: RawUnit,                    // 0
    checksums: [U32; PAGES_PER_UNIT], // 20
}

const _: () = assert!(size_of::<RawHeader>() == HEADER_SIZE);
const _: () = assert!(size_of::<RawChange>() == CHANGE_SIZE);
const _: () = assert!(size_of::<RawUnitChange>() == UNIT_SIZE);
const _: () = assert!(UNITS_PER_BLOCK <= u64::BITS as usize);
const _: () = assert!(chunk_bytes(change_bytes(UNITS_PER_BLOCK as u32)) <= CHUNK_BYTES_MAX);

/// Bytes of a change with this number of units.
pub const fn change_bytes(unit_count: u32) -> usize {
    CHANGE_SIZE + unit_count as usize * UNIT_SIZE
}

/// Bytes of a chunk whose changes take `change_bytes`.
pub const fn chunk_bytes(change_bytes: usize) -> usize {
    (HEADER_SIZE + change_bytes).next_multiple_of(PAGE_SIZE)
}

/// Writes the changes of one chunk into a buffer.
pub struct ChunkWriter<'a> {
    out: &'a mut [u8],
    header: ChunkHeader,
    end: usize,
}

impl<'a> ChunkWriter<'a> {
    /// Starts a chunk that fills `out`. The writer counts the changes itself.
    ///
    /// # Panics
    /// Panics if the length of `out` is not that of a chunk, which is a bug of the caller.
    pub fn new(header: ChunkHeader, out: &'a mut [u8]) -> Self {
        assert!(out.len().is_multiple_of(PAGE_SIZE) && out.len() <= CHUNK_BYTES_MAX);
        out.fill(0);
        let header = ChunkHeader { bytes: out.len() as u32, change_count: 0, ..header };
        Self { out, header, end: HEADER_SIZE }
    }

    /// Appends the units of `record` whose bits are set in `changed`.
    ///
    /// # Panics
    /// Panics if the buffer is too small, which is a bug of the caller.
    pub fn push(&mut self, record: &BlockRecord, changed: u64) {
        let raw = RawChange {
            key: record.key.into(),
            group: record.group.0.into(),
            slot: record.slot.into(),
            entry_position: record.entry_position.into(),
            push_position: record.push_position.into(),
            unit_mask: changed.into(),
            acked: record.acked.into(),
            reserved: 0.into(),
        };
        self.write(raw.as_bytes());
        for (_, unit) in record.units.iter().enumerate().filter(|(index, _)| changed >> index & 1 == 1) {
            let raw = RawUnitChange { unit: (*unit).into(), checksums: unit.checksums.map(U32::from) };
            self.write(raw.as_bytes());
        }
        self.header.change_count += 1;
    }

    fn write(&mut self, bytes: &[u8]) {
        self.out[self.end..self.end + bytes.len()].copy_from_slice(bytes);
        self.end += bytes.len();
    }

    /// Completes the chunk with its header and checksum.
    pub fn finish(self) {
        let ChunkHeader { store, position, previous_end, session, cycle, bytes, change_count } = self.header;
        let raw = RawHeader {
            magic: MAGIC,
            checksum: 0.into(),
            version: FORMAT_VERSION.into(),
            reserved: 0.into(),
            store: store.0.into(),
            position: position.into(),
            previous_end: previous_end.into(),
            session: session.into(),
            cycle: cycle.into(),
            bytes: bytes.into(),
            change_count: change_count.into(),
        };
        self.out[..HEADER_SIZE].copy_from_slice(raw.as_bytes());
        seal(MAGIC, self.out);
    }
}

impl ChunkHeader {
    /// Reads the header from the first page of a chunk, without its checksum.
    ///
    /// # Errors
    /// 200 `StoreNotFormatted` (no chunk), 206 `StoreCorrupt`, 208 `FormatUnsupported`.
    pub fn peek(page: &[u8]) -> Result<Self, DiskFormatError> {
        let length = DiskFormatError::Length { found: page.len(), expected: PAGE_SIZE };
        let (raw, _) = RawHeader::ref_from_prefix(page).map_err(|_| length)?;
        if raw.magic != MAGIC {
            return Err(DiskFormatError::Magic);
        }
        check_version(raw.version.get())?;
        check(raw.reserved.get() == 0, "reserved")?;
        let bytes = raw.bytes.get() as usize;
        check(bytes.is_multiple_of(PAGE_SIZE) && (PAGE_SIZE..=CHUNK_BYTES_MAX).contains(&bytes), "bytes")?;
        let RawHeader { position, previous_end, session, cycle, .. } = *raw;
        check_counters(&[position, previous_end, session, cycle], "counters")?;
        check(position.get().is_multiple_of(PAGE_SIZE as u64), "position")?;
        Ok(Self {
            store: StoreId(raw.store.get()),
            position: position.get(),
            previous_end: previous_end.get(),
            session: session.get(),
            cycle: cycle.get(),
            bytes: raw.bytes.get(),
            change_count: raw.change_count.get(),
        })
    }
}

/// Decodes a whole chunk.
///
/// # Errors
/// 200 `StoreNotFormatted` (no chunk), 206 `StoreCorrupt`, 208 `FormatUnsupported`.
pub fn decode(bytes: &[u8]) -> Result<(ChunkHeader, Vec<BlockChange>), DiskFormatError> {
    let header = ChunkHeader::peek(bytes)?;
    let expected = header.bytes as usize;
    check_length(bytes.len() == expected, bytes.len(), expected)?;
    check_seal(MAGIC, bytes)?;
    let mut rest = &bytes[HEADER_SIZE..];
    let mut changes = Vec::new();
    for _ in 0..header.change_count {
        let (raw, after) = RawChange::ref_from_prefix(rest).map_err(|_| FIELD_COUNT)?;
        check(raw.reserved.get() == 0, "change reserved")?;
        check_counters(&[raw.entry_position, raw.push_position], "change counters")?;
        rest = after;
        let mask = raw.unit_mask.get();
        let mut units = Vec::with_capacity(mask.count_ones() as usize);
        for index in (0..UNITS_PER_BLOCK as u8).filter(|index| mask >> index & 1 == 1) {
            let (raw, after) = RawUnitChange::ref_from_prefix(rest).map_err(|_| FIELD_COUNT)?;
            let unit = UnitRecord { checksums: raw.checksums.map(U32::get), ..raw.unit.decode()? };
            units.push((index, unit));
            rest = after;
        }
        changes.push(BlockChange {
            slot: raw.slot.get(),
            group: GroupId(raw.group.get()),
            key: raw.key.into(),
            entry_position: raw.entry_position.get(),
            push_position: raw.push_position.get(),
            acked: raw.acked.into(),
            units,
        });
    }
    check(rest.iter().all(|byte| *byte == 0), "padding")?;
    Ok((header, changes))
}

const FIELD_COUNT: DiskFormatError = DiskFormatError::Field { field: "change_count" };

fn check_length(is_right: bool, found: usize, expected: usize) -> Result<(), DiskFormatError> {
    if is_right { Ok(()) } else { Err(DiskFormatError::Length { found, expected }) }
}

#[cfg(test)]
mod tests {
    use super::super::assert_damage_is_refused;
    use super::*;
    use crate::disk::block_record::Packing;
    use crate::ids::{BlockIndex, Epoch, Layer, Lineage, Seq};
    use crate::policy::Compression;

    fn record(slot: u32) -> BlockRecord {
        let unit = |index: usize| UnitRecord {
            version: Version::new(Epoch(3), Seq(100 + index as u64)),
            capacity: 1000 + index as u32,
            present: 0x8421,
            checksums: std::array::from_fn(|page| (index * 16 + page) as u32),
            packing: Packing {
                codec: Compression::Zstd,
                first: index as u8 % 16,
                pages: 1 + index as u8 % 14,
            },
        };
        BlockRecord {
            store: StoreId(7),
            slot,
            generation: 4,
            group: GroupId(9),
            key: BlockKey { lineage: Lineage(1), layer: Layer(2), index: BlockIndex(slot) },
            timestamp_ns: 5,
            cycle: 6,
            entry_position: 4096,
            push_position: 8192,
            acked: Version::new(Epoch(3), Seq(99)),
            is_encrypted: false,
            units: Box::new(std::array::from_fn(unit)),
        }
    }

    fn header() -> ChunkHeader {
        ChunkHeader {
            store: StoreId(7),
            position: 12 * 4096,
            previous_end: 11 * 4096,
            session: 2,
            cycle: 6,
            bytes: 0,
            change_count: 0,
        }
    }

    fn chunk(changed: &[u64]) -> Vec<u8> {
        let bytes = changed.iter().map(|mask| change_bytes(mask.count_ones())).sum();
        let mut out = vec![0xee; chunk_bytes(bytes)];
        let mut writer = ChunkWriter::new(header(), &mut out);
        for (slot, mask) in (0..).zip(changed) {
            writer.push(&record(slot), *mask);
        }
        writer.finish();
        out
    }

    #[test]
    fn a_chunk_holds_exactly_the_changed_units() {
        let masks = [1 << 5 | 1 << 63, 0, u64::MAX];
        let bytes = chunk(&masks);
        let (found, changes) = decode(&bytes).unwrap();
        assert_eq!(found, ChunkHeader { bytes: bytes.len() as u32, change_count: 3, ..header() });
        for ((slot, mask), change) in (0..).zip(masks).zip(&changes) {
            let whole = record(slot);
            assert_eq!((change.slot, change.key, change.group), (slot, whole.key, whole.group));
            assert_eq!(
                (change.entry_position, change.push_position, change.acked),
                (4096, 8192, whole.acked)
            );
            let expected = (0..64u8).filter(|unit| mask >> unit & 1 == 1);
            let expected: Vec<_> = expected.map(|unit| (unit, whole.units[usize::from(unit)])).collect();
            assert_eq!(change.units, expected);
        }
    }

    #[test]
    fn damaged_chunks_are_refused() {
        assert_damage_is_refused(&chunk(&[1 << 5, 3]), 131, decode);
    }
}
