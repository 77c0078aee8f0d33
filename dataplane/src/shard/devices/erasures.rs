//! Erases removed devices, and the journals of their stores. That destroys their keys.
//!
//! A failed store is never erased, because an operator may want to rescue its data.
//!
//! Invariant: an erasure that a kill has interrupted ends before the next incarnation registers.

use std::path::Path;
use std::sync::Arc;

use xsan_formats::ids::StoreId;

use super::DeviceSet;
use crate::disk::device::{DeviceOptions, FileDevice};
use crate::disk::region::Region;
use crate::shard::boot::BootError;
use crate::store::erase;

impl DeviceSet {
    /// Carries out an erasure that `Failures` has recorded.
    pub(super) fn erase_removed(&mut self, id: StoreId, whole: &Region) -> Result<(), BootError> {
        self.erase_journal(id);
        let path = whole.file().path();
        let erased = match self.is_own_file(path) {
            true => std::fs::remove_file(path).map_err(Into::into),
            false => erase(whole, self.pool),
        };
        self.failures.end_erasure(id);
        erased.map_err(|source| BootError::Format { path: path.to_owned(), source })
    }

    /// Erases and frees the slot of a store on a cache device.
    pub(super) fn erase_journal(&mut self, store: StoreId) {
        for cache in &mut self.caches {
            // The superblock of a single journal also identifies its device.
            let slot = cache.journal_of(store).filter(|_| !cache.is_single);
            if let Some(Err(error)) = slot.map(|slot| erase(&slot, self.pool)) {
                tracing::warn!(device = %cache.path().display(), "a journal cannot be erased: {error}");
            }
            cache.free_journal(store);
        }
    }

    /// Finishes the erasures of an earlier incarnation. A store that the node still has is removed again later.
    pub(super) fn finish_erasures(&mut self) {
        for (id, path) in self.failures.erasures() {
            if self.identities.with_id(id).is_none()
                && let Err(error) = self.finish_erasure(id, &path)
            {
                tracing::error!(code = error.code().number(), "a removed device keeps its data: {error}");
            }
            self.failures.end_erasure(id);
        }
    }

    fn finish_erasure(&mut self, id: StoreId, last: &Path) -> Result<(), BootError> {
        // The superblock that has the id is erased last.
        let is_there = self.look(last)?.id() == Some(id);
        let Some(path) = is_there.then(|| last.to_owned()).or_else(|| self.search(id, last).ok()) else {
            return Ok(());
        };
        let file = Arc::new(FileDevice::open(&DeviceOptions::new(path))?);
        self.erase_removed(id, &Region::whole(&file))
    }
}
