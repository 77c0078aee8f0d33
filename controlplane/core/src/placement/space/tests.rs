//! Planning by free space: nodes die, return and join while their stores are nearly full.

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::StoreId;

use super::*;
use crate::placement::balance::MOVES_MAX;
use crate::state::Departure;

mod fleet;
mod homes;
mod keepers;
mod sets;

use fleet::{CAPACITY, Fleet, MIB};

const MINUTE: Duration = Duration::from_secs(60);
/// Time in which nodes report and copies finish.
const SOON: Duration = Duration::from_secs(40);

/// Four nodes, 80 % full, three replicas; one node dies.
/// The rebuild filled the other three nodes to 99 %, and clients' writes were refused.
/// The same groups were copied again and again.
/// Neither the node's return nor an empty fifth node helped for minutes.
#[test]
fn a_rebuild_leaves_room_for_clients_and_uses_added_space_at_once() {
    for is_return in [true, false] {
        let mut fleet = Fleet::new(FeatureLevel::SPACE, 4, 3);
        fleet.fill(80);
        fleet.pass(SOON);
        let dead = NodeId(4);
        fleet.stop(dead);
        fleet.pass(MINUTE);
        assert!(fleet.planner.out().contains(&dead));
        assert!(fleet.fullest() <= 90, "{} %", fleet.fullest());
        assert!(fleet.fullest() >= 85, "the free space is used: {} %", fleet.fullest());
        let (waiting, shortage) = (fleet.degraded(), fleet.planner.shortage());
        assert!(waiting > 0 && waiting == shortage.replicas as usize, "{waiting}, {shortage:?}");
        assert_eq!(shortage.bytes, fleet.missing_bytes());
        assert!(fleet.copies_of_one_max() <= 1, "no group is copied again");
        let copies = fleet.copies();
        fleet.pass(MINUTE);
        assert_eq!(fleet.copies(), copies, "replicas that do not fit wait");

        if is_return {
            fleet.start(dead);
        } else {
            fleet.join(CAPACITY, "");
        }
        fleet.pass(SOON);
        assert_eq!((fleet.degraded(), fleet.planner.shortage()), (0, Shortage::default()));
        fleet.pass(2 * MINUTE);
        assert!(fleet.is_even(), "{:?}", fleet.fills());
        assert!(fleet.fullest() <= 90);
    }
}

/// No store had room below the fill limit for a copy of a group with one member left.
/// Its I/O stopped for good, because clients could not even trim.
#[test]
fn a_group_without_io_gets_a_copy_beyond_the_fill_limit() {
    let mut fleet = Fleet::new(FeatureLevel::SPACE, 3, 3);
    fleet.fill(93);
    fleet.pass(SOON);
    for node in [NodeId(2), NodeId(3)] {
        fleet.stop(node);
        fleet.leave(node, Departure::Lost);
    }
    fleet.join(CAPACITY, "");
    fleet.pass(2 * MINUTE);
    let stopped =
        fleet.state.groups().filter(|(pool, group)| group.acting().count() < pool.min_replicas.into());
    assert_eq!(stopped.count(), 0, "{:?}", fleet.fills());
}

/// Clusters of the first release keep the behaviour of its planner.
#[test]
fn below_level_space_targets_are_hashed() {
    let mut fleet = Fleet::new(FeatureLevel::FIRST, 4, 3);
    fleet.fill(80);
    fleet.pass(SOON);
    fleet.stop(NodeId(4));
    fleet.pass(MINUTE);
    assert!(fleet.fullest() > 95, "{} %", fleet.fullest());
    assert_eq!(fleet.planner.shortage(), Shortage::default());
}

/// Five nodes without a failure domain, 72 % full; a sixth node joined with one.
/// Nearly every group was placed on the sixth node and the founder.
/// The sixth node and the founder were full when the cluster was 55 % full.
#[test]
fn a_node_with_a_failure_domain_gets_no_more_than_its_share() {
    let mut fleet = Fleet::new(FeatureLevel::SPACE, 5, 3);
    fleet.fill(72);
    fleet.pass(SOON);
    fleet.join(CAPACITY, "rack-1");
    fleet.pass(5 * MINUTE);
    assert!(fleet.is_even(), "{:?}", fleet.fills());
    assert_eq!(fleet.degraded(), 0);
    // A sixth of all replicas moves, and few others.
    let (moved, all) = (fleet.copies(), fleet.groups() * 3);
    assert!((all * 8 / 60..=all * 12 / 60).contains(&moved), "{moved} of {all}");
    assert!(fleet.copies_of_one_max() <= 1);
}

#[test]
fn an_empty_cluster_is_balanced_by_the_number_of_replicas() {
    let mut fleet = Fleet::new(FeatureLevel::SPACE, 4, 3);
    fleet.join(2 * CAPACITY, "");
    fleet.pass(5 * MINUTE);
    let (large, all) = (fleet.replicas_on(NodeId(5)), fleet.groups() * 3);
    // The large node has twice the capacity of each other node, so a third of all replicas.
    assert!((all * 9 / 30..=all * 11 / 30).contains(&large), "{large} of {all}");
    let primaries = fleet.primaries();
    let of_large = primaries[&NodeId(5)];
    assert!(
        (large * 8 / 30..=large * 12 / 30).contains(&of_large),
        "the large node leads a third: {primaries:?}"
    );
    let copies = fleet.copies();
    fleet.pass(5 * MINUTE);
    assert_eq!(fleet.copies(), copies, "balance ends");
}

/// The leader checked every group ten times a second, although nothing had changed.
#[test]
fn a_balanced_cluster_is_checked_again_only_after_a_change() {
    for level in [FeatureLevel::FIRST, FeatureLevel::SPACE] {
        let mut fleet = Fleet::new(level, 3, 3);
        fleet.pass(SOON);
        assert!(fleet.planner.is_settled());
        fleet.stop(NodeId(3));
        fleet.pass(Duration::from_secs(5));
        assert!(fleet.degraded() > 0, "the planner notices that the lease has ended");
        assert!(fleet.planner.is_settled(), "a node that stays down is no change");
        fleet.start(NodeId(3));
        fleet.pass(SOON);
        assert_eq!(fleet.degraded(), 0);
        assert!(fleet.planner.is_settled());
    }
}

#[test]
fn balance_and_rebuilds_wait_for_space_reports() {
    let mut fleet = Fleet::new(FeatureLevel::SPACE, 4, 3);
    fleet.fill(50);
    fleet.silent = (1..=5).map(NodeId).collect();
    fleet.join(CAPACITY, "");
    fleet.pass(MINUTE);
    assert_eq!(fleet.copies(), 0);
    fleet.new_leader();
    fleet.leave(NodeId(1), Departure::Leaving);
    fleet.pass(REPORT_WAIT / 2);
    assert_eq!(fleet.copies(), 0);
    fleet.pass(MINUTE);
    assert_eq!(fleet.replicas_on(NodeId(1)), 0, "replicas leave the node even without reports");
}

/// A new leader does not know which replicas are on nodes that are down.
/// The new leader must not rebuild such replicas before their nodes are marked out.
#[test]
fn a_new_leader_waits_for_nodes_that_are_down_and_continues_moves() {
    let mut fleet = Fleet::new(FeatureLevel::SPACE, 5, 3);
    fleet.fill(50);
    fleet.pass(SOON);
    let before = (fleet.copies(), fleet.copied_bytes());
    fleet.stop(NodeId(3));
    fleet.pass(Duration::from_secs(5));
    assert!(fleet.degraded() > 0);
    fleet.new_leader();
    fleet.pass(Duration::from_secs(8));
    assert_eq!((fleet.copies(), fleet.copied_bytes()), before);
    fleet.start(NodeId(3));
    fleet.pass(SOON);
    assert_eq!((fleet.degraded(), fleet.copied_bytes()), (0, before.1), "the returned node lacked nothing");

    fleet.join(CAPACITY, "");
    fleet.copy_bytes = MIB / 8;
    fleet.pass(Duration::from_secs(7));
    assert!(fleet.learners() > 0);
    for _ in 0..20 {
        fleet.new_leader();
        fleet.pass(Duration::from_secs(9));
    }
    assert!(fleet.is_even(), "{:?}", fleet.fills());
    assert!(fleet.copies_of_one_max() <= 1, "copies that started also finish");
}

/// Regression: a leader that restarted with its node rebuilt the node's replicas elsewhere,
/// because the other nodes reported their space first.
#[test]
fn a_new_leader_waits_for_the_report_of_a_node_that_is_back() {
    let mut fleet = Fleet::new(FeatureLevel::SPACE, 3, 2);
    fleet.fill(50);
    fleet.pass(SOON);
    let before = fleet.copied_bytes();
    fleet.stop(NodeId(1));
    fleet.pass(Duration::from_secs(5));
    assert!(fleet.degraded() > 0);
    fleet.new_leader();
    fleet.start(NodeId(1));
    fleet.silent.insert(NodeId(1));
    fleet.pass(REPORT_WAIT / 2);
    fleet.silent.clear();
    fleet.pass(SOON);
    assert_eq!((fleet.degraded(), fleet.copied_bytes()), (0, before), "the returned node lacked nothing");
}

/// Regression: after a restart of the leader's node, all groups of its leaving store lacked a replica at once.
#[test]
fn a_leaving_store_takes_its_replicas_back_from_a_new_leader_and_is_then_drained() {
    let mut fleet = Fleet::new(FeatureLevel::GUARDS, 3, 3);
    fleet.fill(50);
    fleet.pass(SOON);
    fleet.stop(NodeId(1));
    fleet.pass(Duration::from_secs(5));
    fleet.new_leader();
    fleet.leaving.insert(StoreId(10));
    fleet.add_store(NodeId(1), CAPACITY);
    fleet.copy_bytes = MIB / 64;
    fleet.pass(Duration::from_secs(10));
    assert!(fleet.degraded() <= MOVES_MAX, "{}", fleet.degraded());
    fleet.copy_bytes = MIB;
    fleet.pass(2 * MINUTE);
    assert_eq!((fleet.degraded(), fleet.fills()[&(NodeId(1), StoreId(10))]), (0, 0));
}

/// The size of a group is unknown while all its members are down, so no new replica is sure to fit.
#[test]
fn a_new_leader_starts_no_replica_of_a_group_whose_members_are_all_down() {
    let mut fleet = Fleet::new(FeatureLevel::SPACE, 2, 2);
    fleet.fill(50);
    fleet.pass(SOON);
    fleet.stop(NodeId(2));
    fleet.leave(NodeId(2), Departure::Lost);
    fleet.pass(SOON);
    fleet.stop(NodeId(1));
    fleet.join(CAPACITY, "");
    fleet.new_leader();
    fleet.pass(Duration::from_secs(12));
    assert_eq!(fleet.learners(), 0);
    fleet.start(NodeId(1));
    fleet.pass(SOON);
    assert_eq!(fleet.degraded(), 0);
}

/// Clients write more during a copy, until its store cannot take the rest.
#[test]
fn a_copy_that_cannot_finish_is_abandoned_and_freed() {
    let mut fleet = Fleet::new(FeatureLevel::SPACE, 4, 3);
    fleet.fill(66);
    fleet.pass(SOON);
    fleet.copy_bytes = MIB / 64;
    fleet.stop(NodeId(4));
    fleet.pass(Duration::from_secs(20));
    let learners = fleet.learners();
    assert!(learners > 0, "the copies have begun");
    fleet.fill(88);
    fleet.pass(SOON);
    assert!(fleet.learners() < learners, "{} of {learners}", fleet.learners());
    assert!(fleet.planner.shortage().replicas > 0);
    fleet.copy_bytes = MIB;
    fleet.pass(MINUTE);
    let copies = fleet.copies();
    assert!(fleet.fullest() <= 96, "{}", fleet.fullest());
    assert_eq!(fleet.learners(), 0, "no copy starts that cannot finish");
    fleet.pass(2 * MINUTE);
    assert_eq!(fleet.copies(), copies, "no copy starts again while nothing changes");
}

/// By the reports, the copies fit. Only their store knows that they do not.
#[test]
fn copies_that_wait_for_room_stay_until_another_store_has_some() {
    let mut fleet = Fleet::new(FeatureLevel::GUARDS, 3, 3);
    fleet.fill(40);
    fleet.pass(SOON);
    fleet.copies_stop_at.insert(NodeId(3), CAPACITY / 5);
    fleet.wipe(NodeId(3));
    fleet.pass(MINUTE);
    let (waiting, copies) = (fleet.learners(), fleet.copies());
    assert!(waiting > 0 && waiting == fleet.degraded());
    fleet.pass(MINUTE);
    assert_eq!((fleet.learners(), fleet.copies()), (waiting, copies), "no copy starts again");
    fleet.join(CAPACITY, "");
    fleet.pass(MINUTE);
    assert_eq!(fleet.degraded(), 0);
}

#[test]
fn a_removal_waits_for_room_and_then_continues() {
    let mut fleet = Fleet::new(FeatureLevel::SPACE, 4, 3);
    fleet.fill(78);
    fleet.pass(SOON);
    fleet.leave(NodeId(4), Departure::Leaving);
    fleet.pass(2 * MINUTE);
    assert!(fleet.planner.shortage().replicas > 0);
    assert_eq!((fleet.degraded(), fleet.fullest() <= 90), (0, true), "{:?}", fleet.fills());
    fleet.join(CAPACITY, "");
    fleet.pass(5 * MINUTE);
    assert_eq!((fleet.replicas_on(NodeId(4)), fleet.degraded()), (0, 0));
    assert!(fleet.copies_of_one_max() <= 2);
}

/// Three nodes with three replicas: each node holds every group.
/// A node of such a cluster can balance load only between its own stores.
#[test]
fn replicas_move_to_another_store_of_their_node_while_two_others_act() {
    let mut fleet = Fleet::new(FeatureLevel::SPACE, 3, 3);
    fleet.fill(60);
    fleet.pass(SOON);
    fleet.add_store(NodeId(2), CAPACITY);
    fleet.pass(SOON);
    fleet.acting_min = usize::MAX;
    fleet.pass(8 * MINUTE);
    assert_eq!(fleet.acting_min, 2);
    let fills = fleet.fills();
    let own: Vec<u64> =
        fills.iter().filter(|((node, _), _)| *node == NodeId(2)).map(|(_, fill)| *fill).collect();
    assert_eq!(own.len(), 2);
    assert!(own[0].abs_diff(own[1]) <= 10, "{fills:?}");
    assert!(fleet.copies_of_one_max() <= 1);

    // With two replicas a move would leave one replica alone, so nothing moves.
    let mut fleet = Fleet::new(FeatureLevel::SPACE, 2, 2);
    fleet.fill(60);
    fleet.pass(SOON);
    fleet.add_store(NodeId(2), CAPACITY);
    fleet.pass(SOON);
    fleet.acting_min = usize::MAX;
    fleet.pass(2 * MINUTE);
    assert_eq!((fleet.acting_min, fleet.copies()), (2, 0));
}

/// The policy `capacity` asks for hard disks. The cluster had none when its first volume was created.
#[test]
fn replicas_move_to_the_devices_of_their_policy_once_there_are_enough() {
    let mut fleet = Fleet::with_policy(FeatureLevel::POLICIES, 4, 3, "capacity");
    fleet.fill(20);
    fleet.pass(SOON);
    (0..3).for_each(|_| fleet.join_hard_disk(CAPACITY));
    fleet.pass(5 * MINUTE);
    let on_disks: usize = (5..=7).map(|node| fleet.replicas_on(NodeId(node))).sum();
    assert_eq!((on_disks, fleet.degraded()), (3 * fleet.groups(), 0), "{:?}", fleet.fills());
    let copies = fleet.copies();
    assert_eq!(copies, 3 * fleet.groups(), "each replica moves once");
    fleet.pass(2 * MINUTE);
    assert_eq!(fleet.copies(), copies);
    // With one hard disk less, the replicas are rebuilt elsewhere, and return.
    fleet.stop(NodeId(7));
    fleet.pass(MINUTE);
    assert_eq!(fleet.degraded(), 0);
    fleet.start(NodeId(7));
    fleet.pass(5 * MINUTE);
    assert_eq!((fleet.replicas_on(NodeId(7)), fleet.degraded()), (fleet.groups(), 0));
}

/// 16 groups moved at once in a whole cluster, however many nodes had joined.
#[test]
fn a_large_cluster_moves_more_groups_at_once_but_not_to_one_store() {
    for (joined, capacity, most) in [(1, 12 * CAPACITY, MOVES_MAX), (6, 2 * CAPACITY, 2 * 18)] {
        let mut fleet = Fleet::new(FeatureLevel::SPACE, 12, 3);
        fleet.fill(60);
        fleet.pass(SOON);
        (0..joined).for_each(|_| fleet.join(capacity, ""));
        let learners = (0..120).map(|_| {
            fleet.pass(Duration::from_millis(500));
            fleet.learners()
        });
        assert_eq!(learners.max(), Some(most));
    }
}
