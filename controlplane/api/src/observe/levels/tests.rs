use xsan_control_core::state::ClusterState;
use xsan_protocol::feature::FeatureLevel;

use super::super::sample::{answers, state, survey};
use super::super::status;
use super::*;

const FIRST: u32 = 0;
const HIGHEST: FeatureLevel = FeatureLevel::HIGHEST;

/// A cluster that the first release founded.
fn released() -> ClusterState {
    let mut image = state(3, 3).image();
    image.head.as_mut().expect("a state has a head").feature_level = FIRST;
    ClusterState::from_image(image).expect("the first release made such images")
}

/// Nodes 1 to 3 answer with these levels. `None`: the node's data process does not answer.
fn survey_of(state: &ClusterState, levels: [Option<u32>; 3]) -> Survey {
    let mut answers = answers(3, &[]);
    for (node, level) in (1..).map(NodeId).zip(levels) {
        let status = &mut answers.get_mut(&node).expect("the node answers").status;
        match level {
            Some(level) => status.feature_level = level,
            None => (status.data, status.feature_level) = (None, HIGHEST.to_message()),
        }
    }
    survey(state, answers)
}

fn codes(survey: &Survey) -> Vec<String> {
    status::cluster(survey).findings.into_iter().map(|finding| finding.code).collect()
}

#[test]
fn an_upgrade_can_be_finished_when_both_processes_of_every_node_follow() {
    let (state, new) = (released(), HIGHEST.to_message());
    let half = survey_of(&state, [Some(new), Some(FIRST), None]);
    assert_eq!(next_level(&half), HIGHEST);
    assert_eq!(lacking(&half), ["n2 runs a release of level 1", "n3 has not opened its stores"]);
    assert!(!codes(&half).contains(&"UPGRADE_UNFINISHED".to_owned()));
    let all = survey_of(&state, [Some(new); 3]);
    assert!(lacking(&all).is_empty());
    assert_eq!(codes(&all), ["UPGRADE_UNFINISHED"]);
    let status = status::cluster(&all);
    assert_eq!((status.feature_level, status.feature_level_next), (1, HIGHEST.number()));
}

#[test]
fn before_and_after_an_upgrade_there_is_nothing_to_finish() {
    let before = survey_of(&released(), [Some(FIRST); 3]);
    assert_eq!((next_level(&before), codes(&before)), (FeatureLevel::FIRST, vec![]));
    let after = survey_of(&state(3, 3), [Some(HIGHEST.to_message()); 3]);
    assert_eq!((next_level(&after), codes(&after)), (HIGHEST, vec![]));
}

/// Regression: `finish` reported success at the old level.
#[test]
fn an_upgrade_is_unfinished_while_all_nodes_start() {
    let mut starting = survey_of(&released(), [None; 3]);
    starting.answers.remove(&NodeId(3));
    assert_eq!(next_level(&starting), HIGHEST);
    assert_eq!(lacking(&starting)[1..], ["n2 has not opened its stores", "n3 does not answer"]);
}
