//! The extents that a session owns: those for new data, and those that it zeroes.
//!
//! Invariant: an extent goes back to the service only when no write to it is in flight.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, stream};
use tokio::task::JoinHandle;
use xsan_meta_core::limits::EXTENTS_MAX;
use xsan_meta_core::proto::allocate::Purpose;
use xsan_meta_core::proto::{Allocate, Extent, Refusal, Release};
use xsan_protocol::error::Code;
use xsan_protocol::units::{BLOCK_SIZE, UNIT_SIZE};

use super::Session;
use crate::{Result, lock};

/// Small objects share allocations of this size, so that most of them need one request only.
const SMALL_ALLOCATION_BYTES: u64 = 4 << 20;
const ZEROING_ALLOCATION_BYTES: u64 = 256 << 20;
/// Requests that zero extents, in flight at once.
const ZEROING_DEPTH: usize = 16;

#[derive(Default)]
pub(super) struct Extents {
    /// Unwritten, for small objects.
    small: Mutex<VecDeque<Extent>>,
    /// Held while `small` is refilled.
    refill: tokio::sync::Mutex<()>,
    /// To be given back with the next beat.
    returned: Mutex<Release>,
}

/// Removes up to `bytes` from the front of a list.
fn take_front(list: &mut VecDeque<Extent>, bytes: u64) -> Option<Extent> {
    let first = list.front_mut()?;
    let taken = Extent { offset: first.offset, length: first.length.min(bytes) };
    *first = (taken.end()..first.end()).into();
    list.pop_front_if(|rest| rest.length == 0);
    Some(taken)
}

/// The extents of one content. Unless the service has taken them, they go back with the last reference.
pub struct Reservation {
    pub session: Arc<Session>,
    spare: Mutex<VecDeque<Extent>>,
    written: Mutex<Vec<Extent>>,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut returned = lock(&self.session.extents.returned);
        returned.zeroed.extend(lock(&self.spare).drain(..));
        returned.dirty.append(&mut lock(&self.written));
    }
}

impl Reservation {
    pub fn new(session: Arc<Session>) -> Arc<Self> {
        Arc::new(Self { session, spare: Mutex::default(), written: Mutex::default() })
    }

    /// Returns the place for up to `bytes` of a small content.
    pub async fn next_small(self: &Arc<Self>, bytes: u64) -> Result<Extent> {
        loop {
            if let Some(extent) = take_front(&mut lock(&self.session.extents.small), bytes) {
                extent.append_to(&mut lock(&self.written));
                return Ok(extent);
            }
            let session = Arc::clone(&self.session);
            let refill = async move {
                let _refill = session.extents.refill.lock().await;
                if lock(&session.extents.small).is_empty() {
                    let new = session.allocate(Purpose::Small, SMALL_ALLOCATION_BYTES).await?;
                    lock(&session.extents.small).extend(new);
                }
                Ok(())
            };
            self.session.detached(refill).await?;
        }
    }

    /// Returns the place for up to `bytes` of a large content, of which `expected` more bytes may follow.
    pub async fn next_large(self: &Arc<Self>, bytes: u64, expected: u64) -> Result<Extent> {
        loop {
            if let Some(extent) = take_front(&mut lock(&self.spare), bytes) {
                extent.append_to(&mut lock(&self.written));
                return Ok(extent);
            }
            let this = Arc::clone(self);
            let refill = async move {
                let new = this.session.allocate(Purpose::Large, bytes + expected).await?;
                lock(&this.spare).extend(new);
                Ok(())
            };
            self.session.detached(refill).await?;
        }
    }

    /// Writes to a place of this reservation. The write goes on if its handle is dropped.
    pub fn write(self: &Arc<Self>, offset: u64, data: Bytes) -> JoinHandle<Result<()>> {
        let this = Arc::clone(self);
        tokio::spawn(async move { this.session.write(offset, &data).await })
    }

    /// Writes whole pages of a small content, and waits for them.
    pub async fn write_small(self: &Arc<Self>, pages: Bytes) -> Result<()> {
        let before = lock(&self.written).clone();
        let (mut rest, mut places) = (pages.len() as u64, Vec::new());
        while rest > 0 {
            places.push(self.next_small(rest).await?);
            rest = pages.len() as u64 - places.iter().map(|place| place.length).sum::<u64>();
        }
        let full = match self.write_to(&places, pages.clone()).await {
            Err(refusal) if refusal.reason() == Code::StorageFull => refusal,
            result => return result,
        };
        // A full cluster has no space for new units, but the gaps that deletions have left in others have theirs.
        *lock(&self.written) = before;
        self.session.discard(places.into_iter());
        self.session.give_back_now().await?;
        let (this, bytes) = (Arc::clone(self), pages.len() as u64);
        let allocate = async move {
            let gaps = this.session.allocate(Purpose::Gaps, bytes).await?;
            let is_enough = gaps.iter().map(|gap| gap.length).sum::<u64>() == bytes;
            match is_enough {
                true => gaps.iter().for_each(|gap| gap.append_to(&mut lock(&this.written))),
                false => lock(&this.spare).extend(&gaps),
            }
            Ok(is_enough.then_some(gaps))
        };
        self.write_to(&self.session.detached(allocate).await?.ok_or(full)?, pages).await
    }

    /// Returns when all writes have ended. `StorageFull` means that none had another error.
    async fn write_to(self: &Arc<Self>, places: &[Extent], mut pages: Bytes) -> Result<()> {
        let writes =
            places.iter().map(|place| self.write(place.offset, pages.split_to(place.length as usize)));
        let interrupted = |_| Err(Refusal::new(Code::Interrupted, "write"));
        let errors =
            join_all(writes).await.into_iter().filter_map(|end| end.unwrap_or_else(interrupted).err());
        errors.min_by_key(|refusal| refusal.reason() == Code::StorageFull).map_or(Ok(()), Err)
    }

    /// Takes back the extents of `take_written`, which the service has not taken.
    pub fn put_back(&self, extents: Vec<Extent>) {
        *lock(&self.written) = extents;
    }

    /// Returns the written extents. The caller hands them to the service.
    pub fn take_written(&self) -> Vec<Extent> {
        std::mem::take(&mut lock(&self.written))
    }
}

impl Session {
    async fn allocate(&self, purpose: Purpose, bytes: u64) -> Result<Vec<Extent>> {
        Ok(self.exchange(None, Allocate { purpose: purpose.into(), bytes }).await?.extents)
    }

    async fn release(&self, mut all: Release) -> Result<()> {
        let some = |list: &mut Vec<Extent>| list.split_off(list.len().saturating_sub(EXTENTS_MAX));
        while all != Release::default() {
            self.exchange(None, Release { zeroed: some(&mut all.zeroed), dirty: some(&mut all.dirty) })
                .await?;
        }
        Ok(())
    }

    /// Gives back written extents that the service has not taken, with the next beat.
    pub fn discard(&self, extents: impl Iterator<Item = Extent>) {
        lock(&self.extents.returned).dirty.extend(extents);
    }

    /// Gives back the extents of ended reservations, in the background.
    pub(super) fn give_back(self: &Arc<Self>) {
        let returned = std::mem::take(&mut *lock(&self.extents.returned));
        if returned != Release::default() {
            let session = Arc::clone(self);
            // If this fails, the session has ended, and the service takes all its extents.
            tokio::spawn(async move { session.release(returned).await });
        }
    }

    /// Gives back all extents of a session that is not in use. Unwritten ones then need no zeroing.
    pub(super) async fn give_back_all(self: &Arc<Self>) {
        // As in `give_back`.
        let _ = self.give_back_now().await;
    }

    /// Gives back the extents of ended reservations, and the unwritten ones for small objects.
    async fn give_back_now(self: &Arc<Self>) -> Result<()> {
        let mut all = std::mem::take(&mut *lock(&self.extents.returned));
        all.zeroed.extend(lock(&self.extents.small).drain(..));
        let session = Arc::clone(self);
        self.detached(async move { session.release(all).await }).await
    }

    /// Zeroes dirty extents until the service has none.
    pub(super) async fn zero_dirty(self: Arc<Self>) -> Result<()> {
        // A full store may refuse a part of a unit. Those extents stay here meanwhile, so that others get their turn.
        let mut refused = Vec::new();
        let result = loop {
            match self.zero_some(&mut refused).await {
                Ok(true) => {}
                end => break end.map(drop),
            }
        };
        self.release(Release { dirty: refused, zeroed: Vec::new() }).await.and(result)
    }

    /// Returns whether there was anything to zero.
    async fn zero_some(self: &Arc<Self>, refused: &mut Vec<Extent>) -> Result<bool> {
        let extents = self.allocate(Purpose::Zeroing, ZEROING_ALLOCATION_BYTES).await?;
        let pieces: Vec<Extent> = extents.iter().copied().flat_map(pieces).collect();
        let zero = |piece| async move { (piece, self.zero(piece).await) };
        let results: Vec<_> = stream::iter(pieces).map(zero).buffered(ZEROING_DEPTH).collect().await;
        let mut zeroed = Vec::new();
        for (piece, result) in results {
            match result {
                Ok(()) => piece.append_to(&mut zeroed),
                Err(refusal) if refusal.reason() == Code::StorageFull => refused.push(piece),
                Err(refusal) => return Err(refusal),
            }
        }
        self.release(Release { zeroed, dirty: Vec::new() }).await?;
        Ok(!extents.is_empty())
    }
}

/// Cuts an extent at the limits of blocks, and separates its whole units from the parts at its ends.
fn pieces(extent: Extent) -> impl Iterator<Item = Extent> {
    let (unit, block, mut at) = (UNIT_SIZE as u64, BLOCK_SIZE as u64, extent.offset);
    std::iter::from_fn(move || {
        let is_whole = at.is_multiple_of(unit) && extent.end() - at >= unit;
        let limit = if is_whole {
            (at + 1).next_multiple_of(block).min(extent.end() / unit * unit)
        } else {
            (at + 1).next_multiple_of(unit)
        };
        let start = std::mem::replace(&mut at, limit.min(extent.end()));
        (start < at).then(|| (start..at).into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_units_are_zeroed_apart_from_the_ends() {
        let kib = |range: std::ops::Range<u64>| Extent::from(range.start << 10..range.end << 10);
        let cut = |range| pieces(kib(range)).collect::<Vec<_>>();
        assert_eq!(cut(60..4228), [60..64, 64..4096, 4096..4224, 4224..4228].map(kib));
        assert_eq!(cut(8..12), [kib(8..12)]);
        assert_eq!(cut(64..128), [kib(64..128)]);
    }
}
