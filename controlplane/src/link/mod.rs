//! The link socket, over which the control process of a node talks to its data process.
//!
//! - `server` accepts the connection and moves messages.
//! - `sessions` opens volumes for the data process.
//! - `clients` records their clients, and `peers` finds the process of a client on TCP.
//! - `pidfd` reports the death of the process.

pub mod attachments;
mod clients;
mod homes;
mod nvme;
mod peers;
pub mod pidfd;
pub mod server;
mod sessions;
mod writers;
