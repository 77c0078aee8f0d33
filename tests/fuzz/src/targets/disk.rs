//! Targets for the records on a store's device: superblock, checkpoint, journal batch head, block record, and
//! chunk of the change log.
//!
//! Each record starts with an 8-byte magic and a checksum over the rest. `reseal` repairs both.

use anyhow::ensure;
use xsan_dataplane::testing::Random;
use xsan_protocol::checksum::crc32c;
use xsan_protocol::disk::StoreFormat;
use xsan_protocol::disk::block_record::{self, BlockRecord, Packing, RECORD_SIZE, UnitRecord};
use xsan_protocol::disk::changes::{self, BlockChange, ChunkHeader, ChunkWriter, change_bytes, chunk_bytes};
use xsan_protocol::disk::checkpoint::{self, ChangeLogMark, Checkpoint, GROUPS_MAX, GroupRow};
use xsan_protocol::disk::journal::{
    self, BatchHead, BatchHeader, Descriptor, HEAD_BYTES_MAX, HeadWriter, Kind,
};
use xsan_protocol::disk::summary::{self, Head, SHEET_SIZE, Sheet};
use xsan_protocol::disk::superblock::{self, Extent, Role, Superblock};
use xsan_protocol::ids::{ClusterId, GroupId, NodeId, Seq, StoreId, Version};
use xsan_protocol::policy::Compression;
use xsan_protocol::units::{PAGE_SIZE, PageRange, UNITS_PER_BLOCK};

use super::wire::{VERSION, key};
use crate::measure::Bound;
use crate::target::{Form, Target, Verdict};

pub const TARGETS: &[Target] = &[
    Target {
        name: "superblock",
        description: "a superblock",
        fix: |bytes, random| reseal(bytes, superblock::MAGIC, PAGE_SIZE, random),
        seeds: superblock_seeds,
        check: check_superblock,
        bytes_max: PAGE_SIZE + 64,
        ..RECORD
    },
    Target {
        name: "checkpoint",
        description: "a slot of a checkpoint",
        fix: fix_checkpoint,
        seeds: checkpoint_seeds,
        check: check_checkpoint,
        bytes_max: checkpoint::SLOT_SIZE,
        ..RECORD
    },
    Target {
        name: "batch-head",
        description: "the head of a journal batch",
        fix: fix_head,
        seeds: head_seeds,
        check: check_head,
        bytes_max: HEAD_BYTES_MAX + PAGE_SIZE,
        ..RECORD
    },
    Target {
        name: "block-record",
        description: "half a slot of block records",
        fix: |bytes, random| reseal(bytes, block_record::MAGIC, RECORD_SIZE, random),
        seeds: record_seeds,
        check: check_record,
        bytes_max: RECORD_SIZE + 64,
        ..RECORD
    },
    Target {
        name: "change-chunk",
        description: "a chunk of the change log",
        fix: fix_chunk,
        seeds: chunk_seeds,
        check: check_chunk,
        bytes_max: changes::CHUNK_BYTES_MAX + PAGE_SIZE,
        ..RECORD
    },
    Target {
        name: "summary-sheet",
        description: "a sheet of the summary",
        fix: |bytes, random| reseal(bytes, summary::SHEET_MAGIC, SHEET_SIZE, random),
        seeds: sheet_seeds,
        check: check_sheet,
        bytes_max: SHEET_SIZE + 64,
        ..RECORD
    },
    Target {
        name: "summary-head",
        description: "the head of the summary",
        fix: |bytes, random| reseal(bytes, summary::HEAD_MAGIC, PAGE_SIZE, random),
        seeds: || {
            let mut bytes = vec![0; PAGE_SIZE];
            Head { store: StoreId(1), session: 2, cycle: 3, pending: vec![4, 5] }.encode(&mut bytes);
            vec![bytes]
        },
        check: |bytes| Ok(Verdict::of(&Bound::new(1, 0).enforce(bytes.len(), || Head::decode(bytes))?)),
        bytes_max: summary::HEAD_SIZE_MAX,
        ..RECORD
    },
];

const RECORD: Target = Target {
    name: "",
    description: "",
    form: Form::Bytes,
    bytes_max: 0,
    test_inputs: 6_000,
    seeds: Vec::new,
    fix: |_, _| {},
    check: |_| Ok(Verdict::Refused),
    known_panics: &[],
};

/// Writes the magic and the checksum of a record.
pub fn seal(record: &mut [u8], magic: [u8; 8]) {
    record[..8].copy_from_slice(&magic);
    let checksum = crc32c(&record[12..]);
    record[8..12].copy_from_slice(&checksum.to_le_bytes());
}

/// Seals a record. Mostly also gives it the right length.
fn reseal(bytes: &mut Vec<u8>, magic: [u8; 8], length: usize, random: &mut Random) {
    if bytes.len() < 12 || !random.one_in(16) {
        bytes.resize(length, 0);
    }
    seal(bytes, magic);
}

fn superblock_seeds() -> Vec<Vec<u8>> {
    let mib = 1 << 20;
    let plain = Superblock {
        role: Role::Capacity,
        store: StoreId(0xabcd),
        cluster: ClusterId { name: "cluster-1".to_owned(), founding: 0x1234 },
        node: NodeId(3),
        generation: 3,
        created_ns: 1,
        device_bytes: 64 * mib,
        cached: false,
        journal: Extent { offset: mib, bytes: 16 * mib },
        checkpoints: Extent { offset: 128 << 10, bytes: 512 << 10 },
        records: Extent { offset: 17 * mib, bytes: 2 * mib },
        units: Extent { offset: 19 * mib, bytes: 32 * mib },
        format: StoreFormat::First,
        wrapped_key: None,
        journal_slots: 0,
        part: None,
    };
    let encrypted =
        Superblock { format: StoreFormat::Extended, wrapped_key: Some([0x5a; _]), ..plain.clone() };
    let shared = Superblock {
        role: Role::SharedCache,
        format: StoreFormat::PartialUnits,
        journal_slots: 4,
        ..plain.clone()
    };
    let cached = Superblock { cached: true, journal: Extent::default(), ..plain.clone() };
    let cache = Superblock {
        role: Role::Cache,
        cluster: ClusterId { name: "x".repeat(128), founding: 0 },
        ..plain.clone()
    };
    [plain, cached, cache, encrypted, shared].map(|superblock| superblock.encode()).to_vec()
}

fn check_superblock(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let decoded = Bound::new(1, 0).enforce(bytes.len(), || Superblock::decode(bytes))?;
    if let Ok(superblock) = &decoded {
        ensure!(
            superblock.encode() == bytes,
            "{superblock:?} decodes from bytes that the encoder never makes"
        );
        for extent in [superblock.journal, superblock.checkpoints, superblock.records, superblock.units] {
            ensure!(extent.end() <= superblock.device_bytes, "{extent:?} is beyond the end of the device");
        }
    }
    Ok(Verdict::of(&decoded))
}

fn checkpoint_seeds() -> Vec<Vec<u8>> {
    let seeds = [0, 1, 3, 130, GROUPS_MAX].map(|count| {
        let row = |number: u32| GroupRow {
            group: GroupId(number + 5),
            applied: VERSION,
            reset_position: u64::from(number) * 4096,
            damaged: number % 2 == 1,
        };
        let checkpoint = Checkpoint {
            store: StoreId(0xabcd),
            number: 9,
            tail: 1 << 20,
            flushed: 2 << 20,
            session: 4,
            session_start: 1 << 20,
            slots_mark: 64,
            generations: 77,
            change_log: (count % 2 == 1).then_some(ChangeLogMark { slots: 9, tail: 4096, head: 8192 }),
            damaged: count == 3,
            groups: (0..count as u32).map(row).collect(),
        };
        let mut bytes = vec![0; Checkpoint::size(count)];
        checkpoint.encode(&mut bytes);
        bytes
    });
    seeds.to_vec()
}

/// Seals a checkpoint. Its length follows from the number of groups that it claims.
fn fix_checkpoint(bytes: &mut Vec<u8>, random: &mut Random) {
    bytes.resize(bytes.len().max(PAGE_SIZE), 0);
    if random.one_in(16) {
        return;
    }
    let count = u32::from_le_bytes([bytes[68], bytes[69], bytes[70], bytes[71]]) as usize;
    let size = Checkpoint::size(count.min(GROUPS_MAX));
    bytes.resize(bytes.len().max(size), 0);
    seal(&mut bytes[..size], checkpoint::MAGIC);
}

fn check_checkpoint(bytes: &[u8]) -> anyhow::Result<Verdict> {
    // A row is 32 bytes on disk and 40 in memory.
    let decoded = Bound::new(2, 0).enforce(bytes.len(), || Checkpoint::decode(bytes))?;
    if let Ok(checkpoint) = &decoded {
        let mut encoded = vec![0; Checkpoint::size(checkpoint.groups.len())];
        checkpoint.encode(&mut encoded);
        // The rest of the slot may hold the end of an older and longer checkpoint.
        ensure!(
            bytes.starts_with(&encoded),
            "a checkpoint decodes from bytes that the encoder never makes: {checkpoint:?}"
        );
        ensure!(
            Checkpoint::decode(&encoded).as_ref() == Ok(checkpoint),
            "a checkpoint changes when it is encoded and decoded"
        );
    }
    Ok(Verdict::of(&decoded))
}

fn descriptor(kind: Kind, pages: PageRange, data_page: u32) -> Descriptor {
    Descriptor {
        kind,
        group: GroupId(5),
        version: VERSION,
        acked: Seq(70),
        key: key(2),
        pages,
        previous_first: Version::ZERO,
        previous_last: VERSION,
        is_placed: false,
        data_page,
        start: if kind == Kind::Relogged { 4 << 20 } else { 0 },
        lost: if kind == Kind::Push { 4 } else { 0 },
    }
}

fn encode_head(batch: &BatchHead) -> Vec<u8> {
    let mut bytes = vec![0; batch.header.head_bytes()];
    let mut writer = HeadWriter::new(batch.header, &mut bytes);
    for descriptor in &batch.descriptors {
        writer.push(descriptor, batch.checksums(descriptor), batch.units(descriptor));
    }
    writer.finish();
    bytes
}

fn head_seeds() -> Vec<Vec<u8>> {
    let unit = PageRange::of_unit(3);
    let all = [
        descriptor(Kind::Write, PageRange::new(2, 8), 0),
        descriptor(Kind::Zero, PageRange::new(0, 1024), 0),
        descriptor(Kind::Push, unit, 8),
        descriptor(Kind::PushZero, unit, 0),
        descriptor(Kind::Reset, PageRange::new(0, 1), 0),
        descriptor(Kind::Relog, PageRange::new(9, 2), 24),
        descriptor(Kind::RelogZero, PageRange::new(0, 1), 0),
        descriptor(Kind::Relogged, PageRange::new(0, 1), 0),
    ];
    let many: Vec<_> =
        (0..100).map(|number| descriptor(Kind::Write, PageRange::new(4, 2), number * 2)).collect();
    let placed = |kind, pages, data_page| Descriptor {
        is_placed: true,
        lost: 0,
        ..descriptor(kind, pages, data_page)
    };
    let large = [
        placed(Kind::Write, PageRange::new(16, 48), 0),
        descriptor(Kind::Write, PageRange::new(1, 3), 0),
        placed(Kind::Push, unit, 48),
        placed(Kind::Relog, unit, 64),
    ];
    let batches = [(&all[..], 26, 0), (&all[1..2], 0, 0), (&many[..], 200, 0), (&large[..], 3, 80)];
    let seeds = batches.map(|(descriptors, data_pages, placed_pages)| {
        let header = BatchHeader {
            store: StoreId(0xabcd),
            position: 5 << 20,
            previous_end: 5 << 20,
            flushed: 4 << 20,
            durable: 5 << 20,
            session: 2,
            descriptor_count: descriptors.len() as u32,
            data_pages,
            placed_pages,
        };
        let words = data_pages + placed_pages + placed_pages / 16;
        let table = vec![0x1234_5678; words as usize];
        encode_head(&BatchHead { header, descriptors: descriptors.to_vec(), table })
    });
    seeds.to_vec()
}

/// Seals the head of a batch. Mostly also gives it the length that its counts require.
fn fix_head(bytes: &mut Vec<u8>, random: &mut Random) {
    bytes.resize(bytes.len().max(PAGE_SIZE), 0);
    if let Ok(header) = BatchHeader::peek(bytes)
        && !random.one_in(16)
    {
        bytes.resize(header.head_bytes(), 0);
    }
    seal(bytes, journal::MAGIC);
}

fn check_head(bytes: &[u8]) -> anyhow::Result<Verdict> {
    // A descriptor is 96 bytes on disk and about 120 in memory.
    let decoded = Bound::new(3, 0).enforce(bytes.len(), || journal::decode(bytes))?;
    if let Ok(batch) = &decoded {
        ensure!(
            batch.header.head_bytes() == bytes.len(),
            "the batch head does not have the length that it claims"
        );
        ensure!(encode_head(batch) == bytes, "a batch head decodes from bytes that the encoder never makes");
    }
    Ok(Verdict::of(&decoded))
}

/// A record without units, and one that uses all of them.
fn block_records() -> [BlockRecord; 2] {
    let free = BlockRecord {
        store: StoreId(0xabcd),
        slot: 3,
        generation: 6,
        group: GroupId(5),
        key: key(2),
        timestamp_ns: 1,
        cycle: 4,
        entry_position: 1 << 20,
        push_position: 0,
        acked: VERSION,
        is_encrypted: false,
        units: Box::new([UnitRecord::EMPTY; UNITS_PER_BLOCK]),
    };
    let mut full = free.clone();
    for (number, unit) in full.units.iter_mut().enumerate() {
        *unit = UnitRecord {
            version: VERSION,
            capacity: number as u32,
            present: (number as u16).wrapping_mul(0x1357),
            checksums: [0x9abc_def0; 16],
            packing: if number % 4 == 1 {
                Packing { codec: Compression::Lz4, first: 9, pages: 12 }
            } else {
                Packing::NONE
            },
        };
    }
    [free, full]
}

fn record_seeds() -> Vec<Vec<u8>> {
    let encode = |record: BlockRecord| {
        let mut bytes = vec![0; RECORD_SIZE];
        record.encode(&mut bytes);
        bytes
    };
    block_records().map(encode).to_vec()
}

fn check_record(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let decoded = Bound::new(0, size_of::<[UnitRecord; UNITS_PER_BLOCK]>() as u64)
        .enforce(bytes.len(), || BlockRecord::decode(bytes))?;
    if let Ok(record) = &decoded {
        let mut encoded = vec![0; RECORD_SIZE];
        record.encode(&mut encoded);
        ensure!(
            encoded == bytes,
            "a block record decodes from bytes that the encoder never makes: {record:?}"
        );
    }
    Ok(Verdict::of(&decoded))
}

fn sheet_seeds() -> Vec<Vec<u8>> {
    let mut bytes = vec![0; SHEET_SIZE];
    let mut sheet = Sheet::blank(&mut bytes, StoreId(1), 0);
    (0..).zip(block_records()).for_each(|(slot, record)| sheet.set(&BlockRecord { slot, ..record }));
    sheet.finish();
    vec![bytes]
}

fn check_sheet(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let (mut copy, mut record) = (bytes.to_vec(), BlockRecord::blank(StoreId(1)));
    let read = || {
        let sheet = Sheet::decode(&mut copy, StoreId(1), 0)?;
        (0..2).try_for_each(|slot| sheet.read(slot, &mut record))
    };
    Ok(Verdict::of(&Bound::new(0, 0).enforce(bytes.len(), read)?))
}

fn encode_chunk(header: ChunkHeader, changes: &[(BlockRecord, u64)]) -> Vec<u8> {
    let size: usize = changes.iter().map(|(_, changed)| change_bytes(changed.count_ones())).sum();
    let mut bytes = vec![0; chunk_bytes(size)];
    let mut writer = ChunkWriter::new(header, &mut bytes);
    changes.iter().for_each(|(record, changed)| writer.push(record, *changed));
    writer.finish();
    bytes
}

fn chunk_seeds() -> Vec<Vec<u8>> {
    let header = ChunkHeader {
        store: StoreId(0xabcd),
        position: 1 << 20,
        previous_end: 1 << 20,
        session: 4,
        cycle: 9,
        bytes: 0,
        change_count: 0,
    };
    let [free, full] = block_records();
    let small = (full.clone(), 1 << 7);
    let seeds =
        [vec![small.clone()], vec![small.clone(), (free, 3), (full, u64::MAX)], vec![small; 100], Vec::new()];
    seeds.map(|changes| encode_chunk(header, &changes)).to_vec()
}

/// Seals a chunk. Mostly also gives it the length that it claims.
fn fix_chunk(bytes: &mut Vec<u8>, random: &mut Random) {
    bytes.resize(bytes.len().max(PAGE_SIZE), 0);
    if let Ok(header) = ChunkHeader::peek(bytes)
        && !random.one_in(16)
    {
        bytes.resize(header.bytes as usize, 0);
    }
    seal(bytes, changes::MAGIC);
}

/// The record that a change was created from, with only the changed units.
fn changed_record(header: &ChunkHeader, change: &BlockChange) -> (BlockRecord, u64) {
    let mut record = BlockRecord {
        store: header.store,
        slot: change.slot,
        generation: 0,
        group: change.group,
        key: change.key,
        timestamp_ns: 0,
        cycle: header.cycle,
        entry_position: change.entry_position,
        push_position: change.push_position,
        acked: change.acked,
        is_encrypted: false,
        units: Box::new([UnitRecord::EMPTY; UNITS_PER_BLOCK]),
    };
    let mut changed = 0;
    for (index, unit) in &change.units {
        record.units[usize::from(*index)] = *unit;
        changed |= 1 << index;
    }
    (record, changed)
}

fn check_chunk(bytes: &[u8]) -> anyhow::Result<Verdict> {
    // A change without units is 64 bytes on disk and about 100 in memory. The list grows by doubling.
    let decoded = Bound::new(6, 0).enforce(bytes.len(), || changes::decode(bytes))?;
    if let Ok((header, changes)) = &decoded {
        let records: Vec<_> = changes.iter().map(|change| changed_record(header, change)).collect();
        let size: usize = records.iter().map(|(_, changed)| change_bytes(changed.count_ones())).sum();
        ensure!(chunk_bytes(size) <= bytes.len(), "a chunk holds more changes than fit");
        let encoded = encode_chunk(*header, &records);
        ensure!(
            encoded.len() != bytes.len() || encoded == bytes,
            "a chunk decodes from bytes that the encoder never makes: {header:?}"
        );
    }
    Ok(Verdict::of(&decoded))
}
