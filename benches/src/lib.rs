//! Shared parts of the measuring programs in `src/bin`, which the scripts of `benches` build and start.
//!
//! The programs start clusters with the harness of the tests, so they too know XSAN only from outside.

pub mod callgrind;
pub mod disk;
pub mod machine;
pub mod plot;
pub mod rounds;
pub mod takeovers;
pub mod writes;
