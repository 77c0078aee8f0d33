use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::map::ClusterMap;

use super::*;
use crate::sample;
use crate::state::command::{
    AdvanceMove, CloneSnapshot, Command, DeleteVolume, EndSnapshot, LimitVolume, NewSnapshots, ResizeVolume,
    SetPolicy,
};

/// A cluster with volume `vm`, which has three replicas, and a policy for two.
fn cluster() -> ClusterState {
    let mut state = sample::at_level(&sample::state(3, 3), FeatureLevel::POLICIES);
    let two = xsan_formats::proto::PolicyChange {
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
    let command = Command::SetPolicy(SetPolicy {
        volume: volume(state, name).id.0,
        policy: policy.into(),
        related,
        replica_count: 0,
    });
    match state.apply(&command).0 {
        Reply::Refused(refusal) => Err(refusal.code),
        _ => Ok(()),
    }
}

/// Brings a move from this stage to the next one.
fn advance(state: &mut ClusterState, lineage: Lineage, stage: MoveStage) {
    let (version, since) = (state.version(), state.map.moves[&lineage].since.0);
    let stale = AdvanceMove { lineage: lineage.0, stage: stage as u32, since: since - 1 };
    assert!(
        state.apply(&Command::AdvanceMove(stale)).1.is_empty(),
        "it was meant for an earlier stage of this kind"
    );
    assert_eq!(
        state.apply(&Command::AdvanceMove(AdvanceMove { lineage: lineage.0, stage: stage as u32, since })).0,
        Reply::Done
    );
    assert!(state.version() > version);
    let again =
        state.apply(&Command::AdvanceMove(AdvanceMove { lineage: lineage.0, stage: stage as u32, since }));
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
    state.apply(&Command::BeginSnapshot(new.into()));
    state.apply(&Command::EndSnapshot(EndSnapshot { request: 7, taken: true }));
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
    let message = xsan_formats::proto::ClusterMap::from(&state.map);
    assert_eq!(ClusterMap::try_from(message), Ok(state.map.clone()));
}

#[test]
fn volumes_that_share_data_move_together() {
    let mut state = cluster();
    let vm = volume(&state, "vm");
    let new =
        NewSnapshots { snapshots: vec![(vm.id, "a".into())], created_unix_ms: 0, request: 7, content_id: 0 };
    state.apply(&Command::BeginSnapshot(new.into()));
    state.apply(&Command::EndSnapshot(EndSnapshot { request: 7, taken: true }));
    let snapshot = volume(&state, "vm@a").id;
    let clone = CloneSnapshot { snapshot: snapshot.0, name: "web".into(), created_unix_ms: 0, request: 8 };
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
    let one = xsan_formats::proto::PolicyChange {
        name: "two".into(),
        replica_count: Some(1),
        ..Default::default()
    };
    assert!(matches!(state.apply(&Command::ChangePolicy(one.clone())).0, Reply::Policy(_)));
    assert_eq!(state.map.moves.len(), 1);
    let three = xsan_formats::proto::PolicyChange { replica_count: Some(3), ..one };
    let Reply::Refused(refusal) = state.apply(&Command::ChangePolicy(three)).0 else {
        panic!("the volume moves already")
    };
    assert_eq!(refusal.code, Code::VolumeMoving);
    let vm = volume(&state, "vm").id;
    assert_eq!(state.apply(&Command::DeleteVolume(DeleteVolume { volume: vm.0 })).0, Reply::Done);
    assert!(state.map.moves.is_empty(), "the data is deleted in both pools");
}

fn at_fifth_level() -> ClusterState {
    let mut state = cluster();
    state.map.feature_level = FeatureLevel::FIFTH;
    state.publish_settings();
    state
}

/// Regression: going back was refused with 320, also when the move could never end.
#[test]
fn a_move_is_reversed_by_the_earlier_policy_or_by_a_cancellation() {
    for is_cancelled in [false, true] {
        let mut state = at_fifth_level();
        let before = volume(&state, "vm");
        set(&mut state, "vm", "two", false).expect("the policy exists");
        let Move { to, pool, .. } = state.map.moves[&before.lineage];
        advance(&mut state, before.lineage, MoveStage::Announced);
        if is_cancelled {
            state.apply(&Command::CancelMove(CancelMove { lineage: to.0 }));
        } else {
            set(&mut state, "vm", "default", false)
                .expect("it names no replica count, and the earlier one holds");
        }
        let epochs =
            |state: &ClusterState| state.map.groups.values().map(|group| group.epoch.0).collect::<Vec<_>>();
        assert_eq!(epochs(&state), [1; 512]);
        advance(&mut state, before.lineage, MoveStage::Turning);
        assert_eq!((volume(&state, "vm").lineage, epochs(&state)), (to, vec![2; 512]));
        advance(&mut state, to, MoveStage::Copying);
        advance(&mut state, to, MoveStage::Done);
        assert_eq!((state.volumes.earlier(before.id), volume(&state, "vm")), (None, before));

        assert_eq!(state.unused_pools(), [pool].into());
        let known = state.map.clone();
        state.apply(&Command::RemovePool(xsan_formats::proto::command::RemovePool { pool: pool.0.into() }));
        assert!(state.map.has_removed(pool) && state.map.groups.len() == 256);
        assert_eq!(known.changed_by(state.map.changes_since(&known).remove(0)).as_ref(), Ok(&state.map));
    }
}

#[test]
fn a_count_of_its_own_moves_a_volume_and_keeps_its_other_values() {
    let mut state = sample::state(4, 3);
    let change = |count| xsan_formats::proto::PolicyChange {
        name: "gold".into(),
        replica_count: Some(count),
        ..Default::default()
    };
    state.apply(&Command::CreatePolicy(change(3)));
    set(&mut state, "vm", "gold", false).expect("it has three replicas");
    let id = volume(&state, "vm").id;
    let limits = xsan_formats::proto::LimitsChange { iops_max: Some(500), ..Default::default() };
    state.apply(&Command::LimitVolume(LimitVolume { volume: id.0, change: Some(limits) }));
    let before = volume(&state, "vm");
    let give = |state: &mut ClusterState, policy: &str, replica_count| {
        let command = SetPolicy { volume: id.0, policy: policy.into(), related: false, replica_count };
        match state.apply(&Command::SetPolicy(command)) {
            (Reply::Refused(refusal), _) => Err(refusal.code),
            (_, changes) => Ok(!changes.is_empty()),
        }
    };
    let count =
        |state: &ClusterState| state.map.pools[&state.destination(&volume(state, "vm"))].replica_count;
    assert!([5, 200, 1000].iter().all(|count| give(&mut state, "", *count).is_err()));
    assert_eq!([(); 2].map(|()| give(&mut state, "", 2)), [Ok(true), Ok(false)]);
    assert_eq!((count(&state), volume(&state, "vm")), (2, before.clone()));
    assert_eq!(state.own_values(id), ["replica_count", "iops_max"]);
    state.apply(&Command::CancelMove(CancelMove { lineage: before.lineage.0 }));
    assert_eq!((count(&state), state.own_values(id)), (3, vec!["iops_max".to_owned()]));

    give(&mut state, "", 2).expect("it was accepted before");
    state.apply(&Command::ChangePolicy(change(4)));
    assert_eq!(count(&state), 2, "the policy does not reverse the move");
    assert_eq!([(); 2].map(|()| give(&mut state, "gold", 2)), [Ok(true), Ok(false)]);
    assert_eq!((count(&state), state.own_values(id)), (2, vec!["replica_count".to_owned()]));
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(&state));
}

#[test]
fn no_store_can_get_more_groups_than_its_checkpoint_lists() {
    let mut state = at_fifth_level();
    let mut create = |min_replicas: u8| {
        let pool = Pool { replica_count: 1, min_replicas, group_count: 1, ..Pool::default() };
        state.pool_for("vm", &pool, &mut Touched::default()).map(drop)
    };
    assert!((1..xsan_formats::limits::POOLS_MAX as u8).all(|kind| create(kind).is_ok()));
    assert_eq!(create(u8::MAX), Err(StateError::TooManyPools));
}

/// Earlier releases left data behind the end of a volume that shrank.
#[test]
fn an_older_volume_grows_only_after_a_truncation_and_none_runs_during_a_move() {
    use xsan_formats::proto::command::{BeginErasure, EndErasure};
    let mut state = at_fifth_level();
    let id = volume(&state, "vm").id;
    state.volumes.edit(id).ends_clean = false;
    let resize = |state: &mut ClusterState, size_bytes| match state
        .apply(&Command::ResizeVolume(ResizeVolume { name: "vm".into(), size_bytes, allow_shrink: true }))
        .0
    {
        Reply::Refused(refusal) => Err(refusal.code),
        _ => Ok(()),
    };
    assert_eq!(resize(&mut state, 2 << 30), Err(Code::VolumeErasing));
    state.apply(&Command::BeginErasure(BeginErasure { volume: id.0 }));
    assert_eq!(set(&mut state, "vm", "two", false), Err(Code::VolumeErasing));
    let since = volume(&state, "vm").erasing_since.expect("it has begun").0;
    state.apply(&Command::EndErasure(EndErasure { volume: id.0, since }));
    assert_eq!((resize(&mut state, 2 << 30), set(&mut state, "vm", "two", false)), (Ok(()), Ok(())));
    assert_eq!(resize(&mut state, 1 << 30), Err(Code::VolumeMoving));
}

/// Regression: a clone dropped the limits of `volume qos`, and reads of a snapshot had none.
#[test]
fn snapshots_and_clones_have_the_limits_of_their_volume() {
    let mut state = at_fifth_level();
    let id = volume(&state, "vm").id;
    let limit = |iops| {
        let change = xsan_formats::proto::LimitsChange { iops_max: Some(iops), ..Default::default() };
        Command::LimitVolume(LimitVolume { volume: id.0, change: Some(change) })
    };
    state.apply(&limit(500));
    state.apply(&Command::BeginSnapshot(
        NewSnapshots { snapshots: vec![(id, "a".into())], request: 7, ..Default::default() }.into(),
    ));
    state.apply(&Command::EndSnapshot(EndSnapshot { request: 7, taken: true }));
    let snapshot = volume(&state, "vm@a").id;
    state.apply(&Command::CloneSnapshot(CloneSnapshot {
        snapshot: snapshot.0,
        name: "clone".into(),
        created_unix_ms: 0,
        request: 8,
    }));
    let limits = |state: &ClusterState| ["vm@a", "clone"].map(|name| volume(state, name).limits.iops_max);
    assert_eq!(limits(&state), [500, 500]);
    state.apply(&limit(900));
    assert_eq!(limits(&state), [900, 500]);
}
