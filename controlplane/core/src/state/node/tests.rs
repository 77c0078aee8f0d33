use std::collections::BTreeSet;
use std::time::Duration;

use super::super::command::{Command, DataStarted, Open};
use super::*;
use crate::lease::{Beat, LeaseTable};
use crate::placement::planner::Planner;
use crate::placement::usage::Usage;
use crate::sample;
use crate::time::BootTime;

const NODE: NodeId = NodeId(2);
const NEXT: Incarnation = Incarnation(20);

/// The next process of the node, after a boot of its host.
fn open() -> DataProcess {
    DataProcess { boot_id: BootId(8), ..sample::process(StoreId(2), NEXT) }
}

fn opening() -> DataProcess {
    DataProcess { stores: Vec::new(), opens_stores: true, ..open() }
}

fn register(state: &mut ClusterState, process: DataProcess, damaged_stores: Vec<DamagedStore>) {
    let replaces = state.registered(NODE);
    let command = Command::DataStarted(DataStarted {
        node: NODE.0,
        process: Some((&process).into()),
        damaged_stores: damaged_stores.iter().map(Into::into).collect(),
        replaces: replaces.map_or(0, |run| run.0),
    });
    assert!(matches!(state.apply(&command).0, Reply::Done));
}

/// Applies one plan of a leader that has just heard all nodes.
fn plan(state: &mut ClusterState) {
    let now = BootTime(1);
    let mut leases = LeaseTable::new(now, Duration::ZERO);
    for node in state.map().nodes.keys().copied() {
        let (incarnation, map_version) = (state.registered(node), state.version());
        let beat = Beat { node, incarnation, stopped: None, sent: now, map_version, heard: now };
        leases.on_beat(now, &beat, incarnation, true).expect("a lease");
    }
    let changes = Planner::default().plan(now, state, &mut leases, &[], &BTreeSet::new(), &Usage::default());
    state.apply(&Command::ReconfigureGroups(changes.into_iter().collect()));
}

fn is_in_a_group(state: &ClusterState) -> bool {
    state.map().groups.values().flat_map(Group::replicas).any(|member| member.incarnation == NEXT)
}

#[test]
fn the_second_registration_keeps_attachments_and_reports_damage() {
    let mut state = sample::state(3, 3);
    register(&mut state, opening(), Vec::new());
    let data = state.map().nodes[&NODE].data.clone().unwrap();
    assert_eq!((data.stores.len(), data.boot_id), (1, BootId(7)), "as while the node was down");
    assert_eq!([opening(), open()].map(|process| state.must_register(NODE, &process)), [false, true]);
    assert!(ClusterState::from_image(state.image()).unwrap().opens_stores(NODE));
    state.apply(&Command::Open(Open {
        volume: "vm".into(),
        node: NODE.0,
        incarnation: NEXT.0,
        owner: String::new(),
        is_local: false,
    }));

    register(&mut state, open(), vec![DamagedStore { store: StoreId(2), intact_groups: Vec::new() }]);
    // A copy of the first registration may be committed late.
    register(&mut state, opening(), Vec::new());
    assert_eq!(state.map().nodes[&NODE].data, Some(open()));
    assert_eq!(state.map().volume_named("vm").unwrap().attached_nodes, [NODE]);
    assert!(state.map().groups.keys().all(|group| state.nodes.is_damaged(NODE, *group)));
}

#[test]
fn no_group_names_a_process_before_its_stores_are_open() {
    let mut state = sample::state(3, 3);
    register(&mut state, opening(), Vec::new());
    let created = state.apply(&Command::CreateVolume(sample::new_volume("single", 1).into())).0;
    assert!(matches!(created, Reply::Volume(_)));
    plan(&mut state);
    assert!(!is_in_a_group(&state));
    register(&mut state, open(), Vec::new());
    plan(&mut state);
    assert!(is_in_a_group(&state));
}

#[test]
fn before_the_upgrade_a_process_registers_only_with_its_stores() {
    let state = sample::at_level(&sample::state(3, 3), FeatureLevel::FIRST);
    assert_eq!([opening(), open()].map(|process| state.must_register(NODE, &process)), [false, true]);
}

#[test]
fn a_store_that_returns_to_a_running_process_reports_its_losses() {
    let (mut state, mut process) = (sample::state(3, 3), open());
    state.map.feature_level = FeatureLevel::RETURNING_DISKS;
    register(&mut state, DataProcess { stores: Vec::new(), ..open() }, Vec::new());
    process.stores[0].failed_before = true;
    let damage = DamagedStore { store: process.stores[0].id, intact_groups: Vec::new() };
    register(&mut state, process, vec![damage]);
    for group in state.map().groups.values() {
        assert!(state.nodes.is_damaged(NODE, group.id) && group.member(NODE).unwrap().boot_id == BootId(0));
    }
}
