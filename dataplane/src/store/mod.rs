//! Store: one journal and one capacity region, on one device or on a cache device and a capacity device.
//!
//! The store is a deterministic state machine.
//! `shard` carries out its [`crate::io::DiskAction`]s and returns their completions.
//! The store knows groups, blocks, pages and versions. It knows no volume, gateway, peer or socket.
//! docs/format/store.md describes the format on disk.

mod ahead;
mod allocator;
mod arrivals;
mod batches;
mod change_log;
mod codec;
mod cold;
mod departures;
mod destage;
mod discard;
mod engine;
mod flushes;
mod format;
mod group;
mod grow;
mod hangs;
mod index;
mod interleave;
#[cfg(any(test, feature = "testing"))]
mod invariants;
mod joined;
mod journal;
mod layout;
mod loader;
mod memory;
mod operations;
mod pack;
mod payloads;
mod placed;
mod policies;
mod read;
mod read_cache;
mod recover;
mod relog;
mod repair;
mod reserve;
mod room;
mod shares;
mod status;
mod summary;
#[cfg(test)]
pub(crate) mod tests;
mod unflushed;
mod upgrade;
mod usage;
mod view;
mod wipe;

use xsan_formats::checksum::Checksums;
use xsan_formats::cold::Stub;
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockIndex, BlockKey, GroupId, Layer, Lineage, MapVersion, Seq, Version};
use xsan_formats::units::{PAGE_SIZE, PageRange, UNITS_PER_BLOCK};

use crate::disk::buffers::{Buffer, BufferMut};

pub use engine::{Options, Store};
pub use format::{
    Content, Foreign, FormatError, FormatParameters, change_superblock, claimed_id, erase, read_superblock,
};
pub use grow::Growth;
pub use index::{unit_bits, version_after};
pub use interleave::{is_sparse, merges_without_growth};
pub use layout::{PLAIN_BYTES, plan_journal_slots};
pub use memory::{BYTES_PER_INDEX_BYTE, StoreMemory};
pub use policies::LineagePolicy;
pub use recover::{OpenError, Recovered, RecoveredGroup, StoreMark};
pub use status::{Counters, StoreSpace, StoreStatus, UnitLocation};
pub use usage::{ContentStamp, LayerUnits};
pub use wipe::wipe;

/// A record to append to the journal. The records of a group are appended in the group's order.
#[derive(Clone, Debug)]
pub enum Record {
    /// An entry of the group's order.
    /// The entry becomes readable, and is destaged, only after `Store::apply` reaches it.
    Entry(Entry),
    /// The content of one whole unit, which the primary sends to a learner.
    /// The push is applied at once, after every entry up to `as_of`. It ends with `StoreEvent::Pushed`.
    /// `data` is `None` for a unit of zeroes, and for a stub.
    ///
    /// In a group of fragments, it stores the unit's fragment, or without `data` drops the one of this version.
    Push {
        token: u64,
        group: GroupId,
        key: BlockKey,
        unit: u8,
        version: Version,
        as_of: Seq,
        data: Option<PageData>,
        /// Bit n is set when no replica has page n of the unit. Such a page reads as damaged.
        lost: u16,
        /// Counts only if `version` is that of a stub.
        stub_checksum: u32,
    },
    /// Drops every unapplied entry of the group. It ends with `StoreEvent::Reset`.
    /// The next entry of the group must follow `last`.
    Reset { group: GroupId, last: Version },
}

impl Record {
    pub const fn group(&self) -> GroupId {
        match self {
            Self::Entry(entry) => entry.group,
            Self::Push { group, .. } | Self::Reset { group, .. } => *group,
        }
    }
}

/// An entry of a group's order: one write, trim or write-zeroes.
#[derive(Clone, Debug)]
pub struct Entry {
    pub group: GroupId,
    pub version: Version,
    /// Every entry of the group up to this seq is acknowledged.
    pub acked: Seq,
    pub key: BlockKey,
    pub pages: PageRange,
    /// `None` writes zeroes (trim, write-zeroes).
    pub data: Option<PageData>,
    /// Versions of the first and the last unit of `pages` on the primary, before this entry.
    /// The versions matter only for units that the entry covers in part.
    /// `Version::ABSENT` starts a partial unit.
    /// An entry that makes a stub carries it here: see [`Entry::stub`].
    pub previous_first: Version,
    pub previous_last: Version,
}

/// Whole pages, with one CRC32C for each page.
#[derive(Clone, Debug)]
pub struct PageData {
    pub bytes: Buffer,
    pub checksums: Checksums,
}

impl PageData {
    /// `count` of the pages, from the one with the index `first` on.
    #[must_use]
    pub fn slice(&self, first: usize, count: usize) -> Self {
        if count == self.checksums.len() {
            return self.clone();
        }
        Self {
            bytes: self.bytes.slice(first * PAGE_SIZE..(first + count) * PAGE_SIZE),
            checksums: self.checksums[first..first + count].into(),
        }
    }
}

/// Events that a store reports after `Store::end_turn` or `Store::on_disk`.
#[derive(Debug)]
pub enum StoreEvent {
    /// The device has written every journal entry of `group` up to `seq`.
    Durable {
        group: GroupId,
        seq: Seq,
    },
    Pushed {
        token: u64,
    },
    /// The device has written a reset of `group` to the journal.
    Reset {
        group: GroupId,
    },
    /// Everything that was durable when `Store::flush(token)` was called is on stable media.
    Flushed {
        token: u64,
    },
    ReadDone {
        token: u64,
        result: Result<ReadPages, ReadError>,
    },
    /// Like `ReadDone`, but the present pages of these stubs are not filled. They have the checksum of zeroes.
    ReadCold {
        token: u64,
        result: Result<ReadPages, ReadError>,
        stubs: Box<[(u8, Stub)]>,
    },
    /// `Store::repair(token)` has rewritten the pages whose data matched the expected checksums.
    Repaired {
        token: u64,
        pages: PageRange,
    },
    /// Destage found damaged pages: unreadable, or with a wrong checksum. `pages` names only damaged pages.
    /// Damaged pages stay in the journal for now, or are copied to capacity as they are.
    /// Reading them returns `ReadError::Damaged`. `Store::repair` repairs them.
    Damaged {
        group: GroupId,
        key: BlockKey,
        pages: PageRange,
    },
    /// The device failed a write or a flush: the store accepts no more records.
    Failed,
}

/// Pages that were read and that match their checksums.
#[derive(Debug)]
pub struct ReadPages {
    pub buffer: BufferMut,
    pub checksums: Checksums,
}

#[derive(Debug)]
pub enum ReadError {
    /// `damaged` lists the pages that the device could not read or that do not match their checksums.
    /// The other pages of the request are in `buffer` and are verified.
    /// `expected` has the right checksum of each page of the request.
    Damaged { buffer: BufferMut, damaged: Vec<u16>, expected: Checksums },
    /// The store has failed.
    Failed,
}

/// The end of a group's journal, after recovery or now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupTail {
    /// Version of the newest entry in the journal.
    pub last: Version,
    /// Seq of the newest entry that is acknowledged and applied to the index.
    pub acked: Seq,
}

/// State of a group after `Store::withdraw`.
#[derive(Debug)]
pub struct Withdrawn {
    /// Version of the newest entry that remains.
    pub last: Version,
    /// Tokens of the pushes that were withdrawn.
    pub pushes: Vec<u64>,
}

/// A record that the store refused.
#[derive(Debug)]
pub struct Refused {
    pub record: Box<Record>,
    pub error: StoreError,
}

/// The reason why the store refuses a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error("the journal is full until the next destage")]
    JournalFull,
    #[error("the capacity is full")]
    Full,
    #[error("the store has failed after a device error")]
    Failed,
}

impl StoreError {
    pub const fn code(self) -> Code {
        match self {
            Self::JournalFull => Code::JournalFull,
            Self::Full => Code::StorageFull,
            Self::Failed => Code::StoreFailed,
        }
    }
}

/// Capacity that a copy leaves free for new writes of clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyReserve {
    /// A tenth: the control plane places replicas without regard to space.
    Large,
    /// All capacity above the cluster's fill limit, which is given in percent.
    Limit(u8),
    /// A fortieth: the copy restores data of this store, and its group lacks redundancy without it.
    Small,
    /// Less than clients leave free: the group has too few members for I/O, and waits for the copy.
    Least,
}

/// Queries that replication may make at any time. They see only applied entries and pushes.
pub trait StoreView {
    /// Version of one unit; `Version::ZERO` where nothing is stored.
    fn unit_version(&self, group: GroupId, key: BlockKey, unit: u8) -> Version;
    /// Versions of all units of a block. In a group of fragments: of their fragments.
    fn unit_versions(&self, group: GroupId, key: BlockKey) -> [Version; UNITS_PER_BLOCK];
    /// The layers above layer 0 that may have a block with this index, in order.
    fn layers(&self, group: GroupId, lineage: Lineage, index: BlockIndex) -> Vec<Layer>;
    /// Those layers of a `chain` above layer 0 that may have a unit of these pages. Both lists have the newest first.
    fn layers_with(
        &self,
        group: GroupId,
        key: BlockKey,
        _pages: PageRange,
        chain: &mut dyn Iterator<Item = Layer>,
    ) -> Vec<Layer> {
        let layers = self.layers(group, key.lineage, key.index);
        chain.filter(|layer| layers.contains(layer)).collect()
    }
    /// Up to `max` blocks of one layer that hold data, in order.
    fn blocks_of_layer(
        &self,
        group: GroupId,
        layer: (Lineage, Layer),
        after: Option<BlockIndex>,
        max: usize,
    ) -> Vec<BlockKey> {
        let keys = self.blocks_after(group, None, usize::MAX).into_iter().map(|(key, _)| key);
        keys.filter(|key| (key.lineage, key.layer) == layer && Some(key.index) > after).take(max).collect()
    }
    /// Lists up to `max` blocks of the group that hold data, with digests.
    /// The list is in key order and starts after `after`.
    fn blocks_after(&self, group: GroupId, after: Option<BlockKey>, max: usize) -> Vec<(BlockKey, u64)>;
    /// Whether each page of the range holds data.
    fn allocated(&self, group: GroupId, key: BlockKey, pages: PageRange) -> Vec<bool>;
    /// Whether the journal and the capacity have room for entries with `pages` more pages.
    /// The primary asks this before it assigns a seq.
    fn admit(&self, pages: usize) -> Result<(), StoreError>;
    /// Whether the capacity has no room for a page of a new block. The journal does not matter here.
    fn is_full(&self) -> bool {
        self.admit(1) == Err(StoreError::Full)
    }
    /// Like `admit`, for known pages. A full store still accepts writes to pages that already have capacity.
    fn admit_write(&self, _group: GroupId, _key: BlockKey, pages: PageRange) -> Result<(), StoreError> {
        self.admit(usize::from(pages.count))
    }
    /// Whether there is capacity for a learner's entry of these pages.
    fn has_room(&self, _group: GroupId, _key: BlockKey, pages: PageRange) -> bool {
        self.admit(usize::from(pages.count)) != Err(StoreError::Full)
    }
    /// Whether a copied unit or fragment leaves the reserve free. `JournalFull`: it may do so after some packing.
    fn admit_copy(
        &self,
        group: GroupId,
        key: BlockKey,
        unit: u8,
        _reserve: CopyReserve,
    ) -> Result<(), StoreError> {
        if self.has_room(group, key, PageRange::of_unit(unit)) { Ok(()) } else { Err(StoreError::Full) }
    }
    /// Like `admit_copy`, for a unit of a new block.
    fn admit_copies(&self, _reserve: CopyReserve) -> Result<(), StoreError> {
        if self.is_full() { Err(StoreError::Full) } else { Ok(()) }
    }
    /// Whether the store packs copied data of the lineage.
    fn packs(&self, _lineage: Lineage) -> bool {
        false
    }
    /// Whether any store may have packed units of the lineage.
    fn may_be_packed(&self, _lineage: Lineage) -> bool {
        false
    }
    /// Whether stores interleave the sparse units of this block.
    fn interleaves(&self, _key: BlockKey) -> bool {
        false
    }
    /// Whether new data has to wait until destage has freed or recorded room. The store is not full then.
    fn awaits_room(&self) -> bool {
        false
    }
    /// Whether a unit of a block that exists would leave the reserve free.
    fn has_spare_unit(&self, reserve: CopyReserve) -> bool {
        !self.is_full_for_copies(reserve)
    }
    /// Whether the block has packed units here.
    fn is_packed(&self, _group: GroupId, _key: BlockKey) -> bool {
        false
    }
    /// Whether copies of the lineages that it packs must wait until it has packed earlier ones.
    fn is_packing_behind(&self) -> bool {
        false
    }
    /// Whether the store stays below a fill level, including the parts of moving blocks that are in flight.
    fn is_below(&self, _percent: u8) -> bool {
        !self.is_full()
    }
    /// Whether these pages would take from the last quarter of the journal, which optional work leaves to clients.
    fn lacks_spare_journal(&self, _pages: usize) -> bool {
        false
    }
    /// Whether the block is new, and its slot would raise the store above a fill level that its data does not reach.
    fn lacks_spare_slot(&self, _group: GroupId, _key: BlockKey, _percent: u8) -> bool {
        false
    }
    /// Whether `admit_copies` refuses now.
    fn is_full_for_copies(&self, reserve: CopyReserve) -> bool {
        self.admit_copies(reserve).is_err()
    }
    /// Whether every durable entry is on stable media without a flush.
    fn is_write_through(&self) -> bool {
        false
    }
    /// The stub of a cold unit.
    fn stub(&self, _group: GroupId, _key: BlockKey, _unit: u8) -> Option<Stub> {
        None
    }
    /// The version of a unit's fragment, and the pages from which the store reads it.
    fn fragment(&self, _group: GroupId, _key: BlockKey, _unit: u8) -> Option<(Version, PageRange)> {
        None
    }
    /// A number that changes with each push to the block.
    fn last_push(&self, _group: GroupId, _key: BlockKey) -> u64 {
        0
    }
    /// The numbers of all groups of fragments that take space here.
    fn fragment_groups(&self) -> Vec<GroupId> {
        Vec::new()
    }
    /// Whether the store has noted that this map, or a later one, takes data away from it.
    fn knows_departure(&self, _map: MapVersion) -> bool {
        true
    }
    /// The used share of the capacity units that clients may use.
    fn fill_percent(&self) -> u32 {
        0
    }
    /// Whether a write of these pages needs new capacity.
    fn wants_room(&self, _group: GroupId, _key: BlockKey, _pages: PageRange) -> bool {
        true
    }
    /// Whether such a write needs no capacity here, but its unit may be interleaved at another member.
    fn may_grow_elsewhere(&self, _group: GroupId, _key: BlockKey, _pages: PageRange) -> bool {
        false
    }
}
