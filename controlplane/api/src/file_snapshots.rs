//! Answers requests about the snapshots of file systems.

use std::sync::Arc;

use futures::future::join_all;
use xsan_common::host::random;
use xsan_control_core::schedule::is_scheduled_name;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, KnownFileSnapshot, NewFileSnapshot};
use xsan_control_core::state::error::StateError;
use xsan_control_core::state::file_snapshots::FileSnapshot;
use xsan_control_raft::clock::unix_ms;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::objects::file_system_of;
use xsan_protocol::proto::{self, ObjectStore, ObjectStoreStatus};
use xsan_trust::Caller;

use super::buckets::newest;
use super::error::ApiError;
use super::{Context, mounts, snapshot, stores};
use crate::dispatch::handlers;
use crate::observe::fan_out;
use crate::observe::fit::refuse_new_store;
use crate::observe::status::object_store;
use crate::observe::survey::Survey;
use crate::observe::usage::Usage;
use crate::snapshot::Taker;

handlers! {
    CreateFileSnapshot => |node, r, by| create(node, &by.caller, r.name).await;
    ListFileSnapshots => |node, r| list(node, r).await;
    DeleteFileSnapshot => |node, r| delete(node, &r.name, r.force).await;
    RollBackFileSystem => |node, r| roll_back(node, &r.name, r.force).await;
}

fn refused(error: StateError) -> ApiError {
    ApiError::Refused(error.into())
}

fn new(name: &str) -> NewFileSnapshot {
    NewFileSnapshot {
        name: name.to_owned(),
        created_unix_ms: unix_ms(),
        request: random::number(),
        is_scheduled: false,
    }
}

fn status(state: &ClusterState, snapshot: FileSnapshot, usage: &Usage) -> proto::FileSnapshot {
    let (volumes, is_open) =
        ([snapshot.metadata, snapshot.data], state.catalog().file_system(&snapshot.name).is_some());
    proto::FileSnapshot {
        created_unix_ms: snapshot.data.created_unix_ms,
        used_bytes: volumes.iter().map(|volume| usage.used_bytes(volume)).sum(),
        // The clones of an open one share its data.
        freed_bytes: volumes.iter().map(|volume| usage.freed_bytes(volume).filter(|_| !is_open)).sum(),
        is_open,
        is_scheduled: state.is_scheduled(snapshot.data),
        identity: snapshot.data.id.0.into(),
        name: snapshot.name,
    }
}

/// Takes a snapshot, and forces it to stable media.
pub async fn create(
    context: &Context,
    caller: &Caller,
    name: String,
) -> Result<proto::FileSnapshot, ApiError> {
    crate::quotas::admit_file_snapshot(context, caller, &name)?;
    let (taker, state) = (Taker::of(context, caller, std::slice::from_ref(&name)), context.handle.state());
    let data = state.file_system_for(&name).map(|store| &state.map().volumes[&VolumeId(store.data_volume)]);
    if is_scheduled_name(&name) && data.is_ok_and(|data| !state.schedule_of(data).is_empty()) {
        return Err(refused(StateError::SnapshotNameReserved { name }));
    }
    let state = take(context, name.clone(), None, taker).await?;
    flush(context, &state, &name).await?;
    Ok(status(&state, state.file_snapshot(&name).map_err(refused)?, &Usage::default()))
}

/// Forces a snapshot to stable media.
pub async fn flush(context: &Context, state: &ClusterState, name: &str) -> Result<(), ApiError> {
    let taken = state.file_snapshot(name).map_err(refused)?;
    let volumes = [taken.store.metadata_volume, taken.store.data_volume];
    if join_all(volumes.map(|id| fan_out::flush(context, VolumeId(id)))).await.contains(&false) {
        return Err(ApiError::SnapshotUnflushed { name: name.to_owned() });
    }
    Ok(())
}

/// Takes a snapshot, and returns a state that has it. A schedule gives its own time.
pub async fn take(
    context: &Context,
    name: String,
    scheduled_unix_ms: Option<u64>,
    taker: Taker,
) -> Result<Arc<ClusterState>, ApiError> {
    let new = NewFileSnapshot {
        is_scheduled: scheduled_unix_ms.is_some(),
        created_unix_ms: scheduled_unix_ms.unwrap_or_else(unix_ms),
        ..new(&name)
    };
    let request = new.request;
    let state = context.handle.state();
    if let Ok(store) = state.file_system_for(&name) {
        // The service would stop at once without new space for its log.
        let like = ObjectStore { name: name.clone(), ..store.clone() };
        let refusal = refuse_new_store(&Survey::of_serving(context).await, &state, &like);
        refusal.map_or(Ok(()), |refusal| Err(ApiError::Refused(refusal)))?;
    }
    context.handle.propose_and_apply(taker.command(Command::BeginFileSnapshot(new))).await?;
    let Some(state) = snapshot::wait_for_end(context, request).await else {
        return Err(ApiError::SnapshotUndecided { name });
    };
    if state.file_snapshot(&name).is_ok() { Ok(state) } else { Err(ApiError::SnapshotLate { name }) }
}

/// Lists the snapshots of one file system, or of all.
pub async fn list(
    context: &Context,
    request: proto::ListFileSnapshotsRequest,
) -> Result<proto::ListFileSnapshotsReply, ApiError> {
    let state = newest(context).await;
    let usage = if request.skips_sizes { Usage::default() } else { Usage::count(context).await };
    let mut stores = match request.file_system.as_str() {
        "" => Vec::from_iter(
            state.catalog().stores.iter().filter(|store| store.kind() == proto::StoreKind::Files),
        ),
        name => vec![state.file_system_for(name).map_err(refused)?],
    };
    stores.sort_by_key(|store| &store.name);
    let snapshots = stores.into_iter().flat_map(|store| state.file_snapshots(store));
    Ok(proto::ListFileSnapshotsReply {
        snapshots: snapshots.map(|one| status(&state, one, &usage)).collect(),
    })
}

async fn find(context: &Context, name: &str) -> Result<KnownFileSnapshot, ApiError> {
    Ok(context.current().await?.file_snapshot(name).map_err(refused)?.known())
}

pub async fn open(context: &Context, name: &str) -> Result<(), ApiError> {
    stores::propose_if_room(context, Command::OpenFileSnapshot(new(name))).await
}

pub async fn delete(
    context: &Context,
    name: &str,
    force: bool,
) -> Result<proto::DeleteSnapshotReply, ApiError> {
    let mut known = find(context, name).await?;
    if !force {
        mounts::check_unmounted(context, name).await?;
    }
    loop {
        context.handle.propose_and_apply(Command::RemoveFileSnapshot(known)).await?;
        // A rollback in between has given the store another id.
        match context.handle.state().file_snapshot(name).map(|snapshot| snapshot.known()) {
            Ok(still) if still.data_snapshot == known.data_snapshot => known = still,
            _ => return Ok(proto::DeleteSnapshotReply {}),
        }
    }
}

pub async fn roll_back(context: &Context, name: &str, force: bool) -> Result<ObjectStoreStatus, ApiError> {
    let known = find(context, name).await?;
    if !force {
        mounts::check_unmounted(context, file_system_of(name)).await?;
    }
    context.handle.propose_and_apply(Command::RollBackFileSystem(known)).await?;
    let state = context.handle.state();
    // The command has done nothing if another one has deleted the snapshot, or has rolled back to another one.
    let snapshot = state.file_snapshot(name).map_err(refused)?;
    let present = &state.map().volumes[&VolumeId(snapshot.store.data_volume)];
    let below = state.map().layers.get(&(present.lineage, present.top));
    if snapshot.store.id == known.store || below != Some(&Some(snapshot.data.top)) {
        return Err(refused(StateError::StoreRemoved { id: known.store }));
    }
    stores::wait_fenced(context, snapshot.store.id).await?;
    Ok(object_store(&state, snapshot.store))
}
