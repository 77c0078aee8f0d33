//! An open volume or snapshot, over NBD: reads, writes, and questions about its content.
//!
//! Programs may have any number of requests in flight on one [`Disk`].
//! A request may be dropped at any time. It is then carried out completely or not at all.
//!
//! Source: <https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md>

mod connect;
mod handshake;
mod send;
mod window;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, BufReader, BufWriter};
use tokio::net::UnixStream;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;
use xsan_protocol::error::Code;
use xsan_protocol::grpc::Boxed;
use xsan_protocol::limits::IO_TIMEOUT;
use xsan_protocol::units::{BLOCK_SIZE, SECTOR_SIZE};
use xsan_rpc::Dialer;

pub use connect::relay;
use handshake::{Contexts, Opened, greet, negotiate};
use window::{Place, Window};

const REQUEST_MAGIC: u32 = 0x2560_9513;
const SIMPLE_REPLY_MAGIC: u32 = 0x6744_6698;
const CHUNK_MAGIC: u32 = 0x668e_33ef;

const READ_ONLY: u16 = 1 << 1;

const READ: u16 = 0;
const WRITE: u16 = 1;
const DISCONNECT: u16 = 2;
const DISCONNECT_WAIT: Duration = Duration::from_secs(1);
const FLUSH: u16 = 3;
const WRITE_ZEROES: u16 = 6;
const BLOCK_STATUS: u16 = 7;
/// A command of XSAN: block status for whole blocks, up to the end of the volume.
const LIST_BLOCKS: u16 = 0x5801;
const FLAG_FUA: u16 = 1;
/// A flag of XSAN: the data of a read goes to the kernel, whose number of the request is the cookie.
const FLAG_FOR_KERNEL: u16 = 1 << 14;
/// A flag of XSAN: the data of a write is in the window, at the place in the lower half of the cookie.
const FLAG_IN_WINDOW: u16 = 1 << 15;
/// Set in all other cookies. The kernel's numbers count up from 0, and never reach this bit.
const OWN_COOKIE: u64 = 1 << 62;
const EINVAL: u32 = 22;

const CHUNK_DONE: u16 = 1;
const CHUNK_DATA: u16 = 1;
const CHUNK_HOLE: u16 = 2;
const CHUNK_BLOCK_STATUS: u16 = 5;
const CHUNK_ERROR: u16 = 1 << 15;

const STATE_ZERO: u32 = 1 << 1;
const STATE_CHANGED: u32 = 1;

/// Longest read or write.
pub const DISK_REQUEST_MAX: usize = 32 << 20;
/// Longest reply to an option, and longest chunk without data, that a server may send.
const MESSAGE_MAX: usize = 1 << 20;
/// Longest wait for a connection, and for each step of the handshake.
const CONNECT_WAIT: Duration = Duration::from_secs(3);
/// Longest wait until the volume is attached.
const OPEN_WAIT: Duration = Duration::from_secs(45);

/// Size of the buffer of each direction. Longer data passes it.
const BUFFER_BYTES: usize = 64 << 10;
/// Longest wait for an answer. A node answers within 40 s, at least with an error.
const REQUEST_WAIT: Duration = Duration::from_secs(60);

/// The reason why a volume cannot be opened, or a request failed.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("the connection failed: {0}")]
    Connection(#[from] io::Error),
    /// The server does not allow it now, or has lost the data: see `Code::is_loss`. The text comes from the server.
    #[error("{}", numbered(.0).map_or(&.0[..], |(_, text)| text))]
    Refused(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{}", code_of(*.0).what())]
    Request(u32),
    #[error("the server broke the protocol: {0}")]
    Protocol(&'static str),
}

impl DiskError {
    /// Whether the server has answered a request with this error, so that the connection still works.
    pub fn is_answer(&self) -> bool {
        matches!(self, Self::Request(_)) || self.code().is_loss() || self.code() == Code::VolumeAttached
    }

    /// Whether the node may have found too few replicas for a request that failed after `waited`.
    ///
    /// NBD has no error number for that. But a node waits for replicas until its time limit, and reports damage sooner.
    pub fn may_lack_replicas(&self, waited: Duration) -> bool {
        matches!(self, Self::Request(_)) && waited >= IO_TIMEOUT
    }

    /// The number of the error table.
    pub fn code(&self) -> Code {
        match self {
            Self::Connection(_) => Code::Unreachable,
            Self::Refused(text) => numbered(text).map_or(Code::VolumeAttached, |(code, _)| code),
            Self::NotFound(_) => Code::NotFound,
            Self::Request(errno) => code_of(*errno),
            Self::Protocol(_) => Code::FrameInvalid,
        }
    }
}

/// Splits a text such as `error 131 Denied: …` into its error and the rest.
fn numbered(text: &str) -> Option<(Code, &str)> {
    let (head, rest) = text.strip_prefix("error ")?.split_once(": ")?;
    Some((Code::from_number(head.split(' ').next()?.parse().ok()?)?, rest))
}

/// The message of an error chunk, which follows its length, if it reports lost data or another writer.
fn loss_of(bytes: &[u8]) -> Option<String> {
    let (length, rest) = bytes.split_first_chunk()?;
    let text = str::from_utf8(rest.get(..usize::from(u16::from_be_bytes(*length)))?).ok()?;
    let code = numbered(text)?.0;
    (code.is_loss() || code == Code::VolumeAttached).then(|| text.to_owned())
}

const fn code_of(errno: u32) -> Code {
    match errno {
        1 => Code::SnapshotReadOnly,
        EINVAL => Code::InvalidArgument,
        28 => Code::StorageFull,
        108 => Code::Fenced,
        _ => Code::Timeout,
    }
}

/// Neighbouring bytes of a volume with the same state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    pub offset: u64,
    pub length: u64,
    /// It may contain data. Otherwise, it reads as zeroes.
    pub is_data: bool,
    /// It may differ from the snapshot that the disk was opened with.
    pub is_changed: bool,
}

/// An open volume or snapshot. Clones share the connection, which closes with the last of them.
#[derive(Clone)]
pub struct Disk {
    connection: Arc<Connection>,
    contexts: Contexts,
    /// The NBD address of the node that serves it. `None`: the disk was opened at a Unix socket.
    pub address: Option<SocketAddr>,
    pub size_bytes: u64,
    pub is_read_only: bool,
}

/// The two directions of a socket.
type Reader = BufReader<Box<dyn AsyncRead + Send + Unpin>>;
type Writer = Box<dyn AsyncWrite + Send + Unpin>;

struct Connection {
    writer: Arc<tokio::sync::Mutex<BufWriter<Writer>>>,
    /// The writer's buffer has requests, see `send::flush_batches`.
    unsent: Arc<Notify>,
    pending: Arc<Mutex<Pending>>,
    window: Option<Arc<Window>>,
}

impl Connection {
    async fn disconnect(&self) {
        let send = async {
            let writer = Arc::clone(&self.writer).lock_owned().await;
            send::whole(writer, &header(DISCONNECT, 0, 0).encode(0), &[], true).await
        };
        // The server notices the end of the connection in any case. The next flush then fails again.
        let _ = timeout(DISCONNECT_WAIT, send).await;
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { connection: _, contexts: _, address, size_bytes, is_read_only } = self;
        let mut shown = f.debug_struct("Disk");
        shown.field("address", address).field("size_bytes", size_bytes).field("is_read_only", is_read_only);
        shown.finish_non_exhaustive()
    }
}

#[derive(Debug, Default)]
struct Pending {
    last_number: u32,
    /// `None`: the connection has ended.
    requests: Option<HashMap<u64, Request>>,
}

/// A request in flight, with the parts of its reply that have arrived.
#[derive(Debug)]
struct Request {
    cookie: u64,
    offset: u64,
    answer: Answer,
    done: oneshot::Sender<Result<Answer, DiskError>>,
}

#[derive(Debug, Default)]
struct Answer {
    data: Vec<u8>,
    /// Has the payload of the request, in place of the socket.
    place: Option<Place>,
    /// For each context, the length and the state of its extents.
    extents: HashMap<u32, Vec<(u32, u32)>>,
    errno: u32,
    /// The message of an error that reports lost data.
    loss: Option<String>,
}

fn lock(pending: &Mutex<Pending>) -> MutexGuard<'_, Pending> {
    pending.lock().unwrap_or_else(PoisonError::into_inner)
}

fn broken() -> DiskError {
    io::Error::from(io::ErrorKind::ConnectionReset).into()
}

impl Disk {
    /// Opens a volume or snapshot at a node's NBD address.
    ///
    /// With `since`, the full name of a snapshot, extents also show what may have changed since then.
    pub async fn open(address: SocketAddr, name: &str, since: Option<&str>) -> Result<Self, DiskError> {
        Self::open_with(&Dialer::Plain, address, name, since).await
    }

    /// Like [`Disk::open`], also in a secure cluster. [`crate::ControlClient::dialer`] returns the `dialer`.
    pub fn open_with<'a>(
        dialer: &'a Dialer,
        address: SocketAddr,
        name: &'a str,
        since: Option<&'a str>,
    ) -> Boxed<'a, Result<Self, DiskError>> {
        Box::pin(async move {
            let (reader, writer) = connect::split(connect::connect(dialer, address).await?)?;
            let disk = Self::start((reader, writer, None), name, since).await?;
            Ok(Self { address: Some(address), ..disk })
        })
    }

    /// Like [`Disk::open`], at the first of `addresses` that answers. A node's refusal is final.
    pub async fn open_any(
        addresses: &[SocketAddr],
        name: &str,
        since: Option<&str>,
    ) -> Result<Self, DiskError> {
        Self::open_any_with(&Dialer::Plain, addresses, name, since).await
    }

    /// Like [`Disk::open_any`], also in a secure cluster.
    pub async fn open_any_with(
        dialer: &Dialer,
        addresses: &[SocketAddr],
        name: &str,
        since: Option<&str>,
    ) -> Result<Self, DiskError> {
        let mut last = DiskError::Protocol("no node serves volumes");
        for &address in addresses {
            let mut opened = Self::open_with(dialer, address, name, since).await;
            // The node may not know a new snapshot yet. An open without one waits for the present map.
            if since.is_some()
                && matches!(opened, Err(DiskError::NotFound(_)))
                && let Ok(plain) = Self::open_with(dialer, address, name, None).await
            {
                opened = Self::open_with(dialer, address, name, since).await;
                plain.close().await;
            }
            match opened {
                Ok(_) | Err(DiskError::Refused(_)) => return opened,
                // The next node may know a newer map.
                Err(error) if !matches!(last, DiskError::NotFound(_)) => last = error,
                Err(_) => {}
            }
        }
        Err(last)
    }

    /// Opens a volume or snapshot at the Unix socket of this host's node.
    pub async fn open_here(socket: &Path, name: &str) -> Result<Self, DiskError> {
        Self::open_here_since(socket, name, None).await
    }

    /// Like [`Disk::open_here`]. With `since`, extents also show what may have changed since that snapshot.
    pub fn open_here_since<'a>(
        socket: &'a Path,
        name: &'a str,
        since: Option<&'a str>,
    ) -> Boxed<'a, Result<Self, DiskError>> {
        Self::open_at_socket(socket, name, since, None)
    }

    /// Like [`Disk::open_here`], for a server of FUSE with this `channel` to the kernel: see [`Disk::read_for_kernel`].
    ///
    /// Writes then use up to 8 MiB of memory that the node shares.
    pub async fn open_for_kernel(
        socket: &Path,
        name: &str,
        channel: BorrowedFd<'_>,
    ) -> Result<Self, DiskError> {
        Self::open_at_socket(socket, name, None, Some(channel)).await
    }

    fn open_at_socket<'a>(
        socket: &'a Path,
        name: &'a str,
        since: Option<&'a str>,
        channel: Option<BorrowedFd<'a>>,
    ) -> Boxed<'a, Result<Self, DiskError>> {
        Box::pin(async move {
            let timed_out = |_| io::Error::from(io::ErrorKind::TimedOut);
            let mut stream =
                timeout(CONNECT_WAIT, UnixStream::connect(socket)).await.map_err(timed_out)??;
            let (mut reader, mut writer) = stream.split();
            greet(&mut reader, &mut writer).await?;
            let window = match channel {
                Some(channel) => {
                    timeout(CONNECT_WAIT, Window::ask(&mut stream, channel)).await.map_err(timed_out)??
                }
                None => None,
            };
            let (reader, writer) = stream.into_split();
            Self::start((Box::new(reader), Box::new(writer), window), name, since).await
        })
    }

    async fn start(
        (reader, mut writer, window): (Box<dyn AsyncRead + Send + Unpin>, Writer, Option<Arc<Window>>),
        name: &str,
        since: Option<&str>,
    ) -> Result<Self, DiskError> {
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, reader);
        let negotiated = timeout(OPEN_WAIT, negotiate(&mut reader, &mut writer, name, since)).await;
        let opened = negotiated.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        let Opened { size_bytes, flags, contexts } = opened;
        let pending = Arc::new(Mutex::new(Pending { last_number: 0, requests: Some(HashMap::new()) }));
        let writer = BufWriter::with_capacity(BUFFER_BYTES, writer);
        let (writer, unsent) = (Arc::new(tokio::sync::Mutex::new(writer)), Arc::new(Notify::new()));
        let flushing = send::flush_batches(Arc::downgrade(&writer), Arc::clone(&unsent));
        tokio::spawn(exchange(reader, flushing, Arc::clone(&pending)));
        let connection = Arc::new(Connection { writer, unsent, pending, window });
        Ok(Self { connection, contexts, address: None, size_bytes, is_read_only: flags & READ_ONLY != 0 })
    }

    /// Reads at most [`DISK_REQUEST_MAX`] bytes. Offset and length are multiples of 512.
    pub async fn read(&self, offset: u64, length: u32) -> Result<Vec<u8>, DiskError> {
        let data = vec![0; length as usize];
        Ok(self.request(header(READ, offset, length), &[], Answer { data, ..Answer::default() }).await?.data)
    }

    /// Like [`Disk::read`], for the kernel's request `unique` of at most 1 MiB.
    ///
    /// `None`: the node has answered that request with the data, up to 2 ms earlier. That needs [`Disk::open_for_kernel`].
    pub async fn read_for_kernel(
        &self,
        unique: u64,
        offset: u64,
        length: u32,
    ) -> Result<Option<Vec<u8>>, DiskError> {
        if self.connection.window.is_none() {
            return Box::pin(self.read(offset, length)).await.map(Some);
        }
        let header = Header { flags: FLAG_FOR_KERNEL, cookie: Some(unique), ..header(READ, offset, length) };
        self.request(header, &[], Answer::default()).await.map(|_| None)
    }

    fn place(&self, length: usize) -> Option<Place> {
        self.connection.window.as_ref()?.place(length)
    }

    /// Writes at most [`DISK_REQUEST_MAX`] bytes. Offset and length are multiples of 512.
    pub async fn write(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        self.write_with(0, offset, data).await
    }

    /// Like [`Disk::write`], but the data is on stable media before the answer (FUA).
    pub async fn write_stable(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        self.write_with(FLAG_FUA, offset, data).await
    }

    async fn write_with(&self, flags: u16, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        assert!(data.len() <= DISK_REQUEST_MAX, "a write of {} bytes", data.len());
        let header = Header { flags, ..header(WRITE, offset, data.len() as u32) };
        let place = self.place(data.len()).map(|place| place.with(data));
        let payload = if place.is_some() { &[] } else { data };
        self.request(header, payload, Answer { place, ..Answer::default() }).await.map(drop)
    }

    /// Makes a range read as zeroes, and frees its space.
    pub async fn zero(&self, offset: u64, length: u32) -> Result<(), DiskError> {
        self.request(header(WRITE_ZEROES, offset, length), &[], Answer::default()).await.map(drop)
    }

    /// Like [`Disk::zero`], but the change is on stable media before the answer (FUA).
    pub async fn zero_stable(&self, offset: u64, length: u32) -> Result<(), DiskError> {
        let header = Header { flags: FLAG_FUA, ..header(WRITE_ZEROES, offset, length) };
        self.request(header, &[], Answer::default()).await.map(drop)
    }

    /// Puts all writes that were answered before on stable media.
    pub async fn flush(&self) -> Result<(), DiskError> {
        self.request(header(FLUSH, 0, 0), &[], Answer::default()).await.map(drop)
    }

    /// Returns extents from `offset` on. They may end before `length`.
    pub async fn extents(&self, offset: u64, length: u32) -> Result<Vec<Extent>, DiskError> {
        let mut answer = self.request(header(BLOCK_STATUS, offset, length), &[], Answer::default()).await?;
        let mut states = |context: Option<u32>| {
            let states = context.and_then(|context| answer.extents.remove(&context));
            states.unwrap_or_default().into_iter()
        };
        let (mut data, mut changed) = (states(self.contexts.allocation), states(self.contexts.changed));
        let has_changes = self.contexts.changed.is_some();
        let (mut extents, mut at) = (Vec::new(), offset);
        let (mut left, mut left_changed) = ((0, 0), (0, 0));
        loop {
            if left.0 == 0 {
                let Some(next) = data.next() else { break };
                left = next;
            }
            if left_changed.0 == 0 {
                left_changed = match changed.next() {
                    Some(next) => next,
                    None if has_changes => break,
                    None => (u32::MAX, STATE_CHANGED),
                };
            }
            let length = left.0.min(left_changed.0);
            if length == 0 {
                return Err(DiskError::Protocol("an extent has no length"));
            }
            let (is_data, is_changed) = (left.1 & STATE_ZERO == 0, left_changed.1 & STATE_CHANGED != 0);
            extents.push(Extent { offset: at, length: length.into(), is_data, is_changed });
            at += u64::from(length);
            (left.0, left_changed.0) = (left.0 - length, left_changed.0 - length);
        }
        if extents.is_empty() { Err(DiskError::Protocol("a block status is empty")) } else { Ok(extents) }
    }

    /// Returns rough extents from `offset` on. They may end before the disk does.
    ///
    /// The effort depends on the changes, or without a snapshot on the data, and not on the size of the disk.
    /// An extent with `is_changed` and `is_data` may be neither: [`Disk::extents`] has the details.
    pub async fn outline(&self, offset: u64) -> Result<Vec<Extent>, DiskError> {
        let runs = match self.request(header(LIST_BLOCKS, offset, SECTOR_SIZE), &[], Answer::default()).await
        {
            // A node of release 0.2.0 does not know the command.
            Err(DiskError::Request(EINVAL)) => vec![(u32::MAX, STATE_CHANGED)],
            answer => answer?.extents.remove(&0).unwrap_or_default(),
        };
        let (mut extents, mut at, block) = (Vec::new(), offset, BLOCK_SIZE as u64);
        for (count, state) in runs {
            let end = (at / block + u64::from(count)).saturating_mul(block).min(self.size_bytes);
            if end > at {
                let (is_data, is_changed) = (state & STATE_ZERO == 0, state & STATE_CHANGED != 0);
                extents.push(Extent { offset: at, length: end - at, is_data, is_changed });
                at = end;
            }
        }
        if extents.is_empty() { Err(DiskError::Protocol("a list of blocks is empty")) } else { Ok(extents) }
    }

    /// `room` is the answer before the reply.
    async fn request(
        &self,
        mut header: Header,
        payload: &[u8],
        mut room: Answer,
    ) -> Result<Answer, DiskError> {
        let place = room.place.as_ref().map(Place::offset);
        header.flags |= place.map_or(0, |_| FLAG_IN_WINDOW);
        let exchange = async {
            let writer = Arc::clone(&self.connection.writer).lock_owned().await;
            let (done, answer) = oneshot::channel();
            let (cookie, is_alone) = {
                let mut pending = lock(&self.connection.pending);
                // A request ends within `REQUEST_WAIT`, long before its number returns.
                pending.last_number = pending.last_number.wrapping_add(1);
                let own = OWN_COOKIE | u64::from(pending.last_number) << 32 | place.unwrap_or(0) as u64;
                let cookie = header.cookie.unwrap_or(own);
                let requests = pending.requests.as_mut().ok_or_else(broken)?;
                room.place.iter_mut().for_each(|place| place.is_lent = true);
                requests.insert(cookie, Request { cookie, offset: header.offset, answer: room, done });
                (cookie, requests.len() == 1)
            };
            send::whole(writer, &header.encode(cookie), payload, is_alone).await?;
            if !is_alone {
                self.connection.unsent.notify_one();
            }
            answer.await.unwrap_or_else(|_| Err(broken()))
        };
        // A node that disappears never closes its connections.
        let result = timeout(REQUEST_WAIT, exchange).await;
        let result = result.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into()));
        if matches!(result, Err(DiskError::Connection(_))) {
            // All other requests end too. Otherwise, the request could still be carried out after a repetition.
            lock(&self.connection.pending).requests = None;
        }
        result
    }

    /// Closes the connection, if no clone uses it.
    pub async fn close(self) {
        if let Ok(connection) = Arc::try_unwrap(self.connection) {
            connection.disconnect().await;
        }
    }

    /// Tells the gateway that the volume is closed, also for all clones. That ends error 364.
    pub async fn disconnect(&self) {
        self.connection.disconnect().await;
    }
}

#[derive(Clone, Copy)]
struct Header {
    command: u16,
    flags: u16,
    /// `None`: the connection chooses one.
    cookie: Option<u64>,
    offset: u64,
    length: u32,
}

const fn header(command: u16, offset: u64, length: u32) -> Header {
    Header { command, flags: 0, cookie: None, offset, length }
}

impl Header {
    fn encode(self, cookie: u64) -> [u8; 28] {
        let mut bytes = [0; 28];
        bytes[..4].copy_from_slice(&REQUEST_MAGIC.to_be_bytes());
        bytes[4..6].copy_from_slice(&self.flags.to_be_bytes());
        bytes[6..8].copy_from_slice(&self.command.to_be_bytes());
        bytes[8..16].copy_from_slice(&cookie.to_be_bytes());
        bytes[16..24].copy_from_slice(&self.offset.to_be_bytes());
        bytes[24..].copy_from_slice(&self.length.to_be_bytes());
        bytes
    }
}

/// Reads bytes behind their length, which has a limit.
async fn bounded(reader: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>, DiskError> {
    let length = reader.read_u32().await? as usize;
    if length > MESSAGE_MAX {
        return Err(DiskError::Protocol("a message is too long"));
    }
    let mut bytes = vec![0; length];
    reader.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// Receives replies and sends batches until the connection ends. All requests in flight then fail.
async fn exchange(mut reader: Reader, flushing: impl Future<Output = ()>, pending: Arc<Mutex<Pending>>) {
    let receiving = async { while receive_one(&mut reader, &pending).await.is_ok() {} };
    tokio::select! {
        biased;
        () = receiving => {}
        () = flushing => {}
    }
    lock(&pending).requests = None;
}

/// Receives a simple reply, or one chunk of a structured reply.
async fn receive_one(reader: &mut Reader, pending: &Mutex<Pending>) -> Result<(), DiskError> {
    let take = |cookie| lock(pending).requests.as_mut().and_then(|requests| requests.remove(&cookie));
    let unknown = DiskError::Protocol("a reply belongs to no request");
    let magic = reader.read_u32().await?;
    if magic == SIMPLE_REPLY_MAGIC {
        let errno = reader.read_u32().await?;
        let mut request = take(reader.read_u64().await?).ok_or(unknown)?;
        request.answer.errno = errno;
        end(request);
        return Ok(());
    }
    if magic != CHUNK_MAGIC {
        return Err(DiskError::Protocol("a reply has another magic number"));
    }
    let (flags, kind) = (reader.read_u16().await?, reader.read_u16().await?);
    let mut request = take(reader.read_u64().await?).ok_or(unknown)?;
    let answer = &mut request.answer;
    if kind == CHUNK_DATA {
        let length = reader.read_u32().await?;
        let begin = reader.read_u64().await?.checked_sub(request.offset);
        let begin = usize::try_from(begin.unwrap_or(u64::MAX)).unwrap_or(usize::MAX);
        let end = begin.saturating_add(length.saturating_sub(8) as usize);
        let place = answer.data.get_mut(begin..end);
        reader.read_exact(place.ok_or(DiskError::Protocol("data was not asked for"))?).await?;
    } else {
        let payload = bounded(reader).await?;
        let number = |bytes: &[u8]| u32::from_be_bytes(bytes.try_into().expect("four bytes"));
        match kind {
            // The buffer of a read has zeroes already.
            CHUNK_HOLE => {}
            CHUNK_BLOCK_STATUS if payload.len() >= 4 => {
                let extents =
                    payload[4..].as_chunks::<8>().0.iter().map(|one| (number(&one[..4]), number(&one[4..])));
                answer.extents.insert(number(&payload[..4]), extents.collect());
            }
            _ if kind & CHUNK_ERROR != 0 && payload.len() >= 4 => {
                answer.errno = number(&payload[..4]);
                answer.loss = loss_of(&payload[4..]).or(answer.loss.take());
            }
            _ => {}
        }
    }
    if flags & CHUNK_DONE != 0 {
        end(request);
    } else if let Some(requests) = &mut lock(pending).requests {
        requests.insert(request.cookie, request);
    }
    Ok(())
}

fn end(mut request: Request) {
    request.answer.place.iter_mut().for_each(|place| place.is_lent = false);
    let result = match request.answer {
        Answer { errno: 0, .. } => Ok(request.answer),
        Answer { loss: Some(text), .. } => Err(DiskError::Refused(text)),
        Answer { errno, .. } => Err(DiskError::Request(errno)),
    };
    // The program may have dropped the request.
    let _ = request.done.send(result);
}
