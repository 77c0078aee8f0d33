//! Answers requests of xsan-pool to lock files (see `state::locks`).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, LockFile, Reply, SetPoolServer};
use xsan_control_core::timing::LEADER_WAIT;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::proto::{self, LockAction};

use super::Context;
use super::error::ApiError;
use crate::dispatch::handlers;

/// How long a request waits for the decision whether the host of a conflicting lock is dead.
const CLAIM_WAIT: Duration = LEADER_WAIT;

handlers! {
    LockFile => |node, r| lock(node, r).await;
    SetPoolServer => |node, r| set_server(node, r).await;
}

pub async fn lock(
    context: &Context,
    request: proto::LockFileRequest,
) -> Result<proto::LockFileReply, ApiError> {
    let (node, volume) = (context.handle.node(), VolumeId(request.volume));
    let until = Instant::now() + CLAIM_WAIT;
    loop {
        let Reply::Locks(locks) = context
            .handle
            .propose_and_apply(Command::LockFile(LockFile { node: node.0, request: Some(request) }))
            .await?
        else {
            return Err(ApiError::Unexpected);
        };
        let is_final = locks.is_empty() || matches!(request.action(), LockAction::List | LockAction::Unlock);
        let is_over = |state: &Arc<ClusterState>| {
            let is_refusing = |claim: &xsan_control_core::state::locks::LockClaim| {
                claim.volume == volume && locks.iter().all(|lock| claim.nodes.contains(&lock.holder.node))
            };
            !state.locks().claims().iter().any(is_refusing)
        };
        let mut watched = context.handle.watch_state();
        if !is_final && Instant::now() < until && timeout_at(until, watched.wait_for(is_over)).await.is_ok() {
            let state = context.handle.state();
            // Some of the locks may have ended: by their owners, or with their hosts.
            if !locks.iter().any(|lock| state.locks().of(volume).contains(lock)) {
                continue;
            }
        }
        let state = context.handle.state();
        let mut nodes: Vec<String> = locks.iter().map(|lock| state.node_name(lock.holder.node)).collect();
        nodes.sort_unstable();
        nodes.dedup();
        return Ok(proto::LockFileReply { locks: locks.iter().map(Into::into).collect(), nodes });
    }
}

pub async fn set_server(
    context: &Context,
    request: proto::SetPoolServerRequest,
) -> Result<proto::SetPoolServerReply, ApiError> {
    let state = context.handle.state();
    let (node, server) = (context.handle.node(), request.server);
    let replaces = if request.replaces == 0 { state.nodes().pool_server(node) } else { request.replaces };
    context.propose(Command::SetPoolServer(SetPoolServer { node: node.0, server, replaces })).await?;
    Ok(proto::SetPoolServerReply {})
}
