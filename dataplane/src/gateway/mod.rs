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

use std::cell::{Cell, OnceCell};

use xsan_formats::error::Retry;

use crate::volume::request::{Export, Opener, Refusal, Volumes};

/// An opened volume; closed when dropped.
struct Attachment<V: Volumes> {
    volumes: V,
    export: Export,
    opener: Opener,
    /// The number of its calls of `Volumes::begin_writing`.
    attempts: Cell<u32>,
    /// Whether the client may write. A refusal is final: the other writer outdates whatever this client has read.
    right: OnceCell<Result<(), Refusal>>,
}

impl<V: Volumes> Attachment<V> {
    async fn open(volumes: &V, name: &str, opener: Opener) -> Result<Self, Refusal> {
        let export = volumes.open(name, opener.clone()).await?;
        Ok(Self { volumes: volumes.clone(), export, opener, attempts: Cell::new(0), right: OnceCell::new() })
    }

    fn may_write(&self) -> bool {
        matches!(self.right.get(), Some(Ok(())))
    }

    /// Makes the client's owner the one writer of the volume, until the attachment ends.
    async fn begin_writing(&self) -> Result<(), Refusal> {
        if let Some(decided) = self.right.get() {
            return decided.clone();
        }
        self.attempts.update(|count| count + 1);
        match self.volumes.begin_writing(self.export.volume, &self.opener).await {
            Err(refusal) if refusal.code.retry() != Retry::Never => Err(refusal),
            decided => self.right.get_or_init(|| decided).clone(),
        }
    }
}

impl<V: Volumes> Drop for Attachment<V> {
    fn drop(&mut self) {
        (0..self.attempts.get())
            .for_each(|_| self.volumes.end_writing(self.export.volume, &self.opener.owner));
        self.volumes.close(self.export.volume);
    }
}
