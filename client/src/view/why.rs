//! The view of where the operations of a volume spend their time, the reasons, and what to do.
//!
//! Pure functions over two answers of the nodes. Gateways count for each volume how long its operations were on the
//! way to each primary, and how long primaries waited for each member. Nodes count what their devices and cores do.
//!
//! The time at a node goes to its device, to its cores and to its network, in this order:
//! the mean time of a device operation, the mean wait for a core, and the rest.
//! If the device is far slower than those of other nodes, the rest goes to it too: requests wait behind slow ones.
//!
//! For a volume that cools, a part of the rest goes to cold data: the share of the node's requests that needed keepers.
//! Nodes count these for all volumes together, so that is an estimate.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use xsan_protocol::objects::{is_internal, volume_label};
use xsan_protocol::proto::volume_time::Leg;
use xsan_protocol::proto::{NodePerf, Volume, VolumePerf, WaitingRequest};

use super::load::{counter, grown, total};
use super::network::describe_wait;

/// An operation waits about this often for a core at each node: when its frame arrives, and when its device is done.
const CORE_WAITS: f64 = 2.0;
/// A device with more than this many times the mean time of the fastest node's, and more than this time, is slow.
const SLOW_FACTOR: f64 = 4.0;
const SLOW_US: f64 = 1000.0;
/// Smaller shares of the time are not shown.
const SHARE_MIN: f64 = 0.01;
/// Younger requests do not count as waiting.
const WAITED_MS_MIN: u64 = 1000;

/// A reason for the time that operations take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    Limit,
    Device,
    Core,
    Rebuild,
    Network,
    Cold,
    Decoding,
}

impl Reason {
    const fn name(self) -> &'static str {
        match self {
            Self::Limit => "limit",
            Self::Device => "device",
            Self::Core => "core",
            Self::Rebuild => "rebuild",
            Self::Network => "network",
            Self::Cold => "cold",
            Self::Decoding => "decoding",
        }
    }

    const fn what(self) -> &'static str {
        match self {
            Self::Limit => "the limits of the volume or of its quota",
            Self::Device => "its devices",
            Self::Core => "its cores are busy",
            Self::Rebuild => "replicas are being rebuilt",
            Self::Network => "its network and queues",
            Self::Cold => "cold data is fetched from its keepers",
            Self::Decoding => "cold data is decoded, because keepers are missing or late",
        }
    }

    const fn remedy(self) -> &'static str {
        match self {
            Self::Limit => {
                "raise the limits that xsan-cli volume info or quota list shows; writes also slow down near a quota of space"
            }
            Self::Device => {
                "replace the device if others of its kind are faster; xsan-cli node info shows each"
            }
            Self::Core => "stop other programs on the host, or give the node more cores with dataplane.cores",
            Self::Rebuild => "wait; xsan-cli cluster status shows the progress",
            Self::Network => {
                "many large requests at once wait for each other; otherwise check the links and the switch of the host"
            }
            Self::Cold => "keep data hot for longer with xsan-cli policy set --cold-after",
            Self::Decoding => "start the nodes that are down; xsan-cli health also names slow ones",
        }
    }
}

/// The work of one node during the measurement.
#[derive(Clone, Copy, Debug, Default)]
struct Machine {
    /// Mean time of a device operation, in µs.
    write_us: f64,
    read_us: f64,
    /// Mean wait for a core, in µs.
    core_us: f64,
    /// Whether a rebuild moved more data than clients wrote.
    rebuilds: bool,
    /// Reads that needed keepers, and units that were rewritten hot.
    cold_reads: f64,
    warmed_units: f64,
    /// Whether most of these reads were decoded.
    decodes: bool,
    buffer_waits: f64,
}

/// The time that one reason costs each operation on average.
#[derive(Clone, Debug, Serialize)]
pub struct CostView {
    pub reason: &'static str,
    /// The reason in words.
    pub description: &'static str,
    pub node: Option<String>,
    pub us: f64,
    pub remedy: &'static str,
}

/// The time of the operations of one volume, by reason.
#[derive(Clone, Debug, Serialize)]
pub struct WhyView {
    /// The name of the volume, or its label if it is hidden.
    pub volume: String,
    #[serde(skip)]
    pub name: String,
    pub operations_per_second: f64,
    /// Mean time of an operation, with the wait for limits.
    pub us_mean: f64,
    /// The most expensive one first.
    pub reasons: Vec<CostView>,
    /// Requests that have no answer at the end of the measurement, or have just run out of time. The oldest first.
    pub waiting: Vec<WaitView>,
    /// Requests that have ended with an error since the start of their nodes, or since the last reset.
    pub failed_requests: u64,
    pub silent_nodes: Vec<String>,
    /// The nodes of this volume's requests at which requests have often waited for buffers. The times lack these waits.
    pub nodes_short_of_buffers: Vec<String>,
}

/// The oldest request on one node that waits for another one.
#[derive(Clone, Debug, Serialize)]
pub struct WaitView {
    /// The node of the client.
    pub node: String,
    pub waits_for: Option<String>,
    pub waited_ms: u64,
    pub description: String,
}

/// Returns the waiting requests that `is_meant` accepts, the oldest first.
pub fn waiting(nodes: &[NodePerf], is_meant: impl Fn(&WaitingRequest) -> bool) -> Vec<WaitView> {
    let mut views = Vec::new();
    for node in nodes {
        for wait in node.waits.iter().filter(|wait| wait.waited_ms >= WAITED_MS_MIN && is_meant(wait)) {
            let waits_for =
                nodes.iter().find(|other| other.node == wait.node).map(|other| other.name.clone());
            let description = describe_wait(wait, waits_for.as_deref().unwrap_or_default());
            views.push(WaitView {
                node: node.name.clone(),
                waits_for,
                waited_ms: wait.waited_ms,
                description,
            });
        }
    }
    views.sort_by_key(|view| std::cmp::Reverse(view.waited_ms));
    views
}

fn machine(before: &NodePerf, now: &NodePerf) -> Machine {
    let mean = |name| {
        let (old, new) = (total(&before.latencies, name), total(&now.latencies, name));
        grown(old.1, new.1) / grown(old.0, new.0).max(1.0)
    };
    let count = |name| grown(counter(&before.counters, name), counter(&now.counters, name));
    Machine {
        write_us: mean("device.write"),
        read_us: mean("device.read"),
        core_us: count("cpu_wait_us") / count("cpu_runs").max(1.0),
        rebuilds: count("resync_bytes_moved") > count("entry_bytes").max(1e6),
        cold_reads: count("cold_reads"),
        warmed_units: count("warmed_units"),
        decodes: 2.0 * (count("decoded_units") - count("rebuilt_fragments")) > count("cold_reads").max(1.0),
        buffer_waits: count("buffer_waits"),
    }
}

/// Compares the answers from before and after a measurement.
pub fn explain(volume: &Volume, before: &[NodePerf], after: &[NodePerf], seconds: f64) -> WhyView {
    let earlier = |node: &NodePerf| before.iter().find(|old| old.node == node.node && old.reachable);
    let of_volume = |perf: &NodePerf| -> Option<VolumePerf> {
        perf.volumes.iter().find(|perf| perf.volume == volume.id).cloned()
    };
    let machines: BTreeMap<u32, Machine> =
        after.iter().filter_map(|node| Some((node.node, machine(earlier(node)?, node)))).collect();
    let fastest_us = machines.values().map(|machine| machine.write_us).fold(f64::INFINITY, f64::min);
    // A write is counted at its last member, which need not be the primary that has warmed its unit.
    let warmed_units: f64 = machines.values().map(|machine| machine.warmed_units).sum();
    let rebuilds = machines.values().any(|machine| machine.rebuilds);
    let (mut operations, mut limited_us, mut served_us) = (0.0, 0.0, 0.0);
    // The number of parts and their times, by node and leg.
    let mut times: BTreeMap<(u32, Leg), (f64, f64)> = BTreeMap::new();
    let mut used = BTreeSet::new();
    for node in after {
        let Some(now) = of_volume(node) else { continue };
        let old = earlier(node).and_then(of_volume).unwrap_or_default();
        for name in ["read", "write"] {
            let (before, now) = (total(&old.latencies, name), total(&now.latencies, name));
            operations += grown(before.0, now.0);
            served_us += grown(before.1, now.1);
        }
        limited_us += grown(counter(&old.counters, "limited_us"), counter(&now.counters, "limited_us"));
        for time in &now.times {
            let old = old.times.iter().find(|old| (old.node, old.leg) == (time.node, time.leg));
            let (count, us) = old.map_or((0, 0), |old| (old.count, old.us));
            let sum = times.entry((time.node, time.leg())).or_default();
            sum.0 += grown(count, time.count);
            sum.1 += grown(us, time.us);
            if time.count > count {
                used.extend([node.node, time.node]);
            }
        }
    }
    let name_of = |id: u32| {
        after
            .iter()
            .find(|node| node.node == id)
            .map_or_else(|| format!("node {id}"), |node| node.name.clone())
    };
    let mut sums: BTreeMap<(Reason, String), f64> = BTreeMap::new();
    sums.insert((Reason::Limit, String::new()), limited_us);
    let writes: f64 =
        times.iter().filter(|((_, leg), _)| *leg == Leg::LastMember).map(|(_, sum)| sum.0).sum();
    for ((node, leg), (count, us)) in times {
        let machine = machines.get(&node).copied().unwrap_or_default();
        let device_us = match leg {
            Leg::Way => 0.0,
            Leg::Primary => machine.read_us,
            Leg::LastMember => machine.write_us,
        };
        let device = (device_us * count).min(us);
        let core = (machine.core_us * CORE_WAITS * count).min(us - device);
        let is_slow = machine.write_us > SLOW_US.max(fastest_us * SLOW_FACTOR);
        // A read needs no network after it has reached its primary: the rest is the queue of the device.
        let rest = if is_slow || leg == Leg::Primary { Reason::Device } else { Reason::Network };
        let reason_of = |reason| if rebuilds { Reason::Rebuild } else { reason };
        let cold_share = match leg {
            _ if volume.cold_after_ms == 0 || is_slow => 0.0,
            Leg::Way => 0.0,
            Leg::Primary => machine.cold_reads / count.max(1.0),
            Leg::LastMember => warmed_units / writes.max(1.0),
        };
        let cold = (us - device - core) * cold_share.min(1.0);
        for (reason, us) in [
            (reason_of(Reason::Device), device),
            (reason_of(Reason::Core), core),
            (if machine.decodes { Reason::Decoding } else { Reason::Cold }, cold),
            (rest, us - device - core - cold),
        ] {
            *sums.entry((reason, name_of(node))).or_default() += us;
        }
    }
    let each = operations.max(1.0);
    // The parts of one operation run at the same time, so their sum may be more than its time.
    let parts_us: f64 =
        sums.iter().filter(|((reason, _), _)| *reason != Reason::Limit).map(|(_, us)| us).sum();
    let scale = if parts_us > 0.0 { (served_us / parts_us).min(1.0) } else { 1.0 };
    let cost = |((reason, node), us): ((Reason, String), f64)| {
        let us = if reason == Reason::Limit { us } else { us * scale } / each;
        let remedy = match reason {
            Reason::Limit if is_internal(&volume.name) => {
                "raise the limits of its policy with xsan-cli policy set, or those that xsan-cli quota list shows"
            }
            reason => reason.remedy(),
        };
        CostView {
            reason: reason.name(),
            description: reason.what(),
            node: (!node.is_empty()).then_some(node),
            us,
            remedy,
        }
    };
    let us = (limited_us + served_us) / each;
    let mut costs: Vec<CostView> =
        sums.into_iter().map(cost).filter(|cost| cost.us > us * SHARE_MIN).collect();
    costs.sort_by(|a, b| b.us.total_cmp(&a.us));
    WhyView {
        volume: volume_label(&volume.name),
        name: volume.name.clone(),
        operations_per_second: operations / seconds,
        us_mean: us,
        reasons: costs,
        waiting: waiting(after, |wait| wait.store == 0 && wait.volume == volume.id),
        failed_requests: after
            .iter()
            .filter_map(of_volume)
            .map(|perf| counter(&perf.counters, "failed_requests"))
            .sum(),
        silent_nodes: super::stats::silent(after),
        nodes_short_of_buffers: used
            .into_iter()
            .filter(|node| machines.get(node).is_some_and(|one| one.buffer_waits > operations * SHARE_MIN))
            .map(name_of)
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_protocol::proto::{Counter, Latency, VolumeTime};

    /// Node 1 is gateway and primary, and node 2 was the last member of each of `count` writes.
    fn perf(count: u64, member_us: u64, device_us: f64, core_us: u64, resync: u64) -> Vec<NodePerf> {
        let latency =
            |name: &str, us_mean| Latency { name: name.into(), count, us_mean, ..Latency::default() };
        let counter = |name: &str, value| Counter { name: name.into(), value };
        let time = |leg: Leg, node, us| VolumeTime { leg: leg as i32, node, count, us: us * count };
        let volume = VolumePerf {
            volume: 7,
            latencies: vec![latency("write", (member_us + 100) as f64)],
            counters: vec![counter("limited_us", 10 * count)],
            times: vec![time(Leg::Way, 1, 100), time(Leg::LastMember, 2, member_us)],
            ..VolumePerf::default()
        };
        let node = |node, volumes| NodePerf {
            waits: Vec::new(),
            node,
            name: format!("node-00{node}"),
            reachable: true,
            latencies: vec![latency("device.write", if node == 2 { device_us } else { 20.0 })],
            counters: vec![
                counter("cpu_runs", count),
                counter("cpu_wait_us", if node == 2 { core_us * count } else { 0 }),
                counter("resync_bytes_moved", resync * count),
            ],
            volumes,
            shards: Vec::new(),
        };
        vec![node(1, vec![volume]), node(2, Vec::new())]
    }

    #[test]
    fn only_a_volume_that_cools_waits_for_keepers() {
        for (cold_after_ms, decoded, expected) in
            [(0, 0, "device"), (1000, 0, "cold"), (1000, 80, "decoding")]
        {
            let mut after = perf(100, 1000, 20.0, 10, 0);
            after[0].volumes[0].times[1].set_leg(Leg::Primary);
            let counters = [("cold_reads", 90), ("decoded_units", decoded)];
            after[1].counters.extend(counters.map(|(name, value)| Counter { name: name.into(), value }));
            let volume = Volume { id: 7, cold_after_ms, ..Volume::default() };
            assert_eq!(explain(&volume, &perf(0, 0, 0.0, 0, 0), &after, 1.0).reasons[0].reason, expected);
        }
    }

    #[test]
    fn a_node_whose_requests_wait_for_buffers_is_named() {
        let mut after = perf(1000, 1000, 20.0, 10, 0);
        for (node, value) in after.iter_mut().zip([5, 500]) {
            node.counters.push(Counter { name: "buffer_waits".into(), value });
        }
        let view = explain(&Volume { id: 7, ..Volume::default() }, &perf(0, 0, 0.0, 0, 0), &after, 1.0);
        assert_eq!(view.nodes_short_of_buffers, ["node-002"]);
    }

    #[test]
    fn the_first_reason_is_the_one_that_costs_most() {
        let volume = Volume { id: 7, name: "vm-1".into(), ..Volume::default() };
        for (device_us, core_us, resync, expected) in [
            (900.0, 10, 0, Reason::Device),
            (20.0, 400, 0, Reason::Core),
            (20.0, 10, 0, Reason::Network),
            (900.0, 10, 10_000_000, Reason::Rebuild),
        ] {
            let before = perf(100, 500, 20.0, 10, 0);
            // The means since the start differ from those of the measurement.
            let mut after = perf(200, 1000, device_us, core_us, resync);
            after[0].volumes[0].times[1].us = 100 * 500 + 100 * 1000;
            let answer = explain(&volume, &before, &after, 2.0);
            assert_eq!(answer.operations_per_second, 50.0);
            let first = &answer.reasons[0];
            assert_eq!(
                (first.reason, first.node.as_deref()),
                (expected.name(), Some("node-002")),
                "{answer:?}"
            );
            assert_eq!(first.remedy, expected.remedy());
        }
        let idle = explain(&volume, &perf(5, 1, 1.0, 1, 0), &perf(5, 1, 1.0, 1, 0), 1.0);
        assert!(idle.operations_per_second == 0.0 && idle.reasons.is_empty(), "{idle:?}");
    }
}
