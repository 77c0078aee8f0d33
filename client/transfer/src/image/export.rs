//! Exports a volume or snapshot as a disk image, to a file or to a stream.
//!
//! Invariants
//! - An exported file has its name only once it is complete and on stable media.
//! - A volume is read from a snapshot of the export's task, so later writes do not change the file.
//! - Only the user decides that a volume holds an image. A guest can write any header to a raw disk.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use xsan_client::{ControlClient, OpenVolume};
use xsan_protocol::error::Code;
use xsan_protocol::proto::TaskKind;

use super::backing::{self, Chain};
use super::qemu::Image;
use super::scratch::{self, Scratch};
use super::server::Server;
use super::{ImageFormat, check_closed, content, is_pool_file};
use crate::error::TransferError;
use crate::error::image::ImageError;
use crate::job::{self, Job, unblocked};
use crate::location::Location;
use crate::monitor::{Meter, Monitor, Stage};
use crate::partial::Partial;
use crate::writer::all_changes;

/// Bytes of one read. The node reads its parts at the same time.
const READ_BYTES: u64 = 8 << 20;

#[derive(Clone, Debug)]
pub struct ExportOptions {
    /// That of a volume, or `VOLUME@SNAPSHOT`.
    pub name: String,
    /// `None`: that of the ending of the file's name, or else raw for a stream.
    pub format: Option<ImageFormat>,
    /// The format in which the volume holds the guest's disk.
    /// `None`: raw, but a file of a libvirt pool that looks like an image is refused.
    pub content_format: Option<ImageFormat>,
    /// Accept content that takes data from other files. The guest of a raw disk could name any file of this host.
    pub allow_external_files: bool,
    /// Replace an existing file.
    pub overwrite: bool,
    /// Holds the image for a stream, unless the bytes of the volume are copied as they are.
    pub temporary_directory: PathBuf,
}

impl ExportOptions {
    /// Exports a raw disk, and replaces no file.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            format: None,
            content_format: None,
            allow_external_files: false,
            overwrite: false,
            temporary_directory: scratch::DIRECTORY.into(),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Exported {
    pub format: ImageFormat,
    /// That of the guest's disk.
    pub size_bytes: u64,
    /// The space of the file. `None`: the image went to a stream.
    pub used_bytes: Option<u64>,
}

/// Copies a closed volume or a snapshot to a disk image.
pub async fn export(
    client: &ControlClient,
    monitor: &Monitor,
    target: Location,
    options: ExportOptions,
) -> Result<Exported, TransferError> {
    let ExportOptions { name, format, content_format, allow_external_files, overwrite, temporary_directory } =
        options;
    let (progress, scratch) = (&monitor.meter(Stage::Export), &Scratch(temporary_directory));
    let (file, stream) = target.into_parts();
    let (shown, is_piped) = (file.display().to_string(), stream.is_some());
    let format = format.or_else(|| ImageFormat::of_ending(&file)).or(is_piped.then_some(ImageFormat::Raw));
    let format = format.ok_or_else(|| ImageError::FormatUnknown { file: shown.clone() })?;
    if !is_piped {
        check_replaceable(&file, overwrite)?;
    }
    let mut request = job::request(TaskKind::Export, &name, "volume export", Some(&file));
    if name.contains('@') {
        request.snapshots.push(name.clone());
    } else {
        check_closed(client, &name, true).await?;
    }
    let of_file = |source| ImageError::File { file: shown.clone(), source };
    let job = Job::begin(client, monitor, request, progress.percent()).await?;
    let work = async {
        let source = source(&job, content_format, allow_external_files, scratch).await?;
        let Some(stream) = stream else {
            let partial = Partial::new(monitor, &file).map_err(of_file)?;
            Image::file(partial.path(), shown.clone())?
                .copy_from(format.name(), &source.image, progress)
                .await?;
            return Ok((Some(partial), source.size_bytes));
        };
        if format == ImageFormat::Raw && content_format.is_none_or(|format| format == ImageFormat::Raw) {
            pipe_bytes(client, &source.name, stream, progress).await?;
        } else {
            pipe_image(&source.image, format.name(), stream, scratch, progress).await?;
        }
        Ok((None, source.size_bytes))
    };
    let (partial, size_bytes) = match job.run(work).await {
        Ok(written) => written,
        Err(error) => return Err(with_loss(client, &name, error).await),
    };
    progress.clear();
    let Some(partial) = partial else { return Ok(Exported { format, size_bytes, used_bytes: None }) };
    check_replaceable(&file, overwrite)?;
    Ok(Exported { format, size_bytes, used_bytes: Some(partial.finish().map_err(of_file)?) })
}

/// Names lost blocks as the cause of a failure. `qemu-img` reports them only as an I/O error.
async fn with_loss(client: &ControlClient, name: &str, error: TransferError) -> TransferError {
    if error.code() != Code::ImageFailed || !error.to_string().contains("error while reading") {
        return error;
    }
    let volume = name.split_once('@').map_or(name, |(volume, _)| volume);
    let entry = client.get_volume(volume).await.ok().and_then(|status| status.volume);
    if !entry.is_some_and(|entry| entry.has_lost_blocks) {
        return error;
    }
    TransferError::BlocksLost { volume: name.to_owned() }
}

/// Writes all bytes of a volume to a stream.
async fn pipe_bytes(
    client: &ControlClient,
    name: &str,
    stream: File,
    progress: &Meter,
) -> Result<(), TransferError> {
    let (disk, stream) = (OpenVolume::open(client, name).await?, Arc::new(stream));
    let mut extents = all_changes(&disk);
    while let Some(extent) = extents.next().await? {
        let end = extent.offset + extent.length;
        for offset in (extent.offset..end).step_by(READ_BYTES as usize) {
            let length = (end - offset).min(READ_BYTES);
            let bytes = match extent.is_data {
                true => disk.read(offset, length as usize).await?,
                false => vec![0; length as usize],
            };
            let mut stream = Arc::clone(&stream);
            unblocked(move || stream.write_all(&bytes)).await.map_err(ImageError::Output)?;
            progress.at(offset, Some(disk.size_bytes()));
        }
    }
    disk.close().await;
    Ok(())
}

/// Writes an image to a stream. qemu-img needs random access, so it writes a temporary file.
async fn pipe_image(
    source: &Image,
    format: &str,
    mut stream: File,
    scratch: &Scratch,
    progress: &Meter,
) -> Result<(), ImageError> {
    let file = Arc::new(scratch.file()?);
    let image = Image::unnamed(Arc::clone(&file), "the temporary file in TMPDIR".to_owned());
    image.copy_from(format, source, progress).await?;
    unblocked(move || io::copy(&mut &*file, &mut stream)).await.map(drop).map_err(ImageError::Output)
}

/// The guest's disk in a volume or snapshot.
struct Source {
    image: Image,
    size_bytes: u64,
    /// The snapshot that is read. In a cluster without tasks, it may be a volume.
    name: String,
}

/// Finds the guest's disk. Takes snapshots of a volume and of its backing files in pools.
async fn source(
    job: &Job<'_>,
    format: Option<ImageFormat>,
    allow_external_files: bool,
    scratch: &Scratch,
) -> Result<Source, TransferError> {
    let (client, name) = (job.client, job.volume.as_str());
    let mut volumes = vec![name.to_owned()];
    // Only a snapshot shows the next backing file for certain. So each further one needs new snapshots of all.
    loop {
        let ending =
            if name.contains('@') { String::new() } else { job.take_own_snapshots(&volumes).await? };
        let source = top(client, job.monitor, name, format!("{name}{ending}"), format).await?;
        if format.is_none_or(|format| format == ImageFormat::Raw) {
            return Ok(source);
        }
        let info = source.image.info(None).await?;
        let source = Source { size_bytes: info.size_bytes, ..source };
        match &info.other_file {
            Some(other) if !allow_external_files => {
                return Err(ImageError::External { image: name.to_owned(), other: other.clone() }.into());
            }
            Some(other) if name.contains('@') => backing::check(client, name, other).await?,
            _ => {}
        }
        if ending.is_empty() {
            return Ok(source);
        }
        match backing::chain(client, &volumes, &ending, &info).await? {
            Chain::Lacks(volume) => volumes.push(volume),
            Chain::Whole(below) => {
                return Ok(Source {
                    image: source.image.with_backing(&below, info.size_bytes, scratch).await?,
                    ..source
                });
            }
        }
    }
}

/// Describes the content of `name`, as its snapshot `read` has it.
async fn top(
    client: &ControlClient,
    monitor: &Monitor,
    name: &str,
    read: String,
    format: Option<ImageFormat>,
) -> Result<Source, TransferError> {
    let disk = OpenVolume::open(client, &read).await?;
    let (address, size_bytes) = (disk.address().await, disk.size_bytes());
    let seen = if format.is_none() { content::format_of(&disk).await? } else { None };
    disk.close().await;
    match seen {
        Some(format) if is_pool_file(name) => {
            return Err(ImageError::ContentIsImage { volume: name.to_owned(), format }.into());
        }
        // XSAN attaches other volumes as raw disks, and a guest must not be able to stop its own backup.
        Some(format) => monitor.note(format_args!(
            "{name} begins like a {format} image and is copied as a raw disk; see --content-format"
        )),
        None => {}
    }
    let mut image =
        Image::volume(format.unwrap_or(ImageFormat::Raw).name(), &Server::at(client, address).await?, &read);
    name.clone_into(&mut image.shown);
    Ok(Source { image, size_bytes, name: read })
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
