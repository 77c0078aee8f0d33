use std::collections::HashMap;

use xsan_control_core::state::command::{Command, EndScrubs};
use xsan_control_core::state::scrub::ScrubEnd;
use xsan_protocol::ids::NodeId;

use super::super::sample::{CAPACITY, NOW_UNIX_MS, answers, state, survey};
use super::super::survey::Answer;
use super::*;

/// Returns the state of the only volume, and the worst severity that `health` reports.
fn seen(state: &ClusterState, answers: HashMap<NodeId, Answer>) -> (String, String) {
    let survey = survey(state, answers);
    let findings = cluster(&survey).findings;
    let severity = findings.first().map_or("none", |finding| &finding.severity);
    (volumes(&survey, Wanted::Prefix("")).remove(0).state, severity.to_owned())
}

fn expect(seen: (String, String), state: &str, severity: &str) {
    assert_eq!((seen.0.as_str(), seen.1.as_str()), (state, severity));
}

fn use_store(answers: &mut HashMap<NodeId, Answer>, node: u32, used_bytes: u64) {
    let answer = answers.get_mut(&NodeId(node)).expect("the node answers");
    answer.status.data.as_mut().expect("data").stores[0].used_bytes = used_bytes;
}

/// Volumes were shown as healthy while `health` reported refused writes, lost data or a missing leader.
#[test]
fn a_volume_is_healthy_only_while_health_finds_nothing_wrong_with_its_groups() {
    let state = state(3, 3);
    expect(seen(&state, answers(3, &[])), "healthy", "none");
    expect(seen(&state, answers(3, &[3])), "degraded", "warning");
    expect(seen(&state, answers(3, &[2, 3])), "inactive", "error");

    let mut one_full = answers(3, &[]);
    use_store(&mut one_full, 2, CAPACITY);
    expect(seen(&state, one_full), "full", "error");

    let mut without_leader = answers(3, &[]);
    without_leader.get_mut(&NodeId(1)).expect("the node answers").status.health.clear();
    expect(seen(&state, without_leader), "unknown", "error");
}

#[test]
fn a_volume_with_a_block_in_a_damaged_group_is_damaged() {
    let mut state = state(3, 3);
    let volume = state.map().volumes.values().next().expect("a volume").clone();
    let used = state.map().pools[&volume.pool].group_of(volume.lineage, xsan_protocol::ids::BlockIndex(0));
    let findings = proto::ScrubFindings { damaged_pages: 1, lost_pages: 1, ..Default::default() };
    let ends = [ScrubEnd { group: used, deep: true, number: NOW_UNIX_MS, findings }];
    state.apply(&Command::EndScrubs(EndScrubs {
        unix_ms: NOW_UNIX_MS + 1,
        scrubs: ends.iter().map(Into::into).collect(),
    }));
    expect(seen(&state, answers(3, &[])), "damaged", "error");
}
