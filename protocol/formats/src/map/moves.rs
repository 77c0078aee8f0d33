//! Moves of data between pools, when a volume gets a policy with other rules for placement.
//!
//! All volumes and snapshots of a lineage move together, block by block, while clients use them.
//! The data gets a new lineage in the new pool, so nothing in the old pool can be taken for it.
//!
//! Requests go to the old pool first, which answers for a block only if it has data of it.
//!
//! A clone can also move alone, and so leave its family. The old lineage then keeps all its data, and gets a mark
//! for each moved block, in a layer of this move. Only the requests of the leaving volumes see these marks.
//!
//! A reversal swaps the roles of the two lineages:
//! 1. In the stage `Turning`, no block moves. Primaries of the old pool remove all remains from both pools.
//! 2. Then each block has data in at most one pool. One commit swaps the lineages, and gives all groups of
//!    both pools a new epoch. So a request that was routed for the earlier direction is refused.

use std::collections::BTreeMap;
use std::ops::Deref;

use imbl::OrdMap;

use super::{ClusterMap, MapError, Volume, narrow};
use crate::ids::{Layer, Lineage, MapVersion, PoolId};
use crate::policy::{Compression, Media};
use crate::proto;
use crate::wire::header::flags;

/// The layer that marks a block as moved, in its old pool. No volume has this layer.
pub const MOVED: Layer = Layer(u32::MAX);

/// A lineage whose data moves to another pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The lineage that the data gets.
    pub to: Lineage,
    pub pool: PoolId,
    pub stage: MoveStage,
    /// The map in which this stage began.
    pub since: MapVersion,
    /// How often the move was reversed.
    pub turns: u32,
    /// Present if only the volumes with `is_leaving` move: the layer that takes the place of `MOVED`.
    pub marks: Option<Layer>,
}

/// The room of a store for data that moves between pools, from most to least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Room {
    /// The store is below the fill limit.
    Free,
    /// The store still has room for clients, and for replicas that return.
    Crowded,
    /// The store has little more than its reserve.
    Scarce,
    None,
}

/// The used bytes up to which a store is `Room::Free`. The distance to the limit is for parts that are in flight.
pub fn bytes_for_moves(capacity_bytes: u64, fill_limit_percent: u8) -> u64 {
    let margin = (capacity_bytes / 32).min(256 << 20);
    (capacity_bytes / 100 * u64::from(fill_limit_percent)).saturating_sub(margin)
}

impl Room {
    /// Encodes the room for the flags of a header.
    pub const fn to_flags(self) -> u16 {
        (self as u16) << flags::ROOM.trailing_zeros()
    }

    /// Decodes the room from the flags of a header.
    pub const fn from_flags(flags: u16) -> Self {
        match (flags & flags::ROOM) >> flags::ROOM.trailing_zeros() {
            0 => Self::Free,
            1 => Self::Crowded,
            2 => Self::Scarce,
            _ => Self::None,
        }
    }
}

/// The next stage begins once every data process that may serve knows the present one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveStage {
    /// Flushes include the new pool. No data moves yet.
    #[default]
    Announced,
    /// Primaries of the old pool move their blocks. A block without data counts as moved.
    Copying,
    /// The volumes have the new lineage. Requests for the old one are sent again.
    Done,
    /// The move is being reversed. Blocks stay where they are. `Copying` in the other direction follows.
    Turning,
}

impl MoveStage {
    /// Whether blocks may be in either pool.
    pub const fn is_split(self) -> bool {
        matches!(self, Self::Copying | Self::Turning)
    }

    /// Returns `None` if only a newer release knows the number.
    pub const fn from_number(number: u32) -> Option<Self> {
        match number {
            0 => Some(Self::Announced),
            1 => Some(Self::Copying),
            2 => Some(Self::Done),
            3 => Some(Self::Turning),
            _ => None,
        }
    }
}

/// All moves, found by the lineage that moves or by the one that its data gets.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Moves {
    by_source: OrdMap<Lineage, Move>,
    sources: OrdMap<Lineage, Lineage>,
}

impl Deref for Moves {
    type Target = OrdMap<Lineage, Move>;

    fn deref(&self) -> &Self::Target {
        &self.by_source
    }
}

impl Moves {
    /// Adds the move of a lineage, or replaces it.
    pub fn insert(&mut self, from: Lineage, one: Move) {
        self.remove(&from);
        self.sources.insert(one.to, from);
        self.by_source.insert(from, one);
    }

    pub fn remove(&mut self, from: &Lineage) -> Option<Move> {
        let removed = self.by_source.remove(from)?;
        self.sources.remove(&removed.to);
        Some(removed)
    }

    /// The lineage whose data gets the lineage `to`, and its move.
    pub fn to(&self, to: Lineage) -> Option<(Lineage, Move)> {
        let from = self.sources.get(&to)?;
        Some((*from, self.by_source[from]))
    }
}

impl ClusterMap {
    /// The move in which the data of a volume or snapshot takes part.
    pub fn move_of(&self, volume: &Volume) -> Option<&Move> {
        self.moves.get(&volume.lineage).filter(|one| one.marks.is_none() || volume.is_leaving)
    }

    /// The volumes and snapshots that move away from a lineage.
    pub fn moving_volumes(&self, from: Lineage) -> impl Iterator<Item = &Volume> {
        self.volumes.of_lineage(from).filter(|volume| self.move_of(volume).is_some())
    }

    /// The volumes and snapshots that read the blocks of a lineage, also while they still move there.
    pub fn readers(&self, lineage: Lineage) -> impl Iterator<Item = &Volume> {
        let source = self.copied_from(lineage);
        let family = self.volumes.of_lineage(source.unwrap_or(lineage));
        family.filter(move |volume| source.is_none() || self.move_of(volume).is_some())
    }

    /// The layers that the leaving volumes and snapshots of a lineage read, each with its parent.
    pub fn leaving_layers(&self, lineage: Lineage) -> BTreeMap<Layer, Option<Layer>> {
        let mut layers = BTreeMap::new();
        for volume in self.volumes.of_lineage(lineage).filter(|volume| volume.is_leaving) {
            let mut next = Some(volume.top);
            while let Some(layer) = next.filter(|layer| !layers.contains_key(layer)) {
                next = self.layers.parent(lineage, layer);
                layers.insert(layer, next);
            }
        }
        layers
    }

    /// The lineage whose data is being copied to this one.
    pub fn copied_from(&self, to: Lineage) -> Option<Lineage> {
        let (from, one) = self.moves.to(to)?;
        one.stage.is_split().then_some(from)
    }

    /// Whether primaries move the blocks of a lineage.
    pub fn is_copying(&self, from: Lineage) -> bool {
        self.moves.get(&from).is_some_and(|one| one.stage.is_split())
    }

    /// The least room with which a store still takes the data of a moving lineage.
    ///
    /// Only two kinds of moves may exceed the fill limit: one that frees space on the same devices,
    /// and one that brings data back. A code frees space only later, and needs room for fragments first.
    /// Cold data arrives hot, so a move from a pool with a code may need more space even for fewer replicas.
    /// So may a move of packed data whose compression has ended, because it arrives plain and stays so.
    pub fn room_needed(&self, from: Lineage) -> Option<Room> {
        let one = self.moves.get(&from)?;
        let old = self.pools.get(&self.volumes.of_lineage(from).next()?.pool)?;
        let new = self.pools.get(&one.pool)?;
        let media = |pool| if self.has_both_media() { pool } else { Media::Any };
        let volumes = || self.volumes.writable_of(from);
        let unpacks = volumes().any(|volume| volume.was_compressed)
            && volumes().all(|volume| volume.compression == Compression::None);
        let never_grows = old.code.is_none()
            && one.marks.is_none()
            && !unpacks
            && new.replica_count <= old.replica_count
            && media(new.media) == media(old.media);
        Some(if never_grows && new.replica_count < old.replica_count {
            Room::Scarce
        } else if never_grows && new.code.is_some() || one.is_returning() {
            Room::Crowded
        } else {
            Room::Free
        })
    }

    /// Whether the cluster has both SSDs and hard disks. Otherwise all pools use the same devices.
    fn has_both_media(&self) -> bool {
        let stores = || self.nodes.values().flat_map(|node| &node.data).flat_map(|data| &data.stores);
        [Media::Ssd, Media::Hdd].iter().all(|media| stores().any(|store| media.includes(&store.media)))
    }
}

impl Move {
    /// Whether the data goes back to the pool that it came from, or will after the present turn.
    pub fn is_returning(&self) -> bool {
        (self.turns % 2 == 1) != (self.stage == MoveStage::Turning)
    }

    /// # Errors
    /// Only a newer release knows the stage, or the pool has no valid number.
    pub fn from_message(message: &proto::Move) -> Result<(Lineage, Self), MapError> {
        let entry = message.lineage;
        let stage = MoveStage::from_number(message.stage).ok_or(MapError { field: "moves.stage", entry })?;
        let pool = PoolId(narrow(message.pool, "moves.pool", entry)?);
        let (to, since) = (Lineage(message.to), MapVersion(message.since));
        let marks = (message.marks != 0).then_some(Layer(message.marks));
        Ok((Lineage(message.lineage), Self { to, pool, stage, since, turns: message.turns, marks }))
    }

    pub fn to_message(self, lineage: Lineage) -> proto::Move {
        proto::Move {
            lineage: lineage.0,
            to: self.to.0,
            pool: u32::from(self.pool.0),
            stage: self.stage as u32,
            since: self.since.0,
            turns: self.turns,
            marks: self.marks.map_or(0, |layer| layer.0),
        }
    }
}
