//! The way of qemu-img to the nodes. It connects to this process, which passes it on to a node that answers.
//!
//! qemu-img knows only one address. This process also has the credentials, so no key is written to a file.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use tokio::net::{TcpListener, UnixListener};
use xsan_client::{ControlClient, relay};
use xsan_nodekit::{accounts, random};
use xsan_trust::Dialer;

use crate::failure::Failure;

/// Options of qemu-img that name an NBD server.
#[derive(Clone, Debug)]
pub struct Server(pub String);

impl Server {
    /// Returns a way that prefers the node at `address`. It lasts until the command ends.
    ///
    /// qemu-img notices the end of a connection, and connects again.
    pub async fn at(client: &ControlClient, address: Option<SocketAddr>) -> Result<Self, Failure> {
        let mut addresses = client.gateways().await?;
        addresses.sort_by_key(|other| Some(*other) != address);
        let (addresses, client) = (Arc::new(addresses), client.clone());
        if !client.dialer().await.uses_tls() {
            // Every user of this host reaches the nodes anyway, and QEMU before 5.1 has no abstract sockets.
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(Failure::System)?;
            let port = listener.local_addr().map_err(Failure::System)?.port();
            tokio::spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    let addresses = Arc::clone(&addresses);
                    tokio::spawn(async move {
                        stream.set_nodelay(true)?;
                        relay(&Dialer::Plain, &addresses, stream).await
                    });
                }
            });
            return Ok(Self(format!(
                "file.server.type=inet,file.server.host=127.0.0.1,file.server.port={port}"
            )));
        }
        // An abstract socket leaves no file behind. It has no mode either, so the user is checked.
        let name = format!("xsan-cli-{:016x}", random::number());
        let listener = UnixListener::bind(format!("\0{name}")).map_err(Failure::System)?;
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                if stream.peer_cred().is_ok_and(|peer| peer.uid() == accounts::own_uid()) {
                    let (dialer, addresses) = (client.dialer().await, Arc::clone(&addresses));
                    tokio::spawn(async move { relay(&dialer, &addresses, stream).await });
                }
            }
        });
        Ok(Self(format!("file.server.type=unix,file.server.abstract=on,file.server.path={name}")))
    }
}
