//! Applies files with changes to a copy of their volume. One input may join several files.
//!
//! Invariants
//! - A snapshot is taken only after all changes that lead to it were applied and checked.
//! - A task holds the copy from before its checks until its last snapshot.
//! - A copy shrinks only while it is empty or equals its snapshot, so no data is lost.

use xsan_client::{Change, ChangesHead, ControlClient, OpenVolume};
use xsan_protocol::proto::{SnapshotStatus, TaskKind};
use xsan_protocol::units::PAGE_SIZE;

use super::chain::Chain;
use super::snapshot_named;
use crate::error::{About, Difference, TransferError};
use crate::job::{self, Job};
use crate::location::Location;
use crate::monitor::{Meter, Monitor, Stage};
use crate::writer::{Writer, all_changes, erase, has_data, is_incomplete, when_closed};

#[derive(Clone, Debug, Default)]
pub struct ImportOptions {
    /// The copy.
    pub volume: String,
    /// Accept an older snapshot that no import has made. If its content differs, the copy is wrong.
    pub trust_base: bool,
}

/// The outcome for one file of the input.
#[derive(Clone, Debug)]
pub struct Step {
    /// The snapshot that was exported.
    pub origin: String,
    /// The snapshot of the copy that has its content.
    pub snapshot: String,
    /// `None`: an earlier import has applied the file.
    pub data_bytes: Option<u64>,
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
///
/// The source may be compressed. Returns a step for each file that it joins, so at least one.
///
/// # Errors
/// [`TransferError::ChainBroken`] names the last snapshot that was reached before the failure.
pub async fn import(
    client: &ControlClient,
    monitor: &Monitor,
    source: Location,
    options: ImportOptions,
) -> Result<Vec<Step>, TransferError> {
    let (progress, volume, mut steps) = (&monitor.meter(Stage::Import), options.volume.as_str(), Vec::new());
    let result = import_all(client, monitor, source, &options, &mut steps, progress).await;
    if let Err(cause) = result {
        return Err(match steps.pop() {
            Some(Step { snapshot, .. }) => TransferError::ChainBroken { snapshot, cause: Box::new(cause) },
            None => cause,
        });
    }
    // A single file that changes nothing is most likely the wrong one.
    if let [Step { origin, snapshot, data_bytes: None }] = &steps[..] {
        let name = super::short_name(volume, snapshot).to_owned();
        return Err(differs(volume, Difference::Imported { name, origin: origin.clone() }));
    }
    if let Some(Step { snapshot, data_bytes: None, .. }) = steps.last() {
        match difference(client, volume, snapshot).await {
            Ok(None) => {}
            Ok(Some(how)) => monitor.note(format_args!(
                "volume {volume} itself {how}; xsan-cli snapshot rollback {snapshot} gives it that content"
            )),
            Err(cause) => {
                monitor.note(format_args!("volume {volume} was not compared with {snapshot}: {cause}"))
            }
        }
    }
    Ok(steps)
}

/// Describes how a volume differs from its snapshot, or may differ. The text completes "the volume".
async fn difference(
    client: &ControlClient,
    volume: &str,
    snapshot: &str,
) -> Result<Option<String>, TransferError> {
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
    let is_resized = base.is_none_or(|base| base.size_bytes != disk.size_bytes());
    let has_changed = all_changes(&disk).next().await?.is_some() || is_resized;
    disk.close().await;
    Ok(has_changed.then(|| format!("has changed since {snapshot}")))
}

/// Adds a step for each file that is done.
async fn import_all(
    client: &ControlClient,
    monitor: &Monitor,
    source: Location,
    options: &ImportOptions,
    steps: &mut Vec<Step>,
    progress: &Meter,
) -> Result<(), TransferError> {
    let (volume, trust_base) = (options.volume.as_str(), options.trust_base);
    let mut request = job::request(TaskKind::Restore, volume, "volume import-diff", Some(source.name()));
    let chain = &mut Chain::open(source)?;
    let Some((head, snapshots)) = next_new_file(client, volume, chain, steps).await? else { return Ok(()) };
    let status = when_closed(client, volume).await?;
    if !status.attached.is_empty() && !is_incomplete(&status) {
        return Err(differs(volume, Difference::Open { nodes: status.attached }));
    }
    // The task protects the base, and a failure rolls back to it.
    request.snapshots.extend(base_of(volume, &head, &snapshots, trust_base)?.map(|(name, _)| name));
    let job = Job::begin(client, monitor, request, progress.percent()).await?;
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
) -> Result<Option<(ChangesHead, Vec<SnapshotStatus>)>, TransferError> {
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
    progress: &Meter,
) -> Result<u64, TransferError> {
    let volume = job.volume.as_str();
    if let Some((since, _)) = &base {
        if head.content_ids[0] == 0 {
            job.monitor.warn(format_args!(
                "the file has no id of its older snapshot; only the name {since} is checked"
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
        erase(job.monitor, &disk).await?;
    }
    let written = apply(job.monitor, &disk, chain, progress).await?;
    disk.close().await;
    progress.clear();
    job.take_snapshot(&format!("{volume}@{}", head.to), head.content_ids[1]).await?;
    Ok(written)
}

/// Writes all changes of the present file to the volume. Returns the bytes of data among them.
async fn apply(
    monitor: &Monitor,
    disk: &OpenVolume,
    chain: &mut Chain,
    progress: &Meter,
) -> Result<u64, TransferError> {
    let (mut writer, mut written) = (Writer::new(monitor, disk), 0);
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

fn differs(volume: &str, difference: Difference) -> TransferError {
    TransferError::ContentDiffers { volume: volume.to_owned(), difference }
}

fn has_snapshot(volume: &str, name: &str) -> TransferError {
    differs(volume, Difference::SnapshotExists { name: name.to_owned() })
}

/// Returns the name and the size of the snapshot that the changes build on. `None`: they are a complete backup.
fn base_of(
    volume: &str,
    head: &ChangesHead,
    snapshots: &[SnapshotStatus],
    trust_base: bool,
) -> Result<Option<(String, u64)>, TransferError> {
    if head.from.is_empty() {
        return Ok(None);
    }
    let since = format!("{volume}@{}", head.from);
    let base = snapshot_named(snapshots, &since)
        .ok_or_else(|| differs(volume, Difference::BaseMissing { base: since.clone() }))?;
    if head.content_ids[0] != 0 && base.content_id != head.content_ids[0] && !trust_base {
        return Err(TransferError::OtherBase {
            snapshot: since,
            origin: format!("{}@{}", head.volume, head.from),
        });
    }
    Ok(Some((since, base.snapshot.as_ref().map_or(0, |snapshot| snapshot.size_bytes))))
}

/// Checks that a volume has the content that the changes build on. Returns its size.
async fn check_copy(
    job: &Job<'_>,
    head: &ChangesHead,
    base: Option<(String, u64)>,
) -> Result<u64, TransferError> {
    let volume = job.volume.as_str();
    let disk = job.open(base.as_ref().map(|(since, _)| since.as_str())).await?;
    let size_bytes = disk.size_bytes();
    match base {
        Some((since, base_bytes)) if size_bytes < base_bytes.min(head.size_bytes) => {
            return Err(differs(volume, Difference::Shrunk { base: since }));
        }
        Some((since, base_bytes)) => check_unchanged(job.client, &disk, volume, &since, base_bytes).await?,
        // An earlier command has left the data, and it will be erased.
        None if job.is_incomplete() => {}
        None if has_data(&disk).await? => return Err(differs(volume, Difference::NotEmpty)),
        None => {}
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
) -> Result<(), TransferError> {
    let changed = || differs(volume, Difference::Changed { base: since.to_owned() });
    // In a larger volume, everything from the page with the end of the snapshot on counts as changed.
    let page = PAGE_SIZE as u64;
    let (start, end) = (base_bytes / page * page, base_bytes.next_multiple_of(page).min(disk.size_bytes()));
    let has_grown = disk.size_bytes() > base_bytes;
    let mut extents = all_changes(disk);
    while let Some(extent) = extents.next().await? {
        let has_new_data = extent.is_data && extent.offset + extent.length > end;
        if !has_grown || extent.offset < start || has_new_data {
            return Err(changed());
        }
    }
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
