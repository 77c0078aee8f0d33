//! The gRPC API for xsan-cli, xsan-debug and the SDK. Every node answers it.
//!
//! Changes are forwarded to the Raft leader. Reads use this node's own applied state.
//! Facts that only other nodes know, such as latencies and used space, are requested from those nodes.
//! A node that does not answer within a deadline is marked in the reply, and the request still succeeds.
//!
//! Invariants
//! - Every error has a number of the error table and names its object, in the details of the gRPC status.

mod access;
pub mod error;
pub(crate) mod fan_out;
mod forecast;
pub mod guests;
mod health;
pub mod internal;
pub mod local;
mod locks;
mod maintenance;
mod policy;
mod pools;
#[cfg(test)]
pub mod sample;
mod scrub;
mod snapshot;
mod status;
mod survey;
mod upgrade;
mod usage;
mod vhost;

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tonic::{Request, Response, Status};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{BlockIndex, NodeId, VolumeId};
use xsan_protocol::limits::GROUPS_PER_POOL;
use xsan_protocol::map::{Access, Durability, Node, Volume};
use xsan_protocol::proto;
use xsan_protocol::proto::cluster_server::Cluster;
use xsan_protocol::units::BLOCK_SIZE;

use crate::clock::unix_ms;
use crate::controller::Leader;
use crate::directories::Directories;
use crate::guests::Guests;
use crate::link::Link;
use crate::raft::handle::RaftHandle;
use crate::raft::network::Channels;
use crate::state::ClusterState;
use crate::state::command::{Command, NewVolume, Reply, SettingsChange};
use error::ApiError;
use status::Wanted;
use survey::Survey;

/// How long to wait for a volume name that is unknown here: several heartbeats of Raft.
const NAME_WAIT: Duration = Duration::from_millis(500);

/// State that all services share.
#[derive(Clone)]
pub struct Context {
    pub handle: RaftHandle,
    pub leader: Arc<Leader>,
    pub link: Arc<Link>,
    pub channels: Channels,
    pub default_replica_count: u8,
    pub directories: Directories,
    pub guests: Guests,
    pub usage: usage::Recent,
    /// The runtime that computes answers. Raft has its own runtime, so that its heartbeats are never delayed.
    pub runtime: Handle,
}

impl Context {
    /// Computes an answer on the main runtime.
    ///
    /// A disconnected client stops the work, so that no change is retried longer than its client waits.
    async fn answer<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> Result<Response<T>, Status> {
        // The request owns this set of tasks. Dropping the set ends its task.
        let mut task = JoinSet::new();
        task.spawn_on(work, &self.runtime);
        match task.join_next().await {
            Some(Ok(Ok(answer))) => Ok(Response::new(answer)),
            Some(Ok(Err(error))) => Err(error.into()),
            Some(Err(_)) | None => Err(ApiError::Stopping.into()),
        }
    }

    /// Returns the id of the volume with this name, which is not a snapshot.
    async fn volume_id(&self, name: &str) -> Result<VolumeId, ApiError> {
        match self.named(name).await {
            Some(_) if name.contains('@') => Err(ApiError::NeedsVolume { name: name.to_owned() }),
            found => found.ok_or_else(|| ApiError::VolumeNotFound { name: name.to_owned() }),
        }
    }

    /// Returns the id of the volume or snapshot with this name. Only the names of snapshots have an `@`.
    /// One that was just created through another node may arrive here late.
    async fn named(&self, name: &str) -> Option<VolumeId> {
        let find = |state: &ClusterState| state.map().volume_named(name).map(|volume| volume.id);
        let mut state = self.handle.watch_state();
        let known = state.wait_for(|state| find(state).is_some());
        let known = tokio::time::timeout(NAME_WAIT, known).await;
        known.ok()?.ok().and_then(|state| find(&state))
    }

    async fn propose(&self, command: Command) -> Result<Reply, ApiError> {
        Ok(self.handle.propose(command).await?)
    }

    async fn propose_volume(&self, command: Command) -> Result<proto::Volume, ApiError> {
        volume_in(self.propose(command).await?)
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
    state.map().volume_named(name).ok_or_else(|| ApiError::VolumeNotFound { name: name.to_owned() })
}

fn new_volume(
    request: proto::CreateVolumeRequest,
    default_replica_count: u8,
    level: FeatureLevel,
) -> Result<Command, ApiError> {
    let invalid = |field| ApiError::Invalid { field, object: format!("volume {}", request.name) };
    let durability = Durability::from_message(request.durability).ok_or_else(|| invalid("durability"))?;
    let access = Access::from_message(request.access).ok_or_else(|| invalid("access"))?;
    let replica_count = match u8::try_from(request.replica_count) {
        // Nodes of older releases know only this number.
        Ok(0) if level < FeatureLevel::POLICIES => default_replica_count,
        Ok(count) => count,
        Err(_) => return Err(invalid("replica_count")),
    };
    Ok(Command::CreateVolume(NewVolume {
        name: request.name,
        size_bytes: request.size_bytes,
        replica_count,
        default_replica_count: if level < FeatureLevel::POLICIES { 0 } else { default_replica_count },
        policy: request.policy,
        durability,
        access,
        durability_is_given: request.durability_is_given && level >= FeatureLevel::POLICIES,
        created_unix_ms: unix_ms(),
        request: xsan_nodekit::random::number(),
        group_count: GROUPS_PER_POOL,
    }))
}

#[tonic::async_trait]
impl Cluster for Context {
    async fn cluster_status(
        &self,
        _: Request<proto::ClusterStatusRequest>,
    ) -> Result<Response<proto::ClusterStatusReply>, Status> {
        let context = self.clone();
        self.answer(async move { Ok(status::of_cluster(&context).await) }).await
    }

    async fn get_map(
        &self,
        request: Request<proto::GetMapRequest>,
    ) -> Result<Response<proto::ClusterMap>, Status> {
        let state = self.handle.state();
        if request.into_inner().only_nodes {
            let nodes = state.map().nodes.values().map(proto::Node::from).collect();
            return Ok(Response::new(proto::ClusterMap { nodes, ..proto::ClusterMap::default() }));
        }
        self.answer(async move { Ok(state.map().into()) }).await
    }

    async fn get_node(
        &self,
        request: Request<proto::GetNodeRequest>,
    ) -> Result<Response<proto::NodeStatus>, Status> {
        let (context, name) = (self.clone(), request.into_inner().name);
        self.answer(async move {
            let id = find_node(&context.handle.state(), &name)?.id;
            let nodes = status::cluster(&Survey::take(&context).await).nodes;
            let found = nodes.into_iter().find(|status| status.node.as_ref().is_some_and(|n| n.id == id.0));
            found.ok_or(ApiError::NodeNotFound { name })
        })
        .await
    }

    async fn create_volume(
        &self,
        request: Request<proto::CreateVolumeRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (state, request) = (self.handle.state(), request.into_inner());
        if request.access != Access::default().to_message() {
            upgrade::check_level(&state, FeatureLevel::POLICIES, access::WHAT)?;
        }
        let command = new_volume(request, self.default_replica_count, state.feature_level())?;
        let context = self.clone();
        self.answer(async move { context.propose_volume(command).await }).await
    }

    async fn list_volumes(
        &self,
        request: Request<proto::ListVolumesRequest>,
    ) -> Result<Response<proto::ListVolumesReply>, Status> {
        let (context, prefix) = (self.clone(), request.into_inner().prefix);
        self.answer(async move {
            let volumes = status::of_volumes(&context, Wanted::Prefix(&prefix)).await;
            Ok(proto::ListVolumesReply { volumes })
        })
        .await
    }

    async fn get_volume(
        &self,
        request: Request<proto::GetVolumeRequest>,
    ) -> Result<Response<proto::VolumeStatus>, Status> {
        let (context, name) = (self.clone(), request.into_inner().name);
        self.answer(async move {
            let id = context.volume_id(&name).await?;
            let mut found = status::of_volumes(&context, Wanted::One(id)).await;
            found.pop().ok_or(ApiError::VolumeNotFound { name })
        })
        .await
    }

    async fn resize_volume(
        &self,
        request: Request<proto::ResizeVolumeRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        let proto::ResizeVolumeRequest { name, size_bytes, allow_shrink } = request.into_inner();
        let context = self.clone();
        self.answer(async move {
            // Below `FeatureLevel::SPACE` only this check refuses the change.
            let check = context.handle.state().check_shrink(&name, size_bytes);
            check.map_err(|error| ApiError::Refused(error.into()))?;
            context.propose_volume(Command::ResizeVolume { name, size_bytes, allow_shrink }).await
        })
        .await
    }

    async fn delete_volume(
        &self,
        request: Request<proto::DeleteVolumeRequest>,
    ) -> Result<Response<proto::DeleteVolumeReply>, Status> {
        let (context, name) = (self.clone(), request.into_inner().name);
        self.answer(async move {
            let mut volume = context.volume_id(&name).await?;
            loop {
                match context.propose(Command::DeleteVolume { volume }).await {
                    // This node may have found the id of an earlier volume with the same name.
                    Err(ApiError::Refused(refusal)) if refusal.code == Code::VolumeNotFound => {
                        let known = std::mem::replace(&mut volume, context.volume_id(&name).await?);
                        if volume == known {
                            return Err(ApiError::VolumeNotFound { name });
                        }
                    }
                    result => return result.map(|_| proto::DeleteVolumeReply {}),
                }
            }
        })
        .await
    }

    async fn rename_volume(
        &self,
        request: Request<proto::RenameVolumeRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move {
            let volume = context.volume_id(&request.name).await?;
            upgrade::check_level(&context.handle.state(), FeatureLevel::POLICIES, "volumes can be renamed")?;
            context.propose_volume(Command::RenameVolume { volume, name: request.new_name }).await
        })
        .await
    }

    async fn limit_volume(
        &self,
        request: Request<proto::LimitVolumeRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move {
            let volume = context.volume_id(&request.name).await?;
            upgrade::check_level(&context.handle.state(), FeatureLevel::POLICIES, "volumes can be limited")?;
            let change = request.change.unwrap_or_default();
            context.propose_volume(Command::LimitVolume { volume, change }).await
        })
        .await
    }

    async fn list_policies(
        &self,
        _: Request<proto::ListPoliciesRequest>,
    ) -> Result<Response<proto::ListPoliciesReply>, Status> {
        Ok(Response::new(policy::list(&self.handle.state())?))
    }

    async fn create_policy(
        &self,
        request: Request<proto::PolicyChange>,
    ) -> Result<Response<proto::Policy>, Status> {
        let (context, change) = (self.clone(), request.into_inner());
        self.answer(async move { policy::propose(&context, Command::CreatePolicy(change)).await }).await
    }

    async fn change_policy(
        &self,
        request: Request<proto::PolicyChange>,
    ) -> Result<Response<proto::Policy>, Status> {
        let (context, change) = (self.clone(), request.into_inner());
        self.answer(async move { policy::propose(&context, Command::ChangePolicy(change)).await }).await
    }

    async fn plan_policy_change(
        &self,
        request: Request<proto::PolicyChange>,
    ) -> Result<Response<proto::PolicyPlan>, Status> {
        let (context, change) = (self.clone(), request.into_inner());
        self.answer(async move { policy::plan_change(&context, change).await }).await
    }

    async fn delete_policy(
        &self,
        request: Request<proto::DeletePolicyRequest>,
    ) -> Result<Response<proto::DeletePolicyReply>, Status> {
        let (context, name) = (self.clone(), request.into_inner().name);
        self.answer(async move { policy::delete(&context, name).await }).await
    }

    async fn set_volume_policy(
        &self,
        request: Request<proto::SetVolumePolicyRequest>,
    ) -> Result<Response<proto::SetVolumePolicyReply>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { policy::set(&context, request).await }).await
    }

    async fn set_volume_access(
        &self,
        request: Request<proto::SetVolumeAccessRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { access::set(&context, request).await }).await
    }

    async fn take_over_volume(
        &self,
        request: Request<proto::TakeOverVolumeRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { access::take_over(&context, request).await }).await
    }

    async fn create_snapshots(
        &self,
        request: Request<proto::CreateSnapshotsRequest>,
    ) -> Result<Response<proto::ListSnapshotsReply>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { snapshot::create(&context, request).await }).await
    }

    async fn list_snapshots(
        &self,
        request: Request<proto::ListSnapshotsRequest>,
    ) -> Result<Response<proto::ListSnapshotsReply>, Status> {
        let (context, volume) = (self.clone(), request.into_inner().volume);
        self.answer(async move { snapshot::list(&context, &volume).await }).await
    }

    async fn delete_snapshot(
        &self,
        request: Request<proto::DeleteSnapshotRequest>,
    ) -> Result<Response<proto::DeleteSnapshotReply>, Status> {
        let (context, name) = (self.clone(), request.into_inner().name);
        self.answer(async move { snapshot::delete(&context, &name).await }).await
    }

    async fn roll_back_volume(
        &self,
        request: Request<proto::RollBackVolumeRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (context, name) = (self.clone(), request.into_inner().snapshot);
        self.answer(async move { snapshot::roll_back(&context, &name).await }).await
    }

    async fn clone_snapshot(
        &self,
        request: Request<proto::CloneSnapshotRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { snapshot::clone(&context, request).await }).await
    }

    async fn flatten_volume(
        &self,
        request: Request<proto::FlattenVolumeRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (context, name) = (self.clone(), request.into_inner().name);
        self.answer(async move { snapshot::flatten(&context, &name).await }).await
    }

    async fn serve_pool(
        &self,
        request: Request<proto::ServePoolRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { pools::serve(&context, request).await }).await
    }

    async fn list_pool(
        &self,
        request: Request<proto::ListPoolRequest>,
    ) -> Result<Response<proto::ListPoolReply>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { pools::list(&context, request).await }).await
    }

    async fn define_pool(
        &self,
        request: Request<proto::DefinePoolRequest>,
    ) -> Result<Response<proto::DefinePoolReply>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { pools::define(&context, request).await }).await
    }

    async fn set_overcommit(
        &self,
        request: Request<proto::SetOvercommitRequest>,
    ) -> Result<Response<proto::SetOvercommitReply>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { pools::set_overcommit(&context, request).await }).await
    }

    async fn set_file_owner(
        &self,
        request: Request<proto::SetFileOwnerRequest>,
    ) -> Result<Response<proto::SetFileOwnerReply>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { pools::set_owner(&context, request).await }).await
    }

    async fn resize_file(
        &self,
        request: Request<proto::ResizeFileRequest>,
    ) -> Result<Response<proto::Volume>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { pools::resize_file(&context, request).await }).await
    }

    async fn use_file(
        &self,
        request: Request<proto::UseFileRequest>,
    ) -> Result<Response<proto::UseFileReply>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { pools::use_file(&context, request).await }).await
    }

    async fn list_guests(
        &self,
        _: Request<proto::ListGuestsRequest>,
    ) -> Result<Response<proto::ListGuestsReply>, Status> {
        let context = self.clone();
        self.answer(async move { Ok(fan_out::guests(&context).await) }).await
    }

    async fn attach_disk(
        &self,
        request: Request<proto::AttachDiskRequest>,
    ) -> Result<Response<proto::GuestDisk>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { guests::attach(&context, request).await }).await
    }

    async fn detach_disk(
        &self,
        request: Request<proto::DetachDiskRequest>,
    ) -> Result<Response<proto::DetachDiskReply>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { guests::detach(&context, request).await }).await
    }

    async fn snapshot_guest(
        &self,
        request: Request<proto::SnapshotGuestRequest>,
    ) -> Result<Response<proto::SnapshotGuestReply>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { guests::take_snapshots(&context, request).await }).await
    }

    async fn lock_file(
        &self,
        request: Request<proto::LockFileRequest>,
    ) -> Result<Response<proto::LockFileReply>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { locks::lock(&context, request).await }).await
    }

    async fn set_pool_server(
        &self,
        request: Request<proto::SetPoolServerRequest>,
    ) -> Result<Response<proto::SetPoolServerReply>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { locks::set_server(&context, request).await }).await
    }

    async fn open_vhost(
        &self,
        request: Request<proto::OpenVhostRequest>,
    ) -> Result<Response<proto::OpenVhostReply>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { vhost::open(&context, request.volume).await }).await
    }

    async fn close_vhost(
        &self,
        request: Request<proto::CloseVhostRequest>,
    ) -> Result<Response<proto::CloseVhostReply>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { vhost::close(&context, request.volume).await }).await
    }

    async fn locate_block(
        &self,
        request: Request<proto::LocateBlockRequest>,
    ) -> Result<Response<proto::LocateBlockReply>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move {
            context.named(&request.volume).await;
            let state = context.handle.state();
            let volume = find_volume(&state, &request.volume)?;
            let blocks = volume.size_bytes.div_ceil(BLOCK_SIZE as u64);
            if request.block_index >= blocks {
                return Err(ApiError::OutOfRange {
                    volume: request.volume,
                    block: request.block_index,
                    blocks,
                });
            }
            let index = u32::try_from(request.block_index).expect("limits keep block indexes in 32 bits");
            fan_out::locate(&context, &state, volume, BlockIndex(index)).await
        })
        .await
    }

    async fn perf_stats(
        &self,
        request: Request<proto::PerfStatsRequest>,
    ) -> Result<Response<proto::PerfStatsReply>, Status> {
        let proto::PerfStatsRequest { node: name, reset_volumes } = request.into_inner();
        let context = self.clone();
        self.answer(async move {
            let state = context.handle.state();
            let nodes = match name {
                None => state.map().nodes.values().collect(),
                Some(name) => vec![find_node(&state, &name)?],
            };
            Ok(fan_out::perf(&context, &state, &nodes, reset_volumes).await)
        })
        .await
    }

    async fn set_maintenance(
        &self,
        request: Request<proto::SetMaintenanceRequest>,
    ) -> Result<Response<proto::NodePlan>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { maintenance::set_maintenance(&context, request).await }).await
    }

    async fn remove_node(
        &self,
        request: Request<proto::RemoveNodeRequest>,
    ) -> Result<Response<proto::NodePlan>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { maintenance::remove_node(&context, request).await }).await
    }

    async fn plan_join(
        &self,
        request: Request<proto::PlanJoinRequest>,
    ) -> Result<Response<proto::NodePlan>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { maintenance::plan_join(&Survey::take(&context).await, request) }).await
    }

    async fn change_settings(
        &self,
        request: Request<proto::ChangeSettingsRequest>,
    ) -> Result<Response<proto::ClusterSettings>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move {
            if request.rebuild_weight.or(request.scrub_weight).is_some() {
                upgrade::check_level(&context.handle.state(), FeatureLevel::POLICIES, "weights can be set")?;
            }
            let interval = request.down_out_interval_ms;
            let change = SettingsChange {
                down_out_interval: (interval != 0).then(|| Duration::from_millis(interval)),
                scrub_bytes_per_second: request.scrub_bytes_per_second,
                scrub_interval: request.scrub_interval_ms.map(Duration::from_millis),
                deep_scrub_interval: request.deep_scrub_interval_ms.map(Duration::from_millis),
                demote_slow_nodes: request.demote_slow_nodes,
                rebuild_weight: request.rebuild_weight,
                scrub_weight: request.scrub_weight,
                fill_limit_percent: maintenance::fill_limit(
                    &context.handle.state(),
                    request.fill_limit_percent,
                )?,
            };
            context.propose(Command::ChangeSettings(change)).await?;
            Ok(status::settings(&context.handle.state()))
        })
        .await
    }

    async fn finish_upgrade(
        &self,
        _: Request<proto::FinishUpgradeRequest>,
    ) -> Result<Response<proto::FinishUpgradeReply>, Status> {
        let context = self.clone();
        self.answer(async move { upgrade::finish(&context).await }).await
    }

    async fn start_scrub(
        &self,
        request: Request<proto::StartScrubRequest>,
    ) -> Result<Response<proto::StartScrubReply>, Status> {
        let (context, request) = (self.clone(), request.into_inner());
        self.answer(async move { scrub::start(&context, request).await }).await
    }

    async fn stop_scrub(
        &self,
        _: Request<proto::StopScrubRequest>,
    ) -> Result<Response<proto::StopScrubReply>, Status> {
        let context = self.clone();
        self.answer(async move { scrub::stop(&context).await }).await
    }

    async fn scrub_status(
        &self,
        _: Request<proto::ScrubStatusRequest>,
    ) -> Result<Response<proto::ScrubStatusReply>, Status> {
        let context = self.clone();
        self.answer(async move { Ok(scrub::show(&Survey::take(&context).await)) }).await
    }

    async fn health(&self, _: Request<proto::HealthRequest>) -> Result<Response<proto::HealthReply>, Status> {
        let context = self.clone();
        self.answer(async move {
            let findings = status::of_cluster(&context).await.findings;
            Ok(proto::HealthReply { findings })
        })
        .await
    }

    async fn list_events(
        &self,
        _: Request<proto::ListEventsRequest>,
    ) -> Result<Response<proto::ListEventsReply>, Status> {
        let context = self.clone();
        self.answer(async move { Ok(fan_out::events(&context).await) }).await
    }
}
