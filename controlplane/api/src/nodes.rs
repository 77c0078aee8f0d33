//! Answers requests about nodes: their status, maintenance, votes, removal and joins.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use xsan_control_core::state::Departure;
use xsan_control_core::state::command::{Command, SetMaintenance, SetVoting};
use xsan_control_core::state::error::Refusal;
use xsan_protocol::error::Code;
use xsan_protocol::health::with_remedy;
use xsan_protocol::ids::{ClusterId, NodeId};
use xsan_protocol::map::Node;
use xsan_protocol::proto;
use xsan_protocol::proto::change_device_request::Change;

use super::error::ApiError;
use super::{Context, devices, find_node, mounts};
use crate::client_addresses::for_caller;
use crate::dispatch::handlers;
use crate::observe::plans::{self, Planned};
use crate::observe::survey::Survey;
use crate::observe::{fan_out, status, stops};

/// How long to wait until another node has the vote of a node in maintenance.
const HAND_OVER_WAIT: Duration = Duration::from_secs(8);

handlers! {
    GetNode => |node, r, by| Ok(for_caller(node, by, get(node, r).await?));
    SetVoting => |node, r| set_voting(node, r).await;
    SetMaintenance => |node, r| set_maintenance(node, r).await;
    PlanStop => |node, r| plan_stop(node, &r.node).await;
    RemoveNode => |node, r| remove(node, r).await;
    PlanJoin => |node, r| plan_join(node, r).await;
}

pub async fn get(context: &Context, request: proto::GetNodeRequest) -> Result<proto::NodeStatus, ApiError> {
    let id = find_node(&context.handle.state(), &request.name)?.id;
    let nodes = status::cluster(&Survey::take(context).await).nodes;
    let found = nodes.into_iter().find(|status| status.node.as_ref().is_some_and(|node| node.id == id.0));
    found.ok_or(ApiError::NodeNotFound { name: request.name })
}

/// # Errors
/// 111 `MaintenanceStopsIo`, 106 `NodeNotFound`.
pub async fn set_maintenance(
    context: &Context,
    request: proto::SetMaintenanceRequest,
) -> Result<proto::NodePlan, ApiError> {
    let survey = Survey::current(context).await;
    let node = find_node(&survey.state, &request.node)?;
    let planned = stops::maintenance(&survey, node, &request);
    let plan = carry_out(context, &survey, planned).await?;
    if !request.on
        || context.handle.is_trial()
        || !survey.serves(node.id)
        || stops::has_majority(&survey, node, false)
    {
        return Ok(plan);
    }
    if request.force && !stops::has_majority(&survey, node, true) {
        return Ok(plan);
    }
    // The operator stops the node next, so its vote must have moved by then.
    let deadline = Instant::now() + HAND_OVER_WAIT;
    while Instant::now() < deadline {
        sleep(HAND_OVER_WAIT / 40).await;
        let now = Survey::take(context).await;
        let is_free = |node| now.leader != NodeId(0) && stops::has_majority(&now, node, false);
        if now.state.map().nodes.get(&node.id).is_none_or(is_free) {
            return Ok(plan);
        }
    }
    if request.force {
        return Ok(plan);
    }
    if !survey.state.nodes().is_in_maintenance(node.id) {
        context
            .propose(Command::SetMaintenance(SetMaintenance { node: node.id.0, on: false, force: false }))
            .await?;
    }
    Err(ApiError::Refused(stops::vote_needed(node)))
}

/// # Errors
/// 106 `NodeNotFound`.
pub async fn plan_stop(context: &Context, node: &str) -> Result<proto::NodePlan, ApiError> {
    let survey = Survey::current(context).await;
    let node = find_node(&survey.state, node)?;
    let mut plan = stops::stop(&survey, node);
    if plan.refusal.is_none() && survey.leader == node.id {
        plan.refusal = refuse_broken_link(context, &survey, node).await.map(|refusal| (&refusal).into());
    }
    // Only a data process that reports on its keys knows this request.
    let data = survey.answers.get(&node.id).and_then(|answer| answer.status.data.as_ref());
    let has_keys =
        data.is_some_and(|data| data.keys.is_some() && data.stores.iter().any(|store| store.encrypted));
    if plan.refusal.is_none() && has_keys {
        match devices::at_node(context, node, Change::CheckKeys(proto::CheckKeys {}), false).await {
            Err(ApiError::Refused(refusal)) => {
                let message = format!("a store would not open after a restart of {}", refusal.message);
                plan.refusal = Some((&Refusal { message, ..refusal }).into());
            }
            checked => drop(checked?),
        }
    }
    Ok(plan)
}

/// Any other voter may follow the leader, and then needs links that nothing has used so far.
async fn refuse_broken_link(context: &Context, survey: &Survey, leader: &Node) -> Option<Refusal> {
    let staying =
        || survey.state.map().nodes.values().filter(|node| node.id != leader.id && survey.serves(node.id));
    let ask = async |voter: &Node| {
        let others = staying().filter(|node| node.id != voter.id).map(|node| node.id.0).collect();
        let reason = match fan_out::unreached(context, voter, others).await {
            Some(unreached) => {
                format!("has no contact with {}", survey.state.node_name(NodeId(*unreached.first()?)))
            }
            None => "does not answer".to_owned(),
        };
        Some(format!("{} may lead next, but {reason}; check the control port, for TCP and UDP", voter.name))
    };
    let reason = join_all(staying().filter(|node| node.voter).map(ask)).await.into_iter().flatten().next()?;
    let (object, name) = (format!("node {}", leader.name), &leader.name);
    Some(Refusal {
        code: Code::MaintenanceStopsIo,
        object,
        message: format!("node {name} is not safe to stop: {reason}"),
    })
}

pub async fn set_voting(
    context: &Context,
    request: proto::SetVotingRequest,
) -> Result<proto::SetVotingReply, ApiError> {
    let node = find_node(&context.handle.state(), &request.node)?.id.0;
    context.propose(Command::SetVoting(SetVoting { node, voting: request.voting })).await?;
    Ok(proto::SetVotingReply {})
}

/// Admits a node that a recovery has fenced.
pub async fn rejoin(context: &Context, request: proto::RejoinRequest, founding: u64) -> Result<(), ApiError> {
    let state = context.handle.state();
    let theirs = ClusterId { name: state.map().cluster_id.clone(), founding: request.founding };
    let (code, message) = if !state.nodes().is_recovered() {
        (Code::RecoveryRefused, "its cluster was not recovered; first run xsan-node --recover on one node")
    } else if state.was_removed(NodeId(request.node)) {
        (Code::NodeRemoved, Code::NodeRemoved.what())
    } else if request.founding == founding {
        return Ok(());
    } else if !state.nodes().was_cluster(theirs.digest()) {
        (
            Code::RecoveryRefused,
            "the two nodes were recovered apart from each other; remove one, and let it join as a new node",
        )
    } else {
        return context.propose(Command::Rejoin(request)).await.map(drop);
    };
    Err(ApiError::Refused(Refusal {
        code,
        object: format!("node {}", request.node),
        message: message.to_owned(),
    }))
}

/// # Errors
/// 112 `NodeNeeded`: also if more groups would be lost than the operator agreed to.
/// 113 `LastNode`, 114 `NodeIsUp`, 106 `NodeNotFound`.
pub async fn remove(
    context: &Context,
    request: proto::RemoveNodeRequest,
) -> Result<proto::NodePlan, ApiError> {
    let survey = Survey::current(context).await;
    let node = find_node(&survey.state, &request.node)?;
    let mut planned = plans::removal(&survey, node, &request);
    let begins =
        !request.cancel && !request.force && survey.state.nodes().departure(node.id) == Departure::Stays;
    if begins && planned.refusal.is_none() {
        planned.refusal = refuse_users(context, &survey, node).await;
    }
    carry_out(context, &survey, planned).await
}

/// Refuses the removal of a node whose end would stop guests, mounts or backups. Other clients can use any node.
async fn refuse_users(context: &Context, survey: &Survey, node: &Node) -> Option<Refusal> {
    let (state, mut users, mut remedies) = (&survey.state, Vec::new(), Vec::new());
    let mut add = |found: Vec<String>, remedy| {
        remedies.extend((!found.is_empty()).then_some(remedy));
        users.extend(found);
    };
    let plans = state.catalog().backups.iter().filter_map(|schedule| schedule.plan.as_ref());
    let schedules =
        plans.filter(|plan| plan.node == node.name).map(|plan| format!("backup schedule {}", plan.name));
    add(
        schedules.collect(),
        "give the schedules another --node with xsan-cli backup schedule create --replace",
    );
    if survey.serves(node.id) {
        let guests = state.guests().iter().filter(|guest| state.runs_of(guest).contains(&node.id));
        add(
            guests.map(|guest| format!("guest {}", guest.name())).collect(),
            "move the guests with xsan-cli node evacuate",
        );
        add(mounts::on_node(context, node.id).await, "unmount the file systems on its host");
    }
    let problem =
        format!("node {} cannot leave, because these need it: {}", node.name, plans::shortened(users));
    (!remedies.is_empty()).then(|| Refusal {
        code: Code::NodeNeeded,
        object: format!("node {}", node.name),
        message: with_remedy(&problem, &remedies.join("; ")),
    })
}

/// # Errors
/// 2 `InvalidArgument`: the capacity is 0.
pub async fn plan_join(
    context: &Context,
    request: proto::PlanJoinRequest,
) -> Result<proto::NodePlan, ApiError> {
    if request.capacity_bytes == 0 {
        return Err(ApiError::Invalid { field: "capacity_bytes", object: "a new node".to_owned() });
    }
    plans::plan_join(&Survey::take(context).await, request).map_err(ApiError::Refused)
}

/// Proposes `command`. A dry run only returns the plan, with a refusal if there is one.
async fn carry_out(
    context: &Context,
    survey: &Survey,
    Planned { command, mut plan, refusal }: Planned,
) -> Result<proto::NodePlan, ApiError> {
    if context.handle.is_trial() {
        let refusal = refusal.or_else(|| survey.state.tried(&command).err());
        plan.refusal = refusal.as_ref().map(proto::ErrorDetail::from);
        return Ok(plan);
    }
    if let Some(refusal) = refusal {
        return Err(ApiError::Refused(refusal));
    }
    context.propose(command).await?;
    Ok(plan)
}
