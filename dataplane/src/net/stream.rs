//! The two halves of a connection, which begins plain and may go on with TLS. Used by peer connections and by NBD.
//!
//! A plain half passes its buffers to the socket. With TLS, `records` encrypts them into another buffer, because they are shared.
//!
//! Invariant: a handshake reads no byte behind its last record. So plain frames may follow it.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::ops::Range;
use std::rc::Rc;

use monoio::BufResult;
use monoio::buf::{IoBuf, IoBufMut, IoVecBuf, IoVecBufMut};
use monoio::io::{AsyncReadRent, AsyncReadRentExt, AsyncWriteRent, AsyncWriteRentExt};
use xsan_trust::{Trust, Watch, tls};

pub use super::halves::Socket;
use super::halves::{self, ReadHalf, WriteHalf};
use super::handshake::Handshake;
use super::records::{self, Opened, Records, Sealed};
use crate::disk::monoio_buffers::{Filler, bytes_of, slices_of};

/// Most bytes that the peer may send in a handshake. A chain of six certificates has 3 KiB.
const HANDSHAKE_BYTES_MAX: usize = 32 * 1024;
/// Most encrypted bytes of one send. They stay in the core's cache, and hold a payload of 256 KiB with its head.
const BATCH_BYTES: usize = 260 * 1024;
/// Most bytes of one receive: the records of a batch.
const RECEIVED_BYTES_MAX: usize = BATCH_BYTES + records::RECORD_BYTES_MAX;

type Shared = Rc<RefCell<Records>>;

/// The reading half. The order of the fields drops the watch while the socket is still open.
pub struct Reader<S> {
    watch: Option<Watch>,
    half: ReadHalf<S>,
    /// The byte that `peek` has taken from the socket.
    peeked: Option<u8>,
    tls: Option<Shared>,
    /// It grows to `RECEIVED_BYTES_MAX` when reads fill it.
    received: Vec<u8>,
    /// `received[start..]` is not decrypted yet.
    start: usize,
    /// The decrypted bytes of `received` that were not taken yet.
    plain: Range<usize>,
    /// The peer has sent its closing alert.
    has_ended: bool,
}

/// The writing half.
pub struct Writer<S: AsyncWriteRent> {
    half: WriteHalf<S>,
    tls: Option<Shared>,
    /// The memory for its records.
    records: Vec<u8>,
}

/// Splits a socket. With `network`, the address of its peer, the roster can close it.
pub fn split<S: Socket>(socket: S, network: Option<(&Trust, IpAddr)>) -> (Reader<S>, Writer<S>) {
    let watch = network.map(|(trust, address)| trust.watch(socket.as_raw_fd(), address));
    let (reader, writer) = halves::split(socket);
    let reader = Reader {
        watch,
        half: reader,
        peeked: None,
        tls: None,
        received: Vec::new(),
        start: 0,
        plain: 0..0,
        has_ended: false,
    };
    (reader, Writer { half: writer, tls: None, records: Vec::new() })
}

/// Makes a handshake on a plain connection. It stays plain until [`encrypt`].
pub async fn handshake<S: Socket>(
    reader: &mut Reader<S>,
    writer: &mut Writer<S>,
    mut tls: Handshake,
) -> io::Result<Handshake> {
    if let (Handshake::Server(_), Some(watch)) = (&tls, &reader.watch)
        && let delay = watch.handshake_delay()?
        && !delay.is_zero()
    {
        monoio::time::sleep(delay).await;
        watch.check_open()?;
    }
    let steps = async {
        let (mut incoming, mut bytes_left) = (Vec::new(), HANDSHAKE_BYTES_MAX);
        loop {
            let mut outgoing = Vec::new();
            let advanced = tls.advance(&mut incoming, &mut outgoing);
            writer.send_records(Sealed { length: outgoing.len(), memory: outgoing }).await?;
            advanced?;
            if !tls.is_handshaking() {
                return Ok(tls);
            }
            incoming.extend(reader.record(&mut bytes_left).await?);
        }
    };
    monoio::time::timeout(tls::HANDSHAKE_WAIT, steps)
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

/// Lets all further bytes pass through TLS.
pub fn encrypt<S: Socket>(reader: &mut Reader<S>, writer: &mut Writer<S>, tls: Handshake) -> io::Result<()> {
    let tls = Rc::new(RefCell::new(tls.into_records()?));
    (reader.tls, writer.tls) = (Some(Rc::clone(&tls)), Some(tls));
    Ok(())
}

impl<S: Socket> Reader<S> {
    /// The entry among the connections of the process. `None` for a Unix socket.
    pub const fn watch(&self) -> Option<&Watch> {
        self.watch.as_ref()
    }

    /// Returns the first byte of the connection, and leaves it to be read. `None`: it has ended.
    pub async fn peek(&mut self) -> io::Result<Option<u8>> {
        let (result, first) = self.half.read(Vec::with_capacity(1)).await;
        result?;
        self.peeked = first.first().copied();
        Ok(self.peeked)
    }

    async fn record(&mut self, bytes_left: &mut usize) -> io::Result<Vec<u8>> {
        let (result, head) = self.read_exact(vec![0; records::HEAD_BYTES]).await;
        result?;
        let length = usize::from(u16::from_be_bytes([head[3], head[4]]));
        let left = bytes_left.checked_sub(records::HEAD_BYTES + length);
        *bytes_left = left.ok_or_else(|| io::Error::other("the handshake of TLS is too long"))?;
        let (result, body) = self.read_exact(vec![0; length]).await;
        result.map(|_| [head, body].concat())
    }

    /// Decrypts as much as fits. Returns `None` if that needs more bytes from the socket.
    fn take_plain(&mut self, tls: &mut Records, out: &mut impl IoBufMut) -> io::Result<Option<usize>> {
        let mut filler = Filler::new(out);
        loop {
            let copied = filler.push(&self.received[self.plain.clone()]);
            self.plain.start += copied;
            records::count_copy(copied);
            if filler.is_full() || self.has_ended {
                return Ok(Some(filler.finish()));
            }
            let rest = &mut self.received[self.start..];
            let Some(record) = records::length_of(rest)?.and_then(|length| rest.get_mut(..length)) else {
                return Ok(Some(filler.finish()).filter(|count| *count > 0));
            };
            let content = self.start + records::HEAD_BYTES;
            let opened = filler.push_with(|out| match tls.open(record, out) {
                Ok(Opened::Delivered(bytes)) => (bytes, Ok(Opened::Delivered(bytes))),
                opened => (0, opened),
            });
            match opened? {
                Opened::Delivered(_) => {}
                Opened::Data(bytes) => self.plain = content..content + bytes,
                Opened::End => self.has_ended = true,
            }
            self.start += record.len();
        }
    }

    async fn read_tls(&mut self, tls: Shared, out: &mut impl IoBufMut) -> io::Result<usize> {
        loop {
            if let Some(count) = self.take_plain(&mut tls.borrow_mut(), out)? {
                return Ok(count);
            }
            let mut received = std::mem::take(&mut self.received);
            let wanted = (2 * received.len()).clamp(2 * records::RECORD_BYTES_MAX, RECEIVED_BYTES_MAX);
            // A part of a record moves to the front only if its rest might not fit.
            if self.start == received.len() || received.capacity() - self.start < records::RECORD_BYTES_MAX {
                received.drain(..std::mem::take(&mut self.start));
                records::count_copy(received.len());
                received.reserve_exact(wanted - received.len());
            }
            self.plain = 0..0;
            let room = received.len()..received.capacity();
            let (result, received) = self.half.read(received.slice_mut(room)).await;
            self.received = received.into_inner();
            // All protocols above notice a message that is cut off, so the closing alert is not needed.
            if result? == 0 {
                return Ok(0);
            }
        }
    }
}

impl<S: Socket> AsyncReadRent for Reader<S> {
    async fn read<T: IoBufMut>(&mut self, mut buffer: T) -> BufResult<usize, T> {
        match (self.tls.clone(), self.peeked.take()) {
            (None, None) => self.half.read(buffer).await,
            (None, Some(byte)) => {
                let mut filler = Filler::new(&mut buffer);
                filler.push(&[byte]);
                (Ok(filler.finish()), buffer)
            }
            (Some(tls), _) => (self.read_tls(tls, &mut buffer).await, buffer),
        }
    }

    async fn readv<T: IoVecBufMut>(&mut self, buffer: T) -> BufResult<usize, T> {
        (Err(io::ErrorKind::Unsupported.into()), buffer)
    }
}

impl<S: Socket> Writer<S> {
    /// See [`WriteHalf::defer_next`].
    pub const fn defer_next(&mut self) {
        self.half.defer_next();
    }

    /// The socket, unless its bytes pass through TLS.
    pub fn plain(&self) -> Option<&WriteHalf<S>> {
        self.tls.is_none().then_some(&self.half)
    }

    async fn send_records(&mut self, records: Sealed) -> io::Result<()> {
        let (result, records) = self.half.write_all(records.memory.slice(..records.length)).await;
        self.records = records.into_inner();
        result.map(drop)
    }

    /// Encrypts and sends a first part of `plain`, and returns its length.
    async fn write_tls(&mut self, tls: Shared, plain: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut records = Sealed { memory: std::mem::take(&mut self.records), length: 0 };
        let count = tls.borrow_mut().seal(plain, BATCH_BYTES, &mut records)?;
        self.send_records(records).await.map(|()| count)
    }
}

impl<S: Socket> AsyncWriteRent for Writer<S> {
    async fn write<T: IoBuf>(&mut self, buffer: T) -> BufResult<usize, T> {
        let Some(tls) = self.tls.clone() else { return self.half.write(buffer).await };
        (self.write_tls(tls, &[IoSlice::new(bytes_of(&buffer))]).await, buffer)
    }

    async fn writev<T: IoVecBuf>(&mut self, buffers: T) -> BufResult<usize, T> {
        let Some(tls) = self.tls.clone() else { return self.half.writev(buffers).await };
        (self.write_tls(tls, slices_of(&buffers)).await, buffers)
    }

    async fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Sends the closing alert of TLS. The socket is closed when both halves are dropped.
    async fn shutdown(&mut self) -> io::Result<()> {
        let Some(tls) = self.tls.clone() else { return Ok(()) };
        let mut records = Sealed::default();
        tls.borrow_mut().close(&mut records)?;
        self.send_records(records).await
    }
}
