//! Applies files with changes to a copy of their volume. One input may join several files.
//!
//! Invariants
//! - A snapshot is taken only after all changes that lead to it were applied and checked.
//! - A task holds the copy from before its checks until its last snapshot.
//! - A copy shrinks only while it is empty or equals its snapshot, so no data is lost.

use std::path::Path;

use serde_json::json;
use xsan_client::{Change, ChangesHead, ControlClient, Extent, OpenVolume};
use xsan_nodekit::output::note;
use xsan_nodekit::size::Size;
use xsan_protocol::proto::{SnapshotStatus, TaskKind};
use xsan_protocol::units::PAGE_SIZE;

use super::chain::Chain;
use super::snapshot_named;
use crate::cli::image::ImageError;
use crate::cli::job::{self, Job};
use crate::cli::open::{Progress, Writer, erase, for_each_change, is_incomplete, when_closed};
use crate::failure::{About, Failure};

const ROLL_BACK: &str = "roll it back to that snapshot with xsan-cli snapshot rollback; else import a complete backup into a new volume";

/// The outcome for one file of the input.
struct Step {
    origin: String,
    snapshot: String,
    /// `None`: an earlier command has imported it.
    data_bytes: Option<u64>,
}

impl Step {
    fn new(volume: &str, head: &ChangesHead, data_bytes: Option<u64>) -> Self {
        Self {
            origin: format!("{}@{}", head.volume, head.to),
            snapshot: format!("{volume}@{}", head.to),
            data_bytes,
        }
    }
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
    let mut steps = Vec::new();
    let result = import_all(client, volume, path, trust_base, &mut steps, progress).await;
    if let Err(cause) = result {
        return Err(match steps.pop() {
            Some(Step { snapshot, .. }) => {
                ImageError::ChainBroken { snapshot, cause: Box::new(cause) }.into()
            }
            None => cause,
        });
    }
    // A single file that changes nothing is most likely the wrong one.
    if let [Step { origin, snapshot, data_bytes: None }] = &steps[..] {
        let name = super::short_name(volume, snapshot);
        let why = format!(
            "has a snapshot {name} already, with the content of {origin}: this file was imported already"
        );
        return Err(differs(volume, why, "import the next file of the series"));
    }
    if let Some(Step { snapshot, data_bytes: None, .. }) = steps.last() {
        match difference(client, volume, snapshot).await {
            Ok(None) => {}
            Ok(Some(how)) => note(format_args!(
                "note: volume {volume} itself {how}; xsan-cli snapshot rollback {snapshot} gives it that content"
            )),
            Err(cause) => {
                note(format_args!("note: volume {volume} was not compared with {snapshot}: {cause}"))
            }
        }
    }
    Ok(describe(&steps, as_json))
}

/// Describes how a volume differs from its snapshot, or may differ. The text completes "the volume".
async fn difference(client: &ControlClient, volume: &str, snapshot: &str) -> Result<Option<String>, Failure> {
    let status = when_closed(client, volume).await?;
    if !status.attached.is_empty() {
        return Ok(Some(format!(
            "is open at {}, and may differ from {snapshot}",
            status.attached.join(", ")
        )));
    }
    if is_incomplete(&status) {
        return Ok(Some(format!("is incomplete, unlike {snapshot}")));
    }
    let snapshots = client.list_snapshots(Some(volume)).await.about("volume", volume)?;
    let base = snapshot_named(&snapshots, snapshot).and_then(|status| status.snapshot.as_ref());
    let disk = OpenVolume::open_since(client, volume, Some(snapshot)).await?;
    let mut has_changed = base.is_none_or(|base| base.size_bytes != disk.size_bytes());
    let record = async |_: Extent| {
        has_changed = true;
        Ok(())
    };
    for_each_change(&disk, record).await?;
    disk.close().await;
    Ok(has_changed.then(|| format!("has changed since {snapshot}")))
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

/// Adds a step for each file that is done.
async fn import_all(
    client: &ControlClient,
    volume: &str,
    path: &Path,
    trust_base: bool,
    steps: &mut Vec<Step>,
    progress: &mut Progress,
) -> Result<(), Failure> {
    let chain = &mut Chain::open(path.to_owned())?;
    let Some((head, snapshots)) = next_new_file(client, volume, chain, steps).await? else { return Ok(()) };
    let status = when_closed(client, volume).await?;
    if !status.attached.is_empty() && !is_incomplete(&status) {
        let why = format!("is open at {}", status.attached.join(", "));
        return Err(differs(volume, why, "close it there, then repeat the command"));
    }
    let mut request = job::request(TaskKind::Restore, volume, "volume import-diff", Some(path));
    // The task protects the base, and a failure rolls back to it.
    request.snapshots.extend(base_of(volume, &head, &snapshots, trust_base)?.map(|(name, _)| name));
    let job = Job::begin(client, request, progress).await?;
    let work = async {
        // They may have changed before the task began.
        let snapshots = client.list_snapshots(Some(volume)).await.about("volume", volume)?;
        if snapshot_named(&snapshots, &format!("{volume}@{}", head.to)).is_some() {
            return Err(has_snapshot(volume, &head.to));
        }
        let mut next = Some((head, snapshots));
        while let Some((head, snapshots)) = next {
            let base = base_of(volume, &head, &snapshots, trust_base)?;
            let written = import_one(&job, &head, base, chain, progress).await?;
            steps.push(Step::new(volume, &head, Some(written)));
            next = next_new_file(client, volume, chain, steps).await?;
        }
        Ok(())
    };
    job.run(work).await
}

/// Skips the files that were imported earlier. Returns the head of the next one, and the snapshots of the volume.
async fn next_new_file(
    client: &ControlClient,
    volume: &str,
    chain: &mut Chain,
    steps: &mut Vec<Step>,
) -> Result<Option<(ChangesHead, Vec<SnapshotStatus>)>, Failure> {
    while let Some(head) = chain.next_file().await? {
        let snapshots = client.list_snapshots(Some(volume)).await.about("volume", volume)?;
        let Some(present) = snapshot_named(&snapshots, &format!("{volume}@{}", head.to)) else {
            return Ok(Some((head, snapshots)));
        };
        if head.content_ids[1] == 0 || present.content_id != head.content_ids[1] {
            return Err(has_snapshot(volume, &head.to));
        }
        while chain.next_change().await?.is_some() {}
        steps.push(Step::new(volume, &head, None));
    }
    Ok(None)
}

/// Applies one file, and takes its snapshot. Returns the bytes of data among its changes.
async fn import_one(
    job: &Job<'_>,
    head: &ChangesHead,
    base: Option<(String, u64)>,
    chain: &mut Chain,
    progress: &mut Progress,
) -> Result<u64, Failure> {
    let volume = job.volume.as_str();
    if let Some((since, _)) = &base {
        if head.content_ids[0] == 0 {
            note(format_args!(
                "warning: the file has no id of its older snapshot; only the name {since} is checked"
            ));
        }
        if job.is_incomplete() {
            job.roll_back(since).await?;
        }
    }
    let size_bytes = check_copy(job, head, base).await?;
    job.begin_writing().await?;
    if size_bytes != head.size_bytes {
        job.resize(head.size_bytes, true).await?;
    }
    let disk = job.open(None).await?;
    if head.from.is_empty() {
        // A complete backup lists no zeroes. A volume that is incomplete or was shrunk may have old data.
        erase(&disk).await?;
    }
    let written = apply(&disk, chain, progress).await?;
    disk.close().await;
    progress.clear();
    job.take_snapshot(&format!("{volume}@{}", head.to), head.content_ids[1]).await?;
    Ok(written)
}

/// Writes all changes of the present file to the volume. Returns the bytes of data among them.
async fn apply(disk: &OpenVolume, chain: &mut Chain, progress: &mut Progress) -> Result<u64, Failure> {
    let (mut writer, mut written) = (Writer::new(disk), 0);
    while let Some(change) = chain.next_change().await? {
        if let Change::Data { offset, data } = &change {
            written += data.len() as u64;
            progress.at(*offset, Some(disk.size_bytes()));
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

/// Returns the name and the size of the snapshot that the changes build on. `None`: they are a complete backup.
fn base_of(
    volume: &str,
    head: &ChangesHead,
    snapshots: &[SnapshotStatus],
    trust_base: bool,
) -> Result<Option<(String, u64)>, Failure> {
    if head.from.is_empty() {
        return Ok(None);
    }
    let since = format!("{volume}@{}", head.from);
    let base = snapshot_named(snapshots, &since).ok_or_else(|| {
        let why = format!("lacks the snapshot {since}, which the changes build on");
        differs(volume, why, "import the earlier files of the series first")
    })?;
    if head.content_ids[0] != 0 && base.content_id != head.content_ids[0] && !trust_base {
        return Err(Failure::OtherBase { snapshot: since, origin: format!("{}@{}", head.volume, head.from) });
    }
    Ok(Some((since, base.snapshot.as_ref().map_or(0, |snapshot| snapshot.size_bytes))))
}

/// Checks that a volume has the content that the changes build on. Returns its size.
async fn check_copy(job: &Job<'_>, head: &ChangesHead, base: Option<(String, u64)>) -> Result<u64, Failure> {
    let volume = job.volume.as_str();
    let disk = job.open(base.as_ref().map(|(since, _)| since.as_str())).await?;
    let size_bytes = disk.size_bytes();
    match base {
        Some((since, base_bytes)) if size_bytes < base_bytes.min(head.size_bytes) => {
            let why =
                format!("was shrunk since its snapshot {since}, and lacks data that the changes build on");
            return Err(differs(volume, why, ROLL_BACK));
        }
        Some((since, base_bytes)) => check_unchanged(job.client, &disk, volume, &since, base_bytes).await?,
        // An earlier command has left the data, and it will be erased.
        None if job.is_incomplete() => {}
        None => {
            let refuse_data = async |extent: Extent| match extent.is_data {
                true => {
                    let why = "has data; a complete backup needs an empty volume".to_owned();
                    Err(differs(volume, why, "create a new volume, and import into that"))
                }
                false => Ok(()),
            };
            for_each_change(&disk, refuse_data).await?;
        }
    }
    disk.close().await;
    Ok(size_bytes)
}

/// Checks that a volume reads as its snapshot `since` of `base_bytes`, followed by zeroes.
async fn check_unchanged(
    client: &ControlClient,
    disk: &OpenVolume,
    volume: &str,
    since: &str,
    base_bytes: u64,
) -> Result<(), Failure> {
    let changed = || differs(volume, format!("has changed since its snapshot {since}"), ROLL_BACK);
    // In a larger volume, everything from the page with the end of the snapshot on counts as changed.
    let page = PAGE_SIZE as u64;
    let (start, end) = (base_bytes / page * page, base_bytes.next_multiple_of(page).min(disk.size_bytes()));
    let has_grown = disk.size_bytes() > base_bytes;
    let check = async |extent: Extent| {
        let has_new_data = extent.is_data && extent.offset + extent.length > end;
        if !has_grown || extent.offset < start || has_new_data { Err(changed()) } else { Ok(()) }
    };
    for_each_change(disk, check).await?;
    if has_grown && start < base_bytes {
        let snapshot = OpenVolume::open(client, since).await?;
        let mut before = snapshot.read(start, (base_bytes - start) as usize).await?;
        snapshot.close().await;
        before.resize((end - start) as usize, 0);
        if disk.read(start, (end - start) as usize).await? != before {
            return Err(changed());
        }
    }
    Ok(())
}
