//! The first keepers of a pool, the rules for changes, and the commands that count keepers.

use xsan_formats::cold::FragmentGroup;
use xsan_formats::error::Code;
use xsan_formats::ids::{Incarnation, StoreId};
use xsan_formats::map::{DataProcess, change_where};
use xsan_formats::policy::Media;
use xsan_formats::proto::{Inventory, StoreInventory};

use super::*;
use crate::sample;
use crate::state::command::{Command, DataStarted, LeaveNode, SetMaintenance};

fn refusal(state: &mut ClusterState, command: Command) -> Option<Code> {
    match state.apply(&command).0 {
        Reply::Refused(refusal) => Some(refusal.code),
        _ => None,
    }
}

fn leave(state: &mut ClusterState, node: u32, departure: Departure) -> Option<Code> {
    refusal(state, Command::LeaveNode(LeaveNode { node, departure: departure.to_message() }))
}

fn restart(state: &mut ClusterState, node: u32, change: impl FnOnce(&mut Vec<Store>)) {
    let old = state.map.nodes[&NodeId(node)].data.clone().unwrap();
    let replaces = old.incarnation.0;
    let mut process = DataProcess { incarnation: Incarnation(replaces + 100), ..old };
    change(&mut process.stores);
    let started = DataStarted { node, process: Some((&process).into()), replaces, damaged_stores: vec![] };
    assert_eq!(refusal(state, Command::DataStarted(started)), None);
}

fn first_group(state: &ClusterState) -> Group {
    state.map.groups.values().next().unwrap().clone()
}

#[test]
fn each_node_gets_each_position_about_equally_often() {
    for (nodes, data, parity) in [(3, 2, 1), (6, 4, 2), (7, 4, 2), (10, 2, 2)] {
        let state = sample::coded(nodes, data, parity);
        let all = Vec::from_iter(state.map.groups.values().flat_map(|group| &group.keepers));
        assert_eq!(all.len() as u32, 256 * (data + parity));
        assert!(state.map.groups.values().all(|group| state.problem_of(group, &group.keepers).is_none()));
        for keeper in &all[..50] {
            let count = all.iter().filter(|other| *other == keeper).count() as u32;
            assert!(count.abs_diff(256 / nodes) <= 3, "{count} times {keeper:?} of {nodes} nodes");
        }
    }
}

#[test]
fn first_keepers_follow_capacity_media_and_racks() {
    let mut state = sample::racks(&["a", "a", "b", "c"], 3);
    for (node, capacity_bytes) in [(1, 3000), (2, 1000), (3, 10)] {
        let id = StoreId(10 * u64::from(node));
        restart(&mut state, node, |stores| {
            stores.push(Store { id, capacity_bytes, media: "hdd".into(), ..Store::default() })
        });
    }
    let pool =
        Pool { group_count: 256, code: Some(ErasureCode::ALL[0]), cold_media: Media::Hdd, ..Pool::default() };
    let all = state.first_keepers(&pool, &state.candidates_for_new(&pool)).unwrap().concat();
    let count = |store| all.iter().filter(|keeper| keeper.store == StoreId(store)).count();
    assert_eq!([10, 20, 30, 4].map(count), [192, 64, 256, 256]);
}

#[test]
fn a_change_keeps_the_invariants_and_starts_an_epoch() {
    let mut state = sample::coded(4, 2, 1);
    let group = first_group(&state);
    let [a, b, c] = group.keepers[..] else { panic!("2+1 has three keepers") };
    let node = (1..=4).map(NodeId).find(|node| ![a.node, b.node, c.node].contains(node)).unwrap();
    let new = Keeper { node, store: StoreId(node.0.into()), ..c };
    let incoming = Keeper { is_incoming: true, ..new };
    let changes = |state: &mut ClusterState, expected, keepers: &[Keeper]| {
        let change = KeeperChange { group: group.id, expected, keepers: keepers.to_vec() };
        !state.apply(&Command::ChangeKeepers([change].into_iter().collect())).1.is_empty()
    };
    for keepers in [
        &[a, b][..],
        &[a, b, new],
        &[a, b, incoming],
        &[a, b, incoming, c],
        &[a, b, c, Keeper { is_incoming: true, ..c }],
        &[a, b, c, Keeper { node: a.node, ..incoming }],
        &[a, b, c, Keeper { node: NodeId(9), ..incoming }],
        &[a, b, c, Keeper { position: 3, ..incoming }],
    ] {
        assert!(!changes(&mut state, group.epoch, keepers), "{keepers:?}");
    }
    assert!(changes(&mut state, group.epoch, &[a, b, c, incoming]));
    assert!(!changes(&mut state, group.epoch, &[a, b, new]));
    assert!(changes(&mut state, group.epoch.next(), &[a, b, new]));
    leave(&mut state, a.node.0, Departure::Lost);
    assert!(changes(&mut state, group.epoch.next().next(), &[b, new]));
    assert_eq!(first_group(&state).members, group.members);
    assert!(ClusterState::from_image(state.image()).unwrap() == state);
}

/// With renumbered disks on many nodes, all positions became vacant, and empty keepers replaced the intact ones.
#[test]
fn a_lost_store_vacates_its_position_only_if_the_others_can_decode() {
    let wipe: fn(&mut Store) = |store| store.id.0 += 10;
    let unplug: fn(&mut Store) =
        |store| (store.id, store.device) = (StoreId(store.id.0 + 10), "/dev/y".into());
    let fail: fn(&mut Store) = |store| store.failed = true;
    let give_up: fn(&mut Store) = |store| (store.failed, store.leaving) = (true, true);
    for (change, count, epoch) in [(wipe, 2, 2), (unplug, 3, 1), (fail, 3, 1), (give_up, 2, 2)] {
        let mut state = sample::coded(3, 2, 1);
        for node in 1..=3 {
            restart(&mut state, node, |stores| change(&mut stores[0]));
            let group = first_group(&state);
            assert_eq!((group.keepers.len(), group.epoch.0), (count, epoch));
            assert_eq!(state.working_keepers(&group).count() as u32, 3 - node);
        }
    }
}

#[test]
fn maintenance_and_removal_count_keepers() {
    let mut state = sample::coded(5, 4, 1);
    assert_eq!(leave(&mut state, 5, Departure::Leaving), Some(Code::NodeNeeded));
    // With this minimum, the replicas can do without any two nodes.
    change_where(&mut state.map.pools, |_| true, |pool| pool.min_replicas = 1);
    let mut enter =
        |node, force| refusal(&mut state, Command::SetMaintenance(SetMaintenance { node, on: true, force }));
    assert_eq!(
        [enter(1, false), enter(2, false), enter(2, true)],
        [None, Some(Code::MaintenanceStopsIo), None]
    );
    assert_eq!(state.stopped_without(NodeId(2), |node| node != NodeId(1)).len(), 256);
    sample::add_node(&mut state, 6);
    assert_eq!(leave(&mut state, 5, Departure::Leaving), None);
}

#[test]
fn recovery_and_reseed_count_keepers() {
    let state = sample::coded(3, 2, 1);
    let lacking = |nodes| state.groups_undecodable_at(nodes).len();
    assert_eq!((lacking(&[NodeId(1)]), lacking(&[NodeId(1), NodeId(3)])), (256, 0));
    let group = first_group(&state);
    let Keeper { node, store, .. } = group.keepers[0];
    let is_later = |position, epoch| {
        let epochs = [(FragmentGroup::new(group.id, ErasureCode::ALL[0], position).id().0, epoch)].into();
        let stores = vec![StoreInventory { store: store.0, epochs, ..StoreInventory::default() }];
        state.first_later_change(node, &Inventory { stores, ..Inventory::default() }).is_some()
    };
    assert_eq!([is_later(0, 1), is_later(0, 2), is_later(1, 1)], [false, true, true]);
}
