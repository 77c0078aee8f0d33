//! Checksums that are not in memory, and the summary: their cost, and damage to records, sheets and heads.

use xsan_formats::disk::block_record::RECORD_SIZE;
use xsan_formats::disk::summary::{HEAD_SIZE_MAX, SHEET_SIZE};
use xsan_formats::ids::GroupId;
use xsan_formats::policy::Compression;
use xsan_formats::units::{PAGE_SIZE, PageRange};

use super::rig::{self, Features, Rig, data, key};
use crate::io::Device;
use crate::store::memory::MemoryShare;
use crate::store::{ReadError, StoreEvent, StoreMemory, StoreView};
use crate::testing::{NOTHING, SimDevice};

const GROUP: GroupId = GroupId(0);
const BLOCKS: u32 = 12;
/// Too many units for a change in the log, so each block gets a whole record.
const UNITS: u8 = 33;
const PAGE: PageRange = PageRange::new(17, 1);

fn content(block: u32, page: u16) -> u64 {
    10_000 * u64::from(block + 1) + u64::from(page)
}

fn fill(rig: &mut Rig, block: u32) {
    for pages in (0..UNITS).map(PageRange::of_unit) {
        rig.write_through(GROUP, key(block), pages, content(block, pages.first));
    }
    rig.idle();
}

/// A store that was just opened, so it has no checksums in memory.
fn filled(checksum_bytes: u64, features: Features) -> Rig {
    let mut rig = Rig::paged(2, false, checksum_bytes).with(features);
    (0..BLOCKS).for_each(|block| fill(&mut rig, block));
    (0..4).for_each(|_| rig.idle());
    let rig = rig.crash(true);
    assert!(rig.recovered.has_used_summary);
    rig
}

fn expect_all(rig: &mut Rig) {
    for (block, unit) in (0..BLOCKS).flat_map(|block| (0..UNITS).map(move |unit| (block, unit))) {
        rig.expect(GROUP, key(block), PageRange::of_unit(unit), |page| content(block, page));
    }
}

fn slot_of(rig: &Rig, block: u32) -> u32 {
    rig.store.index.get(GROUP, key(block)).unwrap().slot
}

fn record_offset(rig: &Rig, block: u32) -> u64 {
    let slot = slot_of(rig, block);
    rig.store.layout.record_offset(slot, rig.store.slots.generation(slot))
}

fn copy_of(device: &SimDevice, offset: u64, bytes: usize) -> Vec<u8> {
    let mut copy = vec![0; bytes];
    device.read_at(offset, &mut copy).unwrap();
    copy
}

#[test]
fn a_read_costs_one_more_device_read_and_the_cache_stays_within_its_size() {
    let of_block = u64::from(UNITS) * 64;
    let mut rig = filled(3 * of_block, Features::default());
    let mut reads = |block| {
        rig.capacity_reads.clear();
        rig.expect(GROUP, key(block), PAGE, |page| content(block, page));
        assert!(rig.store.status().checksum_bytes <= 3 * of_block);
        rig.capacity_reads.len()
    };
    assert_eq!([reads(0), reads(0), reads(1)], [2, 1, 2]);
    assert!((2..BLOCKS).all(|block| reads(block) == 2));
    assert_eq!([reads(BLOCKS - 1), reads(1)], [1, 2]);
}

#[test]
fn changes_in_the_log_take_only_a_part_of_the_cache() {
    let mut rig = filled(2048, Features::default());
    rig.store.use_change_log();
    for (unit, block) in (0..8).flat_map(|unit| (0..BLOCKS).map(move |block| (unit, block))) {
        let page = PageRange::new(unit * 16 + 1, 1);
        rig.write_through(GROUP, key(block), page, content(block, page.first));
        rig.idle();
        assert!(rig.store.status().checksum_bytes <= 2048);
    }
    assert!(rig.store.index.checksum_bytes().1 > 0, "the change log is used");
    expect_all(&mut rig.crash(true));
}

#[test]
fn a_damaged_page_is_found_and_repaired_without_its_checksum_in_memory() {
    let mut rig = filled(0, Features::default());
    rig.capacity.flip_bit(rig.store.locate(GROUP, key(3))[1].device_offset.unwrap() + PAGE_SIZE as u64, 5);
    assert!(matches!(rig.read(GROUP, key(3), PAGE), Err(ReadError::Damaged { .. })));
    assert_eq!(rig.store.status().checksum_bytes, 0);
    rig.store.repair(1, GROUP, key(3), PAGE, data(content(3, PAGE.first), 1));
    rig.settle();
    expect_all(&mut rig);
}

#[test]
fn a_damaged_record_is_rebuilt_from_the_data() {
    let damages: [fn(&SimDevice, u64); 3] = [
        |device, offset| device.flip_bit(offset, 20_000),
        SimDevice::make_unreadable,
        // The device has lost the write.
        |device, offset| device.write_at(offset, &[0; RECORD_SIZE]).unwrap(),
    ];
    for (damage, compression) in
        damages.iter().flat_map(|damage| [(damage, Compression::None), (damage, Compression::Lz4)])
    {
        let mut rig = filled(0, Features { compression, ..Features::default() });
        assert_eq!(rig.store.status().saved_bytes > 0, compression != Compression::None);
        [3, 4].into_iter().for_each(|block| damage(&rig.capacity, record_offset(&rig, block)));
        // Destage meets the first record, and a read the second.
        rig.write_through(GROUP, key(3), PAGE, content(3, PAGE.first));
        rig.idle();
        expect_all(&mut rig);
        assert_eq!(rig.store.counters.checksum_errors, 2);
        rig.idle();
        let mut rig = Rig::on(rig.capacity, None, 2);
        assert!(!rig.recovered.damaged && !rig.recovered.has_used_summary);
        expect_all(&mut rig);
    }
}

#[test]
fn a_damaged_record_with_damaged_data_fails_the_store_and_the_next_start_finds_it() {
    let mut rig = filled(0, Features::default());
    for block in [3, 4] {
        rig.capacity.flip_bit(record_offset(&rig, block), 20_000);
        rig.capacity.flip_bit(rig.store.locate(GROUP, key(block))[0].device_offset.unwrap(), 5);
    }
    rig.write_through(GROUP, key(4), PAGE, 1);
    rig.now_ns += 20_000_000_000;
    rig.store.tick(rig.now_ns);
    assert!(matches!(rig.read(GROUP, key(3), PAGE), Err(ReadError::Failed)));
    assert!(rig.events.iter().any(|event| matches!(event, StoreEvent::Failed)));
    assert!(rig.crashed_into(true, 2, || NOTHING).recovered.damaged);
}

#[test]
fn a_damaged_sheet_costs_only_its_own_slots_and_is_written_again() {
    let rig = filled(0, Features::default());
    let offset = rig.store.summary.as_ref().unwrap().sheet_offset(slot_of(&rig, 6));
    let whole = copy_of(&rig.capacity, offset, SHEET_SIZE);
    rig.capacity.make_unreadable(offset);
    let mut rig = rig.crash(true);
    assert!(rig.recovered.has_used_summary && copy_of(&rig.capacity, offset, SHEET_SIZE) == whole);
    expect_all(&mut rig);
}

#[test]
fn an_outdated_summary_is_not_used() {
    // The first is a lost write. With the second, a release without summaries has opened the store.
    for is_head in [false, true] {
        let mut rig = filled(0, Features::default());
        let summary = rig.store.summary.as_ref().unwrap();
        let (offset, bytes) = match is_head {
            true => (summary.heads_offset(), 2 * HEAD_SIZE_MAX),
            false => (summary.sheet_offset(slot_of(&rig, 6)), SHEET_SIZE),
        };
        let old = copy_of(&rig.capacity, offset, bytes);
        rig = rig.crash(true);
        fill(&mut rig, 6);
        rig.capacity.write_at(offset, &old).unwrap();
        rig = rig.crash(false);
        assert!(!rig.recovered.has_used_summary && !rig.recovered.damaged);
        rig = rig.crash(true);
        assert!(rig.recovered.has_used_summary);
        expect_all(&mut rig);
    }
}

#[test]
fn blocks_take_the_place_of_the_summary_when_they_need_it() {
    let mut rig = Rig::paged(1, false, 0);
    let blocks = rig.store.summary.as_ref().unwrap().first_slot + 8;
    for block in 0..blocks {
        rig.write_through(GROUP, rig::key(block), PAGE, content(block, 0));
        rig.idle();
    }
    assert!(rig.store.summary.is_none());
    let mut rig = rig.crash(true);
    assert!(!rig.recovered.has_used_summary && !rig.recovered.damaged);
    (0..blocks).for_each(|block| rig.expect(GROUP, key(block), PAGE, |_| content(block, 0)));
}

#[test]
fn placed_data_gets_its_records_without_a_pause() {
    let mut rig = Rig::with_bytes(2, false, 700 << 20);
    rig.store.use_change_log();
    for number in 0..540 {
        rig.write_through(GROUP, key(number / 4), PageRange::new(number as u16 % 4 * 256, 256), 1);
    }
    assert!(rig.store.counters.destage_cycles > 0);
}

#[test]
fn a_store_is_full_when_its_index_has_used_its_memory() {
    let mut rig = Rig::new(2, false);
    let memory = StoreMemory::new(0, 60_000);
    rig.store.memory = MemoryShare::new(Some(memory.clone()), rig.store.units.count());
    // A further store takes no memory away while it is empty.
    let _other = MemoryShare::new(Some(memory), rig.store.units.count());
    let mut blocks = 0;
    while rig.store.admit_write(GROUP, key(blocks), PAGE).is_ok() {
        rig.write_through(GROUP, key(blocks), PAGE, 1);
        rig.idle();
        blocks += 1;
    }
    assert!(rig.store.index.memory_bytes() > 58_000);
    let space = rig.store.space();
    assert!(
        (98..=103).contains(&rig.store.memory_percent())
            && space.used_bytes >= space.capacity_bytes / 100 * 98
    );
    assert!(rig.store.is_full() && rig.store.admit_write(GROUP, key(0), PAGE).is_ok());
    for block in 0..blocks {
        rig.write_through(GROUP, key(block), PageRange::of_unit(1), 0);
    }
    rig.idle();
    assert_eq!(rig.store.memory_percent(), 0);
}

#[test]
fn a_block_that_is_filled_after_a_restart_has_the_usual_size() {
    let mut rig = filled(0, Features::default());
    (UNITS..64).for_each(|unit| _ = rig.write_through(GROUP, key(0), PageRange::of_unit(unit), 1));
    assert!(rig.store.index.get(GROUP, key(0)).unwrap().memory_bytes() <= 2048);
}
