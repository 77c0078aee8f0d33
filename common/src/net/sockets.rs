//! Listening sockets for clients. xsan-node keeps them open, and hands them to each data process that it starts.
//!
//! The data process inherits the descriptors, and one option `--socket NAME=DESCRIPTOR` names each of them.
//! It ignores names that it does not know. It binds a socket itself if xsan-node passes none of that name.
//! A release before this option refuses it with exit code 2, and then binds its own sockets.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::RawFd;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, fs, io};

use socket2::{Domain, Socket, Type};

use crate::config::NodeConfig;

/// Connections that may wait on a TCP port. The kernel may have a lower limit, `net.core.somaxconn`.
const QUEUE_LENGTH: i32 = 4096;

/// The node's NBD port. The names for its client addresses have a number behind this one.
pub const NBD_TCP: &str = "nbd-tcp";
/// The ports for NVMe. The names have a number behind this one.
pub const NVME_TCP: &str = "nvme-tcp";
/// `nbd.sock` in the data directory.
pub const NBD_UNIX: &str = "nbd-unix";
/// The socket in the data directory on which xsan-control serves xsan-meta.
pub const META_SOCKET: &str = "meta.sock";
/// The socket in the data directory on which xsan-node waits for the first need of xsan-meta.
pub const WAKE_SOCKET: &str = "wake.sock";

/// Where tools without an address find the API of the node on their host.
///
/// `XSAN_RUN_DIR` replaces the directory, for several clusters on one host.
pub fn local_api() -> PathBuf {
    std::env::var_os("XSAN_RUN_DIR").map_or_else(|| "/run/xsan".into(), PathBuf::from).join("control.sock")
}

/// Listens on a TCP port at each address. The first is `bind_ip`, which the host must have.
///
/// The others are client addresses, and may appear later. So a client network that is down stops no replica.
pub fn listen_on_all(ips: &[IpAddr], port: u16) -> io::Result<Vec<TcpListener>> {
    let listen = |(index, ip): (usize, &IpAddr)| {
        let address = SocketAddr::new(*ip, port);
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        if ip.is_ipv4() { socket.set_freebind_v4(index > 0) } else { socket.set_freebind_v6(index > 0) }?;
        socket.bind(&address.into()).map_err(|error| match index {
            0 => error,
            _ => io::Error::new(error.kind(), format!("its client address {address}: {error}")),
        })?;
        socket.listen(QUEUE_LENGTH)?;
        Ok(socket.into())
    };
    ips.iter().enumerate().map(listen).collect()
}

/// Listens on the ports for NVMe that are not `is_open` yet. Also returns why a port stays closed.
///
/// That is no error: a node that ran before these ports existed must still start, whatever else uses them.
pub fn listen_for_nvme(
    config: &NodeConfig,
    is_open: impl Fn(u16) -> bool,
) -> (Vec<TcpListener>, Vec<String>) {
    let (NodeConfig { cluster, dataplane, metadata, web, .. }, mut sockets, mut problems) =
        (config, Vec::new(), Vec::new());
    let others = [cluster.bind_port, dataplane.nbd_port, metadata.port, metadata.s3_port, web.port];
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let is_taken = |port: u16| {
        others.contains(&port)
            || port.checked_sub(dataplane.port).is_some_and(|shard| usize::from(shard) < cores)
    };
    let mut ports = vec![dataplane.nvme_port, dataplane.nvme_discovery_port];
    ports.dedup();
    for port in ports.into_iter().filter(|port| *port != 0 && dataplane.nvme_port != 0 && !is_open(*port)) {
        let taken = || Err(io::Error::other("the node has it for another purpose"));
        match if is_taken(port) { taken() } else { listen_on_all(&cluster.all_ips(), port) } {
            Ok(listening) => sockets.extend(listening),
            Err(error) => problems.push(format!("port {port}: {error}")),
        }
    }
    (sockets, problems)
}

/// Listens on a Unix socket that gives access to volumes. Replaces the file that an earlier process has left.
///
/// Virtual machines can use it: QEMU runs as root or in the group `kvm`.
pub fn listen_for_guests(path: &Path) -> io::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(path)?;
    if let Some(group) = kvm_group()
        && let Err(error) = chown(path, None, Some(group))
    {
        tracing::debug!(path = %path.display(), %error, "only this user can use the socket");
    }
    fs::set_permissions(path, fs::Permissions::from_mode(0o660))?;
    Ok(listener)
}

/// The number of the local group `kvm`, or `None` on a host without it.
pub fn kvm_group() -> Option<u32> {
    crate::host::accounts::group("kvm")
}

/// An inherited socket, as the command line of the data process names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InheritedSocket {
    pub name: String,
    pub descriptor: RawFd,
}

impl InheritedSocket {
    /// Returns the options that pass this socket.
    pub fn to_arguments(&self) -> [OsString; 2] {
        ["--socket".into(), self.to_string().into()]
    }
}

impl fmt::Display for InheritedSocket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}={}", self.name, self.descriptor)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("is not NAME=DESCRIPTOR with a descriptor above 2")]
pub struct NotASocket;

impl FromStr for InheritedSocket {
    type Err = NotASocket;

    fn from_str(text: &str) -> Result<Self, NotASocket> {
        // A name may be a path that contains `=`.
        let (name, descriptor) = text.rsplit_once('=').ok_or(NotASocket)?;
        let descriptor = descriptor.parse().map_err(|_| NotASocket)?;
        if name.is_empty() || descriptor <= 2 {
            return Err(NotASocket);
        }
        Ok(Self { name: name.to_owned(), descriptor })
    }
}

/// The bytes in the send queue of a TCP socket. This includes those that the own interface has refused.
pub fn unacknowledged_bytes(socket: RawFd) -> io::Result<libc::c_int> {
    let mut bytes = 0;
    // SAFETY: the request writes one integer, and the pointer is valid for the call.
    let result = unsafe { libc::ioctl(socket, libc::TIOCOUTQ, &raw mut bytes) };
    if result == 0 { Ok(bytes) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_read_back() {
        for name in [NBD_TCP, "vhost/a=b.sock"] {
            let socket = InheritedSocket { name: name.into(), descriptor: 12 };
            let [option, value] = socket.to_arguments();
            assert_eq!(option, "--socket");
            assert_eq!(value.to_str().and_then(|value| value.parse().ok()), Some(socket));
        }
        for wrong in ["nbd-tcp", "=5", "nbd-tcp=", "nbd-tcp=2", "nbd-tcp=-1"] {
            assert!(wrong.parse::<InheritedSocket>().is_err(), "{wrong}");
        }
    }
}
