//! Requests with several parts: their retries, time limits, flags and extents.

use super::*;

/// A failed part of a write-zeroes once ended the whole request while other parts were still retried.
///
/// The late parts zeroed data that the client had written since, up to 30 s later.
#[test]
fn a_failed_request_ends_only_after_its_last_part() {
    run(async {
        let rig = Rig::new();
        // The request has a head of some sectors, and one part in each of eight blocks.
        let result = rig.zero(512, 8 * BLOCK - 512);
        rig.until_sent(9).await;
        rig.answer(2, Err(Code::JournalFull));
        rig.answer(0, Err(Code::StorageFull));
        (3..9).for_each(|part| rig.answer(part, Ok(())));
        monoio::time::sleep(LONG).await;
        assert!(result.borrow().is_none(), "part 1 can still land");
        rig.answer(1, Err(Code::JournalFull));
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Err(Code::StorageFull))), "{result:?}");
        assert_eq!(rig.sent(), 9, "no part is sent again after the first failure");
        assert_eq!(rig.pending.count(), 0);
    });
}

#[test]
fn no_further_parts_are_sent_after_a_failure() {
    run(async {
        let rig = Rig::new();
        let result = rig.zero(0, 2 * PARTS_MAX as u64 * BLOCK);
        rig.until_sent(PARTS_MAX).await;
        rig.answer(5, Err(Code::StorageFull));
        (0..PARTS_MAX).filter(|part| *part != 5).for_each(|part| rig.answer(part, Ok(())));
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Err(Code::StorageFull))), "{result:?}");
        assert_eq!(rig.sent(), PARTS_MAX);
    });
}

#[test]
fn all_parts_are_retried_until_they_succeed() {
    run(async {
        let rig = Rig::new();
        let result = rig.zero(0, 2 * BLOCK);
        rig.until_sent(2).await;
        rig.answer(0, Err(Code::JournalFull));
        rig.answer(1, Ok(()));
        rig.until_sent(3).await;
        rig.answer(2, Ok(()));
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Ok(BlockReply::Done))), "{result:?}");
    });
}

/// The time limit was checked only before each wait, so a part could be sent after its request had timed out.
#[test]
fn nothing_is_sent_after_the_time_limit() {
    run(async {
        let rig = Rig::new();
        let result = rig.zero(0, BLOCK);
        rig.until_sent(1).await;
        rig.answer(0, Err(Code::JournalFull));
        // The part checks the clock and waits. The limit passes during the wait.
        monoio::time::sleep(Duration::ZERO).await;
        rig.transport.now_ns.set(1 + IO_TIMEOUT.as_nanos() as u64);
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Err(Code::Timeout))), "{result:?}");
        assert_eq!(rig.sent(), 1);
    });
}

/// Requests of a killed client were retried for up to 30 s, while the restarted client already wrote.
///
/// Further parts of a long write-zeroes were sent too.
#[test]
fn nothing_is_sent_for_a_cancelled_client() {
    run(async {
        let rig = Rig::new();
        let result = rig.zero(0, 2 * PARTS_MAX as u64 * BLOCK);
        rig.until_sent(PARTS_MAX).await;
        rig.connection.cancel();
        rig.answer(0, Err(Code::JournalFull));
        (1..PARTS_MAX - 1).for_each(|part| rig.answer(part, Ok(())));
        monoio::time::sleep(LONG).await;
        assert!(result.borrow().is_none(), "the last part can still land");
        rig.answer(PARTS_MAX - 1, Ok(()));
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Err(Code::ClientGone))), "{result:?}");
        assert_eq!(rig.sent(), PARTS_MAX, "no part is retried, and no further part is sent");
    });
}

/// Each write-zeroes took an uncounted buffer, so one client could take all buffers of the pool.
///
/// The wait for this buffer could deadlock with operations that needed buffers themselves.
#[test]
fn zeroing_needs_no_buffer() {
    run(async {
        let rig = Rig::new();
        let held: Vec<_> = std::iter::from_fn(|| rig.pool.alloc(1)).collect();
        let result = rig.zero(512, BLOCK);
        rig.until_sent(3).await;
        (0..3).for_each(|part| rig.answer(part, Ok(())));
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Ok(BlockReply::Done))), "{result:?}");
        drop(held);
    });
}

/// The flag "no hole" was accepted, but the space was freed.
#[test]
fn zeroes_without_a_hole_are_written() {
    run(async {
        let rig = Rig::new();
        let (begin, length) = (BLOCK - 512, 3 * ZEROES_BYTES as u64);
        let result = rig.start(BlockOperation::WriteZeroes { fua: true, no_hole: true }, begin, length);
        // The parts are sectors, twice the largest range of pages, a shorter range, and sectors again.
        rig.until_sent(ZEROES_PARTS_MAX).await;
        monoio::time::sleep(LONG).await;
        assert_eq!(rig.sent(), ZEROES_PARTS_MAX, "the number of parts in flight is limited");
        rig.answer(0, Ok(()));
        rig.until_sent(5).await;
        let mut next = begin;
        for (_, operation) in rig.transport.operations.borrow().iter() {
            let (key, offset, bytes, fua) = match operation {
                GroupOperation::Write { key, pages, data, fua } => {
                    assert_eq!(&*data.checksums, &*page_checksums(&data.bytes));
                    assert_eq!(data.bytes.len(), pages.bytes());
                    (key, pages.byte_offset(), &data.bytes, fua)
                }
                GroupOperation::WriteSectors { key, offset, bytes, fua } => (key, *offset, bytes, fua),
                other => panic!("{other:?} writes nothing"),
            };
            assert_eq!(u64::from(key.index.0) * BLOCK + u64::from(offset), next);
            assert!(bytes.iter().all(|byte| *byte == 0) && *fua);
            next += bytes.len() as u64;
        }
        assert_eq!(next, begin + length);
        (1..5).for_each(|part| rig.answer(part, Ok(())));
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Ok(BlockReply::Done))), "{result:?}");
    });
}

/// A long request with many parts must not time out while its parts are answered in time.
#[test]
fn each_part_has_the_time_limit_of_a_request() {
    run(async {
        let rig = Rig::new();
        let result = rig.zero(0, 2 * PARTS_MAX as u64 * BLOCK);
        rig.until_sent(PARTS_MAX).await;
        rig.transport.now_ns.set(2 * IO_TIMEOUT.as_nanos() as u64);
        (0..PARTS_MAX).for_each(|part| rig.answer(part, Ok(())));
        rig.until_sent(2 * PARTS_MAX).await;
        rig.answer(PARTS_MAX, Err(Code::JournalFull));
        rig.until_sent(2 * PARTS_MAX + 1).await;
        (PARTS_MAX + 1..2 * PARTS_MAX + 1).for_each(|part| rig.answer(part, Ok(())));
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Ok(BlockReply::Done))), "{result:?}");
    });
}

#[test]
fn extents_are_joined_and_bounded() {
    run(async {
        let rig = Rig::new();
        let extents = |extents_max| {
            let first = rig.sent();
            let result = rig.start(
                BlockOperation::BlockStatus { extents_max, since: None },
                BLOCK - 4096 - 512,
                4096 + 512 + 8192,
            );
            (result, first)
        };
        for (extents_max, expected) in
            [(9, vec![(4608, true), (4096, false), (4096, true)]), (2, vec![(4608, true), (4096, false)])]
        {
            let (result, first) = extents(extents_max);
            for (part, held) in [(first, vec![true, true]), (first + 1, vec![false, true])] {
                rig.until_sent(part + 1).await;
                rig.answer_status(part, held);
            }
            monoio::time::sleep(LONG).await;
            let Some(Ok(BlockReply::Extents(extents))) = result.take() else { panic!("no extents") };
            assert_eq!(extents, expected);
        }
    });
}

/// QEMU asks for one extent at a time, and each request queried all 64 blocks of the range.
#[test]
fn block_status_queries_few_blocks_beyond_its_answer() {
    const BLOCKS: usize = 64;
    /// Number of queries and the extents returned for a volume whose data ends at `data_bytes`.
    async fn ask(extents_max: usize, data_bytes: u64) -> (usize, Vec<(u64, bool)>) {
        let rig = Rig::new();
        let result =
            rig.start(BlockOperation::BlockStatus { extents_max, since: None }, 0, BLOCKS as u64 * BLOCK);
        let mut answered = 0;
        while result.borrow().is_none() {
            // The sleep lets the request run until it waits for answers or has ended.
            monoio::time::sleep(Duration::from_millis(1)).await;
            for part in answered..rig.sent() {
                let GroupOperation::BlockStatus { key, .. } = rig.transport.operations.borrow()[part].1
                else {
                    panic!("the operation is not a block status")
                };
                let first_page = u64::from(key.index.0) * PAGES_PER_BLOCK as u64;
                let pages = first_page..first_page + PAGES_PER_BLOCK as u64;
                rig.answer_status(part, pages.map(|page| page * 4096 < data_bytes).collect());
            }
            answered = rig.sent();
        }
        let Some(Ok(BlockReply::Extents(extents))) = result.take() else { panic!("no extents") };
        (answered, extents)
    }
    run(async {
        assert_eq!(ask(1, 4096).await, (1, vec![(4096, true)]), "the extent ends in the first block");
        assert_eq!(ask(1, 5 * BLOCK).await, (8, vec![(5 * BLOCK, true)]));
        assert_eq!(ask(1, u64::MAX).await, (BLOCKS, vec![(BLOCKS as u64 * BLOCK, true)]));
        let two = vec![(4096, true), (BLOCKS as u64 * BLOCK - 4096, false)];
        assert_eq!(ask(4096, 4096).await, (BLOCKS, two));
    });
}

/// Only these two flags mark a write that must reach stable media before its reply.
///
/// No other test would notice a flag that is lost on the way to the group.
#[test]
fn fua_and_durability_reach_every_part() {
    // The range has some sectors and a page on each side of a block boundary.
    let (begin, length) = (BLOCK - 4096 - 512, 2 * (4096 + 512));
    for (durability, fua) in [
        (Durability::OnFlush, false),
        (Durability::OnFlush, true),
        (Durability::EveryWrite, false),
        (Durability::EveryWrite, true),
    ] {
        run(async {
            let mut map = map(&[NODE]);
            map.volumes.get_mut(&VOLUME).unwrap().durability = durability;
            let rig = Rig::with(map);
            let placed = rig.pool.alloc(8192 + 4096 + 512).unwrap().freeze();
            let data = placed.slice(4096 - 512..4096 - 512 + length as usize);
            let mut results = Vec::new();
            for (operation, count) in [
                (BlockOperation::Write { data, fua }, 4),
                (BlockOperation::WriteZeroes { fua, no_hole: true }, 4),
                (BlockOperation::WriteZeroes { fua, no_hole: false }, 4),
                (BlockOperation::Trim { fua }, 2),
            ] {
                let first = rig.sent();
                results.push(rig.start(operation, begin, length));
                rig.until_sent(first + count).await;
                (first..first + count).for_each(|part| rig.answer(part, Ok(())));
            }
            monoio::time::sleep(LONG).await;
            assert_eq!(rig.sent(), 4 + 4 + 4 + 2);
            let done = |result: &Outcome| matches!(*result.borrow(), Some(Ok(BlockReply::Done)));
            assert!(results.iter().all(done), "{results:?}");
            for (sent_with, operation) in rig.transport.operations.borrow().iter() {
                let (GroupOperation::Write { fua: sent, .. }
                | GroupOperation::WriteSectors { fua: sent, .. }
                | GroupOperation::Zero { fua: sent, .. }) = operation
                else {
                    panic!("{operation:?} is not a write");
                };
                assert_eq!((*sent_with, *sent), (durability, fua), "{operation:?}");
            }
        });
    }
}
