//! The records of all guests, and of their hosts.
//!
//! Changed by the commands in `state::guests`.
//!
//! Invariant: the indexes have exactly the volumes and the hosts of the records.

use std::sync::Arc;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::limits::GUESTS_MAX;
use xsan_formats::map::ClusterMap;
use xsan_formats::proto::{GuestHost, GuestRecord};

use crate::state::Touched;
use crate::state::error::StateError;
use crate::state::image::Key;
use crate::state::invariants::{Checked, rules_of};

/// A UUID as a number.
pub type GuestId = u128;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Guests {
    records: OrdMap<GuestId, Arc<GuestRecord>>,
    by_volume: OrdSet<(VolumeId, GuestId)>,
    by_host: OrdSet<(NodeId, GuestId)>,
    hosts: OrdMap<NodeId, Arc<GuestHost>>,
}

/// Takes the form that libvirt prints.
pub fn id_of(uuid: &str) -> Option<GuestId> {
    GuestId::from_str_radix(&uuid.replace('-', ""), 16).ok().filter(|_| uuid.len() == 36)
}

impl Guests {
    pub fn iter(&self) -> impl Iterator<Item = &GuestRecord> {
        self.records.values().map(|record| &**record)
    }

    pub fn count(&self) -> usize {
        self.records.len()
    }

    pub fn get(&self, uuid: &str) -> Option<&GuestRecord> {
        self.numbered(id_of(uuid)?)
    }

    /// Finds a guest by its UUID, or by a name that no other guest has.
    pub fn named(&self, name: &str) -> Result<&GuestRecord, StateError> {
        let same = || Vec::from_iter(self.iter().filter(|guest| guest.name() == name));
        match self.get(name).map_or_else(same, |guest| vec![guest])[..] {
            [] => Err(StateError::GuestNotFound { name: name.to_owned() }),
            [only] => Ok(only),
            ref all => {
                let uuids = Vec::from_iter(all.iter().map(|guest| guest.uuid.as_str())).join(", ");
                let problem = format!("several guests have this name; use one of their UUIDs: {uuids}");
                Err(StateError::CatalogInvalid { what: "guest", name: name.to_owned(), problem })
            }
        }
    }

    pub fn at(&self, node: NodeId) -> impl Iterator<Item = &GuestRecord> {
        self.by_host.range((node, 0)..=(node, GuestId::MAX)).map(|(_, id)| &*self.records[id])
    }

    /// The guests that have a volume as a disk or backing file.
    pub fn of(&self, volume: VolumeId) -> impl Iterator<Item = &GuestRecord> {
        self.by_volume.range((volume, 0)..=(volume, GuestId::MAX)).map(|(_, id)| &*self.records[id])
    }

    /// Whether a guest reaches a volume by the socket whose name lacks the cluster.
    pub fn has_bare_socket(&self, volume: VolumeId) -> bool {
        let mut images = self.of(volume).flat_map(|guest| &guest.seen().images);
        images.any(|image| image.volume == volume.0 && image.bus == "vhost-user" && !image.has_cluster_socket)
    }

    pub fn host(&self, node: NodeId) -> Option<&GuestHost> {
        self.hosts.get(&node).map(|host| &**host)
    }

    /// The records that both tables have, and that differ: the earlier one first.
    pub fn changes_since<'a>(&'a self, earlier: &'a Self) -> Vec<(&'a GuestRecord, &'a GuestRecord)> {
        let changed = |item: DiffItem<'a, 'a, GuestId, Arc<GuestRecord>>| match item {
            DiffItem::Update { old, new } => Some((&**old.1, &**new.1)),
            DiffItem::Add(..) | DiffItem::Remove(..) => None,
        };
        earlier.records.diff(&self.records).filter_map(changed).collect()
    }

    pub(in crate::state) fn ids(&self) -> impl Iterator<Item = GuestId> {
        self.records.keys().copied()
    }

    pub(in crate::state) fn numbered(&self, id: GuestId) -> Option<&GuestRecord> {
        self.records.get(&id).map(|record| &**record)
    }

    /// Adds or replaces a record. Returns `false` if its UUID is none.
    pub(in crate::state) fn put(&mut self, record: GuestRecord, touched: &mut Touched) -> bool {
        let Some(id) = id_of(&record.uuid) else { return false };
        if self.numbered(id) != Some(&record) {
            self.remove(&record.uuid, touched);
            self.by_volume.extend(record.volumes().map(|volume| (volume, id)));
            self.by_host.insert((NodeId(record.node), id));
            self.records.insert(id, Arc::new(record));
            touched.guests.insert(id);
        }
        true
    }

    pub(super) fn remove(&mut self, uuid: &str, touched: &mut Touched) {
        let Some((id, record)) = id_of(uuid).and_then(|id| self.records.remove_with_key(&id)) else { return };
        for volume in record.volumes() {
            self.by_volume.remove(&(volume, id));
        }
        self.by_host.remove(&(NodeId(record.node), id));
        touched.guests.insert(id);
    }

    pub(in crate::state) fn set_host(
        &mut self,
        node: NodeId,
        host: Option<GuestHost>,
        touched: &mut Touched,
    ) {
        if self.host(node) != host.as_ref() {
            self.hosts.remove(&node);
            self.hosts.extend(host.map(|host| (node, Arc::new(host))));
            touched.nodes.insert(node);
        }
    }

    pub(in crate::state) fn check(&self, map: &ClusterMap) -> Checked {
        let is_node = |node: &u32| map.nodes.contains_key(&NodeId(*node));
        rules_of(Key::Head)("guests are within the limit", self.count() <= GUESTS_MAX)?;
        rules_of(Key::Head)("hosts are nodes of the map", self.hosts.keys().all(|node| is_node(&node.0)))?;
        self.records.iter().try_for_each(|(id, guest)| {
            let rule = rules_of(Key::Guest(*id));
            rule("its images are volumes", guest.volumes().all(|id| map.volumes.contains_key(&id)))?;
            rule("only a protected guest outlives its node", is_node(&guest.node) || guest.is_protected())?;
            rule("only a protected guest is wanted", !guest.is_wanted || guest.is_protected())?;
            let is_former = |node: &u32| is_node(node) && *node != guest.node;
            rule("its former hosts are other nodes", guest.former_nodes.iter().all(is_former))?;
            rule("it migrates to another node", guest.migration.iter().all(|one| is_former(&one.to)))
        })
    }
}
