//! Keeps the records of backing files: takes the reports of pools, and reads the headers that are marked as unread.
//!
//! `xsan_control_core::state::headers` has the rules.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::timeout;
use xsan_client::overlay::{find_in_pools, last_two_names, path_in, read_backing};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, SetBackingFile};
use xsan_protocol::error::Code;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::Volume;
use xsan_protocol::proto;

use super::File;
use crate::Context;
use crate::error::ApiError;

/// Longest wait for the symbolic links of a backing file's path.
const PATH_WAIT: Duration = Duration::from_secs(3);
/// The read of a file without its replicas gets no answer.
const HEADER_WAIT: Duration = Duration::from_secs(8);
const HEADERS_AT_ONCE: usize = 32;

/// Whether a guest uses `file` as a raw disk. That guest can write any header, and the header then means nothing.
pub(super) fn is_raw(state: &ClusterState, file: VolumeId) -> bool {
    let mut images = state.guests().of(file).flat_map(|guest| &guest.seen().images);
    images.any(|image| image.volume == file.0 && image.format == "raw")
}

/// The file of a pool that `path` means in the header of the file `name`. Empty: none.
async fn backing_file(name: &str, path: &str) -> String {
    let path = path_in(path);
    if path.is_empty() {
        return path;
    }
    // A mount that hangs must not stop the writes of the overlay. A record too many only refuses a rollback.
    let found = timeout(PATH_WAIT, find_in_pools(name, &path)).await;
    found.unwrap_or_else(|_| last_two_names(path.as_ref())).unwrap_or_default()
}

/// Records a header that a pool has written.
pub(crate) async fn note_backing_file(
    context: &Context,
    proto::NoteBackingFileRequest { name, path }: proto::NoteBackingFileRequest,
) -> Result<proto::NoteBackingFileReply, ApiError> {
    let volume = context.known_volume(&name).await?;
    let is_raw = is_raw(&context.handle.state(), volume);
    let file = if is_raw { String::new() } else { backing_file(&name, &path).await };
    let state = context.handle.state();
    if state.properties().backing_file(volume) != file || state.properties().unread_since(volume) != 0 {
        let set = SetBackingFile { volume: volume.0, file, unread_since: 0 };
        context.handle.propose_and_apply(Command::SetBackingFile(set)).await?;
    }
    Ok(proto::NoteBackingFileReply {})
}

/// A file whose header may name any backing file.
pub(super) struct Unreadable {
    pub id: VolumeId,
    pub code: Code,
}

/// The present headers of the files that were marked as unread.
#[derive(Default)]
pub(super) struct Headers {
    backing_files: BTreeMap<VolumeId, String>,
    pub unreadable: Vec<Unreadable>,
}

impl Headers {
    /// Reads the marked headers, except those of `skipped`. The next check need not read a closed file again.
    pub async fn read(context: &Context, state: &ClusterState, skipped: &[&Volume]) -> Self {
        let is_wanted = |file: &&Volume| {
            // The record of a running guest names its files. A task or a mirror has not completed its file yet.
            let runs = !state.holds().of(file.id).is_empty() && state.guests().of(file.id).next().is_some();
            skipped.iter().all(|one| one.id != file.id)
                && !runs
                && !is_raw(state, file.id)
                && state.check_may_open(file, &file.owner).is_ok()
        };
        let ids = Vec::from_iter(state.unread_files().filter(is_wanted).map(|file| file.id));
        let read = |id| async move { (id, read_header(context, state, &state.map().volumes[&id]).await) };
        let mut reads = stream::iter(ids).map(read).buffer_unordered(HEADERS_AT_ONCE);
        let mut headers = Self::default();
        while let Some((id, read)) = reads.next().await {
            match read {
                Ok(file) => drop(headers.backing_files.insert(id, file)),
                Err(code) => headers.unreadable.push(Unreadable { id, code }),
            }
        }
        headers
    }

    /// The files whose headers name `file`.
    pub fn overlays_on<'a>(
        &'a self,
        state: &'a ClusterState,
        file: &'a Volume,
    ) -> impl Iterator<Item = &'a Volume> {
        let recorded = state.overlays_on(file).filter(|one| !self.backing_files.contains_key(&one.id));
        let read = self.backing_files.iter().filter(|(_, name)| **name == file.name);
        recorded.chain(read.map(|(id, _)| &state.map().volumes[id]))
    }
}

/// Returns the backing file of a marked file, and records it if no client had the file open in `state`.
async fn read_header(context: &Context, state: &ClusterState, file: &Volume) -> Result<String, Code> {
    // An open would end the reservation of a takeover.
    if state.properties().is_reserved(file.id) {
        return Err(Code::VolumeAttached);
    }
    let export =
        if file.owner.is_empty() { file.name.clone() } else { format!("{}~{}", file.name, file.owner) };
    let read = async {
        let open = File::open(context, &export, None).await?;
        let path = read_backing(&open).await;
        open.disk.close().await;
        path
    };
    let path = timeout(HEADER_WAIT, read).await.map_err(|_| Code::Timeout)?.map_err(|error| error.code())?;
    let found = backing_file(&file.name, &path).await;
    if file.attached_nodes.is_empty() && file.exports().is_empty() && !context.handle.is_trial() {
        let unread_since = state.properties().unread_since(file.id);
        let set = SetBackingFile { volume: file.id.0, file: found.clone(), unread_since };
        if let Err(error) = context.handle.propose_and_apply(Command::SetBackingFile(set)).await {
            tracing::debug!("the header of {} stays marked as unread: {error}", file.name);
        }
    }
    Ok(found)
}
