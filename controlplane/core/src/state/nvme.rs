//! Commands about NVMe hosts and the volumes that are exported to them. They begin at feature level `NVME`.
//!
//! `paths` decides which controller of a host serves, and `reservations` which hosts may use a volume.
//!
//! Invariants
//! - An exported volume is not deleted, renamed, shrunk or overwritten, whether its host is connected or not.
//! - A host that has lost the right to write never gets it back under the same namespace number. It may have missed the
//!   loss, and still have writes queued. Those fail, and the volume appears there as a new device.

mod invariants;
mod paths;
mod reservations;
mod table;

use std::sync::Arc;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::VolumeId;
use xsan_formats::limits::{EXPORTS_MAX, HOST_EXPORTS_MAX, VOLUME_EXPORTS_MAX};
use xsan_formats::map::{Access, Volume};
use xsan_formats::nvme::UUID_BYTES;
use xsan_formats::objects::is_internal;
use xsan_formats::proto::{DeleteNvmeHostRequest, NvmeExport, NvmeHost, NvmeNamespace, NvmeTable};

use super::attach::is_owned_by_other;
use super::command::{AddNvmeHost, CommandError, ExportVolume, Reply, TakeOver, UnexportVolume};
use super::error::StateError;
use super::uses::Intent;
use super::{ClusterState, Touched};
use table::Edit;
pub(super) use table::Hosts;

const HOST: &str = "NVMe host";

impl ClusterState {
    pub fn nvme(&self) -> &Arc<NvmeTable> {
        &self.nvme
    }

    const fn nvme_edit<'a>(&self, touched: &'a mut Touched) -> Edit<'a> {
        Edit { version: self.next_version(), touched }
    }

    fn change_host(&mut self, id: u32, touched: &mut Touched) -> &mut NvmeHost {
        self.nvme.change_host(id, &mut self.nvme_edit(touched))
    }

    fn change_namespace(&mut self, id: VolumeId, touched: &mut Touched) -> &mut NvmeNamespace {
        touched.volumes.insert(id);
        self.map.volumes[&id].nvme.as_mut().expect("the caller has found it")
    }

    pub(super) fn change_export(
        &mut self,
        id: VolumeId,
        host: u32,
        touched: &mut Touched,
    ) -> &mut NvmeExport {
        let exports = &mut self.change_namespace(id, touched).exports;
        exports.iter_mut().find(|export| export.host == host).expect("the caller has found it")
    }

    pub fn nvme_host(&self, name: &str) -> Result<&NvmeHost, StateError> {
        self.nvme.host_named(name).ok_or_else(|| StateError::NvmeHostNotFound { name: name.to_owned() })
    }

    fn hosts_of<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = &'a NvmeHost> {
        volume.exports().iter().filter_map(|export| self.nvme.host(export.host))
    }

    /// The names of the hosts that a volume is exported to.
    pub fn exported_to(&self, volume: &Volume) -> Vec<String> {
        self.hosts_of(volume).map(|host| host.name.clone()).collect()
    }

    /// An exclusive volume belongs to its host, also while that is not connected.
    pub(super) fn check_exclusive_export(&self, volume: &Volume, owner: &str) -> Result<(), StateError> {
        let is_taken =
            volume.access == Access::Exclusive && self.hosts_of(volume).any(|host| host.owner() != owner);
        if is_taken { Err(self.owned(volume)) } else { Ok(()) }
    }

    pub(super) fn add_nvme_host(
        &mut self,
        add: &AddNvmeHost,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        self.nvme.add(add, &mut self.nvme_edit(touched)).map(|()| Reply::Done)
    }

    pub(super) fn remove_nvme_host(
        &mut self,
        remove: &DeleteNvmeHostRequest,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        self.nvme.remove(&remove.name, &mut self.nvme_edit(touched)).map(|()| Reply::Done)
    }

    /// Exports a volume, or changes whether its export is read-only.
    pub(super) fn export_volume(
        &mut self,
        new: &ExportVolume,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let (id, host) = (VolumeId(new.volume), self.nvme_host(&new.host)?.clone());
        let volume = self.map.volumes.get(&id).filter(|volume| !is_internal(&volume.name));
        let volume = volume.ok_or(StateError::VolumeIdNotFound { id })?;
        let read_only = new.read_only || volume.snapshot_of.is_some();
        let old = volume.exports().iter().find(|export| export.host == host.id).copied();
        if old.is_some_and(|old| old.read_only == read_only) {
            return Ok(Reply::Done);
        }
        self.check_may_export(volume, &host, read_only)?;
        let is_migrating = !read_only && self.admit_writing_export(id, &host, new.migrates, touched)?;
        self.mark_unread(id, touched);
        let volume = &self.map.volumes[&id];
        if let Some(old) = old {
            let number = if old.was_writable {
                self.nvme.new_number(&mut self.nvme_edit(touched))?
            } else {
                old.number
            };
            // It gets a new path, so that no write lands behind the change.
            let changed =
                NvmeExport { read_only, number, was_writable: read_only, is_migrating, ..old.without_path() };
            *self.change_export(id, host.id, touched) = changed;
            return Ok(Reply::Done);
        }
        self.check_room_for_export(volume, &host)?;
        if new.uuid.len() != UUID_BYTES {
            return Err(CommandError::Field { field: "uuid" }.into());
        }
        let has_others = volume.attached_nodes.len() > volume.path_tokens().count().min(1);
        let needs_fence = volume.snapshot_of.is_none() && has_others;
        let number = match volume.nvme.as_ref().map_or(0, |namespace| namespace.number) {
            0 => self.nvme.new_number(&mut self.nvme_edit(touched))?,
            shared => shared,
        };
        if needs_fence {
            // The leader fences the clients of dead nodes before the first path, as before any other open.
            self.delay_opens(id, &host.owner());
        }
        let first = || Box::new(NvmeNamespace { uuid: new.uuid.clone(), ..Default::default() });
        self.map.volumes[&id].nvme.get_or_insert_with(first).number = number;
        let export = NvmeExport { host: host.id, read_only, number, is_migrating, ..NvmeExport::default() };
        self.change_namespace(id, touched).exports.push(export);
        let volumes = &mut self.change_host(host.id, touched).volumes;
        volumes.insert(volumes.partition_point(|other| *other < id.0), id.0);
        Ok(Reply::Done)
    }

    /// Gives the exports of a saved state new numbers. A host may lose an export before that state is restored.
    pub fn renumber_exports(&mut self) {
        let exported = self.map.volumes.values().filter(|volume| volume.nvme.is_some());
        let (exported, touched) = (Vec::from_iter(exported.map(|volume| volume.id)), &mut Touched::default());
        if self.nvme.version == 0 {
            return;
        }
        let mut number = self.nvme.skip_numbers(exported.len() as u32);
        for id in exported {
            let namespace = self.change_namespace(id, touched);
            number += 1;
            namespace.number = number;
            namespace.exports.iter_mut().for_each(|export| export.number = number);
        }
    }

    fn check_may_export(&self, volume: &Volume, host: &NvmeHost, read_only: bool) -> Result<(), StateError> {
        self.check_may_open(volume, &host.owner())?;
        if is_owned_by_other(volume, &host.owner()) {
            return Err(self.owned(volume));
        }
        if read_only { Ok(()) } else { self.admit(volume, Intent::ExportWritable) }
    }

    fn check_room_for_export(&self, volume: &Volume, host: &NvmeHost) -> Result<(), StateError> {
        let full = |what, name: &str, max| {
            let problem =
                format!("it has {max} exports, which is the limit; end one with xsan-cli nvme unexport");
            Err(StateError::CatalogInvalid { what, name: name.to_owned(), problem })
        };
        if volume.exports().len() >= VOLUME_EXPORTS_MAX {
            full("volume", &volume.name, VOLUME_EXPORTS_MAX)
        } else if host.volumes.len() >= HOST_EXPORTS_MAX {
            full(HOST, &host.name, HOST_EXPORTS_MAX)
        } else if self.nvme.export_count() >= EXPORTS_MAX {
            Err(StateError::CatalogFull { what: "exports", max: EXPORTS_MAX })
        } else {
            Ok(())
        }
    }

    /// Ends an export. A claim stays until no write of the host can land.
    pub(super) fn unexport_volume(
        &mut self,
        end: &UnexportVolume,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let (id, host) = (VolumeId(end.volume), self.nvme_host(&end.host)?);
        if !host.volumes.contains(&id.0) {
            return Ok(Reply::Done);
        }
        // The host may have died with its gateway. An exclusive volume would then stay its own.
        let volume = &self.map.volumes[&id];
        let (host, is_owner) = (host.id, volume.access == Access::Exclusive && volume.owner == host.owner());
        if !is_owner || self.take_over(&TakeOver { volume: id.0, owner: String::new() }, touched).is_err() {
            self.remove_export(id, host, touched);
            self.delay_opens(id, &self.map.volumes[&id].owner.clone());
        }
        Ok(Reply::Done)
    }

    /// The hosts that end with a user, because it is the last one of its tenant.
    pub fn hosts_ending_with(&self, user: &str) -> Vec<String> {
        let own = self
            .roster()
            .last_of_tenant(user)
            .filter(|_| self.feature_level() >= FeatureLevel::SAFE_DEFAULTS);
        self.nvme
            .hosts
            .iter()
            .filter(|host| own.is_some_and(|own| own.covers(&host.name)))
            .map(|host| host.name.clone())
            .collect()
    }

    /// Deletes a host with its exports.
    pub(super) fn expel_nvme_host(&mut self, name: &str, touched: &mut Touched) -> Result<(), StateError> {
        for volume in self.nvme_host(name)?.volumes.clone() {
            self.unexport_volume(&UnexportVolume { volume, host: name.to_owned() }, touched)?;
        }
        self.nvme.remove(name, &mut self.nvme_edit(touched))
    }

    pub(super) fn remove_export(&mut self, id: VolumeId, host: u32, touched: &mut Touched) {
        self.mark_unread(id, touched);
        self.change_host(host, touched).volumes.retain(|other| *other != id.0);
        let namespace = self.change_namespace(id, touched);
        namespace.exports.retain(|export| export.host != host);
        reservations::unregister(namespace, |registrant| registrant.host == host);
        namespace.number = 0;
        if namespace.exports.is_empty() {
            self.map.volumes[&id].nvme = None;
        }
    }
}

#[cfg(test)]
mod tests;
