//! Newtypes of every id, number and version that crosses a module boundary.

use std::fmt;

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
    /// One generation of a lineage: the current state of a volume, or a snapshot.
    Layer(u32)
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

impl GroupId {
    /// Returns group `index` of `pool`.
    pub const fn new(pool: PoolId, index: u16) -> Self {
        Self(((pool.0 as u32) << 16) | index as u32)
    }

    pub const fn pool(self) -> PoolId {
        PoolId((self.0 >> 16) as u16)
    }

    pub const fn index(self) -> u16 {
        self.0 as u16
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
            Self { epoch, seq } => write!(f, "{epoch}.{seq}"),
        }
    }
}

/// Identifies a block: 4 MiB of one layer of a lineage.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct BlockKey {
    pub lineage: Lineage,
    pub layer: Layer,
    pub index: BlockIndex,
}

impl fmt::Display for BlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}/{}/{}", self.lineage.0, self.layer, self.index)
    }
}
