//! Gives callers on a client network the addresses that they can reach.
//!
//! Their replies name each node by its client address, in the field that clients of all releases use.
//! A node without a client address keeps its own.

use std::net::{IpAddr, SocketAddr};

use xsan_control_core::state::ClusterState;
use xsan_protocol::ids::NodeId;
use xsan_protocol::map::Node;
use xsan_protocol::proto;
use xsan_rpc::Admission;

use crate::observe::Context;

/// The control addresses for a file of credentials: those for clients first.
pub fn for_credentials(state: &ClusterState) -> Vec<String> {
    let nodes = || state.map().nodes.values();
    let of_clients = |node: &'_ Node| {
        Vec::from_iter(node.client_addresses.iter().map(|ip| SocketAddr::new(*ip, node.control_port)))
    };
    nodes()
        .flat_map(of_clients)
        .chain(nodes().map(Node::control_address))
        .map(|one| one.to_string())
        .collect()
}

/// A reply with addresses of nodes.
pub trait HasAddresses {
    fn replace(&mut self, address_of: &dyn Fn(u32) -> Option<IpAddr>);
}

/// Returns the reply with the addresses for this caller.
pub fn for_caller<Reply: HasAddresses>(context: &Context, caller: &Admission, mut reply: Reply) -> Reply {
    if let Some(via) = caller.peer.via {
        let state = context.handle.state();
        reply.replace(&|node| state.map().nodes.get(&NodeId(node))?.client_address_near(via));
    }
    reply
}

/// Replaces the address in `IP:PORT`.
fn with_ip(endpoint: &str, ip: IpAddr) -> String {
    let new = endpoint.parse().map(|old: SocketAddr| SocketAddr::new(ip, old.port()).to_string());
    new.unwrap_or_else(|_| endpoint.to_owned())
}

impl HasAddresses for proto::Node {
    fn replace(&mut self, address_of: &dyn Fn(u32) -> Option<IpAddr>) {
        if let Some(ip) = address_of(self.id) {
            self.address = ip.to_string();
        }
    }
}

impl HasAddresses for proto::NodeStatus {
    fn replace(&mut self, address_of: &dyn Fn(u32) -> Option<IpAddr>) {
        let Some(node) = &mut self.node else { return };
        node.replace(address_of);
        if let (Some(ip), Some((scheme, rest))) = (address_of(node.id), self.page.split_once("://")) {
            self.page = format!("{scheme}://{}/", with_ip(rest.trim_end_matches('/'), ip));
        }
    }
}

impl HasAddresses for proto::ClusterStatusReply {
    fn replace(&mut self, address_of: &dyn Fn(u32) -> Option<IpAddr>) {
        self.nodes.iter_mut().for_each(|node| node.replace(address_of));
    }
}

impl HasAddresses for proto::ClusterMap {
    fn replace(&mut self, address_of: &dyn Fn(u32) -> Option<IpAddr>) {
        self.nodes.iter_mut().for_each(|node| node.replace(address_of));
    }
}

impl HasAddresses for proto::ListGatewaysReply {
    fn replace(&mut self, address_of: &dyn Fn(u32) -> Option<IpAddr>) {
        for gateway in &mut self.gateways {
            let Some(ip) = address_of(gateway.node) else { continue };
            (gateway.address, gateway.s3_address) =
                (with_ip(&gateway.address, ip), with_ip(&gateway.s3_address, ip));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_gets_the_address_on_its_own_network() {
        let mut node = xsan_control_core::sample::state(1, 1).map().nodes[&NodeId(1)].clone();
        let ip = |text: &str| text.parse::<IpAddr>().expect("an address");
        assert_eq!(node.client_address_near(ip("10.1.0.7")), None);
        node.client_addresses = ["fd00::2", "10.1.0.2", "10.2.0.2"].map(ip).into();
        for (via, expected) in [("10.1.0.7", "10.1.0.2"), ("10.2.0.7", "10.2.0.2"), ("fd00::7", "fd00::2")] {
            assert_eq!(node.client_address_near(ip(via)), Some(ip(expected)));
        }
    }
}
