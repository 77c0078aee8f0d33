//! One frame as the state machines see it: header, meta, page checksums and data.
//!
//! `connection` decodes and verifies frames; `replication` and `volume` build them.

use xsan_formats::checksum::Checksums;
use xsan_formats::checksum::crc32c;
use xsan_formats::error::Code;
use xsan_formats::limits::{FRAME_MAX, PAGES_PER_WRITE_MAX};
use xsan_formats::units::PAGE_SIZE;
use xsan_formats::wire::demand::Demand;
use xsan_formats::wire::fragments::FragmentPart;
use xsan_formats::wire::header::{HEADER_SIZE, Header, Opcode, flags};
use xsan_formats::wire::replication::{
    AppendMeta, FetchMeta, MetaError, PartialMeta, PeerInfo, PlaceMeta, PushMeta,
};

use crate::disk::buffers::Buffer;
use crate::disk::crc;
use crate::disk::pooled::{Pooled, poolable};

/// Size of the largest meta part. A Hello has none, because its payload is data.
pub const META_MAX: usize = AppendMeta::SIZE;

pub type Frame = Pooled<FrameParts>;
poolable!(FrameParts);

#[derive(Clone, Debug)]
pub struct FrameParts {
    /// [`Frame::encode_head`] sets `payload_length` and `payload_crc`.
    pub header: Header,
    pub meta: Meta,
    /// CRC32C of each page of `data`. `None` if `data` holds a list or parts of a page.
    pub checksums: Option<Checksums>,
    pub data: Option<Buffer>,
}

/// The fixed part of a frame's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meta {
    None,
    Append(AppendMeta),
    PeerInfo(PeerInfo),
    Fetch(FetchMeta),
    Push(PushMeta),
    Place(PlaceMeta),
    Partial(PartialMeta),
    Demand(Demand),
    Fragment(FragmentPart),
}

impl Meta {
    pub const fn size(&self) -> usize {
        match self {
            Self::None => 0,
            Self::Append(_) => AppendMeta::SIZE,
            Self::PeerInfo(_) => PeerInfo::SIZE,
            Self::Fetch(_) => FetchMeta::SIZE,
            Self::Push(_) => PushMeta::SIZE,
            Self::Demand(_) => Demand::SIZE,
            Self::Fragment(_) => FragmentPart::SIZE,
            Self::Place(_) => PlaceMeta::SIZE,
            Self::Partial(_) => PartialMeta::SIZE,
        }
    }

    /// Size of the meta part of an `opcode` frame. The receiver needs it before the payload arrives.
    pub const fn size_of(opcode: Opcode) -> usize {
        match opcode {
            Opcode::Append | Opcode::FetchReply | Opcode::PushStub => AppendMeta::SIZE,
            Opcode::PeerInfo => PeerInfo::SIZE,
            Opcode::Fetch => FetchMeta::SIZE,
            Opcode::Push => PushMeta::SIZE,
            Opcode::Place => PlaceMeta::SIZE,
            Opcode::PlacePartial => PartialMeta::SIZE,
            Opcode::Demand => Demand::SIZE,
            Opcode::PutFragment => FragmentPart::SIZE,
            _ => 0,
        }
    }
}

/// Whether a frame of `opcode` carries pages with a table of checksums.
pub const fn carries_pages(opcode: Opcode, flag_bits: u16) -> bool {
    match opcode {
        Opcode::Write => flag_bits & flags::SUB_PAGE == 0,
        Opcode::ReadReply
        | Opcode::Append
        | Opcode::FetchReply
        | Opcode::Push
        | Opcode::Place
        | Opcode::PlacePartial
        | Opcode::FetchPagesReply
        | Opcode::PutFragment
        | Opcode::FragmentsReply
        | Opcode::Repair => true,
        _ => false,
    }
}

impl Frame {
    pub fn new(header: Header) -> Self {
        FrameParts { header, meta: Meta::None, checksums: None, data: None }.into()
    }

    #[must_use]
    pub fn with_meta(mut self, meta: Meta) -> Self {
        self.meta = meta;
        self
    }

    #[must_use]
    pub fn with_data(mut self, checksums: Option<Checksums>, data: Option<Buffer>) -> Self {
        (self.checksums, self.data) = (checksums, data);
        self
    }

    /// A frame without its data, because no buffer was free for them.
    pub fn busy(header: Header) -> Self {
        Self::new(Header { status: Some(Code::Busy), ..header })
    }

    /// Encodes header, meta and checksum table. On the wire the data follow them.
    ///
    /// # Panics
    /// The parts do not fit the opcode, which is a bug of the caller.
    pub fn encode_head(&self, out: &mut Vec<u8>) {
        let mut header = self.header;
        let start = out.len();
        assert!(self.meta.size() == Meta::size_of(header.opcode) || header.status.is_some());
        out.resize(start + HEADER_SIZE, 0);
        match &self.meta {
            Meta::None => {}
            Meta::Append(meta) => out.extend_from_slice(&meta.encode()),
            Meta::PeerInfo(meta) => out.extend_from_slice(&meta.encode()),
            Meta::Fetch(meta) => out.extend_from_slice(&meta.encode()),
            Meta::Push(meta) => out.extend_from_slice(&meta.encode()),
            Meta::Demand(meta) => out.extend_from_slice(&meta.encode()),
            Meta::Fragment(meta) => out.extend_from_slice(&meta.encode()),
            Meta::Place(meta) => out.extend_from_slice(&meta.encode()),
            Meta::Partial(meta) => out.extend_from_slice(&meta.encode()),
        }
        if let Some(checksums) = &self.checksums {
            for checksum in checksums.iter() {
                out.extend_from_slice(&checksum.to_le_bytes());
            }
        }
        let data: &[u8] = self.data.as_deref().unwrap_or_default();
        let covered = &out[start + HEADER_SIZE..];
        header.payload_length = (covered.len() + data.len()) as u32;
        header.payload_crc = match (&self.checksums, data.is_empty()) {
            (Some(_), _) | (None, true) => crc32c(covered),
            // Lists and partial pages have neither meta nor a table, so the payload checksum covers them.
            (None, false) => {
                assert!(covered.is_empty());
                crc32c(data)
            }
        };
        out[start..start + HEADER_SIZE].copy_from_slice(&header.encode());
    }
}

/// The sizes of the parts that follow a frame's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    pub meta: usize,
    pub pages: usize,
    pub data: usize,
}

/// A payload that does not match its header or its checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PayloadError {
    #[error("a payload of {found} bytes does not fit {opcode:?}")]
    Length { opcode: Opcode, found: usize },
    #[error("payload checksum {found:#010x}, computed {computed:#010x}")]
    Checksum { found: u32, computed: u32 },
    #[error("page {page} of the payload does not match its checksum")]
    Page { page: usize },
    #[error(transparent)]
    Meta(#[from] MetaError),
}

impl Shape {
    /// Derives the shape of the payload from `header`.
    ///
    /// # Errors
    /// The length does not fit the opcode.
    pub fn of(header: &Header) -> Result<Self, PayloadError> {
        let found = header.payload_length as usize;
        let error = PayloadError::Length { opcode: header.opcode, found };
        // Only the link between a node's processes has larger frames, and it does not use this decoder.
        if found > FRAME_MAX {
            return Err(error);
        }
        let meta = Meta::size_of(header.opcode);
        if found == 0 && (meta == 0 || header.status.is_some()) {
            return Ok(Self { meta: 0, pages: 0, data: 0 });
        }
        let rest = found.checked_sub(meta).ok_or(error)?;
        if !carries_pages(header.opcode, header.flags) {
            // A frame never has both meta and a list, because the payload checksum covers only one of them.
            return if meta == 0 || rest == 0 { Ok(Self { meta, pages: 0, data: rest }) } else { Err(error) };
        }
        let pages = rest / (PAGE_SIZE + 4);
        if rest % (PAGE_SIZE + 4) != 0 || pages > PAGES_PER_WRITE_MAX {
            return Err(error);
        }
        Ok(Self { meta, pages, data: pages * PAGE_SIZE })
    }

    /// Size of meta and checksum table together.
    pub const fn head(&self) -> usize {
        self.meta + self.pages * 4
    }
}

impl Frame {
    /// Builds a frame from received bytes and verifies every checksum.
    ///
    /// # Errors
    /// The connection must be closed, because the bytes that follow cannot be trusted.
    ///
    /// # Panics
    /// `head` or `data` does not have the size that `shape` says, which is a bug of the receiver.
    pub fn decode(
        header: Header,
        shape: Shape,
        head: &[u8],
        data: Option<Buffer>,
    ) -> Result<Self, PayloadError> {
        assert!(head.len() == shape.head() && data.as_ref().map_or(0, |data| data.len()) == shape.data);
        let bytes: &[u8] = data.as_deref().unwrap_or_default();
        let computed = crc32c(if head.is_empty() { bytes } else { head });
        if computed != header.payload_crc {
            return Err(PayloadError::Checksum { found: header.payload_crc, computed });
        }
        let (meta, table) = head.split_at(shape.meta);
        let meta = match header.opcode {
            _ if meta.is_empty() => Meta::None,
            Opcode::Append | Opcode::FetchReply | Opcode::PushStub => Meta::Append(AppendMeta::decode(meta)?),
            Opcode::PeerInfo => Meta::PeerInfo(PeerInfo::decode(meta)?),
            Opcode::Fetch => Meta::Fetch(FetchMeta::decode(meta)?),
            Opcode::Push => Meta::Push(PushMeta::decode(meta)?),
            Opcode::Demand => Meta::Demand(Demand::decode(meta)?),
            Opcode::PutFragment => Meta::Fragment(FragmentPart::decode(meta)?),
            Opcode::Place => Meta::Place(PlaceMeta::decode(meta)?),
            Opcode::PlacePartial => Meta::Partial(PartialMeta::decode(meta)?),
            _ => unreachable!("no other opcode has meta"),
        };
        let mut checksums = None;
        if shape.pages > 0 {
            let entry = |entry: &[u8; 4]| u32::from_le_bytes(*entry);
            let table: Checksums = table.as_chunks::<4>().0.iter().map(entry).collect();
            let lost = if let Meta::Push(push) = meta { push.lost } else { 0 };
            let is_lost = |page: usize| page < u16::BITS as usize && lost >> page & 1 == 1;
            let mut pages = crc::of_pages(bytes).zip(table.iter()).enumerate();
            let wrong = pages.find(|(page, (found, crc))| *found != **crc && !is_lost(*page));
            if let Some((page, _)) = wrong {
                return Err(PayloadError::Page { page });
            }
            checksums = Some(table);
        }
        Ok(FrameParts { header, meta, checksums, data }.into())
    }
}

#[cfg(test)]
mod tests;
