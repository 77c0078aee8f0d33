//! Shared parts of a node's processes: configuration, logging, output, exit codes, and the care of child processes.
//!
//! Used by xsan-node, xsan-control, xsan-data, xsan-pool and the command-line tools.
//! Knows no network, no gRPC and no device.

pub mod accounts;
pub mod beacon;
pub mod child;
pub mod clock;
pub mod config;
pub mod disks;
pub mod exit;
pub mod findings;
pub mod host;
pub mod init;
pub mod logging;
pub mod notify;
pub mod open_files;
pub mod output;
pub mod process;
pub mod random;
pub mod reconnect;
pub mod restart;
pub mod size;
pub mod sockets;
pub mod space;
pub mod tenants;
pub mod token_bucket;
pub mod writeback;
