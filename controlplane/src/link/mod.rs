//! The link socket, over which the control process of a node talks to its data process.
//!
//! - `server` accepts the connection and moves messages.
//! - `sessions` opens volumes for the data process.
//! - `pidfd` reports the death of the process.

pub mod attachments;
pub mod frame;
pub mod pidfd;
pub mod server;
mod sessions;
