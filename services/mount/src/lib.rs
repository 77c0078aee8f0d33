//! XSAN's mounts, through FUSE.
//!
//! - `files` is xsan-mount, which serves a file system.
//! - `pool` is xsan-pool, which serves libvirt pools as directories of volumes.
//! - `kernel` and `signals` serve both.

pub mod files;
mod kernel;
mod node;
pub mod pool;
mod signals;
