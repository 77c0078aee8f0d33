//! Views of the use of volumes.
//!
//! The nodes only count. So the rates are the difference of two answers, divided by the time between them.

use std::collections::BTreeMap;

use serde::{Serialize, Serializer};
use xsan_protocol::objects::volume_label;
use xsan_protocol::proto::{Counter, Latency, NodePerf, VolumePerf};

use super::service::{BucketUseView, ServiceView};

/// One measurement.
#[derive(Clone, Debug, Serialize)]
pub struct StatsView<'a> {
    pub volumes: &'a [UseView],
    pub silent_nodes: &'a [String],
    pub buckets: Vec<&'a BucketUseView>,
    pub services: &'a [ServiceView],
    /// The nodes whose xsan-meta does not answer.
    pub silent_gateways: &'a [String],
    pub caches: Vec<CacheView>,
    pub cold: Vec<ColdView>,
}

/// The work of one node for cold data.
#[derive(Clone, Debug, Serialize)]
pub struct ColdView {
    pub node: String,
    /// Reads of clients that needed keepers.
    pub reads_per_second: f64,
    pub decoded_units_per_second: f64,
    pub cooled_units_per_second: f64,
    pub warmed_units_per_second: f64,
    pub rebuilt_fragments_per_second: f64,
}

impl ColdView {
    /// Compares two answers that came `seconds` apart. Leaves out nodes that have never done such work.
    pub fn measure(before: &[NodePerf], after: &[NodePerf], seconds: f64) -> Vec<Self> {
        let names = ["cold_reads", "decoded_units", "cooled_units", "warmed_units", "rebuilt_fragments"];
        let row = |node: &NodePerf| {
            let earlier =
                before.iter().find(|other| other.node == node.node && other.reachable).unwrap_or(node);
            let [reads, decoded, cooled, warmed, rebuilt] = names.map(|name| {
                grown(counter(&node.counters, name), Some(counter(&earlier.counters, name))) as f64 / seconds
            });
            names.iter().any(|name| counter(&node.counters, name) > 0).then(|| Self {
                node: node.name.clone(),
                reads_per_second: reads,
                decoded_units_per_second: decoded,
                cooled_units_per_second: cooled,
                warmed_units_per_second: warmed,
                rebuilt_fragments_per_second: rebuilt,
            })
        };
        after.iter().filter_map(row).collect()
    }
}

/// The reads of clients that one node has served from copies.
#[derive(Clone, Debug, Serialize)]
pub struct CacheView {
    pub node: String,
    /// Reads that a read cache has served.
    pub hits_per_second: f64,
    /// Reads that have waited for a capacity device despite a read cache.
    pub misses_per_second: f64,
    /// Reads whose data was in memory, mostly by readahead.
    pub memory_hits_per_second: f64,
    /// The share of both kinds of hits since the node started, from 0 to 1.
    pub hit_share_since_start: f64,
}

impl CacheView {
    /// Compares two answers that came `seconds` apart. Leaves out nodes that have never used a copy or missed one.
    pub fn measure(before: &[NodePerf], after: &[NodePerf], seconds: f64) -> Vec<Self> {
        let counts = |node: &NodePerf| {
            ["cache_hits", "cache_misses", "memory_hits"].map(|name| counter(&node.counters, name))
        };
        let row = |node: &NodePerf| {
            let (now, earlier) = (
                counts(node),
                before.iter().find(|other| other.node == node.node && other.reachable).map(counts),
            );
            let rate = |index: usize| {
                earlier.map_or(0, |earlier| grown(now[index], Some(earlier[index]))) as f64 / seconds
            };
            (now != [0; 3]).then(|| Self {
                node: node.name.clone(),
                hits_per_second: rate(0),
                misses_per_second: rate(1),
                memory_hits_per_second: rate(2),
                hit_share_since_start: (now[0] + now[2]) as f64 / now.iter().sum::<u64>() as f64,
            })
        };
        after.iter().filter_map(row).collect()
    }
}

/// The use of one volume through one node.
#[derive(Clone, Debug, Serialize)]
pub struct UseView {
    pub volume: String,
    /// The same, or for a hidden volume a text such as `object store default (data)`.
    pub label: String,
    pub node: String,
    pub reads: FlowView,
    pub writes: FlowView,
    /// Mean wait of an operation because of the volume's limits.
    pub limited_us_mean: f64,
    /// Latencies of the stages of its operations.
    #[serde(serialize_with = "by_name")]
    pub stages: Vec<Latency>,
}

/// The reads or the writes of a volume.
#[derive(Clone, Debug, Serialize)]
pub struct FlowView {
    pub per_second: f64,
    pub bytes_per_second: f64,
    pub us_p50: u64,
    pub us_p99: u64,
}

/// The latencies of one stage of the operations.
#[derive(Clone, Debug, Serialize)]
pub struct StageView {
    pub count: u64,
    pub us_p50: u64,
    pub us_p99: u64,
    pub us_max: u64,
}

impl StageView {
    /// Creates the view.
    pub fn of(stage: &Latency) -> Self {
        Self { count: stage.count, us_p50: stage.us_p50, us_p99: stage.us_p99, us_max: stage.us_max }
    }
}

fn by_name<S: Serializer>(stages: &[Latency], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(stages.iter().map(|stage| (&stage.name, StageView::of(stage))))
}

/// Names of the nodes that do not answer.
pub fn silent(nodes: &[NodePerf]) -> Vec<String> {
    nodes.iter().filter(|node| !node.reachable).map(|node| node.name.clone()).collect()
}

/// Compares two answers that came `seconds` apart.
pub fn measure(before: &[NodePerf], after: &[NodePerf], seconds: f64) -> Vec<UseView> {
    let earlier: BTreeMap<(u32, u32), &VolumePerf> = before
        .iter()
        .flat_map(|node| node.volumes.iter().map(|volume| ((node.node, volume.volume), volume)))
        .collect();
    let row = |node: &NodePerf, volume: &VolumePerf| {
        let earlier = earlier.get(&(node.node, volume.volume));
        let operations =
            |name| grown(timed(volume, name).count, earlier.map(|volume| timed(volume, name).count));
        let counted = |name| {
            grown(counter(&volume.counters, name), earlier.map(|volume| counter(&volume.counters, name)))
        };
        let flow = |name, bytes| {
            let Latency { us_p50, us_p99, .. } = timed(volume, name);
            let (per_second, bytes_per_second) =
                (operations(name) as f64 / seconds, counted(bytes) as f64 / seconds);
            FlowView { per_second, bytes_per_second, us_p50, us_p99 }
        };
        let all = (operations("read") + operations("write")).max(1);
        UseView {
            volume: volume.name.clone(),
            label: volume_label(&volume.name),
            node: node.name.clone(),
            reads: flow("read", "read_bytes"),
            writes: flow("write", "written_bytes"),
            limited_us_mean: counted("limited_us") as f64 / all as f64,
            stages: volume.stages.clone(),
        }
    };
    let mut rows: Vec<UseView> =
        after.iter().flat_map(|node| node.volumes.iter().map(move |volume| row(node, volume))).collect();
    rows.sort_by(|a, b| (&a.volume, &a.node).cmp(&(&b.volume, &b.node)));
    rows
}

fn timed(volume: &VolumePerf, name: &str) -> Latency {
    volume.latencies.iter().find(|latency| latency.name == name).cloned().unwrap_or_default()
}

/// After a reset or a restart the numbers are lower than before.
fn grown(now: u64, before: Option<u64>) -> u64 {
    before.and_then(|before| now.checked_sub(before)).unwrap_or(now)
}

fn counter(counters: &[Counter], name: &str) -> u64 {
    counters.iter().find(|counter| counter.name == name).map_or(0, |counter| counter.value)
}
