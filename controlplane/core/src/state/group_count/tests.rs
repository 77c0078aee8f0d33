//! The number of groups that a pool gets, and the commands that bring its volumes there.

use xsan_formats::ids::{BlockIndex, GroupId};
use xsan_formats::map::{MoveStage, Volume};
use xsan_formats::proto::command::{CancelMove, SetPolicy};
use xsan_formats::proto::{LimitsChange, PolicyChange};

use super::*;
use crate::sample::{self, large, new_volume};
use crate::state::command::{AcceptLoss, AdvanceMove, Command, NewVolume};

const TIB: u64 = 1 << 40;

fn rules(group_count: u16) -> Pool {
    Pool { replica_count: 3, min_replicas: 2, group_count, ..Pool::default() }
}

fn create(state: &mut ClusterState, name: &str, size_bytes: u64, policy: &str) {
    let new =
        NewVolume { size_bytes, policy: policy.into(), default_replica_count: 3, ..new_volume(name, 0) };
    assert!(matches!(state.apply(&Command::CreateVolume(new.into())).0, Reply::Volume(_)));
}

fn volume<'a>(state: &'a ClusterState, name: &str) -> &'a Volume {
    state.map.volume_named(name).unwrap()
}

fn groups_of(state: &ClusterState, name: &str) -> u16 {
    state.map.pools[&state.destination(volume(state, name))].group_count
}

fn grow(state: &mut ClusterState, name: &str) {
    let pool = volume(state, name).pool.0.into();
    assert_eq!(
        state.apply(&Command::ChangeGroupCount(ChangeGroupCount { pool, group_count: 1024 })).0,
        Reply::Done
    );
}

/// Returns whether a move began.
fn follow(state: &mut ClusterState, name: &str) -> bool {
    let lineages = vec![volume(state, name).lineage.0];
    !state.apply(&Command::MoveToSuccessors(MoveToSuccessors { lineages })).1.is_empty()
}

fn advance(state: &mut ClusterState, lineage: Lineage, stages: &[MoveStage]) {
    for stage in stages {
        state.apply(&Command::AdvanceMove(AdvanceMove {
            lineage: lineage.0,
            stage: *stage as u32,
            since: 0,
        }));
    }
}

fn finish(state: &mut ClusterState, name: &str) {
    let lineage = volume(state, name).lineage;
    advance(state, lineage, &[MoveStage::Announced, MoveStage::Copying, MoveStage::Done]);
}

#[test]
fn the_number_follows_the_stores_and_shrinks_only_far_behind() {
    let count = |nodes, present| large(nodes).group_count_for(&rules(present), 1000 * TIB);
    assert_eq!([3, 4, 15, 16, 61, 62].map(|nodes| count(nodes, 256)), [256, 1024, 1024, 4096, 4096, 16_384]);
    assert_eq!([15, 8, 7, 3].map(|nodes| count(nodes, 4096)), [4096, 4096, 1024, 256]);
    assert_eq!(count(2, 1024), 1024, "the pool cannot be placed");
    assert_eq!(sample::at_level(&large(64), FeatureLevel::FIFTH).group_count_for(&rules(256), TIB), 256);
}

#[test]
fn a_small_failure_domain_or_small_volumes_keep_the_pool_small() {
    let mut state = large(3);
    [1, 2].into_iter().for_each(|node| sample::set_store_count(&mut state, node, 60));
    assert_eq!(
        state.group_count_for(&rules(256), 1000 * TIB),
        256,
        "each store of node 3 would get 128 groups"
    );
    let state = large(64);
    let counts = [TIB / 8, TIB / 4, TIB, 4 * TIB].map(|size| state.group_count_for(&rules(256), size));
    assert_eq!(counts, [256, 1024, 4096, 16_384]);
}

#[test]
fn the_pools_together_stay_within_their_limit() {
    let mut state = large(110);
    for (name, replica_count) in [("two", 2), ("three", 3), ("four", 4)] {
        let new = NewVolume { size_bytes: 100 * TIB, ..new_volume(name, replica_count) };
        state.apply(&Command::CreateVolume(new.into()));
    }
    assert_eq!(["two", "three", "four"].map(|name| groups_of(&state, name)), [16_384, 16_384, 4096]);
}

#[test]
fn new_volumes_begin_in_the_successor_and_the_others_move_there() {
    let mut state = large(4);
    create(&mut state, "old", 1 << 30, "");
    assert!(!follow(&mut state, "old"));
    let first = volume(&state, "old").pool;
    grow(&mut state, "old");
    grow(&mut state, "old");
    assert_eq!((state.map.pools.len(), state.unused_pools().len()), (2, 0));
    create(&mut state, "new", 1 << 30, "");
    assert_eq!(["old", "new"].map(|name| groups_of(&state, name)), [256, 1024]);
    assert!(follow(&mut state, "old") && !follow(&mut state, "old") && !follow(&mut state, "new"));
    finish(&mut state, "old");
    assert_eq!((groups_of(&state, "old"), state.unused_pools()), (1024, [first].into()));
}

#[test]
fn a_reversed_move_keeps_the_values_that_the_volume_got_meanwhile() {
    let mut state = large(4);
    create(&mut state, "vm", 1 << 30, "");
    grow(&mut state, "vm");
    follow(&mut state, "vm");
    let lineage = volume(&state, "vm").lineage;
    advance(&mut state, lineage, &[MoveStage::Announced]);
    let limits = Some(LimitsChange { iops_max: Some(500), ..Default::default() });
    state.apply(&Command::ChangePolicy(PolicyChange {
        name: "default".into(),
        limits,
        ..Default::default()
    }));
    state.apply(&Command::CancelMove(CancelMove { lineage: lineage.0 }));
    assert_eq!((groups_of(&state, "vm"), volume(&state, "vm").limits.iops_max), (256, 500));
}

#[test]
fn another_policy_gets_the_groups_that_its_own_volumes_need() {
    let mut state = large(16);
    state.apply(&Command::CreatePolicy(sample::bulk(2, 1)));
    state.apply(&Command::CreatePolicy(PolicyChange {
        name: "two".into(),
        replica_count: Some(2),
        ..Default::default()
    }));
    create(&mut state, "large", 100 * TIB, "");
    create(&mut state, "small", 1 << 30, "");
    assert_eq!(groups_of(&state, "small"), 4096);
    for (name, policy) in [("large", "bulk"), ("small", "two")] {
        let set = SetPolicy {
            volume: volume(&state, name).id.0,
            policy: policy.into(),
            related: false,
            replica_count: 0,
        };
        state.apply(&Command::SetPolicy(set));
    }
    assert_eq!(["large", "small"].map(|name| groups_of(&state, name)), [4096, 256]);
    let ids = Vec::from_iter(state.map.pools.keys().map(|pool| pool.0));
    assert_eq!(ids, [1, 64, 128], "the fragments take the ids from 65 to 127");
    assert!(state.map.pools[&PoolId(64)].groups().all(|id| state.map.groups[&id].keepers.len() == 3));
}

#[test]
fn a_store_that_has_lost_data_stays_because_its_move_would_never_end() {
    let mut state = large(2);
    state.apply(&sample::add_bucket("photos", "", ""));
    let name = state.catalog().stores[0].data_name();
    grow(&mut state, &name);
    assert!(follow(&mut state.clone(), &name));
    state.change_catalog(&mut Touched::default()).stores[0].has_lost_data = true;
    assert!(!follow(&mut state, &name));
}

#[test]
fn a_saved_state_marks_all_groups_of_a_large_move_at_once() {
    let mut state = large(4);
    create(&mut state, "vm", 64 << 30, "");
    sample::open(&mut state, "vm", 1);
    grow(&mut state, "vm");
    follow(&mut state, "vm");
    let lineage = volume(&state, "vm").lineage;
    advance(&mut state, lineage, &[MoveStage::Announced]);
    state.doubt_moving_data();
    let vm = volume(&state, "vm").clone();
    assert_eq!((&vm.lost_groups[..], state.map.lost_groups(&vm).len()), (&[GroupId::ALL][..], 256 + 1024));
    assert!(state.map.refuses_block(&vm, BlockIndex(7), false));
    state.apply(&Command::AcceptLoss(AcceptLoss { volumes: vec![vm.id.0], groups: vec![GroupId::ALL.0] }));
    assert!(!volume(&state, "vm").has_lost_blocks);
}
