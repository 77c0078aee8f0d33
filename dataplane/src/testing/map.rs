//! A node entry of the cluster map, for tests that need a map.

use xsan_formats::ids::{BootId, Incarnation, NodeId};
use xsan_formats::map::{DataProcess, Node, Store};

/// A voter on the loopback address with a running data process.
pub fn node_of_map(id: NodeId, incarnation: Incarnation, stores: Vec<Store>) -> Node {
    let data = DataProcess {
        incarnation,
        boot_id: BootId(1),
        shard_ports: vec![9100],
        nbd_port: 10809,
        opens_stores: false,
        stores,
    };
    Node {
        id,
        name: format!("node-{:03}", id.0),
        address: std::net::IpAddr::from([127, 0, 0, 1]),
        control_port: 8080,
        failure_domain: String::new(),
        voter: true,
        client_addresses: Vec::new(),
        data: Some(data),
    }
}
