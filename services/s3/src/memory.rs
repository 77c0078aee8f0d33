//! Bounds the memory of all requests together. `limits` has the size of each budget.
//!
//! Up to `BUFFER_BYTES` need no share, so small requests never wait. The number of connections bounds their memory.
//!
//! A stalled client keeps its share until its connection ends. So others go on without one, and slow clients give theirs up:
//!
//! - An upload never waits. Without a share, it writes one unit at a time.
//! - A download never waits. Without a share, it does not read ahead.
//! - A document or signed chunk waits for its room. If it arrives slowly, the room shrinks to what has arrived.

use std::sync::Arc;

use bytes::Bytes;
use s3s::{S3Error, S3Result, s3_error};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::limits::{
    BODIES_BYTES_MAX, BUFFER_BYTES, DOWNLOADS_BYTES_MAX, LISTINGS_BYTES_MAX, MEMORY_WAIT, UPLOADS_BYTES_MAX,
};

/// The budgets of one server. They are separate, because a request may keep a share of one while it waits for another.
pub struct Memory {
    /// Data on its way to the data volume.
    pub uploads: Budget,
    /// Data that is read ahead of a client.
    pub downloads: Budget,
    /// XML and signed chunks, which s3s takes only as a whole.
    pub bodies: Budget,
    /// XML that a client has not read yet.
    pub listings: Budget,
}

impl Default for Memory {
    fn default() -> Self {
        Self {
            uploads: Budget::new(UPLOADS_BYTES_MAX),
            downloads: Budget::new(DOWNLOADS_BYTES_MAX),
            bodies: Budget::new(BODIES_BYTES_MAX),
            listings: Budget::new(LISTINGS_BYTES_MAX),
        }
    }
}

/// A number of bytes that requests borrow in the order of their arrival. Clones share it.
#[derive(Clone)]
pub struct Budget(Arc<Semaphore>);

/// Borrowed bytes. They return to their budget with the last clone.
#[derive(Clone, Default)]
pub struct Share(Option<Arc<OwnedSemaphorePermit>>);

/// The error of a request that gets no share.
pub fn exhausted() -> S3Error {
    xsan_common::warn_limited!("S3 refuses a request, because other transfers use all its memory");
    s3_error!(SlowDown, "the node has too many transfers in progress")
}

impl Budget {
    fn new(bytes: usize) -> Self {
        Self(Arc::new(Semaphore::new(bytes)))
    }

    /// Returns a share if the budget has one now.
    pub fn try_take(&self, bytes: usize) -> Option<Share> {
        if bytes <= BUFFER_BYTES {
            return Some(Share::default());
        }
        let permit = Arc::clone(&self.0).try_acquire_many_owned(bytes.try_into().ok()?).ok()?;
        Some(Share(Some(Arc::new(permit))))
    }

    /// Gives a room this size. Fails with `SlowDown` after `MEMORY_WAIT`.
    pub async fn resize(&self, room: &mut Room, bytes: usize) -> S3Result {
        let (had, bytes) = (room.bytes(), if bytes <= BUFFER_BYTES { 0 } else { bytes });
        if bytes <= had {
            drop(room.0.as_mut().map(|permit| permit.split(had - bytes)));
            return Ok(());
        }
        let more = Arc::clone(&self.0).acquire_many_owned((bytes - had).try_into().map_err(|_| exhausted())?);
        let mut more = timeout(MEMORY_WAIT, more)
            .await
            .map_err(|_| exhausted())?
            .expect("the semaphore is never closed");
        room.0.take().into_iter().for_each(|permit| more.merge(permit));
        room.0 = Some(more);
        Ok(())
    }
}

/// Borrowed bytes whose number can change.
#[derive(Default)]
pub struct Room(Option<OwnedSemaphorePermit>);

impl Room {
    pub fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }
}

impl Share {
    /// Returns the same data. It keeps this share until its last slice is dropped.
    pub fn attach(&self, data: Bytes) -> Bytes {
        if self.0.is_none() { data } else { Bytes::from_owner(Attached { data, _share: self.clone() }) }
    }
}

struct Attached {
    data: Bytes,
    _share: Share,
}

impl AsRef<[u8]> for Attached {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const MIB: usize = 1 << 20;

    #[tokio::test]
    async fn a_request_waits_until_the_last_slice_of_another_is_dropped() {
        let budget = Budget::new(MIB);
        let slice = budget.try_take(MIB).expect("the budget is unused").attach("data".into()).slice(1..2);
        let mut room = Room::default();
        let mut waiting = budget.resize(&mut room, MIB).boxed();
        assert!((&mut waiting).now_or_never().is_none());
        assert!(budget.try_take(BUFFER_BYTES).is_some(), "a small request must not wait");
        drop(slice);
        waiting.await.expect("the share is free");
        assert!(budget.try_take(MIB / 2).is_none());
        budget.resize(&mut room, MIB / 2).await.expect("a room can shrink");
        assert!(budget.try_take(MIB / 2).is_some());
    }
}
