//! The cluster map in memory. It is decoded and validated once, then shared read-only.
//!
//! The control plane's state machine writes the map. Every shard reads it for routing and membership.
//!
//! A group's epoch is *settled* when the journals of all its acting members are complete.
//! Until then, the map keeps the earlier members of the group, which may hold acknowledged writes.
//! `docs/durability.md` explains the rules.
//!
//! Invariants
//! - All members of a group are nodes of the map. The primary, if any, is an acting member.
//! - A pool has all its groups, from index 0 to its group count.

mod change;
mod layers;
mod losses;
mod merges;
mod message;
mod moves;
mod volumes;

use std::collections::BTreeSet;

use imbl::OrdMap;

use crate::checksum::crc32c;
use crate::cold::{ErasureCode, Keeper};
use crate::feature::FeatureLevel;
use crate::ids::{
    BlockIndex, BootId, Epoch, FencingToken, GroupId, Incarnation, Layer, Lineage, MapVersion, NodeId,
    PoolId, ShardIndex, StoreId, VolumeHandle, VolumeId,
};
use crate::limits::{GROUPS_PER_POOL, SERIAL_BYTES_MAX};
use crate::placement::hash;
use crate::policy::{Compression, Media, Priority, Spread};
use crate::proto;
use crate::units::BLOCK_SIZE;

pub use layers::{LayerChange, Layers};
pub use losses::{DAMAGED_BLOCKS_MAX, add_lost_pages};
pub use merges::Merges;
use message::narrow;
pub use message::{MapError, layer_message};
pub use moves::{MOVED, Move, MoveStage, Moves, Room, bytes_for_moves};
pub use volumes::Volumes;

/// A copy shares all entries with its original until one of them changes, so copies and comparisons are cheap.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterMap {
    pub version: MapVersion,
    pub cluster_id: String,
    pub nodes: OrdMap<NodeId, Node>,
    pub pools: OrdMap<PoolId, Pool>,
    pub groups: OrdMap<GroupId, Group>,
    pub volumes: Volumes,
    /// The first lineage that was never used.
    pub lineage_end: Lineage,
    pub feature_level: FeatureLevel,
    pub layers: Layers,
    /// The first layer that was never used. Layer 0 belongs to every lineage.
    /// Handles and fencing tokens take their numbers from this counter, too.
    pub layer_end: Layer,
    /// Lineages whose data moves to another pool.
    pub moves: Moves,
    /// The first pool that was never used. 0 below feature level `POOL_REMOVAL`, where no pool is removed.
    pub pool_end: PoolId,
    /// Moves fill stores only up to this level. 0 below feature level `MOVE_CONTROL`, where they have no limit.
    pub fill_limit_percent: u8,
    /// Every data process that may serve knows this map. It advances only while a path of NVMe waits for that.
    pub nvme_known: MapVersion,
    /// The last map that has deleted, shrunk or rolled back a volume. 0 below feature level `SAFE_DEFAULTS`.
    pub last_drop: MapVersion,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Node {
    pub id: NodeId,
    pub name: String,
    pub address: std::net::IpAddr,
    /// Further addresses, on which the node serves only clients.
    pub client_addresses: Vec<std::net::IpAddr>,
    pub control_port: u16,
    pub failure_domain: String,
    pub voter: bool,
    pub data: Option<DataProcess>,
}

/// One run of a node's data process, with its ports and stores.
#[derive(Clone, Debug, PartialEq)]
pub struct DataProcess {
    pub incarnation: Incarnation,
    pub boot_id: BootId,
    pub shard_ports: Vec<u16>,
    pub nbd_port: u16,
    pub stores: Vec<Store>,
    /// The process still opens its stores: its gateways serve, and its replicas count as down.
    /// Until then the map keeps `boot_id` and `stores` of the previous run.
    pub opens_stores: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Store {
    pub id: StoreId,
    pub capacity_bytes: u64,
    pub shard: ShardIndex,
    pub device: String,
    pub media: String,
    pub failed: bool,
    /// The store failed in an earlier run of the process, or lacks data that it wrote in an earlier run.
    /// The cluster may not have received a report of that failure.
    pub failed_before: bool,
    /// Always false below feature level `DEVICE_CHANGES`, like `leaving`.
    pub encrypted: bool,
    /// The store gets no new replicas, and its replicas move away. Its node then closes it.
    pub leaving: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Pool {
    pub id: PoolId,
    pub replica_count: u8,
    pub min_replicas: u8,
    pub group_count: u16,
    pub media: Media,
    pub spread: Spread,
    /// The node that should hold a replica of each group, and lead it. `None`: a common pool.
    /// The node may have left the cluster.
    pub home: Option<NodeId>,
    /// The value of `min_replicas` before a recovery lowered it. `None`: it is not lowered.
    pub usual_min_replicas: Option<u8>,
    /// Only encrypted stores hold the replicas, without exception.
    pub encrypted: bool,
    /// The code of cold data. `None`: all data stays in the replicas, and the groups have no keepers.
    pub code: Option<ErasureCode>,
    /// The devices that should hold the fragments. `Any`: those of `media`, so the pool has no tiers.
    pub cold_media: Media,
    /// Two failure domains that each hold `PER_ROOM` replicas of every group, on different nodes. No other domain holds any.
    /// Empty: `spread` applies.
    pub rooms: Vec<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    pub id: GroupId,
    pub epoch: Epoch,
    pub primary: Option<NodeId>,
    pub members: Vec<Member>,
    /// The acting set of the last settled epoch. Empty if the current epoch is settled.
    /// These members together hold every acknowledged write.
    /// The current members may lack some writes until their journals are complete.
    pub former: Vec<Member>,
    /// Members that were added since the last settled epoch and do not act any more.
    /// They may hold writes that the members of `former` have lost. Empty if the current epoch is settled.
    pub dropped: Vec<Member>,
    /// The newest map in which the group went on although all its holders had lost something. 0: none.
    /// Writes that were acknowledged before and not flushed may be lost.
    pub lost_in: MapVersion,
    /// Lineages below this one have lost their data in the group, when its last holder was given up. 0: none.
    pub emptied_below: Lineage,
    /// In order. A position has at most one present keeper and one incoming keeper. Each change starts an epoch.
    /// A position lacks its present keeper only if that store is lost for good.
    pub keepers: Vec<Keeper>,
}

/// A store that lost records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DamagedStore {
    pub store: StoreId,
    /// Groups of the store that were brought up to date since.
    /// All other groups may have lost data, including groups that the store does not know.
    pub intact_groups: Vec<GroupId>,
}

/// A replica of a group: one store of a node, during one run of the data process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    pub node: NodeId,
    pub store: StoreId,
    pub incarnation: Incarnation,
    pub boot_id: BootId,
    pub learner: bool,
    pub damaged: bool,
}

/// Defines when a write counts as stored by a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// The device has completed the write. FLUSH and FUA force it to stable media.
    #[default]
    OnFlush,
    /// The write is on stable media.
    EveryWrite,
}

/// A snapshot that is being taken. It will keep the layer below the top of its volume.
///
/// Writes to the volume wait until the leader thaws it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frozen {
    /// The first map with this snapshot.
    pub since: MapVersion,
    /// The handle that the snapshot will have.
    pub snapshot: VolumeHandle,
}

/// A volume or a snapshot of one.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Volume {
    pub id: VolumeId,
    /// The name of a snapshot contains that of its volume: `vm-1@before-upgrade`.
    pub name: String,
    pub lineage: Lineage,
    /// Identifies the volume within its lineage.
    pub handle: VolumeHandle,
    /// The newest layer with data of the volume.
    pub top: Layer,
    pub size_bytes: u64,
    pub pool: PoolId,
    pub durability: Durability,
    pub policy: String,
    pub created_unix_ms: u64,
    pub attached_nodes: Vec<NodeId>,
    pub limits: Limits,
    /// The volume that this is a snapshot of. Snapshots are never written.
    pub snapshot_of: Option<VolumeId>,
    /// The snapshot that this volume was cloned from, unless it was detached since.
    pub cloned_from: Option<VolumeId>,
    pub frozen: Option<Frozen>,
    /// The fencing tokens of `attached_nodes`, in the same order.
    /// Empty below feature level `POLICIES`, where all nodes use `handle` as their token.
    pub tokens: Vec<FencingToken>,
    pub access: Access,
    /// May write to an exclusive volume. Empty: the next client that opens it.
    pub owner: String,
    /// The libvirt pool of which this volume is the parent. Empty: none.
    pub libvirt_pool: String,
    /// See `Volume::home`. Only exclusive volumes have it.
    pub last_home: Option<NodeId>,
    /// The node with the newest attachment, even if that has ended. Only exclusive volumes have it.
    pub last_opener: Option<NodeId>,
    /// See `Volume::serial`. Volumes that got their name below feature level `ID_SERIALS` lack it.
    pub has_id_serial: bool,
    /// The map since which primaries erase the data behind the end. Until they are done, the volume does not grow.
    pub erasing_since: Option<MapVersion>,
    /// A node may write that is not among the attached ones: it waits to attach, or its fence is not known everywhere.
    pub is_claimed: bool,
    pub compression: Compression,
    pub priority: Priority,
    /// In a pool with a code, data cools after this time without a write. 0: never.
    pub cold_after_ms: u64,
    /// A volume of its lineage had compression, and has lost it or was deleted. Stores may still have packed units.
    pub was_compressed: bool,
    /// Gateways refuse its lost blocks: see `ClusterMap::refuses_block`. It neither grows nor moves.
    pub has_lost_blocks: bool,
    /// The groups that have lost data of its lineage, in order, until an operator accepts that.
    /// Empty below feature level `GUARDS`. It may have `GroupId::ALL`, which `ClusterMap::lost_groups` expands.
    pub lost_groups: Vec<GroupId>,
    /// The first map with its present `attached_nodes`, `is_claimed` and `lineage`.
    /// `None` below feature level `GUARDS`, and until one of them changes.
    pub writers_since: Option<MapVersion>,
    /// Its exports to NVMe hosts. `None`: its present content was never exported.
    pub nvme: Option<Box<proto::NvmeNamespace>>,
    /// It moves to a lineage of its own: see `Move::marks`. Its snapshots and clones inherit this.
    pub is_leaving: bool,
}

/// Which clients may open a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// Any client. Clients on several hosts that write to it are most likely a mistake.
    #[default]
    Any,
    /// Any client. Clients on several hosts are meant to write to it.
    Shared,
    /// Only one owner, from any number of connections.
    Exclusive,
    /// Any client reads, and one owner at a time writes. New volumes have it from feature level `SAFE_DEFAULTS` on.
    OneWriter,
}

/// Limits of the I/O of one volume. Zero means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Operations per second.
    pub iops_max: u64,
    /// Operations that may follow at once after a pause.
    pub iops_burst: u64,
    /// Bytes per second.
    pub rate_max: u64,
    /// Bytes that may follow at once after a pause.
    pub rate_burst: u64,
    /// Operations per second for which rebuilds, scrubs and moves make room.
    pub iops_min: u64,
}

impl Durability {
    /// Returns `None` if only a newer release knows the number.
    pub fn from_message(number: i32) -> Option<Self> {
        Some(match proto::Durability::try_from(number).ok()? {
            proto::Durability::OnFlush => Self::OnFlush,
            proto::Durability::EveryWrite => Self::EveryWrite,
        })
    }

    pub const fn to_message(self) -> i32 {
        match self {
            Self::OnFlush => proto::Durability::OnFlush as i32,
            Self::EveryWrite => proto::Durability::EveryWrite as i32,
        }
    }
}

impl Access {
    /// Returns `None` if only a newer release knows the number.
    pub fn from_message(number: i32) -> Option<Self> {
        Some(match proto::Access::try_from(number).ok()? {
            proto::Access::Any => Self::Any,
            proto::Access::Shared => Self::Shared,
            proto::Access::Exclusive => Self::Exclusive,
            proto::Access::OneWriter => Self::OneWriter,
        })
    }

    pub const fn to_message(self) -> i32 {
        match self {
            Self::Any => proto::Access::Any as i32,
            Self::Shared => proto::Access::Shared as i32,
            Self::Exclusive => proto::Access::Exclusive as i32,
            Self::OneWriter => proto::Access::OneWriter as i32,
        }
    }
}

impl Volume {
    /// The serial number that a guest sees: the name if it fits, else the id.
    ///
    /// A guest may find its disk by this number. So older volumes keep the beginning of their name.
    pub fn serial(&self) -> Vec<u8> {
        if self.has_id_serial && self.name.len() > SERIAL_BYTES_MAX {
            return format!("xsan-{}", self.id.0).into_bytes();
        }
        self.name.bytes().take(SERIAL_BYTES_MAX).collect()
    }

    /// The token in requests of `node`'s clients. `None`: the volume is not attached there.
    pub fn token_for(&self, node: NodeId) -> Option<FencingToken> {
        let index = self.attached_nodes.iter().position(|attached| *attached == node)?;
        Some(self.tokens.get(index).copied().unwrap_or(self.handle.as_token()))
    }

    /// Whether a client that opened the volume with this token may still use it.
    pub fn accepts(&self, token: FencingToken) -> bool {
        let is_attached = if self.tokens.is_empty() {
            token == self.handle.as_token()
        } else {
            self.tokens.contains(&token)
        };
        is_attached || self.path_tokens().any(|of_path| of_path == token)
    }

    /// The node with the oldest attachment of an exclusive volume, or else the one that had the volume last.
    fn home(&self) -> Option<NodeId> {
        self.attached_nodes.first().copied().or(self.last_home)
    }

    /// The node that has used an exclusive volume in place of `node`, if there is one.
    ///
    /// The target of a live migration may lose its attachment before the source closes the volume.
    /// It was not replaced, because no other node has opened the volume since.
    pub fn successor_of(&self, node: NodeId) -> Option<NodeId> {
        self.home().filter(|home| *home != node && self.last_opener != Some(node))
    }

    /// Removes a node from the nodes that have the volume open. Returns whether it was one of them.
    pub fn detach(&mut self, node: NodeId) -> bool {
        let Some(index) = self.attached_nodes.iter().position(|attached| *attached == node) else {
            return false;
        };
        self.last_home = self.home().filter(|_| self.access == Access::Exclusive);
        self.attached_nodes.remove(index);
        if !self.tokens.is_empty() {
            self.tokens.remove(index);
        }
        true
    }
}

/// Changes the entries of a map that `is_concerned` selects. All others stay shared with copies of the map.
pub fn change_where<K: Ord + Clone, V: Clone>(
    entries: &mut OrdMap<K, V>,
    is_concerned: impl Fn(&V) -> bool,
    mut change: impl FnMut(&mut V),
) {
    let keys: Vec<K> =
        entries.iter().filter(|(_, value)| is_concerned(value)).map(|(key, _)| key.clone()).collect();
    for key in keys {
        change(entries.get_mut(&key).expect("found above"));
    }
}

/// Returns the default `min_replicas` of a pool: 2 of 3 replicas, 1 of 2, and 1 of 1.
pub const fn min_replicas(replica_count: u8) -> u8 {
    replica_count - replica_count / 2
}

impl Group {
    pub fn acting(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.learner)
    }

    pub fn learners(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.learner)
    }

    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.node == node)
    }

    /// The keepers that are not incoming, by position.
    pub fn present_keepers(&self) -> impl Iterator<Item = &Keeper> {
        self.keepers.iter().filter(|keeper| !keeper.is_incoming)
    }

    /// Whether all acting members have complete journals for the current epoch.
    pub fn is_settled(&self) -> bool {
        self.former.is_empty()
    }

    /// Whether this replica acts in the current epoch. A replica of an earlier process run does not.
    pub fn acts(&self, replica: &Member) -> bool {
        let run = |member: &Member| (member.node, member.store, member.incarnation);
        self.acting().any(|member| run(member) == run(replica))
    }

    /// Returns the members of the last settled epoch that do not act any more.
    pub fn removed(&self) -> impl Iterator<Item = &Member> {
        self.former.iter().filter(|former| !self.acts(former))
    }

    /// Returns the newest members that together held every acknowledged write.
    pub fn holders(&self) -> impl Iterator<Item = &Member> {
        let settled = self.is_settled().then(|| self.acting());
        settled.into_iter().flatten().chain(&self.former)
    }

    /// Returns members that were added since the last settled epoch, except holders.
    /// The result includes members that do not act any more.
    pub fn newcomers(&self) -> impl Iterator<Item = &Member> {
        let is_holder = |member: &Member| self.holders().any(|holder| holder.node == member.node);
        self.acting().filter(move |member| !is_holder(member)).chain(&self.dropped)
    }

    /// Returns all replicas that may hold data of the group: current, former and dropped members.
    pub fn replicas(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().chain(&self.former).chain(&self.dropped)
    }
}

impl Pool {
    /// The number of ids that the pool takes. Its own is the first, and a multiple of this number.
    ///
    /// The fragments of a large pool are numbered with the others: see `GroupId::of_fragments`.
    pub const fn id_count(&self) -> u16 {
        if self.code.is_some() && self.group_count > GROUPS_PER_POOL { GroupId::POOL_IDS } else { 1 }
    }

    /// Whether cold data lies on other devices, so that reads make it hot again.
    pub fn is_tiered(&self) -> bool {
        self.cold_media != Media::Any
    }

    /// The devices that should hold the fragments.
    pub fn keeper_media(&self) -> Media {
        if self.is_tiered() { self.cold_media } else { self.media }
    }

    /// Whether a new replica of the pool may be placed on this store.
    pub const fn may_use(&self, store: &Store) -> bool {
        !store.failed && !store.leaving && (store.encrypted || !self.encrypted)
    }

    /// Whether the nodes of a failure domain may hold replicas of the pool.
    pub fn may_use_domain(&self, domain: &str) -> bool {
        self.rooms.is_empty() || self.rooms.iter().any(|room| room == domain)
    }

    /// The `min_replicas` that the policies of the pool's volumes ask for.
    pub fn wanted_min_replicas(&self) -> u8 {
        self.usual_min_replicas.unwrap_or(self.min_replicas)
    }

    /// Returns the group of a block. All layers of a block belong to the same group.
    pub fn group_of(&self, lineage: Lineage, index: BlockIndex) -> GroupId {
        Self::group_in(self.id, self.group_count, lineage, index)
    }

    /// Returns the same group as [`Pool::group_of`], but needs only the pool's id and size.
    pub fn group_in(pool: PoolId, group_count: u16, lineage: Lineage, index: BlockIndex) -> GroupId {
        let mut bytes = [0; 12];
        bytes[..8].copy_from_slice(&lineage.0.to_le_bytes());
        bytes[8..].copy_from_slice(&index.0.to_le_bytes());
        GroupId::new(pool, (crc32c(&bytes) % u32::from(group_count)) as u16)
    }

    pub fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        let id = self.id;
        (0..self.group_count).map(move |index| GroupId::new(id, index))
    }
}

impl Node {
    /// Returns the shard that owns `store` in the current run of the node's data process.
    pub fn shard_of(&self, store: StoreId) -> Option<ShardIndex> {
        self.data.as_ref()?.stores.iter().find(|s| s.id == store).map(|s| s.shard)
    }
}

impl Node {
    /// Its client address that shares the longest prefix with `via`, which a client has reached.
    pub fn client_address_near(&self, via: std::net::IpAddr) -> Option<std::net::IpAddr> {
        use std::net::IpAddr::{V4, V6};
        self.client_addresses.iter().copied().min_by_key(|address| match (*address, via) {
            (V4(address), V4(via)) => u128::from(address.to_bits() ^ via.to_bits()),
            (V6(address), V6(via)) => address.to_bits() ^ via.to_bits(),
            _ => u128::MAX,
        })
    }

    /// The address of the node's API, Raft and heartbeats.
    pub const fn control_address(&self) -> std::net::SocketAddr {
        std::net::SocketAddr::new(self.address, self.control_port)
    }
}

impl ClusterMap {
    /// The layer that the snapshot of a frozen volume will keep.
    pub fn frozen_layer(&self, volume: &Volume) -> Option<Layer> {
        volume.frozen.and_then(|_| self.layers.parent(volume.lineage, volume.top))
    }

    /// Whether the pool existed, and was removed with all its groups.
    pub fn has_removed(&self, pool: PoolId) -> bool {
        pool < self.pool_end && !self.pools.contains_key(&pool)
    }

    /// Every group in order, with its pool.
    pub fn groups_with_pools(&self) -> impl Iterator<Item = (&Pool, &Group)> {
        self.pools.values().flat_map(|pool| {
            let groups = self.groups.range(GroupId::new(pool.id, 0)..).take(pool.group_count.into());
            groups.map(move |(_, group)| (pool, group))
        })
    }

    /// Removes a pool with its groups. Returns these.
    pub fn remove_pool(&mut self, pool: PoolId) -> Vec<GroupId> {
        let groups: Vec<GroupId> = self.pools.remove(&pool).iter().flat_map(Pool::groups).collect();
        for group in &groups {
            self.groups.remove(group);
        }
        groups
    }

    pub fn volume_named(&self, name: &str) -> Option<&Volume> {
        self.volumes.named(name)
    }

    pub fn node_named(&self, name: &str) -> Option<&Node> {
        self.nodes.values().find(|node| node.name == name)
    }

    /// Returns the groups that can have blocks of a volume. `None`: it moves, or is so large that nearly all can.
    pub fn groups_with_blocks(&self, volume: &Volume) -> Option<BTreeSet<GroupId>> {
        const BLOCKS_MAX: u32 = 4096;
        let pool = self.pools.get(&volume.pool).filter(|_| self.move_of(volume).is_none())?;
        let blocks = u32::try_from(volume.size_bytes.div_ceil(BLOCK_SIZE as u64)).ok();
        let blocks = 0..blocks.filter(|blocks| *blocks <= BLOCKS_MAX)?;
        Some(blocks.map(|block| pool.group_of(volume.lineage, BlockIndex(block))).collect())
    }

    /// The pools that may have data of a volume, each with the lineage of that data. Its own comes first.
    pub fn pools_with_data(&self, volume: &Volume) -> impl Iterator<Item = (&Pool, Lineage)> {
        let destination = self.move_of(volume).filter(|one| one.stage != MoveStage::Announced);
        let all =
            [(volume.pool, volume.lineage)].into_iter().chain(destination.map(|one| (one.pool, one.to)));
        all.filter_map(|(pool, lineage)| Some((self.pools.get(&pool)?, lineage)))
    }

    /// Returns the node and shard that serve client requests for `group`, or `None` without a primary.
    pub fn route(&self, group: GroupId) -> Option<(NodeId, ShardIndex, Epoch)> {
        let group = self.groups.get(&group)?;
        let primary = group.primary?;
        let store = group.member(primary)?.store;
        Some((primary, self.nodes.get(&primary)?.shard_of(store)?, group.epoch))
    }

    /// Returns the shard on which `node` may serve its own reads of a group that another node leads.
    pub fn local_route(&self, group: GroupId, node: NodeId) -> Option<(ShardIndex, Epoch)> {
        let group = self.groups.get(&group).filter(|group| group.primary != Some(node))?;
        let member = group.member(node).filter(|member| !member.learner)?;
        let shard = self.nodes.get(&node)?.shard_of(member.store)?;
        (self.feature_level >= FeatureLevel::LOCAL_READS).then_some((shard, group.epoch))
    }

    /// The room of a pool in which a node stands, if it stands in one.
    pub fn room_of(&self, pool: &Pool, node: NodeId) -> Option<&str> {
        let domain = &self.nodes.get(&node)?.failure_domain;
        pool.rooms.contains(domain).then_some(domain)
    }

    /// Returns a member in the room of `node` that may serve its reads, if the primary is in the other room.
    pub fn room_route(&self, group: GroupId, node: NodeId) -> Option<(NodeId, ShardIndex, Epoch)> {
        let (pool, group) = (self.pools.get(&group.pool())?, self.groups.get(&group)?);
        let room = self.room_of(pool, node)?;
        let is_near = |other| self.room_of(pool, other) == Some(room);
        group.primary.filter(|primary| !is_near(*primary))?;
        let near = group.acting().filter(|member| is_near(member.node));
        let member = near.min_by_key(|member| hash(&[group.id.0.into(), member.node.0.into()]))?;
        Some((member.node, self.nodes.get(&member.node)?.shard_of(member.store)?, group.epoch))
    }
}
