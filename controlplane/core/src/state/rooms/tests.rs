use xsan_formats::error::Code;
use xsan_formats::policy::{Locality, Media};
use xsan_formats::proto::command::ChangeGroupCount;
use xsan_formats::proto::{ErasureCode, PolicyChange};

use super::*;
use crate::sample::{self, metro};
use crate::state::Departure;
use crate::state::command::{Command, LeaveNode, NewVolume, Reply};

/// The witness has a store.
const SITES: [&str; 7] = ["a", "b", "a", "b", "a", "b", "witness"];

#[track_caller]
fn refuses(state: &ClusterState, command: &Command, code: Code, text: &str) {
    let Reply::Refused(refusal) = state.clone().apply(command).0 else { panic!("{command:?} is accepted") };
    assert!(refusal.code == code && refusal.message.contains(text), "{refusal:?}");
}

fn pool_of(state: &ClusterState, volume: &str) -> Pool {
    state.map().pools[&state.destination(state.map().volume_named(volume).expect("it exists"))].clone()
}

/// Checks the members of each group, and returns the number of groups that room `a` leads.
#[track_caller]
fn check(state: &ClusterState, pool: &Pool) -> usize {
    let domain = |node: NodeId| SITES[node.0 as usize - 1];
    let groups = || pool.groups().map(|id| &state.map().groups[&id]);
    for group in groups() {
        let nodes = BTreeSet::from_iter(group.members.iter().map(|member| member.node));
        let mut domains = Vec::from_iter(nodes.into_iter().map(domain));
        domains.sort_unstable();
        assert_eq!(domains, ["a", "a", "b", "b"], "{group:?}");
    }
    groups().filter(|group| group.primary.map(domain) == Some("a")).count()
}

#[test]
fn small_and_large_pools_have_two_nodes_in_each_room() {
    let mut state = sample::rooms(&SITES);
    for group_count in [256, 1024] {
        let pool = state.current_pools().next().expect("the volume has one").id.0.into();
        state.apply(&Command::ChangeGroupCount(ChangeGroupCount { pool, group_count }));
        let pool = state.current_pools().next().expect("it has a successor");
        assert_eq!(check(&state, pool), group_count as usize / 2);
        let loaded = ClusterState::from_image(state.image()).expect("the image is complete");
        assert_eq!((loaded.map(), loaded.policies().all()), (state.map(), state.policies().all()));
    }
}

#[test]
fn a_home_has_a_partner_in_its_room_and_the_witness_is_no_home() {
    for (node, home) in [(4, Some(NodeId(4))), (7, None)] {
        let mut state = sample::rooms(&SITES);
        state.apply(&Command::ChangePolicy(PolicyChange {
            locality: Some(Locality::Home.to_message()),
            ..metro()
        }));
        sample::open(&mut state, "vm", node);
        let pool = pool_of(&state, "vm");
        assert_eq!((pool.home, check(&state, &pool) == 0), (home, home.is_some()));
    }
}

#[test]
fn a_policy_that_would_not_survive_a_room_is_refused() {
    let state = sample::rooms(&SITES);
    let (ssd, hdd) = (Some(Media::Ssd.to_message()), Some(Media::Hdd.to_message()));
    let base = || PolicyChange { name: "metro".into(), ..PolicyChange::default() };
    for (change, text) in [
        (PolicyChange { replica_count: Some(3), ..base() }, "needs --replica-count 4"),
        (PolicyChange { min_replicas: Some(3), ..base() }, "needs --min-replicas 2 or 1"),
        (PolicyChange { spread: Some(Spread::Nodes.to_message()), ..base() }, "--failure-domain configured"),
        (PolicyChange { erasure: Some(ErasureCode { data: 2, parity: 1 }), ..base() }, "--erasure none"),
        (PolicyChange { media: ssd, cold_media: hdd, ..base() }, "--cold-media none"),
    ] {
        refuses(&state, &Command::ChangePolicy(change), Code::InvalidArgument, text);
    }
    let three = NewVolume { policy: "metro".into(), ..sample::new_volume("three", 3) };
    refuses(
        &state,
        &Command::CreateVolume(three.into()),
        Code::InvalidArgument,
        "volume three: per-domain 2",
    );
    let create = Command::CreatePolicy(metro());
    refuses(&sample::state(4, 2), &create, Code::TooFewNodes, "the cluster has none");
    refuses(&sample::racks(&["a", "a", "b", "c"], 2), &create, Code::TooFewNodes, "the cluster has a;");
    refuses(&sample::racks(&["a", "a", "b", "b", "c", "c"], 2), &create, Code::TooFewNodes, "has a, b, c;");
}

#[test]
fn a_room_keeps_two_nodes() {
    let leave = |node| Command::LeaveNode(LeaveNode { node, departure: Departure::Leaving.to_message() });
    let mut state = sample::rooms(&SITES);
    assert_eq!(state.apply(&leave(2)).0, Reply::Done);
    refuses(&state, &leave(4), Code::NodeNeeded, "room b needs 2 nodes with a store, but has only 1");
}

#[test]
fn the_operator_moves_all_copies_into_the_remaining_room() {
    let mut state = sample::rooms(&SITES[..6]);
    for node in [2, 4, 6] {
        state.apply(&Command::LeaveNode(LeaveNode { node, departure: Departure::Lost.to_message() }));
    }
    let spread = Some(Spread::Nodes.to_message());
    let change = PolicyChange { per_domain: Some(1), replica_count: Some(3), spread, ..metro() };
    state.apply(&Command::ChangePolicy(change));
    let pool = pool_of(&state, "vm");
    let members = pool.groups().flat_map(|id| &state.map().groups[&id].members);
    let nodes = BTreeSet::from_iter(members.map(|member| member.node.0));
    assert_eq!((pool.replica_count, pool.rooms.len(), nodes), (3, 0, [1, 3, 5].into()));
}

#[test]
fn an_earlier_level_ignores_the_field() {
    let mut state = sample::at_level(&sample::racks(&SITES, 2), FeatureLevel::GUARDS);
    state.apply(&Command::CreatePolicy(metro()));
    assert_eq!(state.policies().get("metro").map(|policy| policy.rooms.len()), Some(0));
}
