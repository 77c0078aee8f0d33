//! The two halves of a plain socket. They transfer through the shard's reactor, or with epoll through monoio.
//!
//! Used by `stream`, and by the link to the control process.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::rc::Rc;

use monoio::BufResult;
use monoio::buf::{IoBuf, IoBufMut, IoVecBuf, IoVecBufMut};
use monoio::io::{AsyncReadRent, AsyncWriteRent, OwnedReadHalf, OwnedWriteHalf, Split, Splitable};

use crate::disk::reactor::{Reactor, Wake};

/// The sockets that can be split.
pub trait Socket: AsyncReadRent + AsyncWriteRent + Split + AsRawFd + 'static {}
impl<S: AsyncReadRent + AsyncWriteRent + Split + AsRawFd + 'static> Socket for S {}

/// The socket is closed when both halves are dropped.
pub fn split<S: Socket>(socket: S) -> (ReadHalf<S>, WriteHalf<S>) {
    let ring = Reactor::of_thread().map(|reactor| (reactor, socket.as_raw_fd()));
    let (reader, writer) = socket.into_split();
    (ReadHalf { half: reader, ring: ring.clone() }, WriteHalf { half: writer, ring, next_wake: Wake::AtOnce })
}

pub struct ReadHalf<S> {
    half: OwnedReadHalf<S>,
    ring: Option<(Rc<Reactor>, RawFd)>,
}

pub struct WriteHalf<S: AsyncWriteRent> {
    half: OwnedWriteHalf<S>,
    ring: Option<(Rc<Reactor>, RawFd)>,
    next_wake: Wake,
}

impl<S: Socket> AsyncReadRent for ReadHalf<S> {
    async fn read<T: IoBufMut>(&mut self, buffer: T) -> BufResult<usize, T> {
        match &self.ring {
            Some((reactor, socket)) => reactor.receive(*socket, buffer).await,
            None => self.half.read(buffer).await,
        }
    }

    async fn readv<T: IoVecBufMut>(&mut self, buffer: T) -> BufResult<usize, T> {
        (Err(io::ErrorKind::Unsupported.into()), buffer)
    }
}

impl<S: Socket> WriteHalf<S> {
    /// The next write may return only with the shard's next event. That saves a system call.
    pub const fn defer_next(&mut self) {
        self.next_wake = Wake::Deferred;
    }

    /// The reactor, and the descriptor of the socket. `None` with epoll.
    pub const fn ring(&self) -> Option<&(Rc<Reactor>, RawFd)> {
        self.ring.as_ref()
    }
}

/// Repeats a send that has found no room in its socket. The second attempt waits.
async fn or_waiting<T>(
    wake: Wake,
    buffer: T,
    send: impl AsyncFn(T, Wake) -> BufResult<usize, T>,
) -> BufResult<usize, T> {
    match send(buffer, wake).await {
        (Err(error), buffer) if error.kind() == io::ErrorKind::WouldBlock => send(buffer, Wake::AtOnce).await,
        ended => ended,
    }
}

impl<S: Socket> AsyncWriteRent for WriteHalf<S> {
    async fn write<T: IoBuf>(&mut self, buffer: T) -> BufResult<usize, T> {
        let Some((reactor, socket)) = &self.ring else { return self.half.write(buffer).await };
        let wake = std::mem::replace(&mut self.next_wake, Wake::AtOnce);
        or_waiting(wake, buffer, async |buffer, wake| reactor.send(*socket, buffer, wake).await).await
    }

    async fn writev<T: IoVecBuf>(&mut self, buffers: T) -> BufResult<usize, T> {
        let Some((reactor, socket)) = &self.ring else { return self.half.writev(buffers).await };
        let wake = std::mem::replace(&mut self.next_wake, Wake::AtOnce);
        or_waiting(wake, buffers, async |buffers, wake| reactor.send_parts(*socket, buffers, wake).await)
            .await
    }

    async fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }

    async fn shutdown(&mut self) -> io::Result<()> {
        self.half.shutdown().await
    }
}
