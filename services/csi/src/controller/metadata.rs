//! The service `SnapshotMetadata` of CSI: the parts of a snapshot that have data, or differ from an earlier one.
//!
//! Invariant: a stream ends without an error only if it was complete. A backup would lack the rest.

use std::mem;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use xsan_client::OpenVolume;
use xsan_protocol::units::SECTOR_SIZE;

use super::Controller;
use super::snapshots::Found;
use crate::calls::Reply;
use crate::error::{Error, Result};
use crate::ids::{SnapshotId, VolumeId, given};
use crate::proto::{AllocatedRequest, ByteRange, DeltaRequest, RangeKind, Ranges, snapshot_metadata_server};

/// The most ranges in one message.
const RANGES_MAX: usize = 4096;
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

type Message = std::result::Result<Ranges, Status>;

/// An open snapshot, and the request for it.
struct Search {
    volume: OpenVolume,
    base: Option<Found>,
    target: Found,
    start: u64,
    ranges_max: usize,
}

fn parse(id: &str) -> Result<SnapshotId> {
    match SnapshotId::parse(given(id, "the id of a snapshot")?) {
        Some(SnapshotId { volume: VolumeId::Files(_), .. }) => {
            Err(Error::Invalid(format!("snapshot {id} has files, and no blocks; copy it from a mount")))
        }
        parsed => parsed.ok_or_else(|| Error::NotFound(format!("snapshot {id}"))),
    }
}

impl Controller {
    /// Returns the two snapshots as the cluster has them now.
    async fn find_pair(
        &self,
        base: Option<&SnapshotId>,
        target: &SnapshotId,
    ) -> Result<(Option<Found>, Found)> {
        let missing = |id: &SnapshotId| Error::NotFound(format!("snapshot {id}"));
        let mut earlier = self.snapshots_of(&target.volume).await?;
        let index = earlier.iter().position(|found| found.id == *target).ok_or_else(|| missing(target))?;
        earlier.truncate(index + 1);
        let found = earlier[index].clone();
        let Some(base) = base else { return Ok((None, found)) };
        match earlier.into_iter().find(|found| found.id == *base) {
            None if self.find_snapshot(base).await?.is_none() => Err(missing(base)),
            None => Err(Error::Invalid(format!("{base} is no earlier snapshot of the volume of {target}"))),
            base => Ok((base, found)),
        }
    }

    async fn open_search(&self, base: Option<&str>, target: &str, start: i64, count: i32) -> Result<Search> {
        let (base, target) = (base.map(parse).transpose()?, parse(target)?);
        let ranges_max = match usize::try_from(count) {
            Err(_) => return Err(Error::Invalid("max_results is negative".into())),
            Ok(0) => RANGES_MAX,
            Ok(count) => count.min(RANGES_MAX),
        };
        let (base, target) = self.find_pair(base.as_ref(), &target).await?;
        let Some(start) = u64::try_from(start).ok().filter(|start| *start <= target.size_bytes) else {
            let Found { id, size_bytes, .. } = target;
            return Err(Error::OutOfRange(format!(
                "snapshot {id} has {size_bytes} bytes, and no offset {start}"
            )));
        };
        let since = base.as_ref().map(|base| base.name.as_str());
        let volume = OpenVolume::open_since(&self.client, &target.name, since).await?;
        Ok(Search { volume, base, target, start, ranges_max })
    }

    /// Nothing keeps the snapshots while they are compared.
    async fn check_pair(&self, Search { base, target, .. }: &Search) -> Result<()> {
        let (present, _) = self.find_pair(base.as_ref().map(|base| &base.id), &target.id).await?;
        match base.as_ref().zip(present) {
            Some((base, present)) if base.created_unix_ms != present.created_unix_ms => {
                Err(Error::NotFound(format!("the first snapshot with the name {}", base.id)))
            }
            _ => Ok(()),
        }
    }

    /// Returns once one of them is deleted. The volume would try to connect for a minute.
    async fn await_deletion(&self, search: &Search) -> Result<()> {
        loop {
            sleep(CHECK_INTERVAL).await;
            if let deleted @ Err(Error::NotFound(_)) = self.check_pair(search).await {
                return deleted;
            }
        }
    }

    async fn send_ranges(&self, search: &Search, sender: &mpsc::Sender<Message>) -> Result<()> {
        let Search { volume, base, start, ranges_max, .. } = search;
        let (kind, capacity_bytes) = (RangeKind::VariableLength.into(), volume.size_bytes().cast_signed());
        // Our caller ends once the receiver has gone.
        let send = async |ranges| drop(sender.send(Ok(Ranges { kind, capacity_bytes, ranges })).await);
        let mut extents = volume.changed_extents(start - start % u64::from(SECTOR_SIZE)..volume.size_bytes());
        // A hole is a change only where the base may have data.
        let base_bytes = base.as_ref().map_or(0, |base| base.size_bytes);
        let mut ranges: Vec<ByteRange> = Vec::new();
        while let Some(extent) = extents.next().await? {
            let length = match extent.is_data {
                true => extent.length,
                false => extent.length.min(base_bytes.saturating_sub(extent.offset)),
            };
            let (offset, size_bytes) = (extent.offset.cast_signed(), length.cast_signed());
            if length == 0 {
                continue;
            } else if let Some(last) =
                ranges.last_mut().filter(|last| last.offset + last.size_bytes == offset)
            {
                last.size_bytes += size_bytes;
                continue;
            } else if ranges.len() == *ranges_max {
                send(mem::take(&mut ranges)).await;
            }
            ranges.push(ByteRange { offset, size_bytes });
        }
        self.check_pair(search).await?;
        // Without any range, this message still has the size.
        send(ranges).await;
        Ok(())
    }

    async fn stream_ranges(
        &self,
        base: Option<&str>,
        target: &str,
        start: i64,
        count: i32,
    ) -> Reply<ReceiverStream<Message>> {
        let name = target.to_owned();
        let log =
            move |error: &Error| tracing::warn!(code = error.code().number(), "GetMetadata {name}: {error}");
        let search = self.open_search(base, target, start, count).await.inspect_err(&log)?;
        let (this, (sender, receiver)) = (self.clone(), mpsc::channel(1));
        tokio::spawn(async move {
            let result = tokio::select! {
                result = this.send_ranges(&search, &sender) => result,
                deleted = this.await_deletion(&search) => deleted,
                () = sender.closed() => Ok(()),
            };
            search.volume.close().await;
            if let Err(error) = result.inspect_err(log) {
                // The caller may have gone.
                let _ = sender.send(Err(error.into())).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

#[tonic::async_trait]
impl snapshot_metadata_server::SnapshotMetadata for Controller {
    type GetMetadataAllocatedStream = ReceiverStream<Message>;
    type GetMetadataDeltaStream = ReceiverStream<Message>;

    async fn get_metadata_allocated(
        &self,
        request: Request<AllocatedRequest>,
    ) -> Reply<ReceiverStream<Message>> {
        let AllocatedRequest { snapshot_id, starting_offset, max_results } = request.into_inner();
        self.stream_ranges(None, &snapshot_id, starting_offset, max_results).await
    }

    async fn get_metadata_delta(&self, request: Request<DeltaRequest>) -> Reply<ReceiverStream<Message>> {
        let DeltaRequest { base_snapshot_id, target_snapshot_id, starting_offset, max_results } =
            request.into_inner();
        self.stream_ranges(Some(&base_snapshot_id), &target_snapshot_id, starting_offset, max_results).await
    }
}
