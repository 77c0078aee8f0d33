//! Addresses for a cluster: a /24 network that no other harness of this host uses.
//!
//! Each node has its own address and the default ports, as on separate hosts.
//! Two clusters never share an address, not even two clusters of one test run.
//! The reason: ports of a killed node stay bound until the kernel has closed its rings, seconds later.
//!
//! Most tests use loopback, which needs no root.
//! Tests of network faults use a switch, with a network namespace for each node; that needs root.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddress, UnixListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::faults::namespace::Namespace;
use crate::faults::switch::Switch;
use crate::support::wait::{Look, until};

/// Number of nodes that one network has addresses for.
const NODES_MAX: usize = 250;
/// Longer than any test with a recorded node takes.
const RECORDED_DEADLINE: Duration = Duration::from_secs(120);
/// Number of networks that this process has tried. It never tries one twice.
static TRIED: AtomicU32 = AtomicU32::new(0);

/// A network x.y.z.0/24, reserved by an abstract Unix socket of that name.
/// The kernel frees the name when the socket closes, even if the harness was killed.
#[derive(Clone, Debug)]
pub struct Network {
    prefix: [u8; 3],
    ports: Ports,
    switch: Option<Arc<Switch>>,
    /// The index of node 0 among the addresses, and at the switch.
    first: usize,
    _name: Arc<UnixListener>,
}

/// Ports of a node. All nodes of a cluster use the same ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    pub control: u16,
    pub data: u16,
    pub nbd: u16,
}

impl Ports {
    const DEFAULT: Self = Self { control: 8080, data: 9100, nbd: 10_809 };

    const fn shifted(self, shift: u16) -> Self {
        Self { control: self.control + shift, data: self.data + shift, nbd: self.nbd + shift }
    }
}

impl Network {
    /// Reserves a free loopback network, with ports that can be bound there.
    pub fn take() -> Result<Self> {
        let free = take(|number| {
            let prefix = loopback(number);
            let Some(name) = reserve("loopback", prefix)? else { return Ok(None) };
            let ports = free_ports(Ipv4Addr::new(prefix[0], prefix[1], prefix[2], 1))?;
            Ok(ports.map(|ports| Self { prefix, ports, switch: None, first: 0, _name: name.into() }))
        })?;
        free.context("no loopback network of 127.0.0.0/8 is free")
    }

    /// Reserves the one network that recorded data directories use, and waits while another harness has it.
    /// Below feature level 5, a node must keep its addresses.
    pub fn recorded() -> Result<Self> {
        let prefix = [127, 200, 84];
        let name = until("the network of recorded nodes to be free", RECORDED_DEADLINE, || {
            let name = reserve("recorded", prefix)?;
            Ok(name.map_or_else(|| Look::NotYet("another harness has it".to_owned()), Look::Done))
        })?;
        Ok(Self { prefix, ports: Ports::DEFAULT.shifted(7_000), switch: None, first: 0, _name: name.into() })
    }

    /// Reserves a free network and starts a switch for `node_count` namespaces.
    /// `seed` decides which packets get lost.
    pub fn switched(node_count: usize, seed: u64) -> Result<Self> {
        let free = take(|number| {
            let prefix = benchmarking(number);
            Ok(reserve("switch", prefix)?.map(|name| (prefix, name)))
        })?;
        let (prefix, name) = free.context("no network of 198.18.0.0/15 is free")?;
        let switch = Switch::start(prefix, node_count, seed)?;
        Ok(Self { prefix, ports: Ports::DEFAULT, switch: Some(switch.into()), first: 0, _name: name.into() })
    }

    /// The same network for a second cluster, whose nodes begin at this index.
    pub fn behind(&self, first: usize) -> Self {
        Self { first, ..self.clone() }
    }

    pub fn address(&self, index: usize) -> IpAddr {
        let index = self.first + index;
        assert!(index < NODES_MAX);
        let [first, second, third] = self.prefix;
        IpAddr::V4(Ipv4Addr::new(first, second, third, index as u8 + 1))
    }

    /// Namespace of a node's processes; `None` means the harness's own.
    pub fn namespace(&self, index: usize) -> Option<Namespace> {
        self.switch.as_ref().map(|switch| switch.namespace(self.first + index).clone())
    }

    pub fn switch(&self) -> Option<&Switch> {
        self.switch.as_deref()
    }

    pub const fn ports(&self) -> Ports {
        self.ports
    }

    pub fn control(&self, index: usize) -> SocketAddr {
        SocketAddr::new(self.address(index), self.ports.control)
    }

    pub fn nbd(&self, index: usize) -> SocketAddr {
        SocketAddr::new(self.address(index), self.ports.nbd)
    }

    pub fn data(&self, index: usize) -> SocketAddr {
        SocketAddr::new(self.address(index), self.ports.data)
    }
}

/// Returns the first free network. Each number is tried once in the lifetime of this process.
fn take<T>(mut look: impl FnMut(u32) -> Result<Option<T>>) -> Result<Option<T>> {
    // Harnesses start at different numbers to avoid collisions.
    // The reserved name guarantees that two harnesses never share a network.
    let start = std::process::id().wrapping_mul(97);
    for _ in 0..20_000 {
        let step = TRIED.fetch_add(1, Ordering::Relaxed);
        if let Some(found) = look(start.wrapping_add(step))? {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Prefix of a network of 127.0.0.0/8. Networks below 127.64.0.0 are left for manual use.
const fn loopback(number: u32) -> [u8; 3] {
    [127, 64 + (number / 250 % 128) as u8, 1 + (number % 250) as u8]
}

/// Prefix of a network of 198.18.0.0/15, which RFC 2544 reserves for testing network devices.
const fn benchmarking(number: u32) -> [u8; 3] {
    [198, 18 + (number / 256 % 2) as u8, (number % 256) as u8]
}

/// Reserves the name of a network; `None` when another harness has it.
fn reserve(kind: &str, [_, second, third]: [u8; 3]) -> Result<Option<UnixListener>> {
    let name = UnixAddress::from_abstract_name(format!("xsan-{kind}-{second}-{third}"))?;
    match UnixListener::bind_addr(&name) {
        Ok(name) => Ok(Some(name)),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(None),
        Err(error) => Err(error).context("taking a network"),
    }
}

/// Returns the default ports, or shifted ones if another program listens on them on every address.
fn free_ports(address: Ipv4Addr) -> Result<Option<Ports>> {
    for shift in (0..20_000).step_by(500) {
        let ports = Ports::DEFAULT.shifted(shift);
        // A data process uses one port per shard, from `data` on.
        let tcp = [ports.control, ports.nbd].into_iter().chain(ports.data..ports.data + 16);
        let bound: io::Result<Vec<TcpListener>> =
            tcp.map(|port| TcpListener::bind((address, port))).collect();
        match bound.and_then(|_| UdpSocket::bind((address, ports.control))) {
            Ok(_) => return Ok(Some(ports)),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) => return Err(error).with_context(|| format!("binding {address}")),
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_networks_never_share_an_address() {
        let (first, second) = (Network::take().unwrap(), Network::take().unwrap());
        assert_ne!(first.address(0), second.address(0));
        assert_ne!(first.control(0), first.nbd(0));
    }

    #[test]
    fn a_network_is_never_reused() {
        let before = Network::take().unwrap().address(0);
        assert_ne!(before, Network::take().unwrap().address(0));
    }

    #[test]
    fn busy_ports_are_skipped() {
        let address = Ipv4Addr::new(127, 63, 1, 1);
        let before = free_ports(address).unwrap().unwrap();
        let _taken = TcpListener::bind((address, before.control)).unwrap();
        let after = free_ports(address).unwrap().unwrap();
        assert_ne!(before, after);
    }
}
