//! The I/O of a session on the data volume, through the NBD socket of this node.
//!
//! The SDK's `OpenVolume` does not fit: it moves to another node, but the service fences a session by fencing its node.
//!
//! Invariants
//! - After each open of the volume, the service confirms the session before any I/O.
//! - Each write is on stable media before its answer. A flush would not cover the writes of an earlier connection.
//! - A write of a connection that the data process has ended is sent again. Its first copy cannot land later:
//!   a dead or fenced process has lost its attachment, and a live one keeps the order of its Unix socket's clients.
//! - A mount repeats a request for which the data process found too few replicas, as that process did until then.
//! - A write that gets no clear answer in time ends the session. Only a fence makes sure that it never lands.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};
use xsan_client::DiskError;
use xsan_meta_core::proto::{Extent, Refusal};
use xsan_protocol::error::Code;
use xsan_protocol::limits::IO_TIMEOUT;
use xsan_protocol::mutation::Mutation;
use xsan_protocol::objects::GATEWAY_OWNER;
use xsan_protocol::units::SECTOR_SIZE;

use super::Session;
use crate::{DataVolume, Io, Result, lock};

const REOPEN_PAUSE: Duration = Duration::from_millis(20);

impl Session {
    /// Reads whole sectors.
    pub async fn read(self: &Arc<Self>, extent: Extent) -> Result<Bytes> {
        self.io(extent, Io::Read).await
    }

    /// Reads any range.
    pub async fn read_bytes(self: &Arc<Self>, wanted: Extent) -> Result<Bytes> {
        let sector = u64::from(SECTOR_SIZE);
        let skipped = wanted.offset % sector;
        let sectors =
            self.read((wanted.offset - skipped..wanted.end().next_multiple_of(sector)).into()).await?;
        Ok(sectors.slice(skipped as usize..(skipped + wanted.length) as usize))
    }

    /// The caller must not be dropped before the end.
    pub async fn write(self: &Arc<Self>, offset: u64, data: &[u8]) -> Result<()> {
        self.io(Extent { offset, length: data.len() as u64 }, Io::Write(data)).await.map(drop)
    }

    /// The caller must not be dropped before the end.
    pub(super) async fn zero(self: &Arc<Self>, extent: Extent) -> Result<()> {
        self.io(extent, Io::Zero).await.map(drop)
    }

    async fn io(self: &Arc<Self>, extent: Extent, io: Io<'_>) -> Result<Bytes> {
        let deadline = Instant::now() + IO_TIMEOUT.max(self.router.place.patience());
        let failed =
            |code, reason: &str| Refusal::because(code, self.router.describe(self.object_store), reason);
        let refusal = loop {
            let (number, disk) = match timeout_at(deadline, self.disk()).await {
                Ok(Ok(open)) => open,
                Ok(Err(refusal)) => break refusal,
                Err(_) => break failed(Code::Timeout, "its data volume cannot be opened on this node"),
            };
            let sent = Instant::now();
            match disk.carry_out(extent, io).await {
                Ok(data) => return Ok(data),
                Err(error) if error.code() == Code::StorageFull => {
                    return Err(failed(Code::StorageFull, "the cluster has no space for more data"));
                }
                // The data process restarts, or this node was fenced for another session.
                Err(error)
                    if is_over(&error)
                        && Instant::now() < deadline
                        && (error.is_answer() || sent.elapsed() < IO_TIMEOUT) =>
                {
                    self.disk.discard(number).await;
                }
                Err(error)
                    if self.router.place.is_mount()
                        && error.may_lack_replicas(sent.elapsed())
                        && Instant::now() < deadline => {}
                Err(error) => {
                    let loss = self.router.loss(self.object_store, "this part of its data is lost");
                    let loss = loss.filter(|_| error.is_answer());
                    break loss.unwrap_or_else(|| {
                        failed(error.code(), &format!("its data volume failed: {error}"))
                    });
                }
            }
        };
        if !matches!(io, Io::Read) {
            self.end();
        }
        Err(refusal)
    }

    /// Returns the data volume with the number of its connection, unless the session has ended.
    async fn disk(self: &Arc<Self>) -> Result<(u64, Arc<dyn DataVolume>)> {
        let open = self.disk.get_or_open(|| self.open_disk()).await?;
        if lock(&self.state).has_ended {
            self.disk.take().await;
            return Err(self.ended());
        }
        Ok(open)
    }

    async fn open_disk(self: &Arc<Self>) -> Result<Arc<dyn DataVolume>> {
        loop {
            if lock(&self.state).has_ended {
                return Err(self.ended());
            }
            let name = format!("{}~{GATEWAY_OWNER}", self.router.record(self.object_store)?.data_name());
            match self.router.volumes.open(&name).await {
                Ok(disk) => {
                    if !Mutation::ReopenUnconfirmed.is_on() {
                        self.beat().await?;
                    }
                    return Ok(disk);
                }
                Err(error) => {
                    tracing::debug!(%error, "the data volume cannot be opened yet");
                    sleep(REOPEN_PAUSE).await;
                }
            }
        }
    }
}

/// Whether the connection has ended, so that another one may succeed.
fn is_over(error: &DiskError) -> bool {
    matches!(error.code(), Code::Unreachable | Code::Fenced)
}
