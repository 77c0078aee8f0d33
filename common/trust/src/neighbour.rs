//! Finds the user at the other end of a TCP connection, if that end is on this host.
//!
//! Root and the node's user can read the node's keys. So they need no credentials on its ports either.
//!
//! Invariant: any doubt makes the client a stranger.
//!
//! Source: sock_diag(7).

use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_ESTABLISHED: u8 = 1;
/// Bytes of `nlmsghdr`, and of that header with `inet_diag_req_v2`.
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: u32 = 72;
/// Offsets in `inet_diag_msg`.
const STATE_AT: usize = 1;
const UID_AT: usize = 64;

/// Whether `client` is a socket of root or of this process's user, with a connection to `server`.
pub fn is_own_user(client: SocketAddr, server: SocketAddr) -> bool {
    let canonical = |end: SocketAddr| SocketAddr::new(end.ip().to_canonical(), end.port());
    // SAFETY: the call has no arguments, and cannot fail.
    let own = unsafe { libc::geteuid() };
    user_of(canonical(client), canonical(server)).is_ok_and(|uid| uid == 0 || uid == own)
}

fn user_of(client: SocketAddr, server: SocketAddr) -> io::Result<u32> {
    let protocol = Some(Protocol::from(libc::NETLINK_SOCK_DIAG));
    let mut socket = Socket::new(Domain::from(libc::AF_NETLINK), Type::DGRAM.nonblocking(), protocol)?;
    // The kernel has answered when this call returns.
    socket.send(&request(client, server))?;
    let mut reply = [0; 1024];
    let length = socket.read(&mut reply)?;
    let is_found = reply[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
    match reply[..length].get(HEADER_BYTES..).and_then(<[u8]>::first_chunk::<{ UID_AT + 4 }>) {
        // The kernel also finds a listener on the client's port, and reports closed sockets as those of root.
        Some(found @ &[.., a, b, c, d]) if is_found && found[STATE_AT] == TCP_ESTABLISHED => {
            Ok(u32::from_ne_bytes([a, b, c, d]))
        }
        _ => Err(io::ErrorKind::NotFound.into()),
    }
}

fn request(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    let address = |end: SocketAddr| match end.ip() {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let family = if client.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let (any_state, any_interface, no_cookie) = ([0xff; 4], [0; 4], [0xff; 8]);
    [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &[0; 8],
        &[family as u8, libc::IPPROTO_TCP as u8, 0, 0],
        &any_state,
        &client.port().to_be_bytes(),
        &server.port().to_be_bytes(),
        &address(client),
        &address(server),
        &any_interface,
        &no_cookie,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_a_connected_socket_of_this_host_has_a_user() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        assert!(is_own_user(client, server));
        assert!(!is_own_user(server, SocketAddr::new(server.ip(), 1)), "a listener is no client");
        assert!(!is_own_user(SocketAddr::new([127, 0, 0, 9].into(), client.port()), server));
        drop(stream);
        assert!(!is_own_user(client, server), "a closed socket has lost its user");
    }
}
