//! Growing a store: takes the new space of an enlarged device into use.
//!
//! Used before a store is opened. All calls block.
//! The capacity units are the last part of a device, so they grow in place within format 1.
//! Every release reads the extent of the units from the superblock. All other parts keep their size.
//! The number of slots for block records stays as it was at format.
//! So a store that grew far may run out of slots before it is full, like one with many sparse blocks.
//!
//! Invariant: nothing is written past the old end before both superblocks on stable media name the new end.

use xsan_formats::disk::superblock::{self, Extent, Role, Superblock};
use xsan_formats::units::UNIT_SIZE;

use super::engine::Store;
use super::format::{FormatError, buffer, read_superblock, write_superblocks};
use crate::disk::buffers::BufferPool;
use crate::io::Device;

/// Capacity of a store before and after it grew.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Growth {
    pub before_bytes: u64,
    pub after_bytes: u64,
}

impl Store {
    /// Takes all space of a capacity device into use; `None` when the store uses all of it already.
    ///
    /// # Errors
    /// 209 `DeviceUnusable`, 11 `MemoryShort`. After an error, the store has either its old or its new size.
    pub fn grow(device: &dyn Device, pool: &'static BufferPool) -> Result<Option<Growth>, FormatError> {
        let mut page = buffer(pool, Superblock::SIZE)?;
        let mut copies = Vec::new();
        for offset in superblock::OFFSETS {
            device.read_at(offset, &mut page)?;
            copies.extend(Superblock::decode(&page));
        }
        let newest = copies.iter().max_by_key(|copy| copy.generation);
        let Some(newest) = newest.filter(|copy| copy.role == Role::Capacity) else { return Ok(None) };
        // An interrupted growth leaves one old superblock copy.
        // If only that copy survived, the store would lose the data past the old end.
        let is_whole = copies.len() == superblock::OFFSETS.len() && copies.iter().all(|copy| copy == newest);
        let units = enlarged(newest.units, device.size_bytes());
        if units == newest.units && is_whole {
            return Ok(None);
        }
        let growth = Growth { before_bytes: newest.units.bytes, after_bytes: units.bytes };
        let device_bytes = newest.device_bytes.max(units.end());
        let grown = Superblock { units, device_bytes, generation: newest.generation + 1, ..newest.clone() };
        write_superblocks(device, &grown, pool)?;
        Ok((growth.before_bytes != growth.after_bytes).then_some(growth))
    }

    /// Returns the unused bytes of a device that was enlarged after its format; `None` if there are none.
    ///
    /// # Errors
    /// 209 `DeviceUnusable`, 11 `MemoryShort`.
    pub fn unused_bytes(device: &dyn Device, pool: &'static BufferPool) -> Result<Option<u64>, FormatError> {
        let superblock = read_superblock(device, pool)?.ok();
        let unused = superblock.map(|known| device.size_bytes().saturating_sub(known.device_bytes));
        Ok(unused.filter(|bytes| *bytes >= UNIT_SIZE as u64))
    }
}

/// Extends the units to the last whole unit before the device's end. Never shrinks them.
fn enlarged(units: Extent, device_bytes: u64) -> Extent {
    let unit = UNIT_SIZE as u64;
    let count = (device_bytes.saturating_sub(units.offset) / unit).min(u64::from(u32::MAX) - 1);
    Extent { bytes: units.bytes.max(count * unit), ..units }
}
