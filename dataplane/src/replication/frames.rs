//! Frames of replication: builds them, and decodes those of peers.
//!
//! Used by the other files of `replication`. A malformed frame of a peer is refused and causes no panic.

use xsan_formats::cold::Stub;
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockIndex, BlockKey, Epoch, GroupId, Layer, Lineage, MapVersion, Seq, Version};
use xsan_formats::limits::PAGES_PER_WRITE_MAX;
use xsan_formats::units::{BLOCK_SIZE, PAGE_SIZE, PageRange};
use xsan_formats::wire::header::{Header, Opcode, flags};
use xsan_formats::wire::replication::{AppendMeta, EntryKind, PushMeta};

use crate::net::frame::{Frame, Meta};
use crate::store::{Entry, PageData};

/// The largest key. A comparison of all blocks ends here.
pub(super) const KEY_MAX: BlockKey =
    BlockKey { lineage: Lineage(u64::MAX), layer: Layer(u32::MAX), index: BlockIndex(u32::MAX) };

/// Whether a frame carries content for a member or learner.
/// Such a frame may be dropped before it is sent, because no request waits for its answer.
pub const fn is_content(opcode: Opcode) -> bool {
    matches!(opcode, Opcode::Append | Opcode::Push | Opcode::PushStub)
}

pub(super) fn frame(opcode: Opcode, group: GroupId, epoch: Epoch) -> Frame {
    let mut header = Header::new(opcode);
    header.group = group;
    header.epoch = epoch;
    Frame::new(header)
}

/// A frame with only a number, in `request_id`.
pub(super) fn numbered(opcode: Opcode, group: GroupId, epoch: Epoch, request_id: u64) -> Frame {
    let mut frame = frame(opcode, group, epoch);
    frame.header.request_id = request_id;
    frame
}

/// A frame about pages of a block.
pub(super) fn about(opcode: Opcode, group: GroupId, epoch: Epoch, key: BlockKey, pages: PageRange) -> Frame {
    let mut frame = frame(opcode, group, epoch);
    frame.header.key = key;
    (frame.header.offset, frame.header.length) = (pages.byte_offset(), pages.bytes() as u32);
    frame
}

/// An Append or FetchReply with `entry`.
/// `sync`: the receiver puts the entry on stable media before it answers.
pub(super) fn of_entry(opcode: Opcode, entry: &Entry, epoch: Epoch, acked: Seq, sync: bool) -> Frame {
    let mut frame = frame(opcode, entry.group, epoch);
    frame.header.key = entry.key;
    frame.header.offset = entry.pages.byte_offset();
    frame.header.length = entry.pages.bytes() as u32;
    frame.header.flags = if sync { flags::FUA } else { 0 };
    frame.meta = Meta::Append(AppendMeta {
        kind: if entry.data.is_some() { EntryKind::Write } else { EntryKind::Zero },
        version: entry.version,
        acked,
        previous_first: entry.previous_first,
        previous_last: entry.previous_last,
    });
    if let Some(data) = &entry.data {
        frame.checksums = Some(data.checksums.clone());
        frame.data = Some(data.bytes.clone());
    }
    frame
}

/// Lets an Append grant local reads under a map, which goes into `request_id`. `None` ends an earlier grant.
pub(super) fn grant_in_append(mut append: Frame, map: Option<MapVersion>) -> Frame {
    append.header.request_id = map.map_or(0, |map| map.0);
    append
}

pub(super) fn grant_of_append(header: &Header) -> Option<MapVersion> {
    (header.request_id != 0).then_some(MapVersion(header.request_id))
}

/// Lets a Commit grant local reads to a member that has all entries up to `last`.
///
/// `key.lineage` holds the map, and `length` the number of entries behind the acknowledged one.
pub(super) fn grant_in_commit(mut commit: Frame, map: MapVersion, last: Seq) -> Frame {
    let unacked = u32::try_from(last.0 - commit.header.request_id).expect("entries in flight are limited");
    (commit.header.key.lineage, commit.header.length) = (Lineage(map.0), unacked);
    commit
}

pub(super) fn grant_of_commit(header: &Header) -> Option<(MapVersion, Seq)> {
    let last = Seq(header.request_id.checked_add(header.length.into())?);
    (header.key.lineage.0 != 0).then_some((MapVersion(header.key.lineage.0), last))
}

/// The answer that refuses `request`. `None`: frames of this opcode have no answer.
pub(super) fn refusal(request: &Header, code: Code) -> Option<Frame> {
    let opcode = match request.opcode {
        Opcode::Append => Opcode::AppendOk,
        Opcode::Peer => Opcode::PeerInfo,
        Opcode::Fetch => Opcode::FetchReply,
        Opcode::MemberFlush => Opcode::MemberFlushReply,
        Opcode::LearnStart => Opcode::LearnStartReply,
        Opcode::Compare => Opcode::CompareReply,
        Opcode::Push | Opcode::PushStub => Opcode::PushReply,
        Opcode::FetchPages => Opcode::FetchPagesReply,
        Opcode::Check => Opcode::CheckReply,
        _ => return None,
    };
    let mut frame = numbered(opcode, request.group, request.epoch, request.request_id);
    frame.header.key = request.key;
    frame.header.offset = request.offset;
    frame.header.status = Some(code);
    Some(frame)
}

/// The pages that a header names. `None`: the range is empty, has partial pages or exceeds the block.
pub(super) fn pages_of(header: &Header) -> Option<PageRange> {
    let page = PAGE_SIZE as u32;
    let (offset, length) = (header.offset, header.length);
    let end = u64::from(offset) + u64::from(length);
    let whole = offset.is_multiple_of(page) && length.is_multiple_of(page) && length > 0;
    (whole && end <= BLOCK_SIZE as u64)
        .then(|| PageRange::new((offset / page) as u16, (length / page) as u16))
}

/// Takes the data out of a frame. `None`: the data or the checksums do not fit `pages`.
pub(super) fn page_data(frame: &mut Frame, pages: PageRange) -> Option<PageData> {
    let bytes = frame.data.take()?;
    let checksums = frame.checksums.take()?;
    (bytes.len() == pages.bytes() && checksums.len() == usize::from(pages.count))
        .then_some(PageData { bytes, checksums })
}

/// The entry of an Append or FetchReply.
///
/// # Errors
/// 308 `FrameInvalid`.
pub(super) fn entry_of(mut frame: Frame) -> Result<Entry, Code> {
    let Meta::Append(meta) = frame.meta else { return Err(Code::FrameInvalid) };
    let pages = pages_of(&frame.header).ok_or(Code::FrameInvalid)?;
    let data = match meta.kind {
        EntryKind::Zero if frame.data.is_none() => None,
        EntryKind::Write if usize::from(pages.count) <= PAGES_PER_WRITE_MAX => {
            Some(page_data(&mut frame, pages).ok_or(Code::FrameInvalid)?)
        }
        _ => return Err(Code::FrameInvalid),
    };
    Ok(Entry {
        group: frame.header.group,
        version: meta.version,
        acked: meta.acked,
        key: frame.header.key,
        pages,
        data,
        previous_first: meta.previous_first,
        previous_last: meta.previous_last,
    })
}

/// A LearnStart or its reply.
///
/// - `request_id` and `length` hold `after`: the learner takes the entries that follow this version.
/// - `offset` holds `attempt`: a LearnStart that is sent twice starts the learner once.
pub(super) fn learn_start(
    opcode: Opcode,
    group: GroupId,
    epoch: Epoch,
    after: Version,
    attempt: u32,
) -> Frame {
    let mut frame = numbered(opcode, group, epoch, after.seq.0);
    frame.header.length = after.epoch.0;
    frame.header.offset = attempt;
    frame
}

/// The version and attempt of a LearnStart or its reply.
pub(super) fn learn_start_of(header: &Header) -> (Version, u32) {
    (Version::new(Epoch(header.length), Seq(header.request_id)), header.offset)
}

/// A Push of one whole unit to a learner. Without data the unit is zeroes.
pub(super) fn push(
    group: GroupId,
    epoch: Epoch,
    key: BlockKey,
    unit: u8,
    meta: PushMeta,
    data: Option<PageData>,
) -> Frame {
    let pages = PageRange::of_unit(unit);
    let mut frame = frame(Opcode::Push, group, epoch);
    frame.header.key = key;
    frame.header.offset = pages.byte_offset();
    frame.header.length = pages.bytes() as u32;
    frame.meta = Meta::Push(meta);
    if let Some(data) = data {
        frame.checksums = Some(data.checksums);
        frame.data = Some(data.bytes);
    }
    frame
}

/// A PushStub, which includes every entry up to `as_of`.
pub(super) fn push_stub(
    group: GroupId,
    epoch: Epoch,
    (key, unit): (BlockKey, u8),
    stub: Stub,
    as_of: Seq,
) -> Frame {
    let (previous_first, previous_last) = stub.to_previous();
    let meta = AppendMeta {
        kind: EntryKind::Zero,
        version: stub.version,
        acked: as_of,
        previous_first,
        previous_last,
    };
    about(Opcode::PushStub, group, epoch, key, PageRange::of_unit(unit)).with_meta(Meta::Append(meta))
}

/// The meta part of a Push or PushStub, and the checksum of the stub. `None`: the frame is malformed.
pub(super) fn push_of(frame: &Frame) -> Option<(PushMeta, u32)> {
    match frame.meta {
        Meta::Push(meta) if !meta.version.is_cold() => Some((meta, 0)),
        Meta::Append(meta) if frame.data.is_none() => {
            let stub =
                Stub::from_previous(pages_of(&frame.header)?, meta.previous_first, meta.previous_last)?;
            Some((PushMeta { version: stub.version, as_of: meta.acked, lost: 0 }, stub.checksum))
        }
        _ => None,
    }
}

/// The next key in the order of keys. `None` after the largest one.
pub(super) fn successor(key: BlockKey) -> Option<BlockKey> {
    let BlockKey { lineage, layer, index } = key;
    if let Some(index) = index.0.checked_add(1) {
        return Some(BlockKey { index: BlockIndex(index), ..key });
    }
    if let Some(layer) = layer.0.checked_add(1) {
        return Some(BlockKey { lineage, layer: Layer(layer), index: BlockIndex(0) });
    }
    lineage.0.checked_add(1).map(|lineage| BlockKey { lineage: Lineage(lineage), ..BlockKey::default() })
}

/// The previous key in the order of keys. `None` before the smallest one.
pub(super) fn predecessor(key: BlockKey) -> Option<BlockKey> {
    let BlockKey { lineage, layer, index } = key;
    if let Some(index) = index.0.checked_sub(1) {
        return Some(BlockKey { index: BlockIndex(index), ..key });
    }
    if let Some(layer) = layer.0.checked_sub(1) {
        return Some(BlockKey { lineage, layer: Layer(layer), index: BlockIndex(u32::MAX) });
    }
    lineage.0.checked_sub(1).map(|lineage| BlockKey { lineage: Lineage(lineage), ..KEY_MAX })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successor_and_predecessor_are_inverse() {
        let first = BlockKey::default();
        assert_eq!(predecessor(first), None);
        assert_eq!(successor(KEY_MAX), None);
        let edge = BlockKey { lineage: Lineage(3), layer: Layer(u32::MAX), index: BlockIndex(u32::MAX) };
        for key in [first, edge, BlockKey { layer: Layer(2), index: BlockIndex(u32::MAX), ..first }] {
            let next = successor(key).unwrap();
            assert!(next > key);
            assert_eq!(predecessor(next), Some(key));
        }
    }

    #[test]
    fn only_whole_pages_inside_a_block_are_accepted() {
        let range = |offset, length| {
            let mut header = Header::new(Opcode::Append);
            (header.offset, header.length) = (offset, length);
            pages_of(&header)
        };
        assert_eq!(range(8192, 4096), Some(PageRange::new(2, 1)));
        for (offset, length) in
            [(0, 0), (1, 4096), (0, 512), (BLOCK_SIZE as u32, 4096), (4096, u32::MAX - 4095)]
        {
            assert_eq!(range(offset, length), None);
        }
    }
}
