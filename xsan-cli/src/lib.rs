//! The commands of XSAN: `xsan-node`, `xsan-pool`, `xsan-cli` and `xsan-debug`.
//!
//! - `xsan-node` supervises the processes of a node.
//! - `xsan-pool` serves volumes as files for libvirt.
//! - `xsan-cli` is for operators, and `xsan-debug` is for engineers.
//!
//! Each command is a module, and the binaries only call it.
//! Pure functions turn the cluster's replies into text (`*/show.rs`), so tests need no cluster.

mod backoff;
mod child;
pub mod cli;
mod closing;
mod connection;
pub mod debug;
mod failure;
pub mod node;
pub mod pool;
pub mod reference;
#[cfg(test)]
mod sample;
mod text;
