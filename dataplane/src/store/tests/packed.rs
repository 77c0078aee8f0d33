//! Tests of packed units: their space, overwrites, damage, and the discard of freed capacity.

use xsan_formats::checksum::page_checksums;
use xsan_formats::ids::{GroupId, Version};
use xsan_formats::policy::Compression;
use xsan_formats::units::{PAGE_SIZE, PageRange, UNIT_SIZE};

use super::rig::{Features, Rig, data, key, pool, version};
use crate::store::{Entry, LineagePolicy, PageData, ReadError, Record, StoreError, StoreEvent, StoreView};

const GROUP: GroupId = GroupId(3);
const UNITS: u64 = 16;
const ALL: PageRange = PageRange::new(0, 16 * UNITS as u16);

fn rig(seed: u64, compression: Compression) -> Rig {
    Rig::new(seed, false).with(Features { compression, ..Features::default() })
}

/// A rig with one packed block. Page n has the content 1000 + n.
fn packed(seed: u64, compression: Compression) -> Rig {
    let mut rig = rig(seed, compression);
    rig.write_through(GROUP, key(1), ALL, 1000);
    rest(&mut rig);
    rig
}

/// Destages, packs, and records the packing.
fn rest(rig: &mut Rig) {
    (0..3).for_each(|_| rig.idle());
}

/// Writes data that does not shrink.
fn write_random(rig: &mut Rig, pages: PageRange) {
    let mut bytes = pool().alloc(pages.bytes()).unwrap();
    bytes.fill_with(|| rig.random.next() as u8);
    let data = Some(PageData { checksums: page_checksums(&bytes), bytes: bytes.freeze() });
    let (acked, (previous_first, previous_last)) =
        (rig.store.tail(GROUP).last.seq, (Version::ZERO, Version::ZERO));
    let version = version(1, acked.0 + 1);
    let entry =
        Entry { group: GROUP, version, acked, key: key(1), pages, data, previous_first, previous_last };
    rig.store.append(Record::Entry(entry)).unwrap();
    rig.settle();
    rig.store.apply(GROUP, version.seq);
}

fn used_units(rig: &Rig) -> u64 {
    rig.store.status().used_bytes / UNIT_SIZE as u64
}

fn codecs(rig: &Rig) -> Vec<Compression> {
    let units = rig.store.locate(GROUP, key(1));
    units.iter().map(|unit| unit.packing.unwrap_or_default().codec).collect()
}

#[test]
fn only_cold_units_are_packed_and_they_keep_their_versions() {
    let mut rig = rig(1, Compression::Zstd);
    rig.write_through(GROUP, key(1), ALL, 1000);
    rig.idle();
    let versions = rig.store.unit_versions(GROUP, key(1));
    for _ in 0..7 {
        rig.now_ns += 1_000_000_000;
        rig.store.tick(rig.now_ns);
        rig.settle();
        assert_eq!(used_units(&rig), UNITS);
    }
    rest(&mut rig);
    let status = rig.store.status();
    assert!(used_units(&rig) <= UNITS / 2, "{status:?}");
    assert_eq!(status.used_bytes + status.saved_bytes, UNITS * UNIT_SIZE as u64);
    rig = rig.crash(true);
    assert_eq!(
        (rig.store.status().used_bytes, rig.store.status().saved_bytes),
        (status.used_bytes, status.saved_bytes)
    );
    assert_eq!(rig.store.unit_versions(GROUP, key(1)), versions);
    rig.capacity_reads.clear();
    rig.expect(GROUP, key(1), PageRange::new(37, 1), |_| 1037);
    assert_eq!(rig.capacity_reads.len(), 1);
    rig.expect(GROUP, key(1), ALL, |page| 1000 + u64::from(page));
}

#[test]
fn random_data_stays_plain_and_is_tried_once() {
    let mut rig = rig(2, Compression::Lz4);
    write_random(&mut rig, ALL);
    rest(&mut rig);
    assert_eq!((used_units(&rig), rig.store.status().saved_bytes), (UNITS, 0));
    assert!(rig.capacity_reads.len() >= UNITS as usize);
    rig = rig.crash(true);
    rest(&mut rig);
    assert_eq!(rig.capacity_reads, []);
}

#[test]
fn a_written_unit_becomes_plain_and_dead_space_returns() {
    let mut rig = packed(3, Compression::Zstd);
    let before = used_units(&rig);
    rig.write_through(GROUP, key(1), PageRange::new(20, 1), 7);
    rig.idle();
    assert_eq!((used_units(&rig), codecs(&rig)[1]), (before + 1, Compression::None));
    let content = |page| if page == 20 { 7 } else { 1000 + u64::from(page) };
    rig.expect(GROUP, key(1), ALL, content);
    for unit in (2..UNITS as u8).filter(|unit| unit % 4 != 0) {
        rig.write_through(GROUP, key(1), PageRange::of_unit(unit), 0);
    }
    rest(&mut rig);
    assert!(used_units(&rig) <= before / 2, "{} of {before}", used_units(&rig));
    rig.expect(GROUP, key(1), ALL, |page| if page < 32 || page / 16 % 4 == 0 { content(page) } else { 0 });
    rig.write_through(GROUP, key(1), ALL, 0);
    rest(&mut rig);
    assert_eq!((used_units(&rig), rig.store.status().saved_bytes), (0, 0));
}

#[test]
fn a_better_codec_packs_again_and_no_codec_leaves_the_data_readable() {
    let mut rig = packed(4, Compression::Lz4);
    let with_lz4 = used_units(&rig);
    assert!(with_lz4 < UNITS && codecs(&rig) == [Compression::Lz4; UNITS as usize]);
    rig.take_up(Features { compression: Compression::Zstd, ..Features::default() });
    rest(&mut rig);
    assert!(used_units(&rig) < with_lz4 && codecs(&rig) == [Compression::Zstd; UNITS as usize]);
    rig.store.set_policy(key(1).lineage, LineagePolicy::default());
    rest(&mut rig);
    rig.expect(GROUP, key(1), ALL, |page| 1000 + u64::from(page));
}

/// The job counted more plain units than it could free, and the subtraction overflowed.
#[test]
fn units_may_be_replaced_while_their_block_is_packed_again() {
    let mut rig = packed(12, Compression::Lz4);
    rig.take_up(Features { compression: Compression::Zstd, is_rotational: true, ..Features::default() });
    rig.now_ns += 20_000_000_000;
    rig.store.tick(rig.now_ns);
    rig.end_turn();
    write_random(&mut rig, PageRange::new(16, ALL.count - 16));
    rest(&mut rig);
    assert_eq!(used_units(&rig), UNITS);
    rig.expect(GROUP, key(1), PageRange::of_unit(0), |page| 1000 + u64::from(page));
}

#[test]
fn a_block_with_a_damaged_unit_comes_to_rest() {
    let mut rig = packed(13, Compression::Lz4);
    rig.capacity.make_unreadable(rig.store.locate(GROUP, key(1))[2].device_offset.unwrap());
    rig.take_up(Features { compression: Compression::Zstd, ..Features::default() });
    let written = [0; 3].map(|_| {
        rest(&mut rig);
        rig.store.status().counters.written_capacity_bytes
    });
    assert_eq!(written[1], written[2]);
}

#[test]
fn a_full_store_packs_and_its_primary_asks_the_members_before_an_overwrite() {
    let mut rig = Rig::with_bytes(14, false, 256 << 20);
    for (block, unit) in (0..rig.store.units.count()).map(|unit| (key(unit / 16), (unit % 16) as u8)) {
        if rig.store.has_room(GROUP, block, PageRange::of_unit(unit)) {
            rig.write_through(GROUP, block, PageRange::new(16 * u16::from(unit), 1), 5);
        }
    }
    rig.idle();
    assert!(rig.store.is_full() && !rig.store.wants_room(GROUP, key(1), ALL));
    rig.take_up(Features { compression: Compression::Lz4, ..Features::default() });
    assert!(rig.store.wants_room(GROUP, key(1), ALL));
    rest(&mut rig);
    assert!(!rig.store.is_full());
}

/// After `--compression none`, a primary without packed units did not ask its full members before an overwrite.
/// A member that had packed the unit found no room to unpack it, and its journal filled up.
#[test]
fn overwrites_want_room_after_compression_has_ended() {
    let mut rig = rig(5, Compression::None);
    rig.write_through(GROUP, key(1), ALL, 1000);
    assert!(!rig.store.wants_room(GROUP, key(1), ALL));
    rig.store.set_policy(key(1).lineage, LineagePolicy { was_compressed: true, ..LineagePolicy::default() });
    assert!(rig.store.wants_room(GROUP, key(1), ALL));
}

/// Regression: its age wrapped around after 256 periods, so a full store read its units again and again.
#[test]
fn a_cold_unit_stays_cold_while_its_block_waits() {
    let mut rig = rig(15, Compression::Lz4);
    // One unit alone is not packed, and its busy neighbour keeps the block waiting.
    rig.write_through(GROUP, key(1), PageRange::of_unit(0), 1000);
    rest(&mut rig);
    for period in 0..300 {
        rig.write_through(GROUP, key(1), PageRange::new(16, 1), 1 + period);
        rig.now_ns += 2_000_000_000;
        rig.store.tick(rig.now_ns);
        rig.settle();
        let unit = rig.store.index.get(GROUP, key(1)).unwrap().unit(0).unwrap();
        assert!((rig.store.period() as u8).wrapping_sub(unit.written) > 4, "warm in period {period}");
    }
}

/// Release 0.2.0 would read packed pages as damaged ones.
#[test]
fn nothing_is_packed_in_format_2() {
    let mut rig = rig(5, Compression::None);
    rig.store.set_policy(
        key(1).lineage,
        LineagePolicy { compression: Compression::Zstd, ..LineagePolicy::default() },
    );
    rig.write_through(GROUP, key(1), ALL, 1000);
    rest(&mut rig);
    assert!(rig.store.wanted_format().is_some() && used_units(&rig) == UNITS);
}

#[test]
fn a_damaged_packed_unit_is_never_returned_and_is_repaired_as_a_plain_one() {
    for (seed, codec) in [(6, Compression::Lz4), (7, Compression::Zstd)] {
        let mut rig = packed(seed, codec);
        let (unit, offset) =
            (PageRange::of_unit(2), rig.store.locate(GROUP, key(1))[2].device_offset.unwrap());
        rig.capacity.flip_bit(offset, 8 * 100);
        let Err(ReadError::Damaged { damaged, .. }) = rig.read(GROUP, key(1), unit) else {
            panic!("it is intact")
        };
        for page in damaged.iter().map(|page| unit.first + page) {
            let token = rig.token();
            rig.store.repair(token, GROUP, key(1), PageRange::new(page, 1), data(1000 + u64::from(page), 1));
        }
        rig.idle();
        assert_eq!(codecs(&rig)[2], Compression::None);
        assert!(!rig.events.iter().any(|event| matches!(event, StoreEvent::Damaged { .. })));
        rig = rig.crash(true);
        rig.expect(GROUP, key(1), ALL, |page| 1000 + u64::from(page));
    }
}

/// Regression: a damaged fragment made its neighbour in the unit count as lost, if one read had both.
#[test]
fn a_damaged_quarter_leaves_the_rest_of_its_unit_readable() {
    let mut rig = packed(7, Compression::Zstd);
    // The magic number of the first frame follows the four lengths.
    rig.capacity.flip_bit(rig.store.locate(GROUP, key(1))[2].device_offset.unwrap(), 8 * 8);
    let Err(ReadError::Damaged { damaged, .. }) = rig.read(GROUP, key(1), PageRange::of_unit(2)) else {
        panic!("it is intact")
    };
    assert_eq!(damaged, [0, 1, 2, 3]);
}

#[test]
fn a_write_beside_damaged_packed_pages_reports_them_and_is_kept() {
    let mut rig = packed(8, Compression::Zstd);
    rig.capacity.make_unreadable(rig.store.locate(GROUP, key(1))[0].device_offset.unwrap());
    rig.write_through(GROUP, key(1), PageRange::new(0, 1), 7);
    (0..12).for_each(|_| rig.idle());
    let rest = PageRange::new(1, 15);
    assert!(
        rig.events.iter().any(|event| matches!(event, StoreEvent::Damaged { pages, .. } if *pages == rest))
    );
    assert_eq!(rig.store.status().journalled_pages, 0);
    rig = rig.crash(true);
    rig.expect(GROUP, key(1), PageRange::new(0, 1), |_| 7);
    assert!(
        matches!(rig.read(GROUP, key(1), rest), Err(ReadError::Damaged { damaged, .. }) if damaged.len() == 15)
    );
}

#[test]
fn a_full_store_refuses_an_overwrite_of_packed_data_and_accepts_a_trim() {
    let mut rig = packed(9, Compression::Zstd);
    rig.store.set_policy(key(1).lineage, LineagePolicy::default());
    let page = |unit: u32| (key(2 + unit / 64), PageRange::new((unit % 64) as u16 * 16, 1));
    for (block, pages) in (0..rig.store.units.count()).map(page) {
        if rig.store.has_room(GROUP, block, pages) {
            rig.write_through(GROUP, block, pages, 5);
        }
    }
    assert_eq!(rig.store.admit_write(GROUP, key(1), PageRange::new(3, 1)), Err(StoreError::Full));
    rig.write_through(GROUP, key(1), PageRange::new(3, 1), 0);
    rig.write_through(GROUP, key(1), PageRange::new(16, ALL.count - 16), 0);
    rest(&mut rig);
    assert_eq!(rig.store.admit_write(GROUP, key(1), PageRange::new(4, 1)), Ok(()));
    rig.write_through(GROUP, key(1), PageRange::new(4, 1), 7);
    rest(&mut rig);
    rig.expect(GROUP, key(1), PageRange::new(2, 4), |page| [1002, 0, 7, 1005][usize::from(page - 2)]);
}

#[test]
fn freed_capacity_is_discarded_and_used_capacity_is_not() {
    let mut rig = Rig::new(10, false).with(Features { discards: true, ..Features::default() });
    let rounds = |rig: &mut Rig| (0..12).for_each(|_| rig.idle());
    for block in 0..4 {
        rig.write_through(GROUP, key(block), ALL, 1000 * (1 + u64::from(block)));
    }
    rounds(&mut rig);
    let before = rig.store.status().counters.discarded_bytes;
    rig.write_through(GROUP, key(1), ALL, 0);
    rounds(&mut rig);
    let discarded = rig.store.status().counters.discarded_bytes - before;
    assert!(discarded >= (usize::from(ALL.count) * PAGE_SIZE) as u64, "{discarded}");
    rounds(&mut rig);
    assert_eq!(rig.store.status().counters.discarded_bytes - before, discarded);
    for block in [0, 2, 3] {
        rig.expect(GROUP, key(block), ALL, |page| 1000 * (1 + u64::from(block)) + u64::from(page));
    }
}
