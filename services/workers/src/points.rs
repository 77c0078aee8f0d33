//! Sends the pages of a mirror's points to the workers of its peer.
//!
//! Invariant: the control process names the snapshots, and is asked again while they are read.
//! So a peer reads only its own mirrors, and a snapshot that has lost data is not sent to its end.

use std::time::Duration;

use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};
use xsan_protocol::error::Code;
use xsan_protocol::mirrors::MIRROR_OWNER;
use xsan_protocol::proto::points_server::Points;
use xsan_protocol::proto::{LocatePointReply, LocatePointRequest, PointPiece, ReadPointRequest};
use xsan_protocol::status::status;
use xsan_rpc::Admission;
use xsan_transfer::TransferError;
use xsan_transfer::mirror::{LocalVolume, Sender};

use crate::Surroundings;

/// A changed rate takes effect after this time.
const LOCATE_INTERVAL: Duration = Duration::from_secs(2);
/// A pause of the reads gives a transfer this much time at a higher rate.
const BURST: Duration = Duration::from_millis(100);

type Pieces = mpsc::Sender<Result<PointPiece, Status>>;

pub struct Server(pub Surroundings);

fn failed(error: TransferError) -> Status {
    status(error.code(), error.object(), &error.to_string())
}

/// One call of a peer.
struct Reading {
    surroundings: Surroundings,
    asked: LocatePointRequest,
    located: LocatePointReply,
}

impl Reading {
    /// Checks that the names still stand for the same snapshots. A volume can be renamed.
    async fn locate_again(&mut self) -> Result<(), Status> {
        let now = self.surroundings.work.clone().locate_point(self.asked.clone()).await?.into_inner();
        if (&now.snapshot, &now.base) != (&self.located.snapshot, &self.located.base) {
            return Err(status(Code::Busy, format!("snapshot {}", now.snapshot), "its volume was renamed"));
        }
        self.located = now;
        Ok(())
    }

    async fn open(&self, name: &str, since: Option<&str>) -> Result<LocalVolume, Status> {
        // Only the plain owner reads in the background. A failover must not wait for other clients.
        let ending = if self.located.is_awaited { "-last" } else { "" };
        LocalVolume::open(&self.surroundings.nbd_socket, &format!("{name}~{MIRROR_OWNER}{ending}"), since)
            .await
            .map_err(failed)
    }

    async fn send(&mut self, mut request: ReadPointRequest, pieces: &Pieces) -> Result<(), Status> {
        while let Some(offset) = self.send_from(request, pieces).await? {
            request.offset = offset;
        }
        Ok(())
    }

    /// Returns the offset of the rest if a failover has begun, which needs the snapshots opened again.
    async fn send_from(&mut self, request: ReadPointRequest, pieces: &Pieces) -> Result<Option<u64>, Status> {
        let LocatePointReply { snapshot, base, is_awaited, .. } = self.located.clone();
        // The open of the base waits until the data process knows both snapshots.
        let since = Some(base.as_str()).filter(|base| !base.is_empty());
        let base = match since {
            Some(base) => Some(self.open(base, None).await?),
            None => None,
        };
        let new = match self.open(&snapshot, since).await {
            // The clone may have left its family since the offer. Without `since`, all pages are compared.
            Err(status) if request.is_base_origin => {
                tracing::info!(
                    snapshot,
                    "a clone is compared with its origin page by page: {}",
                    status.message()
                );
                self.open(&snapshot, None).await?
            }
            opened => opened?,
        };
        let mut sender = match request.only_digest {
            true => Sender::digest(&new),
            false => Sender::changes(&new, base.as_ref(), request.offset),
        };
        let (mut located_at, mut free_at) = (None::<Instant>, Instant::now());
        let mut rest = None;
        while rest.is_none()
            && let Some(piece) = sender.next().await.map_err(failed)?
        {
            if piece.end == self.located.size_bytes
                || located_at.is_none_or(|at| at.elapsed() >= LOCATE_INTERVAL)
            {
                self.locate_again().await?;
                located_at = Some(Instant::now());
            }
            if let rate @ 1.. = self.located.bytes_per_second {
                let start = free_at.max(Instant::now() - BURST);
                free_at = start + Duration::from_secs_f64(piece.encoded_len() as f64 / rate as f64);
                sleep_until(free_at).await;
            }
            let end = piece.end;
            if pieces.send(Ok(piece)).await.is_err() {
                break;
            } else if self.located.is_awaited != is_awaited
                && !request.only_digest
                && end < self.located.size_bytes
            {
                rest = Some(end);
            }
        }
        drop(sender);
        for snapshot in base.into_iter().chain([new]) {
            snapshot.close().await;
        }
        Ok(rest)
    }
}

#[tonic::async_trait]
impl Points for Server {
    async fn read_point(
        &self,
        request: Request<ReadPointRequest>,
    ) -> Result<Response<BoxStream<PointPiece>>, Status> {
        let peer = Admission::of(&request)?.caller.peer.unwrap_or_default();
        let (request, surroundings) = (request.into_inner(), self.0.clone());
        let asked = LocatePointRequest { peer, request: Some(request) };
        let located = surroundings.work.clone().locate_point(asked.clone()).await?.into_inner();
        let (pieces, receiver) = mpsc::channel(2);
        tokio::spawn(async move {
            let mut reading = Reading { surroundings, asked, located };
            if let Err(status) = reading.send(request, &pieces).await {
                // The peer may have left.
                let _ = pieces.send(Err(status)).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}
