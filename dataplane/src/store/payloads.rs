//! Payloads of applied pages, kept in memory until destage has copied them.
//!
//! Destage takes a page from here instead of reading it back from the journal.
//! A page that is missing here is read from the device.
//! The pages are copies: holding the buffers of clients would take memory that new requests need.

use std::collections::BTreeMap;

use xsan_formats::units::PAGE_SIZE;

use super::index::Change;
use crate::disk::buffers::{Buffer, BufferPool};

#[derive(Debug)]
pub struct Payloads {
    /// The payload of each page by its journal position.
    pages: BTreeMap<u64, Buffer>,
    /// Memory for the copies. `None` keeps no payloads.
    pool: Option<&'static BufferPool>,
}

impl Payloads {
    pub const fn new(pool: Option<&'static BufferPool>) -> Self {
        Self { pages: BTreeMap::new(), pool }
    }

    /// Whether destage should start, so that the next payloads find room.
    pub fn are_half_full(&self) -> bool {
        !self.pages.is_empty() && self.pool.is_some_and(|pool| pool.used_bytes() > pool.arena().1 / 2)
    }

    /// Keeps the payload of an applied change while there is room. Placed data needs no copy.
    /// Drops the payloads of the pages that the change replaced.
    pub fn keep(&mut self, change: &Change<'_>, bytes: Option<&Buffer>, replaced: &[u64]) {
        let Some(pool) = self.pool else { return };
        if !self.pages.is_empty() {
            replaced.iter().for_each(|position| self.remove(*position));
        }
        let (Some((position, _)), Some(bytes), true) = (change.data, bytes, change.units.is_empty()) else {
            return;
        };
        for (at, page) in (position..).step_by(PAGE_SIZE).zip(bytes.chunks_exact(PAGE_SIZE)) {
            let Some(mut copy) = pool.alloc(PAGE_SIZE) else { return };
            copy.copy_from_slice(page);
            self.pages.insert(at, copy.freeze());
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
        while let Some(entry) = self.pages.first_entry().filter(|entry| *entry.key() < tail) {
            entry.remove();
        }
    }

    pub fn clear(&mut self) {
        self.pages.clear();
    }
}
