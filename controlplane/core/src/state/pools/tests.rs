use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;

use super::*;
use crate::sample;
use crate::state::command::{Command, DeleteVolume, RenameVolume, ResizeVolume, ServePool};

/// A cluster whose volume `vm` is the parent of the pool `pool`.
fn cluster() -> (ClusterState, VolumeId) {
    let mut state = sample::state(3, 3);
    state.map.feature_level = FeatureLevel::POLICIES;
    let parent = state.map.volume_named("vm").expect("the sample has it").id;
    let serve = Command::ServePool(ServePool { volume: parent.0, pool: "pool".into() });
    apply(&mut state, serve).expect("the name is free");
    (state, parent)
}

fn apply(state: &mut ClusterState, command: Command) -> Result<Reply, Code> {
    match state.apply(&command).0 {
        Reply::Refused(refusal) => Err(refusal.code),
        reply => Ok(reply),
    }
}

fn create(state: &mut ClusterState, name: &str, size_bytes: u64) -> Result<VolumeId, Code> {
    let new = NewVolume { size_bytes, ..sample::new_volume(name, 0) };
    let new = NewVolume { default_replica_count: 2, ..new };
    match apply(state, Command::CreateVolume(new.into()))? {
        Reply::Volume(volume) => Ok(volume.id),
        reply => panic!("{reply:?}"),
    }
}

#[test]
fn the_files_of_a_pool_are_together_at_most_as_large_as_its_parent() {
    let (mut state, parent) = cluster();
    let limit = state.map.volumes[&parent].size_bytes;
    let first = create(&mut state, "pool/first.img", 0).expect("a file begins without a size");
    let resize = |state: &mut ClusterState, name: &str, size_bytes| {
        apply(
            state,
            Command::ResizeVolume(ResizeVolume { name: name.into(), size_bytes, allow_shrink: true }),
        )
        .err()
    };
    assert_eq!(resize(&mut state, "pool/first.img", limit - 4096), None);
    assert_eq!(create(&mut state, "pool/second.img", 8192), Err(Code::PoolFull));
    let second = create(&mut state, "pool/second.img", 4096).expect("it fits exactly");
    assert_eq!(resize(&mut state, "pool/second.img", 8192), Some(Code::PoolFull));
    assert_eq!(resize(&mut state, "vm", limit - 4096), Some(Code::PoolFull));
    let rename = |volume: VolumeId, name: &str| {
        Command::RenameVolume(RenameVolume { volume: volume.0, name: name.into() })
    };
    apply(&mut state, rename(first, "outside")).expect("a file can leave the pool");
    assert_eq!(resize(&mut state, "pool/second.img", 8192), None);
    assert_eq!(apply(&mut state, rename(first, "pool/first.img")), Err(Code::PoolFull));
    assert_eq!(state.pool_files("pool").map(|file| file.id).collect::<Vec<_>>(), [second]);
}

#[test]
fn a_pool_exists_as_long_as_it_has_files() {
    let (mut state, parent) = cluster();
    let serve =
        |volume: VolumeId, pool: &str| Command::ServePool(ServePool { volume: volume.0, pool: pool.into() });
    let file = create(&mut state, "pool/Büro 10.img", 4096).expect("people's names are allowed");
    for name in ["pool/", "pool/..", "pool/a/b", "pool/a@b", "pool/a~b", "pool/a\nb"] {
        assert_eq!(create(&mut state, name, 4096), Err(Code::InvalidArgument), "{name:?}");
    }
    assert_eq!(create(&mut state, "other/a", 4096), Err(Code::InvalidArgument), "there is no such pool");
    let plain = create(&mut state, "plain", 4096).expect("a volume outside of all pools");
    assert_eq!(apply(&mut state, serve(plain, "pool")), Err(Code::AlreadyExists));
    assert_eq!(apply(&mut state, serve(parent, "")), Err(Code::PoolInUse));
    assert_eq!(
        apply(&mut state, Command::DeleteVolume(DeleteVolume { volume: parent.0 })),
        Err(Code::PoolInUse)
    );
    apply(&mut state, serve(parent, "pool")).expect("the same again, from another host");
    let rename = Command::RenameVolume(RenameVolume { volume: parent.0, name: "pool/parent".into() });
    assert_eq!(apply(&mut state, rename), Err(Code::InvalidArgument), "a parent is no file");
    assert_eq!(ClusterState::from_image(state.image()).expect("a whole image"), state);
    apply(&mut state, Command::DeleteVolume(DeleteVolume { volume: file.0 })).expect("it is closed");
    apply(&mut state, Command::DeleteVolume(DeleteVolume { volume: parent.0 })).expect("the pool is empty");
    assert_eq!(state.pool_parents().count(), 0);
}

#[test]
fn the_record_of_a_backing_file_follows_snapshots_clones_and_rollbacks() {
    use crate::state::command::{CloneSnapshot, EndSnapshot, NewSnapshots, RollBack, SetNeededFiles};
    let (mut state, _) = cluster();
    let [base, top] = ["pool/base", "pool/top"].map(|name| create(&mut state, name, 0).unwrap());
    let set = |files: &str| {
        let files = files.split_whitespace().map(str::to_owned).collect();
        Command::SetNeededFiles(SetNeededFiles { volume: top.0, files, unread_since: 0 })
    };
    let overlays = |state: &ClusterState| {
        Vec::from_iter(state.overlays_on(&state.map.volumes[&base].name).map(|one| one.name.clone()))
    };
    apply(&mut state, set("pool/base")).unwrap();
    assert!(overlays(&state).is_empty(), "an earlier level has no such record");
    state.map.feature_level = FeatureLevel::SAFE_DEFAULTS;
    apply(&mut state, set("/link pool/base pool/data")).unwrap();
    let new =
        NewSnapshots { snapshots: vec![(top, "s".into())], created_unix_ms: 1, request: 7, content_id: 0 };
    apply(&mut state, Command::BeginSnapshot(new.into())).unwrap();
    apply(&mut state, Command::EndSnapshot(EndSnapshot { request: 7, taken: true })).unwrap();
    assert_eq!(overlays(&state), ["pool/top"]);
    assert_eq!(state.needed_paths(), ["/link"].into());

    apply(&mut state, set("")).unwrap();
    assert!(overlays(&state).is_empty());
    assert!(state.needed_paths().is_empty(), "only the snapshot has the path");
    let snapshot = state.map.volume_named("pool/top@s").unwrap().id.0;
    let clone = CloneSnapshot { snapshot, name: "pool/clone".into(), created_unix_ms: 2, request: 8 };
    apply(&mut state, Command::CloneSnapshot(clone)).unwrap();
    apply(&mut state, Command::RollBack(RollBack { snapshot })).unwrap();
    assert_eq!(overlays(&state), ["pool/top", "pool/clone"]);
    let volume = state.map.volume_named("pool/clone").unwrap().id.0;
    apply(&mut state, Command::DeleteVolume(DeleteVolume { volume })).unwrap();
    assert_eq!(overlays(&state), ["pool/top"]);
}

#[test]
fn a_header_stays_unread_until_a_read_that_nothing_has_overtaken() {
    use crate::state::command::{MarkHeaderUnread, RaiseFeatureLevel, RenameVolume, SetNeededFiles};
    let (mut state, _) = cluster();
    let [top, raw, empty] =
        ["pool/top", "pool/disk.raw", "pool/empty"].map(|name| create(&mut state, name, 0).unwrap());
    state.volumes.edit(empty).is_unopened = true;
    let unread = |state: &ClusterState| Vec::from_iter(state.unread_files().map(|one| one.name.clone()));
    let set = |file: &str, unread_since| {
        Command::SetNeededFiles(SetNeededFiles { volume: top.0, files: vec![file.into()], unread_since })
    };
    let nodes = Vec::from_iter(state.map.nodes.keys().map(|node| node.0));
    let level = FeatureLevel::SAFE_DEFAULTS.to_message();
    apply(&mut state, Command::RaiseFeatureLevel(RaiseFeatureLevel { level, nodes })).unwrap();
    assert_eq!(unread(&state), ["pool/top"], "an earlier release may have written it");

    for later in [Command::MarkHeaderUnread(MarkHeaderUnread { volume: top.0 }), set("pool/new", 0)] {
        let mark = state.volumes.unread_since(top);
        apply(&mut state, later).unwrap();
        apply(&mut state, set("pool/old", mark)).unwrap();
        assert_eq!(unread(&state), ["pool/top"]);
        assert_ne!(state.volumes.needed_files(top), ["pool/old"]);
    }
    let mark = state.volumes.unread_since(top);
    apply(&mut state, set("pool/base", mark)).unwrap();
    assert!(unread(&state).is_empty());
    assert_eq!(state.volumes.needed_files(top), ["pool/base"]);

    for (id, name) in [(top, "pool/renamed"), (raw, "pool/disk.qcow2")] {
        apply(&mut state, Command::RenameVolume(RenameVolume { volume: id.0, name: name.into() })).unwrap();
    }
    assert_eq!(unread(&state), ["pool/disk.qcow2"]);
}

#[test]
fn only_the_writer_that_is_ahead_takes_the_rest_back() {
    const MIB: u64 = 1 << 20;
    let (mut state, parent) = cluster();
    state.map.volumes[&parent].size_bytes = 100 * MIB;
    let file = create(&mut state, "pool/file", 0).unwrap();
    let resize = |state: &mut ClusterState, kind: FileResize, mib: u64, token| {
        let (volume, size_bytes, kind) = (file.0, mib * MIB, kind.into());
        let request =
            proto::ResizeFileRequest { volume, size_bytes, kind, run: 0, token, ahead_bytes: 4 * MIB };
        apply(state, Command::ResizeFile(request)).unwrap();
        (state.map.volumes[&file].size_bytes / MIB, state.volumes.ahead(file).is_some())
    };
    assert_eq!(resize(&mut state, FileResize::Grow, 1, 7), (1, false), "an earlier level is never ahead");
    state.map.feature_level = FeatureLevel::SAFE_DEFAULTS;
    state.volumes.edit(file).ends_clean = true;
    assert_eq!(resize(&mut state, FileResize::Grow, 2, 7), (6, true));
    assert_eq!(resize(&mut state, FileResize::Exact, 3, 8), (6, true));
    assert_eq!(resize(&mut state, FileResize::Exact, 3, 7), (3, false));
    assert!(state.volumes.has_grown(file), "guests keep the size of their disk");
    assert_eq!(resize(&mut state, FileResize::Grow, 4, 9), (8, true));
    assert_eq!(resize(&mut state, FileResize::Exact, 3, 7), (8, true), "a late copy of the request");
    assert_eq!(resize(&mut state, FileResize::Grow, 6, 0), (8, false), "another host writes");
    assert_eq!(resize(&mut state, FileResize::Exact, 5, 9), (8, false));
    assert_eq!(resize(&mut state, FileResize::Grow, 92, 5), (93, true), "most of the pool stays free");
    assert_eq!(resize(&mut state, FileResize::Grow, 100, 5), (100, false));
}
