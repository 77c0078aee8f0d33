//! Gateways: protocols by which clients reach volumes, each in a module of its own.
//!
//! A gateway turns each request of its protocol into a `volume::request::BlockRequest`.
//! - `pieces` cuts long requests, and `limits` makes them wait for the volume's limits.
//! - `budget` bounds the operations and buffers of each connection, and shares the shard's buffers.
//! - `accept` spreads the connections of sockets over the shards, and `outbox` sends their replies.

pub mod accept;
pub mod budget;
mod counters;
pub mod limits;
pub mod nbd;
pub mod nvme;
mod outbox;
pub mod pieces;
pub mod vhost;

pub use counters::Counters;

use crate::volume::request::{Export, Volumes};

/// An opened volume; closed when dropped.
struct Attachment<V: Volumes> {
    volumes: V,
    export: Export,
}

impl<V: Volumes> Drop for Attachment<V> {
    fn drop(&mut self) {
        self.volumes.close(self.export.volume);
    }
}
