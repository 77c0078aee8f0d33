//! Splits a request to a volume into requests to blocks, each carried out by one group.
//!
//! Pure functions. A write may cover its first and last page only in part.
//! Those parts become sector writes, which the primary completes with the rest of the page.
//! All pages between them are written whole, without a copy.
//! The whole units of a large write are one part, because stores write them straight to their place.

use smallvec::SmallVec;
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockIndex, BlockKey, FencingToken, Lineage};
use xsan_formats::limits::PAGES_PER_WRITE_MAX;
use xsan_formats::units::{BLOCK_SIZE, PAGE_SIZE, PageRange, UNIT_SIZE};

use super::request::Segment;
use crate::disk::buffers::Buffer;
use crate::disk::crc;
use crate::replication::{GroupOperation, Reply};
use crate::store::PageData;

const BLOCK: u64 = BLOCK_SIZE as u64;
const PAGE: u64 = PAGE_SIZE as u64;
const UNIT: u64 = UNIT_SIZE as u64;
/// Fewest whole units that are worth a part of their own.
const UNITS_CUT_MIN: u64 = 2;

/// The cluster-wide address of a volume's data: its lineage and the client's token.
#[derive(Clone, Copy, Debug)]
pub struct Address {
    pub lineage: Lineage,
    pub token: FencingToken,
}

impl Address {
    fn key(self, offset: u64) -> BlockKey {
        BlockKey::for_client(self.lineage, self.token, BlockIndex((offset / BLOCK) as u32))
    }
}

/// Calls `each` with the pieces of `offset..offset + length`, cut at every block and at `span_max` bytes.
fn spans(offset: u64, length: u64, span_max: u64, mut each: impl FnMut(u64, u64)) {
    let end = offset + length;
    let mut start = offset;
    while start < end {
        let stop = end.min((start / BLOCK + 1) * BLOCK).min(start + span_max);
        each(start, stop - start);
        start = stop;
    }
}

/// Calls `each` with the piece, or with its whole units and the ends around them.
fn cut_at_units(start: u64, count: u64, mut each: impl FnMut(u64, u64)) {
    let end = start + count;
    let (first, last) = (start.next_multiple_of(UNIT), end / UNIT * UNIT);
    if last < first + UNITS_CUT_MIN * UNIT {
        return each(start, count);
    }
    for (from, to) in [(start, first), (first, last), (last, end)] {
        if from < to {
            each(from, to - from);
        }
    }
}

/// One part of a read: the pages to read, and which of their bytes the client requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadPart {
    pub key: BlockKey,
    pub pages: PageRange,
    /// Bytes to skip at the start of the pages.
    pub skip: u32,
    pub length: u32,
}

impl ReadPart {
    pub const fn operation(&self) -> GroupOperation {
        GroupOperation::Read { key: self.key, pages: self.pages }
    }

    /// The requested bytes of the reply.
    ///
    /// # Errors
    /// `FrameInvalid`: it is no reply to this part.
    pub fn segment(&self, reply: Reply) -> Result<Segment, Code> {
        let (skip, length) = (self.skip as usize, self.length as usize);
        match reply {
            Reply::Data(None) => Ok(Segment::Zero(self.length)),
            Reply::Data(Some(PageData { bytes, .. })) if bytes.len() == self.pages.bytes() => {
                Ok(Segment::Data(bytes.into_slice(skip..skip + length)))
            }
            _ => Err(Code::FrameInvalid),
        }
    }
}

/// Splits a read of at most `FRAME_DATA_MAX` bytes.
pub fn read(address: Address, offset: u64, length: u64) -> SmallVec<ReadPart, 1> {
    let mut parts = SmallVec::new();
    // The bytes may start inside a page, so a part has one page less than the largest range.
    let span_max = (PAGES_PER_WRITE_MAX as u64 - u64::from(!offset.is_multiple_of(PAGE))) * PAGE;
    spans(offset, length, span_max, |start, count| {
        let in_block = (start % BLOCK) as u32;
        let pages = PageRange::around(in_block, count as u32);
        parts.push(ReadPart {
            key: address.key(start),
            pages,
            skip: in_block - pages.byte_offset(),
            length: count as u32,
        });
    });
    parts
}

/// One part of a block status request: the pages of a range within one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CoverPart {
    pub key: BlockKey,
    pub pages: PageRange,
    skip: u32,
    length: u32,
}

impl CoverPart {
    /// The operation that asks which pages of the part hold data.
    pub fn status(&self) -> GroupOperation {
        GroupOperation::BlockStatus { key: self.key, pages: self.pages }
    }

    /// The operation that asks which layers hold the part, of the volume or snapshot that accepts `token`.
    pub fn holders(&self, token: FencingToken) -> GroupOperation {
        let key = BlockKey::for_client(self.key.lineage, token, self.key.index);
        GroupOperation::Holders { key, pages: self.pages }
    }

    pub const fn bytes(&self) -> u64 {
        self.length as u64
    }

    /// Number of requested bytes in page `index` of the part.
    pub fn bytes_of_page(&self, index: usize) -> u64 {
        let start = (index as u64 * PAGE).max(u64::from(self.skip));
        let end = ((index as u64 + 1) * PAGE).min(u64::from(self.skip + self.length));
        end - start
    }
}

/// Splits a range of any length by blocks.
pub fn cover(address: Address, offset: u64, length: u64) -> Vec<CoverPart> {
    let mut parts = Vec::with_capacity(1);
    spans(offset, length, BLOCK, |start, count| {
        let in_block = (start % BLOCK) as u32;
        let pages = PageRange::around(in_block, count as u32);
        let skip = in_block - pages.byte_offset();
        parts.push(CoverPart { key: address.key(start), pages, skip, length: count as u32 });
    });
    parts
}

/// Splits a write of `data` at `offset`.
///
/// # Panics
/// The address of `data` and `offset` differ modulo the page size, which is a bug of the gateway.
pub fn write(address: Address, offset: u64, data: &Buffer, fua: bool) -> SmallVec<GroupOperation, 1> {
    assert!(data.as_ptr() as u64 % PAGE == offset % PAGE, "write data is aligned like its offset");
    let mut parts = SmallVec::new();
    let mut taken = 0usize;
    let length = data.len() as u64;
    // Parts begin on page boundaries, so only the ends of the request can be partial pages.
    let first = (PAGE - offset % PAGE) % PAGE;
    let mut piece = |start: u64, count: u64| {
        let bytes = data.slice(taken..taken + count as usize);
        taken += count as usize;
        let key = address.key(start);
        let in_block = (start % BLOCK) as u32;
        parts.push(if start.is_multiple_of(PAGE) && count.is_multiple_of(PAGE) {
            let checksums = crc::of_pages(&bytes).collect();
            let pages = PageRange::around(in_block, count as u32);
            GroupOperation::Write { key, pages, data: PageData { bytes, checksums }, fua }
        } else {
            GroupOperation::WriteSectors { key, offset: in_block, bytes, fua }
        });
    };
    let head = first.min(length);
    let body = (length - head) / PAGE * PAGE;
    let tail = length - head - body;
    if head > 0 {
        piece(offset, head);
    }
    spans(offset + head, body, (PAGES_PER_WRITE_MAX * PAGE_SIZE) as u64, |start, count| {
        cut_at_units(start, count, &mut piece);
    });
    if tail > 0 {
        piece(offset + head + body, tail);
    }
    parts
}

/// One part of a write-zeroes or trim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZeroPart {
    Pages {
        key: BlockKey,
        pages: PageRange,
    },
    /// Part of one page, which is overwritten with zeroes.
    Sectors {
        key: BlockKey,
        offset: u32,
        length: u32,
    },
}

/// Splits a write-zeroes or trim. Parts of whole pages have at most `span_max` bytes.
///
/// A trim ignores the partial pages, because they are not worth a write.
pub fn zero(address: Address, offset: u64, length: u64, span_max: u64) -> impl Iterator<Item = ZeroPart> {
    let end = offset + length;
    let mut start = offset;
    std::iter::from_fn(move || {
        if start >= end {
            return None;
        }
        let key = address.key(start);
        let in_block = (start % BLOCK) as u32;
        let stop = end.min((start / BLOCK + 1) * BLOCK);
        let whole_end = (stop / PAGE * PAGE).min(start + span_max);
        let (part, stop) = if start.is_multiple_of(PAGE) && whole_end > start {
            let pages = PageRange::around(in_block, (whole_end - start) as u32);
            (ZeroPart::Pages { key, pages }, whole_end)
        } else {
            let stop = stop.min((start / PAGE + 1) * PAGE);
            (ZeroPart::Sectors { key, offset: in_block, length: (stop - start) as u32 }, stop)
        };
        start = stop;
        Some(part)
    })
}

#[cfg(test)]
mod tests;
