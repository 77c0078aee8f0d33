//! Snapshots and clones of whole disks: an overlay in a pool takes its backing files along.
//!
//! Only the header in a snapshot names the backing file of that moment for certain. The snapshots of one request have
//! the same time, and that finds those of the backing files. An earlier one serves if its file is unchanged.
//! The cluster refuses the clone of an overlay alone.
//!
//! Invariants
//! - A clone has its name only once its header names its own backing file.
//! - A guest can write any header to a raw disk. So only a known overlay leads into another pool.

use xsan_client::overlay::{
    HEAD_BYTES, Need, NoRoom, find_by_lasting_name, find_in_pools, head_of, may_be_image, need_in, need_of,
    path_in, paths_in_header, rebased,
};
use xsan_client::{ChangedExtents, ControlClient, OpenVolume, once_closed};
use xsan_protocol::error::Code;
use xsan_protocol::grpc::Boxed;
use xsan_protocol::proto::{ListSnapshotsRequest, SnapshotStatus, Volume};

use crate::error::{About, TransferError};
use crate::monitor::Monitor;

pub(crate) fn pool_of(volume: &str) -> Option<&str> {
    Some(volume.split_once('/')?.0)
}

/// The name of the backing file that only the overlay `top` has. The nearest one has depth 1.
pub(crate) fn backing_name(top: &str, depth: usize) -> String {
    format!("{top}.backing-{depth}")
}

/// The first bytes of the overlay `origin`, as the file `name` on top of the file `base`. `None`: they stay.
pub(crate) fn head_on(
    head: &[u8],
    origin: &str,
    name: &str,
    base: &str,
) -> Result<Option<Vec<u8>>, TransferError> {
    // The pools of a host are in one directory, whose path differs between hosts.
    let path = match base.split_once('/') {
        Some((pool, file)) if pool_of(name) == Some(pool) => format!("./{file}"),
        _ => format!("../{base}"),
    };
    rebased(head, |_| path)
        .map_err(|NoRoom| incomplete(origin, format!("its header has no room for the name {base}")))
}

fn incomplete(file: &str, problem: String) -> TransferError {
    TransferError::DiskIncomplete { file: file.to_owned(), problem }
}

fn volume_of(snapshot: &str) -> &str {
    snapshot.split_once('@').map_or(snapshot, |(volume, _)| volume)
}

async fn snapshots_of(client: &ControlClient, volume: &str) -> Result<Vec<Volume>, TransferError> {
    Ok(statuses_of(client, volume).await?.into_iter().filter_map(|status| status.snapshot).collect())
}

async fn statuses_of(client: &ControlClient, volume: &str) -> Result<Vec<SnapshotStatus>, TransferError> {
    let request = ListSnapshotsRequest {
        volume: volume.to_owned(),
        skips_sizes: true,
        or_deleted: true,
        ..Default::default()
    };
    client.find_snapshots(request).await.about("volume", volume)
}

/// Returns the file of a pool that a snapshot builds on. It refuses one that needs any other file.
async fn base_of(client: &ControlClient, snapshot: &str) -> Result<Option<String>, TransferError> {
    let file = volume_of(snapshot);
    if !may_be_image(file) {
        return Ok(None);
    }
    let disk = OpenVolume::open(client, snapshot).await?;
    let need = need_of(&disk).await;
    disk.close().await;
    let Some(need) = need? else { return Ok(None) };
    // A tenant may not ask, and a host may be silent. Then the format is unknown.
    let guests = client.list_guests().await.map(|reply| reply.guests).unwrap_or_default();
    let disks = || guests.iter().flat_map(|guest| &guest.disks);
    if disks().any(|disk| disk.volume == file && disk.format == "raw") {
        return Ok(None);
    }
    let is_known = file.ends_with(".qcow2")
        || disks().any(|disk| disk.volume == file || disk.backing.iter().any(|one| one == file));
    if let Need::Backing(path) = &need
        && let Some(base) =
            find_by_lasting_name(file, path).await.filter(|base| is_known || pool_of(base) == pool_of(file))
    {
        // The scheduled snapshots of a deleted file count too.
        match snapshots_of(client, &base).await {
            Err(error) if error.code() == Code::VolumeNotFound => {}
            found => return found.map(|_| Some(base)),
        }
    }
    Err(incomplete(snapshot, need.why_not_followed()))
}

/// Takes snapshots at one point in time, also of the backing files. Returns the named ones first.
///
/// # Errors
/// 35 `DiskIncomplete`: an overlay needs a file outside the pools. No snapshot stays then.
pub fn take_snapshots<'a>(
    client: &'a ControlClient,
    monitor: &'a Monitor,
    names: &'a [String],
) -> Boxed<'a, Result<Vec<SnapshotStatus>, TransferError>> {
    Box::pin(async move {
        let mut names = names.to_vec();
        // Each round finds one more level of backing files.
        loop {
            let taken = client.create_snapshots(&names).await.about("snapshot", &names.join(" "))?;
            let lacking = lacking(client, &names).await;
            if lacking.as_ref().is_ok_and(Vec::is_empty) {
                return Ok(taken);
            }
            for name in &names {
                once_closed(|| client.delete_snapshot(name)).await.about("snapshot", name)?;
            }
            for (snapshot, overlay) in lacking? {
                monitor.note(format_args!(
                    "{overlay} is an overlay, so its disk also has the snapshot {snapshot}"
                ));
                names.push(snapshot);
            }
        }
    })
}

/// Names a new snapshot for each backing file that has none among `names`. Also returns its overlay.
async fn lacking(client: &ControlClient, names: &[String]) -> Result<Vec<(String, String)>, TransferError> {
    let mut lacking = Vec::<(String, String)>::new();
    for name in names {
        let Some(base) = base_of(client, name).await? else { continue };
        if names.iter().chain(lacking.iter().map(|(name, _)| name)).any(|other| volume_of(other) == base) {
            continue;
        }
        // Another overlay on the same template may have taken the name.
        let (taken, wanted) = (snapshots_of(client, &base).await?, name.replacen(volume_of(name), &base, 1));
        let mut choices =
            std::iter::once(wanted.clone()).chain((2..).map(|number| format!("{wanted}.{number}")));
        let free = choices.find(|choice| taken.iter().all(|one| one.name != *choice));
        lacking.push((free.expect("the numbers do not end"), volume_of(name).to_owned()));
    }
    Ok(lacking)
}

/// Makes a volume with the content of a snapshot. An overlay gets clones of its backing files.
///
/// # Errors
/// 35 `DiskIncomplete`: a backing file has no snapshot of the same moment, or is outside the pools.
pub fn clone<'a>(
    client: &'a ControlClient,
    monitor: &'a Monitor,
    snapshot: &'a str,
    name: &'a str,
) -> Boxed<'a, Result<Volume, TransferError>> {
    Box::pin(async move {
        match client.clone_snapshot(snapshot, name).await {
            Err(error) if error.code() == Code::DiskIncomplete => {}
            result => return result.about("snapshot", snapshot),
        }
        let chain = chain_of(client, snapshot).await?;
        if chain.len() > 1 && pool_of(name).is_none() {
            return Err(incomplete(
                snapshot,
                "it is an overlay, so its clone must be a file of a pool".to_owned(),
            ));
        }
        for base in &chain[1..] {
            check_same_tenant(client, (snapshot, name), volume_of(base)).await?;
        }
        let mut made = Vec::new();
        let result = clone_chain(client, &chain, name, &mut made).await;
        for volume in made.iter().rev() {
            if result.is_ok() {
                monitor.note(format_args!("{name} has the backing file {volume}"));
            } else if let Err(error) = once_closed(|| client.delete_volume(volume)).await {
                monitor.warn(format_args!("the unfinished clone {volume} stays: {error}"));
            }
        }
        result
    })
}

/// Refuses to copy the backing file `base` for a tenant that has both the overlay and its copy, but not that file.
///
/// The tenant may have written any name into the header.
pub(crate) async fn check_same_tenant(
    client: &ControlClient,
    (overlay, copy): (&str, &str),
    base: &str,
) -> Result<(), TransferError> {
    let users = match client.list_users().await {
        Err(error) if error.code() == Code::ClusterOpen => return Ok(()),
        listed => listed.about("volume", copy)?.users,
    };
    let mut rights = users.iter().filter_map(|user| user.rights.as_ref());
    match rights.find(|one| one.covers(overlay) && one.covers(copy) && !one.covers(base)) {
        Some(tenant) => Err(incomplete(
            overlay,
            format!("the tenant {} would get a copy of its backing file {base}", tenant.prefix),
        )),
        None => Ok(()),
    }
}

/// The snapshots of all files of a disk, the top first.
async fn chain_of(client: &ControlClient, snapshot: &str) -> Result<Vec<String>, TransferError> {
    let top = snapshots_of(client, volume_of(snapshot)).await?.into_iter().find(|one| one.name == snapshot);
    let (moment, mut chain) = (top.map(|top| top.created_unix_ms), vec![snapshot.to_owned()]);
    while let Some(base) = base_of(client, &chain[chain.len() - 1]).await? {
        let named = statuses_of(client, &base).await?.into_iter().filter(|status| !status.had_other_name);
        let earlier =
            named.filter_map(|status| status.snapshot).filter(|one| Some(one.created_unix_ms) <= moment);
        let mut fitting = earlier.max_by_key(|one| one.created_unix_ms);
        if let Some(older) = fitting.as_ref().filter(|one| Some(one.created_unix_ms) != moment)
            && !is_unchanged(client, older).await?
        {
            fitting = None;
        }
        match fitting {
            Some(below) if chain.contains(&below.name) => {
                return Err(incomplete(snapshot, format!("its backing files form a loop at {base}")));
            }
            Some(below) => chain.push(below.name),
            None => {
                return Err(incomplete(
                    snapshot,
                    format!(
                        "its backing file {base} has no snapshot of the same moment; if another file had that name then, rename it back"
                    ),
                ));
            }
        }
    }
    Ok(chain)
}

/// Whether the volume of a snapshot still has its content. So it also had that content at any later moment.
async fn is_unchanged(client: &ControlClient, snapshot: &Volume) -> Result<bool, TransferError> {
    let file = OpenVolume::open_since(client, volume_of(&snapshot.name), Some(&snapshot.name)).await?;
    let first = ChangedExtents::new(&file, 0..file.size_bytes()).next().await;
    let has_its_size = file.size_bytes() == snapshot.size_bytes;
    file.close().await;
    Ok(first?.is_none() && has_its_size)
}

/// `made` gets the volumes that exist beside the result.
async fn clone_chain(
    client: &ControlClient,
    chain: &[String],
    name: &str,
    made: &mut Vec<String>,
) -> Result<Volume, TransferError> {
    let partial = format!("{name}.partial");
    for (depth, snapshot) in chain.iter().enumerate().rev() {
        let (new, base) =
            (if depth == 0 { partial.clone() } else { backing_name(name, depth) }, made.last().cloned());
        client.clone_file(snapshot, &new, true).await.about("snapshot", snapshot)?;
        made.push(new.clone());
        if let Some(base) = base {
            put_on(client, snapshot, &new, &base).await?;
        }
    }
    let volume = once_closed(|| client.rename_volume(&partial, name)).await.about("volume", name)?;
    made.pop();
    Ok(volume)
}

/// Lets the header of the file `name`, a copy of the overlay `origin`, name the file `base`.
async fn put_on(client: &ControlClient, origin: &str, name: &str, base: &str) -> Result<(), TransferError> {
    let disk = OpenVolume::open(client, name).await?;
    let rewritten = async {
        let head = disk.read(0, disk.size_bytes().min(HEAD_BYTES) as usize).await?;
        if let Some(head) = head_on(&head, origin, name, base)? {
            disk.write_stable(0, &head).await?;
        }
        Ok(())
    };
    let rewritten = rewritten.await;
    disk.close().await;
    rewritten
}

/// Lets the copy of an image in a rehearsal use only the other `copies`, and no file that the mirror changes.
///
/// The header of each copy decides, because an older point can have other files than the newest.
/// It changes no copy that is in use. So it can be repeated.
pub async fn rehearse_on_copies(
    client: &ControlClient,
    monitor: &Monitor,
    copy: &str,
    copies: &[&str],
) -> Result<(), TransferError> {
    if !may_be_image(copy) {
        return Ok(());
    }
    let disk = match OpenVolume::open(client, copy).await {
        Err(error) if error.code() == Code::VolumeAttached => return Ok(()),
        opened => opened?,
    };
    let head = head_of(&disk).await;
    disk.close().await;
    let head = head?;
    let need = need_in(&head);
    for path in paths_in_header(&head) {
        let file = find_in_pools(copy, &path).await.unwrap_or_default();
        if copies.contains(&file.as_str()) {
            continue;
        }
        let base = file.replacen('/', "-test/", 1);
        let is_backing = matches!(&need, Some(Need::Backing(name)) if path_in(name) == path);
        let path = path.escape_debug();
        if is_backing && copies.contains(&base.as_str()) {
            put_on(client, copy, copy, &base).await?;
        } else if copies.contains(&base.as_str()) || need == Some(Need::DataFile) {
            once_closed(|| client.delete_volume(copy)).await.about("volume", copy)?;
            monitor.warn(format_args!("the rehearsal lacks {copy}, which would use the original of {path}"));
            break;
        } else {
            monitor.warn(format_args!("{copy} builds on {path}, which is no copy of this rehearsal"));
        }
    }
    Ok(())
}
