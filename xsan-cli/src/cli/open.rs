//! Opens volumes for the commands that read or write their data, and shows the progress.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use xsan_client::{ControlClient, Disk, DiskError, Extent};
use xsan_protocol::proto::VolumeStatus;

use crate::failure::{About, Failure};

/// Longest range of one request that carries no data.
const RANGE_MAX: u64 = 1 << 30;
/// How long to wait until a volume is closed.
const CLOSE_WAIT: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Opens a volume or snapshot through the first node that answers.
pub async fn open(client: &ControlClient, name: &str, since: Option<&str>) -> Result<Disk, Failure> {
    let map = client.get_map_of_nodes().await?;
    let addresses = map.nodes.iter().filter_map(|node| {
        let port = u16::try_from(node.data.as_ref()?.nbd_port).ok()?;
        Some((node.address.parse::<std::net::IpAddr>().ok()?, port).into())
    });
    let volume = || name.to_owned();
    let mut last = DiskError::Protocol("no node serves volumes");
    for address in addresses {
        match Disk::open(address, name, since).await {
            Ok(disk) => return Ok(disk),
            Err(refused @ DiskError::Refused(_)) => {
                return Err(Failure::Disk { volume: volume(), source: refused });
            }
            // The next node may know a newer map.
            Err(error) if !matches!(last, DiskError::NotFound(_)) => last = error,
            Err(_) => {}
        }
    }
    Err(Failure::Disk { volume: volume(), source: last })
}

/// Returns the next wanted extents from `at` on, and the place behind them.
async fn next_extents(disk: &Disk, at: u64) -> Result<(Vec<Extent>, u64), DiskError> {
    let length = (disk.size_bytes - at).min(RANGE_MAX) as u32;
    let extents = disk.extents(at, length).await?;
    let end = extents.last().map_or(at, |last| last.offset + last.length);
    Ok((extents, end))
}

/// Calls `act` with each changed extent, in order.
pub async fn for_each_change(
    disk: &Disk,
    mut act: impl AsyncFnMut(Extent) -> Result<(), Failure>,
    volume: &str,
) -> Result<(), Failure> {
    let mut at = 0;
    while at < disk.size_bytes {
        let found = next_extents(disk, at).await;
        let (extents, end) = found.map_err(|source| Failure::Disk { volume: volume.to_owned(), source })?;
        for extent in extents.into_iter().filter(|extent| extent.is_changed) {
            act(extent).await?;
        }
        at = end;
    }
    Ok(())
}

/// Makes a range of any length read as zeroes, and frees its space.
pub async fn zero(disk: &Disk, offset: u64, length: u64) -> Result<(), DiskError> {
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
        if status.attached.is_empty() || begin.elapsed() > CLOSE_WAIT {
            return Ok(status);
        }
        tokio::time::sleep(CLOSE_WAIT / 20).await;
    }
}

/// Shows how far a long command has come, if a user watches it.
pub struct Progress {
    what: &'static str,
    total: u64,
    shown: Instant,
    is_shown: bool,
}

impl Progress {
    pub fn new(what: &'static str, total: u64) -> Self {
        Self { what, total, shown: Instant::now(), is_shown: false }
    }

    pub fn at(&mut self, bytes: u64) {
        if self.shown.elapsed() >= PROGRESS_INTERVAL && io::stderr().is_terminal() {
            (self.shown, self.is_shown) = (Instant::now(), true);
            eprint!("\r{}: {} % ", self.what, bytes * 100 / self.total.max(1));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_shown {
            // The result or the error takes the place of the progress.
            eprint!("\r\x1b[K");
        }
    }
}
