//! The drawing of a node's NUMA nodes, shards and disks, for `xsan-debug cores`, `xsan-cli tune` and the page.

use serde::Serialize;
use xsan_protocol::proto::{CoreReport, DevicePlace, NodePerf, ShardPerf, ShardPlace};

#[derive(Clone, Debug, Serialize)]
pub struct NumaNodeView {
    /// Its number, its socket, its cores, and whether it has the network card.
    pub title: String,
    pub shards: Vec<ShardView>,
}

#[derive(Clone, Debug, Serialize)]
pub struct ShardView {
    pub shard: usize,
    pub core: u32,
    /// Its disks, and everything about it that is not as planned.
    pub notes: Vec<String>,
}

/// The work of a shard during a measurement.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct ShardLoad {
    pub busy_percent: u64,
    /// Requests of its clients that it has passed to a shard on another socket.
    pub far_requests_per_second: u64,
}

impl ShardLoad {
    /// `None`: an answer lacks the shard, or the node has restarted between them.
    pub fn between(before: &NodePerf, after: &NodePerf, shard: usize, elapsed_us: u64) -> Option<Self> {
        let of = |perf: &NodePerf| perf.shards.iter().find(|one| one.shard as usize == shard).copied();
        let (before, after): (ShardPerf, ShardPerf) = (of(before)?, of(after)?);
        Some(Self {
            busy_percent: (after.cpu_us.checked_sub(before.cpu_us)? * 100 / elapsed_us).min(100),
            far_requests_per_second: after.far_requests.checked_sub(before.far_requests)? * 1_000_000
                / elapsed_us,
        })
    }
}

pub fn numa_nodes(report: &CoreReport) -> Vec<NumaNodeView> {
    let view = |node: &xsan_protocol::proto::NumaNode| {
        let cores = if node.cores.is_empty() {
            "no usable cores".to_owned()
        } else {
            format!("cores {}", node.cores)
        };
        let card = if report.card_numa_node == Some(node.number) { ", network card" } else { "" };
        let own = report.shards.iter().enumerate().filter(|(_, place)| place.numa_node == node.number);
        let shard = |(shard, place): (_, &ShardPlace)| ShardView {
            shard,
            core: place.core,
            notes: notes(place, report.numa_nodes.len() > 1),
        };
        NumaNodeView {
            title: format!("NUMA node {}, socket {}: {cores}{card}", node.number, node.socket),
            shards: own.map(shard).collect(),
        }
    };
    report.numa_nodes.iter().map(view).collect()
}

fn notes(shard: &ShardPlace, has_several_nodes: bool) -> Vec<String> {
    let device = |DevicePlace { path, numa_node, .. }: &DevicePlace| match numa_node {
        Some(node) if *node != shard.numa_node => format!("{path} (on NUMA node {node})"),
        None if has_several_nodes => format!("{path} (place unknown)"),
        _ => path.clone(),
    };
    let mut notes = Vec::from_iter(shard.devices.iter().map(device));
    notes.dedup();
    notes.extend(shard.devices.is_empty().then(|| "only clients".to_owned()));
    notes.extend(shard.runs_on.iter().map(|cores| format!("not pinned, runs on {cores}")));
    notes.extend(shard.guests.iter().map(|guest| format!("guest {guest} is pinned here")));
    let far = shard.far_memory_percent.filter(|percent| *percent > 0);
    notes.extend(far.map(|percent| format!("{percent} % of its buffers on other NUMA nodes")));
    notes
}
