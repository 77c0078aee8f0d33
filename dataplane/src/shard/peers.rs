//! Peers: the shard's connections to other nodes and from clients.
//!
//! A shard dials the shards that it has frames for (`dialling`), and accepts connections from them and from clients.
//! Requests use the dialled connection. Replies return on the connection that carried the request.
//! So the frames of one group to one member stay in order.
//! Knows frames and nodes, but no groups and requests.
//!
//! Invariants
//! - Only the newest session of each sender (client id) is kept.
//!   When a newer session says hello, the older connection is closed and its queued frames are dropped.
//! - Only the newest incarnation of each node is served, whichever of its shards says hello first.
//! - Each peer has at most one dialled connection, to the incarnation that the newest map names.

use std::cell::Cell;

use xsan_formats::ids::{GroupId, Incarnation, NodeId, ShardIndex};
use xsan_formats::wire::header::Opcode;
use xsan_formats::wire::session::Hello;

use crate::hash::DeterministicMap;
use crate::net::connection::Outbox;
use crate::net::frame::Frame;
use crate::replication::is_content;

/// Identifies a connection of the shard. Numbers are not reused while the process runs.
pub type ConnectionId = u64;

/// One shard of one node.
pub type PeerShard = (NodeId, ShardIndex);

pub struct Connection {
    pub outbox: Outbox,
    /// The node and shard at the other end. Node 0 stands for a client.
    pub peer: PeerShard,
    dialled: bool,
    /// It has carried a frame since the last `remove_idle`.
    is_used: bool,
    /// Incarnation of the node that made an accepted connection.
    incarnation: Incarnation,
    client_id: u64,
    session: u64,
}

#[derive(Default)]
pub struct Peers {
    connections: DeterministicMap<ConnectionId, Connection>,
    dialled: DeterministicMap<PeerShard, ConnectionId>,
    accepted: DeterministicMap<PeerShard, ConnectionId>,
    /// The newest session of each sender. It is kept after its connection has closed.
    sessions: DeterministicMap<u64, (u64, Option<ConnectionId>)>,
    /// The newest incarnation of each node that has said hello.
    incarnations: DeterministicMap<NodeId, Incarnation>,
    /// Connections for which frames were queued in this turn.
    dirty: Vec<ConnectionId>,
}

/// The result of adding a dialled connection.
#[derive(Debug, PartialEq, Eq)]
pub enum Dialled {
    Kept,
    /// The new connection is kept, and this older connection is closed.
    Replaces(Closed),
    /// The connection leads to an older incarnation of the peer and is closed.
    Unwanted,
}

/// The result of adding an accepted connection.
pub enum Accepted {
    Kept,
    /// The new connection is kept. The caller must close these older connections of the same sender or node.
    Replaces(Vec<ConnectionId>),
    /// The sender has a newer session, or its node a newer incarnation. This connection must be closed.
    Outdated(Outbox),
}

impl Peers {
    /// Registers a dialled connection if it is still `wanted`, and closes the connection that it replaces.
    ///
    /// Race without the check of `wanted`:
    /// 1. An incarnation of the peer answers the hello late.
    /// 2. The map names the next incarnation, which is dialled and registered.
    /// 3. The late connection replaces the new one, and then ends.
    /// 4. No frame reaches the peer until the new connection breaks too.
    pub fn add_dialled(
        &mut self,
        id: ConnectionId,
        peer: PeerShard,
        outbox: Outbox,
        wanted: &Cell<bool>,
    ) -> Dialled {
        if !wanted.get() {
            outbox.close();
            return Dialled::Unwanted;
        }
        let older = self.dialled.get(&peer).copied().and_then(|older| self.remove(older));
        let incarnation = Incarnation::default();
        let connection =
            Connection { outbox, peer, dialled: true, is_used: true, incarnation, client_id: 0, session: 0 };
        self.connections.insert(id, connection);
        self.dialled.insert(peer, id);
        older.map_or(Dialled::Kept, Dialled::Replaces)
    }

    /// Registers an accepted connection, unless a newer one was registered before.
    ///
    /// Race without the check of incarnations:
    /// 1. An outage of the network delays a write of one shard of a node.
    /// 2. The node's data process is killed.
    /// 3. The outage ends. A client of the restarted process writes the same range through another shard.
    /// 4. The kernel delivers the first write, which overwrites the newer one.
    pub fn add_accepted(&mut self, id: ConnectionId, hello: &Hello, outbox: Outbox) -> Accepted {
        if hello.node != NodeId(0) {
            let newest_incarnation = self.incarnations.entry(hello.node).or_default();
            if hello.incarnation < *newest_incarnation {
                return Accepted::Outdated(outbox);
            }
            *newest_incarnation = hello.incarnation;
        }
        let newest = self.sessions.entry(hello.client_id).or_insert((0, None));
        if hello.session < newest.0 {
            return Accepted::Outdated(outbox);
        }
        let mut older: Vec<ConnectionId> =
            std::mem::replace(newest, (hello.session, Some(id))).1.into_iter().collect();
        let peer = (hello.node, hello.shard);
        if hello.node != NodeId(0) {
            let outdated = self.connections.iter().filter(|(_, connection)| {
                !connection.dialled
                    && connection.peer.0 == hello.node
                    && connection.incarnation < hello.incarnation
            });
            older.extend(outdated.map(|(id, _)| *id));
            older.sort_unstable();
            older.dedup();
            self.accepted.insert(peer, id);
        }
        let (incarnation, client_id, session) = (hello.incarnation, hello.client_id, hello.session);
        let connection =
            Connection { outbox, peer, dialled: false, is_used: true, incarnation, client_id, session };
        self.connections.insert(id, connection);
        if older.is_empty() { Accepted::Kept } else { Accepted::Replaces(older) }
    }

    /// Removes a connection and returns its description.
    pub fn remove(&mut self, id: ConnectionId) -> Option<Closed> {
        let connection = self.connections.remove(&id)?;
        connection.outbox.close();
        let table = if connection.dialled { &mut self.dialled } else { &mut self.accepted };
        if table.get(&connection.peer) == Some(&id) {
            table.remove(&connection.peer);
        }
        if !connection.dialled
            && let Some(newest) = self.sessions.get_mut(&connection.client_id)
            && *newest == (connection.session, Some(id))
        {
            newest.1 = None;
        }
        Some(Closed { id, peer: connection.peer, dialled: connection.dialled })
    }

    /// Removes the dialled connections that have carried no frame since the last call. Returns their peers.
    pub fn remove_idle(&mut self) -> Vec<PeerShard> {
        let dialled = self.connections.iter_mut().filter(|(_, connection)| connection.dialled);
        let idle =
            dialled.filter_map(|(id, connection)| (!std::mem::take(&mut connection.is_used)).then_some(*id));
        Vec::from_iter(idle).into_iter().filter_map(|id| Some(self.remove(id)?.peer)).collect()
    }

    /// Returns the sender of a received frame; `None` if its connection is closed.
    pub fn on_received(&mut self, id: ConnectionId) -> Option<PeerShard> {
        let connection = self.connections.get_mut(&id)?;
        connection.is_used = true;
        Some(connection.peer)
    }

    pub fn is_empty(&self) -> bool {
        self.connections.is_empty()
    }

    pub fn is_dialled(&self, peer: PeerShard) -> bool {
        self.dialled.contains_key(&peer)
    }

    /// Closes the dialled connection to `peer`, if any, because it leads to an older incarnation.
    pub fn close_dialled(&mut self, peer: PeerShard) {
        if let Some(connection) = self.dialled.get(&peer).and_then(|id| self.connections.get(id)) {
            connection.outbox.close();
        }
    }

    /// Queues a frame for `peer`. Returns `false`, and drops the frame, if no connection exists.
    pub fn send(&mut self, peer: PeerShard, frame: Frame) -> bool {
        let table = if is_answer(frame.header.opcode) { &self.accepted } else { &self.dialled };
        match table.get(&peer) {
            Some(&id) => self.send_on(id, frame),
            None => false,
        }
    }

    /// Drops queued frames with content of `group` for `node` that were not yet passed to a socket.
    pub fn cancel_sends(&self, node: NodeId, group: GroupId) {
        let of_node = self.dialled.iter().filter(|((peer, _), _)| *peer == node);
        for connection in of_node.filter_map(|(_, id)| self.connections.get(id)) {
            connection.outbox.discard(|header| header.group == group && is_content(header.opcode));
        }
    }

    /// Queues a frame on one connection. Returns `false` if the connection does not exist.
    pub fn send_on(&mut self, id: ConnectionId, frame: Frame) -> bool {
        let Some(connection) = self.connections.get_mut(&id) else { return false };
        connection.is_used = true;
        connection.outbox.push(frame);
        if self.dirty.last() != Some(&id) {
            self.dirty.push(id);
        }
        true
    }

    /// Starts sending the frames that this turn has queued, with one wake for each connection.
    pub fn flush(&mut self) {
        for id in self.dirty.drain(..) {
            if let Some(connection) = self.connections.get(&id) {
                connection.outbox.wake();
            }
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Closed {
    pub id: ConnectionId,
    pub peer: PeerShard,
    pub dialled: bool,
}

/// Whether a frame of `opcode` is a reply, which returns on an accepted connection.
pub const fn is_answer(opcode: Opcode) -> bool {
    matches!(
        opcode,
        Opcode::AppendOk
            | Opcode::PeerInfo
            | Opcode::FetchReply
            | Opcode::MemberFlushReply
            | Opcode::LearnStartReply
            | Opcode::CompareReply
            | Opcode::PushReply
            | Opcode::FetchPagesReply
            | Opcode::CheckReply
    )
}

#[cfg(test)]
mod tests {
    use xsan_formats::ids::ClusterId;
    use xsan_formats::wire::header::Header;

    use super::*;

    #[test]
    fn cancel_sends_drops_only_content_of_the_group() {
        let (mut peers, near, far) =
            (Peers::default(), (NodeId(2), ShardIndex(0)), (NodeId(3), ShardIndex(1)));
        let outboxes = [near, far].map(|peer| {
            let outbox = Outbox::default();
            peers.add_dialled(u64::from(peer.0.0), peer, outbox.clone(), &Cell::new(true));
            outbox
        });
        for opcode in [Opcode::Append, Opcode::Write, Opcode::Push, Opcode::Peer, Opcode::FetchPages] {
            for (peer, group) in [(near, 7), (near, 8), (far, 7)] {
                let mut header = Header::new(opcode);
                header.group = GroupId(group);
                assert!(peers.send(peer, Frame::new(header)));
            }
        }
        peers.cancel_sends(NodeId(2), GroupId(7));
        let left = |outbox: &Outbox, group: u32| {
            let opcodes = std::cell::RefCell::new(Vec::new());
            outbox.discard(|header| {
                if header.group == GroupId(group) {
                    opcodes.borrow_mut().push(header.opcode);
                }
                false
            });
            opcodes.into_inner()
        };
        assert_eq!(left(&outboxes[0], 7), [Opcode::Write, Opcode::Peer, Opcode::FetchPages]);
        assert_eq!(left(&outboxes[0], 8).len(), 5);
        assert_eq!(left(&outboxes[1], 7).len(), 5);
    }

    fn sends(peers: &mut Peers, peer: PeerShard) -> bool {
        peers.send(peer, Frame::new(Header::new(Opcode::Append)))
    }

    #[test]
    fn a_connection_is_idle_after_a_whole_period_without_a_frame_in_either_direction() {
        let (mut peers, [a, b, c]) = (Peers::default(), [2, 3, 4].map(|node| (NodeId(node), ShardIndex(0))));
        for (id, peer) in (1..).zip([a, b, c]) {
            peers.add_dialled(id, peer, Outbox::default(), &Cell::new(true));
        }
        assert_eq!(peers.remove_idle(), []);
        assert!(sends(&mut peers, a) && peers.on_received(2) == Some(b));
        assert_eq!(peers.remove_idle(), [c]);
        assert_eq!(peers.remove(3), None, "its end does not count as a loss");
    }

    /// A late connection to an older incarnation replaced the new one, and left no connection when it ended.
    #[test]
    fn a_late_connection_to_an_older_incarnation_does_not_replace_the_new_one() {
        let (mut peers, peer) = (Peers::default(), (NodeId(2), ShardIndex(0)));
        let (older, newer) = (Outbox::default(), Outbox::default());
        assert_eq!(peers.add_dialled(2, peer, newer, &Cell::new(true)), Dialled::Kept);
        assert_eq!(peers.add_dialled(1, peer, older, &Cell::new(false)), Dialled::Unwanted);
        assert_eq!(peers.remove(1), None);
        assert!(sends(&mut peers, peer));
        assert_eq!(peers.remove(2), Some(Closed { id: 2, peer, dialled: true }));
        assert!(!sends(&mut peers, peer));
    }

    #[test]
    fn a_new_incarnation_of_a_node_replaces_the_connections_of_all_its_shards() {
        let mut peers = Peers::default();
        let mut accept = |id, incarnation, shard: u16| {
            let hello = Hello {
                node: NodeId(2),
                incarnation: Incarnation(incarnation),
                client_id: u64::from(shard),
                session: id,
                shard: ShardIndex(shard),
                shard_count: 2,
                cluster: ClusterId::default(),
            };
            match peers.add_accepted(id, &hello, Outbox::default()) {
                Accepted::Kept => Some(Vec::new()),
                Accepted::Replaces(older) => Some(older),
                Accepted::Outdated(_) => None,
            }
        };
        assert_eq!([accept(1, 5, 0), accept(2, 5, 1)], [Some(vec![]), Some(vec![])]);
        assert_eq!(accept(3, 6, 1), Some(vec![1, 2]));
        assert_eq!(accept(4, 5, 0), None, "its incarnation is outdated");
        assert_eq!(accept(5, 6, 0), Some(vec![1, 2]), "the older connections were not closed yet");
    }

    #[test]
    fn a_replaced_connection_is_closed_and_its_end_does_not_affect_the_new_one() {
        let (mut peers, peer) = (Peers::default(), (NodeId(2), ShardIndex(0)));
        let (older, newer) = (Outbox::default(), Outbox::default());
        assert_eq!(peers.add_dialled(1, peer, older.clone(), &Cell::new(true)), Dialled::Kept);
        let closed = Closed { id: 1, peer, dialled: true };
        assert_eq!(peers.add_dialled(2, peer, newer, &Cell::new(true)), Dialled::Replaces(closed));
        assert!(older.is_closed());
        assert_eq!(peers.remove(1), None, "the replaced connection was removed before");
        assert!(sends(&mut peers, peer));
    }
}
