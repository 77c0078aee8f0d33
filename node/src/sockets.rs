//! The sockets of a node for NBD and NVMe. xsan-node listens on them for as long as it runs, and each data process inherits them.
//!
//! Used by `supervise`. Connections wait in the sockets' queues while no data process accepts them.
//!
//! Invariants
//! - The sockets block. io_uring would return an error for a non-blocking socket without a waiting connection.
//! - Only the data process inherits them. So clients are refused as soon as it and xsan-node have closed them.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use xsan_common::config::NodeConfig;
use xsan_common::net::sockets::{
    InheritedSocket, NBD_TCP, NBD_UNIX, NVME_TCP, WAKE_SOCKET, listen_for_guests, listen_for_nvme,
    listen_on_all,
};

use super::error::NodeError;

/// Time between two looks for clients to refuse.
const REFUSE_INTERVAL: Duration = Duration::from_millis(50);

/// Open listening sockets.
#[derive(Debug)]
pub struct Sockets {
    /// One for each address of the node.
    tcp: Vec<TcpListener>,
    unix: UnixListener,
    /// The data process tries the missing ones itself, and reports why they stay closed.
    nvme: Vec<TcpListener>,
}

impl Sockets {
    /// Listens on the ports for NBD and NVMe, and on `nbd.sock`. The caller must have locked the data directory.
    ///
    /// # Errors
    /// 10 `AddressInUse`, or an error of the data directory.
    pub fn listen(config: &NodeConfig) -> Result<Self, NodeError> {
        let address = SocketAddr::new(config.cluster.bind_ip, config.dataplane.nbd_port);
        let tcp =
            listen_on_all(&config.cluster.all_ips(), address.port()).map_err(|error| match error.kind() {
                io::ErrorKind::AddrInUse => NodeError::AddressInUse { what: "NBD address", address },
                io::ErrorKind::AddrNotAvailable => NodeError::AddressMissing { ip: address.ip() },
                _ => NodeError::System(error),
            })?;
        let path = config.cluster.nbd_socket();
        // The lock of the data directory guarantees that no earlier process listens here.
        let unix = listen_for_guests(&path).map_err(|source| NodeError::Socket { path, source })?;
        Ok(Self { tcp, unix, nvme: listen_for_nvme(config, |_| false).0 })
    }

    /// Names the sockets for the command line of the data process.
    pub fn inherited(&self) -> Vec<InheritedSocket> {
        let named = |name: &str, descriptor: RawFd| InheritedSocket { name: name.into(), descriptor };
        let tcp = self.tcp.iter().enumerate().map(|(index, socket)| match index {
            0 => named(NBD_TCP, socket.as_raw_fd()),
            _ => named(&format!("{NBD_TCP}-{index}"), socket.as_raw_fd()),
        });
        let nvme = self
            .nvme
            .iter()
            .enumerate()
            .map(|(index, socket)| named(&format!("{NVME_TCP}-{index}"), socket.as_raw_fd()));
        tcp.chain([named(NBD_UNIX, self.unix.as_raw_fd())]).chain(nvme).collect()
    }

    /// Closes waiting connections, and new ones until `wait` has passed. No data process may run meanwhile.
    ///
    /// Clients with several gateways then use another one.
    pub async fn refuse(&self, wait: Duration) -> io::Result<()> {
        let end = Instant::now() + wait;
        loop {
            self.set_nonblocking(true)?;
            while self.tcp.iter().chain(&self.nvme).any(|tcp| tcp.accept().is_ok()) {}
            while self.unix.accept().is_ok() {}
            self.set_nonblocking(false)?;
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            sleep(left.min(REFUSE_INTERVAL)).await;
        }
    }

    fn set_nonblocking(&self, nonblocking: bool) -> io::Result<()> {
        self.tcp.iter().chain(&self.nvme).try_for_each(|tcp| tcp.set_nonblocking(nonblocking))?;
        self.unix.set_nonblocking(nonblocking)
    }
}

/// Listens for the control process, which connects once the cluster needs xsan-meta.
///
/// A signal would end an xsan-node of an earlier release, whose programs were replaced.
pub fn listen_for_wake(data_dir: &Path) -> Result<tokio::net::UnixListener, NodeError> {
    let path = data_dir.join(WAKE_SOCKET);
    // The lock of the data directory guarantees that no earlier process listens here.
    let _ = std::fs::remove_file(&path);
    tokio::net::UnixListener::bind(&path).map_err(|source| NodeError::Socket { path, source })
}

#[cfg(test)]
mod tests;
