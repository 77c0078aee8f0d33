//! Stubs and fragments in a store: their versions, their space, and their memory.

use xsan_formats::cold::{ErasureCode, FragmentGroup, Stub};
use xsan_formats::ids::{BlockKey, GroupId, Seq, Version};
use xsan_formats::units::{PAGE_SIZE, PageRange, UNIT_SIZE};

use super::rig::{Features, Rig, data, has_content, key, pool, version};
use crate::store::{Entry, PageData, Record, StoreError, StoreEvent, StoreView};

pub const GROUP: GroupId = GroupId(0x1_0001);
pub const FRAGMENTS: FragmentGroup = FragmentGroup::new(GROUP, ErasureCode { data: 4, parity: 2 }, 5);

fn rig() -> Rig {
    Rig::new(1, false).with(Features { has_codes: true, ..Features::default() })
}

/// The content number of the first page of a fragment.
fn content(unit: u8, seq: u64) -> u64 {
    seq * 10_000 + u64::from(unit) * 16
}

/// The record that stores a fragment, or drops it.
pub fn fragment(fragments: FragmentGroup, key: BlockKey, unit: u8, seq: u64, is_put: bool) -> Record {
    let (group, version) = (fragments.id(), version(1, seq));
    let data = is_put.then(|| data(content(unit, seq), fragments.pages.into()));
    Record::Push { token: 0, group, key, unit, version, as_of: Seq(0), data, lost: 0, stub_checksum: 0 }
}

/// The seq of a unit's fragment, after a check of its bytes.
pub fn checked_fragment(rig: &mut Rig, key: BlockKey, unit: u8) -> Option<u64> {
    let (version, pages) = rig.store.fragment(FRAGMENTS.id(), key, unit)?;
    rig.expect(FRAGMENTS.id(), key, pages, |page| {
        content(unit, version.seq.0) + u64::from(page - pages.first)
    });
    Some(version.seq.0)
}

pub fn entry(
    rig: &Rig,
    key: BlockKey,
    pages: PageRange,
    data: Option<PageData>,
    previous: (Version, Version),
) -> Record {
    let (acked, (previous_first, previous_last)) = (rig.store.tail(GROUP).last.seq, previous);
    Record::Entry(Entry {
        group: GROUP,
        version: version(1, acked.0 + 1),
        acked,
        key,
        pages,
        data,
        previous_first,
        previous_last,
    })
}

fn apply(rig: &mut Rig, record: Record) {
    rig.store.append(record).unwrap();
    rig.settle();
    rig.store.apply(GROUP, rig.store.tail(GROUP).last.seq);
}

fn cool(rig: &mut Rig, unit: u8) -> Stub {
    let stub = Stub { version: rig.store.unit_version(GROUP, key(1), unit).with_tag(u16::MAX), checksum: 77 };
    apply(rig, entry(rig, key(1), PageRange::of_unit(unit), None, stub.to_previous()));
    stub
}

fn used_units(rig: &mut Rig) -> u64 {
    rig.idle();
    rig.store.status().used_bytes / UNIT_SIZE as u64
}

#[test]
fn a_stub_frees_its_unit_and_a_trim_of_it_needs_no_data() {
    let mut rig = rig();
    rig.write_through(GROUP, key(1), PageRange::new(0, 32), 1000);
    let stub = cool(&mut rig, 1);
    let trim = entry(&rig, key(1), PageRange::new(16, 4), None, (stub.version, Version::ZERO));
    apply(&mut rig, trim);
    assert_eq!(used_units(&mut rig), 1);
    rig = rig.crash(true);
    rig.expect(GROUP, key(1), PageRange::new(16, 4), |_| 0);
    rig.store.read(9, None, GROUP, key(1), PageRange::new(15, 8), pool().alloc(8 * PAGE_SIZE).unwrap());
    rig.settle();
    let Some(StoreEvent::ReadCold { result: Ok(read), stubs, .. }) = rig.events.pop() else {
        panic!("no stub is reported")
    };
    let trimmed = Stub { version: stub.version.with_tag(0xfff0), ..stub };
    assert!(*stubs == [(1, trimmed)] && has_content(&read.buffer[..PAGE_SIZE], 1015));
    let rest = entry(&rig, key(1), PageRange::new(20, 12), None, (trimmed.version, Version::ZERO));
    apply(&mut rig, rest);
    assert_eq!(rig.store.unit_version(GROUP, key(1), 1), version(1, 4), "a whiteout is left");
}

#[test]
fn late_and_repeated_records_keep_the_newest_fragment() {
    let mut rig = rig();
    for (seq, is_put, expected) in [
        (5, true, Some(5)),
        (4, true, Some(5)),
        (5, true, Some(5)),
        (6, true, Some(6)),
        (5, false, Some(6)),
        (7, false, Some(6)),
        (6, false, None),
    ] {
        apply(&mut rig, fragment(FRAGMENTS, key(1), 9, seq, is_put));
        assert_eq!(checked_fragment(&mut rig, key(1), 9), expected);
    }
    assert_eq!((used_units(&mut rig), rig.store.status().blocks), (0, 0));
}

#[test]
fn scattered_fragments_share_units() {
    let mut rig = rig();
    (0..64).step_by(8).for_each(|unit| apply(&mut rig, fragment(FRAGMENTS, key(1), unit, 1, true)));
    assert_eq!(used_units(&mut rig), 2);
    rig = rig.crash(true);
    assert!(rig.recovered.groups.is_empty());
    assert!((0..64).all(|unit| checked_fragment(&mut rig, key(1), unit) == (unit % 8 == 0).then_some(1)));
}

/// Release 0.2.0 would read a stub as zeroes.
#[test]
fn format_2_takes_no_cold_data() {
    let mut rig = Rig::new(1, false);
    let stub = Stub { version: version(1, 1).with_tag(1), checksum: 0 };
    for record in [
        entry(&rig, key(1), PageRange::of_unit(0), None, stub.to_previous()),
        fragment(FRAGMENTS, key(1), 0, 1, true),
    ] {
        assert_eq!(rig.store.append(record).unwrap_err().error, StoreError::JournalFull);
    }
}

#[test]
fn cold_data_needs_at_most_half_more_memory_than_three_replicas() {
    let memory = |rig: &mut Rig, group| {
        rig.idle();
        let block = rig.store.index.get(group, key(1)).unwrap();
        block.memory_bytes()
            + (0..64).filter_map(|unit| block.checksums(unit)).map(size_of_val).sum::<usize>()
    };
    let mut rig = rig();
    (0..4).for_each(|part| _ = rig.write_through(GROUP, key(1), PageRange::new(part * 256, 256), 1000));
    let replicas = 3 * memory(&mut rig, GROUP);
    (0..64).for_each(|unit| _ = cool(&mut rig, unit));
    for code in [ErasureCode { data: 2, parity: 1 }, ErasureCode { data: 4, parity: 2 }] {
        let fragments = FragmentGroup::new(GROUP, code, 0);
        (0..64).for_each(|unit| apply(&mut rig, fragment(fragments, key(1), unit, 1, true)));
        let cold = 3 * memory(&mut rig, GROUP) + usize::from(code.width()) * memory(&mut rig, fragments.id());
        println!("{code}: {cold} bytes for a block, three replicas: {replicas}");
        assert!(2 * cold <= 3 * replicas);
    }
}

/// Regression: the fragments of sparse blocks took all slots, so writes failed and no move ended.
#[test]
fn fragments_of_sparse_blocks_leave_slots_for_writes() {
    let mut rig =
        Rig::with_bytes(1, false, 128 << 20).with(Features { has_codes: true, ..Features::default() });
    let mut blocks = 0;
    while !rig.store.lacks_spare_slot(FRAGMENTS.id(), key(blocks), 90) {
        rig.store.append(fragment(FRAGMENTS, key(blocks), 0, 1, true)).unwrap();
        rig.idle();
        blocks += 1;
    }
    assert!(blocks > rig.store.slots.count() / 2, "{blocks} blocks");
    assert!(!rig.store.lacks_spare_slot(FRAGMENTS.id(), key(0), 90), "this block has its slot");
    assert_eq!(rig.store.admit_write(GROUP, key(0), PageRange::new(0, 1024)), Ok(()));
}
