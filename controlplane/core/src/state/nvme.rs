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

use std::sync::Arc;

use xsan_formats::ids::VolumeId;
use xsan_formats::limits::{EXPORTS_MAX, HOST_EXPORTS_MAX, NVME_HOSTS_MAX, VOLUME_EXPORTS_MAX};
use xsan_formats::map::{Access, Volume};
use xsan_formats::nvme::UUID_BYTES;
use xsan_formats::objects::is_internal;
use xsan_formats::proto::{DeleteNvmeHostRequest, NvmeExport, NvmeHost, NvmeNamespace, NvmeTable};

use super::attach::is_owned_by_other;
use super::command::{AddNvmeHost, CommandError, ExportVolume, Reply, TakeOver, UnexportVolume};
use super::error::StateError;
use super::uses::Intent;
use super::{ClusterState, Touched, check_name};

const HOST: &str = "NVMe host";
/// Higher numbers are reserved.
const NAMESPACE_MAX: u32 = u32::MAX - 2;
/// Left out in a saved state, for later exports. Linux counts through all lower numbers at each scan.
const NUMBERS_SKIPPED: u32 = 1 << 16;

impl ClusterState {
    pub const fn nvme(&self) -> &Arc<NvmeTable> {
        &self.nvme
    }

    fn change_nvme(&mut self, touched: &mut Touched) -> &mut NvmeTable {
        touched.nvme = true;
        let version = self.next_version().0;
        let table = Arc::make_mut(&mut self.nvme);
        table.version = version;
        table
    }

    fn change_host(&mut self, id: u32, touched: &mut Touched) -> &mut NvmeHost {
        self.change_nvme(touched)
            .hosts
            .iter_mut()
            .find(|host| host.id == id)
            .expect("the caller has found it")
    }

    fn change_namespace(&mut self, id: VolumeId, touched: &mut Touched) -> &mut NvmeNamespace {
        touched.volumes.insert(id);
        self.map.volumes[&id].nvme.as_mut().expect("the caller has found it")
    }

    fn change_export(&mut self, id: VolumeId, host: u32, touched: &mut Touched) -> &mut NvmeExport {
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
        let new = add.host.as_ref().ok_or(CommandError::Field { field: "host" })?;
        let (name, revision) = (new.name.clone(), self.next_version().0);
        check_name(HOST, &name)?;
        let old = self.nvme.host_named(&name).cloned();
        if old.as_ref().is_some_and(|old| old.request == new.request) {
            return Ok(Reply::Done);
        } else if old.is_some() && !add.replaces {
            return Err(StateError::CatalogExists { what: HOST, name });
        } else if self.nvme.host_with(&new.nqn).is_some_and(|other| other.name != name) {
            let problem =
                "another host has this NQN; a cloned machine needs its own /etc/nvme/hostnqn".to_owned();
            return Err(StateError::CatalogInvalid { what: HOST, name, problem });
        } else if old.as_ref().is_some_and(|old| old.active.is_some() && !old.volumes.is_empty()) {
            // Linux removes the devices when its secret is refused, even if they are mounted.
            let problem = "it uses its volumes; unmount them and run nvme disconnect there, or shut it out with xsan-cli nvme unexport".to_owned();
            return Err(StateError::CatalogInvalid { what: HOST, name, problem });
        }
        let new = NvmeHost {
            revision,
            controllers: Vec::new(),
            active: None,
            active_since: 0,
            volumes: Vec::new(),
            ..new.clone()
        };
        if let Some(NvmeHost { id, volumes, created_unix_ms, .. }) = old {
            *self.change_host(id, touched) = NvmeHost { id, volumes, created_unix_ms, ..new };
            return Ok(Reply::Done);
        }
        if self.nvme.hosts.len() >= NVME_HOSTS_MAX {
            return Err(StateError::CatalogFull { what: "NVMe hosts", max: NVME_HOSTS_MAX });
        }
        let id = self.nvme.last_host.checked_add(1).ok_or(StateError::IdsUsedUp { what: HOST })?;
        let table = self.change_nvme(touched);
        if table.subsystem.is_empty() {
            table.subsystem.clone_from(&add.subsystem);
        }
        table.last_host = id;
        table.hosts.push(NvmeHost { id, ..new });
        Ok(Reply::Done)
    }

    pub(super) fn remove_nvme_host(
        &mut self,
        remove: &DeleteNvmeHostRequest,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let Some(host) = self.nvme.host_named(&remove.name) else { return Ok(Reply::Done) };
        if !host.volumes.is_empty() {
            return Err(StateError::NvmeHostInUse { name: host.name.clone(), count: host.volumes.len() });
        }
        self.change_nvme(touched).hosts.retain(|host| host.name != remove.name);
        Ok(Reply::Done)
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
        if let Some(old) = old {
            let number = if old.was_writable { self.new_number(touched)? } else { old.number };
            // It gets a new path, so that no write lands behind the change.
            let changed = NvmeExport { read_only, number, was_writable: read_only, ..old.without_path() };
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
            0 => self.new_number(touched)?,
            shared => shared,
        };
        if needs_fence {
            // The leader fences the clients of dead nodes before the first path, as before any other open.
            self.delay_opens(id, &host.owner());
        }
        let first = || Box::new(NvmeNamespace { uuid: new.uuid.clone(), ..Default::default() });
        self.map.volumes[&id].nvme.get_or_insert_with(first).number = number;
        let export = NvmeExport { host: host.id, read_only, number, ..NvmeExport::default() };
        self.change_namespace(id, touched).exports.push(export);
        let volumes = &mut self.change_host(host.id, touched).volumes;
        volumes.insert(volumes.partition_point(|other| *other < id.0), id.0);
        Ok(Reply::Done)
    }

    fn new_number(&mut self, touched: &mut Touched) -> Result<u32, StateError> {
        if self.nvme.last_namespace >= NAMESPACE_MAX {
            return Err(StateError::IdsUsedUp { what: "namespace" });
        }
        let table = self.change_nvme(touched);
        table.last_namespace += 1;
        Ok(table.last_namespace)
    }

    /// Gives the exports of a saved state new numbers. A host may lose an export before that state is restored.
    pub fn renumber_exports(&mut self) {
        let exported = self.map.volumes.values().filter(|volume| volume.nvme.is_some());
        let (exported, touched) = (Vec::from_iter(exported.map(|volume| volume.id)), &mut Touched::default());
        if self.nvme.version == 0 {
            return;
        }
        let table = Arc::make_mut(&mut self.nvme);
        let mut number =
            table.last_namespace.saturating_add(NUMBERS_SKIPPED).min(NAMESPACE_MAX - EXPORTS_MAX as u32);
        table.last_namespace = table.last_namespace.max(number + exported.len() as u32);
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
        } else if self.nvme.hosts.iter().map(|host| host.volumes.len()).sum::<usize>() >= EXPORTS_MAX {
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

    pub(super) fn remove_export(&mut self, id: VolumeId, host: u32, touched: &mut Touched) {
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
