//! Imports a disk image into a new or an existing volume.
//!
//! Invariants
//! - An import writes only to a volume that reads as zeroes. So holes and zeroes of the image use no space.
//! - A new volume exists after the command only if it has the whole image, or is marked as incomplete.
//! - An existing volume changes only after the whole image was read and checked.
//! - A snapshot keeps its old data until the new data is on stable media, unless the user declines that.

use std::path::Path;

use xsan_client::{Change, ClientError, ControlClient, VolumeError, once_closed};
use xsan_protocol::error::Code;
use xsan_protocol::proto::{BeginTaskRequest, TaskKind, Volume};
use xsan_protocol::units::SECTOR_SIZE;

use super::options::ImportOptions;
use super::qemu::{Image, Info};
use super::scratch::Scratch;
use super::source::{self, Source};
use super::unpack::{Piece, Pieces};
use super::{ImageFormat, check_closed, content, is_pool_file, server};
use crate::error::image::ImageError;
use crate::error::{About, Left, TransferError};
use crate::job::{self, Job};
use crate::location::Location;
use crate::monitor::{Meter, Monitor, Stage};
use crate::writer::{REWRITES_MAX, Writer, erase, has_data, is_incomplete, when_closed};

/// Data of a stream that is written between two enlargements of its volume.
const BATCH_BYTES: usize = 64 << 20;
/// The start of the name of the snapshot with the data that an import replaces.
const BEFORE: &str = "@before-";

#[derive(Clone, Debug)]
pub struct Imported {
    pub volume: Volume,
    /// That of the image, for example `qcow2` or `vhd`.
    pub format: &'static str,
    /// The layers of compression and archives, from the outside.
    pub packing: Vec<&'static str>,
    /// The name of the image in its archive.
    pub member: Option<String>,
}

/// Copies a disk image into a volume, which is created if it does not exist.
///
/// # Errors
/// [`TransferError::Unfinished`] names the state of a volume that was changed before the failure.
pub async fn import(
    client: &ControlClient,
    monitor: &Monitor,
    source: Location,
    options: ImportOptions,
) -> Result<Imported, TransferError> {
    let (progress, name) = (&monitor.meter(Stage::Import), options.name.as_str());
    let (scratch, shown) =
        (&Scratch(options.temporary_directory.clone()), source.name().display().to_string());
    let request = job::request(TaskKind::Import, name, "volume import", Some(source.name()));
    let (found, source) = source::open(monitor, source, &options, scratch).await?;
    let source = match source {
        // The format of a pool's file is checked with qemu-img.
        Source::Stream(pieces) if found.format != "raw" || is_pool_file(name) => {
            source::spool(pieces, found.format, &shown, scratch, progress).await?
        }
        source => source,
    };
    let size_bytes = match &source {
        Source::Checked(image, info) => {
            check_format(image, info, name, format_by_name(name)).await?;
            info.size_bytes
        }
        Source::Stream(_) => SECTOR_SIZE.into(),
    };
    let job = begin(client, monitor, request, &options, size_bytes, progress).await?;
    let mut saved = None;
    let work = async {
        let mut volume = client.get_volume(name).await.about("volume", name)?.volume.unwrap_or_default();
        let source = match source {
            Source::Stream(pieces) if !job.is_new => {
                source::spool(pieces, found.format, &shown, scratch, progress).await?
            }
            source => source,
        };
        match source {
            Source::Checked(image, info) => {
                check_target(&job, &volume, &image, &info, options.overwrite).await?;
                if options.overwrite && !options.erase_first && !job.is_incomplete() {
                    saved = job.save_content(&format!("{name}{BEFORE}")).await?;
                }
                fill(&job, &image, &info, progress).await?;
            }
            Source::Stream(pieces) => volume.size_bytes = fill_from_stream(&job, pieces, progress).await?,
        }
        Ok(volume)
    };
    let result = job.run(work).await;
    progress.clear();
    if !job.is_new {
        let is_settled = !job.is_incomplete()
            || matches!(result, Ok(_) | Err(TransferError::Unfinished { left: Left::RolledBack, .. }));
        delete_old_content(client, monitor, name, saved.filter(|_| is_settled)).await;
    }
    let volume = result?;
    // Without a task, the state of the volume would show the import's own connection. It may also do so after an error.
    let _ = when_closed(client, name).await;
    Ok(Imported { volume, format: found.format_name(), packing: found.packing, member: found.member })
}

/// Deletes the snapshot `unneeded`, and names those that imports have left.
async fn delete_old_content(
    client: &ControlClient,
    monitor: &Monitor,
    volume: &str,
    unneeded: Option<String>,
) {
    if let Some(name) = unneeded
        && let Err(error) = once_closed(|| client.delete_snapshot(&name)).await
    {
        monitor.note(format_args!("snapshot {name} cannot be deleted: {error}"));
    }
    let start = format!("{volume}{BEFORE}import-");
    // The result of the import says more than an error of this list.
    let snapshots = client.list_snapshots(Some(volume)).await.into_iter().flatten();
    for name in snapshots.filter_map(|status| Some(status.snapshot?.name)) {
        if name.strip_prefix(&start).is_some_and(|number| number.parse::<u64>().is_ok()) {
            monitor.note(format_args!(
                "snapshot {name} has the data from before an import; roll back to it, or delete it"
            ));
        }
    }
}

/// Begins the task. It creates the volume if that is missing, or if an earlier import has created it and failed.
async fn begin<'a>(
    client: &'a ControlClient,
    monitor: &'a Monitor,
    request: BeginTaskRequest,
    options: &ImportOptions,
    size_bytes: u64,
    progress: &Meter,
) -> Result<Job<'a>, TransferError> {
    let name = options.name.as_str();
    let may_be_new = match client.get_volume(name).await {
        Err(ClientError::Refused(refusal)) if refusal.code() == Some(Code::VolumeNotFound) => true,
        found => is_incomplete(&found.about("volume", name)?),
    };
    if may_be_new {
        let create = Some(options.properties.clone().request(name, size_bytes));
        match Job::begin(client, monitor, BeginTaskRequest { create, ..request.clone() }, progress.percent())
            .await
        {
            Err(error) if error.code() == Code::VolumeExists => {}
            begun => return begun,
        }
    }
    if options.properties.is_any_given() {
        return Err(ImageError::VolumeExists { volume: name.to_owned() }.into());
    }
    check_closed(client, name, false).await?;
    Job::begin(client, monitor, request, progress.percent()).await
}

/// The format that the name of a pool's file promises to libvirt.
fn format_by_name(name: &str) -> Option<&'static str> {
    let format = ImageFormat::of_ending(Path::new(name));
    format.filter(|format| is_pool_file(name) && *format != ImageFormat::Raw).map(ImageFormat::name)
}

/// Checks that a file of a pool gets the format that its name, or else its present content, promises to libvirt.
async fn check_format(
    image: &Image,
    info: &Info,
    name: &str,
    promised: Option<&'static str>,
) -> Result<(), TransferError> {
    let Some(format) = promised else { return Ok(()) };
    // With `--format raw`, the file gets the bytes of the image.
    if info.format == "raw" && image.info(Some(format)).await.is_ok() {
        return Ok(());
    }
    Err(ImageError::TargetIsImage { volume: name.to_owned(), format }.into())
}

/// Checks that the volume can take the image.
async fn check_target(
    job: &Job<'_>,
    volume: &Volume,
    image: &Image,
    info: &Info,
    overwrite: bool,
) -> Result<(), TransferError> {
    let name = job.volume.as_str();
    if volume.size_bytes < info.size_bytes {
        let (volume_bytes, image_bytes) = (volume.size_bytes, info.size_bytes);
        return Err(ImageError::VolumeTooSmall { volume: name.to_owned(), volume_bytes, image_bytes }.into());
    }
    // A new or incomplete volume has no content to protect.
    if job.is_incomplete() {
        return Ok(());
    }
    let disk = job.open(None).await?;
    if !overwrite && has_data(&disk).await? {
        return Err(ImageError::VolumeHasData { volume: name.to_owned() }.into());
    }
    if is_pool_file(name) && format_by_name(name).is_none() {
        check_format(image, info, name, content::format_of(&disk).await?).await?;
    }
    disk.close().await;
    Ok(())
}

/// Replaces the content of a volume by that of the image.
async fn fill(job: &Job<'_>, image: &Image, info: &Info, progress: &Meter) -> Result<(), TransferError> {
    let name = job.volume.as_str();
    let disk = job.open(None).await?;
    job.begin_writing().await?;
    if !job.is_new {
        erase(job.monitor, &disk).await?;
    }
    let server = server::Server::at(job.client, disk.address().await).await?;
    disk.close().await;
    let mut rewrites = 0;
    loop {
        let before = job.client.get_map_of_nodes().await.about("volume", name)?.nodes;
        image.copy_to(info, &server, &job.export(), progress).await?;
        // qemu-img ignores errors of its last flush. A flush covers the writes of all connections.
        let disk = job.open(None).await?;
        let flushed = disk.flush().await;
        disk.close().await;
        // But it cannot bring back those that a power failure has taken. A second copy writes the same places.
        let Some(node) = job.client.booted_since(&before).await.about("volume", name)? else {
            return Ok(flushed?);
        };
        if rewrites == REWRITES_MAX {
            return Err(VolumeError::Unflushed { volume: name.to_owned(), node }.into());
        }
        rewrites += 1;
        progress.clear();
        job.monitor.note(format_args!(
            "the host of node {node} has booted and may have lost writes, so the copy is repeated"
        ));
    }
}

/// Writes a raw disk to a new volume, and returns its size.
///
/// Only the end of the stream shows the size, so the volume grows with each batch of data.
async fn fill_from_stream(job: &Job<'_>, mut pieces: Pieces, progress: &Meter) -> Result<u64, TransferError> {
    let (mut end, mut is_over) = (0, false);
    while !is_over {
        let (mut batch, mut batch_bytes) = (Vec::new(), 0);
        while !is_over && batch_bytes < BATCH_BYTES {
            match pieces.next().await? {
                Piece::Data { offset, mut data } => {
                    data.resize(data.len().next_multiple_of(SECTOR_SIZE as usize), 0);
                    (end, batch_bytes) = (offset + data.len() as u64, batch_bytes + data.len());
                    batch.push(Change::Data { offset, data });
                }
                Piece::End { size_bytes } => {
                    (end, is_over) = (size_bytes.next_multiple_of(SECTOR_SIZE.into()), true)
                }
                Piece::Begin(_) => unreachable!("only one disk begins"),
            }
        }
        job.resize(end, false).await?;
        let disk = job.open(None).await?;
        let mut writer = Writer::new(job.monitor, &disk);
        for change in batch {
            writer.add(change).await?;
        }
        writer.finish().await?;
        disk.close().await;
        progress.at(end, None);
    }
    Ok(end)
}
