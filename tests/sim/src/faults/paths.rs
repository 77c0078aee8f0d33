//! NVMe hosts, in `PATH_SEEDS`. The clients of each simulated host are one, with a path through its gateway.
//!
//! A host gives its path up at any moment, with writes in flight, and connects a new one.
//! Once a gateway may use a path, no write of an earlier path of that host may take effect.

use xsan_control_core::state::command::{AddNvmeHost, Command, ExportVolume, ReportNvme};
use xsan_formats::ids::{FencingToken, MapVersion};
use xsan_formats::map::ClusterMap;
use xsan_formats::proto::nvme_report::Open;
use xsan_formats::proto::{NvmeExport, NvmeHost, NvmeReport};

use super::attach::VOLUME;
use crate::plan::{MS, PATH_SEEDS};
use crate::world::World;

impl World {
    pub fn has_paths(&self) -> bool {
        PATH_SEEDS.contains(&self.plan.seed)
    }

    fn export_in(&self, map: &ClusterMap, host: usize) -> Option<NvmeExport> {
        let id = self.control.state.nvme().host_named(&host.to_string())?.id;
        map.volumes.get(&VOLUME)?.nvme.as_ref()?.export(id).copied()
    }

    /// The token that the gateway of a host may use, according to its map.
    pub fn path_token(&self, host: usize) -> Option<FencingToken> {
        let process = self.hosts[host].process.as_ref()?;
        self.export_in(&process.map, host)
            .filter(|export| export.serial >> 20 == process.incarnation.0)?
            .usable_token(&process.map)
    }

    /// Takes the next step towards a path. With `replaces`, the host gives its present path up.
    pub fn connect_path(&mut self, host: usize, replaces: bool) {
        let (state, name) = (self.control.state.clone(), host.to_string());
        let Some(process) = &self.hosts[host].process else { return };
        let (node, incarnation) = (self.hosts[host].node, process.incarnation.0);
        let command = match (state.nvme().host_named(&name), self.export_in(state.map(), host)) {
            (None, _) => {
                let host = Some(NvmeHost { nqn: format!("nqn.{name}"), name, ..NvmeHost::default() });
                Command::AddNvmeHost(AddNvmeHost { host, replaces: false, subsystem: "nqn.cluster".into() })
            }
            (Some(_), None) => Command::ExportVolume(ExportVolume {
                volume: VOLUME.0,
                host: name,
                read_only: false,
                uuid: vec![0; 16],
                migrates: false,
            }),
            (Some(known), _) if known.active.is_some() && !replaces => return,
            (Some(known), _) => {
                let listed = state.nvme().gateway(node).map_or(0, |gateway| gateway.last_serial);
                let serial = listed.max(incarnation << 20) + 1;
                let open = vec![Open { serial, host: known.id, revision: known.revision, ..Open::default() }];
                let report = Some(NvmeReport { last_serial: serial, open, ..NvmeReport::default() });
                Command::ReportNvme(ReportNvme { node: node.0, incarnation, report })
            }
        };
        self.propose(host, command);
    }

    /// A host gives its path up while another one holds the path's writes back, and hears of the end even later.
    pub fn fault_late_path(&mut self, host: usize, other: usize) {
        let until = self.now + 20 * MS + self.random.below(400 * MS);
        self.log(|| format!("host {host} replaces its path, and host {other} pauses"));
        let late = &mut self.hosts[other];
        late.data_paused_until = late.data_paused_until.max(until);
        late.maps_late_until = late.maps_late_until.max(until + self.random.below(400 * MS));
        self.connect_path(host, true);
    }

    /// Fences the operations of all paths that had ended when a usable one began.
    pub fn note_paths(&mut self) {
        let map = self.control.state.map().clone();
        let usable =
            map.volumes[&VOLUME].exports().iter().filter(|export| export.usable_token(&map).is_some());
        let ended = usable
            .map(|export| MapVersion(export.since))
            .max()
            .map(|since| self.gateways.ended_before(since));
        if let Some(ended) = ended.filter(|ended| !ended.is_empty()) {
            self.count("path replaced with operations in flight");
            self.ledger.fence(ended);
        }
    }
}
