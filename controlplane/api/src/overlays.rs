//! Refuses a clone or a rollback of a pool's overlay that would build on later data of its backing files.
//!
//! It reads the header in the snapshot through this node's socket. The snapshots of one request have the same time.
//!
//! Invariant: a guest can write any header to a raw disk. So a header causes only a refusal, and changes no other file.

mod headers;
mod templates;

use xsan_client::overlay::{Need, find_by_lasting_name, may_be_image, need_of};
use xsan_client::{ChangedExtents, Disk, DiskError, Extent, Readable, VolumeError};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::error::Refusal;
use xsan_protocol::error::Code;
use xsan_protocol::health::with_remedy;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::Volume;

use super::Context;
use super::error::ApiError;
pub(crate) use headers::note_header;
pub(crate) use templates::check_roll_back;

const ALONE: &str = "if you know that its other files are unchanged, give xsan-cli the option --alone";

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

fn is_written_by_guest(context: &Context, volume: &Volume) -> bool {
    context.handle.state().holds().exclusive(volume).next().is_some()
}

/// Whether a volume has the content of its snapshot, and no guest is about to change it.
async fn is_unchanged(context: &Context, volume: &Volume, snapshot: &Volume) -> bool {
    if is_written_by_guest(context, volume) {
        return false;
    }
    let Ok(file) = File::open(context, &volume.name, Some(&snapshot.name)).await else { return false };
    let first = ChangedExtents::new(&file, 0..file.size_bytes()).next().await;
    file.disk.close().await;
    matches!(first, Ok(None)) && volume.size_bytes == snapshot.size_bytes
}

/// Refuses the snapshot of an overlay alone, for the page. For a file that a guest writes, only the guest's record counts.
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
    if has_backing
        || !is_written_by_guest(context, volume)
            && need(context, &volume.name).await.is_ok_and(|need| need.is_some())
    {
        let remedy = "run xsan-cli snapshot create, which takes all files of the disk";
        return Err(refusal(Code::DiskIncomplete, name, "its volume is an overlay", remedy));
    }
    Ok(())
}

/// Refuses the snapshots of a guest's images if a header names a further file of a pool, which libvirt does not list.
pub(crate) fn check_guest_images(state: &ClusterState, images: &[&Volume]) -> Result<(), ApiError> {
    let has_record = |id| state.properties().unread_since(id) == 0 && !headers::is_raw(state, id);
    for image in images.iter().filter(|image| has_record(image.id)) {
        let needed = state.properties().needed_files(image.id).iter();
        let mut files = needed.filter_map(|name| state.map().volume_named(name));
        if let Some(file) = files.find(|file| images.iter().all(|one| one.id != file.id)) {
            let problem = format!("it would lack {}, which the header names", file.name);
            let remedy = "name a backing file directly with qemu-img rebase -u; \
                          copy a disk with data files to one file with qemu-img convert";
            return Err(refusal(Code::DiskIncomplete, &format!("of {}", image.name), &problem, remedy));
        }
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

/// A backing file is never rolled back unasked, because other overlays may build on its present content.
///
/// `together`: the snapshots of the same command.
async fn check_backing_files(
    context: &Context,
    snapshot: VolumeId,
    together: &[VolumeId],
) -> Result<(), ApiError> {
    let state = context.handle.state();
    let Some(top) = state.map().volumes.get(&snapshot) else { return Ok(()) };
    let refuse =
        |problem: String, remedy: &str| Err(refusal(Code::DiskIncomplete, &top.name, &problem, remedy));
    let mut chain = vec![top];
    while let Some(need) = need(context, &chain[chain.len() - 1].name).await? {
        let above = &chain[chain.len() - 1].name;
        let file =
            if let Need::Backing(path) = &need { find_by_lasting_name(above, path).await } else { None };
        let Some(base) = file.and_then(|file| state.map().volume_named(&file)) else {
            return refuse(need.why_not_followed(), ALONE);
        };
        // An earlier snapshot counts too, because the file must not have changed since.
        let earlier = state
            .snapshots_of(base.id)
            .filter(|one| one.created_unix_ms <= top.created_unix_ms && !state.had_other_name(one));
        let Some(then) = earlier.max_by_key(|one| one.created_unix_ms) else {
            return refuse(
                format!("its backing file {} has no snapshot of the same moment", base.name),
                ALONE,
            );
        };
        if chain.iter().any(|one| one.id == then.id) {
            return refuse(format!("its backing files form a loop at {}", base.name), ALONE);
        } else if !together.contains(&then.id) && !is_unchanged(context, base, then).await {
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
