//! Disk images: imported into volumes, and exported from volumes and snapshots.
//!
//! qemu-img converts the data on this host, and reads or writes the volume over NBD.
//!
//! Invariants
//! - An import writes only to a volume that reads as zeroes. So holes and zeroes of the image use no space.
//! - A new volume exists after the command only if it has the whole image, or the command says otherwise.
//! - An existing volume changes only after the whole image was read and checked.

use std::path::Path;
use std::time::{Duration, Instant};

use xsan_client::{Change, ClientError, ControlClient};
use xsan_nodekit::output::note;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{HoldMode, VolumeStatus};
use xsan_protocol::units::SECTOR_SIZE;

use super::open::{Progress, Writer, erase, for_each_change, open, resize, when_closed};
use super::partial::Signals;
use super::volume::{ImageFormat, ImportOptions, create, describe_changed};
use crate::failure::{About, Failure};

mod backing;
pub(super) mod compressed;
mod content;
mod ends;
mod error;
mod export;
mod header;
mod qemu;
mod sniff;
mod source;
mod sparse;
mod unpack;

pub use error::ImageError;
pub use export::export;
use qemu::{Image, Info};
use source::Source;
use unpack::{Piece, Pieces};

/// Data of a stream that is written between two enlargements of its volume.
const BATCH_BYTES: usize = 64 << 20;
/// How long to try to delete an incomplete volume. Its node may still be busy with the last requests.
const DELETE_WAIT: Duration = Duration::from_secs(15);

/// Copies a disk image into a volume, which is created if it does not exist.
pub async fn import(
    client: &ControlClient,
    options: ImportOptions,
    as_json: bool,
) -> Result<String, Failure> {
    let progress = &mut Progress::new("imported");
    let name = options.name.as_str();
    let (found, source) = source::open(&options).await?;
    let existing = match client.get_volume(name).await {
        Err(ClientError::Refused(refusal)) if refusal.code() == Some(Code::VolumeNotFound) => None,
        found => Some(found.about("volume", name)?),
    };
    let is_new = existing.is_none();
    if !is_new && options.properties.is_any_given() {
        return Err(ImageError::VolumeExists { volume: name.to_owned() }.into());
    }
    let source = match source {
        // The format of a pool's file is checked with qemu-img.
        Source::Stream(pieces) if found.format != "raw" || !is_new || is_pool_file(name) => {
            source::spool(pieces, found.format, options.source.display().to_string(), progress).await?
        }
        source => source,
    };
    let (present, size_bytes) = match &source {
        Source::Checked(image, info) => {
            let present = if is_new { None } else { Some(check_target(client, info, &options).await?) };
            check_format(client, image, info, name, is_new).await?;
            (present, info.size_bytes)
        }
        Source::Stream(_) => (None, SECTOR_SIZE.into()),
    };
    // From here on, an interrupted command cleans up.
    let mut signals = Signals::new().map_err(Failure::System)?;
    let mut volume = match present {
        Some(status) => status.volume.unwrap_or_default(),
        None => create(client, name, size_bytes, options.properties).await?,
    };
    let work = async {
        match source {
            Source::Checked(image, info) => fill(client, name, is_new, &image, &info, progress).await?,
            Source::Stream(pieces) => {
                volume.size_bytes = fill_from_stream(client, name, pieces, progress).await?
            }
        }
        Ok(())
    };
    let result = signals.unless_interrupted(work).await;
    progress.clear();
    match result {
        Ok(()) => {
            // Otherwise, the description would show this command's own connection. It may also do so after an error.
            let _ = when_closed(client, name).await;
            Ok(found.add_to(&describe_changed(client, &volume, as_json, "imported").await, as_json))
        }
        Err(cause) => Err(clean_up(client, name, is_new, Box::new(cause)).await.into()),
    }
}

/// Checks that a file of a pool gets the format that its name, or else its present content, promises to libvirt.
async fn check_format(
    client: &ControlClient,
    image: &Image,
    info: &Info,
    name: &str,
    is_new: bool,
) -> Result<(), Failure> {
    if !is_pool_file(name) {
        return Ok(());
    }
    let by_name = ImageFormat::of_ending(Path::new(name)).filter(|format| *format != ImageFormat::Raw);
    let mut promised = by_name.map(ImageFormat::name);
    if promised.is_none() && !is_new {
        let disk = open(client, name, None).await?;
        promised = content::format_of(&disk, name).await?;
        disk.close().await;
    }
    let Some(format) = promised else { return Ok(()) };
    // With `--format raw`, the file gets the bytes of the image.
    if info.format == "raw" && image.info(Some(format)).await.is_ok() {
        return Ok(());
    }
    Err(ImageError::TargetIsImage { volume: name.to_owned(), format }.into())
}

/// Whether a name is that of a file in a libvirt pool, or of its snapshot.
fn is_pool_file(name: &str) -> bool {
    name.contains('/')
}

/// Checks that an existing volume can take the image.
async fn check_target(
    client: &ControlClient,
    info: &Info,
    options: &ImportOptions,
) -> Result<VolumeStatus, Failure> {
    let name = options.name.as_str();
    let status = closed(client, name, false).await?;
    let volume_bytes = status.volume.as_ref().map_or(0, |volume| volume.size_bytes);
    if volume_bytes < info.size_bytes {
        let (volume, image_bytes) = (name.to_owned(), info.size_bytes);
        return Err(ImageError::VolumeTooSmall { volume, volume_bytes, image_bytes }.into());
    }
    if !options.overwrite {
        let disk = open(client, name, None).await?;
        let refuse_data = async |extent: xsan_client::Extent| match extent.is_data {
            true => Err(ImageError::VolumeHasData { volume: name.to_owned() }.into()),
            false => Ok(()),
        };
        for_each_change(&disk, refuse_data, name).await?;
        disk.close().await;
    }
    Ok(status)
}

/// Returns the state of a volume that no client has open, and no guest holds. Readers do not refuse an export.
async fn closed(client: &ControlClient, name: &str, is_export: bool) -> Result<VolumeStatus, Failure> {
    let status = when_closed(client, name).await?;
    let holds = status.holds.iter().filter_map(|status| Some((status.hold.as_ref()?, &status.node)));
    let refusing = holds.filter(|(hold, _)| !hold.is_lost && (!is_export || hold.mode() != HoldMode::Read));
    let guests: Vec<String> = refusing.map(|(hold, node)| format!("{} at {node}", hold.guest)).collect();
    if !guests.is_empty() {
        return Err(
            ImageError::VolumeHeld { volume: name.to_owned(), guests: guests.join(", "), is_export }.into()
        );
    }
    if status.attached.is_empty() {
        return Ok(status);
    }
    let (volume, nodes) = (name.to_owned(), status.attached.join(", "));
    Err(ImageError::VolumeOpen { volume, nodes, is_export }.into())
}

/// Replaces the content of a volume by that of the image.
async fn fill(
    client: &ControlClient,
    name: &str,
    is_new: bool,
    image: &Image,
    info: &Info,
    progress: &mut Progress,
) -> Result<(), Failure> {
    let failed = |source| Failure::Disk { volume: name.to_owned(), source };
    let disk = open(client, name, None).await?;
    if !is_new {
        erase(&disk, 0..disk.size_bytes, name).await?;
    }
    let address = disk.address.expect("`open` uses TCP");
    disk.close().await;
    image.copy_to(info, address, name, progress).await?;
    // qemu-img ignores errors of its last flush. A flush covers the writes of all connections.
    let disk = open(client, name, None).await?;
    disk.flush().await.map_err(failed)?;
    disk.close().await;
    Ok(())
}

/// Writes a raw disk to a new volume, and returns its size.
///
/// Only the end of the stream shows the size, so the volume grows with each batch of data.
async fn fill_from_stream(
    client: &ControlClient,
    name: &str,
    mut pieces: Pieces,
    progress: &mut Progress,
) -> Result<u64, Failure> {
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
        resize(client, name, end, false).await?;
        let disk = open(client, name, None).await?;
        let mut writer = Writer::new(&disk, name);
        for change in batch {
            writer.add(change).await?;
        }
        writer.finish().await?;
        disk.close().await;
        progress.at(end, None);
    }
    Ok(end)
}

/// Deletes the volume of a failed import, if the import has created it.
async fn clean_up(client: &ControlClient, name: &str, is_new: bool, cause: Box<Failure>) -> ImageError {
    let volume = name.to_owned();
    if !is_new {
        return ImageError::Incomplete { volume, cause };
    }
    let begin = Instant::now();
    loop {
        match client.delete_volume(name).await {
            Ok(()) => return ImageError::Deleted { volume, cause },
            Err(error) if error.code() == Code::VolumeAttached && begin.elapsed() < DELETE_WAIT => {
                tokio::time::sleep(DELETE_WAIT / 60).await;
            }
            Err(error) => {
                note(format_args!("note: volume {name} cannot be deleted: {error}"));
                return ImageError::Incomplete { volume, cause };
            }
        }
    }
}
