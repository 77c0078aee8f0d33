//! This process and its children: start, limits, restarts and exit codes.

pub mod child;
pub mod exit;
pub mod init;
pub mod memory;
pub mod notify;
pub mod open_files;
pub mod privacy;
pub mod restart;
pub mod writeback;
