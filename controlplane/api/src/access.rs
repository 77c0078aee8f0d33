//! Answers requests about which clients may use a volume (see `state::attach`).

use std::sync::Arc;
use std::time::Duration;

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, SetAccess, TakeOver};
use xsan_control_core::state::error::StateError;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::map::Access;
use xsan_protocol::proto;

use super::error::ApiError;
use super::upgrade::check_level;
use super::{Context, volume_in};
use crate::dispatch::handlers;

/// How long to wait until all data processes know of a takeover. Leases end earlier.
const END_WAIT: Duration = Duration::from_secs(10);

handlers! {
    SetVolumeAccess => |node, r| set(node, r).await;
    TakeOverVolume => |node, r| take_over(node, r).await;
}

/// Refuses an access that the nodes of the last release do not know.
pub fn supported(state: &ClusterState, access: Access) -> Result<Access, ApiError> {
    if access == Access::OneWriter {
        check_level(state, FeatureLevel::SAFE_DEFAULTS, "volumes can have one writing host")?;
    }
    Ok(access)
}

pub async fn set(
    context: &Context,
    request: proto::SetVolumeAccessRequest,
) -> Result<proto::Volume, ApiError> {
    let volume = context.volume_id(&request.name).await?;
    let object = || format!("volume {}", request.name);
    let access = Access::from_message(request.access);
    let access = access.ok_or_else(|| ApiError::Invalid { field: "access", object: object() })?;
    let access = supported(&context.handle.state(), access)?;
    context
        .propose_volume(Command::SetAccess(SetAccess { volume: volume.0, access: access.to_message() }))
        .await
}

/// Takes a volume or snapshot over. Returns once no data process carries out writes of its earlier clients.
///
/// Unless it is exclusive, this fails if a client or a guest on a live node has it.
pub async fn take_over(
    context: &Context,
    request: proto::TakeOverVolumeRequest,
) -> Result<proto::Volume, ApiError> {
    let volume = context.named(&request.name).await?;
    let owner = request.owner;
    let taken = context
        .handle
        .propose_and_apply(Command::TakeOver(TakeOver { volume: volume.0, owner: owner.clone() }))
        .await?;
    let taken = volume_in(taken)?;
    let mut state = context.handle.watch_state();
    let is_over = |state: &Arc<ClusterState>| {
        let is_same = |claim: &xsan_control_core::state::attach::Claim| {
            claim.volume == volume && claim.node.is_none() && claim.owner == owner
        };
        !state.claims().iter().any(is_same)
            && !state.locks().claims().iter().any(|claim| claim.volume == volume && claim.is_takeover)
    };
    let state = match tokio::time::timeout(END_WAIT, state.wait_for(is_over)).await {
        Ok(Ok(state)) => state.clone(),
        _ => return Err(ApiError::TakeoverLate { name: request.name }),
    };
    if state.map().volumes.get(&volume).is_some_and(|now| now.access != Access::Exclusive) {
        context.guests.outlast_all(context.handle.for_real().await, volume).await?;
    }
    match state.map().volumes.get(&volume).filter(|now| now.access != Access::Exclusive) {
        None => Ok(taken),
        Some(now) if now.attached_nodes.is_empty() => Ok(now.into()),
        Some(now) => {
            let refusal = StateError::LiveClients { name: request.name, nodes: state.attached(now) };
            Err(ApiError::Refused(refusal.into()))
        }
    }
}
