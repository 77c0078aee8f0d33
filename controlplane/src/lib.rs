//! The control process of a node. `node` starts and connects the parts, which are the crates in the folders beside this one.
//!
//! `xsan-control` runs it. Tests run several in one process.
//! Knows no code of the data plane. It reaches the data process through the link socket and the map.

pub mod link;
pub mod node;
pub mod program;
pub mod recovery;
