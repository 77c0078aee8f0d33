//! Payloads of applied pages, kept in memory until destage has copied them.
//!
//! Destage takes a page from here instead of reading it back from the journal.
//! A page that is missing here is read from the device.
//! A page stays in the buffer that has received it, if new requests cannot need that. Otherwise it is copied.

use xsan_formats::units::PAGE_SIZE;

use super::index::Change;
use crate::disk::buffers::{Buffer, BufferPool};
use crate::hash::DeterministicMap;

#[derive(Debug)]
pub struct Payloads {
    /// The payload of each page by its journal position.
    pages: DeterministicMap<u64, Buffer>,
    /// Memory for the copies. `None` keeps no payloads.
    pool: Option<&'static BufferPool>,
    pub copied_bytes: u64,
}

impl Payloads {
    pub fn new(pool: Option<&'static BufferPool>) -> Self {
        Self { pages: DeterministicMap::default(), pool, copied_bytes: 0 }
    }

    /// Whether destage should start, so that the next payloads find room.
    pub fn are_half_full(&self) -> bool {
        !self.pages.is_empty() && self.pool.is_some_and(|pool| pool.used_bytes() > pool.arena().1 / 2)
    }

    /// Keeps the payload of an applied change while there is room. Placed data needs no copy.
    /// Drops the payloads of the pages that the change replaced. `own` is the pool of the store's shard.
    pub fn keep(&mut self, change: &Change<'_>, bytes: Option<&Buffer>, replaced: &[u64], own: &BufferPool) {
        let Some(pool) = self.pool else { return };
        if !self.pages.is_empty() {
            replaced.iter().for_each(|position| self.remove(*position));
        }
        let (Some((position, _)), Some(bytes), true) = (change.data, bytes, change.units.is_empty()) else {
            return;
        };
        let may_stay = bytes.may_stay_in(own);
        for start in (0..bytes.len()).step_by(PAGE_SIZE) {
            let page = if may_stay {
                bytes.slice(start..start + PAGE_SIZE)
            } else {
                let Some(mut copy) = pool.alloc(PAGE_SIZE) else { return };
                copy.copy_from_slice(&bytes[start..start + PAGE_SIZE]);
                self.copied_bytes += PAGE_SIZE as u64;
                copy.freeze()
            };
            self.pages.insert(position + start as u64, page);
        }
    }

    pub fn get(&self, position: u64) -> Option<&Buffer> {
        self.pages.get(&position)
    }

    pub fn remove(&mut self, position: u64) {
        self.pages.remove(&position);
    }

    /// Drops the payloads below `tail`: the journal no longer has their pages.
    pub fn release(&mut self, tail: u64) {
        self.pages.retain(|position, _| *position >= tail);
    }

    pub fn clear(&mut self) {
        self.pages.clear();
    }
}
