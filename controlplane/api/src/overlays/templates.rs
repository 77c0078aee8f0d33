//! Refuses a rollback that would change a backing file below other overlays.
//!
//! The records of guests name the files of their disks. `headers` knows all other overlays.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use xsan_control_core::state::ClusterState;
use xsan_protocol::error::Code;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::Volume;
use xsan_trust::Caller;

use super::headers::{Headers, Unreadable, is_raw};
use super::{check_backing_files, is_unchanged, refusal};
use crate::Context;
use crate::error::ApiError;
use crate::observe::plans::shortened;

/// Longest wait for the detaches that follow the checks.
const CLOSE_WAIT: Duration = Duration::from_secs(1);
const REMEDY: &str = "make a new disk with xsan-cli volume clone, or delete those images if they are left over; \
                      if you roll them back too, run xsan-cli snapshot rollback with --alone";
const UNREADABLE_REMEDY: &str = "try again through another node, or when that file can be opened; \
                                 if it is no such overlay, run xsan-cli snapshot rollback with --alone";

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

/// The name of a file for a refusal. A tenant must not learn the names of others.
fn shown(caller: &Caller, file: &Volume) -> String {
    if caller.rights.covers(&file.name) { &file.name } else { "another's file" }.to_owned()
}

/// The overlays on `file` that are not among `files`, in the words of a refusal.
fn other_overlays(
    (state, headers): (&ClusterState, &Headers),
    caller: &Caller,
    file: &Volume,
    files: &[&Volume],
) -> Vec<String> {
    let is_other = |one: &&Volume| files.iter().all(|own| own.id != one.id) && !is_raw(state, one.id);
    let all = headers.overlays_on(state, file).into_iter().map(|id| &state.map().volumes[&id]);
    let mut overlays = Vec::from_iter(all.filter(is_other).map(|one| shown(caller, one)));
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
        let headers = Headers::read(context, &state, &files).await;
        for (file, then) in pairs {
            check_backing_files(context, then.id, snapshots).await?;
            let overlays = other_overlays((&state, &headers), caller, file, &files);
            let (problem, remedy) = match headers.unreadable.first() {
                _ if !overlays.is_empty() => (
                    format!("{} is a backing file or data file of {}", file.name, shortened(overlays)),
                    REMEDY,
                ),
                Some(Unreadable { id, code }) => {
                    let other = shown(caller, &volumes[id]);
                    let problem = format!(
                        "{other} may be an overlay on {}, and its header cannot be read (error {})",
                        file.name,
                        code.number()
                    );
                    (problem, UNREADABLE_REMEDY)
                }
                None => continue,
            };
            if !is_unchanged(context, file, then).await {
                return Err(refusal(Code::DiskIncomplete, &then.name, &problem, remedy));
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
