use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::Command;
use xsan_protocol::ids::NodeId;
use xsan_protocol::proto::Distrust;

use super::super::margin::Margin;
use super::super::{sample, stops};
use super::*;

fn voting(domains: &[&str], voters: u32) -> ClusterState {
    let mut state = sample::rooms(domains);
    state.set_voters((1..=voters).map(NodeId).collect());
    state
}

#[test]
fn a_room_without_replicas_and_a_missing_witness_are_named() {
    let state = voting(&["a", "a", "b", "b", "witness"], 5);
    let objects = |down| {
        let found = findings(&sample::survey(&state, sample::answers(5, down)));
        Vec::from_iter(found.into_iter().map(|(check, object, _)| (check.code(), object)))
    };
    assert_eq!(objects(&[2, 3, 5]), []);
    assert_eq!(objects(&[3, 4]), [("ROOM_MISSING", "room b".to_owned())]);
    assert_eq!(Margin::of(&sample::survey(&state, sample::answers(5, &[]))).needed_domain(), None);
    let alone = sample::survey(&voting(&["a", "a", "b", "b"], 3), sample::answers(4, &[]));
    assert_eq!(Margin::of(&alone).needed_domain(), Some("a"));
}

#[test]
fn the_witness_is_not_safe_to_stop_while_a_room_is_set_aside() {
    let mut state = voting(&["a", "a", "b", "b", "witness"], 5);
    let is_safe = |state: &ClusterState| {
        let survey = sample::survey(state, sample::answers(5, &[]));
        stops::stop(&survey, &state.map().nodes[&NodeId(5)]).refusal.is_none()
    };
    assert!(is_safe(&state));
    state.apply(&Command::SetDistrust(Distrust { isolated: vec![3, 4], ..Distrust::default() }));
    assert!(!is_safe(&state));
}
