//! Whether a node may stop: the plans of `node maintenance` and `node safe-to-stop`.
//!
//! Nodes in maintenance, and nodes whose report is in doubt, count as down.

use std::collections::BTreeSet;

use xsan_control_core::links::Plane;
use xsan_control_core::state::command::{Command, SetMaintenance};
use xsan_control_core::state::error::{Refusal, StateError};
use xsan_protocol::error::Code;
use xsan_protocol::ids::{GroupId, NodeId};
use xsan_protocol::map::{Group, Member, Node};
use xsan_protocol::objects::is_internal;
use xsan_protocol::proto;

use super::keepers::Keepers;
use super::links;
use super::margin::Margin;
use super::plans::{Planned, cold_in_doubt, count, plan, shortened, volumes_of};
use super::survey::{Survey, is_at_risk};

/// Returns the groups that would stop without the node, or lack a complete replica.
fn stopped_groups(survey: &Survey, node: &Node) -> Vec<GroupId> {
    let (state, id) = (&survey.state, node.id);
    let stays = |other| {
        other != id
            && survey.serves(other)
            && survey.doubt(other).is_none()
            && !state.nodes().is_in_maintenance(other)
    };
    let mut stopped = BTreeSet::from_iter(state.stopped_without(id, stays));
    stopped.extend(cold_in_doubt(survey, id, stays));
    for (pool, group) in state.groups() {
        let is_left = |member: &&Member| {
            stays(member.node)
                && survey.serves_member(member)
                && state.is_registered(member.node, member.incarnation)
        };
        let is_complete = |holder: &Member| stays(holder.node) && survey.has_everything(group.id, holder);
        // The acting set of a settled epoch is complete by definition, even after a loss.
        let has_copy = group.is_settled() || group.holders().any(is_complete);
        let reached = |primary: &Member| {
            let left = group.acting().filter(is_left);
            left.filter(|member| state.distrust().trusts(Plane::Data, primary.node, member.node)).count()
        };
        let is_short =
            group.acting().filter(is_left).map(reached).max() < Some(usize::from(pool.min_replicas));
        if group.acting().chain(group.holders()).any(|member| member.node == id) && (is_short || !has_copy) {
            stopped.insert(group.id);
        }
    }
    stopped.into_iter().collect()
}

fn effects(survey: &Survey, node: &Node, stopped: &[GroupId]) -> proto::NodePlan {
    let (state, id) = (&survey.state, node.id);
    let open = state.map().volumes.values().filter(|volume| {
        let is_held = || state.holds().valid(volume.id).any(|hold| hold.node == id.0 && !hold.is_saved);
        !is_internal(&volume.name) && (volume.attached_nodes.contains(&id) || is_held())
    });
    let is_halved =
        |group: &&Group| group.acting().any(|member| member.node == id) && survey.acting(group) == 2;
    let halved = state.groups().map(|(_, group)| group).filter(is_halved).map(|group| group.id);
    let on_one_disk = BTreeSet::from_iter(volumes_of(
        state,
        &Vec::from_iter(halved.filter(|group| stopped.binary_search(group).is_err())),
    ));
    proto::NodePlan {
        volumes_on_one_disk: on_one_disk.into_iter().filter(|name| !name.contains('@')).collect(),
        groups_stopped: count(stopped.len()),
        groups_at_risk: at_risk_without(survey, id),
        volumes_open: open.map(|volume| volume.name.clone()).collect(),
        guests: super::guests::running_at(state, id),
        ..plan(survey, node)
    }
}

/// Plans a stop without a maintenance. The plan has a refusal unless the cluster surely goes on.
pub fn stop(survey: &Survey, node: &Node) -> proto::NodePlan {
    let (map, mut stopped) = (survey.state.map(), stopped_groups(survey, node));
    let pools = map.volumes.writable().flat_map(|volume| map.pools_with_data(volume));
    let used = BTreeSet::from_iter(pools.map(|(pool, _)| pool.id));
    stopped.retain(|group| used.contains(&group.pool()));
    let (plan, name) = (effects(survey, node, &stopped), &node.name);
    let (code, reason) = if survey.health.is_empty() {
        (Code::NoQuorum, "the cluster has no leader".to_owned())
    } else if let Some((other, doubt)) = survey.doubts().find(|(other, _)| *other != node.id) {
        (
            Code::MaintenanceStopsIo,
            format!("the state of node {} is unknown: {doubt}", survey.state.node_name(other)),
        )
    } else if survey.lags() {
        (Code::MaintenanceStopsIo, "the node that answers has an old map".to_owned())
    } else if plan.groups_stopped > 0 {
        let volumes = shortened(volumes_of(&survey.state, &stopped));
        let of = if volumes.is_empty() { volumes } else { format!(", with parts of {volumes},") };
        (
            Code::MaintenanceStopsIo,
            format!("{} groups{of} have too few complete copies without it", plan.groups_stopped),
        )
    } else if let Some(link) = links::needs_bridge(survey, node.id) {
        (Code::MaintenanceStopsIo, format!("{link}, so both may need it; xsan-cli health names the ports"))
    } else if !has_majority(survey, node, false) {
        let remedy = "xsan-cli node maintenance hands its vote over, if another node can take it";
        (Code::MaintenanceStopsIo, format!("the voters have no majority without it; {remedy}"))
    } else {
        return plan;
    };
    let message = format!("node {name} is not safe to stop: {reason}");
    proto::NodePlan {
        refusal: Some((&Refusal { code, object: format!("node {name}"), message }).into()),
        ..plan
    }
}

/// Plans the start or the end of a node's maintenance.
pub fn maintenance(survey: &Survey, node: &Node, request: &proto::SetMaintenanceRequest) -> Planned {
    let serves = survey.serves(node.id);
    let plan = if request.on && serves {
        effects(survey, node, &stopped_groups(survey, node))
    } else {
        plan(survey, node)
    };
    // A node that is down already serves nothing, so its maintenance stops no group.
    let force = request.force || !serves;
    let refusal = (plan.groups_stopped > 0 && !force).then(|| {
        let (name, groups) = (node.name.clone(), plan.groups_stopped as usize);
        Refusal::from(StateError::MaintenanceStopsIo { name, groups })
    });
    let refusal = refusal
        .or_else(|| (request.on && !force && !has_majority(survey, node, true)).then(|| vote_needed(node)));
    let command = Command::SetMaintenance(SetMaintenance { node: node.id.0, on: request.on, force });
    Planned { command, plan, refusal }
}

/// Whether a majority of the voters works without `node` and the other nodes in maintenance.
///
/// `may_hand_over`: nodes without a vote count in place of these.
pub fn has_majority(survey: &Survey, node: &Node, may_hand_over: bool) -> bool {
    let (margin, nodes) = (Margin::of(survey), survey.state.map().nodes.values());
    let rests = |other: &Node| other.id == node.id || survey.state.nodes().is_in_maintenance(other.id);
    let is_spare = |other: &&Node| {
        !other.voter && !rests(other) && margin.works(other) && !survey.state.nodes().avoids(other.id)
    };
    let resting = margin.voters.iter().filter(|other| rests(other)).count();
    let handed = if may_hand_over { nodes.filter(is_spare).count().min(resting) } else { 0 };
    // A room that is set aside may reach the other voters only through the witness.
    let pairs = survey.state.room_pairs().into_iter().filter(|rooms| !rooms.contains(&&*node.failure_domain));
    let aside = Vec::from_iter(pairs.flatten().filter(|room| survey.state.is_set_aside(room)));
    let is_aside = |other: &Node| aside.contains(&other.failure_domain.as_str());
    !node.voter || margin.votes_without(|other| rests(other) || is_aside(other)) + handed >= margin.quorum()
}

/// The refusal of a maintenance that would end the majority of the voters.
pub fn vote_needed(node: &Node) -> Refusal {
    let message = format!(
        "without node {}, the voters have no majority and all I/O stops, and no other node can take its vote; \
         start the nodes that are down, or end their maintenance; --force overrides this",
        node.name
    );
    Refusal { code: Code::MaintenanceStopsIo, object: format!("node {}", node.name), message }
}

/// Counts the groups that one more failure would stop while `node` is down.
pub(super) fn at_risk_without(survey: &Survey, node: NodeId) -> u32 {
    let groups = survey.state.groups().filter(|(pool, group)| {
        let acts = group.acting().any(|member| member.node == node);
        let keeps = group.present_keepers().any(|keeper| keeper.node == node);
        let others = Keepers::among(survey, pool, group, |keeper| keeper.node != node);
        acts && is_at_risk(pool, survey.acting(group).saturating_sub(1))
            || keeps && others.is_some_and(Keepers::are_at_risk)
    });
    count(groups.count())
}
