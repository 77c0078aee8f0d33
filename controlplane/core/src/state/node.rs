//! Commands about nodes and their data processes.

mod table;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{BootId, GroupId, Incarnation, NodeId, ShardIndex, StoreId};
use xsan_formats::limits::NODES_MAX;
use xsan_formats::map::{DamagedStore, DataProcess, Group, Member, Node, Store, Volume, change_where};

use super::command::{
    AddNode, CommandError, DataStarted, NewNode, Reply, SetAddress, SetClientAddresses, StoreFailed,
};
use super::error::StateError;
use super::roster::Edit;
use super::{ClusterState, Touched, check_name};
pub use table::{Departure, Nodes};

impl ClusterState {
    /// Adds a node. The first node names the cluster.
    /// A repeated request of the same node gets the same id.
    pub(super) fn add_node(&mut self, command: &AddNode, touched: &mut Touched) -> Result<Reply, StateError> {
        let new = NewNode::try_from(command)?;
        check_name("cluster", &new.cluster_id)?;
        check_name("node", &new.name)?;
        if !new.failure_domain.is_empty() {
            check_name("failure domain", &new.failure_domain)?;
        }
        let founding = self.map.cluster_id.is_empty();
        if founding && !new.founder {
            return Err(StateError::NotFounded);
        }
        if !founding && self.map.cluster_id != new.cluster_id {
            return Err(StateError::ClusterIdMismatch {
                found: new.cluster_id.clone(),
                expected: self.map.cluster_id.clone(),
            });
        }
        if let Some(node) = self.map.node_named(&new.name) {
            let same = self.nodes.instance(node.id) == new.instance;
            let taken = StateError::NodeIdTaken { name: new.name.clone() };
            return if same { Ok(Reply::Node(node.id)) } else { Err(taken) };
        }
        if !founding && new.feature_level < self.feature_level() {
            let (name, highest) = (new.name.clone(), new.feature_level);
            return Err(StateError::ReleaseTooOld { name, highest, level: self.feature_level() });
        }
        if self.map.nodes.len() >= NODES_MAX {
            return Err(StateError::ClusterFull);
        }
        let id = self.next.node;
        self.next.node = NodeId(id.0.checked_add(1).ok_or(StateError::IdsUsedUp { what: "node" })?);
        if founding {
            self.map.cluster_id = new.cluster_id.clone();
            self.map.feature_level = new.feature_level;
            if command.has_auto_homes && new.feature_level >= FeatureLevel::AUTO_HOMES {
                self.policies.give_auto_homes(touched)?;
            }
        }
        let node = Node {
            id,
            name: new.name.clone(),
            address: new.address,
            client_addresses: Vec::new(),
            control_port: new.control_port,
            failure_domain: new.failure_domain.clone(),
            voter: self.nodes.votes(id),
            data: None,
        };
        self.map.nodes.insert(id, node);
        self.nodes.add(id, new.instance, touched);
        self.identities.admit(
            &self.map.nodes[&id],
            command,
            founding,
            &mut Edit::new(self.next_version(), touched),
        )?;
        Ok(Reply::Node(id))
    }

    /// Records the address at which a node runs now. Its replicas stay, because groups name nodes by their ids.
    ///
    /// Another node may still have that address in the map: it may be down, or about to report its own.
    pub(super) fn set_address(
        &mut self,
        command: &SetAddress,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = NodeId(command.node);
        let address = command.address.parse().map_err(|_| CommandError::Field { field: "address" })?;
        let port =
            u16::try_from(command.control_port).map_err(|_| CommandError::Field { field: "control_port" })?;
        let node = self.map.nodes.get_mut(&id).ok_or(StateError::NodeNotFound { node: id })?;
        if (node.address, node.control_port) != (address, port) {
            (node.address, node.control_port) = (address, port);
            touched.nodes.insert(id);
            self.identities.readdress(
                id,
                address.to_string(),
                port,
                &mut Edit::new(self.next_version(), touched),
            );
        }
        Ok(Reply::Done)
    }

    /// Records the further addresses on which a node serves clients.
    pub(super) fn set_client_addresses(
        &mut self,
        command: &SetClientAddresses,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let (id, is_allowed) = (NodeId(command.node), self.feature_level() >= FeatureLevel::GUARDS);
        let addresses: Result<Vec<_>, _> = command.addresses.iter().map(|address| address.parse()).collect();
        let addresses = addresses.map_err(|_| CommandError::Field { field: "addresses" })?;
        let node = self.map.nodes.get_mut(&id).ok_or(StateError::NodeNotFound { node: id })?;
        if is_allowed && node.client_addresses != addresses {
            node.client_addresses = addresses;
            touched.nodes.insert(id);
        }
        Ok(Reply::Done)
    }

    /// Registers a new incarnation of a data process, in place of `replaces`.
    /// A late command of an ended incarnation is refused, so it cannot replace the one that serves.
    ///
    /// A process may register twice: while it opens its stores, and when they are open.
    /// The volumes that it has opened in between stay attached.
    /// From level `DEVICE_CHANGES` on, it registers again whenever its devices change.
    pub(super) fn data_started(
        &mut self,
        command: &DataStarted,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = NodeId(command.node);
        let process = command.process.clone().ok_or(CommandError::Field { field: "process" })?;
        let mut process =
            DataProcess::from_message(process, u64::from(command.node)).map_err(CommandError::from)?;
        let has_devices = self.feature_level() >= FeatureLevel::DEVICE_CHANGES;
        for store in process.stores.iter_mut().filter(|_| !has_devices) {
            (store.encrypted, store.leaving) = (false, false);
        }
        let process = &process;
        let mut damaged_stores: Vec<_> =
            command.damaged_stores.iter().cloned().map(DamagedStore::from).collect();
        let replaces = (command.replaces != 0).then_some(Incarnation(command.replaces));
        let earlier_stores = self.stores_at(id).to_vec();
        let node = self.map.nodes.get_mut(&id).ok_or(StateError::NodeNotFound { node: id })?;
        let present = node.data.as_ref().map(|data| data.incarnation);
        let is_new = present != Some(process.incarnation);
        let was_opening = node.data.as_ref().is_some_and(|data| data.opens_stores);
        if !is_new && (process.opens_stores || !was_opening) {
            // The link is connected again, or the devices have changed. Keep the repaired groups and failed stores known by now.
            if let Some(data) =
                node.data.as_mut().filter(|data| has_devices && has_other_devices(data, process))
            {
                let merged = |new: &Store| match data.stores.iter().find(|known| known.id == new.id) {
                    Some(known) => Store { encrypted: new.encrypted, leaving: new.leaving, ..known.clone() },
                    None => new.clone(),
                };
                data.stores = process.stores.iter().map(merged).collect();
                if self.feature_level() >= FeatureLevel::RETURNING_DISKS {
                    let is_new = |store: &&Store| earlier_stores.iter().all(|known| known.id != store.id);
                    let opened = Vec::from_iter(process.stores.iter().filter(is_new).cloned());
                    damaged_stores.retain(|damaged| opened.iter().any(|store| store.id == damaged.store));
                    self.note_losses(id, &opened, &damaged_stores, touched);
                }
                self.drop_lost_keepers(id, &earlier_stores, touched);
                touched.nodes.insert(id);
            }
            return Ok(Reply::Done);
        }
        if is_new && present != replaces {
            return Err(StateError::LifeNotRegistered { name: node.name.clone() });
        }
        if process.opens_stores {
            node.data = Some(with_earlier_stores(process, node.data.take()));
        } else {
            node.data = Some(process.clone());
            self.note_losses(id, &process.stores, &damaged_stores, touched);
            self.drop_lost_keepers(id, &earlier_stores, touched);
        }
        touched.nodes.insert(id);
        if is_new {
            // The gateway sessions of the earlier incarnation have ended.
            self.detach_all(id, touched);
            self.trust_links_of(id, touched);
        }
        Ok(Reply::Done)
    }

    /// Records which replicas may lack writes, according to a process that has just opened these stores.
    fn note_losses(
        &mut self,
        id: NodeId,
        opened: &[Store],
        damaged_stores: &[DamagedStore],
        touched: &mut Touched,
    ) {
        // A group that the store does not list counts as damaged too: its records may be the lost ones.
        // The store forgets its damage once it has recovered the groups that it lists.
        // So an unlisted group stays damaged here until this node has been its learner and was promoted.
        let lost = |group: &&Group| {
            group.replicas().filter(|member| member.node == id).any(|member| {
                let store = damaged_stores.iter().find(|store| store.store == member.store);
                self.nodes.is_damaged(id, group.id)
                    || store.is_some_and(|store| !store.intact_groups.contains(&group.id))
            })
        };
        let lost = self.map.groups.values().filter(lost).map(|group| group.id).collect();
        self.nodes.set_damaged(id, lost, touched);
        for store in opened.iter().filter(|store| store.failed_before) {
            self.mark_possible_loss(id, store.id, touched);
        }
    }

    /// Marks a store as failed. Ignores late reports of an earlier incarnation.
    pub(super) fn store_failed(
        &mut self,
        command: &StoreFailed,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let (id, incarnation, store) =
            (NodeId(command.node), Incarnation(command.incarnation), StoreId(command.store));
        let node = self.map.nodes.get_mut(&id).ok_or(StateError::NodeNotFound { node: id })?;
        let data = node.data.as_mut().filter(|data| data.incarnation == incarnation);
        let store = data.and_then(|data| data.stores.iter_mut().find(|s| s.id == store && !s.failed));
        let Some(store) = store else { return Ok(Reply::Done) };
        store.failed = true;
        touched.nodes.insert(id);
        let store = store.id;
        self.mark_possible_loss(id, store, touched);
        self.drop_lost_keepers(id, &[], touched);
        Ok(Reply::Done)
    }

    /// Marks the members on a store as possibly lacking writes, with boot id 0.
    ///
    /// A failed flush may have lost the writes that it covered.
    /// After a restart the device may work again, but its data must not count as complete.
    /// So its members are treated like those of a host that lost power.
    fn mark_possible_loss(&mut self, id: NodeId, store: StoreId, touched: &mut Touched) {
        let is_lost = |member: &Member| member.node == id && member.store == store;
        change_where(
            &mut self.map.groups,
            |group| group.replicas().any(is_lost),
            |group| {
                let members = group.members.iter_mut().chain(&mut group.former).chain(&mut group.dropped);
                members.filter(|member| is_lost(member)).for_each(|member| member.boot_id = BootId(0));
                touched.groups.insert(group.id);
            },
        );
    }

    pub(super) fn node(&self, node: NodeId) -> Result<&Node, StateError> {
        self.map.nodes.get(&node).ok_or(StateError::NodeNotFound { node })
    }

    /// Ends all attachments of a node.
    pub(super) fn detach_all(&mut self, id: NodeId, touched: &mut Touched) {
        let is_attached = |volume: &Volume| volume.attached_nodes.contains(&id);
        self.map.volumes.change_where(is_attached, |volume| {
            volume.detach(id);
            touched.volumes.insert(volume.id);
        });
    }

    /// The registered incarnation of the node's data process.
    pub fn registered(&self, node: NodeId) -> Option<Incarnation> {
        self.map.nodes.get(&node)?.data.as_ref().map(|data| data.incarnation)
    }

    pub fn is_registered(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.registered(node) == Some(incarnation)
    }

    /// Whether the node's registered data process has not opened its stores yet.
    pub fn opens_stores(&self, node: NodeId) -> bool {
        self.map.nodes.get(&node).and_then(|node| node.data.as_ref()).is_some_and(|data| data.opens_stores)
    }

    /// Whether a `DataStarted` is due for this process of the node.
    pub fn must_register(&self, node: NodeId, process: &DataProcess) -> bool {
        let is_registered = self.is_registered(node, process.incarnation);
        if process.opens_stores {
            !is_registered && self.feature_level() >= FeatureLevel::POLICIES
        } else {
            let known = self.map.nodes.get(&node).and_then(|node| node.data.as_ref());
            let has_changed = known.is_some_and(|known| has_other_devices(known, process));
            !is_registered
                || self.opens_stores(node)
                || has_changed && self.feature_level() >= FeatureLevel::DEVICE_CHANGES
        }
    }

    /// Clears the damage of a promoted learner, which has all writes of `group` again.
    /// Does nothing if another incarnation is registered now: that one reported its own damage.
    pub(super) fn clear_damage(&mut self, replica: &Member, group: GroupId, touched: &mut Touched) {
        if self.is_registered(replica.node, replica.incarnation) {
            self.nodes.clear_damage(replica.node, group, touched);
        }
    }
}

/// Whether a process with open stores has other ones than the map knows, or uses them in another way.
fn has_other_devices(known: &DataProcess, process: &DataProcess) -> bool {
    let usage = |store: &Store| (store.id, store.encrypted, store.leaving);
    !process.opens_stores && !known.stores.iter().map(usage).eq(process.stores.iter().map(usage))
}

/// The map's record of a process that still opens its stores.
///
/// Placement must see the same stores as while the node was down. Otherwise it would rebuild their replicas elsewhere.
fn with_earlier_stores(process: &DataProcess, earlier: Option<DataProcess>) -> DataProcess {
    let Some(DataProcess { boot_id, mut stores, .. }) = earlier else { return process.clone() };
    // The process may have fewer shards than the earlier one.
    stores.iter_mut().for_each(|store| store.shard = ShardIndex(0));
    DataProcess { boot_id, stores, ..process.clone() }
}

#[cfg(test)]
mod tests;
