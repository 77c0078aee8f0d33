//! Test harness: starts whole clusters of real XSAN processes on this host.
//!
//! The nodes run on loopback addresses or in network namespaces.
//! Process tests (`tests/tests/process`) and the demo, soak and benchmarks (`tests/src/bin`) use the harness.
//! The harness sees only XSAN's outside: commands, gRPC API, NBD, vhost-user and `/proc`.
//! It never links the data plane or the control plane, so tests cannot depend on internals.
//! `XSAN_BIN_DIR` selects other programs to test, such as those of an earlier release.
//!
//! Invariants
//! - Every wait has a deadline, and its error names the missing condition.
//! - The harness signals only processes that it started, through their pidfd and never by name.
//! - Dropping a `Cluster` kills its processes and removes its directory. A failed test keeps the directory.

pub mod callgrind;
pub mod cluster;
pub mod control;
pub mod crowd;
pub mod device;
pub mod fio;
pub mod flushes;
pub mod foreground;
pub mod garbage;
pub mod history;
pub mod hypervisor;
pub mod image;
pub mod libvirt;
pub mod machine;
pub mod namespace;
pub mod nbd;
pub mod network;
pub mod node;
pub mod perf;
pub mod plot;
pub mod pool;
pub mod process;
pub mod random;
pub mod released;
pub mod rot;
pub mod rounds;
pub mod stamp;
pub mod switch;
pub mod throttle;
pub mod tools;
pub mod vhost;
pub mod wait;
pub mod writer;
