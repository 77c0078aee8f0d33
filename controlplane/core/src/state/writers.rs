//! One writing host: the rule of volumes with the access `OneWriter`. It begins at feature level `SAFE_DEFAULTS`.
//!
//! Any client may open such a volume. A *writer* is an NVMe export that is not read-only, or a record in `clients`.
//! 1. Before a client's first write, its node opens the volume again. That fences the nodes that are dead (`attach`).
//! 2. The node adds a record with the number of the writer. The records and exports of other hosts refuse that.
//! 3. The record ends with the last writing session of its owner at that node, or like the record of any client.
//!
//! Holds and the locks of pools replace the rule, so guests of libvirt and xsan-pool have no such record.
//! They and the writers of other hosts refuse each other.
//!
//! Invariant: the connected writers of a volume belong to one host.

use std::net::IpAddr;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::map::{Access, Volume};
use xsan_formats::proto::volume_client::Standing;
use xsan_formats::proto::{Hold, NvmeExport, NvmeHost, VolumeClient};

use super::clients::is_connected;
use super::error::StateError;
use super::{ClusterState, Touched};

impl ClusterState {
    /// The access of a volume that is made without one.
    pub fn default_access(&self) -> Access {
        if self.feature_level() >= FeatureLevel::SAFE_DEFAULTS { Access::OneWriter } else { Access::Any }
    }

    /// Decodes an access as the release of this feature level does.
    pub(super) fn known_access(&self, number: i32) -> Option<Access> {
        Access::from_message(number)
            .filter(|access| *access != Access::OneWriter || *access == self.default_access())
    }

    /// The name of the host with an address: that of its node, or else the address.
    pub fn host_at(&self, address: IpAddr) -> String {
        let address = address.to_canonical();
        let node = self
            .map
            .nodes
            .values()
            .find(|node| node.address == address || node.client_addresses.contains(&address));
        node.map_or_else(|| address.to_string(), |node| node.name.clone())
    }

    /// The clients that may write to a volume, also absent ones.
    pub fn writing_clients(&self, volume: &Volume) -> impl Iterator<Item = &VolumeClient> {
        let has_rule = volume.access == Access::OneWriter;
        let writes = move |client: &&VolumeClient| {
            has_rule && client.writer != 0 && client.standing() == Standing::Expected
        };
        self.clients.of(volume.id).iter().filter(writes)
    }

    fn writing_hosts<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = &'a NvmeHost> {
        let writes = |export: &&NvmeExport| volume.access == Access::OneWriter && !export.read_only;
        volume.exports().iter().filter(writes).filter_map(|export| self.nvme.host(export.host))
    }

    /// Whether two owners are one host. A client at a loopback address is on the host of every node that has one.
    fn is_one_host(&self, a: &str, b: &str) -> bool {
        let is_loopback = |owner: &str| owner.parse().is_ok_and(|address: IpAddr| address.is_loopback());
        let is_near = |owner: &str| {
            is_loopback(owner) || self.map.node_named(owner).is_some_and(|node| node.address.is_loopback())
        };
        a == b || is_loopback(a) && is_near(b) || is_loopback(b) && is_near(a)
    }

    fn are_rivals(&self, a: &VolumeClient, b: &VolumeClient) -> bool {
        !self.is_one_host(&a.owner, &b.owner) && (a.run == 0 || a.run != b.run)
    }

    /// Refuses a writer beside the guest or the lock of another host.
    fn check_no_other_holder(&self, volume: &Volume, new: &VolumeClient) -> Result<(), StateError> {
        let is_elsewhere = |node: u32| !self.is_one_host(&self.node_name(NodeId(node)), &new.owner);
        let is_foreign =
            |hold: &&Hold| is_elsewhere(hold.node) && ![&hold.owner, &hold.guest].contains(&&new.owner);
        if let Some(hold) = self.holds.exclusive(volume).find(is_foreign) {
            return Err(self.held(volume, [hold]));
        }
        match self.locks.nodes(volume.id).into_iter().find(|node| is_elsewhere(node.0)) {
            Some(node) => {
                Err(StateError::VolumeWritten { name: volume.name.clone(), writer: self.node_name(node) })
            }
            None => Ok(()),
        }
    }

    /// Refuses a lock or an exclusive hold of a node's host while a client of another host writes.
    pub(super) fn check_no_other_writer(
        &self,
        volume: &Volume,
        node: NodeId,
        names: [&str; 2],
    ) -> Result<(), StateError> {
        let host = self.node_name(node);
        let is_rival = |client: &&VolumeClient| {
            !self.is_one_host(&client.owner, &host) && !names.contains(&client.owner.as_str())
        };
        self.writing_clients(volume)
            .find(is_rival)
            .map_or(Ok(()), |rival| Err(self.written_by(volume, rival)))
    }

    /// Records a writer, unless another host writes. The caches of the earlier writers of other hosts are then outdated.
    pub(super) fn add_writer(
        &mut self,
        id: VolumeId,
        new: &VolumeClient,
        touched: &mut Touched,
    ) -> Result<(), StateError> {
        let volume = &self.map.volumes[&id];
        self.check_sole_writer(volume, new)?;
        self.check_no_other_holder(volume, new)?;
        if volume.access == Access::OneWriter && is_connected(volume, new) {
            let earlier =
                self.clients.of(id).iter().filter(|old| old.writer != 0 && self.are_rivals(old, new));
            let earlier = Vec::from_iter(earlier.cloned());
            self.clients.outdate_writers(volume, earlier, touched);
            self.clients.add(volume, new, touched);
        }
        Ok(())
    }

    fn is_on_nvme_host(&self, client: &VolumeClient, host: &NvmeHost) -> bool {
        host.paths
            .iter()
            .filter_map(|path| path.address.parse().ok())
            .any(|address| self.is_one_host(&self.host_at(address), &client.owner))
    }

    fn written_by(&self, volume: &Volume, rival: &VolumeClient) -> StateError {
        let writer = format!("{} through {}", rival.owner, self.node_name(NodeId(rival.node)));
        StateError::VolumeWritten { name: volume.name.clone(), writer }
    }

    /// Refuses a client that is about to write, if another host does.
    pub fn check_sole_writer(&self, volume: &Volume, new: &VolumeClient) -> Result<(), StateError> {
        if let Some(rival) = self.writing_clients(volume).find(|old| self.are_rivals(old, new)) {
            return Err(self.written_by(volume, rival));
        }
        match self.writing_hosts(volume).find(|host| !self.is_on_nvme_host(new, host)) {
            Some(host) => {
                Err(StateError::VolumeWrittenByNvme { name: volume.name.clone(), host: host.name.clone() })
            }
            None => Ok(()),
        }
    }

    /// Refuses the access `OneWriter` for a volume that several hosts may write to.
    pub(super) fn check_one_export_writes(&self, volume: &Volume) -> Result<(), StateError> {
        match self.writing_hosts(volume).nth(1) {
            Some(host) => {
                Err(StateError::VolumeWrittenByNvme { name: volume.name.clone(), host: host.name.clone() })
            }
            None => Ok(()),
        }
    }

    /// Admits a writable export. Returns whether its host has to fence the source of a migration before it writes.
    pub(super) fn admit_writing_export(
        &mut self,
        id: VolumeId,
        host: &NvmeHost,
        migrates: bool,
        touched: &mut Touched,
    ) -> Result<bool, StateError> {
        let volume = &self.map.volumes[&id];
        if let Some(rival) = self.writing_clients(volume).find(|client| !self.is_on_nvme_host(client, host)) {
            return Err(self.written_by(volume, rival));
        }
        let source = match Vec::from_iter(self.writing_hosts(volume).filter(|other| other.id != host.id))[..]
        {
            [] => return Ok(false),
            [source] if migrates => source.id,
            [other, ..] => {
                return Err(StateError::VolumeWrittenByNvme {
                    name: volume.name.clone(),
                    host: other.name.clone(),
                });
            }
        };
        // The source may have been the target of an earlier migration, and not have written since.
        self.change_export(id, source, touched).is_migrating = false;
        Ok(true)
    }

    /// Makes all other exports read-only. The target of the migration writes once every primary knows that.
    pub(super) fn end_migration(&mut self, id: VolumeId, target: u32, touched: &mut Touched) {
        let exports = self.map.volumes[&id].exports().to_vec();
        if !exports.iter().any(|export| export.host == target && export.is_migrating) {
            return;
        }
        let sources = Vec::from_iter(self.writing_hosts(&self.map.volumes[&id]).map(|host| host.id));
        for old in exports.into_iter().filter(|old| old.host != target && sources.contains(&old.host)) {
            *self.change_export(id, old.host, touched) =
                NvmeExport { read_only: true, was_writable: true, ..old.without_path() };
        }
        let since = self.await_map();
        let export = self.change_export(id, target, touched);
        (export.is_migrating, export.since) = (false, since);
    }
}

#[cfg(test)]
mod tests;
