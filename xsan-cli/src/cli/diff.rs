//! Changes of a volume between two snapshots: shown, written to a file, and applied to a copy.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::path::Path;

use serde_json::{Value, json};
use tokio::task::{JoinHandle, JoinSet};
use xsan_client::{
    Change, ChangesError, ChangesHead, ChangesReader, ChangesWriter, ControlClient, Disk, DiskError, Extent,
};
use xsan_nodekit::size::Size;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{ResizeVolumeRequest, SnapshotStatus};

use super::open::{Progress, for_each_change, open, when_closed, zero};
use super::partial::{Partial, Signals};
use crate::failure::{About, Failure};
use crate::text::{Number, Text, table};

/// Bytes of one read or write.
const PIECE: u64 = 1 << 20;
/// Reads or writes in flight.
const PIECES: usize = 8;

pub async fn show(
    client: &ControlClient,
    volume: &str,
    from: &str,
    to: Option<&str>,
    as_json: bool,
) -> Result<String, Failure> {
    let (from, to) = (short_name(volume, from), to.map(|to| short_name(volume, to)));
    let name = to.map_or_else(|| volume.to_owned(), |to| format!("{volume}@{to}"));
    let disk = open(client, &name, Some(&format!("{volume}@{from}"))).await?;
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
    for_each_change(&disk, collect, &name).await?;
    disk.close().await;
    let content = |extent: &Extent| if extent.is_data { "data" } else { "zero" };
    if as_json {
        let fields =
            |one: &Extent| json!({ "offset": one.offset, "length": one.length, "content": content(one) });
        return Ok(format!("{:#}", Value::from_iter(changes.iter().map(fields))));
    }
    let rows =
        changes.iter().map(|one| vec![one.offset.to_string(), one.length.to_string(), content(one).into()]);
    let total = changes.iter().map(|one| one.length).sum();
    let shown = table(&[Number("OFFSET"), Number("LENGTH"), Text("CONTENT")], rows);
    Ok(format!("{shown}\n{} changed", Size(total)))
}

/// The name of a snapshot without that of its volume. Users give it in both ways.
fn short_name<'a>(volume: &str, snapshot: &'a str) -> &'a str {
    snapshot.strip_prefix(volume).and_then(|rest| rest.strip_prefix('@')).unwrap_or(snapshot)
}

fn content_id(snapshots: &[SnapshotStatus], name: &str) -> Option<u64> {
    let is_it = |status: &&SnapshotStatus| status.snapshot.as_ref().is_some_and(|one| one.name == name);
    snapshots.iter().find(is_it).map(|status| status.content_id)
}

fn is_standard(path: &Path) -> bool {
    path == Path::new("-")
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
    let (from, to) = (from.map(|from| short_name(volume, from)), short_name(volume, to));
    let name = format!("{volume}@{to}");
    let since = from.map(|from| format!("{volume}@{from}"));
    let disk = open(client, &name, since.as_deref()).await?;
    // If one of the names gets another snapshot from now on, the export fails.
    let snapshots = client.list_snapshots(Some(volume)).await.about("volume", volume)?;
    let id_of = |name: &str| {
        let missing = || Failure::Disk {
            volume: volume.to_owned(),
            source: DiskError::NotFound(format!("snapshot {name} does not exist")),
        };
        content_id(&snapshots, name).ok_or_else(missing)
    };
    let head = ChangesHead {
        volume: volume.to_owned(),
        from: from.unwrap_or_default().to_owned(),
        to: to.to_owned(),
        size_bytes: disk.size_bytes,
        content_ids: [since.as_deref().map_or(Ok(0), id_of)?, id_of(&name)?],
    };
    let written = write_file(&disk, &head, path).await?;
    disk.close().await;
    let done = format!("{} of data exported from {name}", Size(written));
    let file = path.display().to_string();
    if is_standard(path) {
        eprintln!("{done}");
        return Ok(String::new());
    }
    let fields = json!({ "exported": name, "from": since, "file": file, "data_bytes": written });
    Ok(if as_json { format!("{fields:#}") } else { format!("{done} to {file}") })
}

/// Writes the changes to standard output, or to a new file that appears once it is on stable media.
async fn write_file(disk: &Disk, head: &ChangesHead, path: &Path) -> Result<u64, Failure> {
    if is_standard(path) {
        return write_changes(disk, head, io::stdout().lock(), path).await;
    }
    // An existing file may be the only backup.
    let check_absent = || match path.symlink_metadata() {
        Ok(_) => of_file(path, Err(io::Error::new(io::ErrorKind::AlreadyExists, "it exists already"))),
        Err(_) => Ok(()),
    };
    check_absent()?;
    let mut signals = Signals::new().map_err(Failure::System)?;
    let partial = of_file(path, Partial::new(path))?;
    let file = of_file(path, File::create_new(&partial.file))?;
    let written = signals.unless_interrupted(write_changes(disk, head, file, path)).await?;
    check_absent()?;
    of_file(path, partial.finish(path))?;
    Ok(written)
}

/// Returns the bytes of data among the changes.
async fn write_changes(
    disk: &Disk,
    head: &ChangesHead,
    output: impl Write,
    path: &Path,
) -> Result<u64, Failure> {
    let name = format!("{}@{}", head.volume, head.to);
    let mut writer = of_file(path, ChangesWriter::new(BufWriter::new(output), head))?;
    let (mut progress, mut written) = (Progress::new("exported", disk.size_bytes), 0);
    let mut reads: VecDeque<JoinHandle<Result<Change, DiskError>>> = VecDeque::new();
    let mut finish_one = async |read: JoinHandle<Result<Change, DiskError>>| {
        let change = read.await.map_err(|error| Failure::System(error.into()))?;
        let change = change.map_err(|source| Failure::Disk { volume: name.clone(), source })?;
        let (Change::Data { offset, .. } | Change::Zero { offset, .. }) = &change;
        progress.at(*offset);
        if let Change::Data { data, .. } = &change {
            written += data.len() as u64;
        }
        of_file(path, writer.add(&change))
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
                    Change::Data { offset, data: disk.read(offset, length as u32).await? }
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
    for_each_change(disk, add, &name).await?;
    while let Some(read) = reads.pop_front() {
        finish_one(read).await?;
    }
    of_file(path, writer.finish())?;
    Ok(written)
}

/// Opens a file or a pipe. A file is checked first, so that a damaged one changes nothing.
fn open_checked(path: &Path) -> Result<Box<dyn Read>, ChangesError> {
    if is_standard(path) {
        return Ok(Box::new(io::stdin().lock()));
    }
    let mut file = File::open(path)?;
    if file.metadata()?.is_file() {
        ChangesReader::new(BufReader::new(&file))?.try_for_each(|change| change.map(drop))?;
        file.rewind()?;
    }
    Ok(Box::new(file))
}

/// Applies the changes in a file to a volume, and takes the snapshot that they lead to.
pub async fn import(
    client: &ControlClient,
    volume: &str,
    path: &Path,
    trust_base: bool,
    as_json: bool,
) -> Result<String, Failure> {
    let changes = of_file(path, open_checked(path).map(BufReader::new).and_then(ChangesReader::new))?;
    let head = changes.head.clone();
    let disk = open_copy(client, volume, &head, trust_base).await?;
    let snapshot = format!("{volume}@{}", head.to);
    let work = async {
        let written = apply(&disk, volume, changes, path).await?;
        disk.close().await;
        Ok(written)
    };
    let written = work.await.map_err(|source: Failure| Failure::ImportIncomplete {
        volume: volume.to_owned(),
        base: head.from.clone(),
        source: Box::new(source),
    })?;
    let taken = client.create_snapshots_of_copies(std::slice::from_ref(&snapshot), head.content_ids[1]).await;
    if taken.as_ref().is_err_and(|error| error.code() != Code::SnapshotUnflushed) {
        eprintln!(
            "note: all changes are imported; only the snapshot is missing: xsan-cli snapshot create {snapshot}; \
            the next import then needs --trust-base"
        );
    }
    taken.about("snapshot", &snapshot)?;
    let origin = format!("{}@{}", head.volume, head.to);
    if as_json {
        return Ok(format!(
            "{:#}",
            json!({ "imported": origin, "snapshot": snapshot, "data_bytes": written })
        ));
    }
    Ok(format!("{} of data imported; {snapshot} has the content of {origin}", Size(written)))
}

/// Writes all changes to the volume. Returns the bytes of data among them.
async fn apply(
    disk: &Disk,
    volume: &str,
    changes: ChangesReader<impl Read>,
    path: &Path,
) -> Result<u64, Failure> {
    let failed = |source| Failure::Disk { volume: volume.to_owned(), source };
    let (mut progress, mut written) = (Progress::new("imported", disk.size_bytes), 0);
    let mut writes = JoinSet::new();
    let ended = |write: Result<Result<(), DiskError>, tokio::task::JoinError>| {
        write.map_err(|error| Failure::System(error.into()))?.map_err(failed)
    };
    for change in changes {
        let change = of_file(path, change)?;
        if writes.len() >= PIECES
            && let Some(write) = writes.join_next().await
        {
            ended(write)?;
        }
        if let Change::Data { offset, data } = &change {
            written += data.len() as u64;
            progress.at(*offset);
        }
        let disk = disk.clone();
        writes.spawn(async move {
            match change {
                Change::Data { offset, data } => disk.write(offset, &data).await,
                Change::Zero { offset, length } => zero(&disk, offset, length).await,
            }
        });
    }
    while let Some(write) = writes.join_next().await {
        ended(write)?;
    }
    disk.flush().await.map_err(failed)?;
    Ok(written)
}

/// Opens a volume, and checks that it has the content that the changes build on.
async fn open_copy(
    client: &ControlClient,
    volume: &str,
    head: &ChangesHead,
    trust_base: bool,
) -> Result<Disk, Failure> {
    let differs = |why: String| Failure::ContentDiffers { volume: volume.to_owned(), why };
    let status = when_closed(client, volume).await?;
    if !status.attached.is_empty() {
        return Err(differs(format!("is open at {}; close it there first", status.attached.join(", "))));
    }
    let size_bytes = status.volume.unwrap_or_default().size_bytes;
    if size_bytes > head.size_bytes {
        let (own, other) = (Size(size_bytes), Size(head.size_bytes));
        let shrink = format!("xsan-cli volume resize {volume} --size {} --allow-shrink", head.size_bytes);
        return Err(differs(format!(
            "has {own}, and the changes are for a volume of {other}; shrink it with {shrink}"
        )));
    }
    let since = (!head.from.is_empty()).then(|| format!("{volume}@{}", head.from));
    let snapshots = client.list_snapshots(Some(volume)).await.about("volume", volume)?;
    if let Some(since) = &since {
        let missing = || differs(format!("lacks the snapshot {since}, which the changes build on"));
        let (own, wanted) = (content_id(&snapshots, since).ok_or_else(missing)?, head.content_ids[0]);
        if wanted == 0 {
            eprintln!("warning: the file has no id of its older snapshot; only the name {since} is checked");
        } else if own != wanted && !trust_base {
            let origin = format!("{}@{}", head.volume, head.from);
            return Err(Failure::OtherBase { snapshot: since.clone(), origin });
        }
    }
    if content_id(&snapshots, &format!("{volume}@{}", head.to)).is_some() {
        return Err(differs(format!("has a snapshot {} already", head.to)));
    }
    let disk = open(client, volume, since.as_deref()).await?;
    let check = async |extent: Extent| match &since {
        Some(since) => Err(differs(format!("has changed since its snapshot {since}; roll it back first"))),
        None if extent.is_data => {
            Err(differs("has data; a complete backup needs an empty volume".to_owned()))
        }
        None => Ok(()),
    };
    for_each_change(&disk, check, volume).await?;
    if size_bytes == head.size_bytes {
        return Ok(disk);
    }
    disk.close().await;
    let request =
        ResizeVolumeRequest { name: volume.to_owned(), size_bytes: head.size_bytes, allow_shrink: false };
    client.resize_volume(request).await.about("volume", volume)?;
    let disk = open(client, volume, None).await?;
    if since.is_none() {
        // A volume that was shrunk has old data there, and a complete backup lists no zeroes.
        let zeroed = zero(&disk, size_bytes, head.size_bytes - size_bytes).await;
        zeroed.map_err(|source| Failure::Disk { volume: volume.to_owned(), source })?;
    }
    Ok(disk)
}
