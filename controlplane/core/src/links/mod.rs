//! The links between nodes. A heartbeat proves only that small datagrams pass.
//!
//! 1. `prober`: each node probes the ports of the others, and judges them.
//! 2. [`Report`]: its beats carry the result to all voters.
//! 3. `contacts`: each voter collects the reports, and decides whether it should lead.
//! 4. `leader::links`: the leader records broken links, and the nodes that it isolates, in `state::distrust`.
//! 5. `placement::reach` moves primaries and replicas accordingly, and `leader::services` moves services.
//!
//! Rejected: relaying through a third node. It hides the fault, and would send all data through a witness.
//!
//! Source: Alquraan et al., "An Analysis of Network-Partitioning Failures in Cloud Systems", OSDI '18.

pub mod contacts;
pub mod prober;

use std::collections::BTreeSet;

use xsan_formats::checksum::crc32c;
use xsan_formats::ids::NodeId;
use xsan_formats::proto::LinkReport;

use crate::state::ClusterState;

/// The traffic that a link carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Plane {
    /// Raft and heartbeats.
    Control,
    /// Replication, and requests of gateways.
    Data,
    /// Requests to the services of buckets and file systems.
    Meta,
}

impl Plane {
    pub const ALL: [Self; 3] = [Self::Control, Self::Data, Self::Meta];
}

/// The connections that one node makes to another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    pub from: NodeId,
    pub to: NodeId,
    pub plane: Plane,
}

/// The part of a beat that describes the sender's links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The nodes that the sender does not reach.
    pub broken: BTreeSet<(Plane, NodeId)>,
    /// Those of them that only large packets do not reach. Their connections to the sender suffer too.
    pub large: BTreeSet<NodeId>,
    /// See `Contacts::reach`.
    pub reach: u32,
    /// The age of the oldest client request that waits on the sender.
    pub waited_ms: u32,
}

fn checksum_of_nodes(state: &ClusterState) -> u32 {
    crc32c(&Vec::from_iter(state.map().nodes.keys().flat_map(|node| node.0.to_le_bytes())))
}

impl Report {
    pub fn to_message(&self, state: &ClusterState) -> LinkReport {
        let bitmap = |is_set: &dyn Fn(NodeId) -> bool| {
            let mut bytes = Vec::new();
            for (index, _) in state.map().nodes.keys().enumerate().filter(|(_, node)| is_set(**node)) {
                bytes.resize(index / 8 + 1, 0);
                bytes[index / 8] |= 1 << (index % 8);
            }
            bytes
        };
        let [control, data, meta] =
            Plane::ALL.map(|plane| bitmap(&|node| self.broken.contains(&(plane, node))));
        LinkReport {
            nodes: checksum_of_nodes(state),
            control,
            data,
            meta,
            large: bitmap(&|node| self.large.contains(&node)),
            reach: self.reach,
            waited_ms: self.waited_ms,
        }
    }

    /// Returns `None` if the sender's map has other nodes, so that its bitmaps cannot be read.
    pub fn from_message(message: &LinkReport, state: &ClusterState) -> Option<Self> {
        let nodes = |bitmap: &[u8]| {
            let bits = bitmap.iter().flat_map(|byte| (0..8).map(move |bit| byte >> bit & 1 == 1));
            Vec::from_iter(bits.zip(state.map().nodes.keys()).filter(|(bit, _)| *bit).map(|(_, node)| *node))
        };
        let planes = Plane::ALL.into_iter().zip([&message.control, &message.data, &message.meta]);
        (message.nodes == checksum_of_nodes(state)).then(|| Self {
            broken: planes
                .flat_map(|(plane, bitmap)| nodes(bitmap).into_iter().map(move |node| (plane, node)))
                .collect(),
            large: nodes(&message.large).into_iter().collect(),
            reach: message.reach,
            waited_ms: message.waited_ms,
        })
    }
}

#[cfg(test)]
mod tests;
