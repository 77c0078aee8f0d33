use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::map::ClusterMap;

use super::*;
use crate::sample;
use crate::state::command::{Command, NewClone, NewSnapshots};

/// A cluster with volume `vm`, which has three replicas, and a policy for two.
fn cluster() -> ClusterState {
    let mut state = sample::state(3, 3);
    state.map.feature_level = FeatureLevel::POLICIES;
    let two = xsan_protocol::proto::PolicyChange {
        name: "two".into(),
        replica_count: Some(2),
        ..Default::default()
    };
    assert!(matches!(state.apply(&Command::CreatePolicy(two)).0, Reply::Policy(_)));
    state
}

fn volume(state: &ClusterState, name: &str) -> Volume {
    state.map.volume_named(name).expect("the volume exists").clone()
}

fn set(state: &mut ClusterState, name: &str, policy: &str, related: bool) -> Result<(), Code> {
    let command = Command::SetPolicy { volume: volume(state, name).id, policy: policy.into(), related };
    match state.apply(&command).0 {
        Reply::Refused(refusal) => Err(refusal.code),
        _ => Ok(()),
    }
}

/// Brings a move from this stage to the next one.
fn advance(state: &mut ClusterState, lineage: Lineage, stage: MoveStage) {
    let version = state.version();
    assert_eq!(state.apply(&Command::AdvanceMove { lineage, stage }).0, Reply::Done);
    assert!(state.version() > version);
    let again = state.apply(&Command::AdvanceMove { lineage, stage });
    assert!(again.1.is_empty(), "a stage ends once");
    assert_eq!(ClusterState::from_image(state.image()).expect("a valid state"), *state);
}

#[test]
fn a_volume_gets_a_new_lineage_with_its_snapshots() {
    let mut state = cluster();
    let before = volume(&state, "vm");
    let new = NewSnapshots {
        snapshots: vec![(before.id, "a".into())],
        created_unix_ms: 0,
        request: 7,
        content_id: 0,
    };
    state.apply(&Command::BeginSnapshot(new));
    state.apply(&Command::EndSnapshot { request: 7, taken: true });
    set(&mut state, "vm", "two", false).expect("the policy exists");
    let (lineage, layers) = (before.lineage, state.map.layers.len());
    let one = state.map.moves[&lineage];
    assert_eq!((volume(&state, "vm").pool, one.stage), (before.pool, MoveStage::Announced));
    assert_eq!(set(&mut state, "vm", "capacity", false), Err(Code::VolumeMoving));
    assert_eq!(set(&mut state, "vm", "two", false), Ok(()), "a repeated request");
    advance(&mut state, lineage, MoveStage::Announced);
    advance(&mut state, lineage, MoveStage::Copying);
    for name in ["vm", "vm@a"] {
        let moved = volume(&state, name);
        assert_eq!((moved.lineage, moved.pool), (one.to, one.pool));
    }
    assert!(state.map.layers.keys().all(|(of, _)| *of == one.to) && state.map.layers.len() == layers);
    advance(&mut state, lineage, MoveStage::Done);
    assert!(state.map.moves.is_empty());
    let message = xsan_protocol::proto::ClusterMap::from(&state.map);
    assert_eq!(ClusterMap::try_from(message), Ok(state.map.clone()));
}

#[test]
fn volumes_that_share_data_move_together() {
    let mut state = cluster();
    let vm = volume(&state, "vm");
    let new =
        NewSnapshots { snapshots: vec![(vm.id, "a".into())], created_unix_ms: 0, request: 7, content_id: 0 };
    state.apply(&Command::BeginSnapshot(new));
    state.apply(&Command::EndSnapshot { request: 7, taken: true });
    let snapshot = volume(&state, "vm@a").id;
    let clone = NewClone { snapshot, name: "web".into(), created_unix_ms: 0, request: 8 };
    assert!(matches!(state.apply(&Command::CloneSnapshot(clone)).0, Reply::Volume(_)));
    assert_eq!(set(&mut state, "web", "two", false), Err(Code::DataShared));
    assert_eq!(set(&mut state, "web", "two", true), Ok(()));
    assert_eq!((volume(&state, "vm").policy, state.map.moves.len()), ("two".into(), 1));
}

#[test]
fn a_changed_policy_moves_its_volumes() {
    let mut state = cluster();
    set(&mut state, "vm", "two", false).expect("the policy exists");
    let lineage = volume(&state, "vm").lineage;
    for stage in [MoveStage::Announced, MoveStage::Copying, MoveStage::Done] {
        advance(&mut state, lineage, stage);
    }
    let one = xsan_protocol::proto::PolicyChange {
        name: "two".into(),
        replica_count: Some(1),
        ..Default::default()
    };
    assert!(matches!(state.apply(&Command::ChangePolicy(one.clone())).0, Reply::Policy(_)));
    assert_eq!(state.map.moves.len(), 1);
    let three = xsan_protocol::proto::PolicyChange { replica_count: Some(3), ..one };
    let Reply::Refused(refusal) = state.apply(&Command::ChangePolicy(three)).0 else {
        panic!("the volume moves already")
    };
    assert_eq!(refusal.code, Code::VolumeMoving);
    let vm = volume(&state, "vm").id;
    assert_eq!(state.apply(&Command::DeleteVolume { volume: vm }).0, Reply::Done);
    assert!(state.map.moves.is_empty(), "the data is deleted in both pools");
}
