//! One TCP connection to another shard or from a client: an exchange of hellos, then frames both ways.
//!
//! The reader passes on all frames of one system call as a batch.
//! The writer sends all frames that a turn has queued with one send, and large payloads without a copy (`zero_copy`).
//! Used by `shard`. Knows frames and buffers, but no groups and no requests.
//!
//! Invariants
//! - A frame is passed on only if all of its checksums are correct. Otherwise the connection is closed.
//! - A shortage of buffers never blocks the reader for long.
//!   - Requests and read data without a buffer are passed on with status Busy and without their data.
//!   - Replication takes memory outside the pool.
//!   - Reason: a blocked reader delays the acknowledgements behind it, for which other nodes hold buffers.
//!     Nodes that wait for each other's buffers would deadlock.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::time::Duration;

use monoio::io::{AsyncReadRent, AsyncWriteRent, AsyncWriteRentExt};
use monoio::net::TcpStream;
use xsan_formats::error::Code;
use xsan_formats::probe;
use xsan_formats::wire::header::{HEADER_SIZE, Header, HeaderError, Opcode};
use xsan_formats::wire::session::{Hello, HelloError};
use xsan_trust::{Caller, Trust};

use super::frame::{Frame, PayloadError, Shape};
use super::keepalive::{Keepalive, LOOK_INTERVAL};
use super::notify::Notify;
use super::peer_tls;
use super::race::race;
use super::receive::{ReceiveError, Receiver};
use super::stream::{self, Reader, Writer};
use super::zero_copy::{self, Lender, Loan, Loans};
use crate::disk::buffers::{BufferMut, BufferPool, Claim, Overflow};
use crate::disk::driver::for_runtime;
use crate::disk::monoio_buffers::SharedGather;
use crate::disk::os;
use crate::disk::reactor::Reactor;
use crate::disk::runtime::spawn;

const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// A peer that acknowledges no data for this long is treated as unreachable.
///
/// A peer with a full receive buffer is silent too. So this limit exceeds the time in which any queue drains.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// Longest time between the end of a network outage and the next retransmission.
const RETRANSMISSION_MAX: Duration = Duration::from_secs(1);
/// Wait before the next attempt to allocate from an exhausted pool.
const POOL_RETRY: Duration = Duration::from_micros(500);
/// Size of the receive buffer. Only large payloads are received with more bytes per system call.
const RECEIVE_BYTES: usize = 64 * 1024;
/// The writer does not wait for the result of a batch of up to this size.
const DEFERRED_BYTES_MAX: usize = 16 * 1024;

/// Why a connection ended or could not be made.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    #[error("the peer closed the connection")]
    Ended,
    #[error("it was a probe of another node")]
    Probe,
    #[error("closed by this side")]
    Closed,
    #[error(transparent)]
    Receive(#[from] ReceiveError),
    #[error("socket: {0}")]
    Io(#[from] io::Error),
    #[error("frame header: {0}")]
    Header(#[from] HeaderError),
    #[error("frame payload: {0}")]
    Payload(#[from] PayloadError),
    #[error("hello: {0}")]
    Hello(#[from] HelloError),
    #[error("no hello within {} s", HELLO_TIMEOUT.as_secs())]
    NoHello,
    #[error("{0}")]
    Refused(Code),
    #[error("the peer is no node of this cluster: {}", .0.who)]
    NoNode(Box<Caller>),
}

/// Counters of all connections of one shard.
#[derive(Debug, Default)]
pub struct Counters {
    pub sends: Cell<u64>,
    pub frames_sent: Cell<u64>,
    pub frames_received: Cell<u64>,
    pub sent_bytes: Cell<u64>,
    pub received_bytes: Cell<u64>,
    /// Payload bytes copied from the receive buffer to payload buffers.
    pub copied_bytes: Cell<u64>,
    pub loans: Rc<Loans>,
}

/// The frames that one connection must send. Replication and `volume` limit how many are in flight.
#[derive(Clone, Default)]
pub struct Outbox(Rc<Queue>);

#[derive(Default)]
struct Queue {
    frames: RefCell<Vec<Frame>>,
    wake: Notify,
    closed: Cell<bool>,
    reader_wake: Notify,
    /// The writer waits for a send whose result comes only with the shard's next event.
    is_deferred: Cell<bool>,
}

impl Outbox {
    /// Queues a frame, which is sent after the next `wake`.
    pub fn push(&self, frame: Frame) {
        if !self.0.closed.get() {
            self.0.frames.borrow_mut().push(frame);
        }
    }

    pub fn wake(&self) {
        if self.0.is_deferred.get()
            && let Some(reactor) = Reactor::of_thread()
        {
            reactor.hurry();
        }
        self.0.wake.notify();
    }

    /// Drops the `unwanted` frames that the writer has not taken yet.
    ///
    /// While the socket accepts no data, the writer holds one batch, and all other frames stay in this queue.
    pub fn discard(&self, unwanted: impl Fn(&Header) -> bool) {
        self.0.frames.borrow_mut().retain(|frame| !unwanted(&frame.header));
    }

    pub fn is_closed(&self) -> bool {
        self.0.closed.get()
    }

    /// Ends the connection and drops the queued frames.
    pub fn close(&self) {
        self.0.closed.set(true);
        self.0.frames.borrow_mut().clear();
        self.0.wake.notify();
        self.0.reader_wake.notify();
    }
}

/// A connection on which both sides have sent their hello.
pub struct Connection {
    pub hello: Hello,
    receiver: Receiver<Reader<TcpStream>>,
    writer: Writer<TcpStream>,
    keepalive: Keepalive,
}

impl Connection {
    /// Connects to `address` and exchanges hellos.
    ///
    /// # Errors
    /// The peer does not answer in time, or refuses.
    pub async fn dial(address: SocketAddr, hello: &Hello, trust: &Trust) -> Result<Self, ConnectionError> {
        timeout(async {
            let (mut receiver, mut writer, keepalive) =
                split(connect(trust.bind_ip(), address).await?, trust, address.ip(), hello)?;
            let proved = peer_tls::dial(trust, address.ip(), (receiver.stream(), &mut writer)).await?;
            send_hello(&mut writer, hello).await?;
            let mut connection = Self { hello: hello.clone(), receiver, writer, keepalive };
            connection.hello = receive_hello(&mut connection.receiver).await?;
            peer_tls::check(trust, proved, connection.hello.node).map_err(ConnectionError::Refused)?;
            connection.receiver.grow(RECEIVE_BYTES);
            Ok(connection)
        })
        .await
    }

    /// Receives the hello of a connecting peer and answers with `hello`.
    ///
    /// # Errors
    /// - The peer sends no hello in time.
    /// - The peer belongs to another cluster or release, uses this node's id, or has not proved its own. It receives the reason.
    pub async fn accept(
        (stream, from): (TcpStream, SocketAddr),
        hello: &Hello,
        trust: &Trust,
    ) -> Result<Self, ConnectionError> {
        timeout(async {
            let (mut receiver, mut writer, keepalive) = split(stream, trust, from.ip(), hello)?;
            let first = receiver.stream().peek().await?;
            if first == Some(probe::GREETING[0]) {
                // The prober ends the connection with a reset.
                let _ = answer_probe(receiver.stream(), &mut writer).await;
                return Err(ConnectionError::Probe);
            }
            let proved = peer_tls::accept(trust, from.ip(), first, (receiver.stream(), &mut writer)).await?;
            let theirs = match receive_hello(&mut receiver).await {
                Ok(theirs) if let Err(code) = peer_tls::check(trust, proved, theirs.node) => {
                    return Err(refuse(&mut writer, code).await);
                }
                Ok(theirs) if theirs.cluster != hello.cluster => {
                    return Err(refuse(&mut writer, Code::ClusterIdMismatch).await);
                }
                // The modules above do not expect a node to send frames to itself.
                Ok(theirs) if theirs.node == hello.node => {
                    return Err(refuse(&mut writer, Code::NodeIdTaken).await);
                }
                Ok(theirs) => theirs,
                Err(ConnectionError::Hello(error)) => return Err(refuse(&mut writer, error.code()).await),
                Err(ConnectionError::Header(error)) => return Err(refuse(&mut writer, error.code()).await),
                Err(error) => return Err(error),
            };
            send_hello(&mut writer, hello).await?;
            receiver.grow(RECEIVE_BYTES);
            Ok(Self { hello: theirs, receiver, writer, keepalive })
        })
        .await
    }

    /// Sends the frames of `outbox` and passes received frames to `on_frames`, until the connection ends.
    pub async fn run(
        self,
        outbox: Outbox,
        memory: Memory,
        counters: Rc<Counters>,
        mut on_frame: impl FnMut(Frame),
    ) -> ConnectionError {
        let keepalive = Rc::new(self.keepalive);
        let lender = Lender::new(counters.loans.clone(), memory.pool);
        spawn(write_frames(self.writer, outbox.clone(), counters.clone(), keepalive.clone(), lender));
        let mut receiver = self.receiver;
        let reading = read_frames(&mut receiver, &memory, &counters, &mut on_frame);
        let closing = async {
            while !outbox.0.closed.get() {
                let look = async {
                    if keepalive.is_idle() {
                        std::future::pending::<()>().await;
                    }
                    monoio::time::sleep(LOOK_INTERVAL).await;
                    keepalive.look();
                };
                race(outbox.0.reader_wake.notified(), look).await;
            }
            ConnectionError::Closed
        };
        let error = race(reading, closing).await;
        outbox.close();
        error
    }
}

async fn timeout<T>(work: impl Future<Output = Result<T, ConnectionError>>) -> Result<T, ConnectionError> {
    let expiry = async {
        monoio::time::sleep(HELLO_TIMEOUT).await;
        Err(ConnectionError::NoHello)
    };
    race(work, expiry).await
}

/// Connects from the node's own address. The runtime's `connect` cannot bind its socket.
async fn connect(source: Option<IpAddr>, address: SocketAddr) -> io::Result<TcpStream> {
    let socket = xsan_trust::socket_from(source, address)?;
    match socket.connect(&address.into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => return Err(error),
        _ => {}
    }
    let stream = TcpStream::from_std(for_runtime(socket.try_clone()?.into())?)?;
    stream.writable(false).await?;
    socket.take_error()?.map_or(Ok(stream), Err)
}

async fn answer_probe(reader: &mut Reader<TcpStream>, writer: &mut Writer<TcpStream>) -> io::Result<()> {
    let mut received = Vec::new();
    while received.last() != Some(&probe::END) {
        let (result, bytes) = reader.read(Vec::with_capacity(probe::BYTES_MAX)).await;
        if result? == 0 || received.len() + bytes.len() > probe::BYTES_MAX {
            return Ok(());
        }
        received.extend(bytes);
    }
    let parts = probe::answer(&received);
    for part in &parts {
        writer.write_all(part.to_vec()).await.0?;
    }
    if !parts.is_empty() {
        reader.read(Vec::with_capacity(1)).await.0?;
    }
    Ok(())
}

type Parts = (Receiver<Reader<TcpStream>>, Writer<TcpStream>, Keepalive);

fn split(stream: TcpStream, trust: &Trust, peer: IpAddr, own: &Hello) -> Result<Parts, ConnectionError> {
    stream.set_nodelay(true)?;
    os::set_user_timeout(&stream, SILENCE_MAX)?;
    match os::set_retransmission_interval(&stream, RETRANSMISSION_MAX) {
        // On an older kernel, connections take longer to recover after an outage.
        Err(error) if error.raw_os_error() == Some(libc::ENOPROTOOPT) => {}
        set => set?,
    }
    stream.set_tcp_keepalive(Some(Duration::from_secs(1)), Some(Duration::from_secs(1)), Some(3))?;
    let keepalive = Keepalive::new(stream.as_raw_fd(), own.shard_count)?;
    let (reader, writer) = stream::split(stream, Some((trust, peer)));
    Ok((Receiver::new(reader), writer, keepalive))
}

async fn send_hello(writer: &mut Writer<TcpStream>, hello: &Hello) -> Result<(), ConnectionError> {
    let payload = hello.encode();
    let mut header = Header::new(Opcode::Hello);
    header.payload_length = payload.len() as u32;
    header.payload_crc = xsan_formats::checksum::crc32c(&payload);
    let bytes = [&header.encode()[..], &payload].concat();
    Ok(writer.write_all(bytes).await.0.map(drop)?)
}

/// Sends the peer the reason for refusing its connection.
async fn refuse(writer: &mut Writer<TcpStream>, code: Code) -> ConnectionError {
    let mut header = Header::new(Opcode::Hello);
    header.status = Some(code);
    match writer.write_all(header.encode().to_vec()).await.0 {
        Ok(_) => ConnectionError::Refused(code),
        Err(error) => ConnectionError::Io(error),
    }
}

/// Receives the hello that opens a connection.
///
/// # Errors
/// The message is not a valid hello, or the peer refuses the connection.
pub async fn receive_hello<R: AsyncReadRent>(receiver: &mut Receiver<R>) -> Result<Hello, ConnectionError> {
    let bytes = receiver.array::<HEADER_SIZE>().await?.ok_or(ConnectionError::Ended)?;
    let header = Header::decode(&bytes)?;
    if let Some(code) = header.status {
        return Err(ConnectionError::Refused(code));
    }
    let length = header.payload_length as usize;
    if header.opcode != Opcode::Hello || length > 4096 {
        return Err(HelloError::Length { found: length }.into());
    }
    let payload = receiver.bytes(length).await?;
    let computed = xsan_formats::checksum::crc32c(&payload);
    if computed != header.payload_crc {
        return Err(PayloadError::Checksum { found: header.payload_crc, computed }.into());
    }
    Ok(Hello::decode(&payload)?)
}

/// Receives frames until the stream ends or fails.
pub async fn read_frames<R: AsyncReadRent>(
    receiver: &mut Receiver<R>,
    memory: &Memory,
    counters: &Counters,
    on_frame: &mut impl FnMut(Frame),
) -> ConnectionError {
    let mut head = Vec::new();
    loop {
        let more = read_frame(receiver, memory, &mut head).await;
        counters.copied_bytes.set(counters.copied_bytes.get() + receiver.take_copied_bytes());
        match more {
            Ok(frame) => {
                counters.frames_received.set(counters.frames_received.get() + 1);
                let bytes = HEADER_SIZE + frame.header.payload_length as usize;
                counters.received_bytes.set(counters.received_bytes.get() + bytes as u64);
                on_frame(frame);
            }
            Err(error) => return error,
        }
    }
}

async fn read_frame<R: AsyncReadRent>(
    receiver: &mut Receiver<R>,
    memory: &Memory,
    head: &mut Vec<u8>,
) -> Result<Frame, ConnectionError> {
    let bytes = receiver.array::<HEADER_SIZE>().await?.ok_or(ConnectionError::Ended)?;
    let header = Header::decode(&bytes)?;
    let shape = Shape::of(&header)?;
    receiver.expect_payload(shape.data);
    receiver.fill_vec(head, shape.head()).await?;
    if shape.data == 0 {
        return Ok(Frame::decode(header, shape, head, None)?);
    }
    let claim = claim_of(header.opcode);
    let buffer = match memory.alloc(claim, shape.data) {
        Some(buffer) => buffer,
        None if claim == Claim::Replication => memory.wait(shape.data).await,
        None => {
            receiver.skip(shape.data as u32).await?;
            return Ok(Frame::busy(header));
        }
    };
    let data = receiver.payload(buffer, 0).await?.freeze();
    Ok(Frame::decode(header, shape, head, Some(data))?)
}

/// The claim with which a received payload is allocated from the pool (see `gateway::budget`).
pub const fn claim_of(opcode: Opcode) -> Claim {
    match opcode {
        Opcode::Write | Opcode::ReadReply => Claim::Request,
        _ => Claim::Replication,
    }
}

/// The memory for received payloads.
#[derive(Clone)]
pub struct Memory {
    pub pool: &'static BufferPool,
    pub overflow: Rc<Overflow>,
}

impl Memory {
    fn alloc(&self, claim: Claim, length: usize) -> Option<BufferMut> {
        let buffer = self.pool.alloc_for(claim, length);
        if claim == Claim::Replication { buffer.or_else(|| self.overflow.alloc(length)) } else { buffer }
    }

    async fn wait(&self, length: usize) -> BufferMut {
        loop {
            monoio::time::sleep(POOL_RETRY).await;
            if let Some(buffer) = self.alloc(Claim::Replication, length) {
                return buffer;
            }
        }
    }
}

/// Sends all queued frames at each wake, until the connection is closed.
async fn write_frames(
    mut writer: Writer<TcpStream>,
    outbox: Outbox,
    counters: Rc<Counters>,
    keepalive: Rc<Keepalive>,
    lender: Lender,
) {
    let mut batch = SharedGather::default();
    let (mut head, mut frames) = (Vec::new(), Vec::new());
    let queue = &outbox.0;
    while !queue.closed.get() {
        queue.wake.notified().await;
        std::mem::swap(&mut frames, &mut *queue.frames.borrow_mut());
        if frames.is_empty() {
            continue;
        }
        if keepalive.on_send() {
            queue.reader_wake.notify();
        }
        let (mut bytes, mut held_bytes, mut has_large) = (0, 0, false);
        counters.sends.update(|sends| sends + 1);
        counters.frames_sent.set(counters.frames_sent.get() + frames.len() as u64);
        batch.fill(|gather| {
            for mut frame in frames.drain(..) {
                head.clear();
                frame.encode_head(&mut head);
                gather.push_head(&head);
                bytes += head.len();
                if let Some(data) = frame.data.take() {
                    (bytes, held_bytes) = (bytes + data.len(), held_bytes + data.held_bytes());
                    has_large |= data.len() >= zero_copy::PAYLOAD_BYTES_MIN;
                    gather.push_data(data);
                }
            }
        });
        counters.sent_bytes.set(counters.sent_bytes.get() + bytes as u64);
        // A larger batch may not fit the socket, and its rest must not wait.
        if bytes <= DEFERRED_BYTES_MAX {
            queue.is_deferred.set(true);
            writer.defer_next();
        }
        let may_lend = has_large && writer.plain().is_some_and(|socket| socket.ring().is_some());
        if send_batch(&mut writer, &batch, may_lend.then(|| lender.lend(held_bytes)).flatten()).await.is_err()
        {
            // Closing wakes the reader, which reports the error of the broken socket.
            return outbox.close();
        }
        queue.is_deferred.set(false);
        batch.clear();
    }
}

async fn send_batch(
    writer: &mut Writer<TcpStream>,
    batch: &SharedGather,
    loan: Option<Rc<Loan>>,
) -> io::Result<()> {
    if let Some((loan, (reactor, socket))) = loan.zip(writer.plain().and_then(|socket| socket.ring())) {
        while !batch.is_sent()
            && let Ok(sent @ 1..) = loan.send(reactor, *socket, batch).await
        {
            batch.advance(sent);
        }
    }
    while !batch.is_sent() {
        match writer.writev(batch.clone()).await.0? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            sent => batch.advance(sent),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
