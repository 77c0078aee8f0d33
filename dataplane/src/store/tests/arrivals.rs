//! Tests of copied units: they are packed at once, and the store says when copies must wait.

use xsan_formats::ids::{Seq, Version};
use xsan_formats::policy::Compression;
use xsan_formats::units::{PageRange, UNIT_SIZE};

use super::cold::{FRAGMENTS, GROUP, checked_fragment, entry, fragment};
use super::rig::{Features, Rig, data, key, version};
use crate::store::{CopyReserve, LineagePolicy, Record, StoreError, StoreView};

/// A rig that packs the units of clients only after an hour.
fn rig(seed: u64, cached: bool) -> Rig {
    let features = Features { compression: Compression::Zstd, has_codes: true, ..Features::default() };
    let mut rig = Rig::new(seed, cached).with(features);
    rig.store.options.pack_after_ns = 3_600_000_000_000;
    rig
}

/// Queues unit number `number` of a copy. Page n of the copy has the content 1 + n.
fn push(rig: &mut Rig, number: u32) {
    let (key, unit, data) =
        (key(number / 64), (number % 64) as u8, Some(data(1 + 16 * u64::from(number), 16)));
    let (group, version, as_of) = (GROUP, version(1, 1), Seq(0));
    let record = Record::Push { token: 0, group, key, unit, version, as_of, data, lost: 0, stub_checksum: 0 };
    rig.store.append(record).unwrap();
}

fn pass_a_second(rig: &mut Rig) {
    rig.now_ns += 1_000_000_000;
    rig.store.tick(rig.now_ns);
    rig.settle();
}

fn used_units(rig: &Rig) -> u32 {
    (rig.store.status().used_bytes / UNIT_SIZE as u64) as u32
}

/// Regression: a copy of packed data filled its store, because packing began only after ten minutes.
#[test]
fn a_copy_that_is_larger_than_its_store_fits_and_is_never_far_ahead() {
    for (seed, cached) in [(2, false), (3, false), (4, true)] {
        let mut rig = rig(seed, cached);
        let (count, mut waits) = (rig.store.units.count().next_multiple_of(64), 0);
        for number in 0..count {
            // The copy is far faster than the packer, and no time passes.
            while rig.store.is_packing_behind() {
                rig.end_turn();
                assert!(rig.complete_one() || !rig.store.is_packing_behind(), "the copy waits for ever");
                waits += 1;
            }
            push(&mut rig, number);
            while rig.store.unit_version(GROUP, key(number / 64), (number % 64) as u8) == Version::ZERO {
                rig.end_turn();
                rig.complete_one();
            }
        }
        pass_a_second(&mut rig);
        assert!(
            waits > 0 && !rig.store.is_packing_behind() && used_units(&rig) < count / 2,
            "{}",
            used_units(&rig)
        );
        rig.flush();
        rig = rig.crash(true);
        for block in [0, count / 64 - 1] {
            let content = |page| 1 + 1024 * u64::from(block) + u64::from(page);
            rig.expect(GROUP, key(block), PageRange::new(700, 200), content);
        }
    }
}

#[test]
fn moved_units_and_fragments_are_packed_at_once_and_those_of_clients_are_not() {
    let mut rig = rig(6, false);
    let pages = PageRange::new(0, 128);
    rig.write_through(GROUP, key(0), pages, 1);
    let Record::Entry(moved) = entry(&rig, key(1), pages, Some(data(1, 128)), Default::default()) else {
        unreachable!("it makes an entry")
    };
    let seq = moved.version.seq;
    rig.store.append(Record::Entry(moved.into_copy())).unwrap();
    (16..48).for_each(|unit| rig.store.append(fragment(FRAGMENTS, key(2), unit, 5, true)).unwrap());
    rig.settle();
    rig.store.apply(GROUP, seq);
    pass_a_second(&mut rig);
    let blocks = [(GROUP, key(0)), (GROUP, key(1)), (FRAGMENTS.id(), key(2))];
    assert_eq!(blocks.map(|(group, key)| rig.store.is_packed(group, key)), [false, true, true]);
    assert_eq!(rig.store.unit_version(GROUP, key(1), 7), version(1, seq.0));
    assert_eq!(checked_fragment(&mut rig, key(2), 20), Some(5));
}

#[test]
fn the_backlog_ends_when_its_units_are_deleted_or_their_codec_is() {
    for deletes in [false, true] {
        let mut rig = rig(8, false);
        (0..4).for_each(|number| push(&mut rig, number));
        rig.settle();
        assert_eq!(rig.store.packer.backlog(), 4);
        if deletes {
            rig.write_through(GROUP, key(0), PageRange::new(0, 64), 0);
        } else {
            rig.store.set_policy(key(0).lineage, LineagePolicy::default());
        }
        pass_a_second(&mut rig);
        assert_eq!((rig.store.packer.backlog(), rig.store.is_packed(GROUP, key(0))), (0, false));
    }
}

#[test]
fn the_fill_limit_refuses_new_units_of_a_copy_but_not_those_that_it_has() {
    let (mut rig, limit) = (rig(10, false), CopyReserve::Limit(20));
    let admit =
        |rig: &Rig, number: u32| rig.store.admit_copy(GROUP, key(number / 64), (number % 64) as u8, limit);
    let mut count = 0;
    // The last units are refused only until the earlier ones are packed.
    let mut waits = 0;
    while let admitted @ (Ok(()) | Err(StoreError::JournalFull)) = admit(&rig, count) {
        if admitted.is_ok() {
            push(&mut rig, count);
            count += 1;
            rig.settle();
        } else {
            pass_a_second(&mut rig);
            waits += 1;
        }
    }
    let space = rig.store.space();
    assert!(
        waits > 0 && (190..=200).contains(&(space.used_bytes * 1000 / space.capacity_bytes)),
        "{space:?}"
    );
    assert!(rig.store.admit_copies(CopyReserve::Small).is_ok() && !rig.store.is_full());
    rig.write_through(GROUP, key(0), PageRange::of_unit(0), 7);
    assert_eq!((admit(&rig, 0), admit(&rig, 1)), (Ok(()), Err(StoreError::Full)));
}

/// Regression: repairs took the reserve of a tier, and a store that full did not pack any more.
#[test]
fn a_store_with_only_its_last_reserve_still_packs() {
    let mut rig = rig(12, false);
    rig.store.set_policy(key(0).lineage, LineagePolicy::default());
    for number in 0..rig.store.units.count() - 16 {
        rig.write_through(GROUP, key(number / 64), PageRange::new((number % 64) as u16 * 16, 1), 5);
    }
    rig.idle();
    assert!(rig.store.is_full_for_copies(CopyReserve::Least));
    rig.take_up(Features { compression: Compression::Lz4, ..Features::default() });
    (0..6).for_each(|_| rig.idle());
    assert!(used_units(&rig) < rig.store.units.count() / 4, "{}", used_units(&rig));
}
