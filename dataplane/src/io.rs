//! Device operations that the state machines request, and their results.
//!
//! `store` decides on them. `disk` (io_uring) and the simulator carry them out.

use std::io;

use smallvec::SmallVec;

use crate::disk::buffers::{Buffer, BufferMut};

/// The device of a store that an operation is for. Without a cache device, every operation uses `Capacity`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DeviceRole {
    Capacity,
    /// Holds only the journal.
    Cache,
    /// Holds copies of capacity units. Its errors never fail the store.
    ReadCache,
}

/// The data of one write. Most have a head and a page, or only a page.
pub type Parts = SmallVec<Buffer, 2>;

/// One operation for a device of a store. Its completion has the same `id`. Completions come in any order.
#[derive(Debug)]
pub enum DiskAction {
    /// Reads whole pages from `offset` into `buffer`.
    Read { id: u64, device: DeviceRole, offset: u64, buffer: BufferMut },
    /// Writes `parts` (whole pages each) one after the other at `offset`.
    Write { id: u64, device: DeviceRole, offset: u64, parts: Parts },
    /// Forces everything that completed before to stable media.
    Flush { id: u64, device: DeviceRole },
    /// Lets the device forget whole pages. Their content is undefined afterwards.
    Discard { id: u64, device: DeviceRole, offset: u64, bytes: u64 },
}

impl DiskAction {
    pub const fn id(&self) -> u64 {
        match self {
            Self::Read { id, .. }
            | Self::Write { id, .. }
            | Self::Flush { id, .. }
            | Self::Discard { id, .. } => *id,
        }
    }

    pub const fn device(&self) -> DeviceRole {
        match self {
            Self::Read { device, .. }
            | Self::Write { device, .. }
            | Self::Flush { device, .. }
            | Self::Discard { device, .. } => *device,
        }
    }
}

/// The completion of a [`DiskAction`].
#[derive(Debug)]
pub struct DiskCompletion {
    pub id: u64,
    pub result: Result<DiskOk, DiskError>,
}

#[derive(Debug)]
pub enum DiskOk {
    Read(BufferMut),
    Written,
    Flushed,
    Discarded,
}

/// The device failed an operation. Short transfers count as failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("device operation failed (errno {errno})")]
pub struct DiskError {
    pub errno: i32,
}

impl DiskError {
    /// The device cannot even read its superblocks.
    pub const DISCONNECTED: Self = Self { errno: libc::ENODEV };
}

/// A device with blocking calls, for format and recovery before the shard has the store.
///
/// Offsets and lengths are whole pages. Buffers come from [`crate::disk::buffers`].
pub trait Device {
    fn size_bytes(&self) -> u64;
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
    fn write_at(&self, offset: u64, buffer: &[u8]) -> io::Result<()>;
    fn flush(&self) -> io::Result<()>;
    /// Whether a completed write is on stable media, so that the store needs no flush.
    fn is_write_through(&self) -> bool {
        false
    }
    /// Whether the first write to each place is slow, as in a file whose blocks were only allocated.
    fn has_slow_first_writes(&self) -> bool {
        false
    }
}
