//! The control plane of a node: membership, the cluster map, placement, leases, the API.
//!
//! `xsan-control` runs it. Tests run several in one process.
//! Its state and its decisions are in the crate `xsan_control_core`.
//! Knows no code of the data plane. It reaches the data process through the link socket and the map.

pub mod api;
pub mod asked_peers;
pub mod clock;
pub mod controller;
pub mod data_process;
pub mod directories;
pub mod event_file;
pub mod events;
pub mod guests;
pub mod heartbeat;
pub mod host;
pub mod last_backup;
pub mod link;
pub mod membership;
pub mod meta_process;
pub mod node;
pub mod observe;
pub mod probes;
pub mod problems;
pub mod raft;
pub mod recovery;
pub mod scrub;
pub mod security;
pub mod smart;
pub mod web;
