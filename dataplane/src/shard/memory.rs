//! The memory that a data process needs when its stores are full, and the refusal of devices that would exceed it.

use std::fmt;
use std::sync::Arc;

use xsan_common::config::DataPlane;
use xsan_common::config::size::Amount;
use xsan_common::host;

use crate::store::{BYTES_PER_INDEX_BYTE, StoreMemory};

/// Each page of 4 KiB has a checksum of 4 bytes.
const BYTES_PER_CHECKSUM_BYTE: u64 = 1024;
/// By default, checksums may take the host's memory divided by this.
const CACHE_DIVISOR: u64 = 16;
/// The share of the memory that must stay free for the node's other processes and for the kernel, as a divisor.
const SPARE_DIVISOR: u64 = 8;

fn checksum_cache_bytes(dataplane: &DataPlane) -> u64 {
    dataplane.checksum_cache.unwrap_or_else(|| host::memory_limit() / CACHE_DIVISOR)
}

/// The indexes may take all memory that buffers and checksums leave.
pub fn of_stores(dataplane: &DataPlane, shards: usize) -> Arc<StoreMemory> {
    let (limit, checksums) = (host::memory_limit(), checksum_cache_bytes(dataplane));
    let left = (limit - limit / SPARE_DIVISOR).saturating_sub(dataplane.memory_bytes(shards));
    if checksums > left {
        let (asked, left) = (Amount(checksums), Amount(left));
        tracing::warn!(
            "dataplane.checksum_cache is {asked}, but the host has only {left} for checksums and indexes; lower it"
        );
    }
    // Checksums take less than three times as much as the index, however large the cache may be.
    StoreMemory::new(checksums, left.saturating_sub(checksums).max(left / 4))
}

#[derive(Clone, Copy, Debug)]
pub struct Needs {
    pub buffers: u64,
    index: u64,
    checksums: u64,
    /// The memory that the process may use.
    limit: u64,
}

impl Needs {
    /// - `stored`: the size of all capacity devices.
    pub fn of(dataplane: &DataPlane, shards: usize, stored: u64) -> Self {
        Self {
            buffers: dataplane.memory_bytes(shards),
            index: stored / BYTES_PER_INDEX_BYTE,
            checksums: checksum_cache_bytes(dataplane).min(stored / BYTES_PER_CHECKSUM_BYTE),
            limit: host::memory_limit(),
        }
    }

    const fn total(&self) -> u64 {
        self.buffers.saturating_add(self.index + self.checksums)
    }

    pub const fn fit(&self) -> bool {
        self.total() <= self.limit - self.limit / SPARE_DIVISOR
    }

    pub const fn leave_half(&self) -> bool {
        self.total() <= self.limit / 2
    }
}

impl fmt::Display for Needs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [total, limit, index, checksums, buffers] =
            [self.total(), self.limit, self.index, self.checksums, self.buffers].map(Amount);
        write!(f, "the node needs up to {total} of {limit}, when its devices are full: ")?;
        write!(f, "{index} for the index, {checksums} for checksums and {buffers} for buffers")
    }
}
