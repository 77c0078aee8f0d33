//! The default replica count, and the moves that begin by themselves. The leader begins one only if its data fits.
//!
//! Volumes that were made without room for a third replica get it one at a time (`xsan_control_core::state::copies`).
//! Homes follow their writers (`xsan_control_core::leader::homes`).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, GrowVolume, SetWrittenCount};
use xsan_control_raft::blocking;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::VolumeId;

use super::Context;
use super::error::ApiError;
use super::policy::fits;

/// The default below feature level `SAFE_DEFAULTS`.
const REPLICAS_EARLIER: u8 = 2;
const INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a volume that cannot grow now. Each attempt counts the data of all nodes.
const RETRY_INTERVAL: Duration = Duration::from_secs(20);

impl Context {
    /// The count for a command whose request and policy name none. 0 leaves the choice to the state.
    pub(crate) fn default_replica_count(&self) -> u8 {
        let state = self.handle.state();
        match self.written_replica_count {
            // This node's own count may not be committed yet.
            own if state.feature_level() >= FeatureLevel::SAFE_DEFAULTS => {
                own.max(state.written_replica_count())
            }
            0 => REPLICAS_EARLIER,
            own => own,
        }
    }
}

/// Runs until the node stops.
pub async fn run(context: Context) {
    tokio::join!(publish_written_count(&context), grow(&context), move_homes(&context));
}

async fn move_homes(context: &Context) {
    loop {
        let due = context.leader.next_home_move().await;
        if let Err(error) = begin(context, Command::MoveHome(due)).await {
            tracing::warn!(code = error.code().number(), "a volume does not follow its writer yet: {error}");
        }
    }
}

async fn publish_written_count(context: &Context) {
    let (node, replica_count) = (context.handle.node(), u32::from(context.written_replica_count));
    let is_due = |state: &Arc<ClusterState>| {
        state.feature_level() >= FeatureLevel::SAFE_DEFAULTS
            && state.map().nodes.contains_key(&node)
            && state.nodes().written_replica_count(node) != replica_count
    };
    let mut states = context.handle.watch_state();
    while states.wait_for(is_due).await.is_ok() {
        if let Err(error) =
            context.propose(Command::SetWrittenCount(SetWrittenCount { node: node.0, replica_count })).await
        {
            tracing::debug!("storage.default_replica_count of this node is not committed yet: {error}");
        }
        sleep(INTERVAL).await;
    }
}

async fn grow(context: &Context) {
    let (mut role, mut states, mut last) =
        (context.handle.watch_role(), context.handle.watch_state(), VolumeId(0));
    loop {
        let state = states.borrow_and_update().clone();
        // The volumes take turns, so that one that does not fit delays no other.
        let next = || {
            let due = state
                .short_of_replicas()
                .map(|volume| volume.id)
                .filter(|id| state.awaits_third_replica(*id));
            due.min_by_key(|id| (*id <= last, *id))
        };
        let Some(id) = (role.leads() && state.map().moves.is_empty()).then(|| blocking(next)).flatten()
        else {
            sleep(INTERVAL).await;
            tokio::select! {
                Ok(()) = states.changed() => {}
                () = context.handle.role_changed(&mut role) => {}
            }
            continue;
        };
        last = id;
        match begin(context, Command::GrowVolume(GrowVolume { volume: id.0 })).await {
            Ok(true) => {}
            Ok(false) => sleep(INTERVAL).await,
            Err(error) => {
                xsan_common::warn_limited!(volume = %state.map().volumes[&id].name, "it gets no third replica yet: {error}");
                // A node that has just joined serves within moments.
                let is_lasting = error.code() == xsan_protocol::error::Code::MoveTooLarge;
                sleep(if is_lasting { RETRY_INTERVAL } else { 3 * INTERVAL }).await;
            }
        }
    }
}

/// Returns `false` if the data cannot be counted now.
async fn begin(context: &Context, command: Command) -> Result<bool, ApiError> {
    context.handle.state().tried(&command).map_err(ApiError::Refused)?;
    let is_known = fits(context, &command).await?;
    if is_known {
        context.handle.propose_and_apply(command).await?;
    }
    Ok(is_known)
}
