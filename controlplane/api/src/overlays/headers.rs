//! Keeps the records of the files that images need: takes the reports of pools, and reads the headers that are marked as unread.
//!
//! `xsan_control_core::state::headers` has the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use xsan_client::overlay::{
    MORE_PATHS, head_of, last_two_names, paths_in_header, paths_to_record, pool_file,
};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, SetNeededFiles};
use xsan_protocol::error::Code;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::Volume;
use xsan_protocol::proto;

use super::File;
use crate::Context;
use crate::error::ApiError;

/// Longest wait for the symbolic links in the paths of a header.
const PATH_WAIT: Duration = Duration::from_secs(3);
/// The read of a file without its replicas gets no answer.
const HEADER_WAIT: Duration = Duration::from_secs(8);
const HEADERS_AT_ONCE: usize = 32;

/// Whether a guest uses `file` as a raw disk. That guest can write any header, and the header then means nothing.
pub(super) fn is_raw(state: &ClusterState, file: VolumeId) -> bool {
    let mut images = state.guests().of(file).flat_map(|guest| &guest.seen().images);
    images.any(|image| image.volume == file.0 && image.format == "raw")
}

/// The record of the file `name`, whose header has these paths.
///
/// A path outside the pools stays in the record, because a symbolic link may lead from there to another file later.
async fn needed_files(name: &str, mut paths: BTreeSet<String>) -> Vec<String> {
    let more = paths.take(MORE_PATHS);
    let resolve = {
        let (name, paths) = (name.to_owned(), paths.clone());
        move || BTreeSet::from_iter(paths.into_iter().flat_map(|path| meanings(&name, path)))
    };
    // A mount that hangs must not stop the writes of the overlay. A record too many only refuses a rollback.
    let unresolved = || {
        let names = paths.iter().filter_map(|path| last_two_names(&Path::new(name).with_file_name(path)));
        names.chain(paths.iter().filter(|path| path.starts_with('/')).cloned()).collect()
    };
    let resolved = timeout(PATH_WAIT, spawn_blocking(resolve)).await.ok().and_then(Result::ok);
    more.into_iter().chain(resolved.unwrap_or_else(unresolved)).collect()
}

/// The file of a pool that `path` means now, and the path itself unless it leads there directly. It blocks.
fn meanings(name: &str, path: String) -> impl Iterator<Item = String> + use<> {
    let (file, spelled) = (pool_file(name, &path), Path::new(&path));
    let is_direct = spelled.is_relative()
        || file == last_two_names(spelled) && spelled.canonicalize().is_ok_and(|real| real == spelled);
    file.into_iter().chain((!is_direct).then_some(path))
}

/// Records a header that a pool has written.
pub(crate) async fn note_header(
    context: &Context,
    proto::NoteHeaderRequest { name, header }: proto::NoteHeaderRequest,
) -> Result<proto::NoteHeaderReply, ApiError> {
    let volume = context.known_volume(&name).await?;
    let is_raw = is_raw(&context.handle.state(), volume);
    let files = if is_raw { Vec::new() } else { needed_files(&name, paths_to_record(&header)).await };
    let state = context.handle.state();
    if state.properties().needed_files(volume) != files || state.properties().unread_since(volume) != 0 {
        let set = SetNeededFiles { volume: volume.0, files, unread_since: 0 };
        context.handle.propose_and_apply(Command::SetNeededFiles(set)).await?;
    }
    Ok(proto::NoteHeaderReply {})
}

/// A file whose header may name any backing file.
pub(super) struct Unreadable {
    pub id: VolumeId,
    pub code: Code,
}

/// The present headers of the files whose records are incomplete or marked as unread, and the present meanings of the recorded paths.
#[derive(Default)]
pub(super) struct Headers {
    needed_files: BTreeMap<VolumeId, Vec<String>>,
    /// The files of pools that recorded paths lead to on this host, each with such a path.
    linked: Vec<(String, String)>,
    pub unreadable: Vec<Unreadable>,
}

impl Headers {
    /// Reads those headers, except the ones of `skipped`. The next check need not read a short header of a closed file again.
    pub async fn read(context: &Context, state: &ClusterState, skipped: &[&Volume]) -> Self {
        let is_wanted = |file: &&Volume| {
            // The record of a running guest names its files. A task or a mirror has not completed its file yet.
            let runs = !state.holds().of(file.id).is_empty() && state.guests().of(file.id).next().is_some();
            skipped.iter().all(|one| one.id != file.id)
                && !runs
                && !is_raw(state, file.id)
                && state.check_may_open(file, &file.owner).is_ok()
        };
        let files = state.unread_files().chain(state.overlays_on(MORE_PATHS));
        let ids = BTreeSet::from_iter(files.filter(is_wanted).map(|file| file.id));
        let read = |id| async move { (id, read_header(context, state, &state.map().volumes[&id]).await) };
        let mut reads = stream::iter(ids).map(read).buffer_unordered(HEADERS_AT_ONCE);
        let mut headers = Self::default();
        while let Some((id, read)) = reads.next().await {
            match read {
                Ok(files) => drop(headers.needed_files.insert(id, files)),
                Err(code) => headers.unreadable.push(Unreadable { id, code }),
            }
        }
        // The paths are absolute, so the name of their image does not matter.
        let follow = |path: String| async move {
            let files = needed_files("pool/file", [path.clone()].into()).await;
            stream::iter(files.into_iter().map(move |file| (file, path.clone())))
        };
        let paths = Vec::from_iter(state.needed_paths().into_iter().map(str::to_owned));
        headers.linked =
            stream::iter(paths).map(follow).buffer_unordered(HEADERS_AT_ONCE).flatten().collect().await;
        headers
    }

    /// The files whose headers name `file`.
    pub fn overlays_on(&self, state: &ClusterState, file: &Volume) -> BTreeSet<VolumeId> {
        let paths = self.linked.iter().filter(|(name, _)| *name == file.name).map(|(_, path)| path);
        let recorded = paths.chain([&file.name]).flat_map(|name| state.overlays_on(name)).map(|one| one.id);
        let read = self.needed_files.iter().filter(|(_, names)| names.contains(&file.name));
        recorded.filter(|id| !self.needed_files.contains_key(id)).chain(read.map(|(id, _)| *id)).collect()
    }
}

/// Returns the needed files of a file. Ends its mark if no client had the file open in `state`.
async fn read_header(context: &Context, state: &ClusterState, file: &Volume) -> Result<Vec<String>, Code> {
    // An open would end the reservation of a takeover.
    if state.properties().is_reserved(file.id) {
        return Err(Code::VolumeAttached);
    }
    let export =
        if file.owner.is_empty() { file.name.clone() } else { format!("{}~{}", file.name, file.owner) };
    let read = async {
        let open = File::open(context, &export, None).await?;
        let header = head_of(&open).await;
        open.disk.close().await;
        header
    };
    let header =
        timeout(HEADER_WAIT, read).await.map_err(|_| Code::Timeout)?.map_err(|error| error.code())?;
    let unread_since = state.properties().unread_since(file.id);
    let is_closed = file.attached_nodes.is_empty() && file.exports().is_empty();
    if unread_since != 0 && is_closed && !context.handle.is_trial() {
        let files = needed_files(&file.name, paths_to_record(&header)).await;
        let set = SetNeededFiles { volume: file.id.0, files, unread_since };
        if let Err(error) = context.handle.propose_and_apply(Command::SetNeededFiles(set)).await {
            tracing::debug!("the header of {} stays marked as unread: {error}", file.name);
        }
    }
    Ok(needed_files(&file.name, paths_in_header(&header)).await)
}
