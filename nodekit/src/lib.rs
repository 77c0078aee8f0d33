//! Shared parts of a node's processes: configuration, logging, sizes, exit codes and limits of the host.
//!
//! Used by xsan-node, xsan-control, xsan-data and the command-line tools.
//! Knows no network, no gRPC and no device.

pub mod config;
pub mod exit;
pub mod logging;
pub mod open_files;
pub mod process;
pub mod random;
pub mod size;
pub mod sockets;
pub mod space;
