//! The gRPC API for xsan-cli, xsan-debug and the SDK. Every node answers it.
//!
//! Changes are forwarded to the Raft leader. Reads use this node's own applied state.
//! `dispatch` finds the handler of a call, and `admitted` has the steps around it. Each other file has the handlers of one noun.
//!
//! Invariants
//! - Every error has a number of the error table and names its object, in the details of the gRPC status.

mod access;
mod admitted;
mod backup;
mod backup_schedules;
mod buckets;
mod client_addresses;
mod cluster;
mod devices;
pub mod dispatch;
pub mod error;
mod file_snapshots;
pub mod growth;
mod guests;
pub mod internal;
mod joins;
pub mod local;
mod locks;
mod losses;
pub mod meta;
pub mod mirrors;
mod mounts;
mod network;
mod nodes;
mod nvme;
pub mod observe;
pub mod overlays;
mod peers;
mod placing;
mod policy;
mod pools;
pub mod quotas;
pub mod schedule;
mod scrub;
pub mod security;
mod snapshot;
mod stores;
mod tasks;
mod tenants;
mod upgrade;
mod users;
mod vhost;
mod volumes;
mod work;

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, TryFutureExt};
use tokio::task::JoinSet;
use tonic::{Request, Response, Status};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, InTask, Reply};
use xsan_control_core::timing::LEADER_WAIT;
use xsan_control_raft::handle::ProposeError;
use xsan_control_raft::peer::is_for_other;
use xsan_control_raft::trial::Trial;
use xsan_protocol::ids::{NodeId, VolumeId};
use xsan_protocol::map::{Node, Volume};
use xsan_protocol::objects::is_internal;
use xsan_protocol::proto;

use crate::observe::Context;
use error::ApiError;

/// How long to wait for the leader's state if a volume name is unknown here.
const NAME_WAIT: Duration = Duration::from_millis(500);
/// The time between two searches for a leader.
const LEADER_PAUSE: Duration = Duration::from_millis(50);

type AnyReply = Box<dyn std::any::Any + Send>;

impl Context {
    /// Returns the context for a dry run.
    pub fn for_trial(&self, trial: &Trial) -> Self {
        Self { handle: self.handle.for_trial(trial), ..self.clone() }
    }

    /// Computes an answer on the main runtime.
    ///
    /// A disconnected client stops the work, so that no change is retried longer than its client waits.
    fn answer<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> impl Future<Output = Result<Response<T>, Status>> {
        let answer = self.run_handler(Box::pin(work.map_ok(|reply| Box::new(reply) as AnyReply)));
        answer.map_ok(|reply| Response::new(*reply.downcast::<T>().expect("it was boxed above")))
    }

    /// All calls share one type of task. A type for each would be a sixth of this crate's code.
    async fn run_handler(
        &self,
        work: BoxFuture<'static, Result<AnyReply, ApiError>>,
    ) -> Result<AnyReply, Status> {
        // The request owns this set of tasks. Dropping the set ends its task.
        let mut task = JoinSet::new();
        task.spawn_on(work, &self.runtime);
        match task.join_next().await {
            Some(Ok(Ok(answer))) => Ok(answer),
            Some(Ok(Err(error))) => Err(error.into()),
            Some(Err(_)) | None => Err(ApiError::Stopping.into()),
        }
    }

    /// Refuses a request of another node that was meant for an earlier node at this address.
    fn check_addressee<T>(&self, request: &Request<T>) -> Result<(), ApiError> {
        if is_for_other(self.handle.node(), request) { Err(ApiError::OtherNode) } else { Ok(()) }
    }

    /// Waits until this node's state shows all answered changes. In an older one, a name may belong to another volume.
    async fn catch_up(&self) -> Result<(), ApiError> {
        let caught_up = async {
            while observe::fan_out::catch_up(self).await.is_none() {
                tokio::time::sleep(LEADER_PAUSE).await;
            }
        };
        let caught_up = tokio::time::timeout(LEADER_WAIT, Box::pin(caught_up)).await;
        caught_up.map_err(|_| ApiError::Raft(ProposeError::NoQuorum))
    }

    /// Like `catch_up`, and returns that state. Calls that change something decide by it.
    async fn current(&self) -> Result<Arc<ClusterState>, ApiError> {
        self.catch_up().await.map(|()| self.handle.state())
    }

    /// Returns the id of a volume that a call changes. It is not a snapshot.
    async fn volume_id(&self, name: &str) -> Result<VolumeId, ApiError> {
        self.catch_up().await?;
        self.known_volume(name).await
    }

    /// Returns the id of a volume or snapshot that a call changes. Only the names of snapshots have an `@`.
    async fn named(&self, name: &str) -> Result<VolumeId, ApiError> {
        self.catch_up().await?;
        self.known(name).await.ok_or_else(|| ApiError::not_found(name))
    }

    /// Like `volume_id`, by this node's own state.
    async fn known_volume(&self, name: &str) -> Result<VolumeId, ApiError> {
        match self.known(name).await {
            Some(_) if name.contains('@') => Err(ApiError::NeedsVolume { name: name.to_owned() }),
            found => found.ok_or_else(|| ApiError::VolumeNotFound { name: name.to_owned() }),
        }
    }

    /// Like `named`, by this node's own state. One that was just created through another node may arrive here late.
    async fn known(&self, name: &str) -> Option<VolumeId> {
        let find = |state: &ClusterState| find_volume(state, name).ok().map(|volume| volume.id);
        if find(&self.handle.state()).is_none() {
            // Without a leader, this node's own state is the best answer.
            let _ = tokio::time::timeout(NAME_WAIT, self.catch_up()).await;
        }
        find(&self.handle.state())
    }

    async fn propose(&self, command: Command) -> Result<Reply, ApiError> {
        Ok(self.handle.propose(command).await?)
    }

    async fn propose_volume(&self, command: Command) -> Result<proto::Volume, ApiError> {
        volume_in(self.propose(command).await?)
    }
}

/// Makes a command one of a task, if one asks for it.
fn in_task(task: Option<u64>, command: Command) -> Command {
    match task {
        Some(task) => Command::InTask(Box::new(InTask { task, command: Some(Box::new(command.into())) })),
        None => command,
    }
}

fn volume_in(reply: Reply) -> Result<proto::Volume, ApiError> {
    match reply {
        Reply::Volume(volume) => Ok(proto::Volume::from(&*volume)),
        _ => Err(ApiError::Unexpected),
    }
}

/// Finds a node by its name or its number. Names are never numbers.
fn find_node<'a>(state: &'a ClusterState, name: &str) -> Result<&'a Node, ApiError> {
    let by_number = name.parse().ok().and_then(|number| state.map().nodes.get(&NodeId(number)));
    by_number
        .or_else(|| state.map().node_named(name))
        .ok_or_else(|| ApiError::NodeNotFound { name: name.to_owned() })
}

fn find_volume<'a>(state: &'a ClusterState, name: &str) -> Result<&'a Volume, ApiError> {
    let found = state.map().volume_named(name).filter(|_| !is_internal(name));
    found.ok_or_else(|| ApiError::VolumeNotFound { name: name.to_owned() })
}
