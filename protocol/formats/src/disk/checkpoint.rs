//! Checkpoint: the start of the journal's replay, and the entries that each group had applied there.
//!
//! There are two slots, which are written in turn. The newer valid slot counts.
//! A torn write leaves the other slot intact.

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::{DiskFormatError, FORMAT_VERSION, check, check_counters, check_seal, check_version, seal};
use crate::ids::{GroupId, StoreId, Version};
use crate::units::PAGE_SIZE;
use crate::wire::replication::RawVersion;

pub const MAGIC: [u8; 8] = *b"XSANCKPT";
/// Bytes of a slot.
pub const SLOT_SIZE: usize = 256 * 1024;
/// Maximum number of groups in a store.
pub const GROUPS_MAX: usize = (SLOT_SIZE - HEADER_SIZE) / GROUP_SIZE;

const HEADER_SIZE: usize = 128;
/// Version of a checkpoint that names a change log. Releases without the log refuse it.
const VERSION_WITH_LOG: u16 = 2;
const GROUP_SIZE: usize = 32;

/// The state of one group at the checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupRow {
    pub group: GroupId,
    /// The newest entry that was acknowledged and applied.
    pub applied: Version,
    /// Journal position of the newest reset that `applied` includes.
    /// Replay skips this reset and the entries that it dropped.
    pub reset_position: u64,
    /// The store lost a part of this group. The replica must return as a learner.
    pub damaged: bool,
}

/// The change log at the checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeLogMark {
    /// Number of slots at the end of the block records that the log occupies.
    pub slots: u32,
    /// Chunks below this position are no longer needed.
    pub tail: u64,
    /// Every chunk below this position was on stable media.
    pub head: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    pub store: StoreId,
    /// Grows with every checkpoint. Odd numbers use slot 1.
    pub number: u64,
    /// Batches below this position are no longer needed.
    pub tail: u64,
    /// Everything below this position was on stable media.
    pub flushed: u64,
    /// Number of the current session. Each opening of the store starts a new session.
    pub session: u64,
    /// Position of the first batch that the current session may write.
    /// A batch of an older session at or above this position is an obsolete remainder.
    pub session_start: u64,
    /// All slots of block records below this number were zeroed before their first use.
    pub slots_mark: u32,
    /// Sum of the generations of the newest records of all slots, modulo 2^64. It reveals a missing record.
    pub generations: u64,
    /// The change log; `None` if the store has none.
    pub change_log: Option<ChangeLogMark>,
    /// The store lost data, and some groups have not been brought up to date since.
    pub damaged: bool,
    pub groups: Vec<GroupRow>,
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawHeader {
    magic: [u8; 8],     // 0
    checksum: U32,      // 8
    version: U16,       // 12
    damaged: u8,        // 14
    reserved: u8,       // 15
    store: U64,         // 16
    number: U64,        // 24
    tail: U64,          // 32
    flushed: U64,       // 40
    session: U64,       // 48
    session_start: U64, // 56
    slots_mark: U32,    // 64
    group_count: U32,   // 68
    generations: U64,   // 72
    log_tail: U64,      // 80, version 2
    log_head: U64,      // 88, version 2
    log_slots: U32,     // 96, version 2
    padding: [u8; 28],  // 100
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawGroup {
    group: U32,          // 0
    applied: RawVersion, // 4
    damaged: u8,         // 16
    reserved: [u8; 7],   // 17
    reset_position: U64, // 24
}

const _: () = assert!(size_of::<RawHeader>() == HEADER_SIZE);
const _: () = assert!(size_of::<RawGroup>() == GROUP_SIZE);
const _: () = assert!(SLOT_SIZE.is_multiple_of(PAGE_SIZE));

impl RawHeader {
    fn change_log(&self) -> Result<Option<ChangeLogMark>, DiskFormatError> {
        let Self { log_tail, log_head, log_slots, .. } = *self;
        if self.version.get() != VERSION_WITH_LOG {
            check_version(self.version.get())?;
            check(log_tail.get() == 0 && log_head.get() == 0 && log_slots.get() == 0, "reserved")?;
            return Ok(None);
        }
        check_counters(&[log_tail, log_head], "change log counters")?;
        check(log_slots.get() > 0, "change log slots")?;
        check(log_tail.get() <= log_head.get(), "change log tail")?;
        Ok(Some(ChangeLogMark { slots: log_slots.get(), tail: log_tail.get(), head: log_head.get() }))
    }
}

impl Checkpoint {
    /// Returns the bytes of the encoded checkpoint, in whole pages.
    pub const fn size(group_count: usize) -> usize {
        (HEADER_SIZE + group_count * GROUP_SIZE).next_multiple_of(PAGE_SIZE)
    }

    /// Writes the checkpoint to `out`, which has [`Checkpoint::size`] bytes.
    ///
    /// # Panics
    /// There are more than [`GROUPS_MAX`] groups, or `out` has the wrong length. Both are bugs of the caller.
    pub fn encode(&self, out: &mut [u8]) {
        assert!(self.groups.len() <= GROUPS_MAX);
        assert!(out.len() == Self::size(self.groups.len()));
        let header = RawHeader {
            magic: MAGIC,
            checksum: 0.into(),
            version: if self.change_log.is_some() { VERSION_WITH_LOG } else { FORMAT_VERSION }.into(),
            damaged: self.damaged.into(),
            reserved: 0,
            store: self.store.0.into(),
            number: self.number.into(),
            tail: self.tail.into(),
            flushed: self.flushed.into(),
            session: self.session.into(),
            session_start: self.session_start.into(),
            slots_mark: self.slots_mark.into(),
            group_count: (self.groups.len() as u32).into(),
            generations: self.generations.into(),
            log_tail: self.change_log.map_or(0, |log| log.tail).into(),
            log_head: self.change_log.map_or(0, |log| log.head).into(),
            log_slots: self.change_log.map_or(0, |log| log.slots).into(),
            padding: [0; 28],
        };
        out.fill(0);
        out[..HEADER_SIZE].copy_from_slice(header.as_bytes());
        for (row, to) in self.groups.iter().zip(out[HEADER_SIZE..].as_chunks_mut::<GROUP_SIZE>().0) {
            let raw = RawGroup {
                group: row.group.0.into(),
                applied: row.applied.into(),
                damaged: row.damaged.into(),
                reserved: [0; 7],
                reset_position: row.reset_position.into(),
            };
            to.copy_from_slice(raw.as_bytes());
        }
        seal(MAGIC, out);
    }

    /// Reads a checkpoint from a whole slot, or from exactly its own bytes.
    ///
    /// # Errors
    /// 200 `StoreNotFormatted` (never written), 206 `StoreCorrupt`, 208 `FormatUnsupported`.
    pub fn decode(slot: &[u8]) -> Result<Self, DiskFormatError> {
        let length = DiskFormatError::Length { found: slot.len(), expected: PAGE_SIZE };
        let (raw, _) = RawHeader::ref_from_prefix(slot).map_err(|_| length)?;
        if raw.magic != MAGIC {
            return Err(DiskFormatError::Magic);
        }
        let group_count = raw.group_count.get() as usize;
        check(group_count <= GROUPS_MAX, "group_count")?;
        let size = Self::size(group_count);
        let record = slot.get(..size).ok_or(DiskFormatError::Length { found: slot.len(), expected: size })?;
        check_seal(MAGIC, record)?;
        let change_log = raw.change_log()?;
        check(raw.damaged <= 1, "damaged")?;
        check(raw.reserved == 0 && raw.padding == [0; 28], "reserved")?;
        let RawHeader { number, tail, flushed, session, session_start, .. } = *raw;
        check_counters(&[number, tail, flushed, session, session_start], "counters")?;
        let page = PAGE_SIZE as u64;
        check(raw.tail.get().is_multiple_of(page), "tail")?;
        check(raw.flushed.get() >= raw.tail.get(), "flushed")?;
        check(raw.session_start.get().is_multiple_of(page), "session_start")?;
        let (rows, padding) = record[HEADER_SIZE..].split_at(group_count * GROUP_SIZE);
        check(padding.iter().all(|byte| *byte == 0), "padding")?;
        let rows = <[RawGroup]>::ref_from_bytes(rows);
        let mut groups = Vec::with_capacity(group_count);
        for row in rows.expect("cut to whole rows") {
            check(row.damaged <= 1 && row.reserved == [0; 7], "group reserved")?;
            check_counters(&[row.reset_position], "reset_position")?;
            let group = GroupId(row.group.get());
            groups.push(GroupRow {
                group,
                applied: row.applied.into(),
                reset_position: row.reset_position.get(),
                damaged: row.damaged == 1,
            });
        }
        check(groups.windows(2).all(|pair| pair[0].group < pair[1].group), "group order")?;
        Ok(Self {
            store: StoreId(raw.store.get()),
            number: raw.number.get(),
            tail: raw.tail.get(),
            flushed: raw.flushed.get(),
            session: raw.session.get(),
            session_start: raw.session_start.get(),
            slots_mark: raw.slots_mark.get(),
            generations: raw.generations.get(),
            change_log,
            damaged: raw.damaged == 1,
            groups,
        })
    }
}

#[cfg(test)]
mod tests;
