//! The control plane of a node: membership, the cluster map, placement, leases, the API.
//!
//! `xsan-control` runs it. Tests run several in one process.
//! Knows no code of the data plane. It reaches the data process through the link socket and the map.

pub mod api;
pub mod claims;
pub mod clock;
pub mod controller;
pub mod directories;
pub mod events;
pub mod freeze;
pub mod guests;
pub mod lease;
pub mod link;
pub mod locks;
pub mod membership;
pub mod merges;
pub mod moves;
pub mod node;
pub mod placement;
pub mod raft;
pub mod scrub;
pub mod state;
pub mod timing;
