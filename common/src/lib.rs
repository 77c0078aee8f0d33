//! The needs of every process of XSAN, with one module for each job.
//!
//! Knows no call of the API, and no store.

pub mod config;
pub mod host;
pub mod logging;
pub mod net;
pub mod process;
pub mod rates;
