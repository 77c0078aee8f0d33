//! Policies with codes and tiers, and the pools and times that volumes get from them.

use xsan_formats::cold::COLD_AFTER_MS_DEFAULT;
use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::map::{Pool, Room};
use xsan_formats::policy::{Compression, Locality, Spread};

use super::*;
use crate::sample::{self, bulk};
use crate::state::command::{
    AdvanceMove, CancelMove, CloneSnapshot, Command, DeleteVolume, EndSnapshot, NewSnapshots, NewVolume,
    RemovePool, Reply, SetPolicy,
};

const SSD: Option<i32> = Some(Media::Ssd.to_message());
const HDD: Option<i32> = Some(Media::Hdd.to_message());

fn run(state: &mut ClusterState, command: Command) -> Reply {
    let reply = state.apply(&command).0;
    assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    assert!(ClusterState::from_image(state.image()).unwrap() == *state);
    reply
}

fn assert_refused(state: &mut ClusterState, command: Command, code: Code, text: &str) {
    let Reply::Refused(refusal) = state.apply(&command).0 else { panic!("accepted: {command}") };
    assert!(refusal.code == code && refusal.message.contains(text), "{refusal:?}");
}

fn volume<'a>(state: &'a ClusterState, name: &str) -> &'a Volume {
    state.map.volume_named(name).unwrap()
}

fn destination<'a>(state: &'a ClusterState, name: &str) -> &'a Pool {
    &state.map.pools[&state.destination(volume(state, name))]
}

fn set_policy(state: &mut ClusterState, name: &str, policy: &str, related: bool) -> Reply {
    run(
        state,
        Command::SetPolicy(SetPolicy {
            volume: volume(state, name).id.0,
            policy: policy.into(),
            related,
            replica_count: 0,
        }),
    )
}

fn end_moves(state: &mut ClusterState) {
    while let Some(&(lineage, one)) = state.map.moves.get_min() {
        run(
            state,
            Command::AdvanceMove(AdvanceMove { lineage: lineage.0, stage: one.stage as u32, since: 0 }),
        );
    }
}

/// Takes a snapshot of `vm` and clones it. Both get this name.
fn add_clone(state: &mut ClusterState, name: &str) {
    let (snapshots, request) = (vec![(volume(state, "vm").id, name.into())], state.version().0);
    run(state, Command::BeginSnapshot(NewSnapshots { snapshots, request, ..Default::default() }.into()));
    run(state, Command::EndSnapshot(EndSnapshot { request, taken: true }));
    let snapshot = volume(state, &format!("vm@{name}")).id.0;
    run(
        state,
        Command::CloneSnapshot(CloneSnapshot { snapshot, name: name.into(), request, created_unix_ms: 1 }),
    );
}

fn times(state: &ClusterState) -> Vec<u64> {
    state.map.volumes.values().map(|volume| volume.cold_after_ms).collect()
}

#[test]
fn impossible_and_senseless_policies_are_refused() {
    let mut state = sample::racks(&["a", "a", "b", "b", "c", "c"], 3);
    let invalid = Code::InvalidArgument;
    for (change, code, text) in [
        (bulk(4, 2), Code::TooFewNodes, "needs 6 failure domains with a store, and the cluster has 3"),
        (PolicyChange { encrypted: Some(true), ..bulk(2, 1) }, Code::EncryptionMissing, "needs 3"),
        (bulk(3, 1), invalid, "2+1, 4+1, 2+2, 4+2"),
        (bulk(1, 2), invalid, "no erasure code 1+2"),
        (PolicyChange { replica_count: Some(2), ..bulk(2, 2) }, invalid, "at least 3 replicas"),
        (PolicyChange { cold_media: HDD, ..bulk(0, 0) }, invalid, "--media ssd"),
        (PolicyChange { media: HDD, cold_media: SSD, ..bulk(0, 0) }, invalid, "no slower tier"),
        (PolicyChange { cold_after_ms: Some(5000), ..bulk(0, 0) }, invalid, "needs erasure or cold-media"),
        (PolicyChange { cold_after_ms: Some(999), ..bulk(2, 1) }, invalid, "between 1000 and"),
    ] {
        assert_refused(&mut state, Command::CreatePolicy(change), code, text);
    }
    let spread = |spread: Spread| PolicyChange { spread: Some(spread.to_message()), ..bulk(4, 2) };
    run(&mut state, Command::CreatePolicy(spread(Spread::Nodes)));
    assert_refused(
        &mut state,
        Command::ChangePolicy(spread(Spread::Domains)),
        Code::TooFewNodes,
        "policy bulk",
    );
}

#[test]
fn earlier_levels_ignore_the_fields() {
    let mut state = sample::at_level(&sample::state(3, 3), FeatureLevel::POLICIES);
    run(
        &mut state,
        Command::CreatePolicy(PolicyChange { cold_media: SSD, cold_after_ms: Some(1), ..bulk(4, 2) }),
    );
    assert_eq!(state.policies().get("bulk"), Some(Policy { name: "bulk".into(), ..Policy::default() }));
}

#[test]
fn a_code_raises_only_a_replica_count_that_was_not_chosen() {
    let mut state = sample::state(4, 2);
    run(&mut state, Command::CreatePolicy(bulk(2, 2)));
    let create = |count| {
        let new =
            NewVolume { policy: "bulk".into(), default_replica_count: 2, ..sample::new_volume("new", count) };
        Command::CreateVolume(new.into())
    };
    assert_refused(&mut state, create(2), Code::InvalidArgument, "volume new: erasure code 2+2");
    run(&mut state, create(0));
    set_policy(&mut state, "vm", "bulk", false);
    assert_eq!(["vm", "new"].map(|name| destination(&state, name).replica_count), [3, 3]);
}

#[test]
fn a_family_moves_to_a_code_and_back() {
    let mut state = sample::state(3, 3);
    add_clone(&mut state, "a");
    run(&mut state, Command::CreatePolicy(bulk(2, 1)));
    let room = |state: &ClusterState| state.map.room_needed(volume(state, "vm").lineage);
    let reply = set_policy(&mut state, "vm", "bulk", true);
    assert_eq!(reply, Reply::Volume(Box::new(volume(&state, "vm").clone())));
    assert_eq!((times(&state), room(&state)), (vec![COLD_AFTER_MS_DEFAULT; 3], Some(Room::Crowded)));
    let lineage = volume(&state, "vm").lineage.0;
    run(&mut state, Command::CancelMove(CancelMove { lineage }));
    assert_eq!(times(&state), [0; 3]);

    set_policy(&mut state, "vm", "bulk", true);
    end_moves(&mut state);
    run(&mut state, Command::ChangePolicy(PolicyChange { cold_after_ms: Some(2000), ..bulk(2, 1) }));
    add_clone(&mut state, "b");
    assert_eq!((times(&state), room(&state)), (vec![2000; 5], None), "another time moves nothing");

    let pool = volume(&state, "vm").pool.0.into();
    run(&mut state, Command::ChangePolicy(PolicyChange { replica_count: Some(2), ..bulk(0, 0) }));
    assert_eq!((times(&state), room(&state)), (vec![0; 5], Some(Room::Free)));
    assert_eq!(state.policies().get("bulk").unwrap().cold_after_ms, 0);
    end_moves(&mut state);
    run(&mut state, Command::RemovePool(RemovePool { pool }));
    assert!(state.map.groups.values().all(|group| group.keepers.is_empty()));
}

#[test]
fn metadata_never_cools() {
    let mut state = sample::coded(3, 2, 1);
    run(&mut state, sample::add_bucket("photos", "bulk", ""));
    run(&mut state, sample::add_file_system("home", "bulk"));
    run(&mut state, Command::ChangePolicy(PolicyChange { cold_after_ms: Some(2000), ..bulk(2, 1) }));
    let time = |id| state.map.volumes[&VolumeId(id)].cold_after_ms;
    let found = state.catalog.stores.iter().map(|store| [store.metadata_volume, store.data_volume].map(time));
    assert_eq!(Vec::from_iter(found), [[0, 2000]; 2]);
}

#[test]
fn a_tier_at_a_home_has_a_keeper_for_each_replica() {
    let mut state = sample::state(4, 2);
    let locality = Some(Locality::Home.to_message());
    run(
        &mut state,
        Command::CreatePolicy(PolicyChange { media: SSD, cold_media: HDD, locality, ..bulk(0, 0) }),
    );
    sample::open(&mut state, "vm", 4);
    set_policy(&mut state, "vm", "bulk", false);
    let pool = destination(&state, "vm");
    assert_eq!((pool.code, pool.home.map(|node| node.0)), (Some(ErasureCode::copies(2)), Some(4)));
    assert!(pool.is_tiered() && pool.groups().all(|group| state.map.groups[&group].keepers.len() == 2));
}

#[test]
fn a_lineage_remembers_that_it_was_compressed() {
    for is_deleted in [false, true] {
        let mut state = sample::state(3, 3);
        let compression = Some(Compression::Lz4.to_message());
        run(&mut state, Command::CreatePolicy(PolicyChange { compression, ..bulk(0, 0) }));
        add_clone(&mut state, "a");
        set_policy(&mut state, "a", "bulk", false);
        assert!(state.map.volumes.values().all(|volume| !volume.was_compressed));
        let volume = volume(&state, "a").id.0;
        match is_deleted {
            true => run(&mut state, Command::DeleteVolume(DeleteVolume { volume })),
            false => set_policy(&mut state, "a", DEFAULT, false),
        };
        add_clone(&mut state, "b");
        assert!(state.map.volumes.values().all(|volume| volume.was_compressed));
    }
}
