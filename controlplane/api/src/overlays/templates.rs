//! Records the backing files of overlays, and refuses a rollback that would change one below other overlays.
//!
//! The records of guests name the files of their disks. For all other overlays, the writer of a header reports it:
//! a pool, `OpenVolume`, an import, or the worker of a mirror. A rename or a clone into a pool reads it.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use xsan_client::overlay::{find_in_pools, last_two_names, may_be_image, path_in, read_backing};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, SetBackingFile};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::{Access, Volume};
use xsan_protocol::proto;
use xsan_trust::Caller;

use super::{File, check_backing_files, is_unchanged, refusal};
use crate::Context;
use crate::error::ApiError;
use crate::observe::plans::shortened;

/// Longest wait for the detaches that follow the checks.
const CLOSE_WAIT: Duration = Duration::from_secs(1);
/// Longest wait for the symbolic links of a backing file's path.
const PATH_WAIT: Duration = Duration::from_secs(3);
/// A volume without its replicas can still be renamed and cloned.
const HEADER_WAIT: Duration = Duration::from_secs(5);
const REMEDY: &str = "delete the overlays that are left over, or make a new disk with xsan-cli volume clone; \
                      if you roll all its overlays back too, run xsan-cli snapshot rollback with --alone";

/// Whether a guest uses `file` as a raw disk. That guest can write any header, and the header then means nothing.
fn is_raw(state: &ClusterState, file: VolumeId) -> bool {
    let mut images = state.guests().of(file).flat_map(|guest| &guest.seen().images);
    images.any(|image| image.volume == file.0 && image.format == "raw")
}

/// Commits only a change, because each refresh of a pool reports all its overlays.
pub(crate) async fn note_backing_file(
    context: &Context,
    proto::NoteBackingFileRequest { name, path }: proto::NoteBackingFileRequest,
) -> Result<proto::NoteBackingFileReply, ApiError> {
    let (volume, path) = (context.known_volume(&name).await?, path_in(&path));
    let file = match path.is_empty() || is_raw(&context.handle.state(), volume) {
        true => String::new(),
        // A mount that hangs must not stop the reads of the overlay. A record too many only refuses a rollback.
        false => (timeout(PATH_WAIT, find_in_pools(&name, &path)).await)
            .unwrap_or_else(|_| last_two_names(path.as_ref()))
            .unwrap_or_default(),
    };
    if context.handle.state().properties().backing_file(volume) != file {
        let set = SetBackingFile { volume: volume.0, file };
        context.handle.propose_and_apply(Command::SetBackingFile(set)).await?;
    }
    Ok(proto::NoteBackingFileReply {})
}

/// Carries out a rename or a clone that gives the content of `source` the name `new`.
///
/// Outside a pool, a header has no record. In another pool, a relative name means another file.
pub(crate) async fn with_record(
    context: &Context,
    (source, new): (VolumeId, &str),
    change: impl Future<Output = Result<proto::Volume, ApiError>>,
) -> Result<proto::Volume, ApiError> {
    let state = context.handle.state();
    let pool =
        |name: &str| name.split_once('/').filter(|_| may_be_image(name)).map(|(pool, _)| pool.to_owned());
    let is_unrecorded = |one: &&Volume| {
        let volume = one.name.split('@').next().unwrap_or_default();
        pool(new).is_some_and(|new| Some(new) != pool(volume))
            && state.feature_level() >= FeatureLevel::SAFE_DEFAULTS
            && !context.handle.is_trial()
            && !state.properties().is_unopened(source)
            // An open would replace its owner.
            && (one.snapshot_of.is_some() || one.access != Access::Exclusive)
    };
    let Some(source) = state.map().volumes.get(&source).filter(is_unrecorded) else { return change.await };
    let read = async {
        let file = File::open(context, &source.name, None).await?;
        let path = read_backing(&file).await;
        file.disk.close().await;
        path
    };
    let path = timeout(HEADER_WAIT, read).await;
    await_closes(context, &state).await;
    let volume = change.await?;
    match path {
        Ok(Ok(path)) => drop(
            note_backing_file(context, proto::NoteBackingFileRequest { name: new.to_owned(), path }).await?,
        ),
        _ => tracing::warn!(
            "the header of {new} cannot be read; if it is an overlay, run virsh pool-refresh later"
        ),
    }
    Ok(volume)
}

/// Whether a guest has `file` below a disk whose top is not among `files`.
fn is_below_a_guest(state: &ClusterState, file: VolumeId, files: &[&Volume]) -> bool {
    state.guests().of(file).any(|guest| {
        let images = &guest.seen().images;
        let tops =
            images.iter().filter(|top| !top.is_backing && files.iter().any(|one| one.id.0 == top.volume));
        let mut below = images.iter().filter(|image| image.is_backing && image.volume == file.0);
        below.any(|image| !tops.clone().any(|top| top.target == image.target))
    })
}

/// The overlays on `file` that are not among `files`, in the words of a refusal.
fn other_overlays(state: &ClusterState, caller: &Caller, file: &Volume, files: &[&Volume]) -> Vec<String> {
    let is_other = |one: &&Volume| files.iter().all(|own| own.id != one.id) && !is_raw(state, one.id);
    let names = state.overlays_on(file).filter(is_other).map(|one| one.name.as_str());
    let mut overlays = Vec::from_iter(
        names.map(|name| if caller.rights.covers(name) { name } else { "another's file" }.to_owned()),
    );
    if overlays.is_empty() && is_below_a_guest(state, file.id, files) {
        overlays.push("a guest's disk".to_owned());
    }
    overlays
}

/// Checks the rollback of volumes to these snapshots.
pub(crate) async fn check_roll_back(
    context: &Context,
    caller: &Caller,
    snapshots: &[VolumeId],
) -> Result<(), ApiError> {
    let state = context.handle.state();
    let volumes = &state.map().volumes;
    let pairs = Vec::from_iter(snapshots.iter().filter_map(|id| {
        let then = volumes.get(id)?;
        Some((volumes.get(&then.snapshot_of?)?, then))
    }));
    let files = Vec::from_iter(pairs.iter().map(|(file, _)| *file));
    // A volume outside the pools is a backing file only after an external snapshot of libvirt.
    if !files.iter().any(|file| file.name.contains('/') || is_below_a_guest(&state, file.id, &files)) {
        return Ok(());
    }
    let verdict = async {
        for (file, then) in pairs {
            check_backing_files(context, then.id, snapshots).await?;
            let overlays = other_overlays(&state, caller, file, &files);
            if !overlays.is_empty() && !is_unchanged(context, file, then).await {
                let problem = format!("{} is the backing file of {}", file.name, shortened(overlays));
                return Err(refusal(Code::DiskIncomplete, &then.name, &problem, REMEDY));
            }
        }
        Ok(())
    }
    .await;
    await_closes(context, &state).await;
    verdict
}

/// Waits until this node has no attachment that it lacked in `before`.
///
/// The checks open files and snapshots. Their attachments would make the rollback fail, or a deletion right after a refusal.
async fn await_closes(context: &Context, before: &ClusterState) {
    let node = context.handle.node();
    let is_open = |volume: Option<&Volume>| volume.is_some_and(|one| one.attached_nodes.contains(&node));
    let is_closed = |now: &Arc<ClusterState>| {
        let mut changes = now.map().volumes.changes_since(&before.map().volumes);
        changes.all(|(old, new)| is_open(old) || !is_open(new))
    };
    let _ = timeout(CLOSE_WAIT, context.handle.watch_state().wait_for(is_closed)).await;
}
