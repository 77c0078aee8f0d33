//! Tests of single functions of the store.

use xsan_formats::ids::{GroupId, Seq, Version};
use xsan_formats::units::{PAGES_PER_BLOCK, PageRange};

use super::rig::{Rig, data, key, pool, version};
use crate::io::Device;
use crate::store::{Content, CopyReserve, Entry, Foreign, Record, Store, StoreError, StoreEvent, StoreView};
use crate::testing::SimDevice;

const GROUP: GroupId = GroupId(3);

fn durable(rig: &Rig) -> Option<Seq> {
    let seqs = rig.events.iter().filter_map(|event| match event {
        StoreEvent::Durable { group: GROUP, seq } => Some(*seq),
        _ => None,
    });
    seqs.max()
}

#[test]
fn a_write_is_durable_then_applied_then_destaged() {
    let mut rig = Rig::new(1, false);
    let pages = PageRange::new(3, 20);
    let written = rig.write(GROUP, key(1), pages, 100);
    rig.settle();
    assert_eq!(durable(&rig), Some(Seq(1)));
    // An unacknowledged entry is not readable.
    rig.expect(GROUP, key(1), pages, |_| 0);
    rig.store.apply(GROUP, Seq(1));
    rig.expect(GROUP, key(1), pages, |page| 97 + u64::from(page));
    assert_eq!(rig.store.locate(GROUP, key(1))[0].device_offset, None);
    assert!(rig.store.needs_ticks(), "destage waits until clients pause");
    assert_eq!(rig.store.unit_version(GROUP, key(1), 0), written);
    rig.idle();
    let units = rig.store.locate(GROUP, key(1));
    assert_eq!(units.len(), 2);
    assert!(units.iter().all(|unit| unit.journalled_pages == 0 && unit.device_offset.is_some()));
    rig.expect(GROUP, key(1), PageRange::new(0, 32), |page| {
        if pages.contains(page) { 97 + u64::from(page) } else { 0 }
    });
    assert_eq!(rig.store.status().journal_used_bytes, 0);
    assert_eq!(rig.store.status().used_bytes, 2 * 65536);
    assert!(!rig.store.needs_ticks(), "nothing is left to do");
}

#[test]
fn many_records_of_a_turn_make_one_device_write() {
    let mut rig = Rig::new(1, false);
    for index in 0..20 {
        rig.write(GROUP, key(index), PageRange::new(0, 1), 1 + u64::from(index));
    }
    let mut actions = Vec::new();
    rig.store.end_turn(&mut actions);
    assert_eq!(actions.len(), 1);
    assert_eq!(rig.store.status().counters.written_journal_bytes, 21 * 4096);
}

#[test]
fn withdraw_removes_records_that_are_in_no_batch() {
    let mut rig = Rig::new(4, false);
    let pages = PageRange::new(0, 16);
    let first = rig.write(GROUP, key(1), pages, 100);
    rig.end_turn();
    let holds = |rig: &Rig| {
        let reservations = &rig.store.reservations;
        let reservations = (reservations.units(), reservations.blocks(), reservations.journal_pages());
        (reservations, rig.store.status().journal_used_bytes)
    };
    let before = holds(&rig);
    rig.write(GROUP, key(2), pages, 200);
    let (group, unit) = (GROUP, 0);
    let push = Record::Push {
        token: 77,
        group,
        key: key(3),
        unit,
        version: version(1, 2),
        as_of: Seq(2),
        data: Some(data(300, 16)),
        lost: 0,
        stub_checksum: 0,
    };
    rig.store.append(push).unwrap();
    assert_ne!(holds(&rig), before);
    let left = rig.store.withdraw(GROUP);
    assert_eq!(holds(&rig), before);
    rig.write(GROUP, key(2), pages, 200);
    rig.write(GroupId(4), key(1), pages, 400);
    assert_eq!(rig.store.withdraw(GROUP).last, first);
    assert_eq!((left.last, left.pushes), (first, vec![77]));
    // New entries follow the remaining one, also after a crash. The other group keeps its entry.
    let second = rig.write(GROUP, key(1), PageRange::new(3, 1), 500);
    assert_eq!(second.seq, Seq(2));
    rig.settle();
    assert_eq!(durable(&rig), Some(Seq(2)));
    let mut rig = rig.crash(false);
    let last = |id: GroupId| {
        rig.recovered.groups.iter().find(|group| group.group == id).map(|group| group.tail.last)
    };
    assert_eq!((last(GROUP), last(GroupId(4)).map(|last| last.seq)), (Some(second), Some(Seq(1))));
    rig.store.apply(GROUP, Seq(2));
    rig.expect(GROUP, key(1), pages, |page| if page == 3 { 500 } else { 100 + u64::from(page) });
    rig.expect(GROUP, key(2), pages, |_| 0);
    rig.expect(GROUP, key(3), pages, |_| 0);
    // A withdrawal without queued records changes nothing.
    assert_eq!(rig.store.withdraw(GROUP).last, second);
}

#[test]
fn a_long_queue_is_split_into_batches_that_recovery_can_read() {
    for pages in [1, 4, 16, 256] {
        let mut rig = Rig::with_journal(5, 64 << 20);
        let count = 3000 / u32::from(pages);
        for number in 0..count {
            rig.write(GROUP, key(number % 8), PageRange::new(0, pages), 1 + u64::from(number) * 300);
        }
        rig.settle();
        rig.flush();
        rig = rig.crash(true);
        assert!(!rig.recovered.damaged, "{pages} pages each");
        assert_eq!(rig.store.tail(GROUP).last.seq, Seq(u64::from(count)));
    }
}

/// Trimmed space must become free although other clients write a little all the time.
///
/// Destage once waited until half of the journal was taken, so the space stayed in use for minutes.
#[test]
fn trimmed_space_is_free_soon_while_others_write() {
    let mut rig = Rig::new(3, false);
    let half = PageRange::new(0, 512);
    let mut count = 0;
    while rig.store.status().used_bytes < rig.store.status().capacity_bytes * 6 / 10 {
        for pages in [PageRange::new(0, 256), PageRange::new(256, 256)] {
            rig.write_through(GROUP, key(count), pages, 1 + u64::from(count));
        }
        count += 1;
        rig.idle();
    }
    let full = rig.store.space();
    assert_eq!(full.replicas, [(GROUP, u64::from(count) * half.bytes() as u64)]);
    (0..count / 2).for_each(|block| {
        rig.write_through(GROUP, key(block), half, 0);
    });
    for page in 0..60 {
        rig.now_ns += 20_000_000;
        rig.store.tick(rig.now_ns);
        rig.write_through(GROUP, key(count), PageRange::new(page, 1), 7);
        rig.settle();
    }
    let left = rig.store.space();
    assert!(rig.store.status().journal_used_bytes > 0, "the writes are still in the journal");
    assert!(left.used_bytes <= full.used_bytes * 6 / 10, "{left:?}");
    assert_eq!(left.used_bytes, left.replicas[0].1);
}

#[test]
fn zeroing_whole_units_frees_their_capacity() {
    let mut rig = Rig::new(2, false);
    let whole = PageRange::new(0, 64);
    rig.write_through(GROUP, key(1), whole, 50);
    rig.idle();
    assert_eq!(rig.store.status().used_bytes, 4 * 65536);
    rig.write_through(GROUP, key(1), PageRange::new(16, 40), 0);
    rig.expect(GROUP, key(1), whole, |page| if (16..56).contains(&page) { 0 } else { 50 + u64::from(page) });
    rig.idle();
    assert_eq!(rig.store.status().used_bytes, 2 * 65536);
    assert_eq!(rig.store.unit_version(GROUP, key(1), 1), Version::ZERO);
    // The partial write named a wrong previous version.
    assert_eq!(rig.store.unit_version(GROUP, key(1), 3), Version::UNKNOWN);
    // If a unit is zeroed in pieces, its version stays but its capacity is freed. This survives a restart.
    rig.write_through(GROUP, key(1), PageRange::new(56, 4), 0);
    rig.idle();
    assert_eq!(rig.store.status().used_bytes, 2 * 65536);
    rig.write_through(GROUP, key(1), PageRange::new(60, 4), 0);
    rig.idle();
    assert_eq!(rig.store.status().used_bytes, 65536);
    rig = rig.crash(true);
    assert_eq!(rig.store.status().used_bytes, 65536);
    rig.expect(GROUP, key(1), whole, |page| if page >= 16 { 0 } else { 50 + u64::from(page) });
    rig.write_through(GROUP, key(1), PageRange::new(60, 4), 50 + 60);
    rig.idle();
    assert_eq!(rig.store.status().used_bytes, 2 * 65536);
    rig.expect(GROUP, key(1), whole, |page| if (16..60).contains(&page) { 0 } else { 50 + u64::from(page) });
    rig.write_through(GROUP, key(1), PageRange::new(0, PAGES_PER_BLOCK as u16), 0);
    rig.idle();
    let status = rig.store.status();
    assert_eq!((status.used_bytes, status.blocks), (0, 0));
    assert!(rig.store.blocks_after(GROUP, None, 10).is_empty());
    // Zeroing an unused block needs no capacity and no block record.
    rig.write_through(GROUP, key(2), PageRange::new(3, 2), 0);
    assert_eq!(rig.store.status().blocks, 0);
}

#[test]
fn a_partial_write_needs_the_right_previous_version() {
    let mut rig = Rig::new(3, false);
    let first = rig.write_through(GROUP, key(1), PageRange::of_unit(0), 10);
    let append = |rig: &mut Rig, previous: Version| {
        let seq = rig.store.tail(GROUP).last.seq.next();
        let entry = Entry {
            group: GROUP,
            version: Version { seq, ..first },
            acked: Seq(0),
            key: key(1),
            pages: PageRange::new(4, 2),
            data: Some(data(900, 2)),
            previous_first: previous,
            previous_last: Version::ZERO,
        };
        rig.store.append(Record::Entry(entry)).unwrap();
        rig.settle();
        rig.store.apply(GROUP, seq);
        rig.store.unit_version(GROUP, key(1), 0)
    };
    assert_eq!(append(&mut rig, first), version(1, 2));
    assert_eq!(append(&mut rig, first), Version::UNKNOWN);
    // An unknown version never matches, not even another unknown version.
    assert_eq!(append(&mut rig, Version::UNKNOWN), Version::UNKNOWN);
    // A push gives the unit a known version again.
    let pushed = version(1, 2);
    let push = Record::Push {
        token: 9,
        group: GROUP,
        key: key(1),
        unit: 0,
        version: pushed,
        as_of: Seq(4),
        data: Some(data(5000, 16)),
        lost: 0,
        stub_checksum: 0,
    };
    rig.store.append(push).unwrap();
    rig.settle();
    assert!(rig.events.iter().any(|event| matches!(event, StoreEvent::Pushed { token: 9 })));
    assert_eq!(rig.store.unit_version(GROUP, key(1), 0), pushed);
    rig.expect(GROUP, key(1), PageRange::of_unit(0), |page| 5000 + u64::from(page));
}

/// The journal must keep an old entry that is applied after a later push to the same block.
///
/// A push is applied at once, but the older entry only when it is acknowledged.
/// The journal once freed everything before the push, including the data of this entry.
#[test]
fn the_journal_keeps_an_entry_that_is_applied_after_a_later_push() {
    for opened_twice in [false, true] {
        let mut rig = Rig::new(11, false);
        let pages = PageRange::new(0, 4);
        // In the first case, a destage cycle is in progress when the entry is applied.
        rig.write_through(GROUP, key(2), pages, 700);
        if !opened_twice {
            rig.now_ns += 20_000_000_000;
            rig.store.tick(rig.now_ns);
            rig.end_turn();
        }
        let entry = rig.write(GROUP, key(1), pages, 100);
        let settle = |rig: &mut Rig, durable: &dyn Fn(&Rig) -> bool| {
            while !durable(rig) {
                rig.end_turn();
                assert!(rig.complete_one());
            }
        };
        settle(&mut rig, &|rig| rig.store.tail(GROUP).last == entry && durable(rig) == Some(entry.seq));
        let token = rig.token();
        let (unit, as_of) = (5, rig.store.tail(GROUP).acked);
        let push = Record::Push {
            token,
            group: GROUP,
            key: key(1),
            unit,
            version: version(9, 9),
            as_of,
            data: Some(data(900, 16)),
            lost: 0,
            stub_checksum: 0,
        };
        rig.store.append(push).unwrap();
        settle(&mut rig, &|rig| {
            rig.events
                .iter()
                .any(|event| matches!(event, StoreEvent::Pushed { token: done, .. } if *done == token))
        });
        rig.store.apply(GROUP, entry.seq);
        // The next entry records that the old one is acknowledged.
        let last = rig.write(GROUP, key(3), pages, 300);
        rig.settle();
        rig.flush();
        rig = rig.crash(true);
        assert_eq!(rig.store.tail(GROUP).last, last);
        if opened_twice {
            rig = rig.crash(true);
        }
        rig.store.apply(GROUP, Seq(u64::MAX));
        assert!(!rig.recovered.damaged);
        rig.expect(GROUP, key(1), pages, |page| 100 + u64::from(page));
        rig.expect(GROUP, key(1), PageRange::of_unit(unit), |page| 900 + u64::from(page % 16));
    }
}

/// Acknowledgements must not cover entries that never arrived.
///
/// A resent entry names the newest acknowledged seq, which may be later than the entry itself.
/// The later entries never arrived, and the store was reopened.
/// New entries with their seqs were then applied before they were acknowledged.
#[test]
fn acknowledgements_do_not_cover_entries_that_never_arrived() {
    let mut rig = Rig::new(24, false);
    let page = PageRange::new(0, 1);
    let entry = |seq, acked, content| {
        let (previous_first, previous_last) = (Version::ZERO, Version::ZERO);
        let (version, data) = (version(1, seq), Some(data(content, 1)));
        let (key, acked) = (key(1), Seq(acked));
        Record::Entry(Entry {
            group: GROUP,
            version,
            acked,
            key,
            pages: page,
            data,
            previous_first,
            previous_last,
        })
    };
    rig.store.append(entry(1, 0, 10)).unwrap();
    rig.store.append(entry(2, 4, 20)).unwrap();
    rig.settle();
    let mut rig = rig.crash(false);
    assert_eq!(rig.recovered.groups[0].tail.acked, Seq(2));
    rig.store.append(entry(3, 2, 30)).unwrap();
    rig.settle();
    rig.expect(GROUP, key(1), page, |_| 20);
    rig.store.apply(GROUP, Seq(3));
    rig.expect(GROUP, key(1), page, |_| 30);
}

#[test]
fn a_reset_drops_unapplied_entries() {
    let mut rig = Rig::new(4, false);
    rig.write_through(GROUP, key(1), PageRange::new(0, 1), 10);
    rig.write(GROUP, key(1), PageRange::new(0, 1), 20);
    rig.end_turn();
    rig.write(GROUP, key(1), PageRange::new(0, 1), 30);
    rig.store.append(Record::Reset { group: GROUP, last: version(2, 1) }).unwrap();
    let again = rig.write(GROUP, key(1), PageRange::new(1, 1), 40);
    assert_eq!(again, version(2, 2));
    rig.settle();
    rig.store.apply(GROUP, again.seq);
    for _ in 0..2 {
        rig.expect(GROUP, key(1), PageRange::new(0, 2), |page| if page == 0 { 10 } else { 40 });
        assert_eq!(rig.store.tail(GROUP).last, again);
        rig.idle();
        rig = rig.crash(true);
    }
}

#[test]
fn recovery_returns_unacknowledged_entries_with_their_data() {
    let mut rig = Rig::new(5, false);
    rig.write_through(GROUP, key(1), PageRange::new(0, 4), 10);
    rig.write(GROUP, key(2), PageRange::new(8, 2), 20);
    rig.write(GROUP, key(2), PageRange::new(8, 1), 0);
    rig.flush();
    rig.idle();
    let rig = rig.crash(true);
    assert!(!rig.recovered.damaged);
    let [group] = &rig.recovered.groups[..] else { panic!("expected one group") };
    assert_eq!((group.tail.last, group.tail.acked), (version(1, 3), Seq(1)));
    let [write, zero] = &group.pending[..] else { panic!("expected two entries") };
    assert_eq!((write.version, write.key, write.pages), (version(1, 2), key(2), PageRange::new(8, 2)));
    let bytes = write.data.as_ref().unwrap();
    assert!(bytes.bytes[..] == data(20, 2).bytes[..]);
    assert!(bytes.checksums == data(20, 2).checksums);
    assert!(zero.data.is_none());
}

#[test]
fn flushes_are_shared_and_skipped_when_nothing_is_new() {
    let mut rig = Rig::new(6, false);
    rig.write(GROUP, key(1), PageRange::new(0, 1), 1);
    rig.settle();
    for token in 100..110 {
        rig.store.flush(token);
    }
    rig.settle();
    assert_eq!(rig.store.status().counters.flushes, 1);
    rig.flush();
    assert_eq!(rig.store.status().counters.flushes, 1);
}

#[test]
fn a_failed_flush_fails_the_store_permanently() {
    let mut rig = Rig::new(7, false);
    rig.write(GROUP, key(1), PageRange::new(0, 1), 1);
    rig.settle();
    rig.store.flush(50);
    rig.fail_next_flush = true;
    rig.settle();
    rig.store.flush(51);
    rig.settle();
    let failed = rig.events.iter().filter(|event| matches!(event, StoreEvent::Failed)).count();
    assert_eq!(failed, 1);
    assert!(!rig.events.iter().any(|event| matches!(event, StoreEvent::Flushed { .. })));
    let reset = Record::Reset { group: GROUP, last: Version::ZERO };
    assert_eq!(rig.store.append(reset).unwrap_err().error, StoreError::Failed);
    assert_eq!(rig.store.admit(1), Err(StoreError::Failed));
    assert!(rig.read(GROUP, key(1), PageRange::new(0, 1)).is_err());
}

#[test]
fn a_failed_store_releases_queued_buffers() {
    let mut rig = Rig::new(7, false);
    rig.write(GROUP, key(1), PageRange::new(0, 1), 1);
    rig.settle();
    let pages = PageRange::new(0, 16);
    // For an unacknowledged entry, the store and replication share the buffer.
    let waiting = rig.store.groups[&GROUP].pending[0].bytes.clone().expect("the entry has data");
    let queued = data(2, 16);
    let held = queued.bytes.clone();
    let push = Record::Push {
        token: 77,
        group: GROUP,
        key: key(2),
        unit: 0,
        version: version(1, 1),
        as_of: Seq(1),
        data: Some(queued),
        lost: 0,
        stub_checksum: 0,
    };
    rig.store.flush(50);
    rig.fail_next_flush = true;
    rig.end_turn();
    rig.store.append(push).unwrap();
    let held = held.try_into_mut().expect_err("the store also holds the buffer");
    assert!(rig.complete_one(), "the flush completes with an error");
    rig.settle();
    assert!(held.try_into_mut().is_ok(), "the store has released the buffer");
    assert!(waiting.try_into_mut().is_ok(), "the store has released the buffer");
    assert!(rig.read(GROUP, key(2), pages).is_err());
}

/// In the smallest stores, the reserve is an eighth of the capacity.
///
/// Placement once counted the reserve as free and started copies that were always refused.
/// The simulator found this (tight, seed 16).
#[test]
fn resync_can_use_all_capacity_that_placement_counts() {
    let mut rig = Rig::with_bytes(9, false, 34 << 20);
    let slot_bytes = 8 * 65536;
    let mut count = 0;
    loop {
        let space = rig.store.space();
        if (space.used_bytes + slot_bytes) * 100 > space.capacity_bytes * 97 {
            break;
        }
        assert!(rig.store.admit_copy(GROUP, key(count), 0, CopyReserve::Small).is_ok(), "{space:?}");
        rig.write_through(GROUP, key(count), PageRange::new(0, 1), 7);
        count += 1;
    }
    assert!(count > 20, "{count}");
}

#[test]
fn a_full_store_refuses_new_units_but_serves_existing_ones() {
    let mut rig = Rig::with_bytes(8, false, 40 << 20);
    let mut written = 0;
    while rig.store.admit_write(GROUP, key(written / 60), unit(written)).is_ok() {
        rig.write_through(GROUP, key(written / 60), unit(written), 1 + u64::from(written) * 16);
        written += 1;
        if written % 50 == 0 {
            rig.idle();
        }
    }
    rig.idle();
    assert_eq!(rig.store.admit(1), Err(StoreError::Full));
    let status = rig.store.status();
    assert!(status.used_bytes > status.capacity_bytes * 9 / 10, "{status:?}");
    // Pages with capacity can be rewritten, read and trimmed. After a trim there is room again.
    assert_eq!(rig.store.admit_write(GROUP, key(0), unit(0)), Ok(()));
    rig.write_through(GROUP, key(0), unit(0), 7777);
    rig.expect(GROUP, key(0), unit(0), |page| 7777 + u64::from(page));
    let last = written - 1;
    rig.expect(GROUP, key(last / 60), unit(last), |page| {
        1 + u64::from(last) * 16 + u64::from(page - unit(last).first)
    });
    rig.write_through(GROUP, key(1), PageRange::new(0, 1024), 0);
    rig.idle();
    assert_eq!(rig.store.admit(256), Ok(()));
    rig.write_through(GROUP, key(1), unit(2), 9);
    let mut rig = rig.crash(false);
    rig.store.apply(GROUP, Seq(u64::MAX));
    rig.expect(GROUP, key(0), unit(0), |page| 7777 + u64::from(page));
}

/// Many small writes to one new block must reserve only one block.
///
/// Each write once reserved its own block until it was acknowledged.
/// So a store with a slow peer, or a small store with many clients, reported that it was full.
/// The simulator found this with seed 6794.
#[test]
fn many_pending_writes_to_a_new_block_reserve_one_block() {
    let mut rig = Rig::with_bytes(8, false, 40 << 20);
    let writes = rig.store.slots.count() as u16 + 20;
    for page in 0..writes {
        rig.write(GROUP, key(1), PageRange::new(page, 1), 1 + u64::from(page));
    }
    assert_eq!(rig.store.reservations.blocks(), 1);
    assert_eq!(rig.store.reservations.units(), u32::from(writes).div_ceil(16));
    assert_eq!(rig.store.admit_write(GROUP, key(2), unit(0)), Ok(()));
    rig.settle();
    // Recovery must reserve one block for the pending entries too.
    let rig = rig.crash(false);
    assert_eq!(rig.store.reservations.blocks(), 1);
    assert_eq!(rig.store.admit_write(GROUP, key(2), unit(0)), Ok(()));
}

fn unit(number: u32) -> PageRange {
    PageRange::of_unit((number % 60) as u8)
}

#[test]
fn a_full_journal_refuses_entries_until_the_next_destage() {
    let mut rig = Rig::new(9, false);
    let mut refused = 0;
    for number in 0..40u64 {
        let pages = PageRange::new((number % 4) as u16 * 256, 256);
        if rig.store.admit(256).is_err() {
            refused += 1;
            assert_eq!(rig.store.admit(256), Err(StoreError::JournalFull));
            rig.store.apply(GROUP, Seq(u64::MAX));
            rig.settle();
            rig.store.apply(GROUP, Seq(u64::MAX));
            rig.settle();
            assert_eq!(rig.store.admit(256), Ok(()));
        }
        rig.write(GROUP, key(1), pages, 1 + number * 300);
    }
    assert!(refused > 1);
}

#[test]
fn blocks_are_listed_in_order_with_digests() {
    let mut rig = Rig::new(10, false);
    for index in [5, 1, 9] {
        rig.write_through(GROUP, key(index), PageRange::new(0, 1), 1);
    }
    rig.write_through(GroupId(4), key(2), PageRange::new(0, 1), 1);
    let listed = |rig: &Rig, after, max| -> Vec<u32> {
        rig.store.blocks_after(GROUP, after, max).iter().map(|(key, _)| key.index.0).collect()
    };
    assert_eq!(listed(&rig, None, 10), [1, 5, 9]);
    assert_eq!(listed(&rig, None, 2), [1, 5]);
    assert_eq!(listed(&rig, Some(key(5)), 10), [9]);
    assert_eq!(rig.store.allocated(GROUP, key(1), PageRange::new(0, 3)), [true, false, false]);
}

#[test]
fn probe_recognises_the_content_of_a_device() {
    let blank = SimDevice::new(64 << 20);
    assert_eq!(Store::probe(&blank, pool()).unwrap(), Content::Blank);
    let marks: [(u64, &[u8], Foreign); 8] = [
        (0x438, &[0x53, 0xef], Foreign::Ext),
        (0, b"XFSB", Foreign::Xfs),
        (512, b"LABELONE", Foreign::Lvm),
        (0, b"LUKS\xba\xbe", Foreign::Luks),
        (4086, b"SWAPSPACE2", Foreign::Swap),
        (512, b"EFI PART", Foreign::Gpt),
        (510, &[0x55, 0xaa], Foreign::Mbr),
        ((64 << 20) - 9, b"x", Foreign::Unknown),
    ];
    for (offset, magic, kind) in marks {
        let device = SimDevice::new(64 << 20);
        let mut page = vec![0; 4096];
        let start = (offset % 4096) as usize;
        page[start..start + magic.len()].copy_from_slice(magic);
        device.write_at(offset / 4096 * 4096, &page).unwrap();
        assert_eq!(Store::probe(&device, pool()).unwrap(), Content::Foreign(kind));
    }
    let rig = Rig::new(11, true);
    assert!(matches!(Store::probe(&rig.capacity, pool()).unwrap(), Content::Ours { .. }));
    let small = SimDevice::new(8 << 20);
    let parameters = crate::store::FormatParameters::default();
    assert!(Store::format(&small, None, &parameters, pool()).is_err());
}

#[test]
fn a_store_opens_with_one_damaged_superblock() {
    let rig = Rig::new(12, false);
    rig.capacity.flip_bit(0, 100);
    let rig = rig.crash(false);
    assert!(!rig.recovered.damaged);
}

/// Regression: each group that a store ever had kept its row in the checkpoint, and one too many aborted the process.
#[test]
fn a_group_beyond_the_rows_of_a_checkpoint_waits_until_another_is_emptied() {
    use xsan_formats::disk::checkpoint::GROUPS_MAX;
    let mut rig = Rig::new(6, false);
    let reset = |rig: &mut Rig, group: usize, last| {
        rig.store
            .append(Record::Reset { group: GroupId(group as u32), last })
            .map(drop)
            .map_err(|refused| refused.error)
    };
    for group in 0..GROUPS_MAX {
        reset(&mut rig, group, version(1, 1)).unwrap();
        if group % 256 == 0 {
            rig.idle();
        }
    }
    assert_eq!(reset(&mut rig, GROUPS_MAX, version(1, 1)), Err(StoreError::JournalFull));
    reset(&mut rig, 0, Version::ZERO).unwrap();
    rig.idle();
    // The journal moves on, past the reset.
    rig.write_through(GroupId(1), key(1), PageRange::new(0, 1), 10);
    rig.idle();
    reset(&mut rig, GROUPS_MAX, version(1, 1)).unwrap();
    // A flush covers only the entries that are written.
    rig.settle();
    rig.flush();
    rig.idle();
    let rig = rig.crash(true);
    let last = |group: usize| rig.store.tail(GroupId(group as u32)).last;
    assert_eq!([0, 2, GROUPS_MAX].map(last), [Version::ZERO, version(1, 1), version(1, 1)]);
}
