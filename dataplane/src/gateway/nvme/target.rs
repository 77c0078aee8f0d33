//! Target: the controllers of a data process, and their report to the cluster. All shards share it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use xsan_formats::ids::{Incarnation, NodeId};
use xsan_formats::limits::NODES_MAX;
use xsan_formats::map::ClusterMap;
use xsan_formats::proto::nvme_report::{Open, Settled};
use xsan_formats::proto::{DataStatus, NvmeGateway, NvmeReport, NvmeTable};

use super::controller::{Controller, lock};
use crate::disk::os;

/// The controller ids of one node. A host sees each id once; other hosts may have the same.
const IDS_PER_NODE: u16 = 255;
const _: () = assert!(NODES_MAX * IDS_PER_NODE as usize <= 0xffef, "higher ids are reserved");
/// A connected host counts as stranded after this time without an active path.
const STRANDED_AFTER: Duration = Duration::from_secs(10);

pub struct Target {
    pub node: NodeId,
    incarnation: Incarnation,
    /// The I/O queues that a controller may have. Hosts with more cores share them.
    pub queues_max: u16,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// By host and id.
    controllers: BTreeMap<(u32, u16), Weak<Controller>>,
    last_id: u16,
    last_serial: u64,
    /// `None` until the process accepts connections.
    ports: Option<(u16, u16, String)>,
    /// Since when the connected hosts without an active path lack one.
    unserved_ns: BTreeMap<u32, u64>,
}

impl Target {
    pub fn new(node: NodeId, incarnation: Incarnation, shard_count: u16) -> Self {
        // An incarnation is a time in nanoseconds, so the next process begins above all numbers of this one.
        let inner = Mutex::new(Inner { last_serial: incarnation.0, ..Inner::default() });
        Self { node, incarnation, queues_max: shard_count.clamp(4, 16), inner }
    }

    pub(super) fn set_ports(&self, port: u16, discovery_port: u16, problem: String) {
        lock(&self.inner).ports = Some((port, discovery_port, problem));
    }

    /// The entry of this process. A table that has one is newer than the start of the process.
    pub(super) fn gateway_in<'a>(&self, table: &'a NvmeTable) -> Option<&'a NvmeGateway> {
        table.gateway(self.node).filter(|gateway| gateway.incarnation == self.incarnation.0)
    }

    /// Gives a controller its id, and lists it. `None`: its host has all ids of this node.
    pub(super) fn add(&self, slot: u32, controller: Controller) -> Option<Arc<Controller>> {
        let Inner { controllers, last_id, .. } = &mut *lock(&self.inner);
        let first =
            u16::try_from(slot).ok().filter(|slot| usize::from(*slot) < NODES_MAX)? * IDS_PER_NODE + 1;
        controllers.retain(|_, controller| controller.strong_count() > 0);
        let mut in_turn = (1..=IDS_PER_NODE).map(|step| (*last_id + step) % IDS_PER_NODE);
        *last_id = in_turn.find(|id| !controllers.contains_key(&(controller.host, first + id)))?;
        let controller = Arc::new(Controller { id: first + *last_id, ..controller });
        controllers.insert((controller.host, controller.id), Arc::downgrade(&controller));
        Some(controller)
    }

    pub(super) fn find(&self, host: u32, id: u16) -> Option<Arc<Controller>> {
        lock(&self.inner).controllers.get(&(host, id))?.upgrade()
    }

    pub(super) fn report(
        &self,
        table: &NvmeTable,
        map: &ClusterMap,
        has_lease: bool,
        status: &mut DataStatus,
    ) {
        let Inner { controllers, last_serial, ports, unserved_ns, .. } = &mut *lock(&self.inner);
        let Some((port, discovery_port, problem)) = ports.as_ref().filter(|_| table.version != 0) else {
            return;
        };
        let (mut report, now_ns, earlier) =
            (NvmeReport::default(), os::boottime_ns(), std::mem::take(unserved_ns));
        let is_ready = |one: &Arc<Controller>| one.ready_ns.get().is_some() && one.ended().is_none();
        let mut ready = Vec::from_iter(controllers.values().filter_map(Weak::upgrade).filter(is_ready));
        ready.sort_by_key(|controller| controller.ready_ns.get().copied());
        for controller in ready {
            if !has_lease || !table.host(controller.host).is_some_and(|host| host.is_served(map)) {
                unserved_ns.insert(controller.host, earlier.get(&controller.host).copied().unwrap_or(now_ns));
            }
            // The leader would end the controller of a node without a lease at once.
            if has_lease && controller.serial.set(*last_serial + 1).is_ok() {
                *last_serial += 1;
            }
            if let Some(serial) = controller.serial.get() {
                report.open.push(Open {
                    serial: *serial,
                    host: controller.host,
                    revision: controller.revision,
                });
                add_namespaces(&controller, *serial, map, &mut report, &mut status.failing_volumes);
            }
        }
        let is_stranded = |since_ns: u64| Duration::from_nanos(now_ns - since_ns) >= STRANDED_AFTER;
        status.nvme_stranded = unserved_ns
            .iter()
            .filter(|(_, since_ns)| is_stranded(**since_ns))
            .map(|(host, _)| *host)
            .collect();
        status.nvme_problem.clone_from(problem);
        status.nvme = Some(NvmeReport {
            port: (*port).into(),
            discovery_port: (*discovery_port).into(),
            last_serial: *last_serial,
            ..report
        });
    }
}

fn add_namespaces(
    controller: &Controller,
    serial: u64,
    map: &ClusterMap,
    report: &mut NvmeReport,
    failing: &mut Vec<u32>,
) {
    for namespace in lock(&controller.namespaces).values() {
        let (volume, state) = (namespace.volume, namespace.state());
        report.reservations.extend(state.reservation.clone());
        failing.extend(state.is_failing.then_some(volume.0));
        if state.safe_in != 0 {
            let export = map.volumes.get(&volume).and_then(|one| one.nvme.as_ref()?.export(controller.host));
            if export.is_some_and(|export| (1..=state.safe_in).contains(&export.lost_in)) {
                report.settled.push(Settled { serial, volume: volume.0, lost_in: state.safe_in });
            }
        }
    }
}
