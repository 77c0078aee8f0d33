//! Requests that meet a slow local replica or a crowded store.

use super::*;

/// A guest that only read waited for ever on a hung device of its own node, although the primary was well.
#[test]
fn a_slow_local_read_goes_to_the_primary_and_later_reads_do_so_at_once() {
    use super::members::{LOCAL_PAUSE_NS, READ_WAIT_MAX_NS};
    run(async {
        let mut map = map(&[OTHER_NODE, NODE]);
        let [first, second] = [0, 1].map(|index| GroupId::new(POOL, index));
        let own = map.groups[&second].members[0];
        map.groups[&first].members.push(own);
        (map.pools[&POOL].group_count, map.feature_level) = (1, FeatureLevel::BLOCK_LISTS);
        let rig = Rig::with(map);
        // Returns how many requests the reads in progress send again, when this much time has passed.
        let resent_after = async |ns: u64| {
            let before = rig.sent();
            rig.transport.now_ns.set(rig.transport.now_ns.get() + ns);
            rig.client.redirect_late_reads();
            monoio::time::sleep(LONG).await;
            rig.sent() - before
        };
        rig.start(BlockOperation::Read, 0, 4096);
        rig.until_sent(1).await;
        assert_eq!(resent_after(READ_WAIT_MAX_NS - 1).await, 0);
        assert_eq!(resent_after(1).await, 1);
        rig.start(BlockOperation::Read, 0, 4096);
        rig.until_sent(3).await;
        assert_eq!(
            resent_after(READ_WAIT_MAX_NS).await,
            2,
            "the primary is late too, so both try the member"
        );
        assert_eq!(resent_after(READ_WAIT_MAX_NS).await, 0, "each member is asked once");
        assert_eq!(resent_after(LOCAL_PAUSE_NS).await, 0, "both reads wait for the primary");
        rig.start(BlockOperation::Read, 0, 4096);
        rig.until_sent(6).await;
        let last_node = || rig.transport.last_node.get().unwrap();
        assert_eq!(last_node(), NODE, "the third read is local again");
        assert_eq!((resent_after(READ_WAIT_MAX_NS).await, last_node()), (1, OTHER_NODE));
    });
}

/// Two stores of 1 GiB, and a pool with one replica and a home.
fn map_with_home() -> ClusterMap {
    let mut map = ClusterMap { feature_level: FeatureLevel::AUTO_HOMES, ..map(&[NODE, OTHER_NODE]) };
    map.pools[&POOL].home = Some(NODE);
    map
}

fn add_learner(map: &mut ClusterMap) {
    let other = map.groups[&GroupId::new(POOL, 1)].members[0];
    map.groups[&GroupId::new(POOL, 0)].members.push(Member { learner: true, ..other });
    map.version.0 += 1;
}

#[test]
fn the_writer_of_a_crowded_home_slows_down_only_while_replicas_move() {
    const SECOND: u64 = 1_000_000_000;
    let bytes_in_an_hour = |map: &ClusterMap| {
        let (crowding, mut now_ns, mut bytes) = (Crowding::default(), 0, 0u64);
        while now_ns < 3600 * SECOND {
            now_ns +=
                crowding.delay_ns(map, (VOLUME, GroupId::new(POOL, 0)), 1 << 20, now_ns).max(SECOND / 100);
            bytes += 1 << 20;
        }
        bytes
    };
    let mut map = map_with_home();
    let (capacity, unlimited) = (4 << 40, 360_000 << 20);
    for node in [NODE, OTHER_NODE] {
        map.nodes[&node].data.as_mut().unwrap().stores[0].capacity_bytes = capacity;
    }
    assert_eq!(bytes_in_an_hour(&map), unlimited);
    add_learner(&mut map);
    assert!((capacity / 400..capacity / 100).contains(&bytes_in_an_hour(&map)));
}

/// A deleted home had left the common pool on two of four stores. A new volume then got ENOSPC at 56 %.
#[test]
fn a_write_to_a_full_common_pool_waits_only_if_replicas_move_or_should() {
    let (mut map, write) = (map_with_home(), (VOLUME, GroupId::new(POOL, 0)));
    map.pools[&POOL].home = None;
    assert!(!Crowding::default().expects_room(&map, write, 1));
    let mut uneven = map.clone();
    uneven.pools[&POOL].group_count = 16;
    for id in uneven.pools[&POOL].groups() {
        uneven.groups.insert(id, Group { id, ..map.groups[&write.1].clone() });
    }
    let crowding = Crowding::default();
    assert_eq!(
        [1, 11, 13].map(|second| crowding.expects_room(&uneven, write, second << 30)),
        [true, true, false]
    );
    add_learner(&mut map);
    assert!(Crowding::default().expects_room(&map, write, 1));
}

#[test]
fn a_write_to_a_full_home_waits_for_a_move_and_then_fails_for_lack_of_space() {
    run(async {
        for (moves, seconds) in [(false, 13), (true, 39)] {
            let rig = Rig::with(map_with_home());
            if moves {
                rig.change_map(add_learner);
            }
            let result = rig.zero(0, BLOCK);
            for (index, second) in (0..=seconds).step_by(13).enumerate() {
                rig.until_sent(index + 1).await;
                rig.transport.now_ns.set(1 + second * 1_000_000_000);
                rig.answer(index, Err(Code::StorageFull));
            }
            monoio::time::sleep(LONG).await;
            assert!(matches!(*result.borrow(), Some(Err(Code::StorageFull))), "{result:?}");
        }
    });
}
