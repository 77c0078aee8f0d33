//! Exports a volume or snapshot as a disk image, to a file or to standard output.
//!
//! Invariants
//! - An exported file has its name only once it is complete and on stable media.
//! - Only the user decides that a volume holds an image. A guest can write any header to a raw disk.

use std::fs;
use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::sync::Arc;

use serde_json::json;
use xsan_client::{ControlClient, Extent};
use xsan_nodekit::output::note;
use xsan_nodekit::size::Size;

use super::error::ImageError;
use super::qemu::Image;
use super::source::temporary_file;
use super::{backing, closed, content, is_pool_file};
use crate::cli::open::{Progress, for_each_change, open};
use crate::cli::partial::{Partial, Signals, is_standard_output};
use crate::cli::volume::{ExportOptions, ImageFormat};
use crate::failure::Failure;

/// Bytes of one read. The node reads its parts at the same time.
const READ_BYTES: u64 = 8 << 20;

/// Copies a closed volume or a snapshot to a disk image.
pub async fn export(
    client: &ControlClient,
    options: ExportOptions,
    as_json: bool,
) -> Result<String, Failure> {
    let progress = &mut Progress::new("exported");
    let ExportOptions { name, file, format, content_format, allow_external_files, overwrite } = options;
    let (shown, is_piped) = (file.display().to_string(), is_standard_output(&file));
    let format = format.or_else(|| ImageFormat::of_ending(&file)).or(is_piped.then_some(ImageFormat::Raw));
    let format = format.ok_or_else(|| ImageError::FormatUnknown { file: shown.clone() })?.name();
    if !is_piped {
        check_replaceable(&file, overwrite)?;
    } else if io::stdout().is_terminal() {
        return Err(ImageError::Terminal { stream: "output" }.into());
    }
    if !name.contains('@') {
        closed(client, &name, true).await?;
    }
    let (source, size_bytes) = source(client, &name, content_format, allow_external_files).await?;
    if is_piped {
        if format == "raw" && content_format.is_none_or(|format| format == ImageFormat::Raw) {
            pipe_bytes(client, &name, progress).await?;
        } else {
            pipe_image(&source, format, progress).await?;
        }
        progress.clear();
        note(format_args!("{name} exported in the format {format}"));
        return Ok(String::new());
    }
    let mut signals = Signals::new().map_err(Failure::System)?;
    let of_file = |source| ImageError::File { file: shown.clone(), source };
    let partial = Partial::new(&file).map_err(of_file)?;
    let image = Image::file(&partial.file, shown.clone())?;
    let copy = async { Ok(image.copy_from(format, &source, progress).await?) };
    signals.unless_interrupted(copy).await?;
    check_replaceable(&file, overwrite)?;
    let used_bytes = partial.finish().map_err(of_file)?;
    if as_json {
        let fields = json!({
            "exported": name, "file": shown, "format": format, "size_bytes": size_bytes, "used_bytes": used_bytes,
        });
        return Ok(format!("{fields:#}"));
    }
    Ok(format!("{name} exported to {shown}, which uses {}", Size(used_bytes)))
}

fn of_output(source: io::Error) -> Failure {
    ImageError::File { file: "standard output".to_owned(), source }.into()
}

/// Writes all bytes of a volume to standard output.
async fn pipe_bytes(client: &ControlClient, name: &str, progress: &mut Progress) -> Result<(), Failure> {
    let disk = open(client, name, None).await?;
    let failed = |source| Failure::Disk { volume: name.to_owned(), source };
    let write = async |extent: Extent| {
        let end = extent.offset + extent.length;
        for offset in (extent.offset..end).step_by(READ_BYTES as usize) {
            let length = (end - offset).min(READ_BYTES);
            let bytes = match extent.is_data {
                true => disk.read(offset, length as u32).await.map_err(failed)?,
                false => vec![0; length as usize],
            };
            io::stdout().write_all(&bytes).map_err(of_output)?;
            progress.at(offset, Some(disk.size_bytes));
        }
        Ok(())
    };
    for_each_change(&disk, write, name).await?;
    disk.close().await;
    io::stdout().flush().map_err(of_output)
}

/// Writes an image to standard output. qemu-img needs random access, so it writes a temporary file.
async fn pipe_image(source: &Image, format: &str, progress: &mut Progress) -> Result<(), Failure> {
    let file = Arc::new(temporary_file()?);
    let image = Image::unnamed(Arc::clone(&file), "the temporary file in TMPDIR".to_owned());
    image.copy_from(format, source, progress).await?;
    io::copy(&mut &*file, &mut io::stdout()).and_then(|_| io::stdout().flush()).map_err(of_output)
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
        Some(format) => note(format_args!(
            "note: {name} begins like a {format} image and is copied as a raw disk; see --content-format"
        )),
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
