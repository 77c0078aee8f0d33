//! Refuses a rollback that would change a backing file below overlays that are not rolled back too.
//!
//! The records of guests name some overlays. Only the headers of the files name the others, and a search opens each file.
//!
//! Invariant: a node makes one search or one such rollback at a time, because an open file cannot be rolled back.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, timeout};
use xsan_client::VolumeError;
use xsan_client::overlay::{any_backing_of, find_in_pools, may_be_image};
use xsan_control_core::state::ClusterState;
use xsan_protocol::error::Code;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::Volume;
use xsan_trust::Caller;

use super::{File, check_backing_files, is_unchanged, refusal};
use crate::Context;
use crate::error::ApiError;
use crate::observe::plans::shortened;

const HEADERS_AT_ONCE: usize = 32;
/// Time limit of a search. It is shorter than `ControlClient::ROLL_BACK_WAIT` and the page's timeout.
const SEARCH_MAX: Duration = Duration::from_secs(120);
/// A search ends if no header arrives for this long.
const HEADER_WAIT: Duration = Duration::from_secs(10);
/// Longest wait for the detaches that follow the checks.
const CLOSE_WAIT: Duration = Duration::from_secs(1);
const REMEDY: &str = "delete the overlays that are left over, or make a new disk with xsan-cli volume clone; \
                      if you roll all its overlays back too, run xsan-cli snapshot rollback with --alone";

/// The last search of a node. It also serves the commands that have waited for it.
#[derive(Clone, Default)]
pub struct Headers(Arc<Mutex<Option<Search>>>);

pub(crate) struct Search {
    began: Instant,
    /// Each overlay with its backing file. `None`: some headers cannot be read.
    overlays: Option<Vec<(String, String)>>,
}

async fn backing_file(context: &Context, name: String) -> Result<Option<(String, String)>, VolumeError> {
    let file = File::open(context, &name, None).await?;
    let path = any_backing_of(&file).await;
    file.disk.close().await;
    let Some(path) = path? else { return Ok(None) };
    Ok(find_in_pools(&name, &path).await.map(|base| (name, base)))
}

/// Reads the headers of all pools' files, except those of unopened files and of guests' raw disks.
///
/// A running guest's disk cannot be opened. The guest holds its backing files, so the state refuses their rollback.
async fn search(context: &Context) -> Option<Vec<(String, String)>> {
    let state = context.handle.state();
    let files = state.pool_parents().flat_map(|parent| state.pool_files(&parent.libvirt_pool));
    let is_raw = |file: &Volume| {
        let mut images = state.guests().of(file.id).flat_map(|guest| &guest.seen().images);
        images.any(|image| image.volume == file.id.0 && image.format == "raw")
    };
    let readable = files.filter(|file| {
        may_be_image(&file.name)
            && !is_raw(file)
            && !state.properties().is_unopened(file.id)
            && state.holds().exclusive(file).next().is_none()
    });
    let names = Vec::from_iter(readable.map(|file| file.name.clone()));
    let mut headers =
        stream::iter(names).map(|name| backing_file(context, name)).buffer_unordered(HEADERS_AT_ONCE);
    let mut overlays = Vec::new();
    while let Some(header) = timeout(HEADER_WAIT, headers.next()).await.ok()? {
        match header {
            Ok(found) => overlays.extend(found),
            Err(error)
                if [Code::Busy, Code::Timeout, Code::Unreachable, Code::NoQuorum].contains(&error.code()) =>
            {
                return None;
            }
            // The file is in use, gone or a standby's.
            Err(_) => {}
        }
    }
    overlays.sort();
    Some(overlays)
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
fn overlays_on(last: &Search, caller: &Caller, file: &Volume, files: &[&Volume]) -> Vec<String> {
    let Some(overlays) = &last.overlays else {
        return vec!["any file whose header cannot be read now".to_owned()];
    };
    let others = overlays
        .iter()
        .filter(|(name, base)| *base == file.name && files.iter().all(|one| one.name != *name));
    others
        .map(|(name, _)| if caller.rights.covers(name) { name } else { "another's file" }.to_owned())
        .collect()
}

/// Checks the rollback of volumes to these snapshots. The caller holds the returned lock until the rollback has ended.
pub(crate) async fn check_roll_back(
    context: &Context,
    caller: &Caller,
    snapshots: &[VolumeId],
) -> Result<Option<OwnedMutexGuard<Option<Search>>>, ApiError> {
    let (arrived, state) = (Instant::now(), context.handle.state());
    let volumes = &state.map().volumes;
    let pairs = Vec::from_iter(snapshots.iter().filter_map(|id| {
        let then = volumes.get(id)?;
        Some((volumes.get(&then.snapshot_of?)?, then))
    }));
    let files = Vec::from_iter(pairs.iter().map(|(file, _)| *file));
    // A volume outside the pools is a backing file only after an external snapshot of libvirt.
    if !files.iter().any(|file| file.name.contains('/') || is_below_a_guest(&state, file.id, &files)) {
        return Ok(None);
    }
    let mut last = Arc::clone(&context.headers.0).lock_owned().await;
    let before = context.handle.state();
    let verdict = async {
        for (file, then) in pairs {
            check_backing_files(context, then.id, snapshots).await?;
            let mut users = Vec::new();
            if is_below_a_guest(&state, file.id, &files) {
                users.push("a guest's disk".to_owned());
            } else if file.name.contains('/') {
                let found = match last.take().filter(|last| last.began >= arrived) {
                    Some(shared) => shared,
                    None => Search {
                        began: Instant::now(),
                        overlays: timeout(SEARCH_MAX, search(context)).await.ok().flatten(),
                    },
                };
                users = overlays_on(last.insert(found), caller, file, &files);
            }
            if !users.is_empty() && !is_unchanged(context, file, then).await {
                let problem = format!("{} is the backing file of {}", file.name, shortened(users));
                return Err(refusal(Code::DiskIncomplete, &then.name, &problem, REMEDY));
            }
        }
        Ok(())
    }
    .await;
    await_closes(context, &before).await;
    verdict.map(|()| Some(last))
}

/// Waits until the state shows no attachment of this node that is newer than `before`.
///
/// The checks open files and snapshots. Their attachments would make the rollback fail, or a deletion right after a refusal.
async fn await_closes(context: &Context, before: &ClusterState) {
    let node = context.handle.node();
    let is_open = |volume: &Volume| volume.attached_nodes.contains(&node);
    let is_closed = |now: &Arc<ClusterState>| {
        let mut open = now.map().volumes.values().filter(|volume| is_open(volume));
        open.all(|volume| before.map().volumes.get(&volume.id).is_some_and(is_open))
    };
    let _ = timeout(CLOSE_WAIT, context.handle.watch_state().wait_for(is_closed)).await;
}
