use std::collections::HashMap;

use xsan_control_core::links::Link;
use xsan_control_core::state::command::Command;
use xsan_control_core::state::distrust::Distrust;

use super::super::sample::{answers, state, survey};
use super::super::survey::Answer;
use super::*;

/// Checks the findings of three nodes that distrust the link from node 3 to node 1, and have isolated node 3.
fn expect(answers: HashMap<NodeId, Answer>, expected: &[(&str, &str)]) {
    let mut state = state(3, 3);
    let links = [Link { from: NodeId(3), to: NodeId(1), plane: Plane::Data }].into();
    state.apply(&Command::SetDistrust((&Distrust { links, isolated: [NodeId(3)].into() }).into()));
    let found = findings(&survey(&state, answers));
    assert_eq!(Vec::from_iter(found.iter().map(|(check, object, _)| (check.code(), &**object))), expected);
}

#[test]
fn a_link_is_broken_until_it_answers_and_then_distrusted() {
    let mut answers = answers(3, &[]);
    expect(answers.clone(), &[("LINK_DISTRUSTED", "node n1"), ("NODE_ISOLATED", "node n3")]);
    let third = &mut answers.get_mut(&NodeId(3)).expect("it answers").status;
    let (kind, fault) = (PortKind::Data.into(), LinkFault::Silent.into());
    third.broken_ports = vec![PortState { node: 1, kind, port: 9100, fault, ..Default::default() }];
    let wait = WaitingRequest { volume: 1, node: 1, waited_ms: WAITED_MS_MAX, ..Default::default() };
    third.data.as_mut().expect("it has a data process").waits = vec![wait];
    expect(
        answers,
        &[("LINK_BROKEN", "node n1"), ("NODE_ISOLATED", "node n3"), ("REQUESTS_WAITING", "volume vm")],
    );
}

/// Both ends of a cut link advised a recovery without the other, after the third node had died.
#[test]
fn a_node_behind_a_broken_link_is_not_taken_for_dead_without_a_leader() {
    let mut answers = answers(3, &[2, 3]);
    answers.values_mut().for_each(|answer| answer.status.health.clear());
    expect(answers, &[("LINK_BROKEN", "node n3"), ("NODE_ISOLATED", "node n3")]);
}
