//! Answers requests about snapshots and clones.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use xsan_control_core::schedule::is_scheduled_name;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{
    CloneSnapshot, Command, DeleteVolume, Flatten, LeaveFamily, NewSnapshots, Reply, RollBack,
};
use xsan_control_core::state::error::StateError;
use xsan_control_core::state::uses::Intent;
use xsan_control_raft::blocking;
use xsan_control_raft::clock::unix_ms;
use xsan_control_raft::trial::Trial;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::Volume;
use xsan_protocol::objects::is_internal;
use xsan_protocol::proto;
use xsan_trust::Caller;

use super::buckets::newest;
use super::error::ApiError;
use super::{Context, file_snapshots, in_task, overlays, placing};
use crate::dispatch::handlers;
use crate::observe::fan_out;
use crate::observe::quotas::Count;
use crate::observe::usage::Usage;
use crate::policy::{check_fit, plan_moves};

/// How long to wait for the end of a request for snapshots. The leader ends it earlier, unless it fails.
const END_WAIT: Duration = Duration::from_secs(20);

handlers! {
    CreateSnapshots => |node, r, by| {
        let taker = Taker::of(node, &by.caller, &r.names);
        create(node, r, taker).await
    };
    CheckSnapshots => |node, r, by| check(node, &by.caller, r).await;
    ListSnapshots => |node, r| list(node, r).await;
    FlushSnapshot => |node, r| flush_again(node, r).await;
    DeleteSnapshot => |node, r| delete(node, &r.name).await;
    RollBackVolume => |node, r, by| {
        if !r.alone {
            overlays::check_roll_back(node, &by.caller, &[find(node, &r.snapshot).await?]).await?;
        }
        roll_back(node, &r.snapshot, None).await
    };
    CloneSnapshot => |node, r| clone(node, r).await;
    FlattenVolume => |node, r| flatten(node, &r.name).await;
    SeparateVolume => |node, r| separate(node, r).await;
}

/// For whom snapshots are taken.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Taker {
    User,
    Task(u64),
    /// A backup of an operator or of a schedule. A tenant that has used up its names must not prevent it.
    Backup,
}

impl Taker {
    pub fn of(context: &Context, caller: &Caller, names: &[String]) -> Self {
        let is_backup = names.iter().all(|name| xsan_control_core::schedule::is_backup_name(name))
            && caller.role() != proto::Role::Tenant
            && context.handle.state().feature_level() >= FeatureLevel::WHOLE_COPIES;
        if is_backup { Self::Backup } else { Self::User }
    }

    pub fn command(self, command: Command) -> Command {
        match self {
            Self::User => command,
            Self::Task(task) => in_task(Some(task), command),
            Self::Backup => Command::BeyondQuota(Box::new(proto::command::BeyondQuota {
                command: Some(Box::new(command.into())),
            })),
        }
    }
}

/// Takes snapshots of all named volumes at one point in time, and forces them to stable media.
pub async fn create(
    context: &Context,
    request: proto::CreateSnapshotsRequest,
    taker: Taker,
) -> Result<proto::ListSnapshotsReply, ApiError> {
    context.catch_up().await?;
    let snapshots = take(context, request, taker).await?;
    flush(context, &snapshots).await?;
    Ok(proto::ListSnapshotsReply { snapshots, next_page: 0 })
}

/// Makes a dry run of the calls that would take these snapshots.
async fn check(
    context: &Context,
    caller: &Caller,
    proto::CheckSnapshotsRequest { names, of_file_systems }: proto::CheckSnapshotsRequest,
) -> Result<proto::CheckSnapshotsReply, ApiError> {
    let trial = Trial::default();
    let tried = &context.for_trial(&trial);
    if !names.is_empty() {
        let (taker, request) =
            (Taker::of(tried, caller, &names), proto::CreateSnapshotsRequest { names, content_id: 0 });
        trial.run(Box::pin(create(tried, request, taker))).await.transpose()?;
    }
    for name in of_file_systems {
        trial.run(Box::pin(file_snapshots::create(tried, caller, name))).await.transpose()?;
    }
    Ok(proto::CheckSnapshotsReply {})
}

/// Forces new snapshots to stable media. Otherwise a power failure could change one after a backup has read it.
///
/// Clients write again by now, so they do not wait for this.
pub async fn flush(context: &Context, taken: &[proto::SnapshotStatus]) -> Result<(), ApiError> {
    let snapshots: Vec<&proto::Volume> = taken.iter().filter_map(|status| status.snapshot.as_ref()).collect();
    // The data process may not know the snapshots yet, but it knows their volumes.
    let volumes: Vec<VolumeId> = snapshots.iter().map(|snapshot| VolumeId(snapshot.snapshot_of)).collect();
    if join_all(volumes.into_iter().map(|volume| fan_out::flush(context, volume))).await.contains(&false) {
        let names: Vec<&str> = snapshots.iter().map(|snapshot| snapshot.name.as_str()).collect();
        return Err(ApiError::SnapshotUnflushed { name: names.join(" ") });
    }
    Ok(())
}

/// Forces an existing snapshot to stable media.
pub async fn flush_again(
    context: &Context,
    proto::FlushSnapshotRequest { name, is_of_file_system }: proto::FlushSnapshotRequest,
) -> Result<proto::FlushSnapshotReply, ApiError> {
    if is_of_file_system {
        file_snapshots::flush(context, &context.handle.state(), &name).await?;
    } else {
        let id = find(context, &name).await?;
        let volume = context.handle.state().map().volumes.get(&id).and_then(|snapshot| snapshot.snapshot_of);
        if !fan_out::flush(context, volume.unwrap_or(id)).await {
            return Err(ApiError::SnapshotUnflushed { name });
        }
    }
    Ok(proto::FlushSnapshotReply {})
}

/// Takes snapshots of all named volumes at one point in time, for a user. `catch_up` must precede it, and `flush` follow.
pub async fn take(
    context: &Context,
    request: proto::CreateSnapshotsRequest,
    taker: Taker,
) -> Result<Vec<proto::SnapshotStatus>, ApiError> {
    let state = context.handle.state();
    let is_reserved = |name: &&String| {
        let volume = name.split_once('@').and_then(|(volume, _)| state.map().volume_named(volume));
        is_scheduled_name(name) && volume.is_some_and(|volume| !state.schedule_of(volume).is_empty())
    };
    // No schedule deletes a copy of another volume's snapshot.
    match request.names.iter().find(is_reserved).filter(|_| request.content_id == 0 && taker == Taker::User) {
        Some(name) => Err(ApiError::Refused(StateError::SnapshotNameReserved { name: name.clone() }.into())),
        None => take_any(context, request, taker, unix_ms()).await,
    }
}

/// Like `take`, also with the names and the time of the schedule.
pub async fn take_any(
    context: &Context,
    request: proto::CreateSnapshotsRequest,
    taker: Taker,
    created_unix_ms: u64,
) -> Result<Vec<proto::SnapshotStatus>, ApiError> {
    let proto::CreateSnapshotsRequest { names, content_id } = request;
    if names.is_empty() {
        return Err(ApiError::Invalid { field: "names", object: "snapshot".to_owned() });
    }
    let mut snapshots = Vec::with_capacity(names.len());
    for name in &names {
        let invalid = || ApiError::Refused(StateError::SnapshotNameInvalid { name: name.clone() }.into());
        let (volume, own) = name.split_once('@').ok_or_else(invalid)?;
        snapshots.push((context.known_volume(volume).await?, own.to_owned()));
    }
    let request = xsan_common::host::random::number();
    let new = NewSnapshots { snapshots: snapshots.clone(), created_unix_ms, request, content_id };
    context.handle.propose_and_apply(taker.command(Command::BeginSnapshot(new.into()))).await?;
    let state = wait_for_end(context, request).await;
    let state = state.ok_or_else(|| ApiError::SnapshotUndecided { name: names.join(" ") })?;
    let taken = names.iter().zip(&snapshots).map(|(name, (id, own))| {
        // Another client may have renamed the volume meanwhile.
        let volume = state.map().volumes.get(id);
        let snapshot = volume.and_then(|volume| state.map().volume_named(&format!("{}@{own}", volume.name)));
        snapshot
            .map(|snapshot| status(&state, snapshot, &Usage::default()))
            .ok_or_else(|| ApiError::SnapshotLate { name: name.clone() })
    });
    taken.collect()
}

/// Returns the state after the end of a request for snapshots. `None`: it has not ended in time.
pub async fn wait_for_end(context: &Context, request: u64) -> Option<Arc<ClusterState>> {
    let mut state = context.handle.watch_state();
    let is_over =
        |state: &Arc<ClusterState>| state.freezes().iter().all(|freeze| freeze.new.request != request);
    Some(tokio::time::timeout(END_WAIT, state.wait_for(is_over)).await.ok()?.ok()?.clone())
}

fn status(state: &ClusterState, snapshot: &Volume, usage: &Usage) -> proto::SnapshotStatus {
    proto::SnapshotStatus {
        snapshot: Some(snapshot.into()),
        clones: state.clones_of(snapshot.id).map(|volume| volume.name.clone()).collect(),
        attached: state.attached(snapshot),
        content_id: state.properties().content_id(snapshot.id),
        used_bytes: usage.used_bytes(snapshot),
        freed_bytes: usage.freed_bytes(snapshot),
        holds: state.hold_statuses(snapshot.id),
        is_scheduled: state.is_scheduled(snapshot),
        point_id: state.properties().point_id(snapshot.id),
        had_other_name: state.had_other_name(snapshot),
        kept_until_unix_ms: state.kept_until_unix_ms(snapshot),
    }
}

/// Lists one page of the snapshots of a volume, of its family, or of all volumes.
pub async fn list(
    context: &Context,
    request: proto::ListSnapshotsRequest,
) -> Result<proto::ListSnapshotsReply, ApiError> {
    let of = match request.volume.as_str() {
        "" => None,
        name => Some(volumes_named(context, name, request.or_deleted).await?),
    };
    // A backup takes a missing snapshot for a deleted one, and the host of its guest may have taken it just now.
    let state = newest(context).await;
    // Leases and Raft must not wait for a long list.
    let (page, next_page) = blocking(|| page_of(&state, of.as_deref(), &request));
    let ends =
        page.first().zip(page.last()).and_then(|(first, last)| Some([first.snapshot_of?, last.snapshot_of?]));
    let usage = match ends.filter(|_| !request.skips_sizes) {
        Some(_) => Usage::count_only(context, ends, false).await,
        None => Usage::default(),
    };
    // A merge may have given a snapshot another layer meanwhile.
    let state = context.handle.state();
    let present = page.iter().filter_map(|snapshot| state.map().volumes.get(&snapshot.id));
    let snapshots = blocking(|| present.map(|snapshot| status(&state, snapshot, &usage)).collect());
    Ok(proto::ListSnapshotsReply { snapshots, next_page })
}

/// The volume with this name. If there is none, `or_deleted` gives the deleted ones that had it.
async fn volumes_named(context: &Context, name: &str, or_deleted: bool) -> Result<Vec<VolumeId>, ApiError> {
    if or_deleted {
        let state = newest(context).await;
        let retired = BTreeSet::from_iter(state.retired_as(name).map(|volume| volume.id));
        if !retired.is_empty() && state.map().volume_named(name).is_none() {
            return Ok(Vec::from_iter(retired));
        }
    }
    Ok(vec![context.known_volume(name).await?])
}

/// The snapshots of a page, by their volumes and oldest first. The number of a page is the id of its first volume.
fn page_of<'a>(
    state: &'a ClusterState,
    of: Option<&[VolumeId]>,
    request: &proto::ListSnapshotsRequest,
) -> (Vec<&'a Volume>, u32) {
    let all = &state.map().volumes;
    let named = of.map(|ids| Vec::from_iter(ids.iter().filter_map(|id| all.get(id))));
    let volumes: Box<dyn Iterator<Item = &Volume>> = match named.as_deref() {
        None => Box::new(all.writable()),
        Some([one]) if request.of_family => Box::new(all.writable_of(one.lineage)),
        Some(named) => Box::new(named.iter().copied()),
    };
    let is_wanted = |snapshot: &&Volume| {
        let own = snapshot.name.split_once('@').map_or("", |(_, own)| own);
        !is_internal(&snapshot.name) && own.starts_with(&request.name_prefix)
    };
    let mut page = Vec::new();
    for volume in volumes.skip_while(|volume| volume.id.0 < request.page) {
        if request.page_size != 0 && page.len() >= request.page_size as usize {
            return (page, volume.id.0);
        }
        page.extend(state.snapshots_of(volume.id).filter(is_wanted));
    }
    (page, 0)
}

/// Returns the id of a snapshot that a call changes.
async fn find(context: &Context, name: &str) -> Result<VolumeId, ApiError> {
    context.catch_up().await?;
    match context.known(name).await {
        Some(_) if !name.contains('@') => Err(ApiError::NeedsSnapshot { name: name.to_owned() }),
        found => found.ok_or_else(|| ApiError::SnapshotNotFound { name: name.to_owned() }),
    }
}

pub async fn delete(context: &Context, name: &str) -> Result<proto::DeleteSnapshotReply, ApiError> {
    let volume = find(context, name).await?;
    context.propose(Command::DeleteVolume(DeleteVolume { volume: volume.0 })).await?;
    Ok(proto::DeleteSnapshotReply {})
}

pub async fn roll_back(context: &Context, name: &str, task: Option<u64>) -> Result<proto::Volume, ApiError> {
    let snapshot = find(context, name).await?;
    if let Some(volume) = context.handle.state().map().volumes.get(&snapshot).and_then(|one| one.snapshot_of)
    {
        super::volumes::admit_on_hosts(context, volume, Intent::RollBack, task.is_none()).await?;
    }
    context.propose_volume(in_task(task, Command::RollBack(RollBack { snapshot: snapshot.0 }))).await
}

pub async fn clone(
    context: &Context,
    request: proto::CloneSnapshotRequest,
) -> Result<proto::Volume, ApiError> {
    let snapshot = find(context, &request.snapshot).await?;
    if !request.alone {
        overlays::check_clone(context, snapshot).await?;
    }
    let (name, request) = (request.name, xsan_common::host::random::number());
    let new = CloneSnapshot { snapshot: snapshot.0, name, created_unix_ms: unix_ms(), request };
    context.propose_volume(placing::on_live_nodes(context, Command::CloneSnapshot(new)).await?).await
}

async fn separate(
    context: &Context,
    request: proto::SeparateVolumeRequest,
) -> Result<proto::SeparateVolumeReply, ApiError> {
    let volume = context.volume_id(&request.name).await?;
    let command = Command::LeaveFamily(LeaveFamily { volume: volume.0, policy: request.policy });
    let before = context.handle.state();
    if !request.lowers_protection {
        super::policy::check_protection(&before, &command, false)?;
    }
    let was_leaving = before.map().volumes.get(&volume).is_some_and(|volume| volume.is_leaving);
    if !was_leaving && !before.catalog().quotas.is_empty() {
        let mut after = (*before).clone();
        after.apply(&command);
        if let Some(leaving) = after.map().volumes.get(&volume).filter(|volume| volume.is_leaving)
            && let Some(refusal) = Count::take(context, &before).await.refuse_copy(&after, leaving)
        {
            return Err(ApiError::Refused(refusal));
        }
    }
    if !context.handle.is_trial() {
        check_fit(context, &command).await?;
        return Ok(proto::SeparateVolumeReply {
            volume: Some(context.propose_volume(command).await?),
            moves: None,
        });
    }
    let (Reply::Volume(volume), mut moves) = plan_moves(context, &before, &command).await? else {
        return Err(ApiError::Unexpected);
    };
    Ok(proto::SeparateVolumeReply { volume: Some(proto::Volume::from(&*volume)), moves: moves.pop() })
}

pub async fn flatten(context: &Context, name: &str) -> Result<proto::Volume, ApiError> {
    let volume = context.volume_id(name).await?;
    context.propose_volume(Command::Flatten(Flatten { volume: volume.0 })).await
}
