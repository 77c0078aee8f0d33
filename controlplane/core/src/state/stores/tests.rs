use xsan_formats::error::Code;
use xsan_formats::map::MoveStage;
use xsan_formats::proto::{Catalog, PolicyChange, RemoveBucketRequest};

use super::*;
use crate::sample;
use crate::state::command::{AdvanceMove, CancelMove, Command, DeletePolicy, DeleteVolume};
use crate::state::error::Refusal;

/// A cluster with the policy `three`, and bucket `aaa` in the store `default`, which has two replicas.
fn cluster() -> ClusterState {
    let mut state = sample::state(3, 3);
    let three = PolicyChange { name: "three".into(), replica_count: Some(3), ..Default::default() };
    state.apply(&Command::CreatePolicy(three));
    state.apply(&sample::add_bucket("aaa", "", ""));
    state
}

fn refusal(state: &mut ClusterState, command: Command) -> Option<Refusal> {
    match state.apply(&command).0 {
        Reply::Refused(refusal) => Some(refusal),
        _ => None,
    }
}

fn code(state: &mut ClusterState, command: Command) -> Option<Code> {
    refusal(state, command).map(|refusal| refusal.code)
}

fn set(state: &mut ClusterState, policy: &str, related: bool) -> Option<Refusal> {
    let store = state.catalog.stores[0].id;
    refusal(state, Command::SetStorePolicy(SetStorePolicy { store, policy: policy.into(), related }))
}

/// The policy and the final replica count of the metadata and the data of the first store.
fn places(state: &ClusterState) -> [(&str, u8); 2] {
    let store = &state.catalog.stores[0];
    [store.metadata_volume, store.data_volume].map(|id| {
        let volume = &state.map.volumes[&VolumeId(id)];
        (volume.policy.as_str(), state.map.pools[&state.destination(volume)].replica_count)
    })
}

fn advance(state: &mut ClusterState, volume: u32, stages: &[MoveStage]) {
    let lineage = state.map.volumes[&VolumeId(volume)].lineage.0;
    for stage in stages {
        state.apply(&Command::AdvanceMove(AdvanceMove { lineage, stage: *stage as u32, since: 0 }));
    }
}

#[test]
fn a_file_system_has_a_store_and_a_name_of_its_own() {
    let mut state = cluster();
    let mut add = |name, policy| code(&mut state, sample::add_file_system(name, policy));
    assert_eq!([add("default", ""), add("home", "three"), add("home", "three")], [None; 3]);
    assert_eq!(add("home", ""), Some(Code::AlreadyExists));
    assert_eq!(add("work", "gold"), Some(Code::NotFound));
    let long = "a".repeat(64);
    assert_eq!([add("", ""), add("a@b", ""), add(&long, "")], [Some(Code::InvalidArgument); 3]);
    assert_eq!(code(&mut state, sample::add_bucket("bbb", "", "home")), None);
    let stores = state.catalog.stores.iter().map(|store| state.object_store_status(store));
    let shown: Vec<_> = stores.map(|store| format!("{} {}", store.describe(), store.bucket_count)).collect();
    assert_eq!(
        shown,
        ["object store default 1", "file system default 0", "file system home 0", "object store home 1"]
    );
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(&state));
}

#[test]
fn only_its_own_command_removes_a_file_system() {
    let mut state = cluster();
    state.apply(&sample::add_file_system("home", ""));
    let (objects, home) = (state.catalog.stores[0].id, state.catalog.stores[1].clone());
    let before = state.clone();
    state.apply(&Command::RemoveObjectStore(RemoveObjectStore { store: home.id }));
    state.apply(&Command::DeleteVolume(DeleteVolume { volume: home.data_volume }));
    state.apply(&Command::RemoveFileSystem(DeleteFileSystemRequest { store: objects, ..Default::default() }));
    assert_eq!(state, before);
    state.apply(&Command::RemoveFileSystem(DeleteFileSystemRequest { store: home.id, ..Default::default() }));
    assert_eq!((state.catalog.file_system("home"), state.map.volumes.len()), (None, 3));
}

#[test]
fn a_policy_moves_both_volumes_and_all_buckets() {
    let mut state = cluster();
    assert_eq!(set(&mut state, "gold", false).map(|refusal| refusal.code), Some(Code::NotFound));
    state.apply(&sample::add_bucket("bbb", "", ""));
    assert_eq!(set(&mut state, "three", false).map(|refusal| refusal.code), Some(Code::DataShared));
    assert_eq!(set(&mut state, "three", true), None);
    assert_eq!((places(&state), state.map.moves.len()), ([("three", 3); 2], 2));
    let moving = set(&mut state, "capacity", true).expect("it moves elsewhere");
    assert!(moving.message.starts_with("object store default (data) is still moving"), "{moving:?}");
    assert_eq!(code(&mut state, sample::add_bucket("ccc", "", "")), None);
    assert_eq!(state.catalog.stores.len(), 1);
    assert_eq!(code(&mut state, sample::add_bucket("ddd", "default", "")), Some(Code::InvalidArgument));
}

/// The policy `default` names no replica count, so each volume would keep its own.
#[test]
fn both_volumes_go_back_even_if_one_has_arrived() {
    for (has_arrived, cancels) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut state = cluster();
        let store = state.catalog.stores[0].clone();
        set(&mut state, "three", false);
        let stages = [MoveStage::Announced, MoveStage::Copying, MoveStage::Done];
        advance(&mut state, store.data_volume, &stages[..1]);
        advance(&mut state, store.metadata_volume, &stages[..if has_arrived { 3 } else { 1 }]);
        let cancel = CancelMove { lineage: state.map.volumes[&VolumeId(store.data_volume)].lineage.0 };
        let refused = match cancels {
            true => refusal(&mut state, Command::CancelMove(cancel)),
            false => set(&mut state, "default", false),
        };
        assert_eq!((refused, places(&state)), (None, [("default", 2); 2]), "{has_arrived} {cancels}");
        assert_eq!(state.followers("three").count(), 0);
    }
}

#[test]
fn a_policy_in_use_names_the_store_and_the_command_that_frees_it() {
    let mut state = cluster();
    let delete = |state: &mut ClusterState| {
        let command = Command::DeletePolicy(DeletePolicy { name: "three".into() });
        refusal(state, command)
            .filter(|refusal| refusal.code == Code::PolicyInUse)
            .expect("it is used")
            .message
    };
    set(&mut state, "three", false);
    assert_eq!(
        delete(&mut state),
        "policy three is used by object store default; run xsan-cli bucket set aaa --policy POLICY --related"
    );
    let bucket = state.catalog.buckets[0].id;
    state.apply(&Command::RemoveBucket(RemoveBucketRequest { bucket, store: 0 }));
    assert!(delete(&mut state).contains("wait a minute"));
    set(&mut state, "default", false);
    state.apply(&sample::add_file_system("home", "three"));
    assert!(delete(&mut state).ends_with("file system home; run xsan-cli fs set home --policy POLICY"));
}

/// The fuzzer found that a catalog without a version was loaded, and then left out of the next image.
#[test]
fn a_damaged_catalog_is_not_loaded() {
    let damages: [fn(&mut Catalog); 2] = [|all| all.version = 0, |all| all.stores[0].data_volume = 99];
    for damage in damages {
        let mut image = cluster().image();
        damage(image.catalog.as_mut().expect("it has a bucket"));
        ClusterState::from_image(image).expect_err("it is damaged");
    }
}
