use xsan_formats::error::Code;
use xsan_formats::proto::{DeleteFileSystemRequest, PolicyChange, SnapshotRule, SnapshotRules};

use super::*;
use crate::state::command::{Command, DeleteVolume, EndSnapshot, SetStorePolicy};
use crate::{sample, schedule};

fn new(name: &str, request: u64) -> NewFileSnapshot {
    NewFileSnapshot { name: name.into(), created_unix_ms: 5, request, is_scheduled: false }
}

fn code(state: &mut ClusterState, command: Command) -> Option<Code> {
    let reply = state.apply(&command).0;
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(&*state));
    if let Reply::Refused(refusal) = reply { Some(refusal.code) } else { None }
}

/// A cluster with the snapshot `home@monday`.
fn cluster() -> (ClusterState, KnownFileSnapshot) {
    let mut state = sample::state(3, 3);
    state.apply(&sample::add_file_system("home", ""));
    assert_eq!(code(&mut state, Command::BeginFileSnapshot(new("home@monday", 7))), None);
    state.apply(&Command::EndSnapshot(EndSnapshot { request: 7, taken: true }));
    let known = state.file_snapshot("home@monday").expect("it was taken").known();
    (state, known)
}

#[test]
fn a_snapshot_needs_a_free_name_and_keeps_its_file_system() {
    let (mut state, known) = cluster();
    let mut begin = |name, request| code(&mut state, Command::BeginFileSnapshot(new(name, request)));
    assert_eq!([begin("home@monday", 7), begin("home@monday", 8)], [None, Some(Code::AlreadyExists)]);
    assert_eq!(["home", "home@", "home@a@b"].map(|name| begin(name, 8)), [Some(Code::InvalidArgument); 3]);
    assert_eq!(begin("work@monday", 8), Some(Code::FileSystemNotFound));
    assert_eq!([begin("home@tuesday", 8), begin("home@friday", 9)], [None, Some(Code::Busy)]);
    assert_eq!(code(&mut state, Command::RollBackFileSystem(known)), Some(Code::Busy));
    state.apply(&Command::EndSnapshot(EndSnapshot { request: 8, taken: false }));

    let delete =
        || Command::RemoveFileSystem(DeleteFileSystemRequest { store: known.store, ..Default::default() });
    assert_eq!(code(&mut state, delete()), Some(Code::FileSnapshotsLeft));
    assert!(code(&mut state, Command::DeleteVolume(DeleteVolume { volume: known.data_snapshot })).is_some());
    state.apply(&Command::OpenFileSnapshot(new("home@monday", 10)));
    assert_eq!([code(&mut state, Command::RemoveFileSnapshot(known)), code(&mut state, delete())], [None; 2]);
    assert_eq!((state.catalog.stores.len(), state.map.volumes.len(), state.map.layers.len()), (0, 1, 0));
}

#[test]
fn an_open_snapshot_follows_the_policy_and_only_its_service_closes_it() {
    let (mut state, known) = cluster();
    let mut open = |name| code(&mut state, Command::OpenFileSnapshot(new(name, 10)));
    assert_eq!([open("home@monday"), open("home@monday")], [None; 2]);
    assert_eq!(open("home@friday"), Some(Code::FileSystemNotFound));
    let [home, open] = &state.catalog.stores.clone()[..] else { panic!("it is opened once") };

    let three = PolicyChange { name: "three".into(), replica_count: Some(3), ..Default::default() };
    state.apply(&Command::CreatePolicy(three));
    let set = SetStorePolicy { store: known.store, policy: "three".into(), related: false };
    assert_eq!(code(&mut state, Command::SetStorePolicy(set)), None);
    assert!(volumes(open).iter().all(|id| state.map.volumes[id].policy == "three"));

    let mut close = |store: &ObjectStore, later| {
        let appointment = store.appointment + later;
        state.apply(&Command::CloseFileSnapshot(ResignRequest { store: store.id, appointment }));
        state.catalog.stores.len()
    };
    assert_eq!([close(home, 0), close(open, 1), close(open, 0)], [2, 2, 1]);
}

#[test]
fn a_rollback_leaves_no_name_of_the_earlier_store_and_acts_once() {
    let (mut state, known) = cluster();
    let earlier = state.catalog.stores[0].clone();
    assert_eq!(code(&mut state, Command::RollBackFileSystem(known)), None);
    let snapshot = state.file_snapshot("home@monday").expect("it stays");
    assert!(state.catalog.store(earlier.id).is_none());
    assert!(
        [earlier.data_name(), earlier.metadata_name()]
            .iter()
            .all(|name| state.map.volume_named(name).is_none())
    );
    for (name, below) in
        [(snapshot.store.data_name(), snapshot.data), (snapshot.store.metadata_name(), snapshot.metadata)]
    {
        let volume = state.map.volume_named(&name).expect("it has the new name");
        assert_eq!(state.map.layers[&(volume.lineage, volume.top)], Some(below.top));
    }
    assert!(state.apply(&Command::RollBackFileSystem(known)).1.is_empty());
}

#[test]
fn a_schedule_replaces_only_its_own_snapshots() {
    let (mut state, known) = cluster();
    state.apply(&Command::RemoveFileSnapshot(known));
    let snapshots = Some(SnapshotRules { rules: vec![SnapshotRule { every_ms: 60_000, keep: 1 }] });
    let policy = PolicyChange { name: "often".into(), snapshots, ..Default::default() };
    assert_eq!(code(&mut state, Command::CreatePolicy(policy)), None);
    let set = SetStorePolicy { store: known.store, policy: "often".into(), related: false };
    assert_eq!(code(&mut state, Command::SetStorePolicy(set)), None);
    let data = VolumeId(state.catalog.stores[0].data_volume);
    let mut taken = Vec::new();
    for (minute, is_scheduled) in [(1, false), (2, true), (3, true)] {
        let (created_unix_ms, request) = (minute * 60_000, 20 + minute);
        assert_eq!(schedule::due(&state, created_unix_ms).volumes, [data]);
        let name = format!("home@{}", schedule::name(created_unix_ms));
        let new = NewFileSnapshot { name: name.clone(), created_unix_ms, request, is_scheduled };
        assert_eq!(code(&mut state, Command::BeginFileSnapshot(new)), None);
        state.apply(&Command::EndSnapshot(EndSnapshot { request, taken: true }));
        taken.push(state.file_snapshot(&name).expect("it was taken").known());
    }
    let expired = vec![VolumeId(taken[1].data_snapshot)];
    assert_eq!(schedule::due(&state, 180_000), schedule::Due { volumes: Vec::new(), expired });

    let delete =
        || Command::RemoveFileSystem(DeleteFileSystemRequest { store: known.store, ..Default::default() });
    assert_eq!(code(&mut state, delete()), Some(Code::FileSnapshotsLeft));
    state.apply(&Command::RemoveFileSnapshot(taken[0]));
    assert_eq!((code(&mut state, delete()), state.map.layers.len()), (None, 0));
}
