//! Beacons: each node that serves multicasts its cluster's name and its address, once a second and with TTL 1.
//!
//! A beacon is only a hint. It grants no lease, replaces no token, and founds no cluster.
//! A datagram is the magic bytes of its `Network`, followed by a `Beacon` message.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::task::Poll;
use std::time::Duration;

use prost::Message;
use rustix::net::netdevice;
use socket2::{Domain, Socket, Type};
use tokio::io::ReadBuf;
use tokio::net::UdpSocket;
use xsan_formats::limits::NAME_BYTES_MAX;
use xsan_formats::proto::Beacon;

use crate::host;

const GROUP_V4: Ipv4Addr = Ipv4Addr::new(239, 255, 88, 83);
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff12, 0, 0, 0, 0, 0, 0x5853, 0x414e);
const PORT: u16 = 9079;
const DATAGRAM_BYTES_MAX: usize = 1024;
/// Most nodes that one round collects.
const BEACONS_MAX: usize = 4096;
pub const INTERVAL: Duration = Duration::from_secs(1);
/// In this time, a listener hears each node twice.
pub const ROUND: Duration = Duration::from_millis(2500);

/// The purpose of the address in a beacon. Both may share one interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Network {
    Nodes,
    /// No node can join there. Nodes of release 0.3.0 ignore these beacons.
    Clients,
}

impl Network {
    const fn magic(self) -> &'static [u8] {
        match self {
            Self::Nodes => b"XSANBCN1",
            Self::Clients => b"XSANBCC1",
        }
    }
}

/// The number of the interface with this address. Any `socket` of this host serves to ask for it.
fn interface_of(socket: &Socket, ip: IpAddr) -> io::Result<u32> {
    let name = host::addresses()?.into_iter().find(|(_, own)| *own == ip).map(|(name, _)| name);
    Ok(netdevice::name_to_index(socket, &name.ok_or(io::ErrorKind::AddrNotAvailable)?)?)
}

fn group_of(ip: IpAddr) -> SocketAddr {
    SocketAddr::new(if ip.is_ipv4() { GROUP_V4.into() } else { GROUP_V6.into() }, PORT)
}

fn socket(ip: IpAddr) -> io::Result<Socket> {
    Socket::new(Domain::for_address(group_of(ip)), Type::DGRAM.nonblocking(), None)
}

/// Sends one beacon on the interface of `ip`.
///
/// # Errors
/// The host lacks the address, or cannot multicast from it.
pub fn send(ip: IpAddr, network: Network, beacon: &Beacon) -> io::Result<()> {
    let socket = socket(ip)?;
    socket.bind(&SocketAddr::new(ip, 0).into())?;
    match ip {
        IpAddr::V4(ip) => socket.set_multicast_if_v4(&ip).and_then(|()| socket.set_multicast_ttl_v4(1))?,
        IpAddr::V6(_) => {
            socket.set_multicast_if_v6(interface_of(&socket, ip)?)?;
            socket.set_multicast_hops_v6(1)?;
        }
    }
    socket.send_to(&[network.magic(), &beacon.encode_to_vec()].concat(), &group_of(ip).into()).map(drop)
}

/// Decodes a datagram. A beacon counts only if it names the address that it came from.
fn decode(datagram: &[u8], from: IpAddr, networks: &[Network]) -> Option<Beacon> {
    let beacon = Beacon::decode(networks.iter().find_map(|one| datagram.strip_prefix(one.magic()))?).ok()?;
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let is_name = |name: &str| (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_plain);
    let is_sender = beacon.address.parse().is_ok_and(|address: SocketAddr| address.ip() == from);
    (is_sender && is_name(&beacon.cluster_id) && is_name(&beacon.node)).then_some(beacon)
}

/// Receives beacons.
pub struct Listener(Vec<UdpSocket>);

impl Listener {
    /// Listens on the interface of `ip`, or else on each interface that allows it. Call it within a tokio runtime.
    ///
    /// # Errors
    /// No interface allows it.
    pub fn on(ip: Option<IpAddr>) -> io::Result<Self> {
        let addresses = match ip {
            Some(ip) => vec![ip],
            None => host::addresses()?.into_iter().map(|(_, ip)| ip).collect(),
        };
        let (mut sockets, mut error) = (Vec::new(), io::ErrorKind::AddrNotAvailable.into());
        for ip in addresses {
            Self::join(ip).map_or_else(|cause| error = cause, |socket| sockets.push(socket));
        }
        if sockets.is_empty() { Err(error) } else { Ok(Self(sockets)) }
    }

    fn join(ip: IpAddr) -> io::Result<UdpSocket> {
        let (socket, mut group) = (socket(ip)?, group_of(ip));
        socket.set_reuse_address(true)?;
        match (ip, &mut group) {
            (IpAddr::V4(ip), _) => {
                socket.set_multicast_all_v4(false).and_then(|()| socket.join_multicast_v4(&GROUP_V4, &ip))?
            }
            (_, SocketAddr::V6(group)) => {
                group.set_scope_id(interface_of(&socket, ip)?);
                socket.join_multicast_v6(&GROUP_V6, group.scope_id())?;
            }
            _ => unreachable!("the group has the family of the address"),
        }
        socket.bind(&group.into())?;
        UdpSocket::from_std(socket.into())
    }

    /// Returns the nodes that are heard within `time`, by cluster and name.
    pub async fn collect(&self, time: Duration, networks: &[Network]) -> Vec<Beacon> {
        let (mut heard, mut datagram) = (BTreeMap::new(), [0; DATAGRAM_BYTES_MAX]);
        let listen = async {
            while heard.len() < BEACONS_MAX {
                let beacon = poll_fn(|context| {
                    let mut buffer = ReadBuf::new(&mut datagram);
                    let ready = self
                        .0
                        .iter()
                        .map(|socket| socket.poll_recv_from(context, &mut buffer))
                        .find(Poll::is_ready);
                    ready
                        .unwrap_or(Poll::Pending)
                        .map(|from| decode(buffer.filled(), from.ok()?.ip(), networks))
                });
                heard.extend(
                    beacon
                        .await
                        .map(|one| ((one.cluster_id.clone(), one.node.clone(), one.address.clone()), one)),
                );
            }
        };
        // The time limit is the usual end.
        let _ = tokio::time::timeout(time, listen).await;
        heard.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_well_formed_beacons_of_their_own_senders_are_heard() {
        let ip = IpAddr::from([127, 0, 50, 1]);
        let cluster_id = format!("beacons-{}", std::process::id());
        let own = Beacon {
            cluster_id: cluster_id.clone(),
            node: "a".into(),
            address: format!("{ip}:8080"),
            ..Beacon::default()
        };
        let listener = Listener::on(Some([127, 0, 50, 2].into())).unwrap();
        let forged = Beacon { node: "b".into(), address: "127.0.50.9:8080".into(), ..own.clone() };
        for beacon in [&own, &forged, &Beacon { node: "\x1b[2J".into(), ..own.clone() }, &own] {
            send(ip, Network::Nodes, beacon).unwrap();
        }
        send(ip, Network::Clients, &Beacon { node: "c".into(), ..own.clone() }).unwrap();
        let mut heard = listener.collect(Duration::from_millis(200), &[Network::Nodes]).await;
        heard.retain(|beacon| beacon.cluster_id == cluster_id);
        assert_eq!(heard, [own]);
    }
}
