//! The invariants of NVMe hosts, exports and paths.

use std::collections::BTreeSet;

use xsan_formats::ids::{Incarnation, NodeId, VolumeId};
use xsan_formats::map::Volume;
use xsan_formats::proto::{NvmeController, NvmeHost, NvmeTable};

use crate::state::ClusterState;
use crate::state::image::Key;
use crate::state::invariants::{Checked, are_distinct, rules_of};

impl ClusterState {
    pub(in crate::state) fn check_nvme(&self) -> Checked {
        let (table, rule) = (&**self.nvme, rules_of(Key::Nvme));
        rule("a table without a version is empty", table.version != 0 || *table == NvmeTable::default())?;
        let are_in_order = table.hosts.is_sorted_by(|a, b| a.id < b.id);
        rule(
            "hosts are in order, below the counter",
            are_in_order && table.hosts.iter().all(|host| host.id <= table.last_host),
        )?;
        let hosts = || table.hosts.iter();
        rule(
            "hosts have distinct names and NQNs",
            are_distinct(hosts().map(|host| &host.name)) && are_distinct(hosts().map(|host| &host.nqn)),
        )?;
        rule(
            "gateways have distinct slots",
            are_distinct(table.gateways.iter().map(|gateway| gateway.slot)),
        )?;
        let of = |volume: &Volume| BTreeSet::from_iter(volume.exports().iter().map(|export| export.number));
        let numbers = || self.map.volumes.values().flat_map(of);
        rule(
            "volumes have distinct namespace numbers, below the counter",
            are_distinct(numbers()) && numbers().all(|number| (1..=table.last_namespace).contains(&number)),
        )?;
        hosts().try_for_each(|host| self.check_host(host))?;
        self.map.volumes.values().try_for_each(|volume| self.check_exports(volume))
    }

    fn check_host(&self, host: &NvmeHost) -> Checked {
        let rule = rules_of(Key::Nvme);
        let is_listed = |one: &NvmeController| {
            let gateway = self.nvme.gateway(NodeId(one.node));
            gateway
                .is_some_and(|gateway| self.is_registered(NodeId(one.node), Incarnation(gateway.incarnation)))
        };
        rule("controllers belong to registered data processes", host.controllers.iter().all(is_listed))?;
        let has_active =
            host.active.map_or(host.controllers.is_empty(), |one| host.controllers.contains(&one));
        rule("one of the controllers of a host is active", has_active)?;
        let is_exported = |id: &u32| {
            let volume = self.map.volumes.get(&VolumeId(*id));
            volume.is_some_and(|volume| volume.exports().iter().any(|export| export.host == host.id))
        };
        rule(
            "a host lists only its exports, in order",
            host.volumes.is_sorted_by(|a, b| a < b) && host.volumes.iter().all(is_exported),
        )
    }

    fn check_exports(&self, volume: &Volume) -> Checked {
        let (rule, Some(namespace)) = (rules_of(Key::Volume(volume.id)), &volume.nvme) else { return Ok(()) };
        rule("it has a namespace only while it is exported", !namespace.exports.is_empty())?;
        rule(
            "it has one export for each host",
            are_distinct(namespace.exports.iter().map(|export| export.host)),
        )?;
        for export in &namespace.exports {
            let host = self.nvme.host(export.host).filter(|host| host.volumes.contains(&volume.id.0));
            let Some(host) = host else { return rule("its hosts list it", false) };
            let is_active = host.active == Some(NvmeController { node: export.node, serial: export.serial });
            let is_attached = volume.attached_nodes.contains(&NodeId(export.node));
            rule(
                "only an active controller at an attached node has a path",
                !export.has_path() || is_active && is_attached,
            )?;
            rule("the leader confirms its paths", export.since <= self.nvme.awaited().0)?;
        }
        rule(
            "only its hosts are registered",
            namespace.registrants.iter().all(|one| namespace.export(one.host).is_some()),
        )?;
        let is_held = namespace.registrants.iter().any(|one| namespace.is_held_by(one.host));
        rule(
            "it has a reservation exactly if a registrant holds one",
            is_held == (namespace.reservation != 0),
        )
    }
}
