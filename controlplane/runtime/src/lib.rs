//! The tasks that keep a node in its cluster: heartbeats, probes, membership, keys, scrubs, and the work of a leader.
//!
//! They give the time and all reports to `xsan_control_core`, and commit its decisions.
//! Knows no handler of the API, and no guest.

pub mod asked_peers;
pub mod controller;
pub mod data_process;
pub mod directories;
pub mod event_file;
pub mod events;
pub mod frame;
pub mod heartbeat;
pub mod host;
pub mod last_backup;
pub mod membership;
pub mod meta_process;
pub mod probes;
pub mod problems;
pub mod proposals;
pub mod scrub;
pub mod security;
pub mod smart;
pub mod socket;
