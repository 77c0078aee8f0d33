//! Overwrites all content of a device with zeroes. The calls block, for hours on a large disk.
//!
//! Invariant: the superblocks stay. So after a kill the node still recognises the disk, and `erase` can end the job.

use xsan_formats::disk::superblock::Extent;
use xsan_formats::units::PAGE_SIZE;

use super::format::{FormatError, read_superblock};
use super::layout::CHECKPOINTS_OFFSET;
use crate::disk::buffers::BufferPool;
use crate::io::Device;

/// Bytes of one read. A hard disk seeks back once for each.
const READ_BYTES: usize = 16 << 20;
const WRITE_BYTES: usize = 1 << 20;

/// Writes only where the device is not zero, so a thin device does not grow. `on_progress` gets the percentage.
///
/// # Errors
/// 209 `DeviceUnusable`, 11 `MemoryShort`.
pub fn wipe(
    device: &dyn Device,
    pool: &'static BufferPool,
    on_progress: impl Fn(u32),
) -> Result<(), FormatError> {
    let size = device.size_bytes();
    let parts = read_superblock(device, pool)?.ok().and_then(|found| found.part?.extents(size));
    let parts = parts.unwrap_or_else(|| vec![Extent { offset: 0, bytes: size }]);
    let mut memory = vec![0; PAGE_SIZE + WRITE_BYTES + READ_BYTES];
    let aligned = memory.as_ptr().align_offset(PAGE_SIZE);
    let (zeroes, buffer) = memory[aligned..].split_at_mut(WRITE_BYTES);
    for part in parts {
        for offset in (part.offset + CHECKPOINTS_OFFSET..part.end()).step_by(READ_BYTES) {
            let content = &mut buffer[..(part.end() - offset).min(READ_BYTES as u64) as usize];
            // A write often repairs a sector that cannot be read.
            let is_read = device.read_at(offset, content).is_ok();
            for (piece, at) in content.chunks(WRITE_BYTES).zip((offset..).step_by(WRITE_BYTES)) {
                if !is_read || *piece != zeroes[..piece.len()] {
                    device.write_at(at, &zeroes[..piece.len()])?;
                }
            }
            on_progress((offset * 100 / size) as u32);
        }
    }
    Ok(device.flush()?)
}
