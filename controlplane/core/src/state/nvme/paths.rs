//! The paths of NVMe hosts: exactly one controller of a host serves, and a former one never writes again.
//!
//! Linux repeats a write on another path a few milliseconds after the first has closed. A late first copy would then
//! overwrite newer data. So a failover has these steps:
//! 1. The active controller ends: its gateway reports that, or its node loses its lease or an attachment.
//! 2. The same commit ends its fencing tokens, and gives new ones to the oldest other controller.
//! 3. The leader sees that every data process which may serve has this map, and commits `ConfirmNvme`.
//! 4. The successor begins to serve.
//!
//! A gateway numbers its controllers. So a late report cannot bring an ended one back.
//!
//! Only one machine has controllers of a host (`xsan_formats::nvme::Arrival`).

use std::collections::BTreeSet;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{FencingToken, Incarnation, MapVersion, NodeId, VolumeId};
use xsan_formats::limits::NVME_CONTROLLERS_MAX;
use xsan_formats::map::{Durability, Volume};
use xsan_formats::nvme::Arrival;
use xsan_formats::proto::nvme_report::Open;
use xsan_formats::proto::{
    ForgetNvmePathsRequest, NvmeController, NvmeExport, NvmeGateway, NvmeHost, NvmePath,
};

use crate::state::command::{CommandError, ConfirmNvme, EndNvmePaths, Reply, ReportNvme};
use crate::state::error::StateError;
use crate::state::{ClusterState, Touched};

/// The most paths, and the most twins, that the record of a host keeps.
const REMEMBERED_MAX: usize = 2 * NVME_CONTROLLERS_MAX;

fn remember<T: Clone + PartialEq>(list: &mut Vec<T>, new: &T) {
    list.retain(|old| old != new);
    list.push(new.clone());
    list.drain(..list.len().saturating_sub(REMEMBERED_MAX));
}

fn steady_of(host: &NvmeHost) -> Option<NvmeController> {
    host.steady.filter(|steady| host.controllers.contains(steady))
}

impl ClusterState {
    /// The map that paths or reservations wait for, unless all data processes know it.
    pub fn nvme_awaited(&self) -> Option<MapVersion> {
        Some(self.nvme.awaited()).filter(|awaited| *awaited > self.map.nvme_known)
    }

    /// Lets the leader confirm the map of this command. Returns its version.
    pub(in crate::state) fn await_map(&mut self) -> u64 {
        self.nvme.await_map(self.next_version());
        self.nvme.awaited().0
    }

    pub(in crate::state) fn confirm_nvme(
        &mut self,
        known: &ConfirmNvme,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let version = MapVersion(known.version).min(self.nvme.awaited());
        if version > self.map.nvme_known {
            (self.map.nvme_known, touched.settings) = (version, true);
        }
        Ok(Reply::Done)
    }

    pub(in crate::state) fn end_nvme_paths(
        &mut self,
        end: &EndNvmePaths,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        self.nvme
            .end_controllers(|controller| end.nodes.contains(&controller.node), &mut self.nvme_edit(touched));
        Ok(Reply::Done)
    }

    /// Takes over the state of a gateway. Does nothing if its data process is not registered any more.
    pub(in crate::state) fn report_nvme(
        &mut self,
        command: &ReportNvme,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let report = command.report.as_ref().ok_or(CommandError::Field { field: "report" })?;
        let node = NodeId(command.node);
        if !self.is_registered(node, Incarnation(command.incarnation)) {
            return Ok(Reply::Done);
        }
        let listed = self.nvme.update_gateway(command, report, &mut self.nvme_edit(touched));
        let open = BTreeSet::from_iter(report.open.iter().map(|open| open.serial));
        let is_closed =
            |one: &NvmeController| one.serial <= report.last_serial && !open.contains(&one.serial);
        self.nvme.end_controllers(|one| one.node == node.0 && is_closed(one), &mut self.nvme_edit(touched));
        for open in report.open.iter().filter(|open| open.serial <= report.last_serial) {
            let controller = NvmeController { node: node.0, serial: open.serial };
            if open.serial > listed {
                self.list_controller(controller, open, touched);
            }
            self.note_path(controller, open, touched);
        }
        for settled in &report.settled {
            let id = VolumeId(settled.volume);
            let export = self.export_through(id, node, settled.serial);
            if let Some(export) = export.filter(|export| (1..=settled.lost_in).contains(&export.lost_in)) {
                self.change_export(id, export.host, touched).lost_in = 0;
            }
        }
        for request in &report.reservations {
            let export = self.export_through(VolumeId(request.volume), node, request.serial);
            if let Some(export) = export.filter(|export| export.last_request < request.number) {
                self.change_reservation(export.host, request, touched);
            }
        }
        Ok(Reply::Done)
    }

    fn path_of<'a>(&self, open: &'a Open) -> Option<&'a NvmePath> {
        open.path.as_ref().filter(|_| self.feature_level() >= FeatureLevel::NVME_PATHS)
    }

    /// Its gateway ends a controller that is left out.
    fn list_controller(&mut self, controller: NvmeController, open: &Open, touched: &mut Touched) {
        let takes = |host: &&NvmeHost| {
            host.revision == open.revision && host.controllers.len() < NVME_CONTROLLERS_MAX
        };
        let Some(host) = self.nvme.host(open.host).filter(takes) else { return };
        match self.path_of(open).map(|path| (path, host.arrival(path, open.is_new, &self.map))) {
            // Two machines have connected at once. This one has a controller now, and will try it for ever.
            Some((path, Arrival::Twin)) => {
                return remember(&mut self.change_host(open.host, touched).twins, &path.address);
            }
            Some((path, Arrival::Starts)) => {
                // The machine that had the host before may only be cut off.
                let rivals = Vec::from_iter(host.rivals_of(path, &self.map).into_iter().map(str::to_owned));
                let host = self.change_host(open.host, touched);
                host.twins.retain(|twin| *twin != path.address);
                rivals.iter().for_each(|rival| remember(&mut host.twins, rival));
                (host.first, host.paths) = (Some(controller), Vec::new());
            }
            // The machine has another address now.
            Some((path, Arrival::Joins)) if !host.has_address(&path.address) => {
                let (former, mut paths) = (host.rivals_of(path, &self.map), host.paths.clone());
                for old in paths.iter_mut().filter(|old| former.contains(old.address.as_str())) {
                    old.address.clone_from(&path.address);
                }
                self.change_host(open.host, touched).paths = paths;
            }
            Some((_, Arrival::Joins)) | None => {}
        }
        self.change_host(open.host, touched).controllers.push(controller);
    }

    fn note_path(&mut self, controller: NvmeController, open: &Open, touched: &mut Touched) {
        let host = self.nvme.host(open.host).filter(|host| host.controllers.contains(&controller));
        let Some((host, path)) = host.zip(self.path_of(open)) else { return };
        let is_preferred = || host.preferred_node(&self.map) == Some(NodeId(controller.node));
        let returns = open.is_steady && steady_of(host).is_none() && is_preferred();
        if !host.paths.contains(path) {
            remember(&mut self.change_host(open.host, touched).paths, path);
        }
        if returns {
            self.change_host(open.host, touched).steady = Some(controller);
        }
    }

    pub(in crate::state) fn forget_nvme_paths(
        &mut self,
        forget: &ForgetNvmePathsRequest,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let host = self.nvme_host(&forget.name)?;
        let (id, mut paths) = (host.id, host.paths.clone());
        paths.retain(|path| !path.is_former(&self.map));
        self.change_host(id, touched).paths = paths;
        Ok(Reply::Done)
    }

    /// The export whose path is this controller.
    fn export_through(&self, id: VolumeId, node: NodeId, serial: u64) -> Option<NvmeExport> {
        let is_meant =
            |export: &&NvmeExport| export.has_path() && (export.node, export.serial) == (node.0, serial);
        self.map.volumes.get(&id)?.exports().iter().find(is_meant).copied()
    }

    /// Brings the paths in line with the changes of a command.
    pub(in crate::state) fn publish_paths(&mut self, touched: &mut Touched) {
        if self.nvme.version == 0 {
            return;
        }
        self.mark_lost_writes(touched);
        if !touched.nodes.is_empty() {
            self.follow_nodes(touched);
        }
        let changed = touched.volumes.iter().filter_map(|id| self.map.volumes.get(id));
        let (mut hosts, mut detached) = (BTreeSet::new(), BTreeSet::new());
        for (volume, export) in
            changed.flat_map(|volume| volume.exports().iter().map(move |one| (volume, one)))
        {
            hosts.insert(export.host);
            if export.has_path() && !volume.attached_nodes.contains(&NodeId(export.node)) {
                detached.insert((export.node, export.serial));
            }
        }
        if !detached.is_empty() {
            self.nvme.end_controllers(
                |one| detached.contains(&(one.node, one.serial)),
                &mut self.nvme_edit(touched),
            );
        }
        if touched.nvme || !touched.nodes.is_empty() {
            hosts.extend(self.nvme.hosts.iter().filter(|host| !self.is_settled(host)).map(|host| host.id));
        }
        for host in hosts {
            self.choose_active(host, touched);
            let host = self.nvme.host(host).expect("an export has its host").clone();
            host.volumes.iter().for_each(|volume| self.follow_active(VolumeId(*volume), &host, touched));
        }
    }

    /// Ends the controllers of data processes that were replaced, and forgets removed nodes.
    fn follow_nodes(&mut self, touched: &mut Touched) {
        let is_old = |one: &&NvmeGateway| !self.is_registered(NodeId(one.node), Incarnation(one.incarnation));
        let old = BTreeSet::from_iter(self.nvme.gateways.iter().filter(is_old).map(|one| one.node));
        self.nvme.end_controllers(|controller| old.contains(&controller.node), &mut self.nvme_edit(touched));
        let removed =
            Vec::from_iter(old.into_iter().filter(|node| !self.map.nodes.contains_key(&NodeId(*node))));
        self.nvme.remove_gateways(&removed, &mut self.nvme_edit(touched));
    }

    /// The controller that should serve. The active one gives way to a steady one, or if its node is about to stop.
    fn wanted(&self, host: &NvmeHost) -> Option<NvmeController> {
        let is_elsewhere =
            |steady: &NvmeController| host.active.is_none_or(|active| active.node != steady.node);
        let steady = steady_of(host).filter(|one| is_elsewhere(one) && !self.nodes.avoids(NodeId(one.node)));
        let others = host.active.iter().chain(&host.controllers).copied();
        steady.or_else(|| others.min_by_key(|one| self.nodes.avoids(NodeId(one.node))))
    }

    /// Whether a host has the right active controller, and no path without one.
    fn is_settled(&self, host: &NvmeHost) -> bool {
        let has_path = |id: &u32| {
            let exports = self.map.volumes[&VolumeId(*id)].exports();
            exports.iter().any(|export| export.host == host.id && export.has_path())
        };
        self.wanted(host) == host.active && (host.active.is_some() || !host.volumes.iter().any(has_path))
    }

    fn choose_active(&mut self, id: u32, touched: &mut Touched) {
        let host = self.nvme.host(id).expect("an export has its host");
        let (former, wanted) = (host.active, self.wanted(host));
        if wanted != former {
            let since = self.await_map();
            let host = self.change_host(id, touched);
            host.controllers.retain(|controller| Some(*controller) != former);
            host.steady.take_if(|steady| Some(*steady) == wanted);
            (host.active, host.active_since) = (wanted, since);
        }
    }

    /// Gives an export the path of its host's active controller.
    fn follow_active(&mut self, id: VolumeId, host: &NvmeHost, touched: &mut Touched) {
        let old = *self.map.volumes[&id]
            .nvme
            .as_ref()
            .and_then(|one| one.export(host.id))
            .expect("the host lists it");
        let waits = !old.is_used && self.claims.of(id).next().is_some();
        let wanted = host.active.filter(|_| !waits).unwrap_or_default();
        if (old.node, old.serial) == (wanted.node, wanted.serial) {
            return;
        }
        let mut new = old.without_path();
        if wanted.serial != 0
            && self.grant(id, NodeId(wanted.node), &host.owner(), touched).is_ok()
            && let Some(token) = self.new_path_token(id)
        {
            new = NvmeExport {
                node: wanted.node,
                serial: wanted.serial,
                token: token.0,
                since: self.await_map(),
                is_used: true,
                ..new
            };
        }
        if new != old {
            *self.change_export(id, host.id, touched) = new;
        }
    }

    /// `None`: the numbers are used up. A snapshot is never written, so nothing has to be fenced.
    pub(super) fn new_path_token(&mut self, id: VolumeId) -> Option<FencingToken> {
        let volume = &self.map.volumes[&id];
        if volume.snapshot_of.is_some() {
            return Some(volume.handle.as_token());
        }
        self.check_numbers_left().ok()?;
        Some(FencingToken::from_counter(self.new_layer()))
    }

    /// Marks the exports whose unflushed writes this command may have lost. The next path of the host does not know them.
    fn mark_lost_writes(&mut self, touched: &mut Touched) {
        let version = self.next_version();
        let has_lost = |id: &&_| self.map.groups.get(*id).is_some_and(|group| group.lost_in == version);
        let pools = BTreeSet::from_iter(touched.groups.iter().filter(has_lost).map(|group| group.pool()));
        if pools.is_empty() {
            return;
        }
        let is_hit = |volume: &&Volume| {
            volume.durability == Durability::OnFlush
                && self.map.pools_with_data(volume).any(|(pool, _)| pools.contains(&pool.id))
        };
        let writes = |export: &&NvmeExport| export.is_used && !export.read_only;
        let hit = self.map.volumes.values().filter(|volume| volume.nvme.is_some()).filter(is_hit);
        let hit = hit
            .flat_map(|volume| volume.exports().iter().filter(writes).map(|export| (volume.id, export.host)));
        for (id, host) in Vec::from_iter(hit) {
            self.change_export(id, host, touched).lost_in = version.0;
        }
    }
}
