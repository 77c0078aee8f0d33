//! Tests of small blocks, whose state is only in the change log.

use xsan_formats::ids::{GroupId, Seq};
use xsan_formats::units::{PAGES_PER_BLOCK, PAGES_PER_UNIT, PageRange};

use super::rig::{Rig, key};
use crate::store::change_log::SMALL_UNITS_MAX;
use crate::store::index::IN_LOG;
use crate::store::{StoreError, StoreView};

const GROUP: GroupId = GroupId(3);
const PAGE: PageRange = PageRange { first: 0, count: 1 };
const LARGE: PageRange = PageRange { first: 0, count: (SMALL_UNITS_MAX as u16 + 1) * PAGES_PER_UNIT as u16 };
const ALL: PageRange = PageRange { first: 0, count: PAGES_PER_BLOCK as u16 };

fn slot(rig: &Rig, block: u32) -> Option<u32> {
    rig.store.index.get(GROUP, key(block)).map(|block| block.slot)
}

/// Snapshots and sparse volumes have many blocks with one unit. Each once took a slot for 64 units,
/// so the store was full when an eighth of its capacity was used.
#[test]
fn blocks_with_one_unit_use_much_of_the_capacity() {
    let mut rig = Rig::with_bytes(2, false, 128 << 20);
    let slots = rig.store.slots.count();
    let mut blocks = 0;
    while rig.store.admit_write(GROUP, key(blocks), PAGE) != Err(StoreError::Full) {
        rig.write_through(GROUP, key(blocks), PAGE, 1 + u64::from(blocks));
        blocks += 1;
        if blocks.is_multiple_of(40) {
            rig.idle();
        }
    }
    assert!(blocks > 2 * slots, "{blocks} blocks with {slots} slots");
    rig.idle();
    for power in [false, true] {
        rig = rig.crash(power);
        for block in 0..blocks {
            rig.expect(GROUP, key(block), PAGE, |_| 1 + u64::from(block));
        }
    }
    // Space for large blocks is still there, and deleted blocks give theirs back.
    for block in 0..blocks {
        rig.write_through(GROUP, key(block), ALL, 0);
    }
    rig.idle();
    assert_eq!((rig.store.index.block_count(), rig.store.index.small_bytes()), (0, 0));
}

#[test]
fn a_block_moves_to_a_slot_when_it_grows_and_never_returns_to_an_older_state() {
    for seed in (2..40).step_by(2) {
        let mut rig = Rig::new(seed, false);
        // Other blocks keep the older states of this one in the log.
        rig.write_through(GROUP, key(9), PAGE, 900);
        rig.write_through(GROUP, key(1), PAGE, 100);
        rig.idle();
        assert_eq!((slot(&rig, 1), slot(&rig, 9)), (Some(IN_LOG), Some(IN_LOG)));
        rig.write_through(GROUP, key(1), LARGE, 200);
        rig.idle();
        assert!(slot(&rig, 1).is_some_and(|slot| slot != IN_LOG));
        rig = rig.crash(seed % 4 == 0);
        rig.expect(GROUP, key(1), LARGE, |page| 200 + u64::from(page));
        rig.write_through(GROUP, key(1), ALL, 0);
        rig.idle();
        // The slot stays in use as long as the log has the older state.
        for block in 20..24 {
            rig.write_through(GROUP, key(block), LARGE, 300);
        }
        rig.idle();
        rig = rig.crash(seed % 4 == 0);
        assert_eq!(slot(&rig, 1), None, "seed {seed}: the deleted block is back");
        rig.write_through(GROUP, key(1), PAGE, 400);
        rig.idle();
        rig = rig.crash(seed % 4 == 2);
        rig.expect(GROUP, key(1), PAGE, |_| 400);
        rig.expect(GROUP, key(9), PAGE, |_| 900);
    }
}

#[test]
fn small_blocks_survive_many_laps_of_the_log() {
    let mut rig = Rig::new(4, false);
    for block in 0..12 {
        rig.write_through(GROUP, key(block), PAGE, 1 + u64::from(block));
    }
    rig.idle();
    let ring_bytes = rig.store.change_log.as_ref().expect("even seeds have a log").ring_bytes();
    let mut content = 1000;
    while rig.store.change_log.as_ref().expect("the log stays").head < 4 * ring_bytes {
        content += 1;
        rig.write_through(GROUP, key(20), PAGE, content);
        rig.idle();
    }
    rig = rig.crash(true);
    rig.expect(GROUP, key(20), PAGE, |_| content);
    for block in 0..12 {
        rig.expect(GROUP, key(block), PAGE, |_| 1 + u64::from(block));
    }
    assert_eq!(rig.store.blocks_after(GROUP, None, 100).len(), 13);
}

/// A store in which block 9 keeps all later states in the log.
fn with_long_log() -> Rig {
    let mut rig = Rig::with_bytes(2, false, 128 << 20);
    rig.write_through(GROUP, key(9), PAGE, 900);
    rig.idle();
    rig
}

/// Destages after each write to block 1.
fn with_history(rig: &mut Rig, writes: &[(PageRange, u64)]) {
    for (pages, content) in writes {
        rig.write_through(GROUP, key(1), *pages, *content);
        rig.idle();
    }
}

/// Recovery knew only one deletion of a block. With the older one, the block came back with its old data.
#[test]
fn a_block_that_was_deleted_twice_stays_deleted() {
    let mut rig = with_long_log();
    rig.write_through(GROUP, key(2), LARGE, 200);
    rig.idle();
    with_history(&mut rig, &[(LARGE, 100), (ALL, 0)]);
    // The second deletion gets a lower slot than the first.
    rig.write_through(GROUP, key(2), ALL, 0);
    rig.idle();
    with_history(&mut rig, &[(PAGE, 300), (LARGE, 400), (ALL, 0)]);
    for power in [false, true] {
        rig = rig.crash(power);
        assert_eq!(slot(&rig, 1), None, "the deleted block is back");
        assert!(!rig.recovered.damaged);
    }
}

/// Recovery reserved the slot for the deletion, and took the change of its next block for damage.
#[test]
fn the_slot_of_a_deleted_block_serves_another_one() {
    let histories = [
        &[(PAGE, 100), (ALL, 0), (LARGE, 200), (ALL, 0)][..],
        &[(PAGE, 100), (LARGE, 200), (ALL, 0), (LARGE, 300), (ALL, 0)],
    ];
    for history in histories {
        let mut rig = with_long_log();
        with_history(&mut rig, history);
        for block in 20..23 {
            rig.write_through(GROUP, key(block), LARGE, 500);
            rig.idle();
            rig = rig.crash(true);
            assert_eq!(slot(&rig, 1), None, "the deleted block is back");
            assert!(!rig.recovered.damaged);
            rig.expect(GROUP, key(block), LARGE, |page| 500 + u64::from(page));
        }
    }
}

/// Few blocks are written, grow and are deleted again and again, so that they take each other's slots.
#[test]
fn blocks_that_come_and_go_at_random_have_their_last_content_after_each_crash() {
    const BLOCKS: usize = 5;
    for seed in (2..26).step_by(2) {
        let mut rig = Rig::with_bytes(seed, false, 128 << 20);
        // The content of each page. 0: zeroes.
        let mut model = [[0; LARGE.count as usize]; BLOCKS];
        for step in 1..=120 {
            let block = rig.random.below(BLOCKS as u64) as usize;
            let (pages, content) =
                [(PAGE, 1000 * step), (LARGE, 1000 * step), (ALL, 0)][rig.random.below(3) as usize];
            rig.write_through(GROUP, key(block as u32), pages, content);
            for (page, expected) in (0..pages.count).zip(&mut model[block]) {
                *expected = if content == 0 { 0 } else { content + u64::from(page) };
            }
            if rig.random.chance(70) {
                rig.idle();
            }
            if rig.random.chance(15) {
                rig.flush();
                rig = rig.crash(true);
                assert!(!rig.recovered.damaged, "seed {seed}, step {step}");
                rig.store.apply(GROUP, Seq(u64::MAX));
                for (block, pages) in (0..).zip(&model) {
                    rig.expect(GROUP, key(block), LARGE, |page| pages[usize::from(page)]);
                }
            }
        }
    }
}

#[test]
fn a_store_comes_to_rest_when_each_page_of_its_log_holds_one_small_block() {
    let mut rig = Rig::new(1, false);
    for block in 0..200 {
        rig.write_through(GROUP, key(block), PAGE, 1);
        let before = rig.operations;
        rig.now_ns += 20_000_000_000;
        rig.store.tick(rig.now_ns);
        rig.end_turn();
        while rig.complete_one() {
            assert!(rig.operations < before + 100, "destage does not end after block {block}");
            rig.end_turn();
        }
    }
}
