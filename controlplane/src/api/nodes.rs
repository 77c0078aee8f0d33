//! Answers requests about nodes: their status, maintenance, removal and joins.

use xsan_control_core::state::command::Reply;
use xsan_protocol::proto;

use super::error::ApiError;
use super::{Context, find_node};
use crate::observe::plans::{self, Planned};
use crate::observe::status;
use crate::observe::survey::Survey;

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
    let survey = Survey::take(context).await;
    let planned = plans::maintenance(&survey, find_node(&survey.state, &request.node)?, &request);
    carry_out(context, &survey, planned, request.dry_run).await
}

/// # Errors
/// 112 `NodeNeeded`: also if more groups would be lost than the operator agreed to.
/// 113 `LastNode`, 114 `NodeIsUp`, 106 `NodeNotFound`.
pub async fn remove(
    context: &Context,
    request: proto::RemoveNodeRequest,
) -> Result<proto::NodePlan, ApiError> {
    let survey = Survey::take(context).await;
    let planned = plans::removal(&survey, find_node(&survey.state, &request.node)?, &request);
    carry_out(context, &survey, planned, request.dry_run).await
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
    dry_run: bool,
) -> Result<proto::NodePlan, ApiError> {
    if dry_run {
        let refusal = refusal.or_else(|| match (*survey.state).clone().apply(&command).0 {
            Reply::Refused(refusal) => Some(refusal),
            _ => None,
        });
        plan.refusal = refusal.as_ref().map(proto::ErrorDetail::from);
        return Ok(plan);
    }
    if let Some(refusal) = refusal {
        return Err(ApiError::Refused(refusal));
    }
    context.propose(command).await?;
    Ok(plan)
}
