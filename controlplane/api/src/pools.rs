//! Answers requests about libvirt pools (see `state::pools`).
//!
//! Programs wait for these answers during simple file operations. So they come from this node's state,
//! and from a recent count of the space.

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, ServePool};
use xsan_control_core::state::uses::Intent;
use xsan_control_guests::libvirt;
use xsan_control_guests::messages::Request;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::Volume;
use xsan_protocol::proto;

use super::Context;
use super::error::ApiError;
use crate::dispatch::handlers;
use crate::observe::usage::Usage;

handlers! {
    ServePool => |node, r| serve(node, r).await;
    ListPool => |node, r| list(node, r).await;
    DefinePool => |node, r| define(node, r).await;
    SetOvercommit => |node, r| set_overcommit(node, r).await;
    SetFileOwner => |node, r| set_owner(node, r).await;
    ResizeFile => |node, r| resize_file(node, r).await;
    UseFile => |node, r| use_file(node, r).await;
    NoteHeader => |node, r| crate::overlays::note_header(node, r).await;
}

pub async fn serve(context: &Context, request: proto::ServePoolRequest) -> Result<proto::Volume, ApiError> {
    let volume = context.volume_id(&request.volume).await?;
    context.propose_volume(Command::ServePool(ServePool { volume: volume.0, pool: request.pool })).await
}

/// Changes the pool at the libvirtd of this host.
pub async fn define(
    context: &Context,
    request: proto::DefinePoolRequest,
) -> Result<proto::DefinePoolReply, ApiError> {
    let proto::DefinePoolRequest { pool, directory } = request;
    let real = context.handle.for_real().await;
    let result = match directory.as_str() {
        "" => libvirt::change(real, Request::RemovePool { name: pool.clone() }).await.map(|()| false),
        directory => context.guests.define_pool(real, &pool, directory.as_ref()).await,
    };
    let object = format!("libvirt pool {pool}");
    let is_unchanged = result.map_err(|error| ApiError::Libvirt { object, message: error.to_string() })?;
    Ok(proto::DefinePoolReply { is_unchanged })
}

pub async fn list(
    context: &Context,
    request: proto::ListPoolRequest,
) -> Result<proto::ListPoolReply, ApiError> {
    let usage = if request.pool.is_empty() || request.skips_space {
        Default::default()
    } else {
        Usage::recent(context).await
    };
    let state = context.handle.state();
    let (parents, mut files): (Vec<&Volume>, Vec<&Volume>) =
        match (request.pool.as_str(), request.file.as_str()) {
            ("", _) => (state.pool_parents().collect(), Vec::new()),
            (pool, "") => (state.pool_parent(pool).into_iter().collect(), state.pool_files(pool).collect()),
            (pool, file) => {
                let file = state.map().volume_named(&format!("{pool}/{file}"));
                let file = file.filter(|volume| volume.snapshot_of.is_none());
                (state.pool_parent(pool).into_iter().collect(), file.into_iter().collect())
            }
        };
    let is_diverged = |file: &Volume| {
        state.mirrors().of(file.id).is_some_and(|one| one.role() == proto::MirrorRole::Diverged)
    };
    // libvirt reads the header of each file, and one that refuses that would stop the whole pool.
    files.retain(|file| {
        !file.attached_nodes.is_empty() && is_diverged(file) || state.admit(file, Intent::Open).is_ok()
    });
    let sizes = files.iter().map(|file| file.size_bytes).filter(|_| request.file.is_empty());
    let owner = |volume: &&Volume| Some((volume.id.0, state.properties().file_owner(volume.id)?));
    let parent = parents.first().filter(|_| !request.pool.is_empty());
    Ok(proto::ListPoolReply {
        used_bytes: sizes.fold(0, u64::saturating_add),
        owners: parents.iter().chain(&files).filter_map(owner).collect(),
        allocated_bytes: files.iter().filter_map(|file| Some((file.id.0, usage.used_bytes(file)?))).collect(),
        ahead: files
            .iter()
            .filter_map(|file| Some((file.id.0, state.properties().ahead(file.id)?)))
            .collect(),
        overcommit_percent: parent.and_then(|parent| state.properties().overcommit_percent(parent.id)),
        parents: parents.into_iter().map(Into::into).collect(),
        files: files.into_iter().map(Into::into).collect(),
    })
}

pub async fn set_overcommit(
    context: &Context,
    request: proto::SetOvercommitRequest,
) -> Result<proto::SetOvercommitReply, ApiError> {
    context.propose(Command::SetOvercommit(request)).await.map(|_| proto::SetOvercommitReply {})
}

pub async fn set_owner(
    context: &Context,
    request: proto::SetFileOwnerRequest,
) -> Result<proto::SetFileOwnerReply, ApiError> {
    context.handle.propose_and_apply(Command::SetFileOwner(request)).await?;
    Ok(proto::SetFileOwnerReply {})
}

pub async fn resize_file(
    context: &Context,
    request: proto::ResizeFileRequest,
) -> Result<proto::Volume, ApiError> {
    let id = VolumeId(request.volume);
    let waits = |state: &ClusterState| {
        let file = state.map().volumes.get(&id);
        file.is_some_and(|file| request.size_bytes > file.size_bytes && state.file_waits_for_truncation(file))
    };
    if waits(&context.handle.state()) {
        super::volumes::truncate(context, id).await?;
        if waits(&context.handle.state()) {
            return Err(ApiError::FileTruncating { id });
        }
    }
    super::volume_in(context.handle.propose_and_apply(Command::ResizeFile(request)).await?)
}

pub async fn use_file(
    context: &Context,
    request: proto::UseFileRequest,
) -> Result<proto::UseFileReply, ApiError> {
    let (real, id) = (context.handle.for_real().await, VolumeId(request.volume));
    if let Some(uuid) =
        context.guests.tpm_of(id, request.pid).filter(|_| request.r#use() == proto::FileUse::Write)
    {
        // The guest may just have arrived on another host.
        let state = context.handle.state();
        if state.guests().get(&uuid).is_some_and(|guest| state.runs_of(guest).len() > 1) {
            context.catch_up().await?;
        }
        context.guests.admit_tpm(real, id, &uuid, request.pid).await?;
        return Ok(proto::UseFileReply::default());
    }
    let run = context.guests.use_file(real, id, request.pid, request.r#use()).await?;
    Ok(proto::UseFileReply { run })
}
