//! Tests of data that is written to capacity units at once.

use xsan_formats::ids::{GroupId, Seq, Version};
use xsan_formats::units::{PAGES_PER_UNIT, PageRange, UNIT_SIZE};

use super::rig::{Rig, key, version};
use crate::io::Device;
use crate::store::index::{Change, Index, Place};
use crate::store::{Record, StoreView};

const GROUP: GroupId = GroupId(3);
const UNIT: u64 = UNIT_SIZE as u64;

/// A rig whose store places whole units: its checkpoint names a change log.
fn rig() -> Rig {
    let mut rig = Rig::new(4, false);
    assert!(!rig.store.placing.is_allowed(), "the checkpoint of the new store has no change log yet");
    rig.write_through(GROUP, key(0), PageRange::new(1, 1), 5);
    rig.idle();
    assert!(rig.store.placing.is_allowed());
    rig
}

fn units_taken(rig: &Rig) -> u32 {
    rig.store.units.count() - rig.store.units.free()
}

/// An older release that could read one checkpoint would take placed data for the torn end of the journal.
#[test]
fn data_is_placed_only_when_no_older_release_can_open_the_store() {
    let mut rig = Rig::new(4, false);
    rig.write_through(GROUP, key(0), PageRange::new(1, 1), 5);
    rig.now_ns += 20_000_000_000;
    rig.store.tick(rig.now_ns);
    let mut steps_with_one = 0;
    while !rig.store.placing.is_allowed() {
        rig.end_turn();
        assert!(rig.complete_one());
        steps_with_one += u32::from(rig.store.placing.logged_checkpoints() == 1);
    }
    assert!(steps_with_one > 0);
    let mut page = [0; 4096];
    for number in 0..2 {
        rig.capacity.read_at(rig.store.layout.checkpoint_offset(number), &mut page).unwrap();
        assert_eq!(page[12], 2, "the version that older releases refuse");
    }
    assert!(rig.crash(true).store.placing.is_allowed());
}

/// Resync copies only units whose versions differ, so a lost unit must not keep its version.
///
/// Seed 6497 lost the end of a change log, so an outdated record had the capacity unit. It then stayed taken without an owner.
#[test]
fn a_unit_whose_place_was_taken_is_copied_again() {
    let mut index = Index::default();
    index.begin_replay();
    let checksums = [7; PAGES_PER_UNIT];
    index.apply(&Change {
        position: 4096,
        push: false,
        group: GROUP,
        key: key(1),
        pages: PageRange::of_unit(2),
        version: version(1, 1),
        previous_first: Version::ZERO,
        previous_last: Version::ZERO,
        data: Some((0, &checksums)),
        units: &[5],
    });
    assert_eq!(index.versions(GROUP, key(1))[2], version(1, 1));
    assert!(index.end_replay(0, |unit| unit != 5));
    assert_eq!(index.versions(GROUP, key(1))[2], Version::UNKNOWN);
    index.places(GROUP, key(1), PageRange::of_unit(2), |_, place| assert_eq!(place, Place::Zero));
    assert_eq!((Vec::from_iter(index.capacity_units()), index.replaced_count()), (vec![5], 1));
}

#[test]
fn unreadable_placed_data_at_the_end_is_reported() {
    let mut rig = rig();
    rig.write_through(GROUP, key(1), PageRange::of_unit(0), 100);
    let place = rig.store.locate(GROUP, key(1))[0].device_offset;
    rig.capacity.make_unreadable(place.expect("the unit has data"));
    let rig = rig.crash(false);
    assert!(rig.recovered.lost_end && !rig.recovered.damaged);
}

#[test]
fn whole_units_are_written_once() {
    let mut rig = rig();
    let before = rig.store.status().counters;
    let pages = PageRange::new(32, 128);
    rig.write_through(GROUP, key(1), pages, 100);
    let counters = rig.store.status().counters;
    assert_eq!(counters.written_capacity_bytes - before.written_capacity_bytes, 8 * UNIT);
    assert_eq!(counters.written_journal_bytes - before.written_journal_bytes, 4096);
    rig.expect(GROUP, key(1), pages, |page| 68 + u64::from(page));
    rig.idle();
    let after = rig.store.status().counters;
    assert_eq!(after.written_capacity_bytes, counters.written_capacity_bytes, "nothing is copied");
    let mut rig = rig.crash(true);
    rig.expect(GROUP, key(1), pages, |page| 68 + u64::from(page));
}

#[test]
fn parts_of_units_go_through_the_journal() {
    let mut rig = rig();
    let before = rig.store.status().counters;
    rig.write_through(GROUP, key(1), PageRange::new(15, 17), 100);
    rig.write_through(GROUP, key(1), PageRange::new(16, 15), 200);
    assert_eq!(rig.store.status().counters.written_capacity_bytes, before.written_capacity_bytes);
}

#[test]
fn replaced_units_are_free_after_the_next_destage() {
    let mut rig = rig();
    let taken = units_taken(&rig);
    for round in 0..5 {
        rig.write_through(GROUP, key(1), PageRange::new(0, 64), 1000 * (round + 1));
    }
    assert_eq!(units_taken(&rig), taken + 5 * 4);
    assert_eq!(rig.store.status().used_bytes, u64::from(taken + 4) * UNIT, "replaced units do not count");
    // A small write changes a placed unit in place.
    rig.write_through(GROUP, key(1), PageRange::new(17, 1), 7);
    rig.idle();
    assert_eq!(units_taken(&rig), taken + 4);
    let mut rig = rig.crash(true);
    rig.expect(
        GROUP,
        key(1),
        PageRange::new(0, 64),
        |page| if page == 17 { 7 } else { 5000 + u64::from(page) },
    );
    // Trimmed units are free too.
    rig.write_through(GROUP, key(1), PageRange::new(0, 64), 0);
    rig.idle();
    assert_eq!(units_taken(&rig), taken);
}

#[test]
fn units_of_dropped_entries_are_free_after_a_checkpoint() {
    let mut rig = rig();
    let taken = units_taken(&rig);
    rig.write(GROUP, key(1), PageRange::new(0, 64), 100);
    rig.settle();
    assert_eq!(units_taken(&rig), taken + 4);
    rig.store.append(Record::Reset { group: GROUP, last: version(2, 1) }).unwrap();
    rig.settle();
    assert_eq!(units_taken(&rig), taken + 4, "the journal still names the units");
    assert!(rig.store.needs_ticks());
    rig.idle();
    assert_eq!(units_taken(&rig), taken);
    assert!(!rig.store.needs_ticks(), "nothing is left to do");
}

#[test]
fn units_of_withdrawn_records_are_free_at_once() {
    let mut rig = rig();
    let taken = units_taken(&rig);
    rig.write(GROUP, key(1), PageRange::new(0, 64), 100);
    assert_eq!(units_taken(&rig), taken + 4);
    rig.store.withdraw(GROUP);
    assert_eq!(units_taken(&rig), taken);
}

#[test]
fn a_pending_entry_keeps_its_units_over_a_restart() {
    let mut rig = rig();
    let pages = PageRange::new(16, 32);
    rig.write(GROUP, key(1), pages, 100);
    rig.settle();
    rig.flush();
    let mut rig = rig.crash(true);
    assert_eq!(rig.recovered.groups[0].pending.len(), 1);
    assert!(rig.recovered.groups[0].pending[0].data.is_some(), "replication needs the data");
    rig.store.apply(GROUP, Seq(2));
    rig.expect(GROUP, key(1), pages, |page| 84 + u64::from(page));
    rig.idle();
    rig.expect(GROUP, key(1), pages, |page| 84 + u64::from(page));
}

/// Overwriting a nearly full store must not fail, although placed data needs new units first.
#[test]
fn a_nearly_full_store_takes_overwrites() {
    let mut rig = rig();
    let mut blocks = 0;
    while rig.store.admit_write(GROUP, key(blocks + 1), PageRange::new(0, 256)).is_ok() {
        blocks += 1;
        rig.write_through(GROUP, key(blocks), PageRange::new(0, 256), 1000 * u64::from(blocks));
        rig.idle();
    }
    assert!(blocks > 20);
    for round in 1..4 {
        for index in 1..=blocks {
            let pages = PageRange::new(0, 256);
            assert_eq!(rig.store.admit_write(GROUP, key(index), pages), Ok(()));
            rig.write_through(GROUP, key(index), pages, 1000 * u64::from(index) + round);
            rig.idle();
        }
    }
    for index in 1..=blocks {
        let first = 1000 * u64::from(index) + 3;
        rig.expect(GROUP, key(index), PageRange::new(0, 256), |page| first + u64::from(page));
    }
}
