//! Converts client I/O to frames and back: requests to a group, and their replies.
//!
//! Pure functions. Values received from the network are checked here before they are used as ranges.

use xsan_formats::error::Code;
use xsan_formats::ids::{BlockIndex, Epoch, GroupId, Layer, NodeId, VolumeHandle};
use xsan_formats::limits::{FRAME_DATA_MAX, PAGES_PER_WRITE_MAX};
use xsan_formats::map::{Durability, Room};
use xsan_formats::units::{BLOCK_SIZE, PAGE_SIZE, PageRange, SECTOR_SIZE};
use xsan_formats::wire::header::{Header, Opcode, flags};
use xsan_formats::wire::replication::{PartialMeta, PlaceMeta};

use super::pending::Answer;
use crate::disk::buffers::{Buffer, BufferPool};
use crate::net::frame::{Frame, Meta};
use crate::replication::{GroupOperation, Reply, Request, RequestId, Served, Urgency};
use crate::store::PageData;

const PAGE: u32 = PAGE_SIZE as u32;
/// Stands for no layer, or no handle. Their counter never assigns this number.
const NO_LAYER: u32 = u32::MAX;

/// The frame that sends `request` to its group's primary.
pub fn request_frame(request: &Request) -> Frame {
    let mut header = Header::new(Opcode::Read);
    header.request_id = request.id.number;
    header.group = request.group;
    header.epoch = request.epoch;
    if request.durability == Durability::EveryWrite {
        header.flags |= flags::EVERY_WRITE;
    }
    header.flags |= match request.urgency {
        Urgency::Background => flags::BACKGROUND,
        Urgency::Normal => 0,
        Urgency::Urgent => flags::URGENT,
    };
    let mut set = |opcode, key, offset, length, fua| {
        header.opcode = opcode;
        header.key = key;
        header.offset = offset;
        header.length = length;
        if fua {
            header.flags |= flags::FUA;
        }
    };
    let mut pages_of = |opcode, key, pages: PageRange, fua| {
        set(opcode, key, pages.byte_offset(), pages.bytes() as u32, fua);
    };
    let (mut meta, mut checksums, mut data) = (Meta::None, None, None);
    match &request.operation {
        GroupOperation::Read { key, pages } => pages_of(Opcode::Read, *key, *pages, false),
        GroupOperation::BlockStatus { key, pages } => pages_of(Opcode::BlockStatus, *key, *pages, false),
        GroupOperation::Holders { key, pages } => {
            pages_of(Opcode::BlockStatus, *key, *pages, false);
            header.flags |= flags::HOLDERS;
        }
        GroupOperation::Blocks { key, since } => {
            set(Opcode::BlockStatus, *key, since.map_or(NO_LAYER, |handle| handle.0), 0, false);
            header.flags |= flags::BLOCKS;
        }
        GroupOperation::Zero { key, pages, fua } => pages_of(Opcode::WriteZeroes, *key, *pages, *fua),
        GroupOperation::Write { key, pages, data: content, fua } => {
            pages_of(Opcode::Write, *key, *pages, *fua);
            checksums = Some(content.checksums.clone());
            data = Some(content.bytes.clone());
        }
        GroupOperation::WriteSectors { key, offset, bytes, fua } => {
            set(Opcode::Write, *key, *offset, bytes.len() as u32, *fua);
            header.flags |= flags::SUB_PAGE;
            data = Some(bytes.clone());
        }
        GroupOperation::Place { key, pages, data: content, source_epoch, absent } => {
            pages_of(if *absent == 0 { Opcode::Place } else { Opcode::PlacePartial }, *key, *pages, false);
            checksums = content.as_ref().map(|content| content.checksums.clone());
            data = content.as_ref().map(|content| content.bytes.clone());
            meta = match u32::from(*absent) {
                0 => Meta::Place(PlaceMeta { source_epoch: *source_epoch }),
                absent => {
                    Meta::Partial(PartialMeta { source_epoch: source_epoch.0.into(), absent: absent.into() })
                }
            };
        }
        GroupOperation::Flush => unreachable!("a flush goes to a shard, not to one group: flush_frame"),
    }
    Frame::new(header).with_meta(meta).with_data(checksums, data)
}

/// The frame that asks a shard to flush all groups of a pool of which it is primary.
pub fn flush_frame(number: u64, pool_group: GroupId) -> Frame {
    let mut header = Header::new(Opcode::Flush);
    header.request_id = number;
    header.group = pool_group;
    Frame::new(header)
}

fn pages(header: &Header, count_max: usize) -> Result<PageRange, Code> {
    let (offset, length) = (header.offset, header.length);
    let in_block = u64::from(offset) + u64::from(length) <= BLOCK_SIZE as u64;
    if length == 0 || !in_block || !offset.is_multiple_of(PAGE) || !length.is_multiple_of(PAGE) {
        return Err(Code::InvalidArgument);
    }
    if length as usize > count_max * PAGE_SIZE {
        return Err(Code::InvalidArgument);
    }
    Ok(PageRange::around(offset, length))
}

/// Decodes a client's request from a frame.
///
/// # Errors
/// - 2 `InvalidArgument`: the range or the payload does not fit the opcode.
/// - 7 `Unsupported`: the opcode is not one of client I/O.
pub fn frame_request(id: RequestId, mut frame: Frame) -> Result<Request, Code> {
    let header = frame.header;
    let key = header.key;
    let fua = header.flags & flags::FUA != 0;
    let length = header.length as usize;
    let carries = frame.data.as_ref().map_or(0, |data| data.len());
    let operation = match header.opcode {
        Opcode::Read => GroupOperation::Read { key, pages: pages(&header, PAGES_PER_WRITE_MAX)? },
        Opcode::BlockStatus if header.flags & flags::BLOCKS != 0 && length != 0 => {
            return Err(Code::InvalidArgument);
        }
        Opcode::BlockStatus if header.flags & flags::BLOCKS != 0 => GroupOperation::Blocks {
            key,
            since: (header.offset != NO_LAYER).then_some(VolumeHandle(header.offset)),
        },
        Opcode::BlockStatus if header.flags & flags::HOLDERS != 0 => {
            GroupOperation::Holders { key, pages: pages(&header, usize::MAX / PAGE_SIZE)? }
        }
        Opcode::BlockStatus => {
            GroupOperation::BlockStatus { key, pages: pages(&header, usize::MAX / PAGE_SIZE)? }
        }
        Opcode::WriteZeroes | Opcode::Trim => {
            GroupOperation::Zero { key, pages: pages(&header, usize::MAX / PAGE_SIZE)?, fua }
        }
        Opcode::Write if carries != length || length == 0 => return Err(Code::InvalidArgument),
        Opcode::Write if header.flags & flags::SUB_PAGE != 0 => {
            let sectors =
                header.offset.is_multiple_of(SECTOR_SIZE) && header.length.is_multiple_of(SECTOR_SIZE);
            let in_page = u64::from(header.offset % PAGE) + u64::from(header.length) <= u64::from(PAGE);
            if !sectors || !in_page || header.offset as usize >= BLOCK_SIZE {
                return Err(Code::InvalidArgument);
            }
            let bytes = frame.data.take().ok_or(Code::InvalidArgument)?;
            GroupOperation::WriteSectors { key, offset: header.offset, bytes, fua }
        }
        Opcode::Write => {
            let pages = pages(&header, PAGES_PER_WRITE_MAX)?;
            let (Some(bytes), Some(checksums)) = (frame.data.take(), frame.checksums.take()) else {
                return Err(Code::InvalidArgument);
            };
            if checksums.len() != usize::from(pages.count) {
                return Err(Code::InvalidArgument);
            }
            GroupOperation::Write { key, pages, data: PageData { bytes, checksums }, fua }
        }
        Opcode::Place | Opcode::PlacePartial => {
            let (source_epoch, absent) = match frame.meta {
                Meta::Place(meta) => (meta.source_epoch, 0),
                Meta::Partial(meta) => (Epoch(meta.source_epoch.get()), meta.absent.get()),
                _ => return Err(Code::InvalidArgument),
            };
            let absent = u16::try_from(absent).map_err(|_| Code::InvalidArgument)?;
            let content = frame.data.take().zip(frame.checksums.take());
            let count_max = if content.is_some() { PAGES_PER_WRITE_MAX } else { usize::MAX / PAGE_SIZE };
            let pages = pages(&header, count_max)?;
            let data = content.map(|(bytes, checksums)| PageData { bytes, checksums });
            if data.as_ref().is_some_and(|data| data.checksums.len() != usize::from(pages.count)) {
                return Err(Code::InvalidArgument);
            }
            GroupOperation::Place { key, pages, data, source_epoch, absent }
        }
        _ => return Err(Code::Unsupported),
    };
    let every_write = header.flags & flags::EVERY_WRITE != 0;
    Ok(Request {
        id,
        group: header.group,
        epoch: header.epoch,
        durability: if every_write { Durability::EveryWrite } else { Durability::OnFlush },
        operation,
        urgency: match header.flags & (flags::BACKGROUND | flags::URGENT) {
            0 => Urgency::Normal,
            flags::BACKGROUND => Urgency::Background,
            _ => Urgency::Urgent,
        },
        buffer: None,
    })
}

/// The opcode of the reply to a client's request.
pub const fn answer_opcode(request: Opcode) -> Opcode {
    match request {
        Opcode::Read => Opcode::ReadReply,
        Opcode::Flush => Opcode::FlushReply,
        Opcode::BlockStatus => Opcode::BlockStatusReply,
        _ => Opcode::WriteReply,
    }
}

/// The frame that reports the failure of request `number`.
pub fn failure_frame(opcode: Opcode, number: u64, code: Code) -> Frame {
    let mut header = Header::new(opcode);
    header.request_id = number;
    header.status = Some(code);
    Frame::new(header)
}

/// The frame of a group's reply to request `number`.
///
/// Two fields without another use in replies carry the statistics: `offset` and `epoch`.
/// Below feature level `POLICIES` they are 0.
///
/// # Errors
/// 6 `Busy`: no free buffer for the block status.
pub fn reply_frame(
    pool: &'static BufferPool,
    number: u64,
    reply: Reply,
    served: Served,
) -> Result<Frame, Code> {
    let opcode = match &reply {
        Reply::Done => Opcode::WriteReply,
        Reply::Data(_) => Opcode::ReadReply,
        Reply::Status(_) | Reply::Holders(_) | Reply::Blocks(_) => Opcode::BlockStatusReply,
    };
    let mut header = Header::new(opcode);
    header.request_id = number;
    (header.offset, header.epoch) = (served.us, Epoch(served.last.0));
    let room = if served.is_crowded { Room::Crowded } else { Room::Free };
    header.flags = room.to_flags() | if served.is_stable { flags::STABLE } else { 0 };
    let mut frame = Frame::new(header);
    match reply {
        Reply::Done | Reply::Data(None) => {}
        Reply::Data(Some(content)) => {
            frame.header.length = content.bytes.len() as u32;
            frame.checksums = Some(content.checksums);
            frame.data = Some(content.bytes);
        }
        Reply::Status(pages) => {
            frame.header.length = pages.len() as u32;
            let mut bits = pool.alloc(pages.len().div_ceil(8)).ok_or(Code::Busy)?;
            bits.fill(0);
            for (page, held) in pages.iter().enumerate() {
                bits[page / 8] |= u8::from(*held) << (page % 8);
            }
            frame.data = Some(bits.freeze());
        }
        Reply::Blocks(blocks) => {
            frame.header.length = blocks.len() as u32;
            frame.header.flags |= flags::BLOCKS;
            if !blocks.is_empty() {
                let mut list = pool.alloc(blocks.len() * 4).ok_or(Code::Busy)?;
                for (entry, index) in list.as_chunks_mut::<4>().0.iter_mut().zip(blocks) {
                    entry.copy_from_slice(&index.0.to_le_bytes());
                }
                frame.data = Some(list.freeze());
            }
        }
        Reply::Holders(units) => {
            frame.header.length = units.len() as u32;
            frame.header.flags |= flags::HOLDERS;
            let mut list = pool.alloc(units.len() * 4).ok_or(Code::Busy)?;
            for (entry, holder) in list.as_chunks_mut::<4>().0.iter_mut().zip(units) {
                entry.copy_from_slice(&holder.map_or(NO_LAYER, |layer| layer.0).to_le_bytes());
            }
            frame.data = Some(list.freeze());
        }
    }
    Ok(frame)
}

/// The frame that reports which groups a flush covered.
///
/// # Errors
/// 6 `Busy`: no free buffer for the list.
pub fn flushed_frame(pool: &'static BufferPool, number: u64, groups: &[GroupId]) -> Result<Frame, Code> {
    let mut header = Header::new(Opcode::FlushReply);
    header.request_id = number;
    let mut frame = Frame::new(header);
    if !groups.is_empty() {
        assert!(groups.len() * 4 <= FRAME_DATA_MAX);
        let mut list = pool.alloc(groups.len() * 4).ok_or(Code::Busy)?;
        for (entry, group) in list.as_chunks_mut::<4>().0.iter_mut().zip(groups) {
            entry.copy_from_slice(&group.0.to_le_bytes());
        }
        frame.data = Some(list.freeze());
    }
    Ok(frame)
}

/// Decodes the answer in a primary's frame.
///
/// # Errors
/// The frame's status, or 308 `FrameInvalid` if the parts of the frame do not match.
pub fn frame_answer(mut frame: Frame) -> Result<Answer, Code> {
    if let Some(code) = frame.header.status {
        return Err(code);
    }
    let bytes = |data: Option<Buffer>| data.ok_or(Code::FrameInvalid);
    let is_stable = frame.header.flags & flags::STABLE != 0;
    let is_crowded = Room::from_flags(frame.header.flags) != Room::Free;
    let served =
        Served { us: frame.header.offset, last: NodeId(frame.header.epoch.0), is_stable, is_crowded };
    match frame.header.opcode {
        Opcode::WriteReply => Ok(Answer::Reply(Reply::Done, served)),
        Opcode::ReadReply if frame.data.is_none() => Ok(Answer::Reply(Reply::Data(None), served)),
        Opcode::ReadReply => {
            let checksums = frame.checksums.take().ok_or(Code::FrameInvalid)?;
            let data = PageData { bytes: bytes(frame.data.take())?, checksums };
            Ok(Answer::Reply(Reply::Data(Some(data)), served))
        }
        Opcode::BlockStatusReply if frame.header.flags & flags::BLOCKS != 0 => {
            let list = frame.data.as_deref().unwrap_or_default();
            if list.len() != frame.header.length as usize * 4 {
                return Err(Code::FrameInvalid);
            }
            let index = |entry: &[u8; 4]| BlockIndex(u32::from_le_bytes(*entry));
            Ok(Answer::Reply(Reply::Blocks(list.as_chunks::<4>().0.iter().map(index).collect()), served))
        }
        Opcode::BlockStatusReply if frame.header.flags & flags::HOLDERS != 0 => {
            let list = bytes(frame.data.take())?;
            if list.len() != frame.header.length as usize * 4 {
                return Err(Code::FrameInvalid);
            }
            let layer = |entry: &[u8; 4]| {
                let number = u32::from_le_bytes(*entry);
                (number != NO_LAYER).then_some(Layer(number))
            };
            Ok(Answer::Reply(Reply::Holders(list.as_chunks::<4>().0.iter().map(layer).collect()), served))
        }
        Opcode::BlockStatusReply => {
            let (bits, count) = (bytes(frame.data.take())?, frame.header.length as usize);
            if count.div_ceil(8) != bits.len() {
                return Err(Code::FrameInvalid);
            }
            let pages = (0..count).map(|page| bits[page / 8] >> (page % 8) & 1 == 1).collect();
            Ok(Answer::Reply(Reply::Status(pages), served))
        }
        Opcode::FlushReply => {
            let list = frame.data.as_deref().unwrap_or_default();
            let groups = list.as_chunks::<4>().0.iter().map(|entry| GroupId(u32::from_le_bytes(*entry)));
            Ok(Answer::Flushed(groups.collect()))
        }
        _ => Err(Code::FrameInvalid),
    }
}

#[cfg(test)]
mod tests;
