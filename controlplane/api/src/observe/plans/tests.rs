use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, DataStarted, GroupChange, StoreFailed};
use xsan_protocol::ids::{BootId, Incarnation};
use xsan_protocol::map::{DamagedStore, DataProcess};

use super::super::sample::{self, CAPACITY, answers, state, survey};
use super::super::stops::at_risk_without;
use super::*;

fn node(survey: &Survey, id: u32) -> &Node {
    &survey.state.map().nodes[&NodeId(id)]
}

#[test]
fn a_plan_counts_replicas_and_says_whether_its_rate_is_measured() {
    let mut answers = answers(3, &[]);
    let survey_assumed = survey(&state(3, 3), answers.clone());
    let planned = plan(&survey_assumed, node(&survey_assumed, 2));
    assert_eq!((planned.name.as_str(), planned.groups), ("n2", 256));
    assert!(planned.primary_groups > 0);
    assert_eq!((planned.bytes_per_second, planned.rate_is_measured), (RATE_ASSUMED, false));
    answers.get_mut(&NodeId(1)).expect("the node answers").status.resync_bytes_per_second = 7;
    answers.get_mut(&NodeId(2)).expect("the node answers").status.resync_bytes_per_second = 5;
    let measured = survey(&state(3, 3), answers);
    let planned = plan(&measured, node(&measured, 2));
    assert_eq!((planned.bytes_per_second, planned.rate_is_measured), (12, true));
}

#[test]
fn groups_that_one_more_failure_stops_are_at_risk() {
    let all = survey(&state(3, 3), answers(3, &[]));
    assert_eq!(at_risk_without(&all, NodeId(1)), 256);
    let five = survey(&state(5, 5), answers(5, &[]));
    assert_eq!(at_risk_without(&five, NodeId(1)), 0);
    let one_down = survey(&state(5, 5), answers(5, &[5]));
    assert_eq!(at_risk_without(&one_down, NodeId(1)), 256);
}

#[test]
fn replicas_of_a_leaving_node_move_to_live_nodes() {
    let state = state(5, 3);
    let held =
        |node: u32| state.groups().filter(|(_, group)| group.member(NodeId(node)).is_some()).count() as u64;
    let all = survey(&state, answers(5, &[]));
    let moved = moves(&all, NodeId(5));
    assert!(!moved.contains_key(&NodeId(5)));
    let sum: u64 = moved.values().sum();
    // The moves are the node's own share, and little more.
    assert!(sum >= held(5) && sum <= held(5) * 3 / 2, "{sum} of {}", held(5));
    let one_down = survey(&state, answers(5, &[4]));
    assert!(!moves(&one_down, NodeId(5)).contains_key(&NodeId(4)));
    assert_eq!(refuse_too_few_others(&one_down, node(&one_down, 5)), None);
    let two_down = survey(&state, answers(5, &[3, 4]));
    let refusal = refuse_too_few_others(&two_down, node(&two_down, 5)).expect("two nodes for three replicas");
    assert_eq!((refusal.code, refusal.object.as_str()), (Code::NodeNeeded, "node n5"));
}

#[test]
fn a_refusal_names_the_node_that_would_be_full() {
    let mut answers = answers(4, &[]);
    let state = state(4, 3);
    let roomy = survey(&state, answers.clone());
    let moved = moves(&roomy, NodeId(4));
    assert_eq!(refuse_without_room(&roomy, node(&roomy, 4), &moved, 1), None);
    let data = answers.get_mut(&NodeId(2)).expect("the node answers").status.data.as_mut().expect("data");
    data.stores[0].used_bytes = CAPACITY / 100 * FILL_PERCENT_MAX;
    let full = survey(&state, answers);
    let refusal = refuse_without_room(&full, node(&full, 4), &moved, 1).expect("no room");
    assert_eq!(refusal.code, Code::NodeNeeded);
    assert!(refusal.message.contains("node n2 would get"), "{}", refusal.message);
}

#[test]
fn only_copies_on_a_dead_node_are_reported_and_a_live_node_cannot_be_lost() {
    let state = state(2, 1);
    let dead = survey(&state, answers(2, &[2]));
    let lost = groups_held_alone(&dead, NodeId(2));
    assert!(!lost.is_empty() && lost.len() < 256);
    assert_eq!(volumes_of(&state, &lost), ["vm"]);
    assert_eq!(volumes_of(&state, &[]), Vec::<String>::new());
    let refusal =
        refuse_dead_only_copy(&dead, node(&dead, 2), &lost).expect("the only copy is on a dead node");
    assert!(refusal.message.contains(&format!("{} groups", lost.len())), "{}", refusal.message);
    assert_eq!(refuse_live_node(&dead, node(&dead, 2)), None);
    assert_eq!(refuse_live_node(&dead, node(&dead, 1)).expect("node 1 is up").code, Code::NodeIsUp);
    let alive = survey(&state, answers(2, &[]));
    assert_eq!(refuse_dead_only_copy(&alive, node(&alive, 2), &lost), None);
    let mut failed = sample::state(2, 1);
    let process = failed.map().nodes[&NodeId(2)].data.clone().expect("a data process");
    let (incarnation, store) = (process.incarnation.0, process.stores[0].id.0);
    failed.apply(&Command::StoreFailed(StoreFailed { node: 2, incarnation, store }));
    let failed = survey(&failed, answers(2, &[]));
    let refusal = refuse_dead_only_copy(&failed, node(&failed, 2), &lost).expect("its store has failed");
    assert!(refusal.message.contains("failed device of node n2"), "{}", refusal.message);
    let copied = survey(&super::super::sample::state(3, 3), answers(3, &[2]));
    assert!(groups_held_alone(&copied, NodeId(2)).is_empty());
}

/// Node 3 had left the groups before node 2 died. Its removal promised a live copy of every group.
#[test]
fn a_forced_removal_names_the_groups_that_wait_for_another_dead_node() {
    let survey = survey(&state(3, 1), answers(3, &[2, 3]));
    let request = proto::RemoveNodeRequest { force: true, ..Default::default() };
    let plan = removal(&survey, node(&survey, 3), &request).plan;
    assert_eq!(plan.groups_waiting as usize, groups_held_alone(&survey, NodeId(2)).len());
    assert_eq!((plan.nodes_awaited, plan.volumes_in_doubt), (vec!["n2".to_owned()], vec!["vm".to_owned()]));
}

/// Node 2 has just joined a group of node 1 and may not be complete yet.
/// The plan looked only at acting members and reported that nothing would be lost.
#[test]
fn a_copy_that_may_be_incomplete_does_not_count() {
    let mut state = state(2, 1);
    let (_, group) = state
        .groups()
        .find(|(_, group)| group.primary == Some(NodeId(1)))
        .expect("each node leads some groups");
    let (id, expected, mut members) = (group.id, group.epoch, group.members.clone());
    let (_, other) = state
        .groups()
        .find(|(_, group)| group.primary == Some(NodeId(2)))
        .expect("each node leads some groups");
    members.extend(&other.members);
    let change = GroupChange { group: id, expected, primary: Some(NodeId(1)), members, settle: false };
    state.apply(&Command::ReconfigureGroups([change.clone()].into_iter().collect()));
    let joined = survey(&state, answers(2, &[1]));
    assert!(groups_held_alone(&joined, NodeId(1)).contains(&id));
    assert!(!groups_held_alone(&joined, NodeId(2)).contains(&id));
    let settled = GroupChange { expected: expected.next(), settle: true, ..change };
    state.apply(&Command::ReconfigureGroups([settled].into_iter().collect()));
    assert!(!groups_held_alone(&survey(&state, answers(2, &[1])), NodeId(1)).contains(&id));
}

#[test]
fn replica_bytes_come_from_the_node_or_from_the_others_if_it_is_silent() {
    let state = state(3, 1);
    let mut answers = answers(3, &[3]);
    for node in [1, 2] {
        let data =
            answers.get_mut(&NodeId(node)).expect("the node answers").status.data.as_mut().expect("data");
        (data.stores[0].used_bytes, data.stores[0].journal_used_bytes) = (100_000, 28_000);
    }
    let survey = survey(&state, answers);
    let held =
        |node: u32| state.groups().filter(|(_, group)| group.member(NodeId(node)).is_some()).count() as u64;
    assert_eq!(replica_bytes(&survey, NodeId(1)), 128_000 / held(1));
    assert_eq!(replica_bytes(&survey, NodeId(3)), 256_000 / (held(1) + held(2)));
}

#[test]
fn waiting_replicas_count_only_if_a_node_can_take_them() {
    let waiting = |state: &ClusterState, nodes: u32, down: &[u32], out: &[u32]| {
        let mut answers = answers(nodes, down);
        for (node, answer) in &mut answers {
            let used_bytes = if state.has_replicas(*node) { 1 << 30 } else { 0 };
            let store = &mut answer.status.data.as_mut().expect("data").stores[0];
            (store.capacity_bytes, store.used_bytes) = (4 << 30, used_bytes);
            answer.status.health.iter_mut().for_each(|health| health.out = out.contains(&health.node));
        }
        waiting_bytes(&survey(state, answers))
    };
    let mut state = state(4, 3);
    assert_eq!(waiting(&state, 4, &[], &[]), 0);
    assert_eq!(waiting(&state, 4, &[4], &[]), 0, "the planner waits for node 4");
    let rebuilt = waiting(&state, 4, &[4], &[4]);
    // Each of the three remaining nodes receives a third of the dead node's replicas.
    assert!((900 << 20..=1100 << 20).contains(&rebuilt), "{rebuilt}");
    sample::add_node(&mut state, 5);
    assert_eq!(waiting(&state, 5, &[5], &[]), 0, "nothing can move to a dead node");
    let joined = waiting(&state, 5, &[], &[]);
    let share = (4u64 << 30) / 5;
    assert!((share * 4 / 5..=share * 6 / 5).contains(&joined), "{joined}, a share is {share}");
}

#[test]
fn a_join_moves_the_share_of_the_new_node() {
    let state = state(4, 3);
    let mut answers = answers(4, &[]);
    for answer in answers.values_mut() {
        let store = &mut answer.status.data.as_mut().expect("data").stores[0];
        (store.capacity_bytes, store.used_bytes) = (4 << 30, 1 << 30);
    }
    let survey = survey(&state, answers);
    let join = |capacity_bytes, failure_domain: &str| {
        let failure_domain = failure_domain.to_owned();
        plan_join(&survey, proto::PlanJoinRequest { capacity_bytes, failure_domain })
    };
    let plan = join(4 << 30, "").expect("the store has a capacity");
    // A fifth of all 768 replicas moves, and few others.
    assert!((140..=200).contains(&plan.moves), "{plan:?}");
    let bytes = u64::from(plan.moves) * (4u64 << 30) / 768;
    assert!(plan.bytes_to_move.abs_diff(bytes) < bytes / 20, "{plan:?}");
    assert_eq!((plan.replicas_without_room, plan.fullest_percent), (0, 20));
    assert_eq!((plan.bytes_per_second, plan.rate_is_measured), (RATE_ASSUMED, false));
    let larger = join(u64::MAX, "").expect("the store has a capacity");
    assert!(larger.moves > plan.moves, "a larger node gets more: {larger:?}");
}

/// Both other copies are on nodes that are down, or on a failed store.
/// The plan for the loss of the first copy still said "every group has another live copy".
#[test]
fn copies_on_other_dead_nodes_are_in_doubt() {
    let state = state(3, 3);
    let two_down = survey(&state, answers(3, &[1, 2]));
    assert_eq!(groups_in_doubt(&two_down, NodeId(2)).len(), 0, "the third node serves");
    let all_down = survey(&state, answers(3, &[1, 2, 3]));
    assert_eq!(groups_in_doubt(&all_down, NodeId(2)).len(), 256);
    let mut failed = super::super::sample::state(3, 3);
    let third = failed.map().nodes[&NodeId(3)].data.clone().expect("a data process");
    let (incarnation, store) = (third.incarnation, third.stores[0].id);
    failed.apply(&Command::StoreFailed(StoreFailed { node: 3, incarnation: incarnation.0, store: store.0 }));
    assert_eq!(
        groups_in_doubt(&survey(&failed, answers(3, &[1, 2])), NodeId(2)).len(),
        256,
        "the third store has failed"
    );
    let single = super::super::sample::state(2, 1);
    assert_eq!(
        groups_in_doubt(&survey(&single, answers(2, &[1, 2])), NodeId(2)).len(),
        0,
        "these groups count as lost instead"
    );
}

/// The other copy is on a node that restarted after power loss, or whose records are damaged.
/// That copy may lack acknowledged writes, but the plan reported that nothing would be lost.
#[test]
fn a_copy_that_came_back_with_losses_is_in_doubt() {
    let restarted = |boot, damaged: bool| {
        let mut state = state(2, 2);
        let process = DataProcess { boot_id: BootId(boot), ..sample::process(StoreId(2), Incarnation(9)) };
        let damaged_stores =
            if damaged { vec![DamagedStore { store: StoreId(2), intact_groups: vec![] }] } else { vec![] };
        let replaces = Some(Incarnation(2));
        state.apply(&Command::DataStarted(DataStarted {
            node: 2,
            process: Some((&process).into()),
            damaged_stores: damaged_stores.iter().map(Into::into).collect(),
            replaces: replaces.map_or(0, |run| run.0),
        }));
        groups_in_doubt(&survey(&state, answers(2, &[1])), NodeId(1)).len()
    };
    assert_eq!(restarted(7, false), 0, "only the data process restarted");
    assert_eq!(restarted(8, false), 256);
    assert_eq!(restarted(7, true), 256);
}

#[test]
fn no_more_groups_are_lost_than_agreed() {
    let survey = survey(&state(3, 3), answers(3, &[]));
    let plan = proto::NodePlan { groups_lost: vec![1, 2], groups_in_doubt: 3, ..Default::default() };
    let refused = |agreed: Option<(u32, u32)>| {
        let agreed =
            agreed.map(|(groups_lost, groups_in_doubt)| proto::AgreedLosses { groups_lost, groups_in_doubt });
        refuse_unagreed_losses(node(&survey, 2), &plan, agreed).map(|refusal| refusal.code)
    };
    assert_eq!(refused(None), None, "the operator gave no limit");
    assert_eq!((refused(Some((2, 3))), refused(Some((9, 0)))), (None, None));
    assert_eq!(refused(Some((2, 2))), Some(Code::NodeNeeded));
    assert_eq!(refused(Some((1, 9))), Some(Code::NodeNeeded), "groups that were at risk would now be lost");
}

/// The plan reported the risk "none", although two nodes would have become full.
#[test]
fn a_dry_run_reports_missing_space() {
    let state = state(4, 3);
    let filled = |percent: u64| {
        let mut answers = answers(4, &[]);
        for answer in answers.values_mut() {
            let store = &mut answer.status.data.as_mut().expect("data").stores[0];
            (store.capacity_bytes, store.used_bytes) = (1 << 30, (1 << 30) / 100 * percent);
        }
        survey(&state, answers)
    };
    let plan = |survey: &Survey| {
        let mut plan = proto::NodePlan::default();
        let refusal = plan_moves(survey, node(survey, 4), false, &mut plan);
        (plan, refusal)
    };
    let (fits, refusal) = plan(&filled(60));
    assert_eq!((refusal, fits.replicas_without_room), (None, 0));
    assert!((78..=84).contains(&fits.fullest_percent), "{fits:?}");
    let (full, refusal) = plan(&filled(80));
    let refusal = refusal.expect("the other three nodes lack space");
    assert_eq!(refusal.code, Code::NodeNeeded);
    assert!(
        refusal.message.contains(&format!("{} of the replicas", full.replicas_without_room)),
        "{refusal:?}"
    );
    // A node that is alone in its rack must hold every group.
    let mut racks = sample::racks(&["a", "b", "b", "b", "b"], 2);
    racks.set_voters([NodeId(1)].into());
    let mut answers = answers(5, &[]);
    for (node, answer) in &mut answers {
        let store = &mut answer.status.data.as_mut().expect("data").stores[0];
        (store.capacity_bytes, store.used_bytes) = (1 << 30, if node.0 == 1 { 880 << 20 } else { 220 << 20 });
    }
    let request = proto::PlanJoinRequest { capacity_bytes: 1 << 30, failure_domain: "b".into() };
    let joined = plan_join(&survey(&racks, answers), request).expect("the store has a capacity");
    assert_eq!((joined.fullest_node.as_str(), joined.fullest_percent), ("node n1", 85));
}

#[test]
fn plans_name_the_volumes_that_stop_and_the_older_copies_of_lost_groups() {
    let mut state = state(3, 1);
    let volume = state.map().volume_named("vm").expect("the sample has it");
    let group = &state.map().groups[&state.map().pools[&volume.pool].group_of(volume.lineage, BlockIndex(0))];
    let only = group.members[0];
    let all = survey(&state, answers(3, &[]));
    let refusal = super::super::stops::stop(&all, node(&all, only.node.0)).refusal.expect("it is needed");
    assert!(refusal.message.contains("with parts of vm,"), "{}", refusal.message);

    let mut others = state.map().groups.values().map(|other| other.members[0]);
    let learner =
        Member { learner: true, ..others.find(|other| other.node != only.node).expect("three nodes") };
    let (members, primary) = (vec![only, learner], Some(only.node));
    let change = GroupChange { group: group.id, expected: group.epoch, primary, members, settle: false };
    state.apply(&Command::ReconfigureGroups([change].into_iter().collect()));
    let (all, mut plan) = (survey(&state, answers(3, &[])), proto::NodePlan::default());
    add_losses(&mut plan, &all, only.node, groups_held_alone(&all, only.node));
    assert!(plan.groups_lost.len() > 1 && plan.groups_with_older_copy == 1, "{plan:?}");
}
