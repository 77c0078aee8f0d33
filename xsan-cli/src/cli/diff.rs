//! Changes of a volume between two snapshots: shown, written to a file, and applied to a copy.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use xsan_client::view::{self, volume::ExtentView};
use xsan_client::{
    Change, ChangesError, ChangesHead, ChangesWriter, ControlClient, DiskError, Extent, OpenVolume,
    VolumeError,
};
use xsan_nodekit::output::note;
use xsan_nodekit::size::Size;
use xsan_protocol::proto::{SnapshotStatus, TaskKind};

use super::job::{self, Job, unblocked};
use super::open::{Progress, for_each_change};
use super::partial::{Partial, is_standard_output};
use super::stdout;
use crate::failure::{About, Failure};
use crate::text::{Number, Text, table};

mod chain;
mod import;

pub use import::import;

/// Bytes of one read.
const PIECE: u64 = 1 << 20;
/// Reads in flight.
const PIECES: usize = 8;

type Output = Box<dyn Write + Send>;

pub async fn show(
    client: &ControlClient,
    volume: &str,
    from: &str,
    to: Option<&str>,
    as_json: bool,
) -> Result<String, Failure> {
    let (from, to) = (short_name(volume, from), to.map(|to| short_name(volume, to)));
    let name = to.map_or_else(|| volume.to_owned(), |to| format!("{volume}@{to}"));
    let since = format!("{volume}@{from}");
    let mut request = job::request(TaskKind::Export, &name, "volume diff", None);
    request.snapshots.push(since.clone());
    let job = Job::begin(client, request, &Progress::new("compared")).await?;
    let mut changes: Vec<Extent> = Vec::new();
    let collect = async |extent: Extent| {
        match changes.last_mut() {
            Some(last) if last.offset + last.length == extent.offset && last.is_data == extent.is_data => {
                last.length += extent.length;
            }
            _ => changes.push(extent),
        }
        Ok(())
    };
    let work = async {
        let ending = if to.is_some() {
            String::new()
        } else {
            job.take_own_snapshots(std::slice::from_ref(&name)).await?
        };
        let disk = OpenVolume::open_since(client, &format!("{name}{ending}"), Some(&since)).await?;
        for_each_change(&disk, collect).await?;
        disk.close().await;
        Ok(())
    };
    job.run(work).await?;
    if as_json {
        return Ok(view::json(Vec::from_iter(changes.iter().map(ExtentView::of))));
    }
    let rows = changes
        .iter()
        .map(|one| vec![one.offset.to_string(), one.length.to_string(), ExtentView::of(one).content.into()]);
    let total = changes.iter().map(|one| one.length).sum();
    let shown = table(&[Number("OFFSET"), Number("LENGTH"), Text("CONTENT")], rows);
    Ok(format!("{shown}\n{} changed", Size(total)))
}

/// The name of a snapshot without that of its volume. Users give it in both ways.
fn short_name<'a>(volume: &str, snapshot: &'a str) -> &'a str {
    snapshot.strip_prefix(volume).and_then(|rest| rest.strip_prefix('@')).unwrap_or(snapshot)
}

fn snapshot_named<'a>(snapshots: &'a [SnapshotStatus], name: &str) -> Option<&'a SnapshotStatus> {
    snapshots.iter().find(|status| status.snapshot.as_ref().is_some_and(|one| one.name == name))
}

fn of_file<T>(path: &Path, result: Result<T, impl Into<ChangesError>>) -> Result<T, Failure> {
    result.map_err(|error| Failure::Changes { path: path.display().to_string(), source: error.into() })
}

/// Writes the changes between two snapshots to a file. Without `from`, writes all data.
pub async fn export(
    client: &ControlClient,
    volume: &str,
    from: Option<&str>,
    to: &str,
    path: &Path,
    as_json: bool,
) -> Result<String, Failure> {
    let progress = &mut Progress::new("exported");
    let (from, to) = (from.map(|from| short_name(volume, from)), short_name(volume, to));
    let name = format!("{volume}@{to}");
    let since = from.map(|from| format!("{volume}@{from}"));
    let is_piped = is_standard_output(path);
    if !is_piped {
        check_absent(path)?;
    } else {
        stdout::check()?;
    }
    let mut request = job::request(TaskKind::Export, &name, "volume export-diff", Some(path));
    request.snapshots = since.iter().chain([&name]).cloned().collect();
    let job = Job::begin(client, request, progress).await?;
    let work = async {
        let disk = OpenVolume::open_since(client, &name, since.as_deref()).await?;
        let snapshots = client.list_snapshots(Some(volume)).await.about("volume", volume)?;
        let id_of = |name: &str| {
            let missing = || Failure::Disk {
                volume: volume.to_owned(),
                source: DiskError::NotFound(format!("snapshot {name} does not exist")),
            };
            snapshot_named(&snapshots, name).map(|status| status.content_id).ok_or_else(missing)
        };
        let head = ChangesHead {
            volume: volume.to_owned(),
            from: from.unwrap_or_default().to_owned(),
            to: to.to_owned(),
            size_bytes: disk.size_bytes(),
            content_ids: [since.as_deref().map_or(Ok(0), id_of)?, id_of(&name)?],
        };
        let partial = if is_piped { None } else { Some(of_file(path, Partial::new(path))?) };
        let output: Output = match &partial {
            Some(partial) => Box::new(of_file(path, File::create_new(&partial.file))?),
            None => Box::new(io::stdout()),
        };
        let written = write_changes(&disk, &head, output, path, progress).await?;
        disk.close().await;
        Ok((partial, written))
    };
    let (partial, written) = job.run(work).await?;
    progress.clear();
    if let Some(partial) = partial {
        check_absent(path)?;
        of_file(path, partial.finish())?;
    }
    let done = format!("{} of data exported from {name}", Size(written));
    let file = path.display().to_string();
    if is_piped {
        note(format_args!("{done}"));
        return Ok(String::new());
    }
    let fields = json!({ "exported": name, "from": since, "file": file, "data_bytes": written });
    Ok(if as_json { format!("{fields:#}") } else { format!("{done} to {file}") })
}

/// An existing file may be the only backup.
fn check_absent(path: &Path) -> Result<(), Failure> {
    match path.metadata() {
        Ok(_) => of_file(path, Err(io::Error::new(io::ErrorKind::AlreadyExists, "it exists already"))),
        Err(_) => Ok(()),
    }
}

/// Returns the bytes of data among the changes.
pub async fn write_changes(
    disk: &OpenVolume,
    head: &ChangesHead,
    output: Output,
    path: &Path,
    progress: &mut Progress,
) -> Result<u64, Failure> {
    let (sender, mut receiver) = mpsc::channel::<Option<Change>>(1);
    let own_head = head.clone();
    // `None` ends the changes. Without it, the file gets no end, so that readers know that it is incomplete.
    let write = unblocked(move || {
        let mut writer = ChangesWriter::new(BufWriter::new(output), &own_head)?;
        while let Some(change) = receiver.blocking_recv().ok_or(io::ErrorKind::Interrupted)? {
            writer.add(&change)?;
        }
        writer.finish().map(drop)
    });
    let write = async { of_file(path, write.await) };
    let read = async {
        let written = read_changes(disk, head, &sender, progress).await?;
        // If the writer has ended, its error counts.
        let _ = sender.send(None).await;
        Ok(written)
    };
    Ok(tokio::try_join!(write, read)?.1)
}

/// Sends all changes in order. Returns the bytes of data among them.
async fn read_changes(
    disk: &OpenVolume,
    head: &ChangesHead,
    sender: &mpsc::Sender<Option<Change>>,
    progress: &mut Progress,
) -> Result<u64, Failure> {
    let mut written = 0;
    let mut reads: VecDeque<JoinHandle<Result<Change, VolumeError>>> = VecDeque::new();
    let mut finish_one = async |read: JoinHandle<Result<Change, VolumeError>>| {
        let change = read.await.map_err(|error| Failure::System(error.into()))??;
        let (Change::Data { offset, .. } | Change::Zero { offset, .. }) = &change;
        progress.at(*offset, Some(disk.size_bytes()));
        if let Change::Data { data, .. } = &change {
            written += data.len() as u64;
        }
        // If the writer has ended, its error counts.
        let _ = sender.send(Some(change)).await;
        Ok::<(), Failure>(())
    };
    let add = async |extent: Extent| {
        if !extent.is_data && head.from.is_empty() {
            return Ok(());
        }
        let (mut at, end) = (extent.offset, extent.offset + extent.length);
        while at < end {
            let length = if extent.is_data { (end - at).min(PIECE) } else { end - at };
            let (disk, offset) = (disk.clone(), at);
            reads.push_back(tokio::spawn(async move {
                Ok(if extent.is_data {
                    Change::Data { offset, data: disk.read(offset, length as usize).await? }
                } else {
                    Change::Zero { offset, length }
                })
            }));
            at += length;
            if reads.len() >= PIECES {
                finish_one(reads.pop_front().expect("there are some")).await?;
            }
        }
        Ok(())
    };
    for_each_change(disk, add).await?;
    while let Some(read) = reads.pop_front() {
        finish_one(read).await?;
    }
    Ok(written)
}
