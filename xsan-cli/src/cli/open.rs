//! Reads and writes the data of volumes for long commands, and shows the progress.
//!
//! An `OpenVolume` goes on at another node when its own fails.
//!
//! Invariant: a [`Writer`] keeps each change until a flush has succeeded, so a power failure loses none.

use std::io::{self, IsTerminal};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use xsan_client::{Change, ControlClient, DiskError, Extent, OpenVolume, VolumeError};
use xsan_nodekit::output::{note, replace_line};
use xsan_nodekit::size::Size;
use xsan_protocol::error::Code;
use xsan_protocol::proto::VolumeStatus;
use xsan_protocol::units::PAGE_SIZE;

use crate::failure::{About, Failure};

/// Longest range of one request that carries no data.
const RANGE_MAX: u64 = 1 << 30;
/// Writes in flight.
const WRITES_MAX: usize = 8;
/// Data between two flushes. It stays in memory.
const UNFLUSHED_BYTES_MAX: usize = 128 << 20;
/// How often the same data is written again, because a power failure may have taken it.
pub const REWRITES_MAX: usize = 2;
/// How long to wait until a volume is closed.
const CLOSE_WAIT: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Calls `act` with each changed extent, in order. The effort depends on the changes, not on the size of the disk.
pub async fn for_each_change(
    disk: &OpenVolume,
    mut act: impl AsyncFnMut(Extent) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut changes = disk.changed_extents(0..disk.size_bytes());
    while let Some(extent) = changes.next().await? {
        act(extent).await?;
    }
    Ok(())
}

/// Zeroes all data, and flushes. The disk must have been opened without a snapshot to compare with.
pub async fn erase(disk: &OpenVolume) -> Result<(), Failure> {
    let mut writer = Writer::new(disk);
    writer.add_step(Step::Erase(0..disk.size_bytes())).await?;
    writer.finish().await
}

#[derive(Clone)]
enum Step {
    Change(Arc<Change>),
    /// Zeroes only the parts of the range that have data.
    Erase(Range<u64>),
}

/// Writes to a disk with several requests in flight. The disk must have no other unflushed changes.
pub struct Writer<'a> {
    disk: &'a OpenVolume,
    writes: JoinSet<Result<(), VolumeError>>,
    unflushed: Vec<Step>,
    unflushed_bytes: usize,
}

impl<'a> Writer<'a> {
    pub fn new(disk: &'a OpenVolume) -> Self {
        Self { disk, writes: JoinSet::new(), unflushed: Vec::new(), unflushed_bytes: 0 }
    }

    /// Starts a change. It must not overlap an earlier one.
    pub async fn add(&mut self, change: Change) -> Result<(), Failure> {
        self.unflushed_bytes += match &change {
            Change::Data { data, .. } => data.len().max(PAGE_SIZE),
            Change::Zero { .. } => PAGE_SIZE,
        };
        let step = match change {
            // A volume that has grown by terabytes has few blocks with data there.
            Change::Zero { offset, length } if length > RANGE_MAX => Step::Erase(offset..offset + length),
            change => Step::Change(change.into()),
        };
        self.add_step(step).await
    }

    /// Puts all changes on stable media.
    pub async fn finish(mut self) -> Result<(), Failure> {
        self.flush().await
    }

    async fn add_step(&mut self, step: Step) -> Result<(), Failure> {
        self.unflushed.push(step.clone());
        self.start(step).await?;
        if self.unflushed_bytes >= UNFLUSHED_BYTES_MAX { self.flush().await } else { Ok(()) }
    }

    async fn start(&mut self, step: Step) -> Result<(), Failure> {
        let disk = self.disk.clone();
        match step {
            Step::Erase(range) => {
                let mut changes = disk.changed_extents(range);
                while let Some(extent) = changes.next().await? {
                    if extent.is_data {
                        disk.zero(extent.offset, extent.length).await?;
                    }
                }
                Ok(())
            }
            Step::Change(change) => {
                self.wait(WRITES_MAX - 1).await?;
                self.writes.spawn(async move {
                    match &*change {
                        Change::Data { offset, data } => disk.write(*offset, data).await,
                        Change::Zero { offset, length } => disk.zero(*offset, *length).await,
                    }
                });
                Ok(())
            }
        }
    }

    async fn flush(&mut self) -> Result<(), Failure> {
        let (steps, mut rewrites) = (std::mem::take(&mut self.unflushed), 0);
        self.unflushed_bytes = 0;
        loop {
            self.wait(0).await?;
            match self.disk.flush().await {
                Err(error) if may_have_lost_writes(&error) && rewrites < REWRITES_MAX => {
                    let volume = error.volume();
                    note(format_args!(
                        "note: volume {volume} may lack its last writes, so they are repeated"
                    ));
                }
                flushed => return Ok(flushed?),
            }
            rewrites += 1;
            self.disk.reopen().await;
            for step in &steps {
                self.start(step.clone()).await?;
            }
        }
    }

    async fn wait(&mut self, left: usize) -> Result<(), Failure> {
        while self.writes.len() > left
            && let Some(write) = self.writes.join_next().await
        {
            write.map_err(|error| Failure::System(error.into()))??;
        }
        Ok(())
    }
}

/// Whether the error of a flush may stand for lost writes. A gateway may report them as EIO.
fn may_have_lost_writes(error: &VolumeError) -> bool {
    let is_eio = |errno: &u32| *errno == libc::EIO.cast_unsigned();
    error.code() == Code::WritesUnflushed
        || matches!(error, VolumeError::Disk { source: DiskError::Request(errno), .. } if is_eio(errno))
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
