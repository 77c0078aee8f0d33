//! The view of the present load: the busiest volumes and nodes, and the core of each shard.
//!
//! All figures, also the latencies, cover only the time between two answers of the nodes.

use std::collections::BTreeMap;

use serde::Serialize;
use xsan_protocol::objects::volume_label;
use xsan_protocol::proto::{Counter, Latency, NodePerf, ShardPerf, Traffic, VolumePerf};

/// One measurement.
#[derive(Clone, Debug, Serialize)]
pub struct LoadView {
    /// The volumes with any operation, the one with the most first.
    pub volumes: Vec<VolumeLoadView>,
    pub nodes: Vec<NodeLoadView>,
    pub silent_nodes: Vec<String>,
}

/// The operations on one volume, through all nodes.
#[derive(Clone, Debug, Serialize)]
pub struct VolumeLoadView {
    pub id: u32,
    pub volume: String,
    /// The same, or for a hidden volume a text such as `object store default (data)`.
    pub label: String,
    pub nodes: Vec<String>,
    pub reads: RateView,
    pub writes: RateView,
}

/// The operations of one node's clients, and the work of its devices and cores for all clients.
#[derive(Clone, Debug, Serialize)]
pub struct NodeLoadView {
    pub node: String,
    pub reads: RateView,
    pub writes: RateView,
    pub device_reads: RateView,
    pub device_writes: RateView,
    pub shards: Vec<ShardLoadView>,
}

/// The shares of the time, from 0 to 1, in which a shard has run, and has waited for its core.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct ShardLoadView {
    pub shard: u32,
    pub core: u32,
    pub busy_share: f64,
    pub wait_share: f64,
}

/// Reads or writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct RateView {
    pub per_second: f64,
    pub bytes_per_second: f64,
    /// Null without operations.
    pub us_mean: Option<f64>,
}

impl RateView {
    /// Creates the view.
    pub fn of(traffic: Traffic, seconds: f64) -> Self {
        Self {
            per_second: traffic.operations as f64 / seconds,
            bytes_per_second: traffic.bytes as f64 / seconds,
            us_mean: (traffic.operations > 0).then(|| traffic.us as f64 / traffic.operations as f64),
        }
    }

    /// Adds other operations of the same time.
    pub fn add(&mut self, other: Self) {
        let busy_us = |rate: &Self| rate.per_second * rate.us_mean.unwrap_or_default();
        let us = busy_us(self) + busy_us(&other);
        self.per_second += other.per_second;
        self.bytes_per_second += other.bytes_per_second;
        self.us_mean = (self.per_second > 0.0).then(|| us / self.per_second);
    }
}

impl VolumeLoadView {
    /// Its reads and writes together.
    pub fn all(&self) -> RateView {
        let mut all = self.reads;
        all.add(self.writes);
        all
    }
}

/// Growth of a number. After a restart of the node or a reset, it starts at 0 again.
pub(super) fn grown(before: u64, now: u64) -> f64 {
    (if now >= before { now - before } else { now }) as f64
}

pub(super) fn counter(counters: &[Counter], name: &str) -> u64 {
    counters.iter().find(|counter| counter.name == name).map_or(0, |counter| counter.value)
}

/// Count and total time of a latency, in µs.
pub(super) fn total(latencies: &[Latency], name: &str) -> (u64, u64) {
    let found = latencies.iter().find(|latency| latency.name == name);
    found.map_or((0, 0), |latency| (latency.count, (latency.us_mean * latency.count as f64) as u64))
}

type Numbers<'a> = (&'a [Latency], &'a [Counter]);

fn traffic(before: Numbers<'_>, now: Numbers<'_>, latency: &str, bytes: &str) -> Traffic {
    let read = |(latencies, counters): Numbers<'_>| {
        let (operations, us) = total(latencies, latency);
        Traffic { operations, bytes: counter(counters, bytes), us }
    };
    let (before, now) = (read(before), read(now));
    if now.operations < before.operations {
        return now;
    }
    Traffic {
        operations: now.operations - before.operations,
        bytes: now.bytes.saturating_sub(before.bytes),
        us: now.us.saturating_sub(before.us),
    }
}

fn of_node(node: &NodePerf) -> Numbers<'_> {
    (&node.latencies, &node.counters)
}

/// Returns the reads and the writes of a node's clients between two of its answers.
pub fn traffic_between(before: &NodePerf, now: &NodePerf) -> [Traffic; 2] {
    [("read.total", "client_read_bytes"), ("write.total", "client_written_bytes")]
        .map(|(latency, bytes)| traffic(of_node(before), of_node(now), latency, bytes))
}

impl NodeLoadView {
    fn measure(before: &NodePerf, now: &NodePerf, seconds: f64) -> Self {
        let [reads, writes] = traffic_between(before, now).map(|traffic| RateView::of(traffic, seconds));
        let device =
            |latency, bytes| RateView::of(traffic(of_node(before), of_node(now), latency, bytes), seconds);
        let share = |before, now| (grown(before, now) / 1e6 / seconds).min(1.0);
        let shard = |(before, now): (&ShardPerf, &ShardPerf)| ShardLoadView {
            shard: now.shard,
            core: now.core,
            busy_share: share(before.cpu_us, now.cpu_us),
            wait_share: share(before.cpu_wait_us, now.cpu_wait_us),
        };
        Self {
            node: now.name.clone(),
            reads,
            writes,
            device_reads: device("device.read", "read_bytes"),
            device_writes: device("device.write", "written_bytes"),
            shards: before.shards.iter().zip(&now.shards).map(shard).collect(),
        }
    }
}

impl LoadView {
    /// Compares two answers that came `seconds` apart. A node counts only if it has given both.
    pub fn measure(before: &[NodePerf], after: &[NodePerf], seconds: f64) -> Self {
        let (mut nodes, mut silent_nodes, mut volumes) = (Vec::new(), Vec::new(), BTreeMap::new());
        for now in after {
            let Some(old) = before.iter().find(|old| old.node == now.node && old.reachable && now.reachable)
            else {
                silent_nodes.push(now.name.clone());
                continue;
            };
            nodes.push(NodeLoadView::measure(old, now, seconds));
            let earlier: BTreeMap<u32, &VolumePerf> =
                old.volumes.iter().map(|one| (one.volume, one)).collect();
            for one in &now.volumes {
                let old: Numbers<'_> =
                    earlier.get(&one.volume).map_or((&[], &[]), |old| (&old.latencies, &old.counters));
                let [reads, writes] =
                    [("read", "read_bytes"), ("write", "written_bytes")].map(|(latency, bytes)| {
                        RateView::of(traffic(old, (&one.latencies, &one.counters), latency, bytes), seconds)
                    });
                if reads.per_second + writes.per_second > 0.0 {
                    let row = volumes.entry(one.volume).or_insert_with(|| VolumeLoadView {
                        id: one.volume,
                        volume: one.name.clone(),
                        label: volume_label(&one.name),
                        nodes: Vec::new(),
                        reads: RateView::default(),
                        writes: RateView::default(),
                    });
                    row.nodes.push(now.name.clone());
                    row.reads.add(reads);
                    row.writes.add(writes);
                }
            }
        }
        let mut volumes = Vec::from_iter(volumes.into_values());
        volumes.sort_by(|a, b| b.all().per_second.total_cmp(&a.all().per_second));
        Self { volumes, nodes, silent_nodes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node: u32, count: u64, us_mean: f64, cpu_us: u64) -> NodePerf {
        let latencies = vec![Latency { name: "write".into(), count, us_mean, ..Latency::default() }];
        let counters = vec![Counter { name: "written_bytes".into(), value: count * 4096 }];
        let volumes =
            vec![VolumePerf { volume: 7, name: "vm".into(), latencies, counters, ..Default::default() }];
        let shards = vec![ShardPerf { core: 5, cpu_us, ..ShardPerf::default() }];
        NodePerf { node, name: format!("n{node}"), reachable: true, volumes, shards, ..NodePerf::default() }
    }

    #[test]
    fn the_load_covers_only_the_time_between_the_answers() {
        // Node 2 has restarted, and node 3 has not answered before.
        let before = [
            node(1, 1000, 100.0, 1_000_000),
            node(2, 9000, 50.0, 9_000_000),
            NodePerf { node: 3, ..Default::default() },
        ];
        let after = [node(1, 2000, 300.0, 2_000_000), node(2, 1000, 100.0, 500_000), node(3, 5000, 1.0, 0)];
        let view = LoadView::measure(&before, &after, 2.0);
        let expected = RateView { per_second: 1000.0, bytes_per_second: 4_096_000.0, us_mean: Some(300.0) };
        assert_eq!((view.volumes.len(), view.volumes[0].writes), (1, expected));
        assert_eq!(Vec::from_iter(view.nodes.iter().map(|node| node.shards[0].busy_share)), [0.5, 0.25]);
        assert_eq!(view.silent_nodes, ["n3"]);
        assert!(LoadView::measure(&after, &after, 1.0).volumes.is_empty());
    }
}
