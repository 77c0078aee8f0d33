//! The data plane of one node, and the library of `xsan-data`.
//!
//! Modules from top to bottom: shard, gateway, volume, replication, store, net and disk, io.
//! A module imports only modules below it.
//!
//! `replication` and `store` are deterministic state machines without I/O. They turn events into actions.
//! They never read a clock, a socket, a random number or a file.

pub mod disk;
pub mod gateway;
pub mod group_map;
pub mod hash;
pub mod io;
pub mod net;
pub mod program;
pub mod replication;
pub mod shard;
pub mod stats;
pub mod store;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod volume;
