//! The memory for indexes and checksums, which all stores of a process share.
//!
//! Each store gets a part of the cache of checksums, in proportion to its capacity.
//!
//! Sparse and cold blocks need more index for each stored byte than full ones.
//! So memory is a third kind of room, beside units and slots: when the indexes have used it, all stores are full.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use xsan_formats::units::UNIT_SIZE;

use super::engine::Store;

/// Bytes of a device for each byte of the index, if its blocks are full: 0.5 GiB for a TiB.
pub const BYTES_PER_INDEX_BYTE: u64 = 2048;

#[derive(Debug)]
pub struct StoreMemory {
    checksum_bytes: u64,
    index_bytes: u64,
    /// The capacity units of all open stores, and the memory of their indexes.
    units: AtomicU64,
    used_bytes: AtomicU64,
}

impl StoreMemory {
    pub fn new(checksum_bytes: u64, index_bytes: u64) -> Arc<Self> {
        let (units, used_bytes) = Default::default();
        Arc::new(Self { checksum_bytes, index_bytes, units, used_bytes })
    }
}

/// One store's part of the memory.
#[derive(Debug, Default)]
pub struct MemoryShare {
    /// `None`: no limit.
    all: Option<Arc<StoreMemory>>,
    units: u64,
    published_bytes: u64,
}

impl MemoryShare {
    pub fn new(all: Option<Arc<StoreMemory>>, unit_count: u32) -> Self {
        let units = u64::from(unit_count);
        Self {
            all: all.inspect(|all| _ = all.units.fetch_add(units, Ordering::Relaxed)),
            units,
            published_bytes: 0,
        }
    }

    pub fn checksum_bytes(&self) -> u64 {
        let part = |all: &StoreMemory| {
            all.checksum_bytes as f64 * self.units as f64 / all.units.load(Ordering::Relaxed) as f64
        };
        self.all.as_deref().map_or(u64::MAX, |all| part(all) as u64)
    }

    /// Tells the other stores the size of this one's index.
    pub fn publish(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.published_bytes, bytes);
        if let Some(all) = self.all.as_ref().filter(|_| bytes != before) {
            all.used_bytes.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// The memory that all indexes have, and the memory that they may have.
    ///
    /// The limit always suffices for full blocks. A node that lacks that much refuses the device.
    pub fn index_bytes(&self) -> (u64, u64) {
        let Some(all) = &self.all else { return (0, u64::MAX) };
        let least = all.units.load(Ordering::Relaxed) * UNIT_SIZE as u64 / BYTES_PER_INDEX_BYTE;
        (all.used_bytes.load(Ordering::Relaxed), all.index_bytes.max(least))
    }
}

impl Drop for MemoryShare {
    fn drop(&mut self) {
        self.publish(0);
        self.all.iter().for_each(|all| _ = all.units.fetch_sub(self.units, Ordering::Relaxed));
    }
}

impl Store {
    /// The share of their memory that the indexes of this process have, in percent.
    pub fn memory_percent(&self) -> u32 {
        let (used, limit) = self.memory.index_bytes();
        (used * 100 / limit) as u32
    }
}
