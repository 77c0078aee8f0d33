//! Test harness: starts whole clusters of real XSAN processes on this host.
//!
//! The nodes run on loopback addresses or in network namespaces.
//! Its users are the process tests (`tests/tests/process`), the demo and the soak (`tests/src/bin`), and `benches`.
//! The harness sees only XSAN's outside: commands, gRPC API, NBD, vhost-user and `/proc`.
//! It never links the data plane or the control plane, so tests cannot depend on internals.
//! `XSAN_BIN_DIR` selects other programs to test, such as those of an earlier release.
//!
//! Invariants
//! - Every wait has a deadline, and its error names the missing condition.
//! - The harness signals only processes that it started, through their pidfd and never by name.
//! - Dropping a `Cluster` kills its processes and removes its directory. A failed test keeps the directory.

pub mod cluster;
pub mod faults;
pub mod guests;
pub mod load;
pub mod support;
