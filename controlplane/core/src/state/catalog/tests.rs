use xsan_formats::error::Code;

use super::*;
use crate::sample;
use crate::state::command::{Command, DeleteVolume, Open, RemoveObjectStore, ResizeVolume};

fn code(state: &mut ClusterState, command: Command) -> Option<Code> {
    match state.apply(&command).0 {
        Reply::Refused(refusal) => Some(refusal.code),
        _ => None,
    }
}

fn open(volume: String, owner: &str) -> Command {
    Command::Open(Open { volume, node: 1, incarnation: 1, owner: owner.to_owned(), is_local: false })
}

#[test]
fn buckets_share_the_store_of_their_policy_unless_they_name_another() {
    let mut state = sample::state(3, 3);
    let mut add = |name, policy, store| code(&mut state, sample::add_bucket(name, policy, store));
    assert_eq!([add("aaa", "", ""), add("bbb", "default", ""), add("ccc", "capacity", "cold")], [None; 3]);
    assert_eq!(add("ddd", "", "cold"), None);
    assert_eq!(add("aaa", "", ""), None, "the request is repeated");
    assert_eq!(add("aaa", "", "cold"), Some(Code::AlreadyExists));
    assert_eq!(add("eee", "default", "cold"), Some(Code::InvalidArgument));
    assert_eq!(add("eee", "gold", ""), Some(Code::NotFound));
    assert_eq!(add("E", "", ""), Some(Code::InvalidArgument));
    let stores = state.catalog().stores.iter().map(|store| state.object_store_status(store));
    let shown: Vec<_> = stores.map(|store| (store.name, store.policy, store.bucket_count)).collect();
    assert_eq!(shown, [("default".into(), "default".into(), 2), ("cold".into(), "capacity".into(), 2)]);
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(&state));
    let records = state.records(&state.all());
    let records: Vec<_> =
        records.into_iter().map(|(key, value)| (key.encode(), value.expect("it exists"))).collect();
    assert_eq!(ClusterState::load(records.iter().map(|(key, value)| (&key[..], &value[..]))), Ok(state));
}

/// A node of 0.4.0 would have another state.
#[test]
fn the_catalog_names_restores_only_after_the_upgrade() {
    for (level, is_named) in [(FeatureLevel::GUARDS, false), (FeatureLevel::RESTORE_MARKS, true)] {
        let mut state = sample::at_level(&sample::state(3, 3), level);
        for mut command in [sample::add_bucket("aaa", "", ""), sample::add_file_system("home", "")] {
            match &mut command {
                Command::AddBucket(add) => add.bucket.as_mut().unwrap().restore_mark = "mark".into(),
                Command::AddFileSystem(add) => add.file_system.as_mut().unwrap().is_restored = true,
                _ => unreachable!(),
            }
            assert_eq!(code(&mut state, command), None);
        }
        let (bucket, files) = (state.catalog.bucket("aaa"), state.catalog.file_system("home"));
        assert_eq!([bucket.unwrap().restore_mark == "mark", files.unwrap().is_restored], [is_named; 2]);
    }
}

#[test]
fn new_buckets_and_keys_are_private_only_after_the_upgrade() {
    for (level, is_safe) in [(FeatureLevel::WHOLE_COPIES, false), (FeatureLevel::SAFE_DEFAULTS, true)] {
        let mut state = sample::at_level(&sample::state(3, 3), level);
        let key = AccessKey { name: "app".into(), excludes_tenants: Some(true), ..AccessKey::default() };
        let unblock = BlockPublicAccess { is_blocked: false, unblocks_new_buckets: true };
        for command in [
            Command::AddKey(key),
            sample::add_bucket("aaa", "", ""),
            Command::BlockPublicAccess(unblock),
            sample::add_bucket("bbb", "", ""),
        ] {
            assert_eq!(code(&mut state, command), None);
        }
        let Catalog { buckets, keys, unblocks_new_buckets, .. } = state.catalog();
        assert_eq!(
            [buckets[0].begins_blocked, keys[0].excludes_tenants.is_some(), *unblocks_new_buckets],
            [is_safe; 3]
        );
        assert!(!buckets[1].begins_blocked);
    }
}

#[test]
fn only_the_present_appointment_opens_the_metadata_and_no_command_changes_the_volumes() {
    let mut state = sample::state(3, 3);
    state.apply(&sample::add_bucket("aaa", "", ""));
    let old = state.catalog().stores[0].clone();
    assert_eq!(code(&mut state, open(old.metadata_name(), &old.service_owner())), None);
    state.apply(&Command::Appoint(Appoint { store: old.id, replaces: old.appointment, node: 0 }));
    assert!(state.map().volumes[&VolumeId(old.metadata_volume)].attached_nodes.is_empty());
    for command in [
        open(old.metadata_name(), &old.service_owner()),
        open(old.metadata_name(), GATEWAY_OWNER),
        open(old.data_name(), "guest"),
        Command::DeleteVolume(DeleteVolume { volume: old.data_volume }),
        Command::ResizeVolume(ResizeVolume { name: old.data_name(), size_bytes: 512, allow_shrink: true }),
    ] {
        assert_eq!(code(&mut state, command), Some(Code::VolumeNotFound));
    }
    let new = state.catalog().stores[0].clone();
    let waits = state.apply(&open(new.metadata_name(), &new.service_owner())).0;
    assert_eq!(waits, Reply::Done, "it waits until all data processes know the fence");
}

#[test]
fn a_store_is_removed_only_without_buckets() {
    let mut state = sample::state(3, 3);
    state.apply(&sample::add_bucket("aaa", "", ""));
    let bucket = state.catalog().buckets[0].clone();
    let remove = Command::RemoveObjectStore(RemoveObjectStore { store: bucket.store });
    state.apply(&remove);
    assert_eq!(state.map().volumes.len(), 3);
    state.apply(&Command::RemoveBucket(RemoveBucketRequest { bucket: bucket.id, store: 0 }));
    state.apply(&remove);
    assert_eq!((state.map().volumes.len(), state.catalog().stores.len()), (1, 0));
}
