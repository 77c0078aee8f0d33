//! The source address of a node's connections.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;

/// Returns a socket for a connection to `address`. It starts at `source`, if that can reach the address at all.
///
/// Routes may prefer another address of the host. Firewalls would then refuse the node, or its data would change networks.
pub fn socket_from(source: Option<IpAddr>, address: SocketAddr) -> io::Result<socket2::Socket> {
    let socket = socket2::Socket::new(socket2::Domain::for_address(address), socket2::Type::STREAM, None)?;
    let fits =
        |ip: &IpAddr| ip.is_ipv4() == address.is_ipv4() && ip.is_loopback() == address.ip().is_loopback();
    if let Some(source) = source.filter(fits) {
        let on: libc::c_int = 1;
        // Without this, `bind` reserves a port for all destinations, and may take one that the node listens on later.
        // SAFETY: the option takes one c_int, which is valid during the call.
        let result = unsafe {
            let (option, length) = (libc::IP_BIND_ADDRESS_NO_PORT, size_of_val(&on) as libc::socklen_t);
            libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_IP, option, (&raw const on).cast(), length)
        };
        if result != 0 {
            return Err(io::Error::last_os_error());
        }
        socket.bind(&SocketAddr::new(source, 0).into())?;
    }
    socket.set_tcp_nodelay(true)?;
    socket.set_nonblocking(true).map(|()| socket)
}
