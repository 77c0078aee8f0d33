//! The listening sockets of the data process: inherited from xsan-node, or bound by the process itself.
//!
//! The sockets for clients belong to xsan-node, so that clients wait while the data process restarts.
//! An earlier xsan-node passes none, and neither does an operator who starts the process by hand.
//! Used by `boot`.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use monoio::net::{TcpListener, UnixListener};
use xsan_common::config::NodeConfig;
use xsan_common::net::sockets::{
    InheritedSocket, NBD_TCP, NBD_UNIX, NVME_TCP, listen_for_guests, listen_for_nvme,
};

use super::boot::BootError;
use crate::disk::driver::for_runtime;
use crate::disk::os;
use crate::gateway::nvme;
use crate::net::listener::{self, BindError};

/// Longest wait for a port that is in use, and the interval of the attempts.
const BIND_WAIT: Duration = Duration::from_secs(5);
const BIND_RETRY: Duration = Duration::from_millis(2);

/// Listening sockets that xsan-node has opened, by name.
#[derive(Debug, Default)]
pub struct Inherited(BTreeMap<String, OwnedFd>);

impl Inherited {
    /// Takes over the sockets that the command line names. Call it before the process opens files.
    ///
    /// # Errors
    /// A descriptor is not a listening socket, or is named twice.
    pub fn take(named: &[InheritedSocket]) -> Result<Self, BootError> {
        let mut sockets = BTreeMap::new();
        for (index, socket) in named.iter().enumerate() {
            let is_taken = named[..index].iter().any(|other| other.descriptor == socket.descriptor);
            let taken = if is_taken {
                Err(io::Error::other("the descriptor is named twice"))
            } else {
                os::take_listener(socket.descriptor)
            };
            let taken =
                taken.map_err(|source| BootError::Inherited { socket: socket.to_string(), source })?;
            sockets.insert(socket.name.clone(), taken);
        }
        Ok(Self(sockets))
    }
}

/// Only shard 0 has these sockets. It accepts for all shards.
pub struct ClientSockets {
    /// The NBD port, at each address of the node.
    pub tcp: Vec<TcpListener>,
    pub unix: UnixListener,
    pub nvme: nvme::Ports,
}

/// Binds a port. The kernel frees the ports of a killed process some milliseconds after its end, with its rings.
pub async fn bind(address: SocketAddr) -> Result<TcpListener, BindError> {
    let deadline = Instant::now() + BIND_WAIT;
    loop {
        match listener::bind(address) {
            Err(error) if error.source.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                monoio::time::sleep(BIND_RETRY).await;
            }
            bound => return bound,
        }
    }
}

/// Takes the inherited sockets, and binds those that are missing.
pub async fn open_for_clients(config: &NodeConfig, inherited: Inherited) -> Result<ClientSockets, BootError> {
    let address = SocketAddr::new(config.cluster.bind_ip, config.dataplane.nbd_port);
    let path = &config.cluster.nbd_socket();
    let Inherited(mut inherited) = inherited;
    let mut tcp = Vec::new();
    for (_, socket) in inherited.extract_if(.., |name, _| name.starts_with(NBD_TCP)) {
        let socket = for_runtime(socket.into()).and_then(TcpListener::from_std);
        tcp.push(socket.map_err(|source| BindError { address, source })?);
    }
    for ip in config.cluster.all_ips().into_iter().skip(tcp.len()) {
        tcp.push(bind(SocketAddr::new(ip, address.port())).await?);
    }
    let unix = match inherited.remove(NBD_UNIX) {
        Some(socket) => Ok(socket.into()),
        // The lock on the directory guarantees that no earlier process listens here.
        None => listen_for_guests(path),
    };
    let unix = unix.and_then(for_runtime).and_then(UnixListener::from_std);
    let unix = unix.map_err(|source| BootError::Path { path: path.to_owned(), source })?;
    let nvme = inherited.extract_if(.., |name, _| name.starts_with(NVME_TCP));
    let nvme = open_nvme(config, nvme.map(|(_, socket)| socket.into()).collect());
    let nvme = nvme.map_err(|source| BootError::System { what: "listening for NVMe", source })?;
    for name in inherited.keys() {
        tracing::warn!(name, "this release does not serve a socket of xsan-node");
    }
    Ok(ClientSockets { tcp, unix, nvme })
}

fn open_nvme(config: &NodeConfig, mut sockets: Vec<std::net::TcpListener>) -> io::Result<nvme::Ports> {
    let has = |sockets: &[std::net::TcpListener], port| {
        sockets.iter().any(|one| one.local_addr().is_ok_and(|at| at.port() == port))
    };
    let (bound, problems) = listen_for_nvme(config, |port| has(&sockets, port));
    sockets.extend(bound);
    let [port, discovery_port] = [config.dataplane.nvme_port, config.dataplane.nvme_discovery_port]
        .map(|port| if has(&sockets, port) { port } else { 0 });
    let listeners = sockets.into_iter().map(|socket| for_runtime(socket).and_then(TcpListener::from_std));
    Ok(nvme::Ports {
        listeners: listeners.collect::<Result<_, _>>()?,
        port,
        discovery_port,
        problem: problems.join("; "),
    })
}
