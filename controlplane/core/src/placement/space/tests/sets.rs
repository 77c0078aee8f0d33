//! The groups of a home have few sets of members, through failures and removals, and as long as space allows.

use std::collections::BTreeSet;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::NodeId;
use xsan_formats::limits::GROUPS_PER_HOME;

use super::fleet::{CAPACITY, Fleet};
use super::{MINUTE, SOON};
use crate::state::Departure;

const NODES: u32 = 8;

fn nodes() -> impl Iterator<Item = NodeId> {
    (1..=NODES).map(NodeId)
}

/// Every node becomes a home, one after the other, and has this many stores.
fn fleet(store_count: usize) -> Fleet {
    let mut fleet = Fleet::new(FeatureLevel::HOME_SETS, NODES, 3);
    if store_count == 2 {
        nodes().for_each(|node| fleet.add_store(node, CAPACITY));
    }
    for node in nodes() {
        fleet.add_home(node);
        fleet.pass(SOON);
    }
    fleet
}

/// The number of different sets of stores among the groups of a home.
fn set_count(fleet: &Fleet, home: NodeId) -> usize {
    let groups = fleet.state.groups().filter(|(pool, _)| pool.home == Some(home));
    let sets = groups.map(|(_, group)| BTreeSet::from_iter(group.members.iter().map(|member| member.store)));
    BTreeSet::from_iter(sets).len()
}

fn set_counts(fleet: &Fleet) -> Vec<usize> {
    nodes().map(|home| set_count(fleet, home)).collect()
}

fn assert_at_rest(fleet: &mut Fleet) {
    let copies = fleet.copies();
    fleet.pass(MINUTE);
    assert_eq!((fleet.degraded(), fleet.learners(), fleet.copies()), (0, 0, copies));
}

#[test]
fn each_store_of_a_home_has_one_set_and_equal_homes_fill_the_stores_evenly() {
    for store_count in [1, 2] {
        let mut fleet = fleet(store_count);
        fleet.fill(60);
        fleet.pass(2 * MINUTE);
        assert_eq!(set_counts(&fleet), [store_count; NODES as usize]);
        assert!(fleet.is_even(), "{:?}", fleet.fills());
        assert_at_rest(&mut fleet);
    }
}

#[test]
fn a_set_stays_together_through_a_rebuild_a_return_and_a_removal() {
    for store_count in [1, 2] {
        let mut fleet = fleet(store_count);
        fleet.fill(25);
        fleet.pass(MINUTE);
        fleet.stop(NodeId(2));
        fleet.pass(2 * MINUTE);
        assert_eq!((fleet.degraded(), set_counts(&fleet)), (0, vec![store_count; NODES as usize]));
        fleet.start(NodeId(2));
        fleet.pass(3 * MINUTE);
        assert_eq!(fleet.led_at_home(NodeId(2)), usize::from(GROUPS_PER_HOME));
        assert_eq!(set_counts(&fleet), [store_count; NODES as usize]);
        fleet.leave(NodeId(5), Departure::Leaving);
        fleet.pass(3 * MINUTE);
        assert_eq!(
            (fleet.replicas_on(NodeId(5)), set_counts(&fleet)),
            (0, vec![store_count; NODES as usize])
        );
        assert_at_rest(&mut fleet);
    }
}

#[test]
fn a_set_gives_way_when_its_stores_fill_up() {
    let (mut fleet, home) = (fleet(1), NodeId(1));
    fleet.fill_home(home, CAPACITY * 68 / 100);
    fleet.pass(2 * MINUTE);
    assert_eq!(set_count(&fleet, home), 1);
    fleet.fill_home(home, CAPACITY * 84 / 100);
    fleet.pass(2 * MINUTE);
    let fills = fleet.fills();
    assert!(fills.iter().all(|((node, _), fill)| *node == home || *fill <= 70), "{fills:?}");
    assert_at_rest(&mut fleet);
}

#[test]
fn a_rebuild_in_a_full_cluster_ignores_sets_and_a_new_node_relieves_it() {
    let mut fleet = fleet(1);
    fleet.fill(72);
    fleet.pass(2 * MINUTE);
    fleet.stop(NodeId(2));
    fleet.pass(3 * MINUTE);
    assert!(fleet.degraded() == 0 && fleet.is_even(), "{:?}", fleet.fills());
    fleet.join(CAPACITY, "");
    fleet.pass(3 * MINUTE);
    assert!(fleet.is_even(), "{:?}", fleet.fills());
    assert_at_rest(&mut fleet);
}

#[test]
fn a_new_store_of_a_home_gets_some_of_its_groups() {
    let (mut fleet, home) = (fleet(1), NodeId(1));
    fleet.fill_home(home, CAPACITY / 2);
    fleet.add_store(home, CAPACITY);
    fleet.pass(10 * MINUTE);
    let groups = fleet.state.groups().filter(|(pool, _)| pool.home == Some(home));
    let moved =
        groups.filter(|(_, group)| group.member(home).is_some_and(|member| member.store.0 == 11)).count();
    assert!((12..=16).contains(&moved) && set_count(&fleet, home) == 2, "{moved}");
    assert_at_rest(&mut fleet);
}
