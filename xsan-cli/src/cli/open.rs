//! Opens volumes for the commands that read or write their data, and shows the progress.

use std::io::{self, IsTerminal};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use xsan_client::{Change, ControlClient, Disk, DiskError, Extent};
use xsan_nodekit::output::replace_line;
use xsan_nodekit::size::Size;
use xsan_protocol::proto::VolumeStatus;

use crate::failure::{About, Failure};

/// Longest range of one request that carries no data.
const RANGE_MAX: u64 = 1 << 30;
/// Writes in flight.
const WRITES_MAX: usize = 8;
/// How long to wait until a volume is closed.
const CLOSE_WAIT: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Opens a volume or snapshot through the first node that answers.
pub async fn open(client: &ControlClient, name: &str, since: Option<&str>) -> Result<Disk, Failure> {
    open_as(client, name, name, since).await
}

/// Like `open`. `export` is the name of the volume, which may be followed by that of an owner.
pub async fn open_as(
    client: &ControlClient,
    name: &str,
    export: &str,
    since: Option<&str>,
) -> Result<Disk, Failure> {
    let addresses = client.gateways().await?;
    let opened = Disk::open_any_with(&client.dialer().await, &addresses, export, since).await;
    opened.map_err(|source| Failure::Disk { volume: name.to_owned(), source })
}

/// Calls `act` with each changed extent, in order. The effort depends on the changes, not on the size of the disk.
pub async fn for_each_change(
    disk: &Disk,
    act: impl AsyncFnMut(Extent) -> Result<(), Failure>,
    volume: &str,
) -> Result<(), Failure> {
    for_each_change_in(disk, 0..disk.size_bytes, act, volume).await
}

async fn for_each_change_in(
    disk: &Disk,
    range: Range<u64>,
    mut act: impl AsyncFnMut(Extent) -> Result<(), Failure>,
    volume: &str,
) -> Result<(), Failure> {
    let failed = |source| Failure::Disk { volume: volume.to_owned(), source };
    let mut at = range.start;
    while at < range.end {
        let outline = disk.outline(at).await.map_err(failed)?;
        for rough in outline.into_iter().take_while(|rough| rough.offset < range.end) {
            let end = range.end.min(rough.offset + rough.length);
            while at < end {
                let extents = match rough.is_changed && rough.is_data {
                    true => disk.extents(at, (end - at).min(RANGE_MAX) as u32).await.map_err(failed)?,
                    false => vec![Extent { length: end - at, ..rough }],
                };
                for extent in extents {
                    at = extent.offset + extent.length;
                    if extent.is_changed {
                        act(extent).await?;
                    }
                }
            }
        }
    }
    Ok(())
}

/// Zeroes the parts of a range that have data. The disk must have been opened without a snapshot to compare with.
pub async fn erase(disk: &Disk, range: Range<u64>, volume: &str) -> Result<(), Failure> {
    let failed = |source| Failure::Disk { volume: volume.to_owned(), source };
    let zero_data = async |extent: Extent| match extent.is_data {
        true => zero(disk, extent.offset, extent.length).await.map_err(failed),
        false => Ok(()),
    };
    for_each_change_in(disk, range, zero_data, volume).await
}

/// Writes to a disk with several requests in flight.
pub struct Writer<'a> {
    disk: &'a Disk,
    volume: &'a str,
    writes: JoinSet<Result<(), DiskError>>,
}

impl<'a> Writer<'a> {
    pub fn new(disk: &'a Disk, volume: &'a str) -> Self {
        Self { disk, volume, writes: JoinSet::new() }
    }

    /// Starts a change. It must not overlap an earlier one.
    pub async fn add(&mut self, change: Change) -> Result<(), Failure> {
        // A volume that has grown by terabytes has few blocks with data there.
        if let Change::Zero { offset, length } = change
            && length > RANGE_MAX
        {
            return erase(self.disk, offset..offset + length, self.volume).await;
        }
        self.wait(WRITES_MAX - 1).await?;
        let disk = self.disk.clone();
        self.writes.spawn(async move {
            match change {
                Change::Data { offset, data } => disk.write(offset, &data).await,
                Change::Zero { offset, length } => zero(&disk, offset, length).await,
            }
        });
        Ok(())
    }

    /// Puts all changes on stable media.
    pub async fn finish(mut self) -> Result<(), Failure> {
        self.wait(0).await?;
        self.disk.flush().await.map_err(|source| Failure::Disk { volume: self.volume.to_owned(), source })
    }

    async fn wait(&mut self, left: usize) -> Result<(), Failure> {
        while self.writes.len() > left
            && let Some(write) = self.writes.join_next().await
        {
            let write = write.map_err(|error| Failure::System(error.into()))?;
            write.map_err(|source| Failure::Disk { volume: self.volume.to_owned(), source })?;
        }
        Ok(())
    }
}

/// Makes a range of any length read as zeroes, and frees its space.
async fn zero(disk: &Disk, offset: u64, length: u64) -> Result<(), DiskError> {
    for start in (offset..offset + length).step_by(RANGE_MAX as usize) {
        disk.zero(start, (offset + length - start).min(RANGE_MAX) as u32).await?;
    }
    Ok(())
}

/// Returns the state of a volume once no client has it open, or its state after a short wait.
pub async fn when_closed(client: &ControlClient, volume: &str) -> Result<VolumeStatus, Failure> {
    let begin = Instant::now();
    loop {
        let status = client.get_volume(volume).await.about("volume", volume)?;
        // The cluster may not know yet that the last client has gone.
        if status.attached.is_empty() || is_incomplete(&status) || begin.elapsed() > CLOSE_WAIT {
            return Ok(status);
        }
        tokio::time::sleep(CLOSE_WAIT / 20).await;
    }
}

/// Whether an import or restore writes the volume, or has left it incomplete. Only its task can have it open.
pub fn is_incomplete(status: &VolumeStatus) -> bool {
    status.state == "incomplete"
}

/// Shows how far a long command has come, if a user watches it, and keeps that for the reports of its task.
pub struct Progress {
    what: &'static str,
    shown: Instant,
    is_shown: bool,
    percent: Arc<AtomicU32>,
}

impl Progress {
    pub fn new(what: &'static str) -> Self {
        Self { what, shown: Instant::now(), is_shown: false, percent: Arc::default() }
    }

    /// The latest progress. It stays 0 while the total is unknown.
    pub fn percent(&self) -> Arc<AtomicU32> {
        Arc::clone(&self.percent)
    }

    /// Reports `done` of `total`, in any unit. If the total is unknown, `done` counts bytes.
    pub fn at(&mut self, done: u64, total: Option<u64>) {
        let percent = total.map(|total| (u128::from(done) * 100 / u128::from(total.max(1))).min(100) as u32);
        self.percent.store(percent.unwrap_or(0), Ordering::Relaxed);
        if self.shown.elapsed() >= PROGRESS_INTERVAL && io::stderr().is_terminal() {
            (self.shown, self.is_shown) = (Instant::now(), true);
            let amount = percent.map_or_else(|| Size(done).to_string(), |percent| format!("{percent} %"));
            replace_line(format_args!("{}: {amount} ", self.what));
        }
    }

    /// Removes the progress from the terminal, so that another line can take its place.
    pub fn clear(&mut self) {
        if std::mem::take(&mut self.is_shown) {
            replace_line("");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}
