//! Pulls the volumes of one point from the peer, or compares them with the peer's.
//!
//! Invariant: a place is reported only after a flush has covered everything before it.

use std::time::Duration;

use prost::Message;
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};
use xsan_client::{Change, Refusal};
use xsan_protocol::health::advise;
use xsan_protocol::proto::points_client::PointsClient;
use xsan_protocol::proto::transfer_order::Volume;
use xsan_protocol::proto::{
    Backing, MeasureRoomRequest, PointPiece, ReadPointRequest, TransferOrder, TransferPlace, TransferReport,
};
use xsan_rpc::Dialer;
use xsan_transfer::TransferError;
use xsan_transfer::mirror::{LocalVolume, Receiver, Sender, decode};

use super::{Surroundings, report};

const CONNECT_WAIT: Duration = Duration::from_secs(4);
/// A link that carries nothing for twice this time has failed.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// A peer that answers pings but sends no piece has failed after this time.
const PIECE_WAIT: Duration = Duration::from_secs(300);
/// The data in flight. It fills a link of 2.5 Gbit/s with a round trip of 100 ms.
const WINDOW_BYTES: u32 = 32 << 20;
/// The work that a failure repeats.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Other clients fill the stores too, so the room is measured again after this time.
const ROOM_VALID: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{}", advise(.0.code(), &.0.to_string(), .0.code().remedy()))]
    Local(#[from] TransferError),
    #[error("no node of the peer answers at its metadata.port, usually 9001; check the firewalls")]
    Unreachable,
    #[error("the transfer broke off; check the link, and the peer's metadata.port")]
    Broken,
    #[error("the peer refuses the transfer: {0}")]
    Refused(Refusal),
    #[error("a store is at the fill limit; add devices, delete data, or keep fewer points")]
    Full,
    #[error("the appointment has ended: {0}")]
    Ended(Refusal),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Refusal::from_status(&status).map_or(Self::Broken, Self::Refused)
    }
}

struct Transfer<'a> {
    surroundings: &'a Surroundings,
    order: &'a TransferOrder,
    peer: PointsClient<Channel>,
    /// Since the last report.
    sent_bytes: u64,
    reported_at: Instant,
    /// The bytes that may still be written, and since when that is known.
    room: (u64, Instant),
}

pub async fn run(surroundings: Surroundings, order: TransferOrder) {
    let work = async {
        let (peer, now) = (connect(&surroundings, &order).await?, Instant::now());
        let surroundings = &surroundings;
        Transfer { surroundings, order: &order, peer, sent_bytes: 0, reported_at: now, room: (0, now) }
            .run()
            .await
    };
    let Err(failure) = work.await else { return };
    tracing::warn!("mirror {}: {failure}", order.name);
    let (mirror, appointment) = (order.mirror, order.appointment);
    let end =
        TransferReport { mirror, appointment, problem: failure.to_string(), ..TransferReport::default() };
    // A refusal means that the appointment has ended already.
    let _ = report(|| async { surroundings.work.clone().report_transfer(end.clone()).await }).await;
}

/// Each attempt begins with another node, since one may answer and yet be unable to read.
async fn connect(
    surroundings: &Surroundings,
    order: &TransferOrder,
) -> Result<PointsClient<Channel>, Failure> {
    let nodes = order.peer.as_ref().map_or(&[][..], |peer| &peer.nodes);
    let first = (order.mirror as usize).wrapping_add(order.attempts as usize) % nodes.len().max(1);
    for node in nodes[first..].iter().chain(&nodes[..first]) {
        for address in Vec::from_iter(node.endpoints(node.data_port)) {
            let endpoint = Endpoint::from_shared(format!("http://{address}"))
                .expect("an address is valid")
                .initial_stream_window_size(WINDOW_BYTES)
                .initial_connection_window_size(WINDOW_BYTES)
                .http2_keep_alive_interval(KEEP_ALIVE)
                .keep_alive_timeout(2 * KEEP_ALIVE);
            let dialer = Dialer::Peer(surroundings.trust.clone(), node.key.clone());
            if let Ok(Ok(channel)) = timeout(CONNECT_WAIT, dialer.channel(&endpoint)).await {
                return Ok(PointsClient::new(channel));
            }
        }
    }
    Err(Failure::Unreachable)
}

async fn next_piece(pieces: &mut Streaming<PointPiece>) -> Result<PointPiece, Failure> {
    timeout(PIECE_WAIT, pieces.message()).await.map_err(|_| Failure::Broken)??.ok_or(Failure::Broken)
}

impl Transfer<'_> {
    async fn run(&mut self) -> Result<(), Failure> {
        let (start, volumes) = (self.order.place.unwrap_or_default(), &self.order.volumes);
        for index in start.index..volumes.len() as u32 {
            let (volume, offset) =
                (&volumes[index as usize], if index == start.index { start.offset } else { 0 });
            let request = ReadPointRequest { offset, ..volume.request.unwrap_or_default() };
            let (differs, backing) = match request.only_digest {
                true => (self.differs(volume, request).await?, None),
                false => (false, self.copy(index, volume, request).await?),
            };
            let has_news = differs || backing.is_some();
            if has_news
                || index as usize + 1 == volumes.len()
                || self.reported_at.elapsed() >= REPORT_INTERVAL
            {
                self.report(TransferPlace { index: index + 1, offset: 0 }, differs, backing).await?;
            }
        }
        Ok(())
    }

    async fn report(
        &mut self,
        place: TransferPlace,
        differs: bool,
        backing: Option<Backing>,
    ) -> Result<(), Failure> {
        let (mirror, appointment, sent_bytes) = (self.order.mirror, self.order.appointment, self.sent_bytes);
        let one = TransferReport {
            mirror,
            appointment,
            place: Some(place),
            sent_bytes,
            differs,
            backing,
            problem: String::new(),
        };
        let work = &self.surroundings.work;
        report(|| async { work.clone().report_transfer(one.clone()).await }).await.map_err(Failure::Ended)?;
        (self.sent_bytes, self.reported_at) = (0, Instant::now());
        Ok(())
    }

    async fn ask(&self, request: ReadPointRequest) -> Result<Streaming<PointPiece>, Failure> {
        let answer = timeout(PIECE_WAIT, self.peer.clone().read_point(request)).await;
        Ok(answer.map_err(|_| Failure::Broken)??.into_inner())
    }

    async fn open(&self, volume: &Volume) -> Result<LocalVolume, Failure> {
        Ok(LocalVolume::open(&self.surroundings.nbd_socket, &volume.export, None).await?)
    }

    /// Keeps the transfer below the fill limit. The rest of the stores belongs to this site's own clients.
    async fn take_room(&mut self, bytes: u64, receiver: &mut Receiver) -> Result<(), Failure> {
        if bytes > 0 && (self.room.0 < bytes || self.room.1.elapsed() >= ROOM_VALID) {
            receiver.flush().await?;
            let (work, request) = (&self.surroundings.work, MeasureRoomRequest { mirror: self.order.mirror });
            let room = report(|| async { work.clone().measure_room(request).await })
                .await
                .map_err(Failure::Ended)?;
            // The stores report their use with a delay.
            self.room = (room.into_inner().bytes / 2, Instant::now());
        }
        self.room.0 = self.room.0.checked_sub(bytes).ok_or(Failure::Full)?;
        Ok(())
    }

    /// Returns the backing file of the volume, if the cluster does not know it yet.
    async fn copy(
        &mut self,
        index: u32,
        volume: &Volume,
        request: ReadPointRequest,
    ) -> Result<Option<Backing>, Failure> {
        let asked =
            async { if volume.size_bytes == 0 { Ok(None) } else { self.ask(request).await.map(Some) } };
        let (pieces, local) = tokio::try_join!(asked, self.open(volume))?;
        let mut receiver = Receiver::new(local);
        let result = async {
            self.receive(index, request, pieces, &mut receiver).await?;
            let Some(known) = &volume.backing else { return Ok(None) };
            Ok(Some(receiver.backing().await?).filter(|found| found != known))
        };
        let result = result.await;
        receiver.close().await;
        result
    }

    async fn receive(
        &mut self,
        index: u32,
        request: ReadPointRequest,
        mut pieces: Option<Streaming<PointPiece>>,
        receiver: &mut Receiver,
    ) -> Result<(), Failure> {
        let (size_bytes, mut at) = (self.order.volumes[index as usize].size_bytes, request.offset);
        if at == 0 {
            // A whole copy lists no zeroes. The volume will shrink to the point's size without a truncation.
            let start = if request.base == 0 { 0 } else { size_bytes };
            receiver.erase(start..receiver.size_bytes()).await?;
            receiver.flush().await?;
        }
        while let Some(pieces) = pieces.as_mut().filter(|_| at < size_bytes) {
            let piece = next_piece(pieces).await?;
            let changes = decode(&piece, at..size_bytes)?;
            let data_bytes =
                |change: &Change| if let Change::Data { data, .. } = change { data.len() as u64 } else { 0 };
            self.take_room(changes.iter().map(data_bytes).sum(), receiver).await?;
            for change in changes {
                receiver.add(change).await?;
            }
            (at, self.sent_bytes) = (piece.end, self.sent_bytes + piece.encoded_len() as u64);
            if at < size_bytes && self.reported_at.elapsed() >= REPORT_INTERVAL {
                receiver.flush().await?;
                self.report(TransferPlace { index, offset: at }, false, None).await?;
            }
        }
        Ok(receiver.flush().await?)
    }

    /// Both sites read the whole snapshot at the same time.
    async fn differs(&self, volume: &Volume, request: ReadPointRequest) -> Result<bool, Failure> {
        if volume.size_bytes == 0 {
            return Ok(false);
        }
        let theirs = async {
            let mut pieces = self.ask(request).await?;
            loop {
                let piece = next_piece(&mut pieces).await?;
                if !piece.digest.is_empty() {
                    return Ok::<_, Failure>(piece.digest);
                }
            }
        };
        let own = async {
            let (snapshot, mut digest) = (self.open(volume).await?, Vec::new());
            let mut sender = Sender::digest(&snapshot);
            while let Some(piece) = sender.next().await? {
                digest = piece.digest;
            }
            drop(sender);
            snapshot.close().await;
            Ok(digest)
        };
        let (theirs, own) = tokio::try_join!(theirs, own)?;
        Ok(theirs != own)
    }
}
