//! Exports a volume or snapshot as a disk image, to a file or to standard output.
//!
//! Invariants
//! - An exported file has its name only once it is complete and on stable media.
//! - A volume is read from a snapshot of the export's task, so later writes do not change the file.
//! - Only the user decides that a volume holds an image. A guest can write any header to a raw disk.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use serde_json::json;
use xsan_client::{ControlClient, Extent, OpenVolume};
use xsan_nodekit::output::note;
use xsan_nodekit::size::Size;
use xsan_protocol::error::Code;
use xsan_protocol::proto::TaskKind;

use super::backing::{self, Chain};
use super::error::ImageError;
use super::qemu::Image;
use super::server::Server;
use super::source::temporary_file;
use super::{check_closed, content, is_pool_file};
use crate::cli::job::{self, Job, unblocked};
use crate::cli::open::{Progress, for_each_change};
use crate::cli::partial::{Partial, is_standard_output};
use crate::cli::stdout;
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
    } else {
        stdout::check()?;
    }
    let mut request = job::request(TaskKind::Export, &name, "volume export", Some(&file));
    if name.contains('@') {
        request.snapshots.push(name.clone());
    } else {
        check_closed(client, &name, true).await?;
    }
    let of_file = |source| ImageError::File { file: shown.clone(), source };
    let job = Job::begin(client, request, progress).await?;
    let work = async {
        let source = source(&job, content_format, allow_external_files).await?;
        if !is_piped {
            let partial = Partial::new(&file).map_err(of_file)?;
            Image::file(&partial.file, shown.clone())?.copy_from(format, &source.image, progress).await?;
            return Ok(Some((partial, source.size_bytes)));
        }
        if format == "raw" && content_format.is_none_or(|format| format == ImageFormat::Raw) {
            pipe_bytes(client, &source.name, progress).await?;
        } else {
            pipe_image(&source.image, format, progress).await?;
        }
        Ok(None)
    };
    let written = match job.run(work).await {
        Ok(written) => written,
        Err(failure) => return Err(with_loss(client, &name, failure).await),
    };
    progress.clear();
    let Some((partial, size_bytes)) = written else {
        note(format_args!("{name} exported in the format {format}"));
        return Ok(String::new());
    };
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

/// Names lost blocks as the cause of a failure. `qemu-img` reports them only as an I/O error.
async fn with_loss(client: &ControlClient, name: &str, failure: Failure) -> Failure {
    if failure.code() != Code::ImageFailed || !failure.to_string().contains("error while reading") {
        return failure;
    }
    let volume = name.split_once('@').map_or(name, |(volume, _)| volume);
    let entry = client.get_volume(volume).await.ok().and_then(|status| status.volume);
    if !entry.is_some_and(|entry| entry.has_lost_blocks) {
        return failure;
    }
    let code = Code::BlocksLost;
    let (message, remedy) = (code.what().to_owned(), code.remedy().to_owned());
    Failure::Host { code, object: format!("volume {name}"), message, remedy }
}

fn of_output(source: io::Error) -> Failure {
    ImageError::File { file: "standard output".to_owned(), source }.into()
}

/// Writes all bytes of a volume to standard output.
async fn pipe_bytes(client: &ControlClient, name: &str, progress: &mut Progress) -> Result<(), Failure> {
    let disk = OpenVolume::open(client, name).await?;
    let write = async |extent: Extent| {
        let end = extent.offset + extent.length;
        for offset in (extent.offset..end).step_by(READ_BYTES as usize) {
            let length = (end - offset).min(READ_BYTES);
            let bytes = match extent.is_data {
                true => disk.read(offset, length as usize).await?,
                false => vec![0; length as usize],
            };
            unblocked(move || io::stdout().write_all(&bytes)).await.map_err(of_output)?;
            progress.at(offset, Some(disk.size_bytes()));
        }
        Ok(())
    };
    for_each_change(&disk, write).await?;
    disk.close().await;
    unblocked(|| io::stdout().flush()).await.map_err(of_output)
}

/// Writes an image to standard output. qemu-img needs random access, so it writes a temporary file.
async fn pipe_image(source: &Image, format: &str, progress: &mut Progress) -> Result<(), Failure> {
    let file = Arc::new(temporary_file()?);
    let image = Image::unnamed(Arc::clone(&file), "the temporary file in TMPDIR".to_owned());
    image.copy_from(format, source, progress).await?;
    unblocked(move || io::copy(&mut &*file, &mut io::stdout()).and_then(|_| io::stdout().flush()))
        .await
        .map_err(of_output)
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
) -> Result<Source, Failure> {
    let (client, name) = (job.client, job.volume.as_str());
    let mut volumes = vec![name.to_owned()];
    // Only a snapshot shows the next backing file for certain. So each further one needs new snapshots of all.
    loop {
        let ending =
            if name.contains('@') { String::new() } else { job.take_own_snapshots(&volumes).await? };
        let source = top(client, name, format!("{name}{ending}"), format).await?;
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
                    image: source.image.with_backing(&below, info.size_bytes).await?,
                    ..source
                });
            }
        }
    }
}

/// Describes the content of `name`, as its snapshot `read` has it.
async fn top(
    client: &ControlClient,
    name: &str,
    read: String,
    format: Option<ImageFormat>,
) -> Result<Source, Failure> {
    let disk = OpenVolume::open(client, &read).await?;
    let (address, size_bytes) = (disk.address().await, disk.size_bytes());
    let seen = if format.is_none() { content::format_of(&disk).await? } else { None };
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
