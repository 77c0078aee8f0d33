//! Conclusions from the paths that a host has had since its start. Gateways and the cluster state draw the same ones.
//!
//! NVMe names neither a machine nor its boot. Machines from one image share their NQN, Host Identifier and secret.
//! So a machine is known by its addresses, and its start by a controller that it has not had before.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::rank;
use crate::ids::NodeId;
use crate::map::{ClusterMap, Node};
use crate::proto::{NvmeHost, NvmePath};

/// The meaning of a further controller of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// No earlier controller has survived. So the host has new devices, and no unflushed writes.
    Starts,
    /// It is a further path to the devices that the host has.
    Joins,
    /// It comes from another machine, and must not serve.
    Twin,
}

impl NvmePath {
    /// `None`: no node has its portal any more. The successor of a removed node may have it.
    fn node_in<'a>(&self, map: &'a ClusterMap) -> Option<&'a Node> {
        let has_it = |node: &&Node| has_address(node, &self.portal);
        map.nodes.get(&NodeId(self.node)).filter(has_it).or_else(|| map.nodes.values().find(has_it))
    }

    pub fn is_former(&self, map: &ClusterMap) -> bool {
        self.node_in(map).is_none()
    }

    /// The node that the host runs on, if the path leads there.
    fn own_node<'a>(&self, map: &'a ClusterMap) -> Option<&'a Node> {
        self.node_in(map).filter(|_| self.address == self.portal)
    }

    /// Whether one machine would use the same address for both. It may have one in each subnet.
    fn needs_address_of(&self, other: &Self, map: &ClusterMap) -> bool {
        let has_same_subnet = || match (self.address.parse(), other.address.parse()) {
            (Ok(IpAddr::V4(one)), Ok(IpAddr::V4(other))) => one.octets()[..3] == other.octets()[..3],
            (Ok(IpAddr::V6(one)), Ok(IpAddr::V6(other))) => one.octets()[..8] == other.octets()[..8],
            _ => false,
        };
        match (self.own_node(map), other.own_node(map)) {
            (Some(one), Some(other)) => one.id != other.id,
            (Some(node), None) if has_address(node, &other.address) => false,
            (None, Some(node)) if has_address(node, &self.address) => false,
            _ => self.portal == other.portal || has_same_subnet(),
        }
    }
}

fn has_address(node: &Node, address: &str) -> bool {
    address.parse().is_ok_and(|address| node.address == address || node.client_addresses.contains(&address))
}

impl NvmeHost {
    /// The addresses of its paths that cannot belong to the machine of `path`.
    pub fn rivals_of(&self, path: &NvmePath, map: &ClusterMap) -> BTreeSet<&str> {
        // The operator can state that addresses belong to one machine.
        let is_named = |path: &NvmePath| {
            let single = format!("{}/{}", path.address, if path.address.contains(':') { 128 } else { 32 });
            self.networks.contains(&single)
        };
        let is_rival = |old: &&NvmePath| {
            old.address != path.address
                && old.needs_address_of(path, map)
                && !(is_named(old) && is_named(path))
        };
        self.paths.iter().filter(is_rival).map(|old| old.address.as_str()).collect()
    }

    pub fn has_address(&self, address: &str) -> bool {
        self.paths.iter().any(|path| path.address == address)
    }

    /// Whether a controller to this portal may stand beside others that still reconnect. Linux has one for each portal.
    pub fn is_further(&self, path: &NvmePath) -> bool {
        !self.paths.is_empty() && self.paths.iter().all(|old| old.portal != path.portal)
    }

    /// Whether another process than the recorded one has made a path. Each process of SPDK has its own identifier.
    pub fn has_other_id(&self, path: &NvmePath) -> bool {
        let is_recorded = self.paths.iter().any(|old| old.host_id == path.host_id);
        !(self.paths.is_empty() || is_recorded || self.twins.contains(&path.address))
    }

    /// `is_new`: the host has not had this controller before.
    pub fn arrival(&self, path: &NvmePath, is_new: bool, map: &ClusterMap) -> Arrival {
        let is_foreign = !self.has_address(&path.address) && !self.rivals_of(path, map).is_empty();
        let is_alone = self.controllers.is_empty();
        // With temporary addresses of IPv6, a controller reconnects from a new one, while the others keep theirs.
        let may_have_moved = is_alone || !is_new && path.address.contains(':');
        if is_alone && is_new && (is_foreign || !self.is_further(path)) {
            Arrival::Starts
        } else if is_foreign && !may_have_moved || self.twins.contains(&path.address) {
            Arrival::Twin
        } else {
            Arrival::Joins
        }
    }

    /// The node that should serve it: its own, or else that of its first path.
    pub fn preferred_node(&self, map: &ClusterMap) -> Option<NodeId> {
        let is_own = |node: &Node| self.paths.iter().all(|path| has_address(node, &path.address));
        let is_first = |node: &Node| self.first.is_some_and(|first| first.node == node.id.0);
        let nodes = self.paths.iter().filter_map(|path| path.node_in(map));
        nodes.min_by_key(|node| (!is_own(node), !is_first(node), rank(self.id, node.id))).map(|node| node.id)
    }

    /// The addresses that it has had a path to, and that no node has any more.
    pub fn former_portals(&self, map: &ClusterMap) -> Vec<String> {
        let former = self.paths.iter().filter(|path| path.is_former(map));
        Vec::from_iter(BTreeSet::from_iter(former.map(|path| path.portal.clone())))
    }
}
