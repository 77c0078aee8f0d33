//! Views of the cluster's replies, for JSON. `xsan-cli --json` prints them, and other programs may share them.
//!
//! Each module has the views of one noun, and the words and figures that are derived from its replies.
//!
//! Invariants
//! - A released field keeps its name, type and meaning.
//! - Sizes are in bytes. An unknown or absent value is null.
//! - 64-bit ids are hexadecimal text, because some JSON parsers lose digits of large numbers.

use serde::Serialize;
use serde_json::Value;

pub mod bench;
pub mod bucket;
pub mod cluster;
pub mod cold;
pub mod cores;
pub mod device;
pub mod file;
pub mod file_system;
pub mod health;
pub mod history;
pub mod libvirt;
pub mod load;
pub mod mirror;
pub mod network;
pub mod node;
pub mod nvme;
pub mod object;
pub mod policy;
pub mod quota;
pub mod scrub;
pub mod security;
pub mod service;
pub mod snapshot;
pub mod stats;
pub mod task;
pub mod vm;
pub mod volume;
pub mod why;

/// Returns a view as a tree of values. Its fields are sorted by name.
///
/// # Panics
/// `view` is no view of this module, and JSON cannot express it.
pub fn value(view: impl Serialize) -> Value {
    serde_json::to_value(view).expect("a view has only text as keys")
}

/// Returns a view as indented JSON.
pub fn json(view: impl Serialize) -> String {
    format!("{:#}", value(view))
}

/// Returns the text of a 64-bit id.
pub fn id(id: u64) -> String {
    format!("{id:016x}")
}

fn unless_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}
