//! Heartbeats over UDP. Every node sends beats to all voters, and the leader answers with a lease.
//!
//! Runs beside Raft on every node. Passes beats to `controller::Leader` and grants and thaws to `data_process::Link`.
//! Knows neither Raft nor the consequences of a beat.
//!
//! Invariants
//! - A datagram of another cluster, or one that cannot be decoded, is dropped.
//! - In a secure cluster, so is one without the seal of a node (`security::beats`), unless it is a probe.
//! - A beat carries its send time, and the grant returns it. So a late answer only makes the lease shorter.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;
use xsan_control_core::lease::{Beat, Grant};
use xsan_control_core::links::Report;
use xsan_control_core::state::ClusterState;
use xsan_control_core::time::BootTime;
use xsan_control_core::timing::LEASE;
use xsan_control_raft::addresses::Addresses;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{Incarnation, MapVersion, NodeId};
use xsan_protocol::map::Node;
use xsan_protocol::proto;
use xsan_protocol::proto::heartbeat::Body;

use crate::controller::Leader;
use crate::data_process::Link;
use crate::meta_process::Meta;
use crate::probes::Probes;
use crate::security::beats::{BeatKeys, Sender};

/// Receive buffer. A beat has less than 350 bytes, also with 256 nodes, so a longer datagram is not a heartbeat.
const DATAGRAM_BYTES_MAX: usize = 512;

pub fn encode_beat(cluster: u64, beat: &Beat, links: Option<proto::LinkReport>) -> Vec<u8> {
    let beat = proto::Beat {
        node: beat.node.0,
        incarnation: beat.incarnation.map_or(0, |incarnation| incarnation.0),
        stopped: beat.stopped.map_or(0, |incarnation| incarnation.0),
        sent_boottime_ns: beat.sent.0,
        map_version: beat.map_version.0,
        heard_boottime_ns: beat.heard.0,
        links,
    };
    proto::Heartbeat { cluster, body: Some(Body::Beat(beat)) }.encode_to_vec()
}

pub fn encode_grant(cluster: u64, grant: &Grant) -> Vec<u8> {
    let grant = proto::Grant {
        node: grant.node.0,
        incarnation: grant.incarnation.0,
        sent_boottime_ns: grant.sent.0,
        lease_ms: u32::try_from(grant.length.as_millis()).expect("a lease is seconds"),
        map_version: grant.map_version.0,
    };
    proto::Heartbeat { cluster, body: Some(Body::Grant(grant)) }.encode_to_vec()
}

/// Encodes the answer to a beat of a node that was removed from the cluster.
pub fn encode_removed(cluster: u64, node: NodeId) -> Vec<u8> {
    let removed = proto::Removed { node: node.0 };
    proto::Heartbeat { cluster, body: Some(Body::Removed(removed)) }.encode_to_vec()
}

/// Encodes the leader's permission to continue the writes that the map `since` froze.
pub fn encode_thaw(cluster: u64, since: MapVersion) -> Vec<u8> {
    proto::Heartbeat { cluster, body: Some(Body::Thaw(proto::Thaw { since: since.0 })) }.encode_to_vec()
}

/// The content of a datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Datagram {
    Beat(Beat, Option<proto::LinkReport>),
    Probe(proto::Probe),
    Grant(Grant),
    /// The cluster has removed this node.
    Removed(NodeId),
    /// See `encode_thaw`.
    Thaw(MapVersion),
}

/// Decodes a datagram. Returns `None` if it is invalid or of another cluster.
pub fn decode(cluster: u64, bytes: &[u8]) -> Option<Datagram> {
    let message = proto::Heartbeat::decode(bytes).ok().filter(|message| message.cluster == cluster)?;
    let incarnation = |number: u64| (number != 0).then_some(Incarnation(number));
    Some(match message.body? {
        Body::Beat(beat) => Datagram::Beat(
            Beat {
                node: NodeId(beat.node),
                incarnation: incarnation(beat.incarnation),
                stopped: incarnation(beat.stopped),
                sent: BootTime(beat.sent_boottime_ns),
                map_version: MapVersion(beat.map_version),
                heard: BootTime(beat.heard_boottime_ns),
            },
            beat.links,
        ),
        Body::Probe(probe) => Datagram::Probe(probe),
        Body::Grant(grant) => Datagram::Grant(Grant {
            node: NodeId(grant.node),
            incarnation: Incarnation(grant.incarnation),
            sent: BootTime(grant.sent_boottime_ns),
            // The leader counts with at most `LEASE`, so a longer lease in a datagram is cut.
            length: Duration::from_millis(u64::from(grant.lease_ms)).min(LEASE),
            map_version: MapVersion(grant.map_version),
        }),
        Body::Removed(removed) => Datagram::Removed(NodeId(removed.node)),
        Body::Thaw(thaw) => Datagram::Thaw(MapVersion(thaw.since)),
    })
}

/// The state that the heartbeat tasks share.
#[derive(Clone)]
pub struct Heartbeats {
    pub socket: Arc<UdpSocket>,
    pub cluster: u64,
    pub node: NodeId,
    pub interval: Duration,
    pub state: watch::Receiver<Arc<ClusterState>>,
    pub link: Arc<Link>,
    pub leader: Arc<Leader>,
    pub keys: BeatKeys,
    pub addresses: Addresses,
    pub probes: Probes,
    pub meta: Meta,
}

impl Heartbeats {
    /// Sends beats at intervals, and at once when the state of the data process changes or a link breaks. Never returns.
    pub async fn send(self) {
        let mut ticks = tokio::time::interval(self.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                () = self.link.changed() => {}
                () = self.keys.agreed() => {}
                () = self.probes.found_broken() => {}
            }
            self.beat().await;
        }
    }

    /// Sends one beat with the state of the data process to all voters, and to a leader that has lost its vote.
    /// A stopping node sends a last one, so that the leader need not wait for the lease to expire.
    pub async fn beat(&self) {
        let links = self.report_links();
        let bytes =
            encode_beat(self.cluster, &self.link.beat(self.node, xsan_control_raft::clock::now()), links);
        let leader = self.leader.present();
        for (node, address) in self.addresses(|node| node.voter || Some(node.id) == leader) {
            self.send_to(&bytes, node, address).await;
        }
    }

    fn report_links(&self) -> Option<proto::LinkReport> {
        let state = self.state.borrow().clone();
        let waited_ms = self.link.waits().iter().chain(&self.meta.waits()).map(|wait| wait.waited_ms).max();
        let report = Report {
            reach: self.leader.reach(xsan_control_raft::clock::now()),
            waited_ms: waited_ms.unwrap_or(0).try_into().unwrap_or(u32::MAX),
            ..self.probes.report()
        };
        (state.feature_level() >= FeatureLevel::GUARDS).then(|| report.to_message(&state))
    }

    /// Receives beats and grants. Never returns.
    pub async fn receive(self) {
        let mut buffer = [0; DATAGRAM_BYTES_MAX];
        loop {
            let (length, from) = match self.socket.recv_from(&mut buffer).await {
                Ok(received) => received,
                Err(error) => {
                    // This is an ICMP error of an earlier send. The socket still works.
                    tracing::debug!("the heartbeat socket received no datagram: {error}");
                    continue;
                }
            };
            let now = xsan_control_raft::clock::now();
            let datagram = decode(self.cluster, &buffer[..length]);
            if let Some(Datagram::Probe(probe)) = datagram {
                self.probes.on_datagram(probe, from).await;
                continue;
            }
            let Some(sender) = self.keys.open(&buffer[..length]) else { continue };
            match datagram {
                Some(Datagram::Beat(beat, _))
                    if ![Sender::Anyone, Sender::Node(beat.node)].contains(&sender) => {}
                Some(Datagram::Beat(beat, links)) => {
                    if self.leader.has_removed(beat.node) {
                        self.send_to(&encode_removed(self.cluster, beat.node), beat.node, from).await;
                    } else if let Some(grant) = self.leader.on_beat(now, beat, links.as_ref(), from) {
                        self.send_to(&encode_grant(self.cluster, &grant), grant.node, from).await;
                        self.send_thaws(now).await;
                    }
                }
                Some(Datagram::Thaw(since)) => {
                    self.link.tell(proto::link_message::Body::Thaw(proto::Thaw { since: since.0 }));
                }
                Some(Datagram::Grant(grant)) if grant.node == self.node => {
                    self.keys.on_granted();
                    self.link.on_grant(now, &grant);
                }
                Some(Datagram::Removed(node)) if node == self.node => self.keys.on_removed(),
                Some(Datagram::Grant(_) | Datagram::Removed(_) | Datagram::Probe(_)) | None => {}
            }
        }
    }

    /// Answers the beats that arrived just before this node was elected. Never returns.
    pub async fn grant_after_election(self) {
        let mut elected = self.leader.watch_elected();
        while elected.changed().await.is_ok() {
            for (grant, to) in self.leader.grant_latest(xsan_control_raft::clock::now()) {
                self.send_to(&encode_grant(self.cluster, &grant), grant.node, to).await;
            }
        }
    }

    async fn send_thaws(&self, now: BootTime) {
        for since in self.leader.thaws(now) {
            let bytes = encode_thaw(self.cluster, since);
            for (node, address) in self.addresses(|_| true) {
                self.send_to(&bytes, node, address).await;
            }
        }
    }

    async fn send_to(&self, message: &[u8], node: NodeId, address: SocketAddr) {
        let Some(bytes) = self.keys.seal(message, node) else { return };
        if let Err(error) = self.socket.send_to(&bytes, address).await {
            tracing::debug!("the heartbeat to {address} was not sent: {error}");
        }
    }

    fn addresses(&self, is_wanted: impl Fn(&&Node) -> bool) -> Vec<(NodeId, SocketAddr)> {
        let state = self.state.borrow().clone();
        let nodes = state.map().nodes.values().filter(is_wanted);
        nodes.map(|node| (node.id, self.addresses.of_node(node))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datagrams_survive_their_encoding_and_other_clusters_are_dropped() {
        let beat = Beat {
            node: NodeId(3),
            incarnation: Some(Incarnation(4)),
            stopped: None,
            sent: BootTime(5),
            map_version: MapVersion(6),
            heard: BootTime(4),
        };
        let all = || vec![0xff; xsan_protocol::limits::NODES_MAX / 8];
        let (control, data, meta, large) = (all(), all(), all(), all());
        let links =
            Some(proto::LinkReport { nodes: 1, control, data, meta, large, reach: 256, waited_ms: u32::MAX });
        let bytes = encode_beat(7, &beat, links.clone());
        assert!(bytes.len() < DATAGRAM_BYTES_MAX / 2, "the times and the seal need room too");
        assert_eq!(decode(7, &bytes), Some(Datagram::Beat(beat, links)));
        assert_eq!(decode(8, &bytes), None);
        assert_eq!(decode(7, &bytes[1..]), None);
        assert_eq!(decode(7, &encode_removed(7, NodeId(3))), Some(Datagram::Removed(NodeId(3))));
        assert_eq!(decode(7, &encode_thaw(7, MapVersion(8))), Some(Datagram::Thaw(MapVersion(8))));
        let grant = Grant::answer(&beat, Incarnation(4), LEASE, MapVersion(9));
        assert_eq!(decode(7, &encode_grant(7, &grant)), Some(Datagram::Grant(grant)));
    }
}
