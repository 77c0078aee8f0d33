//! Refuses a clone or a rollback of a pool's overlay that would build on later data of its backing files.
//! It also refuses the rollback of a backing file, which would change the disks of its overlays.
//!
//! It reads the header in the snapshot through this node's socket. The snapshots of one request have the same time.
//!
//! Invariant: a guest can write any header to a raw disk. So a header causes only a refusal, and changes no other file.

use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::timeout;
use xsan_client::overlay::{Need, find_in_pools, may_be_image, need_of};
use xsan_client::{ChangedExtents, Disk, DiskError, Extent, Readable, VolumeError};
use xsan_control_core::state::error::Refusal;
use xsan_protocol::error::Code;
use xsan_protocol::health::with_remedy;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::Volume;
use xsan_trust::Caller;

use super::Context;
use super::error::ApiError;
use super::observe::plans::shortened;

const ALONE: &str = "if you know that its other files are unchanged, give xsan-cli the option --alone";
const HEADERS_AT_ONCE: usize = 32;
/// Shorter than the deadline of a client.
const SEARCH_MAX: Duration = Duration::from_secs(10);

#[derive(Clone)]
struct File {
    name: String,
    disk: Disk,
}

impl File {
    async fn open(context: &Context, name: &str, since: Option<&str>) -> Result<Self, VolumeError> {
        let disk = Disk::open_here_since(&context.directories.data().join("nbd.sock"), name, since).await;
        Ok(Self { name: name.to_owned(), disk: named(name, disk)? })
    }
}

fn named<T>(volume: &str, result: Result<T, DiskError>) -> Result<T, VolumeError> {
    result.map_err(|source| VolumeError::Disk { volume: volume.to_owned(), source })
}

impl Readable for File {
    fn size_bytes(&self) -> u64 {
        self.disk.size_bytes
    }

    async fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>, VolumeError> {
        named(&self.name, self.disk.read(offset, length as u32).await)
    }

    async fn extents(&self, offset: u64, length: u32) -> Result<Vec<Extent>, VolumeError> {
        named(&self.name, self.disk.extents(offset, length).await)
    }

    async fn outline(&self, offset: u64) -> Result<Vec<Extent>, VolumeError> {
        named(&self.name, self.disk.outline(offset).await)
    }
}

fn refusal(code: Code, snapshot: &str, problem: &str, remedy: &str) -> ApiError {
    let object = format!("snapshot {snapshot}");
    let message = with_remedy(&format!("{object}: {problem}"), remedy);
    ApiError::Refused(Refusal { code, object, message })
}

async fn need(context: &Context, snapshot: &str) -> Result<Option<Need>, ApiError> {
    if !may_be_image(snapshot.split_once('@').map_or(snapshot, |(volume, _)| volume)) {
        return Ok(None);
    }
    let read = async {
        let file = File::open(context, snapshot, None).await?;
        let need = need_of(&file).await;
        file.disk.close().await;
        need
    };
    read.await.map_err(|error| {
        let problem = format!("it may be an overlay, and its header cannot be read: {error}");
        refusal(error.code(), snapshot, &problem, &format!("try again; {ALONE}"))
    })
}

/// Whether a volume has the content of its snapshot. One that a guest writes cannot be opened.
async fn is_unchanged(context: &Context, volume: &str, snapshot: &str) -> bool {
    let Ok(file) = File::open(context, volume, Some(snapshot)).await else { return false };
    let first = ChangedExtents::new(&file, 0..file.size_bytes()).next().await;
    file.disk.close().await;
    matches!(first, Ok(None))
}

/// Refuses the snapshot of an overlay alone, for the page. A file that a guest writes shows no header, but its record does.
pub async fn check_snapshot(context: &Context, name: &str) -> Result<(), ApiError> {
    let state = context.handle.state();
    let Some(volume) = name.split_once('@').and_then(|(volume, _)| state.map().volume_named(volume)) else {
        return Ok(());
    };
    let has_backing = state.guests().of(volume.id).any(|guest| {
        let images = &guest.seen().images;
        let mut tops = images.iter().filter(|image| image.volume == volume.id.0 && !image.is_backing);
        tops.any(|top| images.iter().any(|image| image.is_backing && image.target == top.target))
    });
    if has_backing || need(context, &volume.name).await.is_ok_and(|need| need.is_some()) {
        let remedy = "run xsan-cli snapshot create, which takes all files of the disk";
        return Err(refusal(Code::DiskIncomplete, name, "its volume is an overlay", remedy));
    }
    Ok(())
}

pub(crate) async fn check_clone(context: &Context, snapshot: VolumeId) -> Result<(), ApiError> {
    let state = context.handle.state();
    let Some(snapshot) = state.map().volumes.get(&snapshot) else { return Ok(()) };
    let Some(need) = need(context, &snapshot.name).await? else { return Ok(()) };
    let problem = format!("it is an overlay, and a clone of this file would share {}", need.describe());
    let remedy = "run xsan-cli volume clone, which clones all files of the disk";
    Err(refusal(Code::DiskIncomplete, &snapshot.name, &problem, remedy))
}

/// The files whose headers name `base`. The records of guests speak for their files, and an unopened file has no header.
async fn overlays_on(context: &Context, base: &Volume) -> Result<Vec<String>, ApiError> {
    let state = context.handle.state();
    let files = state.pool_parents().flat_map(|parent| state.pool_files(&parent.libvirt_pool));
    let unknown = files.filter(|file| {
        file.id != base.id
            && may_be_image(&file.name)
            && !state.properties().is_unopened(file.id)
            && state.guests().of(file.id).next().is_none()
    });
    let names = Vec::from_iter(unknown.map(|file| file.name.clone()));
    let mut headers =
        stream::iter(names).map(|name| backing_file(context, name)).buffer_unordered(HEADERS_AT_ONCE);
    let mut overlays = Vec::new();
    while let Some((name, backing)) = headers.next().await {
        match backing {
            Ok(backing) => overlays.extend(backing.filter(|file| *file == base.name).map(|_| name)),
            Err(error) if [Code::Timeout, Code::Unreachable, Code::NoQuorum].contains(&error.code()) => {
                return Err(error);
            }
            // The file is in use, gone or a standby's. Its user would also have its backing file open.
            Err(_) => {}
        }
    }
    overlays.sort();
    Ok(overlays)
}

async fn backing_file(context: &Context, name: String) -> (String, Result<Option<String>, ApiError>) {
    let file = match need(context, &name).await {
        Ok(Some(Need::Backing(path))) => Ok(find_in_pools(&name, &path).await),
        other => other.map(|_| None),
    };
    (name, file)
}

/// Refuses to change a file below its overlays. A guest that writes to a file has no use for it as a template.
pub(crate) async fn check_no_overlays(
    context: &Context,
    caller: &Caller,
    snapshot: VolumeId,
) -> Result<(), ApiError> {
    let state = context.handle.state();
    let Some(then) = state.map().volumes.get(&snapshot).filter(|one| one.name.contains('/')) else {
        return Ok(());
    };
    let Some(file) = then.snapshot_of.map(|id| &state.map().volumes[&id]) else { return Ok(()) };
    let mut images = state.guests().of(file.id).flat_map(|guest| &guest.seen().images);
    if images.any(|image| image.volume == file.id.0 && !image.is_backing && !image.is_read_only) {
        return Ok(());
    }
    let problem = match timeout(SEARCH_MAX, overlays_on(context, file)).await {
        Ok(Ok(overlays)) if overlays.is_empty() => return Ok(()),
        _ if file.size_bytes == then.size_bytes && is_unchanged(context, &file.name, &then.name).await => {
            return Ok(());
        }
        Ok(Ok(overlays)) => {
            let shown = overlays
                .into_iter()
                .map(|name| if caller.rights.covers(&name) { name } else { "another's file".to_owned() });
            format!("{} is the backing file of {}", file.name, shortened(shown.collect()))
        }
        _ => format!(
            "some headers cannot be read now, so {} may be the backing file of another one",
            file.name
        ),
    };
    let remedy = "make a new disk with xsan-cli volume clone; if you roll all its overlays back too, or it has none, give --alone";
    Err(refusal(Code::DiskIncomplete, &then.name, &problem, remedy))
}

/// A backing file is never rolled back along, because other overlays may build on its present content.
pub(crate) async fn check_roll_back(context: &Context, snapshot: VolumeId) -> Result<(), ApiError> {
    let state = context.handle.state();
    let Some(top) = state.map().volumes.get(&snapshot) else { return Ok(()) };
    let refuse =
        |problem: String, remedy: &str| Err(refusal(Code::DiskIncomplete, &top.name, &problem, remedy));
    let mut chain = vec![top];
    while let Some(need) = need(context, &chain[chain.len() - 1].name).await? {
        let above = &chain[chain.len() - 1].name;
        let file = if let Need::Backing(path) = &need { find_in_pools(above, path).await } else { None };
        let Some(base) = file.and_then(|file| state.map().volume_named(&file)) else {
            return refuse(format!("no file of a pool is known as {}", need.describe()), ALONE);
        };
        // An earlier snapshot counts too, because the file must not have changed since.
        let earlier = state.snapshots_of(base.id).filter(|one| one.created_unix_ms <= top.created_unix_ms);
        let Some(then) = earlier.max_by_key(|one| one.created_unix_ms) else {
            return refuse(
                format!("its backing file {} has no snapshot of the same moment", base.name),
                ALONE,
            );
        };
        if chain.iter().any(|one| one.id == then.id) {
            return refuse(format!("its backing files form a loop at {}", base.name), ALONE);
        } else if base.size_bytes != then.size_bytes || !is_unchanged(context, &base.name, &then.name).await {
            if then.created_unix_ms != top.created_unix_ms {
                let problem = format!(
                    "its backing file {} has no snapshot of the same moment, and has changed",
                    base.name
                );
                return refuse(problem, ALONE);
            }
            let remedy = format!(
                "make a new disk with xsan-cli volume clone; if no other overlay builds on that file, \
                 you can first run xsan-cli snapshot rollback {} --alone",
                then.name
            );
            return refuse(
                format!("its backing file {} has changed since, or is in use", base.name),
                &remedy,
            );
        }
        chain.push(then);
    }
    Ok(())
}
