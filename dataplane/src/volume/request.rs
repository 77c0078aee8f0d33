//! The requests that gateways make of volumes, their replies, and the trait [`Volumes`] between the two.

use std::cell::Cell;
use std::future::Future;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use smallvec::SmallVec;
use xsan_common::rates::tenants::Tenant;
use xsan_formats::error::Code;
use xsan_formats::ids::{FencingToken, VolumeHandle, VolumeId};
use xsan_formats::limits::IO_TIMEOUT;
use xsan_formats::map::Limits;

use super::ledger::Connection;
use crate::disk::buffers::Buffer;

/// Bytes of one part of a write-zeroes that allocates space.
///
/// All parts are sent from one shared buffer of zeroes, but they take buffers on the nodes that receive them.
/// So at most `ZEROES_PARTS_MAX` parts of a request are in flight at once.
pub const ZEROES_BYTES: usize = 128 * 1024;
pub const ZEROES_PARTS_MAX: usize = 4;

/// The request of an NVMe host ends well before the 30 s after which the host gives it up.
pub const NVME_TIMEOUT: Duration = Duration::from_secs(15);

/// A request to one volume. Reads and writes have at most `FRAME_DATA_MAX` bytes, others any length.
#[derive(Clone, Debug)]
pub struct BlockRequest {
    pub volume: VolumeId,
    /// Byte offset in the volume. `offset` and `length` are multiples of the sector size.
    pub offset: u64,
    pub length: u64,
    pub operation: BlockOperation,
    pub client: Client,
}

/// The client of a request, which can be cancelled. All requests of one connection share it.
#[derive(Clone, Debug, Default)]
pub struct Client {
    is_cancelled: Rc<Cell<bool>>,
    /// Each request clones the client. Without the `Rc`, its shards would contend for one count.
    shared: Rc<SharedClient>,
    pub(super) peer: Peer,
    /// The token in the client's requests.
    pub token: FencingToken,
}

/// Makes the requests of several shards those of one client.
#[derive(Clone, Debug, Default)]
pub struct SharedClient(Arc<OnceLock<Connection>>);

/// The other end of a connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct Peer {
    /// The address of a client on TCP.
    pub address: Option<IpAddr>,
    /// The process of a client on a Unix socket. 0: unknown.
    pub pid: u32,
    pub kind: PeerKind,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PeerKind {
    #[default]
    Ordinary,
    /// An NVMe host changes its node without a new open. So the cluster keeps its losses, and not this node.
    Nvme,
    /// It reads a point of a mirror, and gives way to other clients.
    Background,
    /// It writes a point of a mirror, or reads the last one.
    Mirror,
}

impl Client {
    /// The time for which its requests are retried.
    pub(super) const fn timeout(&self) -> Duration {
        if matches!(self.peer.kind, PeerKind::Nvme) { NVME_TIMEOUT } else { IO_TIMEOUT }
    }

    /// Limits and quotas are for the clients of a volume. They must not delay or refuse a failover.
    pub const fn is_limited(&self) -> bool {
        matches!(self.peer.kind, PeerKind::Ordinary | PeerKind::Nvme)
    }

    pub fn new(token: FencingToken, peer: Peer) -> Self {
        Self { token, peer, ..Self::default() }
    }

    /// This shard's part of a client that uses several.
    pub fn part_of(shared: SharedClient, peer: Peer) -> Self {
        Self { shared: Rc::new(shared), peer, ..Self::default() }
    }

    /// Empty before its first request.
    pub(super) fn connection(&self) -> &OnceLock<Connection> {
        &self.shared.0
    }

    /// The same client with another token. Both are cancelled together.
    pub fn with_token(&self, token: FencingToken) -> Self {
        Self { token, ..self.clone() }
    }

    /// The same client, for requests that are cancelled separately.
    pub fn for_queue(&self) -> Self {
        Self { is_cancelled: Rc::default(), ..self.clone() }
    }

    /// Cancels all requests of the client: they send nothing more, and end when their sent parts have ended.
    ///
    /// The client may have reconnected elsewhere, and its old writes must not land after its newer ones.
    pub fn cancel(&self) {
        self.is_cancelled.set(true);
    }

    /// The client has closed the volume on purpose, and all its requests have ended.
    pub fn on_close(&self) {
        self.connection().get().inspect(|connection| connection.on_close());
    }

    pub fn is_cancelled(&self) -> bool {
        self.is_cancelled.get()
    }
}

#[derive(Clone, Debug)]
pub enum BlockOperation {
    Read,
    /// `data` has `length` bytes. Its address and the request's offset are equal modulo the page size.
    /// So whole pages reach the devices without a copy.
    Write {
        data: Buffer,
        fua: bool,
    },
    WriteZeroes {
        fua: bool,
        /// The range keeps or gets allocated space, so that a later write cannot fail for lack of it.
        no_hole: bool,
    },
    Trim {
        fua: bool,
    },
    /// Flushes the whole volume; `offset` and `length` are 0.
    Flush,
    /// Asks which parts of the range hold data.
    /// With `since`, asks which parts may differ from the snapshot with this handle.
    BlockStatus {
        extents_max: usize,
        since: Option<VolumeHandle>,
    },
    /// Asks what is known about whole blocks, from the first block of the range up to the end of the volume.
    ListBlocks {
        since: Option<VolumeHandle>,
    },
}

/// The content of a block, as far as it is known without block status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockContent {
    /// It equals the snapshot.
    Same,
    /// It has no data. It lies behind the end of the snapshot, or no snapshot was named.
    Zero,
    Unknown,
}

#[derive(Clone, Debug)]
pub enum BlockReply {
    Done,
    /// The requested bytes, in order.
    Data(Segments),
    /// Extents in order from the start of the range: length in bytes, and the answer to the question.
    /// They cover the range, unless `extents_max` was reached. Neighbours differ.
    Extents(Vec<(u64, bool)>),
    /// Runs of blocks in order: their count and content. They may end before the volume does.
    Blocks(Vec<(u32, BlockContent)>),
}

pub type Segments = SmallVec<Segment, 1>;

#[derive(Clone, Debug)]
pub enum Segment {
    Data(Buffer),
    /// A number of zero bytes that take no buffer.
    Zero(u32),
}

/// The properties of a volume that its clients see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Export {
    pub volume: VolumeId,
    pub name: String,
    pub size_bytes: u64,
    /// It is a snapshot.
    pub is_read_only: bool,
    /// The token of clients that open the volume now.
    pub token: FencingToken,
    /// Only one owner may have it open.
    pub is_exclusive: bool,
    /// The serial number that a guest sees.
    pub serial: Vec<u8>,
}

/// The client that opens a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Opener {
    /// A name that the client gave, or its address. Empty for a client on this host.
    pub owner: String,
    /// The process of a client on a Unix socket. 0: unknown.
    pub pid: u32,
    /// The addresses of a client on TCP: its own, then that of the gateway.
    pub tcp_ends: Vec<std::net::SocketAddr>,
    /// It uses `nbd.sock`, and is no operator of this host.
    pub is_unprivileged: bool,
}

/// Why a client may not use a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub code: Code,
    /// Says more than the code, for example which guest has the volume.
    pub message: Option<String>,
}

impl Refusal {
    /// The text for the client's user.
    pub fn reason(&self) -> &str {
        self.message.as_deref().unwrap_or(self.code.what())
    }
}

impl From<Code> for Refusal {
    fn from(code: Code) -> Self {
        Self { code, message: None }
    }
}

/// The properties of an open volume that may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Present {
    pub size_bytes: u64,
    pub limits: Limits,
    /// A client needs `Volumes::begin_writing` before its first change.
    pub has_one_writer: bool,
}

/// The volumes of the cluster as gateways see them. Implemented by `volume`, and by the gateways' tests.
pub trait Volumes: Clone + 'static {
    /// Waits until the process knows the volumes. It accepts clients before it has its first map.
    ///
    /// # Errors
    /// 5 `Timeout`.
    fn wait_known(&self) -> impl Future<Output = Result<(), Code>> {
        async { Ok(()) }
    }

    fn exports(&self) -> Vec<Export>;

    fn export(&self, name: &str) -> Option<Export>;

    /// Finds an export by the id of its volume.
    fn export_of(&self, volume: VolumeId) -> Option<Export> {
        self.exports().into_iter().find(|export| export.volume == volume)
    }

    /// Attaches the volume to this node. Each successful open needs one `close`.
    ///
    /// # Errors
    /// 304 `VolumeNotFound`, 306 `VolumeAttached`, 104 `NoQuorum`, 5 `Timeout`.
    fn open(&self, name: &str, opener: Opener) -> impl Future<Output = Result<Export, Refusal>>;

    /// Lets the owner of a client write to a volume that the client has open. Each call needs one `end_writing`, whatever its result.
    ///
    /// # Errors
    /// 306 `VolumeAttached`: another owner writes. 104 `NoQuorum`, 5 `Timeout`.
    fn begin_writing(
        &self,
        _volume: VolumeId,
        _opener: &Opener,
    ) -> impl Future<Output = Result<(), Refusal>> {
        async { Ok(()) }
    }

    fn end_writing(&self, _volume: VolumeId, _owner: &str) {}

    /// Asks whether a process may connect to the volume's socket for virtual machines.
    ///
    /// # Errors
    /// 306 `VolumeAttached`. Any other problem admits the process, and `open` decides later.
    fn admit_guest(&self, _volume: VolumeId, _opener: Opener) -> impl Future<Output = Result<(), Refusal>> {
        async { Ok(()) }
    }

    /// The snapshots that a volume or snapshot can be compared with: each name, and the handle for `BlockStatus`.
    fn snapshots(&self, _name: &str) -> Vec<(String, VolumeHandle)> {
        Vec::new()
    }

    /// Whether other clients have taken the volume over since a client opened it with this token.
    fn is_fenced(&self, _volume: VolumeId, _token: FencingToken) -> bool {
        false
    }

    fn close(&self, volume: VolumeId);

    /// The volume's present properties. `None` if the volume is deleted.
    fn present(&self, volume: VolumeId) -> Option<Present>;

    /// The quotas that cover the volume.
    fn tenant(&self, _volume: VolumeId) -> Option<Rc<Tenant>> {
        None
    }

    /// Records the time that a request waited because of the volume's limits.
    fn observe_limited(&self, volume: VolumeId, ns: u64);

    /// Carries out one request. Any number may be in flight, and their order is not defined.
    ///
    /// # Errors
    /// 202 `StorageFull`, 397 `TenantFull`, 303 `OutOfRange`, 304 `VolumeNotFound`, 307 `Fenced`, 312 `ClientGone`, 5 `Timeout`.
    fn submit(&self, request: BlockRequest) -> impl Future<Output = Result<BlockReply, Code>>;
}
