//! The cluster map as a message.

use super::{
    Access, ClusterMap, DamagedStore, DataProcess, Durability, Frozen, Group, Limits, Member, Move, Node,
    Pool, Store, Volume,
};
use crate::cold::{ErasureCode, Keeper};
use crate::error::Code;
use crate::feature::FeatureLevel;
use crate::ids::{
    BootId, Epoch, FencingToken, GroupId, Incarnation, Layer, Lineage, MapVersion, NodeId, PoolId,
    ShardIndex, StoreId, VolumeHandle, VolumeId,
};
use crate::limits::is_group_count;
use crate::placement::PER_ROOM;
use crate::policy::{Compression, Media, Priority, Spread};
use crate::proto;

/// Reports an inconsistent field in a map message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cluster map: {field} is not valid (in entry {entry})")]
pub struct MapError {
    pub field: &'static str,
    pub entry: u64,
}

impl MapError {
    pub const fn code(self) -> Code {
        Code::FrameInvalid
    }
}

pub(super) fn narrow<T: TryFrom<u32>>(value: u32, field: &'static str, entry: u64) -> Result<T, MapError> {
    T::try_from(value).map_err(|_| MapError { field, entry })
}

impl TryFrom<proto::ClusterMap> for ClusterMap {
    type Error = MapError;

    fn try_from(message: proto::ClusterMap) -> Result<Self, MapError> {
        let mut map = Self::default();
        map.take(message, true)?;
        Ok(map)
    }
}

impl ClusterMap {
    /// Adds or replaces all entries of a message. Entries that are not in it stay.
    ///
    /// The references of these entries are checked, or with `check_all` those of all entries.
    pub(super) fn take(&mut self, message: proto::ClusterMap, check_all: bool) -> Result<(), MapError> {
        self.version = MapVersion(message.version);
        self.cluster_id = message.cluster_id;
        self.lineage_end = Lineage(message.lineage_end);
        self.feature_level = FeatureLevel::from_message(message.feature_level);
        self.layer_end = Layer(message.layer_end);
        self.pool_end = PoolId(narrow(message.pool_end, "pool_end", 0)?);
        self.fill_limit_percent = narrow(message.fill_limit_percent, "fill_limit_percent", 0)?;
        self.nvme_known = MapVersion(message.nvme_known);
        self.last_drop = MapVersion(message.last_drop);
        let mut taken = Taken::default();
        for one in &message.moves {
            let (from, one) = Move::from_message(one)?;
            self.moves.insert(from, one);
            taken.moves.push(from);
        }
        for layer in message.layers {
            let key = (Lineage(layer.lineage), Layer(layer.layer));
            self.layers.insert(key, layer.parent.map(Layer));
            taken.layers.push(key);
        }
        for node in message.nodes {
            let node = Node::try_from(node)?;
            self.nodes.insert(node.id, node);
        }
        for pool in message.pools {
            let pool = Pool::try_from(pool)?;
            taken.pools.push(pool.id);
            self.pools.insert(pool.id, pool);
        }
        for group in message.groups {
            let group = Group::try_from(group)?;
            taken.groups.push(group.id);
            self.groups.insert(group.id, group);
        }
        for volume in message.volumes {
            let volume = Volume::try_from(volume)?;
            taken.volumes.push(volume.id);
            self.volumes.insert(volume.id, volume);
        }
        if check_all {
            taken = Taken {
                layers: self.layers.keys().copied().collect(),
                pools: self.pools.keys().copied().collect(),
                groups: self.groups.keys().copied().collect(),
                volumes: self.volumes.keys().copied().collect(),
                moves: self.moves.keys().copied().collect(),
            };
        }
        self.check(&taken)
    }

    pub(super) fn has_top_of(&self, volume: &Volume) -> bool {
        self.layers.contains_key(&(volume.lineage, volume.top))
            || volume.top == Layer(0) && self.layers.of_lineage(volume.lineage).next().is_none()
    }

    /// Checks that everything exists to which these entries refer.
    fn check(&self, taken: &Taken) -> Result<(), MapError> {
        for (lineage, layer) in &taken.layers {
            // A parent is older than its children, so no layer is its own ancestor.
            let is_valid = |parent: &Layer| parent < layer && self.layers.contains_key(&(*lineage, *parent));
            let parent = self.layers[&(*lineage, *layer)];
            if *layer >= self.layer_end.max(Layer(1)) || !parent.as_ref().is_none_or(is_valid) {
                return Err(MapError { field: "layers", entry: u64::from(layer.0) });
            }
        }
        for group in &taken.groups {
            if self.groups[group].replicas().any(|member| !self.nodes.contains_key(&member.node)) {
                return Err(MapError { field: "groups.members.node", entry: u64::from(group.0) });
            }
            let width =
                self.pools.get(&group.pool()).and_then(|pool| pool.code).map_or(0, ErasureCode::width);
            let is_valid = |keeper: &Keeper| keeper.position < width && self.nodes.contains_key(&keeper.node);
            if !self.groups[group].keepers.iter().all(is_valid) {
                return Err(MapError { field: "groups.keepers", entry: u64::from(group.0) });
            }
        }
        for pool in &taken.pools {
            if !self.pools[pool].groups().all(|group| self.groups.contains_key(&group)) {
                return Err(MapError { field: "pools.group_count", entry: u64::from(pool.0) });
            }
        }
        for from in &taken.moves {
            let one = self.moves[from];
            if one.to == *from || !self.pools.contains_key(&one.pool) {
                return Err(MapError { field: "moves", entry: from.0 });
            }
        }
        for volume in &taken.volumes {
            let volume = &self.volumes[volume];
            if !self.pools.contains_key(&volume.pool) {
                return Err(MapError { field: "volumes.pool", entry: u64::from(volume.id.0) });
            }
            if !self.has_top_of(volume) {
                return Err(MapError { field: "volumes.top_layer", entry: u64::from(volume.id.0) });
            }
            if volume.frozen.is_some() && self.frozen_layer(volume).is_none() {
                return Err(MapError { field: "volumes.frozen", entry: u64::from(volume.id.0) });
            }
        }
        Ok(())
    }
}

/// The entries of a message.
#[derive(Default)]
struct Taken {
    layers: Vec<(Lineage, Layer)>,
    pools: Vec<PoolId>,
    groups: Vec<GroupId>,
    volumes: Vec<VolumeId>,
    moves: Vec<Lineage>,
}

impl From<&ClusterMap> for proto::ClusterMap {
    fn from(map: &ClusterMap) -> Self {
        Self {
            version: map.version.0,
            cluster_id: map.cluster_id.clone(),
            nodes: map.nodes.values().map(proto::Node::from).collect(),
            pools: map.pools.values().map(proto::Pool::from).collect(),
            groups: map.groups.values().map(proto::Group::from).collect(),
            volumes: map.volumes.values().map(proto::Volume::from).collect(),
            lineage_end: map.lineage_end.0,
            feature_level: map.feature_level.to_message(),
            layers: map.layers.iter().map(layer_message).collect(),
            layer_end: map.layer_end.0,
            pool_end: map.pool_end.0.into(),
            fill_limit_percent: map.fill_limit_percent.into(),
            moves: map.moves.iter().map(|(from, one)| one.to_message(*from)).collect(),
            is_secure: false,
            nvme_known: map.nvme_known.0,
            last_drop: map.last_drop.0,
        }
    }
}

/// Encodes one entry of [`ClusterMap::layers`].
pub fn layer_message(((lineage, layer), parent): (&(Lineage, Layer), &Option<Layer>)) -> proto::Layer {
    proto::Layer { lineage: lineage.0, layer: layer.0, parent: parent.map(|parent| parent.0) }
}

impl TryFrom<proto::Node> for Node {
    type Error = MapError;

    fn try_from(node: proto::Node) -> Result<Self, MapError> {
        let entry = u64::from(node.id);
        Ok(Self {
            id: NodeId(node.id),
            name: node.name,
            address: node.address.parse().map_err(|_| MapError { field: "nodes.address", entry })?,
            client_addresses: (node.client_addresses.iter().map(|address| address.parse()))
                .collect::<Result<_, _>>()
                .map_err(|_| MapError { field: "nodes.client_addresses", entry })?,
            control_port: narrow(node.control_port, "nodes.control_port", entry)?,
            failure_domain: node.failure_domain,
            voter: node.voter,
            data: node.data.map(|data| DataProcess::from_message(data, entry)).transpose()?,
        })
    }
}

impl From<&Node> for proto::Node {
    fn from(node: &Node) -> Self {
        Self {
            id: node.id.0,
            name: node.name.clone(),
            address: node.address.to_string(),
            client_addresses: node.client_addresses.iter().map(ToString::to_string).collect(),
            control_port: u32::from(node.control_port),
            failure_domain: node.failure_domain.clone(),
            voter: node.voter,
            data: node.data.as_ref().map(proto::DataProcess::from),
        }
    }
}

impl DataProcess {
    /// Decodes one run of the data process of node `entry`.
    pub fn from_message(data: proto::DataProcess, entry: u64) -> Result<Self, MapError> {
        let shard_ports = data
            .shard_ports
            .into_iter()
            .map(|port| narrow(port, "nodes.data.shard_ports", entry))
            .collect::<Result<Vec<u16>, _>>()?;
        let mut stores = Vec::with_capacity(data.stores.len());
        for store in data.stores {
            let shard: u16 = narrow(store.shard, "nodes.data.stores.shard", entry)?;
            if usize::from(shard) >= shard_ports.len() {
                return Err(MapError { field: "nodes.data.stores.shard", entry });
            }
            stores.push(Store {
                id: StoreId(store.id),
                capacity_bytes: store.capacity_bytes,
                shard: ShardIndex(shard),
                device: store.device,
                media: store.media,
                failed: store.failed,
                failed_before: store.failed_before,
                encrypted: store.encrypted,
                leaving: store.leaving,
            });
        }
        Ok(Self {
            incarnation: Incarnation(data.incarnation),
            boot_id: BootId(data.boot_id),
            shard_ports,
            nbd_port: narrow(data.nbd_port, "nodes.data.nbd_port", entry)?,
            stores,
            opens_stores: data.opens_stores,
        })
    }
}

impl From<&DataProcess> for proto::DataProcess {
    fn from(data: &DataProcess) -> Self {
        let store = |store: &Store| proto::Store {
            id: store.id.0,
            capacity_bytes: store.capacity_bytes,
            shard: u32::from(store.shard.0),
            device: store.device.clone(),
            media: store.media.clone(),
            failed: store.failed,
            failed_before: store.failed_before,
            encrypted: store.encrypted,
            leaving: store.leaving,
        };
        Self {
            incarnation: data.incarnation.0,
            boot_id: data.boot_id.0,
            shard_ports: data.shard_ports.iter().copied().map(u32::from).collect(),
            nbd_port: u32::from(data.nbd_port),
            stores: data.stores.iter().map(store).collect(),
            opens_stores: data.opens_stores,
        }
    }
}

impl TryFrom<proto::Pool> for Pool {
    type Error = MapError;

    fn try_from(pool: proto::Pool) -> Result<Self, MapError> {
        let entry = u64::from(pool.id);
        let decoded = Self {
            id: PoolId(narrow(pool.id, "pools.id", entry)?),
            replica_count: narrow(pool.replica_count, "pools.replica_count", entry)?,
            min_replicas: narrow(pool.min_replicas, "pools.min_replicas", entry)?,
            group_count: narrow(pool.group_count, "pools.group_count", entry)?,
            media: Media::from_message(pool.media).ok_or(MapError { field: "pools.media", entry })?,
            spread: Spread::from_message(pool.spread).ok_or(MapError { field: "pools.spread", entry })?,
            home: (pool.home != 0).then_some(NodeId(pool.home)),
            encrypted: pool.encrypted,
            code: pool
                .code
                .map(|code| ErasureCode::from_message(code).ok_or(MapError { field: "pools.code", entry }))
                .transpose()?,
            cold_media: Media::from_message(pool.cold_media)
                .ok_or(MapError { field: "pools.cold_media", entry })?,
            usual_min_replicas: Some(narrow(pool.usual_min_replicas, "pools.usual_min_replicas", entry)?)
                .filter(|usual| *usual != 0),
            rooms: pool.rooms,
        };
        if !decoded.rooms.is_empty() && decoded.rooms.len() * PER_ROOM != decoded.replica_count.into() {
            return Err(MapError { field: "pools.rooms", entry });
        }
        if !is_group_count(decoded.group_count) || !decoded.id.0.is_multiple_of(decoded.id_count()) {
            return Err(MapError { field: "pools.group_count", entry });
        }
        if decoded.min_replicas == 0
            || !(decoded.min_replicas..=decoded.replica_count).contains(&decoded.wanted_min_replicas())
        {
            return Err(MapError { field: "pools.min_replicas", entry });
        }
        Ok(decoded)
    }
}

impl From<&Pool> for proto::Pool {
    fn from(pool: &Pool) -> Self {
        Self {
            id: u32::from(pool.id.0),
            replica_count: u32::from(pool.replica_count),
            min_replicas: u32::from(pool.min_replicas),
            group_count: u32::from(pool.group_count),
            media: pool.media.to_message(),
            spread: pool.spread.to_message(),
            home: pool.home.map_or(0, |node| node.0),
            encrypted: pool.encrypted,
            code: pool.code.map(ErasureCode::to_message),
            cold_media: pool.cold_media.to_message(),
            usual_min_replicas: pool.usual_min_replicas.map_or(0, u32::from),
            rooms: pool.rooms.clone(),
        }
    }
}

impl TryFrom<proto::Group> for Group {
    type Error = MapError;

    fn try_from(group: proto::Group) -> Result<Self, MapError> {
        let keepers: Option<Vec<Keeper>> = group.keepers.into_iter().map(Keeper::from_message).collect();
        let precedes = |a: &Keeper, b: &Keeper| (a.position, a.is_incoming) < (b.position, b.is_incoming);
        let keepers = keepers.filter(|keepers| keepers.is_sorted_by(precedes));
        let decoded = Self {
            id: GroupId(group.id),
            epoch: Epoch(group.epoch),
            primary: (group.primary != 0).then_some(NodeId(group.primary)),
            members: group.members.into_iter().map(Member::from).collect(),
            former: group.former.into_iter().map(Member::from).collect(),
            dropped: group.dropped.into_iter().map(Member::from).collect(),
            lost_in: MapVersion(group.lost_in),
            emptied_below: Lineage(group.emptied_below),
            keepers: keepers.ok_or(MapError { field: "groups.keepers", entry: u64::from(group.id) })?,
        };
        if let Some(primary) = decoded.primary
            && !decoded.acting().any(|member| member.node == primary)
        {
            return Err(MapError { field: "groups.primary", entry: u64::from(group.id) });
        }
        Ok(decoded)
    }
}

impl From<&Group> for proto::Group {
    fn from(group: &Group) -> Self {
        Self {
            id: group.id.0,
            epoch: group.epoch.0,
            primary: group.primary.map_or(0, |node| node.0),
            members: group.members.iter().map(proto::Member::from).collect(),
            former: group.former.iter().map(proto::Member::from).collect(),
            dropped: group.dropped.iter().map(proto::Member::from).collect(),
            lost_in: group.lost_in.0,
            emptied_below: group.emptied_below.0,
            keepers: group.keepers.iter().copied().map(Keeper::to_message).collect(),
        }
    }
}

impl From<proto::DamagedStore> for DamagedStore {
    fn from(damaged: proto::DamagedStore) -> Self {
        let intact_groups = damaged.intact_groups.into_iter().map(GroupId).collect();
        Self { store: StoreId(damaged.store), intact_groups }
    }
}

impl From<&DamagedStore> for proto::DamagedStore {
    fn from(damaged: &DamagedStore) -> Self {
        let intact_groups = damaged.intact_groups.iter().map(|group| group.0).collect();
        Self { store: damaged.store.0, intact_groups }
    }
}

impl From<proto::Member> for Member {
    fn from(member: proto::Member) -> Self {
        Self {
            node: NodeId(member.node),
            store: StoreId(member.store),
            incarnation: Incarnation(member.incarnation),
            boot_id: BootId(member.boot_id),
            learner: member.learner,
            damaged: member.damaged,
        }
    }
}

impl From<&Member> for proto::Member {
    fn from(member: &Member) -> Self {
        Self {
            node: member.node.0,
            store: member.store.0,
            incarnation: member.incarnation.0,
            boot_id: member.boot_id.0,
            learner: member.learner,
            damaged: member.damaged,
        }
    }
}

impl From<proto::Limits> for Limits {
    fn from(limits: proto::Limits) -> Self {
        let proto::Limits { iops_max, iops_burst, rate_max, rate_burst, iops_min } = limits;
        Self { iops_max, iops_burst, rate_max, rate_burst, iops_min }
    }
}

impl From<Limits> for proto::Limits {
    fn from(limits: Limits) -> Self {
        let Limits { iops_max, iops_burst, rate_max, rate_burst, iops_min } = limits;
        Self { iops_max, iops_burst, rate_max, rate_burst, iops_min }
    }
}

impl TryFrom<proto::Volume> for Volume {
    type Error = MapError;

    fn try_from(volume: proto::Volume) -> Result<Self, MapError> {
        let entry = u64::from(volume.id);
        let durability = Durability::from_message(volume.durability)
            .ok_or(MapError { field: "volumes.durability", entry })?;
        if volume.size_bytes > crate::limits::VOLUME_BYTES_MAX {
            return Err(MapError { field: "volumes.size_bytes", entry });
        }
        if !volume.attached_as.is_empty() && volume.attached_as.len() != volume.attached_nodes.len() {
            return Err(MapError { field: "volumes.attached_as", entry });
        }
        if volume.nvme.as_ref().is_some_and(|namespace| namespace.uuid.len() != crate::nvme::UUID_BYTES) {
            return Err(MapError { field: "volumes.nvme.uuid", entry });
        }
        Ok(Self {
            id: VolumeId(volume.id),
            nvme: volume.nvme.map(Box::new),
            name: volume.name,
            lineage: Lineage(volume.lineage),
            handle: VolumeHandle(volume.layer),
            size_bytes: volume.size_bytes,
            pool: PoolId(narrow(volume.pool, "volumes.pool", entry)?),
            durability,
            policy: volume.policy,
            created_unix_ms: volume.created_unix_ms,
            attached_nodes: volume.attached_nodes.into_iter().map(NodeId).collect(),
            limits: volume.limits.map(Limits::from).unwrap_or_default(),
            top: Layer(volume.top_layer),
            snapshot_of: (volume.snapshot_of != 0).then_some(VolumeId(volume.snapshot_of)),
            cloned_from: (volume.cloned_from != 0).then_some(VolumeId(volume.cloned_from)),
            frozen: volume.frozen.map(|frozen| Frozen {
                since: MapVersion(frozen.since),
                snapshot: VolumeHandle(frozen.snapshot_layer),
            }),
            tokens: volume.attached_as.into_iter().map(FencingToken).collect(),
            access: Access::from_message(volume.access).ok_or(MapError { field: "volumes.access", entry })?,
            owner: volume.owner,
            libvirt_pool: volume.libvirt_pool,
            last_home: (volume.last_home != 0).then_some(NodeId(volume.last_home)),
            last_opener: (volume.last_opener != 0).then_some(NodeId(volume.last_opener)),
            has_id_serial: volume.has_id_serial,
            erasing_since: (volume.erasing_since != 0).then_some(MapVersion(volume.erasing_since)),
            is_claimed: volume.is_claimed,
            is_leaving: volume.is_leaving,
            cold_after_ms: volume.cold_after_ms,
            was_compressed: volume.was_compressed,
            has_lost_blocks: volume.has_lost_blocks,
            lost_groups: volume.lost_groups.into_iter().map(GroupId).collect(),
            writers_since: (volume.writers_since != 0).then_some(MapVersion(volume.writers_since)),
            compression: Compression::from_message(volume.compression)
                .ok_or(MapError { field: "volumes.compression", entry })?,
            priority: Priority::from_message(volume.priority)
                .ok_or(MapError { field: "volumes.priority", entry })?,
        })
    }
}

impl From<&Volume> for proto::Volume {
    fn from(volume: &Volume) -> Self {
        Self {
            id: volume.id.0,
            name: volume.name.clone(),
            lineage: volume.lineage.0,
            layer: volume.handle.0,
            size_bytes: volume.size_bytes,
            pool: u32::from(volume.pool.0),
            durability: volume.durability.to_message(),
            policy: volume.policy.clone(),
            created_unix_ms: volume.created_unix_ms,
            attached_nodes: volume.attached_nodes.iter().map(|node| node.0).collect(),
            limits: (volume.limits != Limits::default()).then(|| volume.limits.into()),
            top_layer: volume.top.0,
            snapshot_of: volume.snapshot_of.map_or(0, |volume| volume.0),
            cloned_from: volume.cloned_from.map_or(0, |snapshot| snapshot.0),
            frozen: volume
                .frozen
                .map(|frozen| proto::Frozen { since: frozen.since.0, snapshot_layer: frozen.snapshot.0 }),
            attached_as: volume.tokens.iter().map(|token| token.0).collect(),
            access: volume.access.to_message(),
            owner: volume.owner.clone(),
            libvirt_pool: volume.libvirt_pool.clone(),
            last_home: volume.last_home.map_or(0, |node| node.0),
            last_opener: volume.last_opener.map_or(0, |node| node.0),
            has_id_serial: volume.has_id_serial,
            erasing_since: volume.erasing_since.map_or(0, |since| since.0),
            is_claimed: volume.is_claimed,
            is_leaving: volume.is_leaving,
            cold_after_ms: volume.cold_after_ms,
            was_compressed: volume.was_compressed,
            has_lost_blocks: volume.has_lost_blocks,
            lost_groups: volume.lost_groups.iter().map(|group| group.0).collect(),
            writers_since: volume.writers_since.map_or(0, |since| since.0),
            nvme: volume.nvme.as_deref().cloned(),
            compression: volume.compression.to_message(),
            priority: volume.priority.to_message(),
        }
    }
}
