//! The choice of a home, its moves, and its limits.

use std::time::Duration;

use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::map::Group;
use xsan_formats::policy::Media;
use xsan_formats::proto::PolicyChange;

use super::*;
use crate::sample::{self, add_home_volume, close, open};
use crate::state::command::{
    AdvanceMove, CloneSnapshot, Command, EndSnapshot, GroupChange, LeaveNode, NewSnapshots, NewVolume,
    SetPolicy, SettingsChange,
};

/// A cluster with the volume `a`, which wants a home.
fn cluster(node_count: u32) -> ClusterState {
    let mut state = sample::state(node_count, 3);
    add_home_volume(&mut state, "a", 3);
    state
}

fn volume<'a>(state: &'a ClusterState, name: &str) -> &'a Volume {
    state.map.volume_named(name).expect("the volume exists")
}

/// The pool of a volume after its move.
fn pool<'a>(state: &'a ClusterState, name: &str) -> &'a Pool {
    &state.map.pools[&state.destination(volume(state, name))]
}

fn home(state: &ClusterState, name: &str) -> Option<u32> {
    pool(state, name).home.map(|node| node.0)
}

fn groups<'a>(state: &'a ClusterState, name: &str) -> impl Iterator<Item = &'a Group> + use<'a> {
    pool(state, name).groups().map(|id| &state.map.groups[&id])
}

fn near(locality: Locality) -> PolicyChange {
    PolicyChange { name: "near".into(), locality: Some(locality.to_message()), ..PolicyChange::default() }
}

fn set_policy(state: &mut ClusterState, name: &str, policy: &str) -> Reply {
    let volume = volume(state, name).id.0;
    state
        .apply(&Command::SetPolicy(SetPolicy {
            volume,
            policy: policy.into(),
            related: false,
            replica_count: 0,
        }))
        .0
}

fn move_home(state: &mut ClusterState, name: &str, home: u32) -> bool {
    let lineage = volume(state, name).lineage.0;
    !state.apply(&Command::MoveHome(MoveHome { lineage, home })).1.is_empty()
}

fn end_moves(state: &mut ClusterState) {
    while let Some((lineage, one)) = state.map.moves.get_min().copied() {
        state.apply(&Command::AdvanceMove(AdvanceMove {
            lineage: lineage.0,
            stage: one.stage as u32,
            since: 0,
        }));
    }
}

/// Takes the snapshot `a@s`, and makes the clone `b` of it.
fn clone_a(state: &mut ClusterState) {
    let snapshots = vec![(volume(state, "a").id, "s".into())];
    let new = NewSnapshots { snapshots, created_unix_ms: 1, request: 9, content_id: 0 };
    state.apply(&Command::BeginSnapshot(new.into()));
    state.apply(&Command::EndSnapshot(EndSnapshot { request: 9, taken: true }));
    let snapshot = volume(state, "a@s").id.0;
    state.apply(&Command::CloneSnapshot(CloneSnapshot {
        snapshot,
        name: "b".into(),
        created_unix_ms: 1,
        request: 10,
    }));
}

#[test]
fn the_first_open_chooses_the_home_in_the_map_of_its_token() {
    let mut state = cluster(5);
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(&state));
    let (before, lineage) = (state.map.clone(), volume(&state, "a").lineage);
    assert_eq!(home(&state, "a"), None);
    open(&mut state, "a", 2);
    assert_eq!(state.version().0, before.version.0 + 1);
    assert_eq!((home(&state, "a"), pool(&state, "a").group_count), (Some(2), GROUPS_PER_HOME));
    assert!(state.map.moves.is_empty() && volume(&state, "a").lineage == lineage);
    assert!(groups(&state, "a").all(|group| group.primary == Some(NodeId(2)) && group.members.len() == 3));
    let token = volume(&state, "a").token_for(NodeId(2)).expect("it is attached");
    assert!(!before.volume_named("a").expect("it existed").accepts(token), "older maps admit no request");
    assert_eq!(before.changed_by(state.map.changes_since(&before).remove(0)).as_ref(), Ok(&state.map));
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(&state));

    add_home_volume(&mut state, "other", 3);
    open(&mut state, "other", 2);
    assert_eq!(pool(&state, "other").id, pool(&state, "a").id);
    close(&mut state, "a", 2);
    open(&mut state, "a", 3);
    assert_eq!(home(&state, "a"), Some(2), "it may have data now");
    open(&mut state, "vm", 3);
    assert_eq!(home(&state, "vm"), None, "built-in policies have no home");
}

#[test]
fn a_volume_that_may_have_data_never_changes_its_pool_without_a_move() {
    let mut state = cluster(3);
    open(&mut state, "vm", 1);
    close(&mut state, "vm", 1);
    set_policy(&mut state, "vm", "near");
    clone_a(&mut state);
    for name in ["vm", "b", "a", "a@s"] {
        open(&mut state, name, 2);
        assert_eq!(home(&state, name), None, "{name}");
    }
    add_home_volume(&mut state, "moving", 3);
    state.apply(&Command::ChangePolicy(PolicyChange { replica_count: Some(2), ..near(Locality::Home) }));
    let before = volume(&state, "moving").pool;
    open(&mut state, "moving", 2);
    assert!(volume(&state, "moving").pool == before && pool(&state, "moving").replica_count == 2);
}

#[test]
fn shared_volumes_stores_and_unsuitable_nodes_use_the_common_pool() {
    let mut state = cluster(4);
    let shared =
        NewVolume { policy: "near".into(), access: Access::Shared, ..sample::new_volume("shared", 3) };
    state.apply(&Command::CreateVolume(shared.into()));
    open(&mut state, "shared", 1);
    state.apply(&Command::LeaveNode(LeaveNode { node: 4, departure: Departure::Leaving.to_message() }));
    open(&mut state, "a", 4);
    let media = Some(Media::Hdd.to_message());
    state.apply(&Command::ChangePolicy(PolicyChange { media, ..near(Locality::Home) }));
    add_home_volume(&mut state, "cold", 3);
    open(&mut state, "cold", 1);
    assert_eq!(["shared", "a", "cold"].map(|name| home(&state, name)), [None; 3]);

    let mut state = cluster(3);
    state.apply(&sample::add_bucket("photos", "near", ""));
    let data = state.map.volumes[&VolumeId(state.catalog.stores[0].data_volume)].clone();
    assert!(state.wants_home(volume(&state, "a")) && !state.wants_home(&data));
}

#[test]
fn the_other_replicas_avoid_the_domain_of_the_home_and_nodes_that_are_down() {
    let mut state = sample::racks(&["a", "a", "b", "c", "d"], 3);
    let without_5 = |group: &Group| {
        let members: Vec<_> = group.members.iter().filter(|member| member.node.0 != 5).copied().collect();
        GroupChange {
            group: group.id,
            expected: group.epoch,
            primary: Some(members[0].node),
            members,
            settle: false,
        }
    };
    state.apply(&Command::ReconfigureGroups(state.map.groups.values().map(without_5).collect()));
    add_home_volume(&mut state, "a", 3);
    open(&mut state, "a", 1);
    for group in groups(&state, "a") {
        assert_eq!(BTreeSet::from_iter(group.members.iter().map(|member| member.node.0)), [1, 3, 4].into());
    }
}

#[test]
fn a_home_moves_only_to_the_present_writers_of_the_whole_lineage() {
    let mut state = cluster(4);
    open(&mut state, "a", 2);
    clone_a(&mut state);
    open(&mut state, "a@s", 4);
    assert!(![0, 2, 3, 4].iter().any(|node| move_home(&mut state, "a", *node)));
    close(&mut state, "a", 2);
    assert!(!move_home(&mut state, "a", 0), "a closed volume stays");
    open(&mut state, "a", 3);
    assert!(move_home(&mut state, "a", 3) && !move_home(&mut state, "a", 3));
    end_moves(&mut state);
    assert_eq!(["a", "a@s", "b"].map(|name| home(&state, name)), [Some(3); 3]);
    assert_eq!(state.unused_pools().len(), 1, "the old home");
    open(&mut state, "b", 1);
    assert!(!move_home(&mut state, "a", 1) && move_home(&mut state, "a", 0));
    assert_eq!(pool(&state, "a").id, pool(&state, "vm").id);
}

#[test]
fn a_change_of_the_locality_moves_the_data_and_can_be_reversed() {
    let mut state = cluster(3);
    open(&mut state, "a", 2);
    let first = pool(&state, "a").id;
    state.apply(&Command::ChangePolicy(near(Locality::Any)));
    assert_eq!(pool(&state, "a").id, pool(&state, "vm").id);
    close(&mut state, "a", 2);
    state.apply(&Command::ChangePolicy(near(Locality::Home)));
    assert!(pool(&state, "a").id == first && state.map.moves.is_empty());

    state.apply(&Command::ChangePolicy(PolicyChange { replica_count: Some(2), ..near(Locality::Home) }));
    assert_eq!((home(&state, "a"), pool(&state, "a").replica_count), (Some(2), 2));
    end_moves(&mut state);
    open(&mut state, "a", 1);
    set_policy(&mut state, "a", "near");
    assert!(state.map.moves.is_empty(), "the placement is the same");
    set_policy(&mut state, "a", "default");
    assert_eq!((home(&state, "a"), pool(&state, "a").group_count), (None, GROUPS_PER_POOL));
    end_moves(&mut state);
    clone_a(&mut state);
    let Reply::Refused(refusal) = set_policy(&mut state, "a", "near") else {
        panic!("the clone must move too")
    };
    assert_eq!(refusal.code, Code::DataShared);

    open(&mut state, "vm", 3);
    set_policy(&mut state, "vm", "near");
    assert_eq!(home(&state, "vm"), Some(3));
}

#[test]
fn a_common_pool_stays_as_long_as_its_homes_are_used() {
    let mut state = cluster(3);
    add_home_volume(&mut state, "two", 2);
    open(&mut state, "two", 1);
    assert_eq!((state.map.pools.len(), state.unused_pools().len()), (3, 0));
    state.remove_volume(volume(&state, "two").id, &mut Touched::default());
    assert_eq!(state.unused_pools().len(), 2);
}

#[test]
fn beyond_the_limits_volumes_use_the_common_pool() {
    let mut state = cluster(3);
    // Each pool is left behind by a home that is no longer in the cluster, so the next one is new.
    let create = |former_home: &u32| {
        let wanted = at_home(pool(&state, "vm"), Some(NodeId(1)));
        let created = state.pool_for("vm", &wanted, &mut Touched::default());
        created.map(|id| state.map.pools[&id].home = Some(NodeId(*former_home))).is_ok()
    };
    let count = (10..100).filter(create).count();
    assert_eq!(count * usize::from(GROUPS_PER_HOME), STORE_HOME_GROUPS_MAX);
    state.publish_settings();
    state.map.version = state.next_version();
    open(&mut state, "a", 2);
    assert_eq!((home(&state, "a"), &volume(&state, "a").attached_nodes[..]), (None, &[NodeId(2)][..]));
    add_home_volume(&mut state, "two", 2);
    assert_eq!(pool(&state, "two").replica_count, 2, "homes do not count for the limit of common pools");

    let mut state = cluster(3);
    state.next.pool = HOME_POOL_END;
    state.publish_settings();
    open(&mut state, "a", 2);
    assert_eq!(home(&state, "a"), None);
}

#[test]
fn below_its_level_the_state_ignores_the_new_fields() {
    let old = sample::at_level(&sample::state(3, 3), FeatureLevel::POLICIES);
    let (mut with, mut without) = (old.clone(), old);
    with.apply(&Command::CreatePolicy(near(Locality::Home)));
    with.apply(&Command::ChangePolicy(PolicyChange { locality: Some(77), ..near(Locality::Home) }));
    let home_delay = Some(Duration::from_secs(5));
    with.apply(&Command::ChangeSettings(SettingsChange { home_delay, ..Default::default() }.into()));
    without.apply(&Command::CreatePolicy(PolicyChange { name: "near".into(), ..Default::default() }));
    assert_eq!(with, without);
    add_home_volume(&mut with, "a", 3);
    assert!(!with.volumes.is_unopened(volume(&with, "a").id));
}

#[test]
fn the_pool_of_a_home_has_groups_for_all_its_stores() {
    let mut state = cluster(4);
    let mut process = state.map.nodes[&NodeId(2)].data.clone().expect("it has started");
    let first = process.stores[0].clone();
    process
        .stores
        .extend(StoreId(1000).of_device(11).map(|id| xsan_formats::map::Store { id, ..first.clone() }));
    let process = Some((&process).into());
    state.apply(&Command::DataStarted(crate::state::command::DataStarted {
        node: 2,
        process,
        ..Default::default()
    }));
    open(&mut state, "a", 2);
    assert_eq!(pool(&state, "a").group_count, 128);
    assert_eq!(BTreeSet::from_iter(groups(&state, "a").map(|group| group.members[0].store)).len(), 12);
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(&state));
}

/// A cluster of four nodes as `init` founds it, with the volumes `a` and `c`.
fn new_cluster() -> ClusterState {
    let mut state = sample::state(4, 3);
    state.policies.give_auto_homes(&mut Touched::default()).expect("there are few policies");
    for name in ["a", "c"] {
        let new = NewVolume { policy: String::new(), ..sample::new_volume(name, 3) };
        state.apply(&Command::CreateVolume(new.into()));
    }
    state
}

#[test]
fn only_a_program_on_the_node_gets_a_home_without_asking() {
    let mut state = new_cluster();
    sample::open_as(&mut state, "a", 2, true);
    open(&mut state, "c", 2);
    assert_eq!((home(&state, "a"), home(&state, "c")), (Some(2), None));
    assert!(state.map.moves.is_empty() && !move_home(&mut state, "c", 2));
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(&state));

    open(&mut state, "a", 2);
    assert!(!move_home(&mut state, "a", 0), "another client at the same node changes nothing");
    close(&mut state, "a", 2);
    open(&mut state, "a", 3);
    assert!(!move_home(&mut state, "a", 3) && move_home(&mut state, "a", 0));

    sample::open_as(&mut state, "c", 2, true);
    open(&mut state, "c", 3);
    close(&mut state, "c", 3);
    assert!(move_home(&mut state, "c", 2), "a look from elsewhere does not count");
}

#[test]
fn a_family_gets_no_home_without_asking() {
    let mut state = new_cluster();
    sample::open_as(&mut state, "a", 2, true);
    clone_a(&mut state);
    sample::open_as(&mut state, "b", 3, true);
    let lineage = volume(&state, "a").lineage;
    assert!(state.has_scattered_clones(lineage));
    close(&mut state, "a", 2);
    assert!(!state.has_scattered_clones(lineage));
    assert!(!move_home(&mut state, "b", 3) && move_home(&mut state, "b", 0));
    end_moves(&mut state);

    let leave =
        crate::state::command::LeaveFamily { volume: volume(&state, "b").id.0, policy: String::new() };
    state.apply(&Command::LeaveFamily(leave));
    assert_eq!((home(&state, "a"), home(&state, "b")), (None, Some(3)));
}

#[test]
fn the_locality_auto_passes_to_new_policies_and_moves_nothing_at_once() {
    let mut state = new_cluster();
    state.apply(&Command::CreatePolicy(PolicyChange { name: "gold".into(), ..Default::default() }));
    assert_eq!(state.policies.get("gold").map(|policy| policy.locality), Some(Locality::Auto));

    let mut state = sample::state(4, 3);
    state.apply(&Command::CreatePolicy(near(Locality::Any)));
    set_policy(&mut state, "vm", "near");
    sample::open_as(&mut state, "vm", 2, true);
    state.apply(&Command::ChangePolicy(near(Locality::Auto)));
    assert!(state.map.moves.is_empty() && move_home(&mut state, "vm", 2));
}
