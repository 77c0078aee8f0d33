//! Where the other nodes are: at their addresses in the map, unless they have introduced themselves with others.
//!
//! A new address reaches the map through Raft, and Raft needs the addresses first. Introductions break this circle:
//! see `membership::address`. Raft's own membership keeps the address with which a node has joined.
//!
//! Invariant: an introduction counts only until the map changes the address of its node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::watch;
use xsan_control_core::state::ClusterState;
use xsan_protocol::ids::NodeId;
use xsan_protocol::map::Node;

#[derive(Clone, Copy, Debug)]
struct Introduced {
    address: SocketAddr,
    /// The node's address in the map at that time.
    in_map: Option<SocketAddr>,
}

/// Clones share their knowledge. The default has no map.
#[derive(Clone, Debug, Default)]
pub struct Addresses {
    state: Option<watch::Receiver<Arc<ClusterState>>>,
    own: Option<(NodeId, SocketAddr)>,
    introduced: Arc<Mutex<BTreeMap<NodeId, Introduced>>>,
}

impl Addresses {
    /// For the node `node`, which listens at `address`.
    pub fn new(node: NodeId, address: SocketAddr, state: watch::Receiver<Arc<ClusterState>>) -> Self {
        Self { state: Some(state), own: Some((node, address)), introduced: Arc::default() }
    }

    fn in_map(&self, node: NodeId) -> Option<SocketAddr> {
        self.state.as_ref()?.borrow().map().nodes.get(&node).map(Node::control_address)
    }

    /// The control address of a node. `None`: this node has not heard of it yet.
    pub fn of(&self, node: NodeId) -> Option<SocketAddr> {
        if let Some((_, address)) = self.own.filter(|(own, _)| *own == node) {
            return Some(address);
        }
        let in_map = self.in_map(node);
        let mut all = self.introduced.lock().unwrap_or_else(PoisonError::into_inner);
        match all.get(&node) {
            Some(introduced) if introduced.in_map == in_map => return Some(introduced.address),
            Some(_) => drop(all.remove(&node)),
            None => {}
        }
        in_map
    }

    /// Like `of`, for a node of any version of the map.
    pub fn of_node(&self, node: &Node) -> SocketAddr {
        self.of(node.id).unwrap_or_else(|| node.control_address())
    }

    /// Like `of`, as text. `known` is the address in Raft's membership or in the roster.
    pub fn or(&self, node: NodeId, known: &str) -> String {
        self.of(node).map_or_else(|| known.to_owned(), |address| address.to_string())
    }

    /// Notes the address with which a node of the map has introduced itself.
    pub fn on_introduction(&self, node: NodeId, address: SocketAddr) {
        let in_map = self.in_map(node);
        if in_map.is_some() && self.of(node) != Some(address) {
            tracing::info!(%node, %address, "a node has another address");
            self.introduced
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .insert(node, Introduced { address, in_map });
        }
    }
}

#[cfg(test)]
mod tests {
    use xsan_control_core::sample;
    use xsan_control_core::state::command::{Command, SetAddress};

    use super::*;

    #[test]
    fn an_introduction_counts_until_the_map_has_news() {
        let (sender, state) = watch::channel(Arc::new(sample::state(2, 1)));
        let at = |last| SocketAddr::from(([10, 9, 9, last], 81));
        let (addresses, other) = (Addresses::new(NodeId(1), at(1), state), NodeId(2));
        let old = addresses.of(other).expect("the map has it");
        let commit = |address: SocketAddr| {
            let (control_port, address) = (address.port().into(), address.ip().to_string());
            let command = Command::SetAddress(SetAddress { node: other.0, address, control_port });
            sender.send_modify(|state| drop(Arc::make_mut(state).apply(&command)));
        };
        for node in 1..=3 {
            addresses.on_introduction(NodeId(node), at(2));
        }
        assert_eq!([1, 2, 3].map(|node| addresses.of(NodeId(node))), [Some(at(1)), Some(at(2)), None]);
        commit(at(3));
        assert_eq!(addresses.of(other), Some(at(3)));
        commit(old);
        assert_eq!(addresses.of(other), Some(old), "the introduction must not count again");
    }
}
