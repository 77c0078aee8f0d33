//! The NVMe hosts with their controllers, and the gateways. The exports are part of the volumes in the map.
//!
//! Invariant: the table has the version of the map with its last change.

use std::ops::Deref;
use std::sync::Arc;

use xsan_formats::ids::{MapVersion, NodeId};
use xsan_formats::limits::{EXPORTS_MAX, NVME_HOSTS_MAX};
use xsan_formats::proto::{NvmeController, NvmeGateway, NvmeHost, NvmeReport, NvmeTable};

use super::HOST;
use crate::state::command::{AddNvmeHost, CommandError, ReportNvme};
use crate::state::error::StateError;
use crate::state::{Touched, check_name};

/// Higher numbers are reserved.
const NAMESPACE_MAX: u32 = u32::MAX - 2;
/// Left out in a saved state, for later exports. Linux counts through all lower numbers at each scan.
const NUMBERS_SKIPPED: u32 = 1 << 16;

/// One command.
pub(super) struct Edit<'a> {
    pub version: MapVersion,
    pub touched: &'a mut Touched,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Hosts {
    table: Arc<NvmeTable>,
    awaited: MapVersion,
}

impl Deref for Hosts {
    type Target = Arc<NvmeTable>;

    fn deref(&self) -> &Self::Target {
        &self.table
    }
}

impl Hosts {
    pub fn export_count(&self) -> usize {
        self.hosts.iter().map(|host| host.volumes.len()).sum()
    }

    /// The newest map that `ClusterMap::nvme_known` has to reach.
    pub const fn awaited(&self) -> MapVersion {
        self.awaited
    }

    pub const fn await_map(&mut self, version: MapVersion) {
        self.awaited = version;
    }

    pub fn load(&mut self, table: NvmeTable) {
        self.table = Arc::new(table);
    }

    fn change(&mut self, edit: &mut Edit) -> &mut NvmeTable {
        edit.touched.nvme = true;
        let table = Arc::make_mut(&mut self.table);
        table.version = edit.version.0;
        table
    }

    pub(super) fn change_host(&mut self, id: u32, edit: &mut Edit) -> &mut NvmeHost {
        self.change(edit).hosts.iter_mut().find(|host| host.id == id).expect("the caller has found it")
    }

    pub(super) fn add(&mut self, add: &AddNvmeHost, edit: &mut Edit) -> Result<(), StateError> {
        let new = add.host.as_ref().ok_or(CommandError::Field { field: "host" })?;
        let (name, revision) = (new.name.clone(), edit.version.0);
        check_name(HOST, &name)?;
        let old = self.host_named(&name).cloned();
        if old.as_ref().is_some_and(|old| old.request == new.request) {
            return Ok(());
        } else if old.is_some() && !add.replaces {
            return Err(StateError::CatalogExists { what: HOST, name });
        } else if self.host_with(&new.nqn).is_some_and(|other| other.name != name) {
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
            *self.change_host(id, edit) = NvmeHost { id, volumes, created_unix_ms, ..new };
            return Ok(());
        }
        if self.hosts.len() >= NVME_HOSTS_MAX {
            return Err(StateError::CatalogFull { what: "NVMe hosts", max: NVME_HOSTS_MAX });
        }
        let id = self.last_host.checked_add(1).ok_or(StateError::IdsUsedUp { what: HOST })?;
        let table = self.change(edit);
        if table.subsystem.is_empty() {
            table.subsystem.clone_from(&add.subsystem);
        }
        table.last_host = id;
        table.hosts.push(NvmeHost { id, ..new });
        Ok(())
    }

    pub(super) fn remove(&mut self, name: &str, edit: &mut Edit) -> Result<(), StateError> {
        let Some(host) = self.host_named(name) else { return Ok(()) };
        if !host.volumes.is_empty() {
            return Err(StateError::NvmeHostInUse { name: host.name.clone(), count: host.volumes.len() });
        }
        self.change(edit).hosts.retain(|host| host.name != name);
        Ok(())
    }

    pub(super) fn new_number(&mut self, edit: &mut Edit) -> Result<u32, StateError> {
        if self.last_namespace >= NAMESPACE_MAX {
            return Err(StateError::IdsUsedUp { what: "namespace" });
        }
        let table = self.change(edit);
        table.last_namespace += 1;
        Ok(table.last_namespace)
    }

    /// Takes numbers for the exports of a saved state. Returns the one before them.
    pub(super) fn skip_numbers(&mut self, count: u32) -> u32 {
        let table = Arc::make_mut(&mut self.table);
        let number =
            table.last_namespace.saturating_add(NUMBERS_SKIPPED).min(NAMESPACE_MAX - EXPORTS_MAX as u32);
        table.last_namespace = table.last_namespace.max(number + count);
        number
    }

    pub(super) fn end_controllers(&mut self, has_ended: impl Fn(&NvmeController) -> bool, edit: &mut Edit) {
        if self.hosts.iter().flat_map(|host| &host.controllers).any(&has_ended) {
            for host in &mut self.change(edit).hosts {
                host.controllers.retain(|controller| !has_ended(controller));
                host.active.take_if(|active| has_ended(active));
            }
        }
    }

    /// Returns the last serial number that the gateway had reported before.
    pub(super) fn update_gateway(
        &mut self,
        command: &ReportNvme,
        report: &NvmeReport,
        edit: &mut Edit,
    ) -> u64 {
        let old = self.gateway(NodeId(command.node)).copied();
        let listed =
            old.filter(|old| old.incarnation == command.incarnation).map_or(0, |old| old.last_serial);
        let free = || (0..).find(|slot| self.gateways.iter().all(|other| other.slot != *slot));
        let new = NvmeGateway {
            node: command.node,
            incarnation: command.incarnation,
            port: report.port,
            discovery_port: report.discovery_port,
            slot: old.map(|old| old.slot).or_else(free).expect("there are fewer nodes than numbers"),
            last_serial: listed.max(report.last_serial),
        };
        if old != Some(new) {
            let gateways = &mut self.change(edit).gateways;
            gateways.retain(|other| other.node != new.node);
            gateways.insert(gateways.partition_point(|other| other.node < new.node), new);
        }
        listed
    }

    pub(super) fn remove_gateways(&mut self, nodes: &[u32], edit: &mut Edit) {
        if !nodes.is_empty() {
            self.change(edit).gateways.retain(|gateway| !nodes.contains(&gateway.node));
        }
    }
}
