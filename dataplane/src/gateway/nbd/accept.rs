//! Begins the sessions of the NBD clients that `gateway::accept` passes on.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use monoio::net::{TcpListener, UnixListener, UnixStream};

use super::Gateway;
use crate::disk::os;
use crate::disk::runtime::spawn;
use crate::gateway::accept::{self, Client, Spread};
use crate::volume::request::{Opener, Volumes};

impl Spread {
    /// For a process with a single gateway.
    pub fn to<V: Volumes>(gateway: Gateway<V>) -> Self {
        Self::new(1, move |_, client| gateway.serve_client(client))
    }
}

impl<V: Volumes> Gateway<V> {
    /// Accepts connections until this gateway stops.
    pub async fn accept_tcp(self, listener: TcpListener, spread: Spread) {
        accept::accept_tcp(listener, spread, self.listening.clone()).await;
    }

    /// Like [`Self::accept_tcp`], for a Unix socket.
    pub async fn accept_unix(self, listener: UnixListener, spread: Spread) {
        accept::accept_unix(listener, spread, self.listening.clone()).await;
    }

    /// Serves a client that any shard has accepted, in a task of its own.
    pub fn serve_client(&self, client: Client) {
        let (Client { socket, peer, place }, gateway) = (client, self.clone());
        spawn(async move {
            let served = match peer {
                Some(peer) => gateway.serve_tcp(socket, peer).await,
                None => gateway.serve_unix(socket).await,
            };
            if let Err(error) = served {
                xsan_common::warn_limited!(%error, "NBD connection not accepted");
            }
            drop(place);
        });
    }

    async fn serve_tcp(self, socket: OwnedFd, peer: SocketAddr) -> io::Result<()> {
        let stream = accept::tcp_stream(socket, peer)?;
        let tcp_ends = stream.local_addr().map(|own| vec![peer, own]).unwrap_or_default();
        let opener = Opener { owner: peer.ip().to_string(), tcp_ends, ..Opener::default() };
        self.serve(stream, peer, opener, Some(peer.ip())).await;
        Ok(())
    }

    async fn serve_unix(self, socket: OwnedFd) -> io::Result<()> {
        let is_unprivileged = !xsan_common::host::accounts::is_operator(&socket);
        let opener = Opener { pid: os::peer_pid(&socket), is_unprivileged, ..Opener::default() };
        self.serve(UnixStream::from_std(socket.into())?, "unix", opener, None).await;
        Ok(())
    }
}
