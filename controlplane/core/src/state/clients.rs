//! Clients that have not closed their volumes. The records begin at feature level `GUARDS`.
//!
//! An attachment ends with its data process, but QEMU connects again only for its next request.
//! Such a client is *absent*. Guests of libvirt and files of pools need no record: they have holds and locks.
//!
//! 1. The node records each client before it answers the open (`xsan_controlplane::link::clients`).
//! 2. The record ends when the node's last client closes the volume, or when the client's process is known to have ended.
//! 3. An absent client refuses the changes that a connected one refuses, until it is fenced or a takeover dismisses it.
//! 4. If the volume then gets another content, the client is *outdated*. Its opens fail until the next takeover.
//!
//! NBD does not distinguish a reconnection from a new client. So a client on another host is known only by its owner.
//!
//! Invariant: a record leaves `clients` only by step 2 or 4, by the client's return, or with its node.

use std::sync::Arc;

use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{FencingToken, NodeId, VolumeId};
use xsan_protocol::map::Volume;
use xsan_protocol::proto::volume_client::Standing;
use xsan_protocol::proto::{OutdatedClient, VolumeClient};

use super::attach::check_owner;
use super::command::{ClientOfVolume, CommandError, Reply};
use super::error::StateError;
use super::{ClusterState, Touched};

/// Records of one volume, and outdated clients of the cluster. The oldest record gives way to a further one.
const CLIENTS_MAX: usize = 256;

/// Whether the attachment that a client has used still exists.
pub fn is_connected(volume: &Volume, client: &VolumeClient) -> bool {
    volume.token_for(NodeId(client.node)) == Some(FencingToken(client.token))
}

/// Whether two records may describe the same program.
fn may_be_same(a: &VolumeClient, b: &VolumeClient) -> bool {
    if a.run != 0 && b.run != 0 { a.run == b.run } else { a.owner == b.owner }
}

impl ClusterState {
    /// The clients that have not closed a volume, oldest first.
    pub fn clients(&self, volume: VolumeId) -> &[VolumeClient] {
        self.clients.get(&volume).map_or(&[], Vec::as_slice)
    }

    /// The clients that protect a volume although they are not connected.
    pub fn absent_clients<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = &'a VolumeClient> {
        let is_absent =
            |client: &&VolumeClient| client.standing() == Standing::Expected && !is_connected(volume, client);
        self.clients(volume.id).iter().filter(is_absent)
    }

    /// The records of processes on a node's host that no detach will end soon.
    pub fn lingering_clients(&self, node: NodeId) -> impl Iterator<Item = ClientOfVolume> {
        let recorded = self.clients.iter().flat_map(|(id, clients)| {
            let lingers = |client: &&VolumeClient| {
                clients.len() > 1
                    || self.map.volumes.get(id).is_none_or(|volume| !is_connected(volume, client))
            };
            clients.iter().filter(lingers).map(|client| (id.0, client))
        });
        let outdated = self.outdated_clients.iter().filter_map(|one| Some((0, one.client.as_ref()?)));
        recorded
            .chain(outdated)
            .filter(move |(_, client)| client.node == node.0 && client.run != 0)
            .map(|(volume, client)| ClientOfVolume { volume, client: Some(client.clone()) })
    }

    /// Names a client for an operator, for example `client web-7 at node-001`.
    pub fn describe_client(&self, client: &VolumeClient) -> String {
        let node = self.node_name(NodeId(client.node));
        match client.pid {
            0 => format!("client {} at {node}", client.owner),
            pid => format!("process {pid} on the host of {node}"),
        }
    }

    /// Refuses a change that an absent client would not notice.
    pub(super) fn check_no_absent_client(&self, volume: &Volume) -> Result<(), StateError> {
        let clients = Vec::from_iter(self.absent_clients(volume).map(|client| self.describe_client(client)));
        if clients.is_empty() {
            Ok(())
        } else {
            Err(StateError::ClientsAbsent { name: volume.name.clone(), clients })
        }
    }

    /// Refuses an open that may be the return of an outdated client. QEMU returns only to the same node.
    pub fn check_not_outdated(&self, name: &str, client: &VolumeClient) -> Result<(), StateError> {
        let mut outdated =
            self.outdated_clients.iter().filter(|one| one.name == name).filter_map(|one| one.client.as_ref());
        match outdated
            .find(|old| (old.node, &old.owner) == (client.node, &client.owner) && may_be_same(old, client))
        {
            Some(old) => {
                Err(StateError::ClientOutdated { name: name.to_owned(), client: self.describe_client(old) })
            }
            None => Ok(()),
        }
    }

    /// Records a client that has opened a volume. Does nothing if its attachment has ended meanwhile.
    pub(super) fn add_client(
        &mut self,
        command: &ClientOfVolume,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = VolumeId(command.volume);
        let new = command.client.as_ref().ok_or(CommandError::Field { field: "client" })?;
        let volume = self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?;
        check_owner(&new.owner)?;
        self.check_not_outdated(&volume.name, new)?;
        if self.feature_level() < FeatureLevel::GUARDS || !is_connected(volume, new) {
            return Ok(Reply::Done);
        }
        let mut clients = self.clients(id).to_vec();
        // A known process has returned only if this is surely the same one.
        let has_returned =
            |old: &VolumeClient| if old.run == 0 { old.owner == new.owner } else { old.run == new.run };
        clients.retain(|old| is_connected(volume, old) || !has_returned(old));
        if !clients.contains(new) {
            clients.push(new.clone());
        }
        clients.drain(..clients.len().saturating_sub(CLIENTS_MAX));
        self.set_clients(id, clients, touched);
        Ok(Reply::Done)
    }

    /// Forgets a client whose process has ended.
    pub(super) fn forget_client(
        &mut self,
        command: &ClientOfVolume,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let ended = command.client.as_ref().ok_or(CommandError::Field { field: "client" })?;
        let is_meant = |client: &VolumeClient| (client.node, client.run) == (ended.node, ended.run);
        self.drop_clients(VolumeId(command.volume), is_meant, touched);
        self.drop_outdated(|one| one.client.as_ref().is_some_and(is_meant), touched);
        Ok(Reply::Done)
    }

    /// Forgets the clients of a node that leaves the cluster. They cannot come back.
    pub(super) fn forget_clients_at(&mut self, node: NodeId, touched: &mut Touched) {
        for id in Vec::from_iter(self.clients.keys().copied()) {
            self.drop_clients(id, |client| client.node == node.0, touched);
        }
        self.drop_outdated(|one| one.client.as_ref().is_some_and(|client| client.node == node.0), touched);
    }

    /// Ends records. The last absent client takes the ownership of an unused volume with it.
    fn drop_clients(
        &mut self,
        id: VolumeId,
        is_meant: impl Fn(&VolumeClient) -> bool,
        touched: &mut Touched,
    ) {
        let was_expected = self.has_absent_clients(id);
        let clients = self.clients(id).iter().filter(|client| !is_meant(client)).cloned().collect();
        self.set_clients(id, clients, touched);
        let is_wanted =
            self.has_absent_clients(id) || self.is_reserved(id) || self.valid_holds(id).next().is_some();
        if was_expected && !is_wanted && self.map.volumes[&id].attached_nodes.is_empty() {
            self.map.volumes[&id].owner.clear();
        }
    }

    pub(super) fn has_absent_clients(&self, id: VolumeId) -> bool {
        self.map.volumes.get(&id).is_some_and(|volume| self.absent_clients(volume).next().is_some())
    }

    /// Called when an attachment ends, unless its data process has ended it. `is_forced`: the cluster has ended it.
    pub(super) fn on_attachment_ended(
        &mut self,
        id: VolumeId,
        (node, token): (NodeId, FencingToken),
        is_forced: bool,
        touched: &mut Touched,
    ) {
        let is_its = |client: &VolumeClient| (client.node, client.token) == (node.0, token.0);
        let mut clients = self.clients(id).to_vec();
        clients.retain(|client| is_forced || !is_its(client));
        clients
            .iter_mut()
            .filter(|client| is_its(client))
            .for_each(|client| client.set_standing(Standing::Fenced));
        self.set_clients(id, clients, touched);
    }

    /// Called before a takeover. `ends_attachments`: it also fences the connected clients.
    pub(super) fn dismiss_clients(&mut self, id: VolumeId, ends_attachments: bool, touched: &mut Touched) {
        let (volume, mut clients) = (self.map.volumes[&id].clone(), self.clients(id).to_vec());
        for client in clients.iter_mut().filter(|client| client.standing() == Standing::Expected) {
            if !is_connected(&volume, client) {
                client.set_standing(Standing::Dismissed);
            } else if ends_attachments {
                client.set_standing(Standing::Fenced);
            }
        }
        self.set_clients(id, clients, touched);
        self.drop_outdated(|one| one.name == volume.name, touched);
    }

    /// Called before the name of a volume gets another content, or none.
    pub(super) fn outdate_clients(&mut self, id: VolumeId, touched: &mut Touched) {
        self.outdate(id, self.clients(id).to_vec(), touched);
        self.set_clients(id, Vec::new(), touched);
    }

    /// Called when an owner opens an exclusive volume.
    ///
    /// A fenced owner whose process is unknown may open it again later: its host takes it back after a failover.
    pub(super) fn outdate_other_owners(&mut self, id: VolumeId, owner: &str, touched: &mut Touched) {
        let (own, mut others): (Vec<_>, Vec<_>) =
            self.clients(id).iter().cloned().partition(|client| client.owner == owner);
        others.retain(|client| client.standing() != Standing::Fenced || client.run != 0);
        self.outdate(id, others, touched);
        self.set_clients(id, own, touched);
    }

    fn outdate(&mut self, id: VolumeId, clients: Vec<VolumeClient>, touched: &mut Touched) {
        let Some(volume) = self.map.volumes.get(&id).filter(|_| !clients.is_empty()) else { return };
        let all = Arc::make_mut(&mut self.outdated_clients);
        all.extend(
            clients
                .into_iter()
                .map(|client| OutdatedClient { name: volume.name.clone(), client: Some(client) }),
        );
        all.drain(..all.len().saturating_sub(CLIENTS_MAX));
        touched.settings = true;
    }

    fn drop_outdated(&mut self, is_meant: impl Fn(&OutdatedClient) -> bool, touched: &mut Touched) {
        if self.outdated_clients.iter().any(&is_meant) {
            Arc::make_mut(&mut self.outdated_clients).retain(|one| !is_meant(one));
            touched.settings = true;
        }
    }

    fn set_clients(&mut self, id: VolumeId, clients: Vec<VolumeClient>, touched: &mut Touched) {
        if self.clients(id) == clients {
            return;
        }
        if clients.is_empty() {
            self.clients.remove(&id);
        } else {
            self.clients.insert(id, clients);
        }
        touched.volumes.insert(id);
    }
}

#[cfg(test)]
mod tests;
