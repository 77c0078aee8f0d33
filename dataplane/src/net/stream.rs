//! The two halves of a connection, which begins plain and may go on with TLS. Used by peer connections and by NBD.
//!
//! A plain half passes its buffers to the socket. With TLS, rustls copies the bytes, because they are shared.
//!
//! Invariant: a handshake reads no byte behind its last record. So plain frames may follow it.

use std::cell::RefCell;
use std::io::{self, BufRead, IoSlice, Write};
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::rc::Rc;

use monoio::BufResult;
use monoio::buf::{IoBuf, IoBufMut, IoVecBuf, IoVecBufMut};
use monoio::io::{
    AsyncReadRent, AsyncReadRentExt, AsyncWriteRent, AsyncWriteRentExt, OwnedReadHalf, OwnedWriteHalf, Split,
    Splitable,
};
use rustls::Connection;
use xsan_trust::{Trust, Watch, tls};

use crate::disk::monoio_buffers::{Filler, bytes_of, slices_of};

/// A record begins with its kind, a version, and its length in two bytes.
const RECORD_HEAD_BYTES: usize = 5;
/// Most bytes that the peer may send in a handshake. A chain of six certificates has 3 KiB.
const HANDSHAKE_BYTES_MAX: usize = 32 * 1024;
/// Most encrypted bytes of one system call. They stay in the core's cache.
const BATCH_BYTES: usize = 128 * 1024;

type Shared = Rc<RefCell<Connection>>;

/// The sockets that can be split.
pub trait Socket: AsyncReadRent + AsyncWriteRent + Split + AsRawFd + 'static {}
impl<S: AsyncReadRent + AsyncWriteRent + Split + AsRawFd + 'static> Socket for S {}

/// The reading half. The order of the fields drops the watch while the socket is still open.
pub struct Reader<S> {
    watch: Option<Watch>,
    half: OwnedReadHalf<S>,
    /// The byte that `peek` has taken from the socket.
    peeked: Option<u8>,
    tls: Option<Shared>,
    /// `received[start..]` is not decrypted yet.
    received: Vec<u8>,
    start: usize,
}

/// The writing half.
pub struct Writer<S: AsyncWriteRent> {
    half: OwnedWriteHalf<S>,
    tls: Option<Shared>,
    records: Vec<u8>,
}

/// Splits a socket. With `network`, the address of its peer, the roster can close it.
pub fn split<S: Socket>(socket: S, network: Option<(&Trust, IpAddr)>) -> (Reader<S>, Writer<S>) {
    let watch = network.map(|(trust, address)| trust.watch(socket.as_raw_fd(), address));
    let (reader, writer) = socket.into_split();
    let reader = Reader { watch, half: reader, peeked: None, tls: None, received: Vec::new(), start: 0 };
    (reader, Writer { half: writer, tls: None, records: Vec::new() })
}

/// Makes a handshake on a plain connection. It stays plain until [`encrypt`].
pub async fn handshake<S: Socket>(
    reader: &mut Reader<S>,
    writer: &mut Writer<S>,
    mut tls: Connection,
) -> io::Result<Connection> {
    if let (Connection::Server(_), Some(watch)) = (&tls, &reader.watch)
        && let delay = watch.handshake_delay()?
        && !delay.is_zero()
    {
        monoio::time::sleep(delay).await;
        watch.check_open()?;
    }
    let steps = async {
        let mut bytes_left = HANDSHAKE_BYTES_MAX;
        loop {
            writer.send_records(records_of(&mut tls, Vec::new())?).await?;
            if !tls.is_handshaking() {
                return Ok(tls);
            }
            let record = reader.record(&mut bytes_left).await?;
            let mut rest = &record[..];
            while !rest.is_empty() {
                if let Err(error) = decrypt(&mut tls, &mut rest) {
                    // The alert tells the peer the reason.
                    writer.send_records(records_of(&mut tls, Vec::new())?).await?;
                    return Err(error);
                }
            }
        }
    };
    monoio::time::timeout(tls::HANDSHAKE_WAIT, steps)
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

/// Lets all further bytes pass through TLS.
pub fn encrypt<S: Socket>(reader: &mut Reader<S>, writer: &mut Writer<S>, mut tls: Connection) {
    tls.set_buffer_limit(Some(BATCH_BYTES));
    let tls = Rc::new(RefCell::new(tls));
    (reader.tls, writer.tls) = (Some(Rc::clone(&tls)), Some(tls));
}

fn decrypt(tls: &mut Connection, received: &mut &[u8]) -> io::Result<()> {
    // After the peer's closing alert, rustls takes nothing more.
    if tls.read_tls(received)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    tls.process_new_packets().map(drop).map_err(io::Error::other)
}

/// Replaces the content of `records` by those that wait in rustls.
fn records_of(tls: &mut Connection, mut records: Vec<u8>) -> io::Result<Vec<u8>> {
    records.clear();
    while tls.wants_write() {
        tls.write_tls(&mut records)?;
    }
    Ok(records)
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
        let (result, head) = self.read_exact(vec![0; RECORD_HEAD_BYTES]).await;
        result?;
        let length = usize::from(u16::from_be_bytes([head[3], head[4]]));
        let left = bytes_left.checked_sub(RECORD_HEAD_BYTES + length);
        *bytes_left = left.ok_or_else(|| io::Error::other("the handshake of TLS is too long"))?;
        let (result, body) = self.read_exact(vec![0; length]).await;
        result.map(|_| [head, body].concat())
    }

    /// Decrypts as much as fits. Returns `None` if that needs more bytes from the socket.
    fn take_plain(&mut self, tls: &mut Connection, out: &mut impl IoBufMut) -> io::Result<Option<usize>> {
        let mut filler = Filler::new(out);
        while !filler.is_full() {
            let mut plain = tls.reader();
            match plain.fill_buf() {
                Ok([]) => break,
                Ok(bytes) => {
                    let taken = filler.push(bytes);
                    plain.consume(taken);
                }
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if self.start == self.received.len() => {
                    return Ok(Some(filler.finish()).filter(|count| *count > 0));
                }
                Err(_) => {
                    let mut rest = &self.received[self.start..];
                    decrypt(tls, &mut rest)?;
                    self.start = self.received.len() - rest.len();
                }
            }
        }
        Ok(Some(filler.finish()))
    }

    async fn read_tls(&mut self, tls: Shared, out: &mut impl IoBufMut) -> io::Result<usize> {
        loop {
            if let Some(count) = self.take_plain(&mut tls.borrow_mut(), out)? {
                return Ok(count);
            }
            let mut received = std::mem::take(&mut self.received);
            received.clear();
            received.reserve_exact(BATCH_BYTES);
            self.start = 0;
            let (result, received) = self.half.read(received).await;
            self.received = received;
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
    async fn send_records(&mut self, records: Vec<u8>) -> io::Result<()> {
        let (result, records) = self.half.write_all(records).await;
        self.records = records;
        result.map(drop)
    }

    /// Encrypts and sends a first part of `plain`, and returns its length.
    async fn write_tls(&mut self, tls: Shared, plain: &[IoSlice<'_>]) -> io::Result<usize> {
        let count = tls.borrow_mut().writer().write_vectored(plain)?;
        let records = records_of(&mut tls.borrow_mut(), std::mem::take(&mut self.records))?;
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

    /// Sends the closing alert of TLS. The socket is shut down when the half is dropped.
    async fn shutdown(&mut self) -> io::Result<()> {
        let Some(tls) = self.tls.clone() else { return Ok(()) };
        tls.borrow_mut().send_close_notify();
        self.write_tls(tls, &[]).await.map(drop)
    }
}
