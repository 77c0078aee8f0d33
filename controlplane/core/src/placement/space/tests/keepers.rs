//! Keepers are replaced and balanced while nodes and devices fail, leave and join.

use xsan_formats::ids::{Epoch, StoreId};
use xsan_formats::policy::Media;
use xsan_formats::proto::PolicyChange;

use super::*;
use crate::placement::balance::MOVES_MAX;
use crate::placement::space::keepers::{FILLS_MAX, STALLED_AFTER};
use crate::placement::{Proposal, ProposedChange, View};
use crate::sample::bulk;
use crate::state::command::{Command, DataStarted, RemoveNode, Reply, StoreFailed};

const MOMENT: Duration = Duration::from_secs(5);

/// A fleet at rest. Its first keepers were balanced, so none has moved.
fn fleet(nodes: u32, policy: PolicyChange, percent: u64) -> Fleet {
    let mut fleet = Fleet::cold(nodes, policy, percent);
    fleet.pass(SOON);
    assert!(fleet.is_kept() && fleet.planner.is_settled());
    assert_eq!(fleet.fragments.fills, 0);
    fleet
}

/// Four nodes with 2+1. The last is marked out, and the fills that replace it have begun.
fn stuck_fleet() -> Fleet {
    let mut fleet = fleet(4, bulk(2, 1), 40);
    fleet.fragments.are_stuck = true;
    fleet.stop(NodeId(4));
    fleet.pass(SOON);
    assert_eq!((fleet.incoming(), fleet.keepers_on(4)), (48, 48));
    fleet
}

fn all_up(fleet: &Fleet) -> BTreeMap<NodeId, NodeView> {
    let view = NodeView { health: Health::Up, confirmed: fleet.state.version(), slow: false };
    fleet.state.map().nodes.keys().map(|node| (*node, view)).collect()
}

#[test]
fn a_keeper_is_replaced_only_once_its_node_is_marked_out() {
    let mut fleet = fleet(4, bulk(2, 1), 40);
    fleet.set_maintenance(NodeId(4), true);
    fleet.stop(NodeId(4));
    fleet.pass(MINUTE);
    fleet.set_maintenance(NodeId(4), false);
    fleet.pass(MOMENT);
    assert_eq!(fleet.fragments.fills, 0);
    fleet.pass(SOON);
    assert!(fleet.is_kept());
    assert_eq!((fleet.fragments.fills, fleet.keepers_on(4)), (48, 0));
}

#[test]
fn two_of_six_nodes_return_wiped_or_as_new_nodes() {
    for is_removed in [false, true] {
        let (mut fleet, dead) = (fleet(6, bulk(4, 2), 60), [NodeId(2), NodeId(5)]);
        dead.iter().for_each(|node| fleet.stop(*node));
        fleet.pass(SOON);
        assert_eq!((fleet.keepers_on(2), fleet.incoming()), (64, 0), "no failure domain is free");
        fleet.fragments.are_stuck = true;
        for node in dead {
            if is_removed {
                fleet.leave(node, Departure::Lost);
                fleet.join(CAPACITY, "");
            } else {
                fleet.wipe(node);
            }
        }
        fleet.pass(SOON);
        assert_eq!((fleet.incoming(), fleet.keepers().count()), (2 * FILLS_MAX, 4 * 64 + 2 * FILLS_MAX));
        for node in dead.iter().filter(|_| is_removed) {
            assert_eq!(fleet.state.apply(&Command::RemoveNode(RemoveNode { node: node.0 })).0, Reply::Done);
        }
        fleet.new_leader();
        fleet.pass(SOON);
        fleet.fragments.are_stuck = false;
        fleet.pass(MINUTE);
        assert!(fleet.is_kept());
        assert_eq!((fleet.fragments.fills, fleet.degraded()), (128, 0));
    }
}

#[test]
fn a_failed_or_leaving_store_hands_over_within_its_node() {
    for has_failed in [false, true] {
        let mut fleet = fleet(3, bulk(2, 1), 40);
        fleet.add_store(NodeId(1), CAPACITY);
        let mut process = fleet.state.map().nodes[&NodeId(1)].data.clone().unwrap();
        process.stores[0].leaving = true;
        fleet.state.apply(&match has_failed {
            true => {
                Command::StoreFailed(StoreFailed { node: 1, incarnation: process.incarnation.0, store: 10 })
            }
            false => Command::DataStarted(DataStarted {
                node: 1,
                process: Some((&process).into()),
                ..Default::default()
            }),
        });
        fleet.pass(MINUTE);
        assert!(fleet.is_kept() && fleet.keepers().all(|keeper| keeper.store != StoreId(10)));
        assert_eq!(fleet.fragments.fills, 64);
    }
}

#[test]
fn a_node_leaves_only_when_it_keeps_nothing() {
    let mut fleet = fleet(4, bulk(2, 1), 40);
    let remove = |fleet: &mut Fleet| fleet.state.apply(&Command::RemoveNode(RemoveNode { node: 4 })).0;
    fleet.fragments.are_stuck = true;
    fleet.leave(NodeId(4), Departure::Leaving);
    fleet.pass(MINUTE);
    assert_eq!(fleet.replicas_on(NodeId(4)), 0);
    assert!(matches!(remove(&mut fleet), Reply::Refused(_)));
    fleet.fragments.are_stuck = false;
    fleet.pass(SOON);
    assert!(fleet.is_kept());
    assert_eq!(remove(&mut fleet), Reply::Done);
}

#[test]
fn a_new_node_gets_its_share_of_keepers_and_of_replicas() {
    for (cold_percent, hot_percent) in [(0, 0), (60, 2), (5, 60)] {
        let mut fleet = fleet(3, bulk(2, 1), cold_percent);
        fleet.fill(hot_percent);
        fleet.fragments.are_stuck = true;
        fleet.join(CAPACITY, "");
        fleet.pass(SOON);
        assert_eq!(fleet.incoming(), MOVES_MAX);
        fleet.fragments.are_stuck = false;
        fleet.pass(2 * MINUTE);
        assert!(fleet.is_kept() && fleet.is_even() && fleet.planner.is_settled(), "{:?}", fleet.fills());
        let (keepers, replicas) = (fleet.keepers_on(4), fleet.replicas_on(NodeId(4)));
        assert!((45..=48).contains(&keepers) && (40..=52).contains(&replicas), "{keepers} {replicas}");
        assert_eq!((fleet.fragments.fills, fleet.copies()), (keepers, replicas), "nothing moves twice");
    }
}

#[test]
fn a_rebuild_of_fragments_stops_at_the_fill_limit() {
    let mut fleet = fleet(4, bulk(2, 1), 100);
    fleet.fill(4);
    fleet.stop(NodeId(4));
    fleet.pass(MINUTE);
    let waiting = fleet.keepers_on(4);
    assert!((1..48).contains(&waiting) && fleet.fullest() <= 90 && fleet.degraded() == 0);
    let bytes = waiting as u64 * fleet.fragments.bytes;
    assert_eq!(fleet.planner.shortage(), Shortage { replicas: waiting as u32, bytes });
    fleet.join(CAPACITY, "");
    fleet.pass(2 * MINUTE);
    assert!(fleet.is_kept() && fleet.fullest() <= 85, "{:?}", fleet.fills());
}

#[test]
fn fills_are_cancelled_when_their_stores_become_too_full() {
    let mut fleet = stuck_fleet();
    fleet.cool(110);
    fleet.pass(MOMENT);
    fleet.fragments.are_stuck = false;
    fleet.pass(SOON);
    assert!(fleet.fullest() <= 95 && fleet.planner.shortage().replicas > 0, "{:?}", fleet.fills());
    assert_eq!((fleet.fragments.fills, fleet.incoming()), (48, 0));
}

#[test]
fn fills_that_wait_for_room_stay_until_another_store_has_some() {
    let mut fleet = stuck_fleet();
    fleet.stop_fills();
    fleet.pass(SOON);
    assert_eq!((fleet.fragments.fills, fleet.incoming()), (48, 48));
    fleet.join(CAPACITY, "");
    fleet.pass(SOON);
    assert!(fleet.keepers().filter(|keeper| keeper.is_incoming).all(|keeper| keeper.node == NodeId(5)));
    fleet.fragments.are_stuck = false;
    fleet.pass(SOON);
    assert_eq!(fleet.keepers_on(4), 0);
}

#[test]
fn fills_are_cancelled_when_the_old_keeper_returns() {
    let mut fleet = stuck_fleet();
    fleet.start(NodeId(4));
    fleet.pass(SOON);
    assert!(fleet.is_kept(), "{} fills go on", fleet.incoming());
    assert_eq!((fleet.fragments.fills, fleet.keepers_on(4)), (48, 48));
}

#[test]
fn a_fill_goes_elsewhere_when_it_stalls_or_its_node_dies() {
    let mut fleet = stuck_fleet();
    fleet.join(CAPACITY, "");
    fleet.pass(MINUTE);
    assert_eq!(fleet.keepers_on(5), 0);
    fleet.pass(STALLED_AFTER);
    assert_eq!((fleet.keepers_on(5), fleet.incoming()), (FILLS_MAX, FILLS_MAX));
    fleet.stop(NodeId(5));
    fleet.pass(MOMENT);
    assert_eq!((fleet.keepers_on(5), fleet.incoming()), (0, 48));
}

/// One damaged fragment kept a fill from ending. Its cancellation deleted all fragments that it had rebuilt.
#[test]
fn a_stuck_fill_keeps_the_only_copy_of_its_fragments() {
    let mut fleet = stuck_fleet();
    (fleet.copy_bytes, fleet.fragments.are_stuck) = (fleet.fragments.bytes * 3 / 4, false);
    fleet.pass(Duration::from_millis(1));
    fleet.fragments.are_stuck = true;
    fleet.pass(STALLED_AFTER + MINUTE);
    fleet.stop(NodeId(1));
    fleet.new_leader();
    fleet.pass(MOMENT);
    fleet.start(NodeId(1));
    fleet.pass(SOON);
    assert_eq!((fleet.incoming(), fleet.fragments.fills), (48, 48));
}

#[test]
fn keepers_that_cannot_be_rebuilt_stay_until_they_return() {
    let mut fleet = fleet(6, bulk(4, 2), 40);
    (4..=6).for_each(|node| fleet.stop(NodeId(node)));
    fleet.join(CAPACITY, "");
    fleet.pass(MINUTE);
    assert_eq!((fleet.keepers().count(), fleet.fragments.fills), (6 * 64, 0));
    fleet.start(NodeId(4));
    fleet.pass(MINUTE);
    assert_eq!((fleet.keepers_on(7), fleet.incoming()), (64, 0));
}

#[test]
fn fragments_of_a_tier_move_to_new_hard_disks_and_replicas_stay() {
    let (media, cold_media) = (Some(Media::Ssd.to_message()), Some(Media::Hdd.to_message()));
    let mut fleet = fleet(4, PolicyChange { media, cold_media, ..bulk(0, 0) }, 30);
    let copies = fleet.copies();
    (0..3).for_each(|_| fleet.join_hard_disk(CAPACITY));
    fleet.pass(2 * MINUTE);
    assert!(fleet.is_kept());
    assert_eq!(([5, 6, 7].map(|node| fleet.keepers_on(node)), fleet.fragments.fills), ([64; 3], 192));
    fleet.cool(88);
    fleet.fill(2);
    fleet.pass(MINUTE);
    assert_eq!((fleet.copies(), fleet.fragments.fills), (copies, 192));
}

#[test]
fn a_switch_needs_the_present_epoch_and_a_live_keeper() {
    let fleet = stuck_fleet();
    let groups = &mut fleet.state.groups().map(|(_, group)| group);
    let (group, keeper) =
        groups.find_map(|group| Some((group, group.keepers.iter().find(|one| one.is_incoming)?))).unwrap();
    let switches = |epoch, node, health| {
        let (mut nodes, targets) = (all_up(&fleet), &Targets::new());
        nodes.get_mut(&node).unwrap().health = health;
        let view = View {
            reach: &Default::default(),
            now: BootTime(0),
            state: &fleet.state,
            nodes: &nodes,
            targets,
            just_elected: false,
        };
        let proposal = Proposal { group: group.id, epoch, node, change: ProposedChange::SwitchKeeper };
        crate::placement::keepers::decide(&view, &[], &[proposal, proposal], &[], false).len()
    };
    assert_eq!(switches(group.epoch, keeper.node, Health::Up), 1);
    assert_eq!(switches(Epoch(group.epoch.0 - 1), keeper.node, Health::Up), 0);
    assert_eq!(switches(group.epoch, keeper.node, Health::Gone), 0);
    assert_eq!(switches(group.epoch, NodeId(4), Health::Up), 0);
}

#[test]
fn a_forecast_names_the_fills_that_follow() {
    let mut fleet = fleet(3, bulk(2, 1), 60);
    fleet.join(CAPACITY, "");
    let (mut state, mut usage, nodes, out) =
        (fleet.state.clone(), fleet.usage(), &all_up(&fleet), &[].into());
    let (mut planner, mut bytes) = (SpacePlanner::default(), 0);
    for _ in 0..10 {
        planner.update(&PlanInput { now: BootTime(0), state: &state, nodes, out, usage: &usage });
        let filled: u64 = planner.complete_keepers(&mut state, &mut usage).iter().map(|new| new.bytes).sum();
        assert_eq!(planner.waiting_keeper_bytes(), filled);
        bytes += filled;
    }
    fleet.pass(MINUTE);
    assert_eq!(bytes, fleet.fragments.fills as u64 * fleet.fragments.bytes);
    assert_eq!(usage.stores, fleet.usage().stores);
}

#[test]
fn a_crowded_store_gives_away_keepers_although_fragments_are_balanced() {
    let (fleet, crowded) = (fleet(4, bulk(2, 1), 64), (NodeId(1), StoreId(10)));
    let (mut state, mut usage, nodes, out) =
        (fleet.state.clone(), fleet.usage(), &all_up(&fleet), &[].into());
    // Each keeper takes one percent.
    usage.stores.get_mut(&crowded).unwrap().used_bytes = CAPACITY * 895 / 1000;
    let mut planner = SpacePlanner::default();
    let moves = [(); 2].map(|()| {
        planner.update(&PlanInput { now: BootTime(0), state: &state, nodes, out, usage: &usage });
        planner.complete_keepers(&mut state, &mut usage).len()
    });
    assert_eq!((moves, usage.stores[&crowded].used_bytes * 100 / CAPACITY), ([5, 0], 84));
}
