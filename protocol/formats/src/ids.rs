//! Newtypes of every id, number and version that crosses a module boundary.

use std::fmt;

use crate::limits::GROUPS_PER_POOL_MAX;

use crate::checksum::crc64;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash,
            serde::Serialize, serde::Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

id!(
    /// A host in the cluster. Raft assigns the id when the node joins. Ids are never reused; 0 means no node.
    NodeId(u32)
);
id!(
    /// A pool of groups whose replicas are placed by the same rules.
    PoolId(u16)
);
id!(
    /// Configuration number of a group. It grows by one with every change of the group's replicas.
    Epoch(u32)
);
id!(
    /// Position of a write in its group. The first write has position 1.
    Seq(u64)
);
id!(
    /// A volume. Ids are never reused.
    VolumeId(u32)
);
id!(
    /// A volume with its snapshots and clones.
    /// Blocks with the same lineage and index belong to the same group.
    Lineage(u64)
);
id!(
    /// One generation of a lineage's data: the writes between two snapshots.
    ///
    /// Layers, [`VolumeHandle`]s and [`FencingToken`]s take their numbers from one counter, `ClusterMap::layer_end`.
    Layer(u32)
);
id!(
    /// Identifies a volume or snapshot within its lineage.
    /// Snapshots of a volume do not change its handle. A rollback does.
    VolumeHandle(u32)
);
id!(
    /// Identifies one attachment of a volume. Every request of the attachment's clients carries it.
    /// Primaries refuse a token that the map does not list any more.
    FencingToken(u32)
);
id!(
    /// Index of a 4 MiB block in its volume, from 0.
    BlockIndex(u32)
);
id!(
    /// Index of a shard in its data process, from 0.
    ShardIndex(u16)
);
id!(
    /// One run of a data process. Every start draws a new number; 0 means none.
    Incarnation(u64)
);
id!(
    /// One boot of a host: a hash of the kernel's boot id.
    /// While the boot id stays the same, data that was written but not flushed is still there.
    /// The value 0 marks a member whose store has failed since, and may have lost unflushed data.
    BootId(u64)
);
id!(
    /// Version of the cluster map. It grows with every change.
    MapVersion(u64)
);

/// A store: one journal and one capacity region. The id is random and written once into the superblock.
#[derive(
    Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
#[serde(transparent)]
pub struct StoreId(pub u64);

impl StoreId {
    /// The ids of all stores of a device, of which this one is the first.
    pub fn of_device(self, count: usize) -> impl Iterator<Item = Self> + Clone {
        (0..count as u64).map(move |index| Self(self.0.wrapping_add(index)))
    }
}

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StoreId({self})")
    }
}

/// Identifies the cluster of a node, a store or a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterId {
    /// The name that the operator chose.
    pub name: String,
    /// Random number, drawn when the cluster was founded.
    /// It distinguishes the cluster from other clusters with the same name.
    pub founding: u64,
}

impl ClusterId {
    /// Returns a short form of the id, for messages that have no room for the name.
    pub fn digest(&self) -> u64 {
        crc64(&[self.name.as_bytes(), &self.founding.to_le_bytes()].concat())
    }
}

/// A placement group: the pool in the upper 16 bits, the index in the pool in the lower 16.
/// It is shown as `1.17`.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
#[serde(transparent)]
pub struct GroupId(pub u32);

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.pool(), self.index())
    }
}

/// The upper half of the number is the pool. The five highest bits of the lower half give the kind of the number:
///
/// | bits 11 to 15 | kind |
/// | --- | --- |
/// | 0 to 3 | a group with an index below 8192 |
/// | 24 to 27 | a group with a higher index |
/// | 4, 8, 16 | fragments with this many pages, of a group with an index below 256 |
/// | 5, 9, 17 | fragments with one page less, of a group with a higher index |
///
/// For fragments, bits 0 to 7 are those of the index, and bits 8 to 10 the position.
/// The higher bits of the index are added to the pool.
impl GroupId {
    /// Stands for all groups in `Volume::lost_groups`. No pool has the id 0.
    pub const ALL: Self = Self(0);
    /// The ids of pools that the fragments of the largest pool need.
    pub const POOL_IDS: u16 = GROUPS_PER_POOL_MAX >> 8;
    /// Indexes from `HIGH_INDEX` on are numbered from `HIGH_NUMBER`.
    const HIGH_INDEX: u16 = 4 << 11;
    const HIGH_NUMBER: u16 = 24 << 11;

    /// Returns group `index` of `pool`. The numbers have the order of the indexes.
    pub const fn new(pool: PoolId, index: u16) -> Self {
        let is_high = index >= Self::HIGH_INDEX && index < GROUPS_PER_POOL_MAX;
        let number = if is_high { index - Self::HIGH_INDEX + Self::HIGH_NUMBER } else { index };
        Self(((pool.0 as u32) << 16) | number as u32)
    }

    const fn kind(self) -> u8 {
        (self.0 as u16 >> 11) as u8
    }

    pub const fn pool(self) -> PoolId {
        let upper = (self.0 >> 16) as u16;
        PoolId(if matches!(self.kind(), 5 | 9 | 17) { upper - upper % Self::POOL_IDS } else { upper })
    }

    pub const fn index(self) -> u16 {
        match self.kind() {
            24..=27 => self.0 as u16 - Self::HIGH_NUMBER + Self::HIGH_INDEX,
            _ => self.0 as u16,
        }
    }

    /// The number of this group's fragments at one position. Each fragment has 4, 8 or 16 pages.
    pub(crate) const fn of_fragments(self, position: u8, pages: u8) -> Self {
        let (high, low) = (self.index() as u32 >> 8, self.index() as u32 & 0xff);
        let kind = pages as u32 | (high != 0) as u32;
        Self((self.pool().0 as u32 | high) << 16 | kind << 11 | (position as u32) << 8 | low)
    }

    /// The reverse of `of_fragments`: group, position and pages. `None` for the number of a group.
    pub(crate) const fn to_fragments(self) -> Option<(Self, u8, u8)> {
        let pages @ (4 | 8 | 16) = self.kind() & !1 else { return None };
        let high = (self.0 >> 16) as u16 - self.pool().0;
        Some((Self::new(self.pool(), high << 8 | self.0 as u16 & 0xff), (self.0 >> 8 & 7) as u8, pages))
    }
}

impl VolumeHandle {
    /// The handle of a newly created volume, in every lineage. The counter never assigns this number.
    pub const FIRST: Self = Self(0);

    /// The handle with a number that was taken from the counter of layers.
    pub const fn from_counter(number: Layer) -> Self {
        Self(number.0)
    }

    /// The token of clients that have none of their own: those of a snapshot, or of a volume that lists no tokens.
    pub const fn as_token(self) -> FencingToken {
        FencingToken(self.0)
    }
}

impl FencingToken {
    /// The token with a number that was taken from the counter of layers.
    pub const fn from_counter(number: Layer) -> Self {
        Self(number.0)
    }
}

impl Epoch {
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.checked_add(1).expect("epochs are rare: 2^32 changes of one group never happen"))
    }
}

impl Seq {
    /// Returns the next position. The last position returns itself, because a peer may send any number.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// The write that last changed a page, unit or entry. Versions are ordered by epoch, then by seq.
///
/// - `ZERO`: never written, or completely trimmed. The content reads as zeros.
/// - `UNKNOWN`: the content matches no version. A learner wrote to a part of a unit that it lacked.
///   An unknown version counts as different from every version of another replica.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct Version {
    pub epoch: Epoch,
    pub seq: Seq,
}

impl Version {
    pub const ZERO: Self = Self { epoch: Epoch(0), seq: Seq(0) };
    pub const UNKNOWN: Self = Self { epoch: Epoch(u32::MAX), seq: Seq(u64::MAX) };

    pub const fn new(epoch: Epoch, seq: Seq) -> Self {
        Self { epoch, seq }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::ZERO => f.write_str("zero"),
            Self::UNKNOWN => f.write_str("unknown"),
            Self::ABSENT => f.write_str("absent"),
            _ if self.is_partial() => write!(f, "{}/{:04x}", self.untagged(), self.pages()),
            Self { epoch, seq } => write!(f, "{epoch}.{seq}"),
        }
    }
}

/// Identifies a block: 4 MiB of one layer of a lineage.
///
/// A client does not know the layer of its data. So the `layer` field of its request has three meanings in turn:
/// 1. The gateway puts the client's [`FencingToken`] there.
/// 2. The primary checks the token, and replaces it with the [`VolumeHandle`].
/// 3. The primary finds the [`Layer`] of each unit. Entries and stores have only such keys.
///
/// In a lineage without snapshots, step 2 gives [`VolumeHandle::FIRST`], and that key is already the one of layer 0.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct BlockKey {
    pub lineage: Lineage,
    pub layer: Layer,
    pub index: BlockIndex,
}

impl BlockKey {
    /// The key that a gateway sends for a client with this token.
    pub const fn for_client(lineage: Lineage, token: FencingToken, index: BlockIndex) -> Self {
        Self { lineage, layer: Layer(token.0), index }
    }

    /// The token in a key that a gateway has sent.
    pub const fn token(self) -> FencingToken {
        FencingToken(self.layer.0)
    }

    /// The key of the same block in a request to the volume or snapshot with this handle.
    #[must_use]
    pub const fn with_handle(self, handle: VolumeHandle) -> Self {
        Self { layer: Layer(handle.0), ..self }
    }

    /// The handle in a key from [`Self::with_handle`].
    pub const fn handle(self) -> VolumeHandle {
        VolumeHandle(self.layer.0)
    }
}

impl fmt::Display for BlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}/{}/{}", self.lineage.0, self.layer, self.index)
    }
}
