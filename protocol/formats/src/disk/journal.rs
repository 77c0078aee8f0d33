//! Journal batch: header, descriptors and page checksums in whole pages, then the data pages.
//!
//! The header's checksum covers the header, the descriptors and the checksum table.
//! The checksum table covers the data, page by page. A batch is complete when both match.
//!
//! Whole units may be written to free capacity units instead. Such data is called *placed*.
//! The batch then has only their checksums and the numbers of the units.
//!
//! `position` and `previous_end` link the batches to a chain:
//! - `position` is the byte position of the batch. It always grows.
//!   So replay recognises a batch of an earlier round through the journal.
//! - `previous_end` is the end of the previous batch.
//!   It is lower than `position` if the journal skipped the rest of the region and wrapped around.

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::{
    DiskFormatError, FORMAT_VERSION, RawKey, check, check_counters, check_seal, check_version, seal,
};
use crate::cold::FragmentGroup;
use crate::ids::{BlockKey, GroupId, Seq, StoreId, Version};
use crate::limits::PAGES_PER_WRITE_MAX;
use crate::units::{PAGE_SIZE, PAGES_PER_BLOCK, PAGES_PER_UNIT, PageRange};
use crate::wire::replication::RawVersion;

pub const MAGIC: [u8; 8] = *b"XSANJRNL";
pub const HEADER_SIZE: usize = 128;
pub const DESCRIPTOR_SIZE: usize = 96;
/// Maximum number of descriptors in a batch.
///
/// Position plus index identifies a descriptor, so the index must stay below `PAGE_SIZE`.
pub const DESCRIPTORS_MAX: usize = 1000;
/// Maximum number of data pages in a batch, and also of placed pages.
pub const DATA_PAGES_MAX: usize = 1024;

const _: () = assert!(DESCRIPTORS_MAX < PAGE_SIZE);
const _: () = assert!(DATA_PAGES_MAX >= PAGES_PER_WRITE_MAX);

/// The kind of a descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// An entry of the group's order, with data.
    Write = 1,
    /// An entry that sets its pages to zero, or makes a unit a [`Stub`](crate::cold::Stub).
    Zero = 2,
    /// The content of a unit, sent by the primary. It includes every entry up to `acked`.
    /// Under the number of a [`FragmentGroup`]: the fragment of the unit in which the pages begin.
    Push = 3,
    /// A unit that is completely zero at the primary, or a stub. Of a fragment: its drop.
    PushZero = 4,
    /// Drops all entries of the group that are not applied. The next entry follows `version`.
    Reset = 5,
    /// A copy of an entry that is already in the journal.
    /// The copy replaces the original only if a `Relogged` follows.
    Relog = 6,
    /// The same as `Relog`, for an entry that sets its pages to zero.
    RelogZero = 7,
    /// Completes the copies that began at `start`. They cover the group's entries above `acked`.
    Relogged = 8,
}

impl Kind {
    pub const fn has_data(self) -> bool {
        matches!(self, Self::Write | Self::Push | Self::Relog)
    }
}

/// One record of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Descriptor {
    pub kind: Kind,
    pub group: GroupId,
    pub version: Version,
    pub acked: Seq,
    pub key: BlockKey,
    /// The affected pages. A Reset or Relogged contains an arbitrary page.
    pub pages: PageRange,
    pub previous_first: Version,
    pub previous_last: Version,
    /// The data is in capacity units, and not in the batch.
    pub is_placed: bool,
    /// First page of the data, counted over the batch's data pages or over its placed pages. 0 without data.
    pub data_page: u32,
    /// Position of the first copied record of a Relogged. 0 for all other kinds.
    pub start: u64,
    /// Lost pages of the unit in a Push, one bit per page. No replica has these pages.
    /// Their checksums belong to the lost content, so the stored bytes do not match them.
    pub lost: u16,
}

/// The header of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    pub store: StoreId,
    pub position: u64,
    pub previous_end: u64,
    /// Everything below this position was on stable media when the batch was written.
    pub flushed: u64,
    /// The device had completed everything below this position when the batch was written.
    pub durable: u64,
    /// Number of the session that wrote the batch. Each opening of the store starts a new session.
    pub session: u64,
    pub descriptor_count: u32,
    pub data_pages: u32,
    pub placed_pages: u32,
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawHeader {
    magic: [u8; 8],        // 0
    checksum: U32,         // 8
    version: U16,          // 12
    reserved: U16,         // 14
    store: U64,            // 16
    position: U64,         // 24
    previous_end: U64,     // 32
    flushed: U64,          // 40
    session: U64,          // 48
    descriptor_count: U32, // 56
    data_pages: U32,       // 60
    durable: U64,          // 64
    placed_pages: U32,     // 72
    padding: [u8; 52],     // 76
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawDescriptor {
    kind: u8,                   // 0
    placed: u8,                 // 1
    reserved: [u8; 2],          // 2
    group: U32,                 // 4
    key: RawKey,                // 8
    version: RawVersion,        // 24
    previous_first: RawVersion, // 36
    previous_last: RawVersion,  // 48
    acked: U64,                 // 60
    first_page: U16,            // 68
    page_count: U16,            // 70
    data_page: U32,             // 72
    start: U64,                 // 76
    lost: U16,                  // 84
    padding: [u8; 10],          // 86
}

const _: () = assert!(size_of::<RawHeader>() == HEADER_SIZE);
const _: () = assert!(size_of::<RawDescriptor>() == DESCRIPTOR_SIZE);

/// Returns the bytes of header, descriptors and table, in whole pages.
///
/// The table has a checksum for each page, and the number of each unit with placed pages.
pub const fn head_bytes(descriptor_count: usize, data_pages: usize, placed_pages: usize) -> usize {
    let table_bytes = table_words(data_pages, placed_pages) * 4;
    (HEADER_SIZE + descriptor_count * DESCRIPTOR_SIZE + table_bytes).next_multiple_of(PAGE_SIZE)
}

/// Number of checksums and units in the table.
const fn table_words(data_pages: usize, placed_pages: usize) -> usize {
    data_pages + placed_pages + placed_pages / PAGES_PER_UNIT
}

/// Largest head of any batch.
pub const HEAD_BYTES_MAX: usize = head_bytes(DESCRIPTORS_MAX, DATA_PAGES_MAX, DATA_PAGES_MAX);

impl BatchHeader {
    pub const fn head_bytes(&self) -> usize {
        head_bytes(self.descriptor_count as usize, self.data_pages as usize, self.placed_pages as usize)
    }

    /// Index in the table of the first checksum of a record.
    const fn first_checksum(&self, descriptor: &Descriptor) -> usize {
        let before = if descriptor.is_placed { self.data_pages } else { 0 };
        (before + descriptor.data_page) as usize
    }

    /// Index in the table of the first unit of a placed record.
    const fn first_unit(&self, descriptor: &Descriptor) -> usize {
        (self.data_pages + self.placed_pages + descriptor.data_page / PAGES_PER_UNIT as u32) as usize
    }

    /// Returns the bytes of the whole batch.
    pub const fn batch_bytes(&self) -> usize {
        self.head_bytes() + self.data_pages as usize * PAGE_SIZE
    }

    /// Reads the header of the batch that may start with `page`, to learn the length of its head.
    ///
    /// It checks only the magic and the ranges. [`decode`] verifies the complete head.
    ///
    /// # Errors
    /// 200 `StoreNotFormatted` (no batch here), 206 `StoreCorrupt`.
    pub fn peek(page: &[u8]) -> Result<Self, DiskFormatError> {
        let length = DiskFormatError::Length { found: page.len(), expected: HEADER_SIZE };
        let (raw, _) = RawHeader::ref_from_prefix(page).map_err(|_| length)?;
        if raw.magic != MAGIC {
            return Err(DiskFormatError::Magic);
        }
        check(raw.descriptor_count.get() as usize <= DESCRIPTORS_MAX, "descriptor_count")?;
        check(raw.data_pages.get() as usize <= DATA_PAGES_MAX, "data_pages")?;
        check(raw.placed_pages.get() as usize <= DATA_PAGES_MAX, "placed_pages")?;
        Ok(Self {
            store: StoreId(raw.store.get()),
            position: raw.position.get(),
            previous_end: raw.previous_end.get(),
            flushed: raw.flushed.get(),
            durable: raw.durable.get(),
            session: raw.session.get(),
            descriptor_count: raw.descriptor_count.get(),
            data_pages: raw.data_pages.get(),
            placed_pages: raw.placed_pages.get(),
        })
    }
}

/// Builds the head of a batch in the caller's buffer, without allocations.
pub struct HeadWriter<'a> {
    out: &'a mut [u8],
    header: BatchHeader,
    descriptors: usize,
    /// Number of checksums and units written so far.
    words: usize,
}

impl<'a> HeadWriter<'a> {
    /// # Panics
    /// `out` does not have [`BatchHeader::head_bytes`] bytes, or the batch is too large. Both are bugs.
    pub fn new(header: BatchHeader, out: &'a mut [u8]) -> Self {
        assert!(out.len() == header.head_bytes());
        assert!(header.descriptor_count as usize <= DESCRIPTORS_MAX);
        assert!(header.data_pages as usize <= DATA_PAGES_MAX);
        assert!(header.placed_pages as usize <= DATA_PAGES_MAX);
        out.fill(0);
        Self { out, header, descriptors: 0, words: 0 }
    }

    /// Adds a record, the checksums of its data, and the units of placed data.
    ///
    /// # Panics
    /// There are more records than the header says, or the number of checksums is wrong. Both are bugs.
    pub fn push(&mut self, descriptor: &Descriptor, checksums: &[u32], units: &[u32]) {
        assert!(self.descriptors < self.header.descriptor_count as usize);
        let count = if descriptor.kind.has_data() { descriptor.pages.count as usize } else { 0 };
        assert!(checksums.len() == count);
        assert!(units.len() == if descriptor.is_placed { count / PAGES_PER_UNIT } else { 0 });
        let raw = RawDescriptor {
            kind: descriptor.kind as u8,
            placed: descriptor.is_placed.into(),
            reserved: [0; 2],
            group: descriptor.group.0.into(),
            key: descriptor.key.into(),
            version: descriptor.version.into(),
            previous_first: descriptor.previous_first.into(),
            previous_last: descriptor.previous_last.into(),
            acked: descriptor.acked.0.into(),
            first_page: descriptor.pages.first.into(),
            page_count: descriptor.pages.count.into(),
            data_page: descriptor.data_page.into(),
            start: descriptor.start.into(),
            lost: descriptor.lost.into(),
            padding: [0; 10],
        };
        let at = HEADER_SIZE + self.descriptors * DESCRIPTOR_SIZE;
        self.out[at..at + DESCRIPTOR_SIZE].copy_from_slice(raw.as_bytes());
        self.write_words(self.header.first_checksum(descriptor), checksums);
        if descriptor.is_placed {
            self.write_words(self.header.first_unit(descriptor), units);
        }
        self.descriptors += 1;
    }

    fn write_words(&mut self, first: usize, words: &[u32]) {
        let table = HEADER_SIZE + self.header.descriptor_count as usize * DESCRIPTOR_SIZE;
        for (word, to) in words.iter().zip(self.out[table + first * 4..].as_chunks_mut::<4>().0) {
            to.copy_from_slice(&word.to_le_bytes());
        }
        self.words += words.len();
    }

    /// Writes the header and seals the head.
    ///
    /// # Panics
    /// There are fewer records than the header says. This is a bug.
    pub fn finish(self) {
        assert!(self.descriptors == self.header.descriptor_count as usize);
        let BatchHeader { data_pages, placed_pages, .. } = self.header;
        assert!(self.words == table_words(data_pages as usize, placed_pages as usize));
        let raw = RawHeader {
            magic: MAGIC,
            checksum: 0.into(),
            version: FORMAT_VERSION.into(),
            reserved: 0.into(),
            store: self.header.store.0.into(),
            position: self.header.position.into(),
            previous_end: self.header.previous_end.into(),
            flushed: self.header.flushed.into(),
            session: self.header.session.into(),
            descriptor_count: self.header.descriptor_count.into(),
            data_pages: self.header.data_pages.into(),
            durable: self.header.durable.into(),
            placed_pages: self.header.placed_pages.into(),
            padding: [0; 52],
        };
        self.out[..HEADER_SIZE].copy_from_slice(raw.as_bytes());
        seal(MAGIC, self.out);
    }
}

/// The verified head of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchHead {
    pub header: BatchHeader,
    pub descriptors: Vec<Descriptor>,
    /// The CRC32C of each data page and of each placed page, then the units of the placed pages.
    pub table: Vec<u32>,
}

impl BatchHead {
    /// The CRC32C of each data page of a record.
    pub fn checksums(&self, descriptor: &Descriptor) -> &[u32] {
        let count = if descriptor.kind.has_data() { usize::from(descriptor.pages.count) } else { 0 };
        &self.table[self.header.first_checksum(descriptor)..][..count]
    }

    /// The capacity units with the data of a record. Empty if its data is in the batch.
    pub fn units(&self, descriptor: &Descriptor) -> &[u32] {
        if !descriptor.is_placed {
            return &[];
        }
        let count = usize::from(descriptor.pages.count) / PAGES_PER_UNIT;
        &self.table[self.header.first_unit(descriptor)..][..count]
    }
}

/// Decodes the head of a batch. `head` contains exactly the pages of the head.
///
/// # Errors
/// 200 `StoreNotFormatted` (no batch here), 206 `StoreCorrupt`, 208 `FormatUnsupported`.
pub fn decode(head: &[u8]) -> Result<BatchHead, DiskFormatError> {
    let header = BatchHeader::peek(head)?;
    let expected = header.head_bytes();
    if head.len() != expected {
        return Err(DiskFormatError::Length { found: head.len(), expected });
    }
    check_seal(MAGIC, head)?;
    let (raw, rest) = RawHeader::ref_from_prefix(head).expect("`peek` has read the same header");
    check_version(raw.version.get())?;
    check(raw.reserved.get() == 0 && raw.padding == [0; 52], "reserved")?;
    check_counters(&[raw.position, raw.session], "counters")?;
    check(header.descriptor_count > 0, "descriptor_count")?;
    check(header.position.is_multiple_of(PAGE_SIZE as u64), "position")?;
    check(header.previous_end <= header.position, "previous_end")?;
    check(header.flushed <= header.position, "flushed")?;
    check(header.durable <= header.position, "durable")?;
    let (table, rest) = rest.split_at(header.descriptor_count as usize * DESCRIPTOR_SIZE);
    let (data_pages, placed_pages) = (header.data_pages as usize, header.placed_pages as usize);
    check(placed_pages.is_multiple_of(PAGES_PER_UNIT), "placed_pages")?;
    let (words, padding) = rest.split_at(table_words(data_pages, placed_pages) * 4);
    check(padding.iter().all(|byte| *byte == 0), "padding")?;
    let (mut data_page, mut placed_page) = (0, 0);
    let mut descriptors = Vec::with_capacity(header.descriptor_count as usize);
    for raw in
        <[RawDescriptor]>::ref_from_bytes(table).expect("the length is a multiple of the descriptor size")
    {
        let next = if raw.placed == 0 { &mut data_page } else { &mut placed_page };
        let descriptor = raw.decode(*next)?;
        if descriptor.kind.has_data() {
            *next += u32::from(descriptor.pages.count);
        }
        descriptors.push(descriptor);
    }
    check(data_page == header.data_pages, "data_pages")?;
    check(placed_page == header.placed_pages, "placed_pages")?;
    let table = words.as_chunks().0.iter().map(|bytes| u32::from_le_bytes(*bytes)).collect();
    Ok(BatchHead { header, descriptors, table })
}

impl RawDescriptor {
    /// Decodes a descriptor. Its data must start at `data_page`.
    fn decode(&self, data_page: u32) -> Result<Descriptor, DiskFormatError> {
        let kind = match self.kind {
            1 => Kind::Write,
            2 => Kind::Zero,
            3 => Kind::Push,
            4 => Kind::PushZero,
            5 => Kind::Reset,
            6 => Kind::Relog,
            7 => Kind::RelogZero,
            8 => Kind::Relogged,
            _ => return Err(DiskFormatError::Field { field: "kind" }),
        };
        check(self.reserved == [0; 2] && self.padding == [0; 10], "descriptor reserved")?;
        let (first, count) = (self.first_page.get(), self.page_count.get());
        let end = usize::from(first) + usize::from(count);
        check(count > 0 && end <= PAGES_PER_BLOCK, "pages")?;
        check(!kind.has_data() || usize::from(count) <= PAGES_PER_WRITE_MAX, "pages")?;
        let pages = PageRange::new(first, count);
        if matches!(kind, Kind::Push | Kind::PushZero) {
            let fragments = FragmentGroup::of(GroupId(self.group.get()));
            let whole = fragments.map_or(PAGES_PER_UNIT, |fragments| fragments.pages.into());
            check(usize::from(count) == whole && usize::from(first).is_multiple_of(PAGES_PER_UNIT), "pages")?;
        }
        let may_be_placed = kind.has_data() && pages.is_whole_units();
        check(self.placed == 0 || self.placed == 1 && may_be_placed, "placed")?;
        check(self.data_page.get() == if kind.has_data() { data_page } else { 0 }, "data_page")?;
        check(kind == Kind::Relogged || self.start.get() == 0, "start")?;
        check_counters(&[self.start], "start")?;
        check(kind == Kind::Push && self.placed == 0 || self.lost.get() == 0, "lost")?;
        Ok(Descriptor {
            kind,
            group: GroupId(self.group.get()),
            version: self.version.into(),
            acked: Seq(self.acked.get()),
            key: self.key.into(),
            pages,
            previous_first: self.previous_first.into(),
            previous_last: self.previous_last.into(),
            is_placed: self.placed == 1,
            data_page: self.data_page.get(),
            start: self.start.get(),
            lost: self.lost.get(),
        })
    }
}

#[cfg(test)]
mod tests;
