//! Writes block records into a stopped store, as if a volume had filled it. Its data stays a hole, which reads as zeroes.
//!
//! The blocks lie in no order, and the change log is as long as random writes keep it.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use xsan_protocol::checksum::ZERO_PAGE;
use xsan_protocol::disk::block_record::{BlockRecord, RECORD_SIZE, SLOT_SIZE, UnitRecord};
use xsan_protocol::disk::changes::{ChunkHeader, ChunkWriter, change_bytes, chunk_bytes};
use xsan_protocol::disk::checkpoint::{self, ChangeLogMark, Checkpoint};
use xsan_protocol::disk::superblock::Superblock;
use xsan_protocol::ids::{BlockIndex, BlockKey, Epoch, Layer, Seq, Version};
use xsan_protocol::map::{Pool, Volume};
use xsan_protocol::units::{BLOCK_SIZE, PAGES_PER_UNIT, UNITS_PER_BLOCK};
use xsan_tests::support::random::Random;

const SLOTS_AT_ONCE: u32 = 1024;
/// A store with this many slots has a change log of 1 GiB, and otherwise one of an eighth of its slots.
const LOG_SLOTS_MAX: u32 = 65_536;
/// The changes of one destage cycle.
const CHANGES_PER_CHUNK: usize = 512;
/// Primes above any number of blocks. A product with one of them shuffles the blocks.
const SHUFFLES: [u64; 2] = [2_147_483_647, 1_000_000_007];

struct Filler<'a> {
    volume: &'a Volume,
    pool: &'a Pool,
    blocks: u32,
    record: BlockRecord,
}

impl Filler<'_> {
    fn record_of(&mut self, slot: u32) -> &BlockRecord {
        let [index, place] = SHUFFLES.map(|prime| (u64::from(slot) * prime % u64::from(self.blocks)) as u32);
        let key = BlockKey { lineage: self.volume.lineage, layer: Layer(0), index: BlockIndex(index) };
        let record = &mut self.record;
        (record.slot, record.key, record.group) = (slot, key, self.pool.group_of(key.lineage, key.index));
        (place * UNITS_PER_BLOCK as u32..)
            .zip(record.units.iter_mut())
            .for_each(|(at, unit)| unit.capacity = at);
        record
    }
}

/// Gives every block of the volume a record. The store must have none yet.
pub fn fill(device: &Path, volume: &Volume, pool: &Pool) -> Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(device)?;
    let superblock = Superblock::decode(&read(&file, 0, Superblock::SIZE)?)?;
    let place = |number: u64| superblock.checkpoints.offset + number % 2 * checkpoint::SLOT_SIZE as u64;
    let both = [0, 1]
        .map(|number| Checkpoint::decode(&read(&file, place(number), checkpoint::SLOT_SIZE).ok()?).ok());
    let mut checkpoint =
        both.into_iter().flatten().max_by_key(|one| one.number).context("the store has no checkpoint")?;
    ensure!(checkpoint.generations == 0, "the store has block records already");

    let version = Version::new(Epoch(1), Seq(1));
    let unit = UnitRecord {
        version,
        present: u16::MAX,
        checksums: [ZERO_PAGE; PAGES_PER_UNIT],
        ..UnitRecord::EMPTY
    };
    let record = BlockRecord {
        generation: 1,
        units: Box::new([unit; UNITS_PER_BLOCK]),
        ..BlockRecord::blank(superblock.store)
    };
    let blocks = (volume.size_bytes / BLOCK_SIZE as u64) as u32;
    let mut filler = Filler { volume, pool, blocks, record };
    let mut bytes = vec![0; SLOTS_AT_ONCE as usize * SLOT_SIZE];
    for first in (0..blocks).step_by(SLOTS_AT_ONCE as usize) {
        let part = &mut bytes[..(blocks - first).min(SLOTS_AT_ONCE) as usize * SLOT_SIZE];
        for (slot, bytes) in (first..).zip(part.as_chunks_mut::<SLOT_SIZE>().0) {
            filler.record_of(slot).encode(&mut bytes[RECORD_SIZE..]);
        }
        file.write_all_at(part, superblock.records.offset + u64::from(first) * SLOT_SIZE as u64)?;
    }

    let slots = ((superblock.records.bytes / SLOT_SIZE as u64 / 8) as u32).min(LOG_SLOTS_MAX);
    let head = write_changes(&file, &superblock, slots, &mut filler)?;
    (checkpoint.number, checkpoint.slots_mark, checkpoint.generations) =
        (checkpoint.number + 1, blocks, blocks.into());
    // The store then ignores its summary, as after a release that knows none.
    checkpoint.session += 1;
    checkpoint.change_log = Some(ChangeLogMark { slots, tail: 0, head });
    let mut bytes = vec![0; Checkpoint::size(checkpoint.groups.len())];
    checkpoint.encode(&mut bytes);
    file.write_all_at(&bytes, place(checkpoint.number))?;
    Ok(file.sync_all()?)
}

/// Fills five eighths of the change log with changes of single units. Returns its end.
fn write_changes(file: &File, superblock: &Superblock, slots: u32, filler: &mut Filler<'_>) -> Result<u64> {
    let (ring_bytes, mut random) = (u64::from(slots) * SLOT_SIZE as u64, Random::new(1));
    let (mut bytes, mut position) = (vec![0; chunk_bytes(CHANGES_PER_CHUNK * change_bytes(1))], 0);
    while position < ring_bytes / 8 * 5 {
        let store = superblock.store;
        let header = ChunkHeader {
            store,
            position,
            previous_end: position,
            session: 1,
            cycle: 1,
            bytes: 0,
            change_count: 0,
        };
        let mut writer = ChunkWriter::new(header, &mut bytes);
        for _ in 0..CHANGES_PER_CHUNK {
            let (slot, unit) = (random.within(0..filler.blocks.into()) as u32, random.index(UNITS_PER_BLOCK));
            writer.push(filler.record_of(slot), 1 << unit);
        }
        writer.finish();
        file.write_all_at(&bytes, superblock.records.end() - ring_bytes + position)?;
        position += bytes.len() as u64;
    }
    Ok(position)
}

fn read(file: &File, offset: u64, length: usize) -> Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}
