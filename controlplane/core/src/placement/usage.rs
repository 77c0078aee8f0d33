//! The space that stores and replicas take, as last reported by the nodes.
//!
//! Collected by `reports` on the Raft leader, read by `planner`.
//! Empty just after an election. Nodes that have not reported yet are missing.

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::ids::{GroupId, NodeId, StoreId};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub stores: BTreeMap<(NodeId, StoreId), StoreSpace>,
    /// Bytes that each replica of a group takes. Replicas that wait to be freed are included.
    /// Fragments have the number of their `FragmentGroup`.
    pub replicas: BTreeMap<(GroupId, NodeId, StoreId), u64>,
    /// Copies that their stores have stopped for lack of room.
    pub waiting: BTreeSet<(GroupId, NodeId, StoreId)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreSpace {
    pub capacity_bytes: u64,
    pub used_bytes: u64,
}
