//! The way of qemu-img to a node.
//!
//! In a secure cluster it connects to this process, which has the credentials. So no key is written to a file.

use std::net::SocketAddr;

use tokio::net::UnixListener;
use xsan_client::{ControlClient, relay};
use xsan_nodekit::{accounts, random};

use crate::failure::Failure;

/// Options of qemu-img that name an NBD server.
#[derive(Clone, Debug)]
pub struct Server(pub String);

impl Server {
    /// Returns the way to the node at `address`. It lasts until the command ends.
    pub async fn at(client: &ControlClient, address: SocketAddr) -> Result<Self, Failure> {
        if !client.dialer().await.uses_tls() {
            let (host, port) = (address.ip(), address.port());
            return Ok(Self(format!(
                "file.server.type=inet,file.server.host={host},file.server.port={port}"
            )));
        }
        // An abstract socket leaves no file behind. It has no mode either, so the user is checked.
        let (name, client) = (format!("xsan-cli-{:016x}", random::number()), client.clone());
        let listener = UnixListener::bind(format!("\0{name}")).map_err(Failure::System)?;
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                if stream.peer_cred().is_ok_and(|peer| peer.uid() == accounts::own_uid()) {
                    let dialer = client.dialer().await;
                    // qemu-img notices the end of the connection, and connects again.
                    tokio::spawn(async move { relay(&dialer, address, stream).await });
                }
            }
        });
        Ok(Self(format!("file.server.type=unix,file.server.abstract=on,file.server.path={name}")))
    }
}
