//! Disk images: imported into volumes, and exported from volumes and snapshots.
//!
//! qemu-img converts the data on this host, and reads or writes the volume over NBD.
//!
//! Invariants
//! - An import writes only to a volume that reads as zeroes. So holes and zeroes of the image use no space.
//! - A new volume exists after the command only if it has the whole image, or the command says otherwise.
//! - An exported file has its name only once it is complete and on stable media.
//! - Only the user decides that a volume holds an image. A guest can write any header to a raw disk.

use std::fs;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::json;
use xsan_client::{ClientError, ControlClient};
use xsan_nodekit::size::Size;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{HoldMode, VolumeStatus};

use super::open::{for_each_change, open, when_closed, zero};
use super::partial::{Partial, Signals};
use super::volume::{ExportOptions, ImageFormat, ImportOptions, create, describe_changed};
use crate::failure::{About, Failure};

mod backing;
mod content;
mod error;
mod qemu;

pub use error::ImageError;
use qemu::{Image, Info};

/// How long to try to delete an incomplete volume. Its node may still be busy with the last requests.
const DELETE_WAIT: Duration = Duration::from_secs(15);

pub async fn import(
    client: &ControlClient,
    options: ImportOptions,
    as_json: bool,
) -> Result<String, Failure> {
    let name = options.name.as_str();
    let image = Image::new(&options.source)?;
    let info = image.info(options.format.map(ImageFormat::name)).await?;
    if let Some(other) = info.other_file.clone().filter(|_| !options.allow_external_files) {
        return Err(ImageError::External { image: image.shown, other }.into());
    }
    if info.size_bytes == 0 {
        return Err(ImageError::Empty { image: image.shown }.into());
    }
    image.check(&info.format).await?;
    let existing = match client.get_volume(name).await {
        Err(ClientError::Refused(refusal)) if refusal.code() == Some(Code::VolumeNotFound) => None,
        found => Some(found.about("volume", name)?),
    };
    let is_new = existing.is_none();
    if !is_new && options.properties.is_any_given() {
        return Err(ImageError::VolumeExists { volume: name.to_owned() }.into());
    }
    let present = if is_new { None } else { Some(check_target(client, &info, &options).await?) };
    check_format(client, &image, &info, name, is_new).await?;
    // From here on, an interrupted command cleans up.
    let mut signals = Signals::new().map_err(Failure::System)?;
    let volume = match present {
        Some(status) => status.volume.unwrap_or_default(),
        None => create(client, name, info.size_bytes, options.properties).await?,
    };
    match signals.unless_interrupted(fill(client, name, is_new, &image, &info)).await {
        Ok(()) => {
            // Otherwise, the description would show this command's own connection. It may also do so after an error.
            let _ = when_closed(client, name).await;
            Ok(describe_changed(client, &volume, as_json, "imported").await)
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
) -> Result<(), Failure> {
    let failed = |source| Failure::Disk { volume: name.to_owned(), source };
    let disk = open(client, name, None).await?;
    if !is_new {
        let erase = async |extent: xsan_client::Extent| match extent.is_data {
            true => zero(&disk, extent.offset, extent.length).await.map_err(failed),
            false => Ok(()),
        };
        for_each_change(&disk, erase, name).await?;
    }
    let address = disk.address.expect("`open` uses TCP");
    disk.close().await;
    image.copy_to(info, address, name).await?;
    // qemu-img ignores errors of its last flush. A flush covers the writes of all connections.
    let disk = open(client, name, None).await?;
    disk.flush().await.map_err(failed)?;
    disk.close().await;
    Ok(())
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
                eprintln!("note: volume {name} cannot be deleted: {error}");
                return ImageError::Incomplete { volume, cause };
            }
        }
    }
}

pub async fn export(
    client: &ControlClient,
    options: ExportOptions,
    as_json: bool,
) -> Result<String, Failure> {
    let ExportOptions { name, file, format, content_format, allow_external_files, overwrite } = options;
    let shown = file.display().to_string();
    let format = format.or_else(|| ImageFormat::of_ending(&file));
    let format = format.ok_or_else(|| ImageError::FormatUnknown { file: shown.clone() })?.name();
    check_replaceable(&file, overwrite)?;
    if !name.contains('@') {
        closed(client, &name, true).await?;
    }
    let (source, size_bytes) = source(client, &name, content_format, allow_external_files).await?;
    let mut signals = Signals::new().map_err(Failure::System)?;
    let of_file = |source| ImageError::File { file: shown.clone(), source };
    let partial = Partial::new(&file).map_err(of_file)?;
    let image = Image::file(&partial.file, shown.clone())?;
    let copy = async { Ok(image.copy_from(format, &source).await?) };
    signals.unless_interrupted(copy).await?;
    check_replaceable(&file, overwrite)?;
    let used_bytes = partial.finish(&file).map_err(of_file)?;
    if as_json {
        let fields = json!({
            "exported": name, "file": shown, "format": format, "size_bytes": size_bytes, "used_bytes": used_bytes,
        });
        return Ok(format!("{fields:#}"));
    }
    Ok(format!("{name} exported to {shown}, which uses {}", Size(used_bytes)))
}

/// Returns the guest's disk in a volume or snapshot, and its size.
async fn source(
    client: &ControlClient,
    name: &str,
    format: Option<ImageFormat>,
    allow_external_files: bool,
) -> Result<(Image, u64), Failure> {
    let disk = open(client, name, None).await?;
    let (address, size_bytes) = (disk.address.expect("`open` uses TCP"), disk.size_bytes);
    let seen = if format.is_none() { content::format_of(&disk, name).await? } else { None };
    disk.close().await;
    match seen {
        Some(format) if is_pool_file(name) => {
            return Err(ImageError::ContentIsImage { volume: name.to_owned(), format }.into());
        }
        // XSAN attaches other volumes as raw disks, and a guest must not be able to stop its own backup.
        Some(format) => eprintln!(
            "note: {name} begins like a {format} image and is copied as a raw disk; see --content-format"
        ),
        None => {}
    }
    let format = format.unwrap_or(ImageFormat::Raw);
    let image = Image::volume(format.name(), address, name);
    if format == ImageFormat::Raw {
        return Ok((image, size_bytes));
    }
    let info = image.info(None).await?;
    match info.other_file {
        Some(other) if !allow_external_files => {
            return Err(ImageError::External { image: image.shown, other }.into());
        }
        Some(other) if name.contains('@') => backing::check(client, name, &other).await?,
        _ => {}
    }
    Ok((image, info.size_bytes))
}

/// Checks that an export may create the file, or replace it.
fn check_replaceable(file: &Path, overwrite: bool) -> Result<(), ImageError> {
    let shown = || file.display().to_string();
    match fs::metadata(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(source) => Err(ImageError::File { file: shown(), source }),
        // The rename at the end would replace a device by a file.
        Ok(found) if !found.is_file() => Err(ImageError::NotRegular { file: shown() }),
        Ok(_) if !overwrite => Err(ImageError::FileExists { file: shown() }),
        Ok(_) => Ok(()),
    }
}
