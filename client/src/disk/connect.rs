//! Connects to a node's NBD port up to the first option, with TLS if the dialer has a key.
//!
//! [`relay`] never reconnects. It passes bytes and knows no requests, so only its client can repeat them.

use std::io::{self, IoSlice};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, WriteHalf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use xsan_protocol::grpc::Boxed;
use xsan_rpc::{Dialer, Stream};
use xsan_trust::tls;

use super::handshake::{GREETING, ask, greet};
use super::{CONNECT_WAIT, DiskError, Writer};
use crate::identity::refusal_of;

const OPTION_START_TLS: u32 = 5;
/// A relay probes an idle connection at this interval, and ends it after this time without progress.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const SILENT_MAX: Duration = Duration::from_secs(20);

fn timed_out<E>(_: E) -> io::Error {
    io::ErrorKind::TimedOut.into()
}

pub fn connect(dialer: &Dialer, address: SocketAddr) -> Boxed<'_, Result<Stream, DiskError>> {
    Box::pin(async move {
        let mut tcp = timeout(CONNECT_WAIT, TcpStream::connect(address)).await.map_err(timed_out)??;
        tcp.set_nodelay(true)?;
        let (mut reader, mut writer) = tcp.split();
        greet(&mut reader, &mut writer).await?;
        if !dialer.uses_tls() {
            return Ok(Dialer::Plain.start(tcp).await?);
        }
        let started = async {
            let (mut reader, mut writer) = tcp.split();
            ask(&mut reader, &mut writer, OPTION_START_TLS, &[], |_, _| {}).await?;
            dialer.start(tcp).await.map_err(|error| match refusal_of(&error, &address) {
                Some(refusal) => DiskError::Refused(format!("error {}: {}", refusal.number, refusal.message)),
                None => error.into(),
            })
        };
        timeout(tls::HANDSHAKE_WAIT, started).await.map_err(timed_out)?
    })
}

/// A writing half that shuts its socket down when it is dropped. The node then closes the connection, which ends the reader.
struct Closing {
    half: WriteHalf<Stream>,
    socket: std::net::TcpStream,
}

pub fn split(stream: Stream) -> io::Result<(Box<dyn AsyncRead + Send + Unpin>, Writer)> {
    let socket = stream.as_fd().try_clone_to_owned()?.into();
    let (reader, half) = tokio::io::split(stream);
    Ok((Box::new(reader), Box::new(Closing { half, socket })))
}

impl Drop for Closing {
    fn drop(&mut self) {
        // The connection may have ended already.
        let _ = self.socket.shutdown(Shutdown::Write);
    }
}

impl AsyncWrite for Closing {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.half).poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context,
        data: &[IoSlice],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.half).poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
        Pin::new(&mut self.half).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
        Pin::new(&mut self.half).poll_shutdown(cx)
    }
}

/// Serves a plain NBD client, for example qemu-img, through a connection of `dialer` to the first node that answers.
///
/// Returns when either side ends, or the node's host is silent. The client has all rights of the dialer.
pub async fn relay(
    dialer: &Dialer,
    addresses: &[SocketAddr],
    mut client: impl AsyncRead + AsyncWrite + Unpin,
) -> Result<(), DiskError> {
    let mut node = Err(io::Error::from(io::ErrorKind::AddrNotAvailable).into());
    for address in addresses {
        node = connect(dialer, *address).await;
        if node.is_ok() {
            break;
        }
    }
    let mut node = node?;
    let (socket, probes) = (SockRef::from(&node), TcpKeepalive::new().with_time(PROBE_INTERVAL));
    socket.set_tcp_keepalive(&probes.with_interval(PROBE_INTERVAL))?;
    socket.set_tcp_user_timeout(Some(SILENT_MAX))?;
    client.write_all(GREETING).await?;
    // The node has got the flags that every present client sends.
    client.read_u32().await?;
    tokio::io::copy_bidirectional_with_sizes(&mut client, &mut node, 1 << 20, 1 << 20).await?;
    Ok(())
}
