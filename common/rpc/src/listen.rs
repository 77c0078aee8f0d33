//! Accepts connections of tokio. One port serves TLS and plain clients; their first byte tells them apart.
//! It also marks the probes of other nodes, which are answered here.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use rustls::ServerConfig;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;
use xsan_protocol::probe;
use xsan_protocol::proto::Role;
use xsan_trust::{Peer, Proof, Trust, is_own_user, tls};

use crate::stream::{Io, Socket, Stream};

/// Pause after a failed `accept`, most likely for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The fatal alert `unrecognized_name`, as a whole record. A node without a key answers a handshake with it.
const NO_TLS_HERE: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];

/// Most calls at a time on one connection to a gRPC server. Further ones wait in the client.
pub const STREAMS_MAX: u32 = 1024;

/// Waits for the first byte of a connection, and makes the handshake if that asks for one.
///
/// The connection counts as a stranger until the caller gives its watch a condition.
pub async fn accept(
    trust: &Trust,
    tcp: TcpStream,
    config: impl FnOnce() -> Option<Arc<ServerConfig>>,
) -> io::Result<Stream> {
    let address = tcp.peer_addr()?.ip();
    let via =
        Some(tcp.local_addr()?.ip()).filter(|own| trust.bind_ip().is_some_and(|bind_ip| bind_ip != *own));
    tcp.set_nodelay(true)?;
    let mut socket = Socket { watch: Some(trust.watch(tcp.as_raw_fd(), address)), tcp };
    let mut first = [0];
    socket.tcp.peek(&mut first).await?;
    if first[0] == probe::GREETING[0] && via.is_none() {
        timeout(probe::SERVE_MAX, answer_probe(&mut socket.tcp)).await??;
        return Err(io::Error::other("it was a probe"));
    } else if first != [tls::FIRST_BYTE] {
        // In a secure cluster, tools have a pass instead.
        let is_own = !trust.view().roster.is_secure()
            && is_own_user(socket.tcp.peer_addr()?, socket.tcp.local_addr()?);
        let peer = Peer { via, is_own_user: is_own, ..Peer::at(address, Proof::None) };
        return Ok(Stream { io: Io::Plain(socket), peer });
    }
    let Some(config) = config() else {
        socket.write_all(&NO_TLS_HERE).await?;
        // A close with unread input would discard the alert.
        timeout(tls::HANDSHAKE_WAIT, tokio::io::copy(&mut socket, &mut tokio::io::sink())).await??;
        return Err(io::Error::other("the client wants TLS, but the cluster is open"));
    };
    let watch = socket.watch.as_ref().expect("it was just made");
    let delay = watch.handshake_delay()?;
    if !delay.is_zero() {
        sleep(delay).await;
        watch.check_open()?;
    }
    let stream = timeout(tls::HANDSHAKE_WAIT, TlsAcceptor::from(config).accept(socket)).await??;
    let peer = Peer { via, ..Peer::at(address, tls::proof_of(stream.get_ref().1)) };
    Ok(Stream { io: Io::Tls(Box::new(stream.into())), peer })
}

async fn answer_probe(tcp: &mut TcpStream) -> io::Result<()> {
    let mut probe = BufReader::new(tcp.take(probe::BYTES_MAX as u64));
    let mut bytes = Vec::new();
    probe.read_until(probe::END, &mut bytes).await?;
    let parts = probe::answer(&bytes);
    for part in &parts {
        tcp.write_all(part).await?;
    }
    if !parts.is_empty() {
        // The prober closes first, so that no socket waits here.
        tcp.read(&mut [0]).await.map(drop)?;
    }
    Ok(())
}

/// The listening sockets of one port, one for each address of the node.
#[derive(Debug)]
pub struct Listeners(Vec<TcpListener>);

impl Listeners {
    /// Takes sockets into the present runtime.
    pub fn from_std(sockets: Vec<std::net::TcpListener>) -> io::Result<Self> {
        let adopt =
            |one: std::net::TcpListener| one.set_nonblocking(true).and_then(|()| TcpListener::from_std(one));
        sockets.into_iter().map(adopt).collect::<io::Result<_>>().map(Self)
    }

    /// Returns the next connection. The first socket has priority, which is that of the nodes.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let poll = |context: &mut Context<'_>| {
            self.0.iter().map(|one| one.poll_accept(context)).find(Poll::is_ready).unwrap_or(Poll::Pending)
        };
        std::future::poll_fn(poll).await
    }
}

impl From<TcpListener> for Listeners {
    fn from(listener: TcpListener) -> Self {
        Self(vec![listener])
    }
}

/// Returns the connections for a gRPC server. The listener closes when the result is dropped.
///
/// Handshakes run on `handshakes`, so that strangers take no time from the server's own runtime.
pub fn for_grpc(listener: Listeners, trust: Trust, handshakes: Handle) -> ReceiverStream<io::Result<Stream>> {
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = sender.closed() => return,
            };
            let Ok((tcp, _)) = accepted else {
                sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let is_open = trust.view().key().is_none();
            let serving = pass_on(trust.clone(), tcp, sender.clone());
            drop(if is_open { tokio::spawn(serving) } else { handshakes.spawn(serving) });
        }
    });
    ReceiverStream::new(receiver)
}

async fn pass_on(trust: Trust, tcp: TcpStream, server: mpsc::Sender<io::Result<Stream>>) {
    let stream = match accept(&trust, tcp, || trust.view().server(&[tls::GRPC])).await {
        Ok(stream) => stream,
        Err(error) => return tracing::debug!("a connection was not accepted: {error}"),
    };
    let (peer, watch) = (stream.peer.clone(), stream.watch().expect("an accepted socket is watched"));
    // The guard checks only the start of a call, so a stream could outlast the rights of its caller.
    let rights = trust.identify(&peer).rights;
    match (&peer.proof, rights.role()) {
        (_, Role::Stranger) => watch.tolerate_while(move |roster| peer.is_known(roster)),
        (Proof::None, _) => watch.tolerate_while(move |roster| peer.caller(roster).rights == rights),
        _ => watch.keep_while(move |roster| peer.is_known(roster)),
    }
    // The server may have ended.
    let _ = server.send(Ok(stream)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With Nagle's algorithm, answers waited 40 ms for the client's delayed acknowledgement.
    #[tokio::test]
    async fn accepted_connections_send_without_delay() -> io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        TcpStream::connect(listener.local_addr()?).await?.write_all(b"P").await?;
        let accepted = accept(&Trust::default(), listener.accept().await?.0, || None).await?;
        assert!(matches!(accepted.io, Io::Plain(socket) if socket.tcp.nodelay()?));
        Ok(())
    }
}
