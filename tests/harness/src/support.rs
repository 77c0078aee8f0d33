//! Helpers for all parts of the harness: processes, other programs, random numbers and waiting.

pub mod browser;
pub mod http;
pub mod perf;
pub mod process;
pub mod prometheus;
pub mod random;
pub mod strace;
pub mod tools;
pub mod wait;
