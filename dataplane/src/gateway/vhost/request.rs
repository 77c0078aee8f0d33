//! Requests: decodes a request from the descriptors in a guest's ring.
//!
//! A request consists of bytes that the guest wrote, and room for the answer:
//! - a header of 16 bytes, then the data of a write or the ranges of a discard
//! - the room for the data of a read, then one byte for the status
//!
//! Each of them may be cut into any number of descriptors. Knows no ring and no volume.
//!
//! Invariants
//! - The descriptors come from the guest and may be anything. Decoding takes bounded time and memory.
//!
//! Source: Virtual I/O Device (VIRTIO) 1.2, "Split Virtqueues" and "Block Device".

use smallvec::SmallVec;
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_S_IOERR, VIRTIO_BLK_S_OK, VIRTIO_BLK_S_UNSUPP, VIRTIO_BLK_T_DISCARD, VIRTIO_BLK_T_FLUSH,
    VIRTIO_BLK_T_GET_ID, VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT, VIRTIO_BLK_T_WRITE_ZEROES,
};
use virtio_queue::desc::split::Descriptor;
use vm_memory::{Address, ByteValued, GuestAddress, GuestMemoryBackend};
use xsan_formats::units::SECTOR_SIZE;

use super::config::{QUEUE_SIZE_MAX, RANGE_SECTORS_MAX, RANGES_MAX};
use super::memory::{read, write};

const HEADER_BYTES: u64 = 16;
const RANGE_BYTES: u64 = 16;
/// Flag of a range of write-zeroes: its space may be freed.
const RANGE_UNMAP: u32 = 1;
/// Size of the answer to `GET_ID`.
pub const ID_BYTES: usize = 20;

/// The result of a request, as the guest sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Ok,
    IoError,
    Unsupported,
}

impl Status {
    pub const fn byte(self) -> u8 {
        match self {
            Self::Ok => VIRTIO_BLK_S_OK as u8,
            Self::IoError => VIRTIO_BLK_S_IOERR as u8,
            Self::Unsupported => VIRTIO_BLK_S_UNSUPP as u8,
        }
    }
}

/// The descriptors of a request break the rules of virtio, so it has no place for a status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid descriptors")]
pub struct InvalidChain;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    Read { offset: u64 },
    Write { offset: u64 },
    Flush,
    Identify,
    Discard(Vec<Range>),
    WriteZeroes(Vec<Range>),
}

/// A range of a discard or write-zeroes, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    pub offset: u64,
    pub length: u32,
    pub may_unmap: bool,
}

#[derive(Debug)]
pub struct Request {
    /// The operation, or the status of an invalid request.
    pub operation: Result<Operation, Status>,
    /// The guest's data to write, or the room for data to read.
    pub data: Area,
    pub status_at: GuestAddress,
}

impl Request {
    /// Reads the request whose first descriptor is `head`.
    ///
    /// - `table` and `size`: the ring's table of descriptors.
    pub fn read<M: GuestMemoryBackend>(
        memory: &M,
        table: GuestAddress,
        size: u16,
        head: u16,
    ) -> Result<Self, InvalidChain> {
        let (readable, writable) = walk(memory, table, size, head)?;
        let room = writable.bytes.checked_sub(1).ok_or(InvalidChain)?;
        let (last, last_bytes) = writable.parts[writable.parts.len() - 1];
        let status_at = last.unchecked_add(u64::from(last_bytes) - 1);
        let room = writable.until(room);
        let mut header = [0; HEADER_BYTES as usize];
        if readable.read(memory, 0, &mut header).is_err() {
            return Ok(Self { operation: Err(Status::IoError), data: room, status_at });
        }
        let number = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().expect("4 bytes"));
        let sector = u64::from(number(8)) | u64::from(number(12)) << 32;
        let payload = readable.behind(HEADER_BYTES)?;
        let (operation, data) = match number(0) {
            VIRTIO_BLK_T_IN => (place(sector, &room).map(|offset| Operation::Read { offset }), room),
            VIRTIO_BLK_T_OUT => (place(sector, &payload).map(|offset| Operation::Write { offset }), payload),
            VIRTIO_BLK_T_FLUSH => (Ok(Operation::Flush), room),
            VIRTIO_BLK_T_GET_ID => (Ok(Operation::Identify), room),
            VIRTIO_BLK_T_DISCARD => (ranges(memory, &payload, 0).map(Operation::Discard), room),
            VIRTIO_BLK_T_WRITE_ZEROES => {
                (ranges(memory, &payload, RANGE_UNMAP).map(Operation::WriteZeroes), room)
            }
            _ => (Err(Status::Unsupported), room),
        };
        Ok(Self { operation, data, status_at })
    }

    /// Whether a disk of `size_bytes` has the whole range of the request.
    pub fn is_within(&self, size_bytes: u64) -> bool {
        let is_inside =
            |offset: u64, length: u64| offset.checked_add(length).is_some_and(|end| end <= size_bytes);
        match &self.operation {
            Ok(Operation::Read { offset } | Operation::Write { offset }) => {
                is_inside(*offset, self.data.bytes)
            }
            Ok(Operation::Discard(ranges) | Operation::WriteZeroes(ranges)) => {
                ranges.iter().all(|range| is_inside(range.offset, range.length.into()))
            }
            Ok(Operation::Flush | Operation::Identify) | Err(_) => true,
        }
    }

    /// Whether the request changes the disk.
    pub const fn writes(&self) -> bool {
        matches!(
            self.operation,
            Ok(Operation::Write { .. } | Operation::Discard(_) | Operation::WriteZeroes(_))
        )
    }
}

/// Checks the size of a read or write, and returns its offset in bytes.
///
/// UEFI firmware reads whole files at once. So only the 32 bits of the length in an answer limit the size.
fn place(sector: u64, data: &Area) -> Result<u64, Status> {
    let is_valid = data.bytes.is_multiple_of(SECTOR_SIZE.into()) && u32::try_from(data.bytes).is_ok();
    let offset = sector.checked_mul(SECTOR_SIZE.into());
    offset.filter(|_| is_valid && data.bytes > 0).ok_or(Status::IoError)
}

/// Reads the ranges of a discard or write-zeroes.
fn ranges<M: GuestMemoryBackend>(
    memory: &M,
    payload: &Area,
    flags_allowed: u32,
) -> Result<Vec<Range>, Status> {
    let count = payload.bytes / RANGE_BYTES;
    if count == 0 || count > RANGES_MAX.into() || !payload.bytes.is_multiple_of(RANGE_BYTES) {
        return Err(Status::IoError);
    }
    let read = |index: u64| {
        let mut bytes = [0; RANGE_BYTES as usize];
        payload.read(memory, index * RANGE_BYTES, &mut bytes).map_err(|InvalidChain| Status::IoError)?;
        let number = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"));
        let (sector, sectors, flags) =
            (u64::from(number(0)) | u64::from(number(4)) << 32, number(8), number(12));
        if flags & !flags_allowed != 0 {
            return Err(Status::Unsupported);
        }
        let offset = sector.checked_mul(SECTOR_SIZE.into()).filter(|_| sectors <= RANGE_SECTORS_MAX);
        let offset = offset.ok_or(Status::IoError)?;
        Ok(Range { offset, length: sectors * SECTOR_SIZE, may_unmap: flags & RANGE_UNMAP != 0 })
    };
    (0..count).map(read).collect()
}

const _: () = assert!((RANGE_SECTORS_MAX as u64) * (SECTOR_SIZE as u64) <= u32::MAX as u64);

/// Collects the readable and the writable parts of a request.
fn walk<M: GuestMemoryBackend>(
    memory: &M,
    mut table: GuestAddress,
    mut size: u16,
    head: u16,
) -> Result<(Area, Area), InvalidChain> {
    let (mut readable, mut writable) = (Area::default(), Area::default());
    let (mut next, mut is_indirect) = (head, false);
    // A longer chain would contain a loop.
    for _ in 0..=QUEUE_SIZE_MAX {
        if next >= size {
            return Err(InvalidChain);
        }
        let at = table.checked_add(u64::from(next) * size_of::<Descriptor>() as u64).ok_or(InvalidChain)?;
        let mut descriptor = Descriptor::default();
        read(memory, at, descriptor.as_mut_slice()).map_err(|_| InvalidChain)?;
        if descriptor.refers_to_indirect_table() {
            let count = descriptor.len() as usize / size_of::<Descriptor>();
            if is_indirect || descriptor.has_next() {
                return Err(InvalidChain);
            }
            (table, size, next) = (descriptor.addr(), u16::try_from(count).unwrap_or(u16::MAX), 0);
            is_indirect = true;
            continue;
        }
        match descriptor.is_write_only() {
            true => {
                // The status is at the end of the last part.
                descriptor.addr().checked_add(descriptor.len().into()).ok_or(InvalidChain)?;
                writable.push(descriptor.addr(), descriptor.len());
            }
            false if writable.bytes == 0 => readable.push(descriptor.addr(), descriptor.len()),
            false => return Err(InvalidChain),
        }
        if !descriptor.has_next() {
            return Ok((readable, writable));
        }
        next = descriptor.next();
    }
    Err(InvalidChain)
}

/// Parts of guest memory that form one run of bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Area {
    parts: SmallVec<(GuestAddress, u32), 2>,
    pub bytes: u64,
}

impl Area {
    fn push(&mut self, address: GuestAddress, bytes: u32) {
        if bytes > 0 {
            self.parts.push((address, bytes));
            self.bytes += u64::from(bytes);
        }
    }

    /// Returns the bytes from `offset` on.
    fn behind(mut self, mut offset: u64) -> Result<Self, InvalidChain> {
        self.bytes -= offset;
        while offset > 0 {
            let (address, length) = &mut self.parts[0];
            let skipped = offset.min((*length).into());
            (*address, *length) =
                (address.checked_add(skipped).ok_or(InvalidChain)?, *length - skipped as u32);
            offset -= skipped;
            if *length == 0 {
                self.parts.remove(0);
            }
        }
        Ok(self)
    }

    /// Returns the first `bytes` bytes.
    fn until(mut self, bytes: u64) -> Self {
        while self.bytes > bytes {
            let (_, last) = self.parts.last_mut().expect("the area has more bytes");
            let surplus = u32::try_from(self.bytes - bytes).unwrap_or(u32::MAX).min(*last);
            *last -= surplus;
            self.bytes -= u64::from(surplus);
            if *last == 0 {
                self.parts.pop();
            }
        }
        self
    }

    /// Calls `visit` for the parts of a range, with the address, the offset in the range, and the length.
    fn each(
        &self,
        offset: u64,
        bytes: u64,
        mut visit: impl FnMut(GuestAddress, usize, usize) -> Result<(), InvalidChain>,
    ) -> Result<(), InvalidChain> {
        let (mut skip, mut done) = (offset, 0);
        for (address, length) in &self.parts {
            let length = u64::from(*length);
            if skip >= length {
                skip -= length;
                continue;
            }
            let count = (length - skip).min(bytes - done);
            if count > 0 {
                let address = address.checked_add(skip).ok_or(InvalidChain)?;
                visit(address, done as usize, count as usize)?;
            }
            (skip, done) = (0, done + count);
        }
        if done == bytes { Ok(()) } else { Err(InvalidChain) }
    }

    /// Copies bytes from the guest.
    pub fn read<M: GuestMemoryBackend>(
        &self,
        memory: &M,
        offset: u64,
        into: &mut [u8],
    ) -> Result<(), InvalidChain> {
        self.each(offset, into.len() as u64, |address, at, bytes| {
            read(memory, address, &mut into[at..at + bytes]).map_err(|_| InvalidChain)
        })
    }

    /// Copies bytes to the guest.
    pub fn write<M: GuestMemoryBackend>(
        &self,
        memory: &M,
        offset: u64,
        from: &[u8],
    ) -> Result<(), InvalidChain> {
        self.each(offset, from.len() as u64, |address, at, bytes| {
            write(memory, address, &from[at..at + bytes]).map_err(|_| InvalidChain)
        })
    }
}

#[cfg(test)]
mod tests;
