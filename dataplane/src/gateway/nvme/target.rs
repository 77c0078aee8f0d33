//! Target: the controllers of a data process, and their report to the cluster. All shards share it.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Incarnation, NodeId};
use xsan_formats::limits::{NODES_MAX, NVME_HOSTS_MAX};
use xsan_formats::map::ClusterMap;
use xsan_formats::nvme::Arrival;
use xsan_formats::proto::nvme_report::{Open, Settled};
use xsan_formats::proto::{DataStatus, NvmeGateway, NvmeHost, NvmeReport, NvmeTable, NvmeTwin};

use super::controller::{Controller, End, lock};
use crate::disk::os;

/// The controller ids of one node. A host sees each id once; other hosts may have the same.
const IDS_PER_NODE: u16 = 255;
const _: () = assert!(NODES_MAX * IDS_PER_NODE as usize <= 0xffef, "higher ids are reserved");
/// A connected host counts as stranded after this time without an active path.
const STRANDED_AFTER: Duration = Duration::from_secs(10);
/// A host returns to its preferred node when the path has lasted this long. Each setback there makes that four times as long.
const STEADY_AFTER: Duration = Duration::from_secs(10);
const SETBACKS_MAX: u32 = 6;
/// An active path that fails after this time counts as the first setback.
const SETBACKS_KEPT: Duration = Duration::from_secs(3600);
/// A refused twin is reported for this time.
const TWIN_KEPT: Duration = Duration::from_secs(600);
/// A refused twin that keeps trying leaves its original this time to reconnect.
const TWIN_WAITS: Duration = Duration::from_secs(30);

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
    /// The active paths of each host that have failed here. An idle path can last although this node cannot serve it.
    setbacks: BTreeMap<u32, u32>,
    /// By host and address.
    twins: BTreeMap<(u32, String), Twin>,
}

/// A machine that was refused.
struct Twin {
    refused_ns: u64,
    /// When its original last had a controller.
    served_ns: u64,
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

    pub(super) fn on_ended(&self, controller: &Controller, reason: End) {
        if let Some(active_ns) = controller.active_ns.get().filter(|_| reason != End::Cluster) {
            let (mut inner, age) =
                (lock(&self.inner), Duration::from_nanos(os::boottime_ns().saturating_sub(*active_ns)));
            let count = inner.setbacks.entry(controller.host).or_default();
            *count = if age > SETBACKS_KEPT { 1 } else { SETBACKS_MAX.min(*count + 1) };
        }
    }

    /// Whether a controller belongs to another machine than its host. Remembers that.
    pub(super) fn refuses_twin(&self, controller: &Controller, arrival: Arrival) -> bool {
        let (twins, now_ns) = (&mut lock(&self.inner).twins, os::boottime_ns());
        let key = (controller.host, controller.path.address.clone());
        let is_due = |twin: &Twin| Duration::from_nanos(now_ns.saturating_sub(twin.served_ns)) >= TWIN_WAITS;
        match (arrival, twins.get(&key)) {
            (Arrival::Twin, _) if twins.len() >= NVME_HOSTS_MAX => {}
            (Arrival::Twin, _) => drop(twins.insert(key, Twin { refused_ns: now_ns, served_ns: now_ns })),
            (Arrival::Starts, Some(twin)) if !is_due(twin) => {}
            _ => return false,
        }
        true
    }

    pub(super) fn report(
        &self,
        table: &NvmeTable,
        map: &ClusterMap,
        has_lease: bool,
        status: &mut DataStatus,
    ) {
        let Inner { controllers, last_serial, ports, unserved_ns, setbacks, twins, .. } =
            &mut *lock(&self.inner);
        let Some((port, discovery_port, problem)) = ports.as_ref().filter(|_| table.version != 0) else {
            return;
        };
        let (mut report, now_ns, earlier) =
            (NvmeReport::default(), os::boottime_ns(), std::mem::take(unserved_ns));
        let age = |since_ns: u64| Duration::from_nanos(now_ns.saturating_sub(since_ns));
        setbacks.retain(|host, _| table.host(*host).is_some());
        twins.retain(|(host, address), twin| {
            let Some(host) = table.host(*host).filter(|host| !host.has_address(address)) else {
                return false;
            };
            if host.active.is_some() {
                twin.served_ns = now_ns;
            }
            age(twin.refused_ns) < TWIN_KEPT
        });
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
                if controller.is_first.load(SeqCst) {
                    setbacks.remove(&controller.host);
                }
                let wait = STEADY_AFTER * 4u32.pow(setbacks.get(&controller.host).copied().unwrap_or(0));
                let is_preferred = |host: &NvmeHost| host.preferred_node(map) == Some(self.node);
                report.open.push(Open {
                    serial: *serial,
                    host: controller.host,
                    revision: controller.revision,
                    // The report then changes with the level, and is committed again.
                    path: (map.feature_level >= FeatureLevel::NVME_PATHS).then(|| controller.path.clone()),
                    is_new: controller.is_new.load(SeqCst),
                    is_steady: has_lease
                        && !controller.is_active.load(SeqCst)
                        && controller.ready_ns.get().is_some_and(|ready_ns| age(*ready_ns) >= wait)
                        && table.host(controller.host).is_some_and(is_preferred),
                });
                add_namespaces(&controller, *serial, map, &mut report, &mut status.failing_volumes);
            }
        }
        let twin = |(host, address): &(u32, String)| NvmeTwin { host: *host, address: address.clone() };
        status.nvme_twins = twins.keys().map(twin).collect();
        status.nvme_stranded = unserved_ns
            .iter()
            .filter(|(_, since_ns)| age(**since_ns) >= STRANDED_AFTER)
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
        let export = map.volumes.get(&volume).and_then(|one| one.nvme.as_ref()?.export(controller.host));
        let lost_in = export.map_or(0, |export| export.lost_in);
        if lost_in != 0 && state.is_safe(lost_in) {
            report.settled.push(Settled { serial, volume: volume.0, lost_in });
        }
    }
}
