//! The tools of XSAN: `xsan-cli` is for operators, and `xsan-debug` is for engineers.
//!
//! Each tool is a module, and the binaries only call it.
//! Pure functions turn the cluster's replies into text (`*/show.rs`), so tests need no cluster.

pub mod cli;
mod connection;
pub mod debug;
mod failure;
mod measure;
pub mod reference;
#[cfg(test)]
mod sample;
mod text;
