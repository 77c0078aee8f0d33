//! Applies files with changes to a copy of their volume. One input may join several files.
//!
//! Invariants
//! - A snapshot is taken only after all changes that lead to it were applied and checked.
//! - A regular file is read once before anything changes, so a damaged one changes nothing.
//! - A copy shrinks only while it is empty or equals its snapshot, so no data is lost.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::path::Path;

use serde_json::json;
use xsan_client::{Change, ChangesError, ChangesHead, ChangesReader, ControlClient, Disk, Extent};
use xsan_nodekit::output::note;
use xsan_nodekit::size::Size;
use xsan_protocol::error::Code;
use xsan_protocol::proto::SnapshotStatus;
use xsan_protocol::units::PAGE_SIZE;

use super::{of_file, snapshot_named};
use crate::cli::image::ImageError;
use crate::cli::image::compressed::{Compression, Input, peek};
use crate::cli::open::{Progress, Writer, erase, for_each_change, open, resize, when_closed};
use crate::failure::{About, Failure};

const ROLL_BACK: &str = "roll it back to that snapshot with xsan-cli snapshot rollback; else import a complete backup into a new volume";

/// The files of one input, one after the other.
struct Chain<'a> {
    input: BufReader<Input<'a>>,
    path: &'a Path,
    /// The snapshot that the last file leads to.
    last: Option<String>,
}

impl<'a> Chain<'a> {
    fn new(input: Input<'a>, path: &'a Path) -> Result<Self, Failure> {
        let (head, input) = of_file(path, peek(input, Compression::HEAD_BYTES))?;
        let input = match Compression::of(&head) {
            Some(compression) => compression.decoder(input),
            None => input,
        };
        Ok(Self { input: BufReader::new(input), path, last: None })
    }

    /// Opens a file or a pipe.
    fn open(path: &'a Path) -> Result<Self, Failure> {
        if path == Path::new("-") {
            return Self::new(Box::new(io::stdin().lock()), path);
        }
        let mut file = of_file(path, File::open(path))?;
        if of_file(path, file.metadata())?.is_file() {
            let mut chain = Chain::new(Box::new(&file), path)?;
            while let Some(changes) = chain.next_file()? {
                skip(changes, path)?;
            }
            drop(chain);
            of_file(path, file.rewind())?;
        }
        Self::new(Box::new(file), path)
    }

    /// Begins the next file. All changes of the last one must have been read.
    fn next_file(&mut self) -> Result<Option<ChangesReader<&mut BufReader<Input<'a>>>>, Failure> {
        let path = self.path;
        if self.last.is_some()
            && self.input.fill_buf().map_err(|error| unreadable(path, error.into()))?.is_empty()
        {
            return Ok(None);
        }
        match (ChangesReader::new(&mut self.input), self.last.take()) {
            (Ok(changes), _) => {
                self.last = Some(format!("{}@{}", changes.head.volume, changes.head.to));
                Ok(Some(changes))
            }
            (Err(ChangesError::Kind), Some(snapshot)) => {
                Err(ImageError::BytesBehindChanges { file: path.display().to_string(), snapshot }.into())
            }
            (Err(error), _) => Err(unreadable(path, error)),
        }
    }
}

fn unreadable(path: &Path, error: ChangesError) -> Failure {
    let path = path.display().to_string();
    match error {
        ChangesError::Io(error) => ImageError::unreadable(&path, error).into(),
        source => Failure::Changes { path, source },
    }
}

/// Reads and checks changes without applying them.
fn skip(mut changes: ChangesReader<impl Read>, path: &Path) -> Result<(), Failure> {
    changes.try_for_each(|change| change.map(drop)).map_err(|error| unreadable(path, error))
}

/// The outcome for one file of the input.
struct Step {
    origin: String,
    snapshot: String,
    /// `None`: an earlier command has imported it.
    data_bytes: Option<u64>,
}

/// Applies the changes in a file to a volume, and takes the snapshots that they lead to.
pub async fn import(
    client: &ControlClient,
    volume: &str,
    path: &Path,
    trust_base: bool,
    as_json: bool,
) -> Result<String, Failure> {
    let progress = &mut Progress::new("imported");
    let (mut chain, mut steps) = (Chain::open(path)?, Vec::new());
    let work = async {
        while let Some(changes) = chain.next_file()? {
            steps.push(import_one(client, volume, changes, path, trust_base, progress).await?);
        }
        Ok(())
    };
    let result: Result<(), Failure> = work.await;
    if let Err(cause) = result {
        return Err(match steps.pop() {
            Some(Step { snapshot, .. }) => {
                ImageError::ChainBroken { snapshot, cause: Box::new(cause) }.into()
            }
            None => cause,
        });
    }
    // A single file that changes nothing is most likely the wrong one.
    if let [Step { snapshot, data_bytes: None, .. }] = &steps[..] {
        return Err(has_snapshot(volume, super::short_name(volume, snapshot)));
    }
    Ok(describe(&steps, as_json))
}

fn describe(steps: &[Step], as_json: bool) -> String {
    if as_json {
        let last = steps.last().expect("an input has a file");
        let data_bytes: u64 = steps.iter().filter_map(|step| step.data_bytes).sum();
        let snapshots = |is_new: bool| -> Vec<&str> {
            steps
                .iter()
                .filter(|step| step.data_bytes.is_some() == is_new)
                .map(|step| &*step.snapshot)
                .collect()
        };
        let fields = json!({
            "imported": last.origin, "snapshot": last.snapshot, "data_bytes": data_bytes,
            "snapshots": snapshots(true), "skipped": snapshots(false),
        });
        return format!("{fields:#}");
    }
    let line = |Step { origin, snapshot, data_bytes }: &Step| match data_bytes {
        Some(bytes) => format!("{} of data imported; {snapshot} has the content of {origin}", Size(*bytes)),
        None => format!("{snapshot} has the content of {origin} already"),
    };
    steps.iter().map(line).collect::<Vec<_>>().join("\n")
}

async fn import_one(
    client: &ControlClient,
    volume: &str,
    changes: ChangesReader<impl Read>,
    path: &Path,
    trust_base: bool,
    progress: &mut Progress,
) -> Result<Step, Failure> {
    let head = changes.head.clone();
    let (origin, snapshot) = (format!("{}@{}", head.volume, head.to), format!("{volume}@{}", head.to));
    let snapshots = client.list_snapshots(Some(volume)).await.about("volume", volume)?;
    if let Some(present) = snapshot_named(&snapshots, &snapshot) {
        if head.content_ids[1] == 0 || present.content_id != head.content_ids[1] {
            return Err(has_snapshot(volume, &head.to));
        }
        skip(changes, path)?;
        return Ok(Step { origin, snapshot, data_bytes: None });
    }
    let size_bytes = check_copy(client, volume, &head, &snapshots, trust_base).await?;
    if size_bytes != head.size_bytes {
        resize(client, volume, head.size_bytes, true).await?;
    }
    let work = async {
        let disk = open(client, volume, None).await?;
        if head.from.is_empty() {
            // A volume that was shrunk may have old data there, and a complete backup lists no zeroes.
            erase(&disk, size_bytes..head.size_bytes, volume).await?;
        }
        let written = apply(&disk, volume, changes, path, progress).await?;
        disk.close().await;
        Ok(written)
    };
    let written = work.await.map_err(|source: Failure| Failure::ImportIncomplete {
        volume: volume.to_owned(),
        base: head.from.clone(),
        source: Box::new(source),
    })?;
    progress.clear();
    let taken = client.create_snapshots_of_copies(std::slice::from_ref(&snapshot), head.content_ids[1]).await;
    if taken.as_ref().is_err_and(|error| error.code() != Code::SnapshotUnflushed) {
        note(format_args!(
            "note: all changes are imported; only the snapshot is missing: xsan-cli snapshot create {snapshot}; \
            the next import then needs --trust-base"
        ));
    }
    taken.about("snapshot", &snapshot)?;
    Ok(Step { origin, snapshot, data_bytes: Some(written) })
}

/// Writes all changes to the volume. Returns the bytes of data among them.
async fn apply(
    disk: &Disk,
    volume: &str,
    changes: ChangesReader<impl Read>,
    path: &Path,
    progress: &mut Progress,
) -> Result<u64, Failure> {
    let (mut writer, mut written) = (Writer::new(disk, volume), 0);
    for change in changes {
        let change = change.map_err(|error| unreadable(path, error))?;
        if let Change::Data { offset, data } = &change {
            written += data.len() as u64;
            progress.at(*offset, Some(disk.size_bytes));
        }
        writer.add(change).await?;
    }
    writer.finish().await?;
    Ok(written)
}

fn differs(volume: &str, why: String, remedy: &'static str) -> Failure {
    Failure::ContentDiffers { volume: volume.to_owned(), why, remedy }
}

fn has_snapshot(volume: &str, name: &str) -> Failure {
    let remedy = "import the next file of the series; if the snapshot has another origin, delete it first";
    differs(volume, format!("has a snapshot {name} already"), remedy)
}

/// Checks that a volume has the content that the changes build on. Returns its size.
async fn check_copy(
    client: &ControlClient,
    volume: &str,
    head: &ChangesHead,
    snapshots: &[SnapshotStatus],
    trust_base: bool,
) -> Result<u64, Failure> {
    let status = when_closed(client, volume).await?;
    if !status.attached.is_empty() {
        let why = format!("is open at {}", status.attached.join(", "));
        return Err(differs(volume, why, "close it there, then repeat the command"));
    }
    let size_bytes = status.volume.unwrap_or_default().size_bytes;
    if head.from.is_empty() {
        let disk = open(client, volume, None).await?;
        let refuse_data = async |extent: Extent| match extent.is_data {
            true => {
                let why = "has data; a complete backup needs an empty volume".to_owned();
                Err(differs(volume, why, "create a new volume, and import into that"))
            }
            false => Ok(()),
        };
        for_each_change(&disk, refuse_data, volume).await?;
        disk.close().await;
        return Ok(size_bytes);
    }
    let since = format!("{volume}@{}", head.from);
    let base = snapshot_named(snapshots, &since).ok_or_else(|| {
        let why = format!("lacks the snapshot {since}, which the changes build on");
        differs(volume, why, "import the earlier files of the series first")
    })?;
    if head.content_ids[0] == 0 {
        note(format_args!(
            "warning: the file has no id of its older snapshot; only the name {since} is checked"
        ));
    } else if base.content_id != head.content_ids[0] && !trust_base {
        return Err(Failure::OtherBase { snapshot: since, origin: format!("{}@{}", head.volume, head.from) });
    }
    let base_bytes = base.snapshot.as_ref().map_or(0, |snapshot| snapshot.size_bytes);
    if size_bytes < base_bytes.min(head.size_bytes) {
        let why = format!("was shrunk since its snapshot {since}, and lacks data that the changes build on");
        return Err(differs(volume, why, ROLL_BACK));
    }
    check_unchanged(client, volume, &since, base_bytes).await?;
    Ok(size_bytes)
}

/// Checks that a volume reads as its snapshot `since` of `base_bytes`, followed by zeroes.
async fn check_unchanged(
    client: &ControlClient,
    volume: &str,
    since: &str,
    base_bytes: u64,
) -> Result<(), Failure> {
    let changed = || differs(volume, format!("has changed since its snapshot {since}"), ROLL_BACK);
    let failed = |source| Failure::Disk { volume: volume.to_owned(), source };
    let disk = open(client, volume, Some(since)).await?;
    // In a larger volume, everything from the page with the end of the snapshot on counts as changed.
    let page = PAGE_SIZE as u64;
    let (start, end) = (base_bytes / page * page, base_bytes.next_multiple_of(page).min(disk.size_bytes));
    let has_grown = disk.size_bytes > base_bytes;
    let check = async |extent: Extent| {
        let has_new_data = extent.is_data && extent.offset + extent.length > end;
        if !has_grown || extent.offset < start || has_new_data { Err(changed()) } else { Ok(()) }
    };
    for_each_change(&disk, check, volume).await?;
    if has_grown && start < base_bytes {
        let snapshot = open(client, since, None).await?;
        let mut before = snapshot.read(start, (base_bytes - start) as u32).await.map_err(failed)?;
        snapshot.close().await;
        before.resize((end - start) as usize, 0);
        if disk.read(start, (end - start) as u32).await.map_err(failed)? != before {
            return Err(changed());
        }
    }
    disk.close().await;
    Ok(())
}
