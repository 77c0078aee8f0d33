//! The way of qemu-img to the nodes. It connects to this process, which passes it on to a node that answers.
//!
//! qemu-img knows only one address. This process also has the credentials, so no key is written to a file.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use tokio::net::{TcpListener, UnixListener};
use tokio::task::JoinSet;
use xsan_client::{ControlClient, relay};
use xsan_common::host::{accounts, random};
use xsan_rpc::Dialer;

use crate::error::TransferError;

/// A listener for qemu-img. It closes when its last clone is dropped.
#[derive(Clone, Debug)]
pub struct Server {
    /// The options of qemu-img that name it.
    pub options: String,
    _listening: Arc<JoinSet<()>>,
}

impl Server {
    /// Returns a way that prefers the node at `address`.
    ///
    /// qemu-img notices the end of a connection, and connects again.
    pub async fn at(client: &ControlClient, address: Option<SocketAddr>) -> Result<Self, TransferError> {
        let mut addresses = client.gateways().await?;
        addresses.sort_by_key(|other| Some(*other) != address);
        let (addresses, client) = (Arc::new(addresses), client.clone());
        let mut listening = JoinSet::new();
        if !client.dialer().await.uses_tls() {
            // Every user of this host reaches the nodes anyway, and QEMU before 5.1 has no abstract sockets.
            let listener =
                TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(TransferError::System)?;
            let port = listener.local_addr().map_err(TransferError::System)?.port();
            listening.spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    let addresses = Arc::clone(&addresses);
                    tokio::spawn(async move {
                        stream.set_nodelay(true)?;
                        relay(&Dialer::Plain, &addresses, stream).await
                    });
                }
            });
            let options = format!("file.server.type=inet,file.server.host=127.0.0.1,file.server.port={port}");
            return Ok(Self { options, _listening: listening.into() });
        }
        // An abstract socket leaves no file behind. It has no mode either, so the user is checked.
        let name = format!("xsan-cli-{:016x}", random::number());
        let listener = UnixListener::bind(format!("\0{name}")).map_err(TransferError::System)?;
        listening.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                if stream.peer_cred().is_ok_and(|peer| peer.uid() == accounts::own_uid()) {
                    let (dialer, addresses) = (client.dialer().await, Arc::clone(&addresses));
                    tokio::spawn(async move { relay(&dialer, &addresses, stream).await });
                }
            }
        });
        let options = format!("file.server.type=unix,file.server.abstract=on,file.server.path={name}");
        Ok(Self { options, _listening: listening.into() })
    }
}
