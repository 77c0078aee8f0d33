//! Answers requests that create, describe, resize and delete volumes.

use std::time::Duration;

use xsan_control_core::state::command::{
    Command, DeleteVolume, LimitVolume, NewVolume, RenameVolume, ResizeVolume, RetireVolume,
};
use xsan_control_core::state::error::{Refusal, StateError};
use xsan_control_core::state::uses::{Intent, Use};
use xsan_control_raft::clock::unix_ms;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{BlockIndex, VolumeId};
use xsan_protocol::limits::GROUPS_PER_POOL;
use xsan_protocol::map::{Access, Durability, Volume};
use xsan_protocol::proto;
use xsan_protocol::units::BLOCK_SIZE;

use super::error::ApiError;
use super::{Context, find_volume, in_task, placing, upgrade};
use crate::dispatch::handlers;
use crate::observe::fan_out;
use crate::observe::status::{self, Wanted};

/// How long a growth waits for a truncation. Clients wait longer for their answer.
const TRUNCATION_WAIT: Duration = Duration::from_secs(8);
/// How long a change waits for the list of saved guests. A libvirtd that hangs must not prevent it.
const LIBVIRT_WAIT: Duration = Duration::from_secs(5);

handlers! {
    CreateVolume => |node, r| create(node, r).await;
    ListVolumes => |node, r| list(node, &r.prefix).await;
    GetVolume => |node, r| get(node, r.name).await;
    ResizeVolume => |node, r| resize(node, r, None).await;
    DeleteVolume => |node, r| delete(node, r).await;
    RenameVolume => |node, r| {
        let volume = node.volume_id(&r.name).await?;
        admit_on_hosts(node, volume, Intent::Rename, true).await?;
        node.propose_volume(Command::RenameVolume(RenameVolume { volume: volume.0, name: r.new_name })).await
    };
    LimitVolume => |node, r| {
        let volume = node.volume_id(&r.name).await?;
        let change = Some(r.change.unwrap_or_default());
        node.propose_volume(Command::LimitVolume(LimitVolume { volume: volume.0, change })).await
    };
    LocateBlock => |node, r| locate_block(node, r).await;
}

pub async fn create(
    context: &Context,
    request: proto::CreateVolumeRequest,
) -> Result<proto::Volume, ApiError> {
    let command = Command::CreateVolume(new_volume(context, request)?.into());
    context.propose_volume(placing::on_live_nodes(context, command).await?).await
}

/// Checks a request for a new volume, and adds the values that this node chooses.
pub fn new_volume(context: &Context, request: proto::CreateVolumeRequest) -> Result<NewVolume, ApiError> {
    let (state, default_replica_count) = (context.handle.state(), context.default_replica_count());
    let level = state.feature_level();
    if request.access != Access::default().to_message() {
        upgrade::check_level(&state, FeatureLevel::POLICIES, "volumes can be exclusive")?;
    }
    let invalid = |field| ApiError::Invalid { field, object: format!("volume {}", request.name) };
    let durability = Durability::from_message(request.durability).ok_or_else(|| invalid("durability"))?;
    let access = match Access::from_message(request.access).ok_or_else(|| invalid("access"))? {
        Access::Any if !request.access_is_given => state.default_access(),
        access => super::access::supported(&state, access)?,
    };
    let replica_count = match u8::try_from(request.replica_count) {
        // Nodes of older releases know only this number.
        Ok(0) if level < FeatureLevel::POLICIES => default_replica_count,
        Ok(count) => count,
        Err(_) => return Err(invalid("replica_count")),
    };
    Ok(NewVolume {
        name: request.name,
        size_bytes: request.size_bytes,
        replica_count,
        default_replica_count: if level < FeatureLevel::POLICIES { 0 } else { default_replica_count },
        policy: request.policy,
        durability,
        access,
        durability_is_given: request.durability_is_given && level >= FeatureLevel::POLICIES,
        created_unix_ms: unix_ms(),
        request: xsan_common::host::random::number(),
        group_count: GROUPS_PER_POOL,
    })
}

pub async fn list(context: &Context, prefix: &str) -> Result<proto::ListVolumesReply, ApiError> {
    Ok(proto::ListVolumesReply { volumes: status::of_volumes(context, Wanted::Prefix(prefix)).await })
}

pub async fn get(context: &Context, name: String) -> Result<proto::VolumeStatus, ApiError> {
    let id = context.known_volume(&name).await?;
    let status =
        status::of_volumes(context, Wanted::One(id)).await.pop().ok_or(ApiError::VolumeNotFound { name })?;
    let state = context.handle.state();
    let uses = state.map().volumes.get(&id).map(|volume| state.uses(volume)).unwrap_or_default();
    Ok(proto::VolumeStatus { uses, ..status })
}

/// `task`: the task that holds the volume, and asks for the change.
pub async fn resize(
    context: &Context,
    request: proto::ResizeVolumeRequest,
    task: Option<u64>,
) -> Result<proto::Volume, ApiError> {
    let proto::ResizeVolumeRequest { name, size_bytes, allow_shrink } = request;
    let state = context.handle.state();
    if state.feature_level() < FeatureLevel::SPACE {
        // There, only this check refuses the change.
        state.check_shrink(&name, size_bytes).map_err(|error| ApiError::Refused(error.into()))?;
    }
    // Below this level, xsan-pool shrinks files with this call, for the programs that have the locks.
    if state.feature_level() >= FeatureLevel::POOL_FILES
        && let Some(volume) = state.map().volume_named(&name).filter(|volume| size_bytes < volume.size_bytes)
    {
        admit_on_hosts(context, volume.id, Intent::Shrink { run: 0 }, allow_shrink && task.is_none()).await?;
    }
    let command =
        in_task(task, Command::ResizeVolume(ResizeVolume { name: name.clone(), size_bytes, allow_shrink }));
    match context.propose_volume(command.clone()).await {
        Err(ApiError::Refused(refusal)) if refusal.code == Code::VolumeErasing => {
            truncate(context, context.volume_id(&name).await?).await?;
            context.propose_volume(command).await
        }
        result => result,
    }
}

/// Frees the data behind the end of a volume, so that it can grow. Waits for a while until that is done.
pub async fn truncate(context: &Context, id: VolumeId) -> Result<(), ApiError> {
    context
        .handle
        .propose_and_apply(Command::BeginErasure(proto::command::BeginErasure { volume: id.0 }))
        .await?;
    let mut state = context.handle.watch_state();
    let is_over = state
        .wait_for(|state| state.map().volumes.get(&id).is_none_or(|volume| volume.erasing_since.is_none()));
    // Otherwise the growth is refused, with the reason.
    let _ = tokio::time::timeout(TRUNCATION_WAIT, is_over).await;
    Ok(())
}

/// Refuses an intent for the uses that only hosts know. The state checks all others when it applies the command.
///
/// `asks_libvirt` is false in a task, which has asked at its beginning.
pub async fn admit_on_hosts(
    context: &Context,
    volume: VolumeId,
    intent: Intent,
    asks_libvirt: bool,
) -> Result<(), ApiError> {
    let refuses = |used| intent.answer(used).refuses(context.handle.state().feature_level());
    if refuses(Use::LiveLock) {
        check_not_locked(context, volume).await?;
    }
    if asks_libvirt && refuses(Use::SavedGuest) {
        check_no_saved_guest(context, volume).await
    } else {
        Ok(())
    }
}

/// Refuses to destroy or rename a pool's file while a host that answers has locks on it.
///
/// A restart of that host's node ends the attachment of an idle guest, but not its locks.
async fn check_not_locked(context: &Context, volume: VolumeId) -> Result<(), ApiError> {
    let state = context.handle.state();
    let (map, locking) = (state.map(), state.locks().nodes(volume));
    // The state refuses a volume that is attached or held itself, and names the guests.
    let is_free =
        |found: &&Volume| found.attached_nodes.is_empty() && state.holds().valid(volume).next().is_none();
    let Some(name) = map.volumes.get(&volume).filter(is_free).map(|found| found.name.clone()) else {
        return Ok(());
    };
    for node in locking.iter().filter_map(|node| map.nodes.get(node)) {
        if fan_out::status(context, node).await.is_some() {
            return Err(ApiError::Refused(
                StateError::VolumeAttached { name, nodes: vec![node.name.clone()] }.into(),
            ));
        }
    }
    Ok(())
}

/// Refuses to replace data that a guest with a managed save has in its memory. Only hosts that answer can tell.
async fn check_no_saved_guest(context: &Context, volume: VolumeId) -> Result<(), ApiError> {
    let state = context.handle.state();
    // The state refuses a volume that is held itself.
    let found = state.map().volumes.get(&volume).filter(|_| state.holds().valid(volume).next().is_none());
    let Some(name) = found.map(|found| found.name.clone()) else { return Ok(()) };
    let uses = |disk: &proto::GuestDisk| disk.volume == name || disk.backing.contains(&name);
    let guests = fan_out::guests(context, LIBVIRT_WAIT).await.guests;
    let Some(guest) = guests.iter().find(|guest| guest.has_saved_memory && guest.disks.iter().any(uses))
    else {
        return Ok(());
    };
    let message = format!(
        "volume {name} is a disk of guest {} at {}, whose saved memory would no longer fit it; \
         start the guest and shut it down, or run virsh managedsave-remove",
        guest.name, guest.node
    );
    Err(ApiError::Refused(Refusal { code: Code::VolumeAttached, object: format!("volume {name}"), message }))
}

pub async fn delete(
    context: &Context,
    proto::DeleteVolumeRequest { name, now }: proto::DeleteVolumeRequest,
) -> Result<proto::DeleteVolumeReply, ApiError> {
    let volume = context.volume_id(&name).await?;
    if !now && context.handle.state().properties().is_retired(volume) {
        return Err(StateError::VolumeDeleted { name }.into());
    }
    admit_on_hosts(context, volume, Intent::Delete, true).await?;
    // `virsh undefine --remove-all-storage` has just ended the guest.
    if context.handle.state().guests().of(volume).next().is_some() {
        context.guests.await_records().await;
    }
    let state = context.handle.state();
    let guests = state.guests().of(volume).map(|guest| state.describe_guest(guest)).collect();
    let known = state.map().volumes.get(&volume);
    let has_schedule = known.is_some_and(|known| !state.schedule_of(known).is_empty());
    let command = if has_schedule && !now && state.feature_level() >= FeatureLevel::SAFE_DEFAULTS {
        // A time that is too late only keeps the snapshots longer.
        let unix_ms = context.clocks().await?.unpassed_unix_ms;
        Command::RetireVolume(RetireVolume { volume: volume.0, unix_ms })
    } else {
        Command::DeleteVolume(DeleteVolume { volume: volume.0 })
    };
    let after = state.tried(&command).map(|(after, _)| after.map().volumes.clone()).unwrap_or_default();
    let (mut snapshots, mut kept_snapshots) = (Vec::new(), Vec::new());
    for snapshot in known.into_iter().flat_map(|known| state.deleted_with(known)) {
        match after.get(&snapshot.id) {
            Some(kept) => kept_snapshots.push(kept.name.clone()),
            None => snapshots.push(snapshot.name.clone()),
        }
    }
    match context.propose(command).await {
        // Another client has deleted it meanwhile. The refusal has only its id.
        Err(ApiError::Refused(refusal)) if refusal.code == Code::VolumeNotFound => {
            Err(ApiError::VolumeNotFound { name })
        }
        result => result.map(|_| proto::DeleteVolumeReply { snapshots, guests, kept_snapshots }),
    }
}

pub async fn locate_block(
    context: &Context,
    request: proto::LocateBlockRequest,
) -> Result<proto::LocateBlockReply, ApiError> {
    context.known(&request.volume).await;
    let state = context.handle.state();
    let volume = find_volume(&state, &request.volume)?;
    let blocks = volume.size_bytes.div_ceil(BLOCK_SIZE as u64);
    if request.block_index >= blocks {
        return Err(ApiError::OutOfRange { volume: request.volume, block: request.block_index, blocks });
    }
    let index = u32::try_from(request.block_index).expect("limits keep block indexes in 32 bits");
    fan_out::locate(context, &state, volume, BlockIndex(index)).await.ok_or(ApiError::Unexpected)
}
