//! A connection of tokio, with or without TLS. Writes may be buffered until a flush.

use std::io::{self, IoSlice};
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsStream;
use tonic::transport::server::Connected;
use xsan_trust::{Peer, Proof, Trust, Watch};

/// The order of the fields drops the watch first.
pub(crate) struct Socket {
    pub watch: Option<Watch>,
    pub tcp: TcpStream,
}

pub(crate) enum Io {
    Plain(Socket),
    Tls(Box<TlsStream<Socket>>),
    Local(Option<Watch>, UnixStream),
}

/// A connection, and its other side.
pub struct Stream {
    pub(crate) io: Io,
    pub peer: Peer,
}

impl Stream {
    /// A connection to a Unix socket, whose user the caller has checked.
    pub fn local(stream: UnixStream, proof: Proof) -> Self {
        Self {
            io: Io::Local(None, stream),
            peer: Peer { address: None, proof, via: None, is_own_user: false },
        }
    }

    /// Applies the limits of strangers to a Unix socket that every user may open.
    #[must_use]
    pub fn watched(mut self, trust: &Trust) -> Self {
        if let Io::Local(watch, stream) = &mut self.io {
            let (watch, peer) = (
                watch.insert(trust.watch(stream.as_raw_fd(), Ipv4Addr::UNSPECIFIED.into())),
                self.peer.clone(),
            );
            watch.tolerate_while(move |roster| peer.is_known(roster));
        }
        self
    }

    /// Whether it is encrypted.
    pub fn is_tls(&self) -> bool {
        matches!(self.io, Io::Tls(_))
    }

    /// Its entry among the connections of a node's process.
    pub fn watch(&self) -> Option<&Watch> {
        match &self.io {
            Io::Plain(socket) => socket.watch.as_ref(),
            Io::Tls(stream) => stream.get_ref().0.watch.as_ref(),
            Io::Local(watch, _) => watch.as_ref(),
        }
    }

    fn inner(&mut self) -> &mut dyn Duplex {
        match &mut self.io {
            Io::Plain(socket) => socket,
            Io::Tls(stream) => stream,
            Io::Local(_, stream) => stream,
        }
    }
}

impl Socket {
    fn inner(&mut self) -> &mut TcpStream {
        &mut self.tcp
    }
}

trait Duplex: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Duplex for T {}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.io {
            Io::Plain(socket) => socket.tcp.as_fd(),
            Io::Tls(stream) => stream.get_ref().0.tcp.as_fd(),
            Io::Local(_, stream) => stream.as_fd(),
        }
    }
}

impl Connected for Stream {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

/// Passes all I/O to `inner()`.
macro_rules! forward {
    ($($outer:ident),+) => {$(
        impl AsyncRead for $outer {
            fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context, buffer: &mut ReadBuf) -> Poll<io::Result<()>> {
                Pin::new(self.inner()).poll_read(cx, buffer)
            }
        }

        impl AsyncWrite for $outer {
            fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context, data: &[u8]) -> Poll<io::Result<usize>> {
                Pin::new(self.inner()).poll_write(cx, data)
            }

            fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context, data: &[IoSlice]) -> Poll<io::Result<usize>> {
                Pin::new(self.inner()).poll_write_vectored(cx, data)
            }

            fn is_write_vectored(&self) -> bool {
                true
            }

            fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
                Pin::new(self.inner()).poll_flush(cx)
            }

            fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
                Pin::new(self.inner()).poll_shutdown(cx)
            }
        }
    )+};
}

forward!(Socket, Stream);
