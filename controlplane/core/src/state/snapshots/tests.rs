use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::proto;

use super::super::command::{
    CloneSnapshot, Command, DeleteVolume, DropLayer, EndSnapshot, Flatten, LimitVolume, RenameVolume,
    ResizeVolume, RollBack, ServePool, SetPolicy,
};
use super::super::tests::{cluster, new_volume};
use xsan_formats::map::Merges;

use super::*;

const VOLUME: VolumeId = VolumeId(1);

/// A cluster with volume `vm`.
fn state() -> ClusterState {
    let mut state = cluster();
    state.map.feature_level = FeatureLevel::HIGHEST;
    assert!(matches!(state.apply(&new_volume("vm", 1)).0, Reply::Volume(_)));
    state
}

fn begin(state: &mut ClusterState, snapshots: &[(VolumeId, &str)], request: u64) -> Reply {
    let snapshots = snapshots.iter().map(|(volume, name)| (*volume, (*name).to_owned())).collect();
    state
        .apply(&Command::BeginSnapshot(
            NewSnapshots { snapshots, created_unix_ms: 7, request, content_id: 0 }.into(),
        ))
        .0
}

fn take(state: &mut ClusterState, name: &str, request: u64) -> Volume {
    assert_eq!(begin(state, &[(VOLUME, name)], request), Reply::Done);
    assert_eq!(state.apply(&Command::EndSnapshot(EndSnapshot { request, taken: true })).0, Reply::Done);
    named(state, &format!("vm@{name}"))
}

fn named(state: &ClusterState, name: &str) -> Volume {
    state.map.volume_named(name).expect("it exists").clone()
}

fn code(reply: Reply) -> Code {
    match reply {
        Reply::Refused(refusal) => refusal.code,
        other => panic!("not refused: {other:?}"),
    }
}

fn clone(state: &mut ClusterState, snapshot: VolumeId, name: &str) -> Reply {
    let new = CloneSnapshot { snapshot: snapshot.0, name: name.to_owned(), created_unix_ms: 8, request: 99 };
    state.apply(&Command::CloneSnapshot(new)).0
}

/// The numbers of all layers.
fn layers(state: &ClusterState) -> Vec<u32> {
    state.map.layers.keys().map(|(_, layer)| layer.0).collect()
}

/// Whether the state equals itself after a restart, and its map is valid.
fn check_image(state: &ClusterState) {
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(state));
}

#[test]
fn a_snapshot_keeps_the_layer_and_the_volume_gets_a_new_one() {
    let mut state = state();
    let before = named(&state, "vm");
    assert_eq!(begin(&mut state, &[(VOLUME, "a")], 5), Reply::Done);
    assert_eq!(state.map.frozen_layer(&named(&state, "vm")), Some(before.top));
    assert_eq!(state.freezes()[0].since, state.version());
    check_image(&state);
    assert_eq!(code(begin(&mut state, &[(VOLUME, "b")], 6)), Code::Busy);
    assert_eq!(begin(&mut state, &[(VOLUME, "a")], 5), Reply::Done, "a repeated request changes nothing");
    let end = Command::EndSnapshot(EndSnapshot { request: 5, taken: true });
    assert_eq!(state.apply(&end).0, Reply::Done);
    assert!(state.apply(&end).1.is_empty(), "a repeated end changes nothing");
    let (volume, snapshot) = (named(&state, "vm"), named(&state, "vm@a"));
    assert_eq!((snapshot.top, snapshot.snapshot_of), (before.top, Some(VOLUME)));
    assert_eq!(volume.handle, before.handle, "clients of the volume notice nothing");
    assert_eq!(state.map.layers.get(&(volume.lineage, volume.top)), Some(&Some(before.top)));
    assert!(snapshot.handle != volume.handle && volume.frozen.is_none());
    check_image(&state);
}

#[test]
fn the_layers_of_snapshots_that_were_not_taken_are_merged() {
    let mut state = state();
    let before = named(&state, "vm");
    for request in 5..10 {
        begin(&mut state, &[(VOLUME, "a")], request);
        assert_eq!(Merges::of(&state.map).backlog(), 0, "a primary may still write to the frozen layer");
        state.apply(&Command::EndSnapshot(EndSnapshot { request, taken: false }));
        for (lineage, from, _) in Merges::of(&state.map).running() {
            let drop = DropLayer { lineage: lineage.0, from: from.0, into: before.top.0 };
            state.drop_layer(&drop, &mut Touched::default()).expect("it is never refused");
        }
        let after = named(&state, "vm");
        assert_eq!(layers(&state), [before.top.0, after.top.0]);
        assert_eq!(Volume { top: before.top, ..after }, before);
        assert!(state.freezes().is_empty() && state.map.volumes.len() == 1);
        check_image(&state);
    }
}

#[test]
fn layers_are_removed_with_their_last_user() {
    let mut state = state();
    let [a, b] = [("a", 5), ("b", 6)].map(|(name, request)| take(&mut state, name, request));
    assert!(matches!(clone(&mut state, a.id, "web"), Reply::Volume(_)));
    let web = named(&state, "web");
    assert_eq!(layers(&state).len(), 4);
    assert_eq!(
        code(state.apply(&Command::DeleteVolume(DeleteVolume { volume: VOLUME.0 })).0),
        Code::HasSnapshots
    );
    assert_eq!(code(state.apply(&Command::DeleteVolume(DeleteVolume { volume: a.id.0 })).0), Code::HasClones);
    assert!(matches!(state.apply(&Command::Flatten(Flatten { volume: web.id.0 })).0, Reply::Volume(_)));
    for volume in [a.id, b.id, VOLUME] {
        assert_eq!(state.apply(&Command::DeleteVolume(DeleteVolume { volume: volume.0 })).0, Reply::Done);
        check_image(&state);
    }
    assert_eq!(layers(&state), [a.top.0, web.top.0], "the clone still reads the layer of its snapshot");
    assert_eq!(state.apply(&Command::DeleteVolume(DeleteVolume { volume: web.id.0 })).0, Reply::Done);
    assert!(layers(&state).is_empty());
    check_image(&state);
}

#[test]
fn a_rollback_returns_to_the_snapshot_and_keeps_newer_ones() {
    let mut state = state();
    let a = take(&mut state, "a", 5);
    let grown = Command::ResizeVolume(ResizeVolume {
        name: "vm".into(),
        size_bytes: 2 * a.size_bytes,
        allow_shrink: false,
    });
    assert!(matches!(state.apply(&grown).0, Reply::Volume(_)));
    let b = take(&mut state, "b", 6);
    let before = named(&state, "vm");
    assert!(matches!(state.apply(&Command::RollBack(RollBack { snapshot: a.id.0 })).0, Reply::Volume(_)));
    let after = named(&state, "vm");
    assert_eq!((after.size_bytes, after.id), (a.size_bytes, before.id));
    assert_eq!(state.map.layers.get(&(after.lineage, after.top)), Some(&Some(a.top)));
    assert_ne!(after.handle, before.handle, "late writes of earlier clients are refused");
    assert!(!state.map.layers.contains_key(&(after.lineage, before.top)));
    assert_eq!(named(&state, "vm@b"), b);
    assert_eq!(
        code(state.apply(&Command::RollBack(RollBack { snapshot: VOLUME.0 })).0),
        Code::InvalidArgument
    );
    check_image(&state);
}

#[test]
fn snapshots_never_change_and_names_are_checked() {
    let mut state = state();
    let a = take(&mut state, "a", 5);
    let limit = proto::LimitsChange { iops_max: Some(1000), ..proto::LimitsChange::default() };
    for command in [
        Command::RenameVolume(RenameVolume { volume: a.id.0, name: "x".into() }),
        Command::ResizeVolume(ResizeVolume { name: a.name.clone(), size_bytes: 512, allow_shrink: true }),
        Command::LimitVolume(LimitVolume { volume: a.id.0, change: Some(limit) }),
        Command::SetPolicy(SetPolicy {
            volume: a.id.0,
            policy: "default".into(),
            related: false,
            replica_count: 0,
        }),
        Command::Flatten(Flatten { volume: a.id.0 }),
    ] {
        assert_eq!(code(state.apply(&command).0), Code::SnapshotReadOnly, "{command}");
    }
    assert_eq!(code(begin(&mut state, &[(VOLUME, "a")], 6)), Code::AlreadyExists);
    assert_eq!(code(begin(&mut state, &[(VOLUME, "b"), (VOLUME, "c")], 6)), Code::InvalidArgument);
    for name in ["", "a b", "a@b", &"x".repeat(65)] {
        assert_eq!(code(begin(&mut state, &[(VOLUME, name)], 6)), Code::InvalidArgument);
    }
    let rename = Command::RenameVolume(RenameVolume { volume: VOLUME.0, name: "db".into() });
    assert!(matches!(state.apply(&rename).0, Reply::Volume(_)));
    assert_eq!(named(&state, "db@a").id, a.id);
}

/// Regression: the clone kept the mark for good, so each flush of its clients went to all groups.
#[test]
fn a_clone_does_not_inherit_the_claim_of_its_snapshot() {
    let mut state = state();
    let snapshot = take(&mut state, "a", 5);
    state.map.volumes[&snapshot.id].is_claimed = true;
    assert!(matches!(clone(&mut state, snapshot.id, "copy"), Reply::Volume(_)));
    assert!(!named(&state, "copy").is_claimed);
}

/// Regression: a file could be shrunk, and rolled back after others had taken its room.
#[test]
fn a_rollback_does_not_exceed_the_size_limit_of_a_libvirt_pool() {
    let mut state = state();
    let limit = named(&state, "vm").size_bytes;
    state.apply(&Command::ServePool(ServePool { volume: VOLUME.0, pool: "pool".into() }));
    let resize = |state: &mut ClusterState, name: &str, size_bytes| {
        state.apply(&Command::ResizeVolume(ResizeVolume {
            name: name.into(),
            size_bytes,
            allow_shrink: true,
        }));
        assert_eq!(named(state, name).size_bytes, size_bytes);
    };
    state.apply(&new_volume("pool/first", 2));
    let first = named(&state, "pool/first").id;
    begin(&mut state, &[(first, "a")], 5);
    state.apply(&Command::EndSnapshot(EndSnapshot { request: 5, taken: true }));

    let mut grown = state.clone();
    let parent = take(&mut grown, "small", 6);
    resize(&mut grown, "vm", 2 * limit);
    resize(&mut grown, "pool/first", 2 * limit);
    let of_parent = Command::RollBack(RollBack { snapshot: parent.id.0 });
    assert_eq!(code(grown.apply(&of_parent).0), Code::PoolFull);

    resize(&mut state, "pool/first", limit / 2);
    resize(&mut state, "vm", limit / 2);
    let roll_back = Command::RollBack(RollBack { snapshot: named(&state, "pool/first@a").id.0 });
    assert_eq!(code(state.apply(&roll_back).0), Code::PoolFull);
    state.map.feature_level = FeatureLevel::FIFTH;
    assert!(matches!(state.apply(&roll_back).0, Reply::Volume(_)), "release 0.3.0 accepts it");
}
