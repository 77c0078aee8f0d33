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

mod table;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::proto::VolumeClient;

use super::attach::check_owner;
use super::command::{ClientOfVolume, CommandError, Reply};
use super::error::StateError;
use super::{ClusterState, Touched};
pub use table::{Clients, is_connected};

impl ClusterState {
    pub const fn clients(&self) -> &Clients {
        &self.clients
    }

    /// Names a client for an operator, for example `client web-7 at node-001`.
    pub fn describe_client(&self, client: &VolumeClient) -> String {
        let node = self.node_name(NodeId(client.node));
        match client.pid {
            0 => format!("client {} at {node}", client.owner),
            pid => format!("process {pid} on the host of {node}"),
        }
    }

    /// Refuses an open that may be the return of an outdated client. QEMU returns only to the same node.
    pub fn check_not_outdated(&self, name: &str, client: &VolumeClient) -> Result<(), StateError> {
        match self.clients.outdated_as(name, client) {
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
        if new.writer != 0 && self.feature_level() >= FeatureLevel::SAFE_DEFAULTS {
            self.add_writer(id, new, touched)?;
        } else if self.feature_level() >= FeatureLevel::GUARDS && is_connected(volume, new) {
            self.clients.add(volume, &VolumeClient { writer: 0, ..new.clone() }, touched);
        }
        Ok(Reply::Done)
    }

    /// Forgets a client whose process has ended, or a writer whose sessions have.
    pub(super) fn forget_client(
        &mut self,
        command: &ClientOfVolume,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let ended = command.client.as_ref().ok_or(CommandError::Field { field: "client" })?;
        if ended.writer != 0 && self.feature_level() >= FeatureLevel::SAFE_DEFAULTS {
            let is_meant = |client: &VolumeClient| {
                (client.node, client.token, client.writer) == (ended.node, ended.token, ended.writer)
            };
            self.drop_clients(VolumeId(command.volume), is_meant, touched);
            return Ok(Reply::Done);
        }
        let is_meant = |client: &VolumeClient| (client.node, client.run) == (ended.node, ended.run);
        // A child of the process may still write through its connection.
        let token = self
            .map
            .volumes
            .get(&VolumeId(command.volume))
            .and_then(|volume| volume.token_for(NodeId(ended.node)));
        let writes =
            |client: &VolumeClient| client.writer != 0 && token.is_some_and(|token| token.0 == client.token);
        self.drop_clients(VolumeId(command.volume), |client| is_meant(client) && !writes(client), touched);
        self.clients.forget_outdated(is_meant, touched);
        Ok(Reply::Done)
    }

    /// Forgets the clients of a node that leaves the cluster. They cannot come back.
    pub(super) fn forget_clients_at(&mut self, node: NodeId, touched: &mut Touched) {
        for id in self.clients.volumes() {
            self.drop_clients(id, |client| client.node == node.0, touched);
        }
        self.clients.forget_outdated(|client| client.node == node.0, touched);
    }

    /// Ends records. The last absent client takes the ownership of an unused volume with it.
    fn drop_clients(
        &mut self,
        id: VolumeId,
        is_meant: impl Fn(&VolumeClient) -> bool,
        touched: &mut Touched,
    ) {
        let was_expected = self.has_absent_clients(id);
        self.clients.forget(id, is_meant, touched);
        let is_wanted = self.has_absent_clients(id)
            || self.volumes.is_reserved(id)
            || self.holds.valid(id).next().is_some();
        if was_expected && !is_wanted && self.map.volumes[&id].attached_nodes.is_empty() {
            self.map.volumes[&id].owner.clear();
        }
    }

    pub(super) fn has_absent_clients(&self, id: VolumeId) -> bool {
        self.map.volumes.get(&id).is_some_and(|volume| self.clients.absent(volume).next().is_some())
    }

    /// Called before the name of a volume gets another content, or none.
    pub(super) fn outdate_clients(&mut self, id: VolumeId, touched: &mut Touched) {
        if let Some(volume) = self.map.volumes.get(&id) {
            self.clients.outdate_all(volume, touched);
        }
    }
}

#[cfg(test)]
mod tests;
