//! Writes the data of volumes, and waits until their clients have closed them.
//!
//! An `OpenVolume` goes on at another node when its own fails.
//!
//! Invariant: a [`Writer`] keeps each change until a flush has succeeded, so a power failure loses none.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use tokio::task::JoinSet;
use xsan_client::{Change, ChangedExtents, ControlClient, DiskError, OpenVolume, VolumeError};
use xsan_protocol::error::Code;
use xsan_protocol::proto::VolumeStatus;
use xsan_protocol::units::PAGE_SIZE;

use crate::error::{About, TransferError};
use crate::monitor::Monitor;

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

/// Returns the changed extents of a whole disk, in order. The effort depends on the changes, not on its size.
pub fn all_changes(disk: &OpenVolume) -> ChangedExtents<'_> {
    disk.changed_extents(0..disk.size_bytes())
}

/// Whether a disk has data. It must have been opened without a snapshot to compare with.
pub async fn has_data(disk: &OpenVolume) -> Result<bool, TransferError> {
    let mut changes = all_changes(disk);
    while let Some(extent) = changes.next().await? {
        if extent.is_data {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Zeroes all data, and flushes. The disk must have been opened without a snapshot to compare with.
pub async fn erase(monitor: &Monitor, disk: &OpenVolume) -> Result<(), TransferError> {
    let mut writer = Writer::new(monitor, disk);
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
    monitor: &'a Monitor,
    disk: &'a OpenVolume,
    writes: JoinSet<Result<(), VolumeError>>,
    unflushed: Vec<Step>,
    unflushed_bytes: usize,
}

impl<'a> Writer<'a> {
    pub fn new(monitor: &'a Monitor, disk: &'a OpenVolume) -> Self {
        Self { monitor, disk, writes: JoinSet::new(), unflushed: Vec::new(), unflushed_bytes: 0 }
    }

    /// Starts a change. It must not overlap an earlier one.
    pub async fn add(&mut self, change: Change) -> Result<(), TransferError> {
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
    pub async fn finish(mut self) -> Result<(), TransferError> {
        self.flush().await
    }

    async fn add_step(&mut self, step: Step) -> Result<(), TransferError> {
        self.unflushed.push(step.clone());
        self.start(step).await?;
        if self.unflushed_bytes >= UNFLUSHED_BYTES_MAX { self.flush().await } else { Ok(()) }
    }

    async fn start(&mut self, step: Step) -> Result<(), TransferError> {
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

    async fn flush(&mut self) -> Result<(), TransferError> {
        let (steps, mut rewrites) = (std::mem::take(&mut self.unflushed), 0);
        self.unflushed_bytes = 0;
        loop {
            self.wait(0).await?;
            match self.disk.flush().await {
                Err(error) if may_have_lost_writes(&error) && rewrites < REWRITES_MAX => {
                    let volume = error.volume();
                    self.monitor
                        .note(format_args!("volume {volume} may lack its last writes, so they are repeated"));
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

    async fn wait(&mut self, left: usize) -> Result<(), TransferError> {
        while self.writes.len() > left
            && let Some(write) = self.writes.join_next().await
        {
            write.map_err(|error| TransferError::System(error.into()))??;
        }
        Ok(())
    }
}

/// Whether the error of a flush may stand for lost writes. A gateway may report them as EIO.
fn may_have_lost_writes(error: &VolumeError) -> bool {
    let is_eio = |errno: &u32| *errno == Errno::IO.raw_os_error().cast_unsigned();
    error.code() == Code::WritesUnflushed
        || matches!(error, VolumeError::Disk { source: DiskError::Request(errno), .. } if is_eio(errno))
}

/// Returns the state of a volume once no client has it open, or its state after a short wait.
pub async fn when_closed(client: &ControlClient, volume: &str) -> Result<VolumeStatus, TransferError> {
    let begin = Instant::now();
    loop {
        let status = client.get_volume(volume).await.about("volume", volume)?;
        // The cluster may not know yet that the last client has gone.
        if status.attached.is_empty() || is_incomplete(&status) || begin.elapsed() > CLOSE_WAIT {
            return Ok(status);
        }
        tokio::time::sleep((begin.elapsed() / 2).clamp(CLOSE_WAIT / 1000, CLOSE_WAIT / 20)).await;
    }
}

/// Whether an import or restore writes the volume, or has left it incomplete. Only its task can have it open.
pub fn is_incomplete(status: &VolumeStatus) -> bool {
    status.state == "incomplete"
}
