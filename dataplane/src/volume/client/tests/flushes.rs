//! Flushes, and the lists of blocks that let requests skip holes.

use super::*;

#[test]
fn a_flush_ends_when_every_primary_has_covered_its_groups() {
    run(async {
        let rig = Rig::with(map(&[NODE, OTHER_NODE]));
        let result = rig.start(BlockOperation::Flush, 0, 0);
        rig.until_sent(2).await;
        assert_eq!(*rig.transport.flushes.borrow(), [NODE, OTHER_NODE]);
        rig.answer_flush(0, &[0]);
        // Each of these answers leaves the group uncovered, so its writes may not be on stable media.
        rig.answer(1, Err(Code::StoreFailed));
        rig.until_sent(3).await;
        rig.answer(2, Err(Code::GroupInactive));
        rig.until_sent(4).await;
        rig.answer_flush(3, &[]);
        rig.until_sent(5).await;
        monoio::time::sleep(LONG).await;
        assert!(result.borrow().is_none(), "{result:?}");
        assert_eq!(rig.transport.flushes.borrow()[2..], [OTHER_NODE; 3], "only the missing group is retried");
        rig.answer_flush(4, &[1]);
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Ok(BlockReply::Done))), "{result:?}");
        assert_eq!(rig.sent(), 5);
    });
}

/// All members of a group once lost power, and the next flush of a client on another host succeeded.
#[test]
fn the_flushes_of_each_connection_fail_after_unflushed_writes_may_be_lost() {
    fn lose(map: &mut ClusterMap) {
        map.groups[&GroupId::new(POOL, 0)].lost_in = map.version;
    }
    run(async {
        let mut rig = Rig::new();
        rig.change_map(|map| map.volumes[&VOLUME].attached_nodes = vec![NODE]);
        let write = async |rig: &Rig, before_the_answer_is_read: fn(&mut ClusterMap)| {
            let (index, _result) = (rig.sent(), rig.zero(0, 4096));
            rig.until_sent(index + 1).await;
            rig.answer(index, Ok(()));
            rig.change_map(before_the_answer_is_read);
            monoio::time::sleep(LONG).await;
        };
        write(&rig, |_| {}).await;
        assert_eq!(rig.flush().await, Ok(()));
        rig.change_map(lose);
        write(&rig, |_| {}).await;
        assert_eq!(rig.flush().await, Ok(()), "one write was flushed before the loss, and one came after it");

        let first = std::mem::take(&mut rig.connection);
        write(&rig, |_| {}).await;
        rig.change_map(lose);
        assert_eq!([rig.flush().await, rig.flush().await], [Err(Code::WritesUnflushed); 2]);
        std::mem::replace(&mut rig.connection, first).on_close();
        assert_eq!([rig.flush().await, rig.flush().await], [Err(Code::WritesUnflushed); 2]);
        rig.connection = Client::default();
        assert_eq!(rig.flush().await, Err(Code::WritesUnflushed), "the last connection has only broken");
        std::mem::take(&mut rig.connection).on_close();
        assert_eq!(rig.flush().await, Ok(()), "the client has seen the loss, and has closed the volume");

        write(&rig, lose).await;
        assert_eq!(rig.flush().await, Err(Code::WritesUnflushed));
    });
}

#[test]
fn a_flush_does_not_count_on_an_old_map() {
    run(async {
        let rig = Rig::new();
        rig.change_map(|map| {
            map.volumes[&VOLUME].attached_nodes = vec![NODE, OTHER_NODE];
            map.groups[&GroupId::new(POOL, 0)].members[0].incarnation.0 -= 1;
        });
        rig.transport.has_lease.set(false);
        let result = rig.start(BlockOperation::Flush, 0, 0);
        monoio::time::sleep(LONG).await;
        assert_eq!(rig.sent(), 0, "the other node may have written to a pool that the map lacks");
        rig.transport.has_lease.set(true);
        rig.until_sent(1).await;
        rig.answer_flush(0, &[0]);
        rig.until_sent(2).await;
        assert!(result.borrow().is_none(), "the map may lack a loss from the member's restart");
        rig.change_map(|map| map.groups[&GroupId::new(POOL, 0)].members[0].incarnation.0 += 1);
        rig.answer_flush(1, &[0]);
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Ok(BlockReply::Done))), "{result:?}");
    });
}

#[test]
fn a_flush_fails_if_one_primary_never_completes_it() {
    for (code, ends_with) in [(Code::GroupInactive, Code::Timeout), (Code::Internal, Code::Internal)] {
        run(async {
            let rig = Rig::with(map(&[NODE, OTHER_NODE]));
            let result = rig.start(BlockOperation::Flush, 0, 0);
            rig.until_sent(2).await;
            rig.transport.now_ns.set(1 + IO_TIMEOUT.as_nanos() as u64);
            rig.answer_flush(0, &[0]);
            rig.answer(1, Err(code));
            monoio::time::sleep(LONG).await;
            let Some(Err(ended_with)) = result.take() else { panic!("the flush did not fail") };
            assert_eq!(ended_with, ends_with);
        });
    }
}

/// A node of release 0.2.0 would refuse the frame, and a group of a moving volume has only some of its blocks.
#[test]
fn groups_list_blocks_only_from_feature_level_five_on_and_not_during_a_move() {
    use crate::volume::request::BlockContent::{Unknown, Zero};
    run(async {
        for (feature_level, answer, expected) in [
            (FeatureLevel::POLICIES, None, vec![(256, Unknown)]),
            (FeatureLevel::BLOCK_LISTS, Some(Err(Code::Moved)), vec![(256, Unknown)]),
            (FeatureLevel::BLOCK_LISTS, Some(Ok(6)), vec![(6, Zero), (1, Unknown), (249, Zero)]),
        ] {
            let rig = Rig::with(ClusterMap { feature_level, ..map(&[NODE]) });
            let result = rig.start(BlockOperation::ListBlocks { since: None }, 0, 512);
            if let Some(answer) = answer {
                rig.until_sent(1).await;
                let number = rig.transport.sent.borrow()[0];
                let list = |index| Reply::Blocks(vec![xsan_formats::ids::BlockIndex(index)]);
                rig.pending
                    .complete(number, answer.map(|index| Answer::Reply(list(index), Served::default())));
            }
            monoio::time::sleep(LONG).await;
            let Some(Ok(BlockReply::Blocks(runs))) = result.take() else { panic!("no blocks") };
            assert_eq!((runs, rig.sent()), (expected, usize::from(answer.is_some())));
        }
    });
}

/// A discard of 100 GiB of holes wrote 25,600 entries to each journal, and block status asked for each block.
#[test]
fn discards_and_block_status_skip_the_blocks_that_no_group_lists() {
    const BLOCK: u64 = BLOCK_SIZE as u64;
    run(async {
        let rig = Rig::with(ClusterMap { feature_level: FeatureLevel::BLOCK_LISTS, ..map(&[NODE]) });
        let list = |index: usize| {
            let blocks = Reply::Blocks(vec![xsan_formats::ids::BlockIndex(100)]);
            let number = rig.transport.sent.borrow()[index];
            rig.pending.complete(number, Ok(Answer::Reply(blocks, Served::default())));
        };
        let result = rig.start(BlockOperation::Trim { fua: true }, 0, 256 * BLOCK);
        rig.until_sent(1).await;
        list(0);
        rig.until_sent(2).await;
        rig.answer(1, Ok(()));
        rig.until_sent(3).await;
        assert!(result.borrow().is_none(), "the holes may come from a discard that is not flushed");
        rig.answer_flush(2, &[0]);
        monoio::time::sleep(LONG).await;
        assert!(matches!(result.take(), Some(Ok(BlockReply::Done))) && rig.sent() == 3);

        let result =
            rig.start(BlockOperation::BlockStatus { extents_max: 8192, since: None }, 0, 256 * BLOCK);
        rig.until_sent(3 + 8).await;
        (3..3 + 8).for_each(|index| rig.answer_status(index, vec![false; 1024]));
        rig.until_sent(12).await;
        list(11);
        rig.until_sent(13).await;
        rig.answer_status(12, vec![true; 1024]);
        monoio::time::sleep(LONG).await;
        let Some(Ok(BlockReply::Extents(extents))) = result.take() else { panic!("no extents") };
        assert_eq!(
            (extents, rig.sent()),
            (vec![(100 * BLOCK, false), (BLOCK, true), (155 * BLOCK, false)], 13)
        );
    });
}
