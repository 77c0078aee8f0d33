//! Reads for peers: a primary asks this replica for pages, or for their checksums.
//!
//! Used by `follower`, which starts them, and by `group`, which passes on the result.

use xsan_formats::checksum::crc32c;
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, NodeId, Version};
use xsan_formats::limits::FRAME_DATA_MAX;
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT, PageRange};
use xsan_formats::wire::header::{Header, Opcode};
use xsan_formats::wire::replication::UnitChecksums;
use zerocopy::IntoBytes;

use super::context::{Context, ReadJob, ReadPurpose};
use super::frames;
use super::group::refuse;
use super::replica::Replica;
use crate::disk::buffers::BufferMut;
use crate::store::{ReadError, ReadPages};

impl Replica {
    /// Versions of the units in `pages`, as the store has them.
    pub fn versions_of(&self, context: &Context<'_>, key: BlockKey, pages: PageRange) -> Vec<Version> {
        let view = context.stores.view(self.store);
        pages.units().map(|unit| view.unit_version(self.group, key, unit)).collect()
    }

    /// Reads pages for the primary, whose own copy of them is damaged.
    pub fn on_fetch_pages(&self, context: &mut Context<'_>, from: NodeId, header: &Header) {
        let pages = frames::pages_of(header).filter(|pages| pages.bytes() <= FRAME_DATA_MAX);
        let Some(pages) = pages else { return refuse(context, from, header, Code::FrameInvalid) };
        self.read_for(context, (from, header), pages, ReadPurpose::Serve { to: from, header: *header });
    }

    /// A scrub of the primary has this replica read and verify a range.
    pub fn on_check(&self, context: &mut Context<'_>, from: NodeId, header: &Header) {
        let whole = |pages: &PageRange| {
            let ends = [pages.first, pages.count].map(usize::from);
            ends.iter().all(|end| end.is_multiple_of(PAGES_PER_UNIT)) && pages.bytes() <= FRAME_DATA_MAX
        };
        let Some(pages) = frames::pages_of(header).filter(whole) else {
            return refuse(context, from, header, Code::FrameInvalid);
        };
        let versions = self.versions_of(context, header.key, pages);
        self.read_for(
            context,
            (from, header),
            pages,
            ReadPurpose::Check { to: from, header: *header, versions },
        );
    }

    fn read_for(
        &self,
        context: &mut Context<'_>,
        (from, header): (NodeId, &Header),
        pages: PageRange,
        purpose: ReadPurpose,
    ) {
        let job = ReadJob { group: self.group, tenure: 0, key: header.key, pages, purpose, attempt: 1 };
        if !context.read(self.store, job) {
            refuse(context, from, header, Code::Busy);
        }
    }
}

/// Answers FetchPages with the pages that the store read.
pub(super) fn answer_fetch_pages(
    context: &mut Context<'_>,
    to: NodeId,
    header: &Header,
    result: Result<ReadPages, ReadError>,
) {
    let read = match result {
        Ok(read) => read,
        Err(ReadError::Damaged { buffer, damaged, expected }) => with_zeroes(buffer, &damaged, &expected),
        Err(ReadError::Failed) => return refuse(context, to, header, Code::StoreFailed),
    };
    let Header { group, epoch, request_id, .. } = *header;
    let mut answer = frames::numbered(Opcode::FetchPagesReply, group, epoch, request_id);
    (answer.header.key, answer.header.offset, answer.header.length) =
        (header.key, header.offset, header.length);
    (answer.data, answer.checksums) = (Some(read.buffer.freeze()), Some(read.checksums));
    context.send(to, answer);
}

/// Answers Check with the checksums of the pages that the store read.
/// `before` and `now` are the units' versions around the read.
pub(super) fn answer_check(
    context: &mut Context<'_>,
    (to, header): (NodeId, &Header),
    pages: PageRange,
    (before, now): (&[Version], &[Version]),
    result: Result<ReadPages, ReadError>,
) {
    let (checksums, damaged): (_, Vec<u16>) = match result {
        Ok(read) => (read.checksums, Vec::new()),
        Err(ReadError::Damaged { damaged, expected, .. }) => {
            (expected, damaged.into_iter().map(|index| pages.first + index).collect())
        }
        Err(ReadError::Failed) => return refuse(context, to, header, Code::StoreFailed),
    };
    let Header { group, epoch, request_id, key, .. } = *header;
    if !damaged.is_empty() {
        tracing::warn!(%group, block = %key, pages = ?damaged, "a scrub met damaged pages here");
    }
    let units = checksums.as_chunks::<PAGES_PER_UNIT>().0.iter().enumerate().map(|(index, checksums)| {
        let unchanged = before[index] == now[index];
        let first = usize::from(pages.first) + index * PAGES_PER_UNIT;
        let bit = |page: &u16| usize::from(*page).checked_sub(first).filter(|page| *page < PAGES_PER_UNIT);
        let mask = damaged.iter().filter_map(bit).fold(0, |mask, page| mask | 1 << page);
        UnitChecksums::new(if unchanged { now[index] } else { Version::UNKNOWN }, mask, checksums)
    });
    let list: Vec<UnitChecksums> = units.collect();
    let Some(mut buffer) = context.shared.pool.alloc(size_of_val(list.as_slice())) else {
        return refuse(context, to, header, Code::Busy);
    };
    buffer.copy_from_slice(list.as_slice().as_bytes());
    let mut answer = frames::numbered(Opcode::CheckReply, group, epoch, request_id);
    answer.header.key = key;
    answer.data = Some(buffer.freeze());
    context.send(to, answer);
}

/// Replaces the damaged pages of a read with zeroes, because the requester may need only the intact pages.
/// The checksums are changed, so that the requester does not treat the zeroes as data.
pub(super) fn with_zeroes(mut buffer: BufferMut, damaged: &[u16], expected: &[u32]) -> ReadPages {
    let mut checksums = expected.to_vec();
    for index in damaged.iter().map(|index| usize::from(*index)) {
        let page = &mut buffer[index * PAGE_SIZE..(index + 1) * PAGE_SIZE];
        page.fill(0);
        checksums[index] = crc32c(page);
    }
    ReadPages { buffer, checksums: checksums.into() }
}
