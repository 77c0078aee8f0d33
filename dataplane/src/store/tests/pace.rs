//! The pace of destage under writes that never pause.

use xsan_formats::ids::GroupId;
use xsan_formats::units::{PAGE_SIZE, PageRange};

use super::rig::{Features, Rig, key};

const GROUP: GroupId = GroupId(1);
const BLOCKS: u32 = 16;
const PAGES: u16 = 256;
const CYCLE_PAGES: u64 = 128;

/// A store with a change log and payloads in memory, whose blocks have slots.
fn filled(features: Features) -> Rig {
    let mut rig = Rig::with_journal(2, 64 << 20).with(features);
    rig.store.options.cycle_pages = CYCLE_PAGES;
    for block in 0..BLOCKS {
        rig.write_through(GROUP, key(block), PageRange::new(0, PAGES), 1);
    }
    rig.idle();
    rig
}

/// Writes one page each 100 µs, and no page twice. Returns the most pages that were copied after one of them.
fn write_steadily(rig: &mut Rig, count: u32) -> u64 {
    let mut most = 0;
    for number in 0..count {
        let before = rig.store.counters.written_capacity_bytes;
        let page = PageRange::new((number / BLOCKS) as u16, 1);
        rig.now_ns += 100_000;
        rig.store.tick(rig.now_ns);
        rig.write_through(GROUP, key(number % BLOCKS), page, u64::from(number) + 1000);
        most = most.max((rig.store.counters.written_capacity_bytes - before) / PAGE_SIZE as u64);
    }
    most
}

#[test]
fn on_flash_destage_keeps_up_in_small_steps() {
    let mut rig = filled(Features::default());
    let before = rig.store.counters;
    assert!(write_steadily(&mut rig, 2048) <= 32, "copies are spread between the writes");
    assert!(rig.store.index.journalled_pages() <= 2 * CYCLE_PAGES, "the journal stays short");
    let after = rig.store.counters;
    assert_eq!(after.destaged_from_journal, before.destaged_from_journal, "no page is read back");
    let cycles = after.destage_cycles - before.destage_cycles;
    assert!(after.written_record_bytes - before.written_record_bytes <= cycles * 2 * PAGE_SIZE as u64);
    rig.flush();
    let mut rig = rig.crash(true);
    for block in 0..BLOCKS {
        let written = |page: u16| 1000 + u64::from(u32::from(page) * BLOCKS + block);
        let content = |page: u16| if page < 128 { written(page) } else { 1 + u64::from(page) };
        rig.expect(GROUP, key(block), PageRange::new(0, PAGES), content);
    }
}

#[test]
fn a_hard_disk_collects_pages_until_half_of_the_journal_is_taken() {
    let mut rig = filled(Features { is_rotational: true, ..Features::default() });
    assert_eq!(write_steadily(&mut rig, 2048), 0);
}

#[test]
fn large_writes_are_flushed_before_a_flush_takes_long() {
    let mut rig = filled(Features::default());
    rig.store.operations = Default::default();
    let before = rig.store.counters;
    for block in 0..8 {
        rig.write_through(GROUP, key(block), PageRange::new(0, PAGES), 2);
    }
    assert_eq!(rig.store.counters.destage_cycles, before.destage_cycles);
    assert!(rig.store.counters.flushes > before.flushes);
}
