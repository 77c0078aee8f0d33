//! Brings the address at which this node runs into the cluster's state. All nodes may have new ones at once.
//!
//! 1. The node introduces itself at the addresses that it knows: those of its map, and those of `--peers`.
//! 2. Both sides of an introduction send Raft's messages and heartbeats to the new addresses (`raft::addresses`).
//! 3. So a leader is elected or reached, and the node commits its address.
//!
//! Invariant: a node does not start at a new address while it still answers at its old one.
//! A copy of its data directory would vote under the same id.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, SetAddress, SetClientAddresses};
use xsan_control_raft::channels::Channels;
use xsan_control_raft::handle::RaftHandle;
use xsan_control_raft::peer::answer_in_time;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::NodeId;
use xsan_protocol::limits::NODES_MAX;
use xsan_protocol::map::Node;
use xsan_protocol::proto::Introduction;

const INTERVAL: Duration = Duration::from_millis(500);

/// Why a node cannot start at another address than the cluster knows.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    #[error(
        "cluster.bind_ip: the node keeps the address {old}, which can change only after xsan-cli cluster upgrade finish"
    )]
    NotUpgraded { old: SocketAddr },
    #[error(
        "cluster.bind_ip: this node still runs at {old}, so the data directory is a copy; stop the node there, or join with an empty directory"
    )]
    RunsElsewhere { old: SocketAddr },
    #[error("cluster.bind_ip: the other nodes cannot reach a loopback address, so the node keeps {old}")]
    Loopback { old: SocketAddr },
}

impl AddressError {
    pub const fn code(&self) -> Code {
        Code::ConfigInvalid
    }
}

/// This node's side of introductions.
#[derive(Clone)]
pub struct OwnAddress {
    pub node: NodeId,
    pub address: SocketAddr,
    pub channels: Channels,
}

impl OwnAddress {
    /// The node's address in the map, if that is another one.
    fn old(&self, state: &ClusterState) -> Option<SocketAddr> {
        state.map().nodes.get(&self.node).map(Node::control_address).filter(|old| *old != self.address)
    }

    /// Checks a new address before the node votes.
    pub async fn check(&self, state: &ClusterState) -> Result<(), AddressError> {
        let Some(old) = self.old(state) else { return Ok(()) };
        if state.feature_level() < FeatureLevel::ADDRESS_CHANGES {
            return Err(AddressError::NotUpgraded { old });
        }
        if self.address.ip().is_loopback() && !old.ip().is_loopback() && state.map().nodes.len() > 1 {
            return Err(AddressError::Loopback { old });
        }
        match self.introduce(old.to_string(), state).await {
            Some(answer) if answer.node == self.node.0 => Err(AddressError::RunsElsewhere { old }),
            _ => Ok(()),
        }
    }

    fn others(&self, state: &ClusterState) -> impl Iterator<Item = String> {
        let others = state.map().nodes.values().filter(|node| node.id != self.node);
        others.map(|node| self.channels.addresses.of_node(node).to_string())
    }

    fn introduction(&self, state: &ClusterState) -> Introduction {
        Introduction {
            node: self.node.0,
            address: self.address.to_string(),
            others: self.others(state).collect(),
        }
    }

    fn note(&self, other: &Introduction) {
        if let Ok(address) = other.address.parse() {
            self.channels.addresses.on_introduction(NodeId(other.node), address);
        }
    }

    /// Takes the introduction of another node, and returns that of this one.
    pub fn answer(&self, other: &Introduction, state: &ClusterState) -> Introduction {
        if state.feature_level() >= FeatureLevel::ADDRESS_CHANGES {
            self.note(other);
        }
        self.introduction(state)
    }

    async fn introduce(&self, address: String, state: &ClusterState) -> Option<Introduction> {
        let answer =
            answer_in_time(self.channels.client(&address).ok()?.introduce(self.introduction(state))).await?;
        self.note(&answer);
        Some(answer)
    }

    /// Introduces this node until a leader reaches it, and commits its address whenever the map has another.
    pub async fn keep(self, handle: RaftHandle, peers: Vec<String>) {
        let (mut states, mut heard_of) = (handle.watch_state(), BTreeSet::new());
        loop {
            let state = handle.state();
            let is_known = self.old(&state).is_none();
            if is_known && handle.is_in_touch() {
                if states.wait_for(|state| self.old(state).is_some()).await.is_err() {
                    return;
                }
                continue;
            }
            // A node without a map may have joined with an address that the leader cannot reach.
            if state.feature_level() >= FeatureLevel::ADDRESS_CHANGES || state.map().nodes.is_empty() {
                heard_of.extend(peers.iter().cloned().chain(self.others(&state)));
                heard_of.remove(&self.address.to_string());
                let answers =
                    join_all(heard_of.into_iter().map(|address| self.introduce(address, &state))).await;
                if !is_known && !answers.is_empty() && answers.iter().all(Option::is_none) {
                    xsan_common::warn_limited!(
                        "this node has a new address, and no other node answers; if they have new ones too, name them with xsan-node --peers"
                    );
                }
                heard_of = answers
                    .into_iter()
                    .flatten()
                    .flat_map(|answer| answer.others.into_iter().take(NODES_MAX))
                    .collect();
                if !is_known && handle.is_in_touch() {
                    self.commit(&handle).await;
                }
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn commit(&self, handle: &RaftHandle) {
        let (address, control_port) = (self.address.ip().to_string(), self.address.port().into());
        match handle
            .propose(Command::SetAddress(SetAddress { node: self.node.0, address, control_port }))
            .await
        {
            Ok(_) => {
                tracing::info!(address = %self.address, "the cluster knows the new address of this node")
            }
            Err(error) => tracing::debug!("the new address of this node is not committed yet: {error}"),
        }
    }
}

/// Keeps the client addresses of this node in the map. Returns when the node stops.
pub async fn keep_client_addresses(handle: RaftHandle, ips: Vec<IpAddr>) {
    let (node, mut states) = (handle.node(), handle.watch_state());
    let is_due = |state: &Arc<ClusterState>| {
        let differs = state.map().nodes.get(&node).is_some_and(|own| own.client_addresses != ips);
        differs && state.feature_level() >= FeatureLevel::GUARDS
    };
    while states.wait_for(is_due).await.is_ok() {
        let addresses = ips.iter().map(IpAddr::to_string).collect();
        if let Err(error) =
            handle.propose(Command::SetClientAddresses(SetClientAddresses { node: node.0, addresses })).await
        {
            tracing::debug!("the client addresses of this node are not committed yet: {error}");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
