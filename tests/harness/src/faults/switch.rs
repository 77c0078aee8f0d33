//! A switch between network namespaces. Each of its links can be cut, filtered, narrow, delayed, slow or lossy.
//!
//! Each node has a tun device, and the harness has one too. One thread carries packets between these devices.
//! Faults are exact: they apply to one direction of a link, from one packet to the next.
//! The switch needs only tun devices of the kernel, no netem and no netfilter.
//! `network` uses it. It knows addresses but no processes.
//!
//! Invariants
//! - Packets of one link stay in order, even when the link's delay changes.
//! - Faults never affect packets between the harness and a node.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::fs::File;
use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::Result;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;

use crate::faults::namespace::{Namespace, tun};
use crate::support::random::Random;

/// Last byte of the harness's own address. Nodes have lower ones.
const HOST: u8 = 254;
const PACKET_BYTES_MAX: usize = 65_536;
/// Number of packets taken from one device before the next device gets its turn.
const BURST: usize = 64;
const IPV4_HEADER_BYTES: usize = 20;
/// Largest number of delayed packets, of all links together.
const DELAYED_MAX: usize = 50_000;
/// A cable drops the packets that would wait longer for it.
const CABLE_QUEUE: Duration = Duration::from_millis(50);

/// Faults of one direction of a link. The default is a healthy link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    pub cut: bool,
    pub loss_percent: u64,
    pub delay: Duration,
    /// Packets to these ports are dropped, as by a firewall.
    pub closed: Option<Ports>,
    /// Larger packets are dropped without a notice.
    pub mtu: Option<usize>,
    /// Bytes of IP packets a second. All such links to a higher index share one cable, and all others a second one.
    pub rate: Option<u64>,
}

/// The ports of a node that other nodes use for one purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ports {
    Control,
    Beats,
    Data,
    Objects,
}

impl Ports {
    /// The ports that an IPv4 packet is sent to.
    fn of(packet: &[u8]) -> Option<Self> {
        let header_bytes = usize::from(packet[0] & 0xf) * 4;
        let port = u16::from_be_bytes(*packet.get(header_bytes + 2..)?.first_chunk()?);
        match (i32::from(packet[9]), port) {
            (libc::IPPROTO_TCP, 8080) => Some(Self::Control),
            (libc::IPPROTO_UDP, 8080) => Some(Self::Beats),
            (libc::IPPROTO_TCP, 9100..9200) => Some(Self::Data),
            (libc::IPPROTO_TCP, 9001) => Some(Self::Objects),
            _ => None,
        }
    }
}

impl Link {
    pub const CUT: Self =
        Self { cut: true, loss_percent: 0, delay: Duration::ZERO, closed: None, mtu: None, rate: None };

    pub const fn lossy(loss_percent: u64) -> Self {
        Self { cut: false, loss_percent, ..Self::CUT }
    }

    pub const fn slow(delay: Duration) -> Self {
        Self { cut: false, delay, ..Self::CUT }
    }
}

/// Packet counts since the switch was started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub delivered: u64,
    /// Packets dropped by a link that is cut, lossy or full.
    pub lost: u64,
    /// Packets dropped because a queue was full: the load is too high for this switch.
    pub overflowed: u64,
    /// The bytes that links with a rate have carried, in both directions.
    pub cable_bytes: u64,
}

#[derive(Debug, Default)]
struct State {
    /// Faults by (sender, receiver). Links without an entry are healthy.
    links: HashMap<(usize, usize), Link>,
    counts: Counts,
}

#[derive(Debug)]
pub struct Switch {
    namespaces: Vec<Namespace>,
    state: Arc<Mutex<State>>,
    /// Closing this socket ends the thread.
    running: Option<UnixStream>,
    thread: Option<JoinHandle<()>>,
}

impl Switch {
    /// Starts a switch for the network `prefix`.0/24, with a namespace for each node and healthy links.
    pub fn start(prefix: [u8; 3], node_count: usize, seed: u64) -> Result<Self> {
        let address = |host| Ipv4Addr::new(prefix[0], prefix[1], prefix[2], host);
        let mut namespaces = Vec::new();
        let mut ports = Vec::new();
        for index in 0..node_count {
            let namespace = Namespace::create()?;
            ports.push(namespace.enter(|| tun(address(index as u8 + 1)))?);
            namespaces.push(namespace);
        }
        ports.push(tun(address(HOST))?);
        let state = Arc::new(Mutex::new(State::default()));
        let (running, stop) = UnixStream::pair()?;
        let forwarder = Forwarder {
            prefix,
            ports,
            stop,
            state: Arc::clone(&state),
            random: Random::new(seed),
            delayed: BinaryHeap::new(),
            last_due: HashMap::new(),
            cables_free: [Instant::now(); 2],
            sequence: 0,
        };
        let thread = thread::Builder::new().name("switch".to_owned()).spawn(move || forwarder.run())?;
        Ok(Self { namespaces, state, running: Some(running), thread: Some(thread) })
    }

    pub fn namespace(&self, index: usize) -> &Namespace {
        &self.namespaces[index]
    }

    /// Sets the faults of one direction of a link.
    pub fn set(&self, from: usize, to: usize, link: Link) {
        assert!(from != to && from.max(to) < self.namespaces.len(), "{from} to {to} is no link");
        self.lock().links.insert((from, to), link);
    }

    pub fn set_both(&self, one: usize, other: usize, link: Link) {
        self.set(one, other, link);
        self.set(other, one, link);
    }

    /// Sets all links of a node, in both directions. The harness still reaches the node.
    pub fn set_all(&self, index: usize, link: Link) {
        let others = (0..self.namespaces.len()).filter(|other| *other != index);
        others.for_each(|other| self.set_both(index, other, link));
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.lock().links.clear();
    }

    pub fn counts(&self) -> Counts {
        self.lock().counts
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        drop(self.running.take());
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            eprintln!("the switch's thread panicked");
        }
    }
}

/// A delayed packet: its due time, its arrival number, its destination port and its bytes.
type DelayedPacket = Reverse<(Instant, u64, usize, Vec<u8>)>;

/// State of the switch's thread. Ports have the nodes' indexes; the last port belongs to the harness.
struct Forwarder {
    prefix: [u8; 3],
    ports: Vec<File>,
    stop: UnixStream,
    state: Arc<Mutex<State>>,
    random: Random,
    delayed: BinaryHeap<DelayedPacket>,
    /// Due time of the newest delayed packet of each link.
    last_due: HashMap<(usize, usize), Instant>,
    /// When each cable has sent all its packets.
    cables_free: [Instant; 2],
    sequence: u64,
}

impl Forwarder {
    fn run(mut self) {
        let mut packet = vec![0; PACKET_BYTES_MAX];
        while let Some(ports) = self.wait() {
            self.deliver_due();
            for port in ports {
                for _ in 0..BURST {
                    let Ok(length) = self.ports[port].read(&mut packet) else { break };
                    self.forward(port, &packet[..length]);
                }
            }
        }
    }

    /// Waits for a packet, or until a delayed one is due. Returns the ports to read, or `None` to stop.
    fn wait(&self) -> Option<Vec<usize>> {
        let files = self.ports.iter().map(AsFd::as_fd).chain([self.stop.as_fd()]);
        let mut polled = Vec::from_iter(files.map(|file| PollFd::from_borrowed_fd(file, PollFlags::IN)));
        let timeout = || {
            let left = self.next_due()?.saturating_duration_since(Instant::now());
            // With whole milliseconds, one wake-up delivers many packets.
            let left = Duration::from_millis(left.as_micros().div_ceil(1000) as u64);
            Some(Timespec::try_from(left).expect("delays are short"))
        };
        retry_on_intr(|| poll(&mut polled, timeout().as_ref())).expect("the switch can be polled");
        let is_ready = |index: &usize| !polled[*index].revents().is_empty();
        (!is_ready(&self.ports.len())).then(|| (0..self.ports.len()).filter(is_ready).collect())
    }

    fn forward(&mut self, from: usize, packet: &[u8]) {
        let Some(to) = self.destination(packet) else { return };
        let link = {
            let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
            state.links.get(&(from, to)).copied().unwrap_or_default()
        };
        let is_filtered = link.closed.is_some_and(|closed| Ports::of(packet) == Some(closed))
            || link.mtu.is_some_and(|mtu| packet.len() > mtu);
        if link.cut
            || is_filtered
            || (link.loss_percent > 0 && self.random.within(0..100) < link.loss_percent)
        {
            return self.count(|counts| counts.lost += 1);
        }
        let now = Instant::now();
        let behind = self.last_due.get(&(from, to)).filter(|last| **last > now).copied();
        if link.delay.is_zero() && link.rate.is_none() && behind.is_none() {
            return self.deliver(to, packet);
        }
        if self.delayed.len() >= DELAYED_MAX {
            return self.count(|counts| counts.overflowed += 1);
        }
        let mut sent = now;
        if let Some(rate) = link.rate {
            let free = &mut self.cables_free[usize::from(from < to)];
            if *free > now + CABLE_QUEUE {
                return self.count(|counts| counts.lost += 1);
            }
            sent = now.max(*free) + Duration::from_secs_f64(packet.len() as f64 / rate as f64);
            *free = sent;
            self.count(|counts| counts.cable_bytes += packet.len() as u64);
        }
        let due = (sent + link.delay).max(behind.unwrap_or(now));
        self.last_due.insert((from, to), due);
        self.sequence += 1;
        self.delayed.push(Reverse((due, self.sequence, to, packet.to_vec())));
    }

    /// Destination port of an IPv4 packet. Other protocols are dropped.
    fn destination(&self, packet: &[u8]) -> Option<usize> {
        if packet.len() < IPV4_HEADER_BYTES || packet[0] >> 4 != 4 || packet[16..19] != self.prefix {
            return None;
        }
        let host_port = self.ports.len() - 1;
        match packet[19] {
            HOST => Some(host_port),
            host => usize::from(host).checked_sub(1).filter(|port| *port < host_port),
        }
    }

    fn next_due(&self) -> Option<Instant> {
        self.delayed.peek().map(|Reverse((due, ..))| *due)
    }

    fn deliver_due(&mut self) {
        let now = Instant::now();
        while self.next_due().is_some_and(|due| due <= now) {
            let Some(Reverse((_, _, to, packet))) = self.delayed.pop() else { return };
            self.deliver(to, &packet);
        }
    }

    fn deliver(&mut self, to: usize, packet: &[u8]) {
        // A tun device accepts a packet whole or not at all.
        match self.ports[to].write_all(packet) {
            Ok(()) => self.count(|counts| counts.delivered += 1),
            Err(_) => self.count(|counts| counts.overflowed += 1),
        }
    }

    fn count(&self, add: impl FnOnce(&mut Counts)) {
        add(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner).counts);
    }
}
