//! Tests of the read cache and of readahead. They count the reads that reach the capacity device.

use xsan_formats::disk::superblock::Extent;
use xsan_formats::ids::GroupId;
use xsan_formats::units::{PAGE_SIZE, PageRange, UNIT_SIZE};

use super::rig::{Features, Rig, key, pool};
use crate::store::{ReadError, StoreEvent};

const GROUP: GroupId = GroupId(3);
const BLOCKS: u32 = 8;
const CACHE_BYTES: u64 = 6 << 20;

fn content(block: u32) -> impl Fn(u16) -> u64 {
    move |page| 1 + u64::from(block) * 1024 + u64::from(page)
}

/// A hard disk with `BLOCKS` full blocks. Its read cache has room for one and a half.
fn filled(seed: u64) -> Rig {
    let features = Features { read_cache_bytes: CACHE_BYTES, is_rotational: true, ..Features::default() };
    let mut rig = Rig::new(seed, true).with(features);
    for block in 0..BLOCKS {
        for first in [0, 256, 512, 768] {
            rig.write_through(GROUP, key(block), PageRange::new(first, 256), content(block)(first));
        }
        rig.idle();
    }
    rig
}

/// Reads one page of each unit of a block, adjacent to no earlier read. Returns the reads of the capacity device.
fn read_scattered(rig: &mut Rig, block: u32) -> usize {
    rig.capacity_reads.clear();
    for unit in (0..64).rev() {
        let page = 16 * unit + 2 * rig.random.below(8) as u16;
        rig.expect(GROUP, key(block), PageRange::new(page, 1), content(block));
    }
    rig.capacity_reads.len()
}

fn scan(rig: &mut Rig, blocks: std::ops::Range<u32>) {
    for (block, unit) in blocks.flat_map(|block| (0..64).map(move |unit| (block, unit))) {
        rig.expect(GROUP, key(block), PageRange::of_unit(unit), content(block));
    }
}

/// Block 0 is in the cache, and no longer in memory.
fn warm(seed: u64) -> Rig {
    let mut rig = filled(seed);
    assert_eq!(read_scattered(&mut rig, 0), 64);
    assert_eq!(rig.store.status().read_cache_used_bytes, 0);
    assert_eq!(read_scattered(&mut rig, 0), 64);
    rig.idle();
    rig
}

#[test]
fn a_unit_enters_at_its_second_miss_and_scans_evict_nothing() {
    let mut rig = warm(1);
    assert_eq!(rig.store.status().read_cache_used_bytes, 64 * UNIT_SIZE as u64);
    (0..3).for_each(|_| scan(&mut rig, 1..BLOCKS));
    let before = rig.store.status().counters.cache_hits;
    assert_eq!(read_scattered(&mut rig, 0), 0);
    assert_eq!(rig.store.status().counters.cache_hits - before, 64);
}

#[test]
fn a_new_working_set_replaces_the_old_one() {
    let mut rig = warm(2);
    let reads = [0; 5].map(|_| {
        rig.idle();
        read_scattered(&mut rig, 1)
    });
    assert_eq!((reads[0], reads[4]), (64, 0), "{reads:?}");
}

#[test]
fn a_copy_is_never_used_after_a_write() {
    let mut rig = warm(3);
    rig.write_through(GROUP, key(0), PageRange::new(20, 1), 77_777);
    let changed = |page| if page == 20 { 77_777 } else { content(0)(page) };
    for _ in 0..4 {
        rig.expect(GROUP, key(0), PageRange::new(10, 30), changed);
        rig.idle();
    }
    assert_eq!(rig.store.status().counters.cache_errors, 0);
}

#[test]
fn a_damaged_or_lost_cache_causes_only_misses() {
    let faults: [fn(&mut Rig); 4] = [
        |rig| {
            (0..CACHE_BYTES).step_by(PAGE_SIZE).for_each(|offset| rig.read_cache.flip_bit(offset, offset / 7))
        },
        |rig| (0..CACHE_BYTES).step_by(PAGE_SIZE).for_each(|offset| rig.read_cache.make_unreadable(offset)),
        |rig| {
            rig.read_cache.fail_reads(0, u64::MAX);
            rig.read_cache.fail();
        },
        |rig| rig.store.set_read_cache(Extent::default()),
    ];
    for fault in faults {
        let mut rig = warm(4);
        fault(&mut rig);
        assert!(read_scattered(&mut rig, 0) >= 64);
        (0..2).for_each(|_| _ = read_scattered(&mut rig, 0));
        let status = rig.store.status();
        assert!(!status.failed && status.counters.checksum_errors == 0, "{status:?}");
    }
}

#[test]
fn a_scrub_finds_damage_below_a_good_copy() {
    let mut rig = warm(5);
    let (page, token) = (PageRange::new(16, 1), rig.token());
    rig.capacity.flip_bit(rig.store.locate(GROUP, key(0))[1].device_offset.unwrap(), 5);
    rig.expect(GROUP, key(0), page, content(0));
    rig.store.read(token, None, GROUP, key(0), page, pool().alloc(PAGE_SIZE).unwrap());
    rig.settle();
    assert!(matches!(
        rig.events.pop(),
        Some(StoreEvent::ReadDone { result: Err(ReadError::Damaged { .. }), .. })
    ));
}

#[test]
fn a_scan_reads_the_device_in_order_and_in_large_pieces() {
    let mut rig = filled(6);
    rig.capacity_reads.clear();
    scan(&mut rig, 0..BLOCKS);
    let reads = &rig.capacity_reads;
    let seeks = reads.windows(2).filter(|pair| pair[0].0 + pair[0].1 as u64 != pair[1].0).count();
    assert_eq!(reads.iter().map(|(_, bytes)| bytes).sum::<usize>(), BLOCKS as usize * 64 * UNIT_SIZE);
    assert!(reads.len() <= 4 * BLOCKS as usize + 1 && seeks <= BLOCKS as usize, "{reads:?}");
}

#[test]
fn a_scan_reports_only_its_own_damaged_pages() {
    let mut rig = filled(7);
    rig.capacity.make_unreadable(rig.store.locate(GROUP, key(0))[9].device_offset.unwrap());
    let failed = (0..64).filter(|unit| rig.read(GROUP, key(0), PageRange::of_unit(*unit)).is_err());
    assert_eq!(Vec::from_iter(failed), [9]);
    assert_eq!(rig.store.status().counters.checksum_errors, 1);
}
