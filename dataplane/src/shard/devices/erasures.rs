//! Erases removed devices, and the journals of their stores. That destroys their keys.
//!
//! A failed store is never erased, because an operator may want to rescue its data.
//!
//! Invariant: an erasure that a kill has interrupted ends before the next incarnation registers, unless its disk is missing.

use std::path::Path;
use std::sync::Arc;

use xsan_formats::error::Code;
use xsan_formats::ids::StoreId;

use super::DeviceSet;
use super::changes::refused;
use super::look::Seen;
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

    /// Finishes the erasures of an earlier incarnation. That of a missing disk waits for a later start.
    pub(super) fn finish_erasures(&mut self) {
        for (id, path) in self.failures.erasures() {
            if self.identities.with_id(id).is_some() {
                self.failures.end_erasure(id);
            } else if let Err(error) = self.finish_erasure(id, &path) {
                tracing::error!(code = error.code().number(), "a removed device may keep its data: {error}");
            }
        }
    }

    fn finish_erasure(&mut self, id: StoreId, last: &Path) -> Result<(), BootError> {
        self.erase_journal(id);
        // The superblock that has the id is erased last.
        let seen = self.look(last)?;
        let path = match if seen.id() == Some(id) { Ok(last.to_owned()) } else { self.search(id, last) } {
            Ok(path) => path,
            // They may be copies.
            Err(suspects) if !suspects.is_empty() => {
                return refused(&suspects[0], Code::StoreMissing, format!("still has store {id}; erase it"));
            }
            Err(_) if matches!(seen, Seen::Absent | Seen::Unreadable(_)) && !self.is_own_file(last) => {
                return refused(last, Code::StoreMissing, seen.describe());
            }
            Err(_) => {
                self.failures.end_erasure(id);
                return Ok(());
            }
        };
        let file = Arc::new(FileDevice::open(&DeviceOptions::new(path))?);
        self.erase_removed(id, &Region::whole(&file))
    }
}
