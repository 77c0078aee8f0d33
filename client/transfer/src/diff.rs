//! Changes of a volume between two snapshots: listed, written to a file, and applied to a copy.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;

use tokio::sync::mpsc;
use xsan_client::{
    Change, ChangesError, ChangesHead, ChangesWriter, ControlClient, DiskError, Extent, OpenVolume,
};
use xsan_protocol::proto::{SnapshotStatus, TaskKind};

use crate::error::{About, TransferError};
use crate::job::{self, Job, unblocked};
use crate::location::Location;
use crate::monitor::{Meter, Monitor, Stage};
use crate::pages::Differences;
use crate::partial::Partial;
use crate::writer::all_changes;

mod chain;
mod import;

pub use crate::error::Difference;
pub use import::{ImportOptions, Step, import};

/// Changes that wait for the writer of their file.
const CHANGES_QUEUED: usize = 16;

/// Snapshots are named with or without their volume.
#[derive(Clone, Debug, Default)]
pub struct ExportOptions {
    pub volume: String,
    /// The older snapshot. `None`: all data is written.
    pub from: Option<String>,
    /// The newer snapshot.
    pub to: String,
}

#[derive(Clone, Debug)]
pub struct Exported {
    /// The older snapshot, as `VOLUME@SNAPSHOT`.
    pub from: Option<String>,
    /// The newer snapshot, in the same form.
    pub to: String,
    /// The bytes of data among the changes.
    pub data_bytes: u64,
}

/// Returns the ranges that have changed between two snapshots, in order. Without `to`, it compares the volume.
pub async fn changes(
    client: &ControlClient,
    monitor: &Monitor,
    volume: &str,
    from: &str,
    to: Option<&str>,
) -> Result<Vec<Extent>, TransferError> {
    let (from, to) = (short_name(volume, from), to.map(|to| short_name(volume, to)));
    let name = to.map_or_else(|| volume.to_owned(), |to| format!("{volume}@{to}"));
    let since = format!("{volume}@{from}");
    let mut request = job::request(TaskKind::Export, &name, "volume diff", None);
    request.snapshots.push(since.clone());
    let job = Job::begin(client, monitor, request, Arc::default()).await?;
    let work = async {
        let ending = if to.is_some() {
            String::new()
        } else {
            job.take_own_snapshots(std::slice::from_ref(&name)).await?
        };
        let disk = OpenVolume::open_since(client, &format!("{name}{ending}"), Some(&since)).await?;
        let (mut extents, mut changes) = (all_changes(&disk), Vec::<Extent>::new());
        while let Some(extent) = extents.next().await? {
            match changes.last_mut() {
                Some(last)
                    if last.offset + last.length == extent.offset && last.is_data == extent.is_data =>
                {
                    last.length += extent.length;
                }
                _ => changes.push(extent),
            }
        }
        disk.close().await;
        Ok(changes)
    };
    job.run(work).await
}

/// The name of a snapshot without that of its volume. Users give it in both ways.
fn short_name<'a>(volume: &str, snapshot: &'a str) -> &'a str {
    snapshot.strip_prefix(volume).and_then(|rest| rest.strip_prefix('@')).unwrap_or(snapshot)
}

fn snapshot_named<'a>(snapshots: &'a [SnapshotStatus], name: &str) -> Option<&'a SnapshotStatus> {
    snapshots.iter().find(|status| status.snapshot.as_ref().is_some_and(|one| one.name == name))
}

fn of_file<T>(path: &Path, result: Result<T, impl Into<ChangesError>>) -> Result<T, TransferError> {
    result.map_err(|error| TransferError::Changes { path: path.display().to_string(), source: error.into() })
}

/// Writes the changes between two snapshots to a stream, or to a file that must not exist.
pub async fn export(
    client: &ControlClient,
    monitor: &Monitor,
    target: Location,
    options: ExportOptions,
) -> Result<Exported, TransferError> {
    let (progress, volume) = (&monitor.meter(Stage::Export), options.volume.as_str());
    let (path, stream) = target.into_parts();
    let path = path.as_path();
    let (from, to) =
        (options.from.as_deref().map(|from| short_name(volume, from)), short_name(volume, &options.to));
    let name = format!("{volume}@{to}");
    let since = from.map(|from| format!("{volume}@{from}"));
    if stream.is_none() {
        check_absent(path)?;
    }
    let mut request = job::request(TaskKind::Export, &name, "volume export-diff", Some(path));
    request.snapshots = since.iter().chain([&name]).cloned().collect();
    let job = Job::begin(client, monitor, request, progress.percent()).await?;
    let work = async {
        let disk = OpenVolume::open_since(client, &name, since.as_deref()).await?;
        let snapshots = client.list_snapshots(Some(volume)).await.about("volume", volume)?;
        let id_of = |name: &str| {
            let missing = || TransferError::Disk {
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
        let (partial, output) = match stream {
            Some(stream) => (None, stream),
            None => {
                let partial = of_file(path, Partial::new(monitor, path))?;
                let file = of_file(path, File::create(partial.path()))?;
                (Some(partial), file)
            }
        };
        let written = write_changes(client, (&disk, since.as_deref()), &head, output, path, progress).await?;
        disk.close().await;
        Ok((partial, written))
    };
    let (partial, data_bytes) = job.run(work).await?;
    progress.clear();
    if let Some(partial) = partial {
        check_absent(path)?;
        of_file(path, partial.finish())?;
    }
    Ok(Exported { from: since, to: name, data_bytes })
}

/// An existing file may be the only backup.
fn check_absent(path: &Path) -> Result<(), TransferError> {
    match path.metadata() {
        Ok(_) => of_file(path, Err(io::Error::new(io::ErrorKind::AlreadyExists, "it exists already"))),
        Err(_) => Ok(()),
    }
}

/// Returns the bytes of data among the changes. `disk` was opened with the snapshot `since`.
pub(crate) async fn write_changes(
    client: &ControlClient,
    (disk, since): (&OpenVolume, Option<&str>),
    head: &ChangesHead,
    output: impl Write + Send + 'static,
    path: &Path,
    progress: &Meter,
) -> Result<u64, TransferError> {
    let (sender, mut receiver) = mpsc::channel::<Option<Change>>(CHANGES_QUEUED);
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
        let base = match since {
            Some(since) => Some(OpenVolume::open(client, since).await?),
            None => None,
        };
        let written = read_changes((disk, base.as_ref()), &sender, progress).await?;
        if let Some(base) = base {
            base.close().await;
        }
        // If the writer has ended, its error counts.
        let _ = sender.send(None).await;
        Ok(written)
    };
    Ok(tokio::try_join!(write, read)?.1)
}

/// Sends all changes in order. Returns the bytes of data among them.
async fn read_changes(
    (disk, base): (&OpenVolume, Option<&OpenVolume>),
    sender: &mpsc::Sender<Option<Change>>,
    progress: &Meter,
) -> Result<u64, TransferError> {
    let (mut differences, mut written) = (Differences::new(disk, base, 0..disk.size_bytes()), 0);
    while let Some(batch) = differences.next().await? {
        for change in batch.changes {
            if let Change::Data { data, .. } = &change {
                written += data.len() as u64;
            }
            // If the writer has ended, its error counts.
            let _ = sender.send(Some(change)).await;
        }
        progress.at(batch.end, Some(disk.size_bytes()));
    }
    Ok(written)
}
