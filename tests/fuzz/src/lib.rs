//! The fuzzer: feeds mutated valid encodings to every decoder of XSAN.
//!
//! - `tools/fuzz` runs `main` for a given time.
//! - `cargo test -p xsan-fuzz` runs the corpus and a few thousand inputs of every target.
//!
//! The fuzzer runs on stable Rust without coverage feedback. Instead it knows the structure of the inputs.
//!
//! Invariants
//! - An input depends only on the target's name, the seed and the input's number, not on earlier inputs.
//! - A target calls the same decoding functions as the real processes, not copies of them.

pub mod campaign;
pub mod corpus;
pub mod history;
pub mod measure;
pub mod mutate;
pub mod swarm;
pub mod target;
pub mod targets;
