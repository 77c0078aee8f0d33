//! The simulated network: connections between data processes, and blocked directions between hosts.
//!
//! - A connection carries frames in order in both directions and loses none until it breaks.
//! - When a connection breaks, a part of the frames in flight may still arrive.
//! - Each end notices the break at its own time.
//! - A blocked direction delays frames until it is unblocked, as TCP does.
//! - Sockets hold copies of the first delayed frames. The others stay in the sender's memory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use xsan_dataplane::net::frame::Frame;
use xsan_dataplane::replication::is_content;
use xsan_formats::ids::GroupId;
use xsan_formats::proto::PortKind;
use xsan_formats::wire::header::HEADER_SIZE;

use crate::plan::{MS, SECOND, US};
use crate::process::Input;
use crate::world::{Event, World};

pub type ConnectionId = u64;

/// Bytes that the sockets of one direction buffer. The last frame may exceed this limit.
const SOCKET_BYTES: usize = 256 * 1024;
/// Both ends close a connection that carried nothing for this long.
pub const SILENCE_MAX: u64 = 10 * SECOND;
/// The largest frame that passes a direction with a wrong MTU.
const NARROW_BYTES: usize = 1400;
pub const DIAL_WAIT_FIRST: u64 = 20 * MS;
const DIAL_WAIT_MAX: u64 = 500 * MS;

/// One end of a connection: a data process between its start and its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct End {
    pub host: usize,
    pub generation: u64,
}

#[derive(Debug)]
pub struct Connection {
    /// The dialling end, then the accepting end.
    pub ends: [End; 2],
    /// One for each sending end, in the order of `ends`.
    directions: [Direction; 2],
    /// Whether the connection drops all frames sent from now on.
    broken: bool,
    /// Whether each end has noticed the break.
    closed: [bool; 2],
}

/// One direction of a connection.
#[derive(Debug, Default)]
struct Direction {
    /// Frames that wait in the sender's memory.
    outbox: VecDeque<Frame>,
    /// Frames in the sockets, each with its arrival time.
    wire: VecDeque<(u64, Frame)>,
    wire_bytes: usize,
    /// Arrival time of the newest frame.
    due: u64,
}

#[derive(Default)]
pub struct Network {
    pub connections: BTreeMap<ConnectionId, Connection>,
    /// Blocked directions, as (sending host, receiving host).
    pub blocked: BTreeSet<(usize, usize)>,
    /// Ports that a host cannot connect or send to, as (host, its peer, port).
    closed_ports: BTreeSet<(usize, usize, PortKind)>,
    /// Directions that lose large packets.
    narrow: BTreeSet<(usize, usize)>,
    next: ConnectionId,
}

impl Network {
    pub fn is_open(&self, from: usize, to: usize) -> bool {
        !self.blocked.contains(&(from, to))
    }

    pub fn is_open_both_ways(&self, a: usize, b: usize) -> bool {
        self.is_open(a, b) && self.is_open(b, a)
    }

    /// Whether a heartbeat or its answer arrives.
    pub fn sends(&self, from: usize, to: usize) -> bool {
        self.is_open(from, to) && !self.closed_ports.contains(&(from, to, PortKind::Beats))
    }

    /// Whether a connection to a TCP port can be made, and carries small messages.
    pub fn connects(&self, from: usize, to: usize, kind: PortKind) -> bool {
        self.is_open_both_ways(from, to) && !self.closed_ports.contains(&(from, to, kind))
    }

    pub fn is_narrow(&self, from: usize, to: usize) -> bool {
        self.narrow.contains(&(from, to))
    }

    /// Whether such a connection also carries large messages to the port.
    pub fn carries(&self, from: usize, to: usize, kind: PortKind) -> bool {
        self.connects(from, to, kind) && !self.is_narrow(from, to)
    }
}

fn bytes_of(frame: &Frame) -> usize {
    HEADER_SIZE + frame.data.as_ref().map_or(0, |data| data.len())
}

impl World {
    /// A random latency of one direction: mostly short, rarely long.
    pub fn latency(&mut self) -> u64 {
        let mean = self.plan.network_ns;
        let usual = mean / 2 + self.random.below(mean);
        if self.random.one_in(200) { usual + self.random.below(20 * MS) } else { usual }
    }

    /// A random latency for heartbeats, lease grants and states of the cluster.
    /// These messages have no fixed order, and some arrive very late.
    pub fn datagram_latency(&mut self) -> u64 {
        let usual = self.latency();
        if self.random.one_in(50) { usual + self.random.below(SECOND) } else { usual }
    }

    /// Tries to connect the data process to that of `peer`.
    pub fn dial(&mut self, host: usize, generation: u64, peer: usize, wait: u64) {
        if self.process_of(host, generation).is_none() {
            return;
        }
        let process = self.hosts[host].process.as_mut().expect("checked above");
        let Some(&wanted) = process.wanted.get(&peer) else {
            process.dialling.remove(&peer);
            return;
        };
        let there = self.hosts[peer].process.as_ref();
        let answers = there.is_some_and(|process| process.incarnation == wanted)
            && self.net.connects(host, peer, PortKind::Data);
        if !answers {
            let event = Event::Dial { host, generation, peer, wait: (wait * 2).min(DIAL_WAIT_MAX) };
            return self.after(wait, event);
        }
        self.net.next += 1;
        let id = self.net.next;
        let ends = [End { host, generation }, End { host: peer, generation: self.hosts[peer].generation }];
        let connection =
            Connection { ends, directions: Default::default(), broken: false, closed: [false; 2] };
        self.net.connections.insert(id, connection);
        let there = self.latency();
        self.after(there, Event::Hello { connection: id });
    }

    /// The accepting end gets the hello and answers it.
    pub fn on_hello(&mut self, id: ConnectionId) {
        let Some([dialler, acceptor]) = self.net.connections.get(&id).map(|connection| connection.ends)
        else {
            return;
        };
        if self.process_of(acceptor.host, acceptor.generation).is_none()
            || !self.net.connects(dialler.host, acceptor.host, PortKind::Data)
        {
            return self.break_connection(id);
        }
        self.input(acceptor.host, Input::Accepted { connection: id, peer: dialler.host });
        let back = self.latency();
        self.after(back, Event::Welcome { connection: id });
    }

    pub fn on_welcome(&mut self, id: ConnectionId) {
        let Some([dialler, acceptor]) = self.net.connections.get(&id).map(|connection| connection.ends)
        else {
            return;
        };
        if self.process_of(dialler.host, dialler.generation).is_some() {
            self.input(dialler.host, Input::Dialled { connection: id, peer: acceptor.host });
        }
    }

    /// Sends a frame from host `from` over a connection.
    pub fn send_on(&mut self, id: ConnectionId, from: usize, frame: Frame) {
        let Some(connection) = self.net.connections.get_mut(&id) else { return };
        if connection.broken {
            return;
        }
        let side = usize::from(connection.ends[0].host != from);
        connection.directions[side].outbox.push_back(frame);
        self.write(id, side);
    }

    /// Moves frames from the outbox to the socket until the socket is full.
    fn write(&mut self, id: ConnectionId, side: usize) {
        loop {
            let latency = self.latency();
            let Some(connection) = self.net.connections.get_mut(&id) else { return };
            let direction = &mut connection.directions[side];
            if direction.wire_bytes >= SOCKET_BYTES {
                return;
            }
            let Some(frame) = direction.outbox.pop_front() else { return };
            direction.wire_bytes += bytes_of(&frame);
            direction.due = direction.due.max(self.now + latency);
            let due = direction.due;
            direction.wire.push_back((due, self.memory.copy(frame)));
            self.at(due, Event::Deliver { connection: id, side });
        }
    }

    /// Drops a group's data frames that still wait in the outbox of host `from`.
    pub fn cancel_sends(&mut self, id: ConnectionId, from: usize, group: GroupId) {
        let Some(connection) = self.net.connections.get_mut(&id) else { return };
        let side = usize::from(connection.ends[0].host != from);
        let is_dropped = |frame: &Frame| frame.header.group == group && is_content(frame.header.opcode);
        connection.directions[side].outbox.retain(|frame| !is_dropped(frame));
    }

    /// Delivers the frames whose arrival time has come.
    pub fn deliver(&mut self, id: ConnectionId, side: usize) {
        let Some(connection) = self.net.connections.get_mut(&id) else { return };
        let (from, to) = (connection.ends[side], connection.ends[1 - side]);
        let port = (connection.ends[0].host, connection.ends[1].host, PortKind::Data);
        let is_cut =
            self.net.blocked.contains(&(from.host, to.host)) || self.net.closed_ports.contains(&port);
        if is_cut || connection.closed[1 - side] {
            return;
        }
        let is_narrow = self.net.narrow.contains(&(from.host, to.host));
        let passes = |frame: &Frame| !is_narrow || bytes_of(frame) <= NARROW_BYTES;
        let mut frames = Vec::new();
        let direction = &mut connection.directions[side];
        while let Some((_, frame)) =
            direction.wire.pop_front_if(|(due, frame)| *due <= self.now && passes(frame))
        {
            direction.wire_bytes -= bytes_of(&frame);
            frames.push(frame);
        }
        self.write(id, side);
        if self.process_of(to.host, to.generation).is_some() {
            for frame in frames {
                self.input(to.host, Input::Frame { connection: id, frame });
            }
        }
    }

    /// Breaks a connection. A part of the frames in flight may still arrive, then each end notices the break.
    pub fn break_connection(&mut self, id: ConnectionId) {
        self.break_silent(id, self.now);
    }

    /// As `break_connection`, for a connection that has been silent since `since`.
    fn break_silent(&mut self, id: ConnectionId, since: u64) {
        let Some(mut connection) = self.net.connections.remove(&id) else { return };
        if !std::mem::replace(&mut connection.broken, true) {
            for (side, direction) in connection.directions.iter_mut().enumerate() {
                direction.outbox.clear();
                direction.wire.truncate(self.random.index(direction.wire.len() + 1));
                let last = direction.wire.back().map_or(self.now, |(due, _)| *due);
                let noticed = last.max(self.now) + self.latency();
                self.at(noticed, Event::Closed { connection: id, end: 1 - side, since });
            }
        }
        self.net.connections.insert(id, connection);
    }

    /// One end notices that the connection is closed.
    /// While packets from the other end are blocked, it notices only after `SILENCE_MAX`.
    pub fn on_closed(&mut self, id: ConnectionId, end: usize, since: u64) {
        let Some(connection) = self.net.connections.get_mut(&id) else { return };
        let (own, other) = (connection.ends[end], connection.ends[1 - end]);
        let is_blocked = self.net.blocked.contains(&(other.host, own.host));
        if is_blocked && self.now < since + SILENCE_MAX {
            return self.after(100 * MS, Event::Closed { connection: id, end, since });
        }
        connection.closed[end] = true;
        if connection.closed == [true; 2] {
            self.net.connections.remove(&id);
        }
        if self.process_of(own.host, own.generation).is_some() {
            self.input(own.host, Input::Closed { connection: id });
            if end == 0 {
                let (host, generation, peer) = (own.host, own.generation, other.host);
                self.after(DIAL_WAIT_FIRST, Event::Dial { host, generation, peer, wait: DIAL_WAIT_FIRST });
            }
        }
    }

    /// Breaks all connections of a host whose data process has ended.
    pub fn drop_connections(&mut self, host: usize) {
        let of_host = |connection: &Connection| connection.ends.iter().any(|end| end.host == host);
        let ids: Vec<_> =
            self.net.connections.iter().filter(|(_, c)| of_host(c)).map(|(id, _)| *id).collect();
        ids.into_iter().for_each(|id| self.break_connection(id));
    }

    /// Blocks all packets that `from` sends to `to`.
    pub fn block(&mut self, from: usize, to: usize) {
        if from == to || !self.net.blocked.insert((from, to)) {
            return;
        }
        self.after(SILENCE_MAX, Event::Silence { from, to, since: self.now });
    }

    /// Closes a port of `to` for `from`. A repeated call ends the connections that have been stuck since.
    pub fn close_port(&mut self, from: usize, to: usize, kind: PortKind) {
        if !self.net.closed_ports.insert((from, to, kind)) && kind == PortKind::Data {
            self.break_where(|hosts| hosts == [from, to]);
        }
    }

    /// Lets a direction lose large packets. A repeated call ends the connections that have been stuck since.
    pub fn narrow(&mut self, from: usize, to: usize) {
        if !self.net.narrow.insert((from, to)) {
            self.break_where(|hosts| hosts == [from, to] || hosts == [to, from]);
        }
    }

    /// Ends the faults of `close_port` and `narrow`.
    pub fn open_ports(&mut self) {
        let ports = std::mem::take(&mut self.net.closed_ports).into_iter().map(|(from, to, _)| (from, to));
        for (from, to) in ports.chain(std::mem::take(&mut self.net.narrow)) {
            self.break_where(|hosts| hosts == [from, to] || hosts == [to, from]);
        }
    }

    /// Breaks the connections whose dialling and accepting hosts are meant.
    fn break_where(&mut self, is_meant: impl Fn([usize; 2]) -> bool) {
        let meant = self.net.connections.iter().filter(|(_, one)| is_meant(one.ends.map(|end| end.host)));
        Vec::from_iter(meant.map(|(id, _)| *id)).into_iter().for_each(|id| self.break_connection(id));
    }

    pub fn unblock(&mut self, from: usize, to: usize) {
        if !self.net.blocked.remove(&(from, to)) {
            return;
        }
        let between = |connection: &Connection| {
            (0..2).find(|side| connection.ends[*side].host == from && connection.ends[1 - side].host == to)
        };
        let held: Vec<_> =
            self.net.connections.iter().filter_map(|(id, c)| Some((*id, between(c)?))).collect();
        for (connection, side) in held {
            // The sender's TCP retransmits the delayed frames after a random wait.
            let wait = self.random.below(200 * MS);
            if let Some(held) = self.net.connections.get_mut(&connection) {
                let due = self.now + wait;
                let direction = &mut held.directions[side];
                direction.due = direction.due.max(due);
                direction.wire.iter_mut().for_each(|(at, _)| *at = (*at).max(due));
                self.at(due.max(self.now + US), Event::Deliver { connection, side });
            }
        }
    }

    /// Both ends close the connections between two hosts after a long silence.
    pub fn on_silence(&mut self, from: usize, to: usize, since: u64) {
        if self.net.is_open(from, to) || self.now < since + SILENCE_MAX {
            return;
        }
        let between = |connection: &Connection| {
            let hosts = connection.ends.map(|end| end.host);
            hosts == [from, to] || hosts == [to, from]
        };
        let ids: Vec<_> =
            self.net.connections.iter().filter(|(_, c)| between(c)).map(|(id, _)| *id).collect();
        let since = self.now.saturating_sub(SILENCE_MAX);
        ids.into_iter().for_each(|id| self.break_silent(id, since));
    }
}
