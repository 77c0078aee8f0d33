//! Formats devices as stores, and identifies the content of a device before that.
//!
//! Used by `recover` and by tools, before a shard serves. All calls block.
//!
//! Invariant: the superblock is written last, after everything that it names is on stable media.
//! So a device whose format was interrupted is not a store, and `probe` tells it from one that was ever opened.

use std::io;

use xsan_formats::disk::block_record::SLOT_SIZE;
use xsan_formats::disk::checkpoint::{self, Checkpoint};
use xsan_formats::disk::superblock::{self, Extent, Part, Role, Superblock, WRAPPED_KEY_BYTES};
use xsan_formats::disk::{DiskFormatError, StoreFormat};
use xsan_formats::error::Code;
use xsan_formats::ids::{ClusterId, NodeId, StoreId};
use xsan_formats::units::PAGE_SIZE;

use super::engine::Store;
use super::layout::{CHECKPOINTS_OFFSET, Layout, TooSmall};
use crate::disk::buffers::BufferPool;
use crate::io::Device;

/// Slots that format zeroes. Destage zeroes more slots when it needs them.
const SLOTS_MARK_FIRST: u32 = 64;
/// Most bytes of the journal that format writes on a device with slow first writes.
const PREPARED_BYTES_MAX: u64 = 1 << 30;
/// The checkpoint that format writes. Each opening writes another one before it takes data.
const FIRST_CHECKPOINT: u64 = 1;
/// Bytes that `probe` reads at the start and at the end of a device.
const PROBE_BYTES: u64 = 1 << 20;

/// Parameters of a new store.
#[derive(Clone, Debug, Default)]
pub struct FormatParameters {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// A random number: no two stores have the same one, nor do two formats of one device.
    pub store: StoreId,
    /// Wall-clock time of the format.
    pub created_ns: u64,
    /// Size of the journal; `None` derives it from the size of the device.
    pub journal_bytes: Option<u64>,
    /// The store gets format 3 at once.
    pub is_extended: bool,
    /// The keys with which the capacity device and the cache device encrypt. They need `is_extended`.
    pub wrapped_keys: [Option<[u8; WRAPPED_KEY_BYTES]>; 2],
    /// The place of the store, if its device has several.
    pub part: Option<Part>,
}

#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error("the device has {found_bytes} bytes, a store needs {needed_bytes}")]
    TooSmall { found_bytes: u64, needed_bytes: u64 },
    #[error("the device refused an operation: {0}")]
    Device(#[from] io::Error),
    #[error("no buffer of {bytes} bytes is free")]
    Memory { bytes: usize },
}

impl FormatError {
    pub const fn code(&self) -> Code {
        match self {
            Self::TooSmall { .. } => Code::DeviceTooSmall,
            Self::Device(_) => Code::DeviceUnusable,
            Self::Memory { .. } => Code::MemoryShort,
        }
    }
}

impl From<TooSmall> for FormatError {
    fn from(TooSmall { found_bytes, needed_bytes }: TooSmall) -> Self {
        Self::TooSmall { found_bytes, needed_bytes }
    }
}

/// Content that `probe` found on a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// Both ends of the device are zero.
    Blank,
    /// The format of a blank device was interrupted. The store has never been open.
    Unfinished { store: StoreId },
    /// The device belongs to an XSAN store.
    Ours { cluster: ClusterId, node: NodeId, store: StoreId, role: Role },
    /// The device belongs to an XSAN store whose format version this release cannot read.
    OtherVersion { found: u16 },
    /// The device holds other data. It is formatted only with force.
    Foreign(Foreign),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Foreign {
    /// Both copies of an XSAN superblock are damaged.
    DamagedStore,
    Gpt,
    Mbr,
    Ext,
    Xfs,
    Btrfs,
    Lvm,
    Luks,
    Swap,
    /// The device is not zero, and its data is of no known kind.
    Unknown,
}

impl Foreign {
    pub const fn name(self) -> &'static str {
        match self {
            Self::DamagedStore => "a damaged XSAN store",
            Self::Gpt => "a GPT partition table",
            Self::Mbr => "an MBR partition table",
            Self::Ext => "an ext2/3/4 file system",
            Self::Xfs => "an XFS file system",
            Self::Btrfs => "a btrfs file system",
            Self::Lvm => "an LVM physical volume",
            Self::Luks => "a LUKS container",
            Self::Swap => "swap space",
            Self::Unknown => "data of an unknown kind",
        }
    }
}

/// Allocates a page-aligned buffer for blocking device calls.
pub(super) fn buffer(
    pool: &'static BufferPool,
    bytes: usize,
) -> Result<crate::disk::buffers::BufferMut, FormatError> {
    pool.alloc(bytes).ok_or(FormatError::Memory { bytes })
}

/// Returns the newer valid superblock of a device, or the reason why neither copy is valid.
pub fn read_superblock(
    device: &dyn Device,
    pool: &'static BufferPool,
) -> Result<Result<Superblock, DiskFormatError>, FormatError> {
    let mut page = buffer(pool, Superblock::SIZE)?;
    let (mut copies, mut unread) = (Vec::new(), None);
    for offset in superblock::OFFSETS {
        match device.read_at(offset, &mut page) {
            Ok(()) => copies.push(Superblock::decode(&page)),
            Err(error) => unread = Some(error),
        }
    }
    let newest = copies.iter().flatten().max_by_key(|copy| copy.generation).cloned();
    match (newest, unread) {
        (Some(newest), _) => Ok(Ok(newest)),
        // The unreadable copy may be the only valid one.
        (None, Some(error)) => Err(error.into()),
        (None, None) => Ok(copies.swap_remove(0)),
    }
}

/// Returns the id in a superblock of the device, also in a damaged one or in that of a later release.
///
/// # Errors
/// 209 `DeviceUnusable`, 11 `MemoryShort`.
pub fn claimed_id(device: &dyn Device, pool: &'static BufferPool) -> Result<Option<StoreId>, FormatError> {
    match Store::probe(device, pool)? {
        Content::Ours { store, .. } => return Ok(Some(store)),
        Content::OtherVersion { .. } | Content::Foreign(Foreign::DamagedStore | Foreign::Unknown) => {}
        Content::Blank | Content::Unfinished { .. } | Content::Foreign(_) => return Ok(None),
    }
    let mut page = buffer(pool, Superblock::SIZE)?;
    Ok(superblock::OFFSETS.into_iter().find_map(|offset| {
        device.read_at(offset, &mut page).ok()?;
        Superblock::claimed_store(&page)
    }))
}

pub(super) fn write_superblocks(
    device: &dyn Device,
    superblock: &Superblock,
    pool: &'static BufferPool,
) -> Result<(), FormatError> {
    let mut page = buffer(pool, Superblock::SIZE)?;
    page.copy_from_slice(&superblock.encode());
    device.flush()?;
    for offset in superblock::OFFSETS.into_iter().rev() {
        device.write_at(offset, &page)?;
        device.flush()?;
    }
    Ok(())
}

/// Replaces both superblocks with a changed copy of the newer one. The store may be open meanwhile.
///
/// # Errors
/// 209 `DeviceUnusable`, 11 `MemoryShort`. The device then has either the old or the new superblock.
pub fn change_superblock(
    device: &dyn Device,
    pool: &'static BufferPool,
    change: impl FnOnce(&mut Superblock),
) -> Result<(), FormatError> {
    let mut superblock = read_superblock(device, pool)?.map_err(io::Error::other)?;
    change(&mut superblock);
    superblock.generation += 1;
    write_superblocks(device, &superblock, pool)
}

/// Makes a device blank for `Store::probe`. That also destroys the keys of an encrypted device.
///
/// # Errors
/// 209 `DeviceUnusable`, 11 `MemoryShort`.
pub fn erase(device: &dyn Device, pool: &'static BufferPool) -> Result<(), FormatError> {
    // A device with unreadable superblocks may still take new ones.
    let part = read_superblock(device, pool).ok().and_then(|found| found.ok()?.part);
    for extent in part.and_then(|part| part.extents(device.size_bytes())).into_iter().flatten().skip(1) {
        zero(device, Extent { bytes: CHECKPOINTS_OFFSET, ..extent }, pool)?;
    }
    let bytes = PROBE_BYTES.min(device.size_bytes());
    zero(device, Extent { offset: device.size_bytes() - bytes, bytes }, pool)?;
    // While the first superblock exists, an interrupted erasure can be repeated.
    device.flush()?;
    zero(device, Extent { offset: 0, bytes }, pool)?;
    Ok(device.flush()?)
}

fn zero(device: &dyn Device, extent: Extent, pool: &'static BufferPool) -> Result<(), FormatError> {
    let mut zeroes = buffer(pool, 1024 * 1024)?;
    zeroes.fill(0);
    let mut offset = extent.offset;
    while offset < extent.end() {
        let bytes = (extent.end() - offset).min(zeroes.len() as u64) as usize;
        device.write_at(offset, &zeroes[..bytes])?;
        offset += bytes as u64;
    }
    Ok(())
}

fn erase_superblocks(device: &dyn Device, pool: &'static BufferPool) -> Result<(), FormatError> {
    for offset in superblock::OFFSETS {
        zero(device, Extent { offset, bytes: Superblock::SIZE as u64 }, pool)?;
    }
    Ok(device.flush()?)
}

impl Store {
    /// Formats the device as an empty store, and the cache device for its journal. Their content is lost.
    ///
    /// # Errors
    /// 207 `DeviceTooSmall`, 209 `DeviceUnusable`, 11 `MemoryShort`.
    pub fn format(
        device: &dyn Device,
        cache: Option<&dyn Device>,
        parameters: &FormatParameters,
        pool: &'static BufferPool,
    ) -> Result<(), FormatError> {
        let cache_bytes = cache.map(Device::size_bytes);
        let layout = Layout::plan(device.size_bytes(), cache_bytes, parameters.journal_bytes)?;
        for device in cache.into_iter().chain([device]) {
            erase_superblocks(device, pool)?;
        }
        let slots_mark = layout.slot_count().min(SLOTS_MARK_FIRST);
        let slots = u64::from(slots_mark) * SLOT_SIZE as u64;
        zero(device, Extent { offset: layout.records.offset, bytes: slots }, pool)?;
        zero(device, layout.checkpoints, pool)?;
        let journal_device = cache.unwrap_or(device);
        if journal_device.has_slow_first_writes() {
            // Every client write waits for the journal. The rest of a large journal gets faster with its first lap.
            let bytes = layout.journal.bytes.min(PREPARED_BYTES_MAX);
            zero(journal_device, Extent { offset: layout.journal.offset, bytes }, pool)?;
        }
        // Journal positions start at the second lap, because position 0 means "none".
        let start = layout.journal.bytes;
        let first = Checkpoint {
            change_log: None,
            store: parameters.store,
            number: FIRST_CHECKPOINT,
            tail: start,
            flushed: start,
            session: 0,
            session_start: start,
            slots_mark,
            generations: 0,
            damaged: false,
            groups: Vec::new(),
        };
        let mut page = buffer(pool, Checkpoint::size(0))?;
        first.encode(&mut page);
        device.write_at(layout.checkpoint_offset(first.number), &page)?;
        let superblock = |device: &dyn Device, role: Role| Superblock {
            role,
            store: parameters.store,
            cluster: parameters.cluster.clone(),
            node: parameters.node,
            generation: 1,
            created_ns: parameters.created_ns,
            device_bytes: device.size_bytes(),
            cached: cache.is_some(),
            journal: if cache.is_some() == (role == Role::Cache) {
                layout.journal
            } else {
                Extent::default()
            },
            checkpoints: if role == Role::Capacity { layout.checkpoints } else { Extent::default() },
            records: if role == Role::Capacity { layout.records } else { Extent::default() },
            units: if role == Role::Capacity { layout.units } else { Extent::default() },
            format: match parameters.part {
                Some(_) => StoreFormat::Fifth,
                None if parameters.is_extended => StoreFormat::Extended,
                None => StoreFormat::First,
            },
            part: parameters.part,
            wrapped_key: parameters.wrapped_keys[usize::from(role == Role::Cache)],
            journal_slots: 0,
        };
        if let Some(cache) = cache {
            write_superblocks(cache, &superblock(cache, Role::Cache), pool)?;
        }
        write_superblocks(device, &superblock(device, Role::Capacity), pool)
    }

    /// Formats a cache device whose journal slots several stores share. All slots are blank.
    ///
    /// # Errors
    /// 209 `DeviceUnusable`, 11 `MemoryShort`.
    pub fn format_shared_cache(
        device: &dyn Device,
        (journal, journal_slots): (Extent, u8),
        parameters: &FormatParameters,
        pool: &'static BufferPool,
    ) -> Result<Superblock, FormatError> {
        let superblock = Superblock {
            role: Role::SharedCache,
            store: parameters.store,
            cluster: parameters.cluster.clone(),
            node: parameters.node,
            generation: 1,
            created_ns: parameters.created_ns,
            device_bytes: device.size_bytes(),
            cached: true,
            journal,
            checkpoints: Extent::default(),
            records: Extent::default(),
            units: Extent::default(),
            format: StoreFormat::Extended,
            wrapped_key: parameters.wrapped_keys[1],
            journal_slots,
            part: None,
        };
        erase(device, pool)?;
        for slot in superblock.journal_slots() {
            zero(device, Extent { bytes: super::PLAIN_BYTES, ..slot }, pool)?;
        }
        write_superblocks(device, &superblock, pool).map(|()| superblock)
    }

    /// Identifies the content of the device.
    ///
    /// # Errors
    /// 209 `DeviceUnusable`, 11 `MemoryShort`.
    pub fn probe(device: &dyn Device, pool: &'static BufferPool) -> Result<Content, FormatError> {
        let found = match read_superblock(device, pool)? {
            // Only a wrong partition table lets a device begin with a later part.
            Ok(Superblock { part: Some(Part { index: 1.., .. }), .. }) => {
                Content::Foreign(Foreign::DamagedStore)
            }
            Ok(Superblock { cluster, node, store, role, .. }) => Content::Ours { cluster, node, store, role },
            Err(DiskFormatError::Version { found }) => Content::OtherVersion { found },
            Err(DiskFormatError::Magic) => probe_foreign(device, pool)?,
            Err(_) => Content::Foreign(Foreign::DamagedStore),
        };
        Ok(found)
    }
}

fn probe_foreign(device: &dyn Device, pool: &'static BufferPool) -> Result<Content, FormatError> {
    let size = device.size_bytes() / PAGE_SIZE as u64 * PAGE_SIZE as u64;
    let bytes = size.min(PROBE_BYTES);
    if bytes == 0 {
        return Ok(Content::Blank);
    }
    let mut start = buffer(pool, bytes as usize)?;
    device.read_at(0, &mut start)?;
    if let Some(known) = recognise(&start) {
        return Ok(Content::Foreign(known));
    }
    let unfinished = hide_unfinished_format(&mut start);
    let mut blank = start.iter().all(|byte| *byte == 0);
    device.read_at(size - bytes, &mut start)?;
    blank &= start.iter().all(|byte| *byte == 0);
    // If only the first superblock was zeroed, the second copy makes the start of the device not blank.
    Ok(match unfinished {
        _ if !blank => Content::Foreign(Foreign::Unknown),
        Some(store) => Content::Unfinished { store },
        None => Content::Blank,
    })
}

/// Zeroes the pages in `start` that a format writes before its first valid superblock, and returns their store.
fn hide_unfinished_format(start: &mut [u8]) -> Option<StoreId> {
    let offset = CHECKPOINTS_OFFSET as usize + FIRST_CHECKPOINT as usize % 2 * checkpoint::SLOT_SIZE;
    let slot = start.get_mut(offset..offset + checkpoint::SLOT_SIZE)?;
    let first = Checkpoint::decode(slot).ok().filter(|found| found.number == FIRST_CHECKPOINT)?;
    slot[..Checkpoint::size(0)].fill(0);
    // A power failure may have torn this copy, which is written first.
    start[superblock::OFFSETS[1] as usize..][..Superblock::SIZE].fill(0);
    Some(first.store)
}

/// Recognises other formats by the first bytes of a device.
fn recognise(start: &[u8]) -> Option<Foreign> {
    let at = |offset: usize, magic: &[u8]| start.get(offset..offset + magic.len()) == Some(magic);
    let kinds = [
        (Foreign::Luks, at(0, b"LUKS\xba\xbe")),
        (Foreign::Lvm, (0..4).any(|sector| at(sector * 512, b"LABELONE"))),
        (Foreign::Xfs, at(0, b"XFSB")),
        (Foreign::Ext, at(0x438, &[0x53, 0xef])),
        (Foreign::Btrfs, at(0x1_0040, b"_BHRfS_M")),
        (Foreign::Swap, at(PAGE_SIZE - 10, b"SWAPSPACE2") || at(PAGE_SIZE - 10, b"SWAP-SPACE")),
        (Foreign::Gpt, at(512, b"EFI PART") || at(PAGE_SIZE, b"EFI PART")),
        (Foreign::Mbr, at(510, &[0x55, 0xaa])),
    ];
    kinds.into_iter().find(|(_, found)| *found).map(|(kind, _)| kind)
}

const _: () = assert!(PROBE_BYTES as usize <= 1024 * 1024);
const _: () = assert!(checkpoint::SLOT_SIZE.is_multiple_of(PAGE_SIZE));
