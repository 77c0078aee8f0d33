//! The control plane without I/O: the cluster state, placement, leases, and every decision of the Raft leader.
//!
//! `xsan-control` and the simulator run this same code. It reads no clock, file, socket or random number.

pub mod leader;
pub mod lease;
pub mod links;
pub mod placement;
pub mod quotas;
pub mod sample;
pub mod schedule;
pub mod state;
pub mod time;
pub mod timing;
pub mod voters;
