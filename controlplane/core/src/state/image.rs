//! The cluster state as records: one per object for sled, all together for snapshots.
//!
//! Used by `raft::state_machine`.
//! A key is one letter and the id of the object, big-endian. A record is a message of `state.proto`.
//!
//! Invariants
//! - `ClusterState::load` rebuilds a state from all its records.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{GroupId, Layer, Lineage, MapVersion, NodeId, PoolId, VolumeId};
use xsan_formats::map::{MapError, Move, Pool, Volume, layer_message};
use xsan_formats::policy::Policy;
use xsan_formats::proto;

use super::attach::Claims;
use super::command::{SettingsChange, milliseconds};
use super::guests::GuestId;
use super::roster::Identities;
use super::settings::FILL_LIMIT_PERCENT;
use super::tasks::Tasks;
use super::{ClusterState, NextIds, Touched, lineage_of};
use crate::timing::{GROUP_COUNT_DELAY, GUEST_RESTART_DELAY, HOME_DELAY, LINK_TRUST_DELAY};

/// The key of a record of the applied state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    Head,
    Node(NodeId),
    Pool(PoolId),
    Group(GroupId),
    Volume(VolumeId),
    Policy(u32),
    /// The move of a lineage, and below level `JOINT_MERGES` its layers.
    Lineage(Lineage),
    Layer(Lineage, Layer),
    Catalog,
    Roster,
    Nvme,
    Mirror(u32),
    Guest(GuestId),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    #[error("a record cannot be decoded")]
    Encoding,
    #[error("a record has an unknown key of {length} bytes")]
    Key { length: usize },
    #[error("{0}")]
    Map(#[from] MapError),
    #[error("{field} is missing or out of range")]
    Field { field: &'static str },
}

impl Key {
    pub fn encode(self) -> Vec<u8> {
        let (letter, id) = match self {
            Self::Head => (b'h', 0),
            Self::Catalog => (b'c', 0),
            Self::Roster => (b's', 0),
            Self::Nvme => (b'e', 0),
            Self::Mirror(number) => (b'm', number),
            Self::Node(id) => (b'n', id.0),
            Self::Pool(id) => (b'p', u32::from(id.0)),
            Self::Group(id) => (b'g', id.0),
            Self::Volume(id) => (b'v', id.0),
            // The letter `p` is that of the pools.
            Self::Policy(id) => (b'r', id),
            Self::Lineage(id) => (b'l', u32::try_from(id.0).expect("a lineage has the number of a volume")),
            Self::Guest(id) => return [&b"u"[..], &id.to_be_bytes()].concat(),
            Self::Layer(id, layer) => {
                return [Self::Lineage(id).encode(), layer.0.to_be_bytes().into()].concat();
            }
        };
        let mut bytes = vec![letter];
        bytes.extend_from_slice(&id.to_be_bytes());
        bytes
    }
}

impl ClusterState {
    /// Returns the records of the head and of every touched object.
    /// The record of a deleted object is `None`.
    pub fn records(&self, touched: &Touched) -> Vec<(Key, Option<Vec<u8>>)> {
        let mut records = vec![(Key::Head, Some(self.head().encode_to_vec()))];
        let node = |id: &NodeId| (Key::Node(*id), self.node_record(*id).map(|r| r.encode_to_vec()));
        let pool = |id: &PoolId| {
            (Key::Pool(*id), self.map.pools.get(id).map(|p| proto::Pool::from(p).encode_to_vec()))
        };
        let group = |id: &GroupId| (Key::Group(*id), self.group_record(*id).map(|r| r.encode_to_vec()));
        let volume = |id: &VolumeId| (Key::Volume(*id), self.volume_record(*id).map(|r| r.encode_to_vec()));
        let policy = |id: &u32| (Key::Policy(*id), self.policy_record(*id).map(|r| r.encode_to_vec()));
        records.extend(touched.nodes.iter().map(node));
        records.extend(touched.pools.iter().map(pool));
        records.extend(touched.groups.iter().map(group));
        records.extend(touched.volumes.iter().map(volume));
        records.extend(touched.policies.iter().map(policy));
        for id in &touched.lineages {
            let layers = self.map.layers.of_lineage(*id).take_while(|_| !self.has_layer_records());
            let record = lineage_record(*id, layers, self.map.moves.get(id));
            records.push((Key::Lineage(*id), record.map(|r| r.encode_to_vec())));
        }
        for key @ &(id, layer) in &touched.layers {
            let record = lineage_record(id, self.map.layers.get(key).map(|parent| (layer, *parent)), None);
            records.push((Key::Layer(id, layer), record.map(|r| r.encode_to_vec())));
        }
        records.extend(touched.catalog.then(|| (Key::Catalog, Some(self.catalog.encode_to_vec()))));
        records.extend(touched.roster.then(|| (Key::Roster, Some(self.roster().encode_to_vec()))));
        records.extend(touched.nvme.then(|| (Key::Nvme, Some(self.nvme.encode_to_vec()))));
        let mirror =
            |number: &u32| (Key::Mirror(*number), self.mirrors.numbered(*number).map(Message::encode_to_vec));
        records.extend(touched.mirrors.iter().map(mirror));
        let guest = |id: &GuestId| (Key::Guest(*id), self.guests.numbered(*id).map(Message::encode_to_vec));
        records.extend(touched.guests.iter().map(guest));
        records
    }

    /// Returns all objects as touched.
    pub fn all(&self) -> Touched {
        Touched {
            nodes: self.map.nodes.keys().copied().collect(),
            pools: self.map.pools.keys().copied().collect(),
            groups: self.map.groups.keys().copied().collect(),
            volumes: self.map.volumes.keys().copied().collect(),
            policies: self.policies.records().keys().copied().collect(),
            lineages: match self.has_layer_records() {
                true => self.map.moves.keys().copied().collect(),
                false => self.lineages(),
            },
            layers: self.map.layers.keys().copied().take_while(|_| self.has_layer_records()).collect(),
            settings: true,
            catalog: self.has_catalog(),
            roster: self.has_roster(),
            nvme: self.nvme.version != 0,
            mirrors: self.mirrors.iter().map(|mirror| mirror.number).collect(),
            guests: self.guests.ids().collect(),
        }
    }

    pub fn image(&self) -> proto::StateImage {
        let mut groups: Vec<_> = self.map.groups.keys().copied().collect();
        groups.sort_unstable();
        let whole = |id| lineage_record(id, self.map.layers.of_lineage(id), self.map.moves.get(&id));
        proto::StateImage {
            head: Some(self.head()),
            nodes: self.map.nodes.keys().filter_map(|id| self.node_record(*id)).collect(),
            pools: self.map.pools.values().map(proto::Pool::from).collect(),
            groups: groups.into_iter().filter_map(|id| self.group_record(id)).collect(),
            volumes: self.map.volumes.keys().filter_map(|id| self.volume_record(*id)).collect(),
            policies: self.policies.records().keys().filter_map(|id| self.policy_record(*id)).collect(),
            lineages: self.lineages().into_iter().filter_map(whole).collect(),
            catalog: self.has_catalog().then(|| self.catalog().clone()),
            roster: self.has_roster().then(|| self.roster().clone()),
            nvme: (self.nvme.version != 0).then(|| proto::NvmeTable::clone(&self.nvme)),
            mirrors: self.mirrors.iter().cloned().collect(),
            guests: self.guests.iter().cloned().collect(),
        }
    }

    /// Earlier releases refuse a state with a record of the catalog.
    fn has_catalog(&self) -> bool {
        self.catalog.version != 0
    }

    fn has_roster(&self) -> bool {
        self.roster().version != 0
    }

    /// # Errors
    /// The image is damaged, or a newer release wrote it.
    pub fn from_image(image: proto::StateImage) -> Result<Self, ImageError> {
        let mut state = Self::default();
        state.load_head(image.head.ok_or(ImageError::Field { field: "head" })?)?;
        image.nodes.into_iter().try_for_each(|record| state.load_node(record))?;
        image.pools.into_iter().try_for_each(|pool| state.load_pool(pool))?;
        image.groups.into_iter().try_for_each(|record| state.load_group(record))?;
        image.volumes.into_iter().try_for_each(|record| state.load_volume(record))?;
        image.policies.into_iter().try_for_each(|record| state.load_policy(record))?;
        image.lineages.into_iter().try_for_each(|record| state.load_lineage(record))?;
        state.catalog = image.catalog.unwrap_or_default().into();
        state.nvme.load(image.nvme.unwrap_or_default());
        image.mirrors.into_iter().for_each(|mirror| state.load_mirror(mirror));
        image.guests.into_iter().try_for_each(|guest| state.load_guest(guest))?;
        state.identities = Identities::load(image.roster.unwrap_or_default());
        state.check()?;
        Ok(state)
    }

    /// Rebuilds the state from its records, in any order.
    ///
    /// # Errors
    /// A record is damaged, or the records contradict each other.
    pub fn load<'a>(records: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Result<Self, ImageError> {
        let mut state = Self::default();
        for (key, value) in records {
            match key.first() {
                Some(b'h') => state.load_head(decode(value)?)?,
                Some(b'n') => state.load_node(decode(value)?)?,
                Some(b'p') => state.load_pool(decode(value)?)?,
                Some(b'g') => state.load_group(decode(value)?)?,
                Some(b'v') => state.load_volume(decode(value)?)?,
                Some(b'r') => state.load_policy(decode(value)?)?,
                Some(b'c') => state.catalog = Arc::new(decode(value)?),
                Some(b's') => state.identities = Identities::load(decode(value)?),
                Some(b'e') => state.nvme.load(decode(value)?),
                Some(b'm') => state.load_mirror(decode(value)?),
                Some(b'u') => state.load_guest(decode(value)?)?,
                Some(b'l') => state.load_lineage(decode(value)?)?,
                _ => return Err(ImageError::Key { length: key.len() }),
            }
        }
        state.check()?;
        Ok(state)
    }

    /// Checks that the loaded records form a valid map and catalog.
    fn check(&self) -> Result<(), ImageError> {
        let mut volumes =
            self.catalog.stores.iter().flat_map(|store| [store.metadata_volume, store.data_volume]);
        let is_complete = volumes.all(|id| self.map.volumes.get(&VolumeId(id)).is_some());
        // A catalog without a version would not be saved.
        if !is_complete || !self.has_catalog() && *self.catalog != proto::Catalog::default() {
            return Err(ImageError::Field { field: "catalog" });
        } else if !self.has_roster() && *self.roster() != proto::Roster::default() {
            return Err(ImageError::Field { field: "roster" });
        } else if self.check_nvme().is_err() {
            return Err(ImageError::Field { field: "nvme" });
        } else if self.check_mirror_references().is_err() {
            return Err(ImageError::Field { field: "mirrors" });
        } else if self.guests.check(&self.map).is_err() {
            return Err(ImageError::Field { field: "guests" });
        }
        let map = xsan_formats::map::ClusterMap::try_from(proto::ClusterMap::from(&self.map))?;
        let is_named =
            |volume: &Volume| map.volume_named(&volume.name).is_some_and(|named| named.id == volume.id);
        if map == self.map && map.volumes.values().all(is_named) {
            Ok(())
        } else {
            Err(ImageError::Field { field: "volumes" })
        }
    }

    fn head(&self) -> proto::StateHead {
        proto::StateHead {
            map_version: self.map.version.0,
            cluster_id: self.map.cluster_id.clone(),
            next_node: self.next.node.0,
            next_volume: self.next.volume.0,
            next_pool: u32::from(self.next.pool.0),
            voters: self.nodes.voters(),
            down_out_interval_ms: milliseconds(self.settings.down_out_interval),
            scrub_bytes_per_second: Some(self.settings.scrub_bytes_per_second),
            scrub_interval_ms: Some(milliseconds(self.settings.scrub_interval)),
            deep_scrub_interval_ms: Some(milliseconds(self.settings.deep_scrub_interval)),
            demote_slow_nodes: self.settings.demote_slow_nodes,
            rebuild_weight: Some(self.settings.rebuild_weight).filter(|weight| *weight != 1),
            scrub_weight: Some(self.settings.scrub_weight).filter(|weight| *weight != 1),
            home_delay_ms: Some(self.settings.home_delay)
                .filter(|delay| *delay != HOME_DELAY)
                .map(milliseconds),
            link_trust_delay_ms: Some(self.settings.link_trust_delay)
                .filter(|delay| *delay != LINK_TRUST_DELAY)
                .map(milliseconds),
            group_count_delay_ms: Some(self.settings.group_count_delay)
                .filter(|delay| *delay != GROUP_COUNT_DELAY)
                .map(milliseconds),
            guest_restart_delay_ms: Some(self.settings.guest_restart_delay)
                .filter(|delay| *delay != GUEST_RESTART_DELAY)
                .map(milliseconds),
            distrust: (!self.distrust.is_empty()).then(|| self.distrust().into()),
            feature_level: self.map.feature_level.to_message(),
            fill_limit_percent: match self.settings.fill_limit_percent {
                FILL_LIMIT_PERCENT => 0,
                percent => u32::from(percent),
            },
            next_layer: self.map.layer_end.0,
            snapshots: self.freezes.all().iter().map(|freeze| freeze.new.clone().into()).collect(),
            frozen_since: self.freezes.all().iter().map(|freeze| freeze.since.0).collect(),
            claims: self.claims().iter().map(proto::Claim::from).collect(),
            lock_claims: self.locks.claims().iter().map(proto::LockClaim::from).collect(),
            tasks: self.tasks.all().to_vec(),
            succeeded_tasks: self.tasks.succeeded().to_vec(),
            outdated_clients: self.clients.outdated().to_vec(),
            fenced_clusters: self.nodes.former_clusters().to_vec(),
            nvme_known: self.map.nvme_known.0,
            last_drop: self.map.last_drop.0,
            nvme_awaited: self.nvme.awaited().0,
        }
    }

    fn node_record(&self, id: NodeId) -> Option<proto::NodeRecord> {
        let guest_host = self.guests.host(id).cloned();
        Some(proto::NodeRecord { guest_host, ..self.nodes.record(self.map.nodes.get(&id)?) })
    }

    fn group_record(&self, id: GroupId) -> Option<proto::GroupRecord> {
        Some(self.histories.record(self.map.groups.get(&id)?))
    }

    fn volume_record(&self, id: VolumeId) -> Option<proto::VolumeRecord> {
        Some(proto::VolumeRecord {
            volume: Some(self.map.volumes.get(&id)?.into()),
            locks: self.locks.of(id).iter().map(proto::FileLock::from).collect(),
            holds: self.holds.of(id).to_vec(),
            clients: self.clients.of(id).to_vec(),
            mirror: self.mirrors.number_of(id),
            ..self.volumes.record(id)
        })
    }

    fn policy_record(&self, id: u32) -> Option<proto::PolicyRecord> {
        Some(proto::PolicyRecord { id, policy: Some(self.policies.records().get(&id)?.into()) })
    }

    /// The lineages that have a record.
    fn lineages(&self) -> BTreeSet<Lineage> {
        let with_layers = self.map.layers.keys().map(|(lineage, _)| *lineage);
        with_layers.chain(self.map.moves.keys().copied()).collect()
    }

    fn load_head(&mut self, head: proto::StateHead) -> Result<(), ImageError> {
        let pool = u16::try_from(head.next_pool).map_err(|_| ImageError::Field { field: "next_pool" })?;
        let change = SettingsChange {
            down_out_interval: Some(head.down_out_interval_ms)
                .filter(|interval| *interval != 0)
                .map(Duration::from_millis),
            scrub_bytes_per_second: head.scrub_bytes_per_second,
            scrub_interval: head.scrub_interval_ms.map(Duration::from_millis),
            deep_scrub_interval: head.deep_scrub_interval_ms.map(Duration::from_millis),
            demote_slow_nodes: Some(head.demote_slow_nodes),
            rebuild_weight: head.rebuild_weight,
            scrub_weight: head.scrub_weight,
            home_delay: head.home_delay_ms.map(Duration::from_millis),
            link_trust_delay: head.link_trust_delay_ms.map(Duration::from_millis),
            group_count_delay: head.group_count_delay_ms.map(Duration::from_millis),
            guest_restart_delay: head.guest_restart_delay_ms.map(Duration::from_millis),
            fill_limit_percent: match head.fill_limit_percent {
                0 => None,
                percent => Some(u8::try_from(percent).map_err(|_| ImageError::Field { field: "settings" })?),
            },
        };
        // Set the feature level first: it decides which settings exist.
        self.map.feature_level = FeatureLevel::from_message(head.feature_level);
        self.change_settings(&change.into(), &mut Touched::default())
            .map_err(|_| ImageError::Field { field: "settings" })?;
        self.map.version = MapVersion(head.map_version);
        self.map.cluster_id = head.cluster_id;
        self.nodes.load_head(head.voters, head.fenced_clusters);
        self.next =
            NextIds { node: NodeId(head.next_node), volume: VolumeId(head.next_volume), pool: PoolId(pool) };
        self.map.lineage_end = lineage_of(self.next.volume);
        self.map.layer_end = Layer(head.next_layer);
        for (new, since) in head.snapshots.into_iter().zip(head.frozen_since) {
            self.freezes.begin(new.into(), MapVersion(since));
        }
        self.distrust = Arc::new((&head.distrust.unwrap_or_default()).into());
        self.clients.load_outdated(head.outdated_clients);
        self.claims = Claims::load(head.claims);
        self.locks.load_claims(head.lock_claims);
        self.tasks = Tasks::load(head.tasks, head.succeeded_tasks);
        self.map.nvme_known = MapVersion(head.nvme_known);
        self.map.last_drop = MapVersion(head.last_drop);
        self.nvme.await_map(MapVersion(head.nvme_awaited));
        self.publish_settings();
        Ok(())
    }

    fn load_guest(&mut self, record: proto::GuestRecord) -> Result<(), ImageError> {
        self.guests
            .put(record, &mut Touched::default())
            .then_some(())
            .ok_or(ImageError::Field { field: "guests" })
    }

    fn load_node(&mut self, mut record: proto::NodeRecord) -> Result<(), ImageError> {
        let (host, node) = (record.guest_host.take(), self.nodes.load(record)?);
        self.guests.set_host(node.id, host, &mut Touched::default());
        self.map.nodes.insert(node.id, node);
        Ok(())
    }

    fn load_pool(&mut self, pool: proto::Pool) -> Result<(), ImageError> {
        let pool = Pool::try_from(pool)?;
        self.map.pools.insert(pool.id, pool);
        Ok(())
    }

    fn load_group(&mut self, record: proto::GroupRecord) -> Result<(), ImageError> {
        let group = self.histories.load(record)?;
        self.map.groups.insert(group.id, group);
        Ok(())
    }

    fn load_volume(&mut self, mut record: proto::VolumeRecord) -> Result<(), ImageError> {
        let volume = Volume::try_from(record.volume.take().ok_or(ImageError::Field { field: "volume" })?)?;
        self.volumes.load(volume.id, &record);
        self.mirrors.mark(volume.id, record.mirror);
        self.clients.load(volume.id, record.clients);
        self.holds.load(volume.id, record.holds);
        self.locks.load(volume.id, record.locks);
        self.map.volumes.insert(volume.id, volume);
        Ok(())
    }

    fn load_mirror(&mut self, mirror: proto::Mirror) {
        self.mirrors.save(mirror, &mut Touched::default());
    }

    fn load_policy(&mut self, record: proto::PolicyRecord) -> Result<(), ImageError> {
        let policy = record.policy.and_then(Policy::from_message);
        self.policies.load(record.id, policy.ok_or(ImageError::Field { field: "policy" })?);
        Ok(())
    }

    fn load_lineage(&mut self, record: proto::LineageRecord) -> Result<(), ImageError> {
        for layer in record.layers {
            self.map.layers.insert((Lineage(layer.lineage), Layer(layer.layer)), layer.parent.map(Layer));
        }
        if let Some(one) = &record.moves {
            let (lineage, one) = Move::from_message(one)?;
            self.map.moves.insert(lineage, one);
        }
        Ok(())
    }
}

fn lineage_record(
    id: Lineage,
    layers: impl IntoIterator<Item = (Layer, Option<Layer>)>,
    moves: Option<&Move>,
) -> Option<proto::LineageRecord> {
    let layers =
        Vec::from_iter(layers.into_iter().map(|(layer, parent)| layer_message((&(id, layer), &parent))));
    let (is_known, moves) = (!layers.is_empty() || moves.is_some(), moves.map(|one| one.to_message(id)));
    is_known.then_some(proto::LineageRecord { lineage: id.0, layers, moves })
}

fn decode<M: Message + Default>(bytes: &[u8]) -> Result<M, ImageError> {
    M::decode(bytes).map_err(|_| ImageError::Encoding)
}
