//! The view of a benchmark: what its client measured, beside the work of the nodes, and the stage that limits it.
//!
//! Pure functions over the answers of the nodes from before and after each case.
//! Nodes count their devices and cores for all volumes together, so other clients add to these figures.

use serde::Serialize;
use xsan_protocol::proto::{CheckNetworkReply, NodePerf, PortKind, Volume};

use super::load::{LoadView, counter, grown, total};
use super::why::{CostView, explain};

/// A thread that runs or waits for its core this share of the time can do no more.
const SATURATED_SHARE: f64 = 0.85;

#[derive(Clone, Debug, Serialize)]
pub struct BenchView {
    pub volume: String,
    pub size_bytes: u64,
    pub replica_count: u32,
    /// The NBD address through which the client reached the volume.
    pub gateway: Option<String>,
    /// The slowest round trip between two nodes, before the load. Null for one node, or if the cluster cannot probe.
    pub round_trip_us: Option<u32>,
    pub cases: Vec<CaseView>,
}

/// The kind of requests in a case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    Read,
    Write,
    /// A write and a flush count as one operation.
    FlushedWrite,
    /// 70 % reads, and 30 % writes.
    Mixed,
}

/// The figures of the client.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ClientView {
    pub seconds: f64,
    pub operations_per_second: f64,
    pub bytes_per_second: f64,
    pub us_p50: f64,
    pub us_p99: f64,
    pub us_p999: f64,
    pub us_max: f64,
    /// The share of the time in which its busiest thread has run.
    pub busy_share: f64,
}

#[derive(Clone, Debug, Serialize)]
pub struct CaseView {
    pub case: &'static str,
    pub request_bytes: usize,
    pub depth: usize,
    #[serde(flatten)]
    pub client: ClientView,
    /// The CPU time of all shards, for each operation.
    pub cpu_us: f64,
    /// The time that one operation needs on the slowest node's device and network alone. Only at depth 1.
    pub hardware_us: Option<f64>,
    /// The rates of the busiest node's devices and network.
    pub device_bytes_per_second: f64,
    pub network_bytes_per_second: f64,
    /// The stage that limits the case. Null if the nodes have not reported the volume.
    pub limit: Option<CostView>,
    /// The mean time of an operation in the cluster, by reason.
    pub reasons: Vec<CostView>,
    /// Their work is missing in the figures.
    pub silent_nodes: Vec<String>,
}

/// The answers of the nodes around one case.
#[derive(Clone, Copy, Debug)]
pub struct Around<'a> {
    pub before: &'a [NodePerf],
    pub after: &'a [NodePerf],
    /// The duration of the load. The answers may be further apart.
    pub seconds: f64,
}

/// The slowest round trip between the kernels of two nodes.
pub fn round_trip_us(reply: &CheckNetworkReply) -> Option<u32> {
    let ports = reply.nodes.iter().flat_map(|node| &node.ports).filter(|port| port.kind() != PortKind::Beats);
    ports.map(|port| port.round_trip_us).max().filter(|us| *us > 0)
}

impl Around<'_> {
    fn each(&self, figure: impl Fn(&NodePerf, &NodePerf) -> f64) -> impl Iterator<Item = f64> {
        let earlier = |now: &NodePerf| self.before.iter().find(|old| old.node == now.node && old.reachable);
        self.after.iter().filter(|now| now.reachable).filter_map(move |now| Some(figure(earlier(now)?, now)))
    }

    fn counted(&self, names: &[&str]) -> impl Iterator<Item = f64> {
        self.each(move |old, now| {
            names.iter().map(|name| grown(counter(&old.counters, name), counter(&now.counters, name))).sum()
        })
    }

    /// The mean time of a stage on the node where it is longest.
    fn slowest_us(&self, stage: &str) -> f64 {
        let mean = |old: &NodePerf, now: &NodePerf| {
            let (old, now) = (total(&old.latencies, stage), total(&now.latencies, stage));
            grown(old.1, now.1) / grown(old.0, now.0).max(1.0)
        };
        self.each(mean).fold(0.0, f64::max)
    }
}

impl CaseView {
    /// - `round_trip_us`: the time to another replica and back; 0 without one.
    pub fn of(
        (case, work, request_bytes, depth): (&'static str, Work, usize, usize),
        client: ClientView,
        (volume, round_trip_us): (&Volume, f64),
        around: Around<'_>,
    ) -> Self {
        let Around { before, after, seconds } = around;
        // The device's mean includes destage, and that of the journal includes the shard. Both are too high.
        let writes_us = ["device.write", "write.journal_local"].map(|stage| around.slowest_us(stage));
        let written_us =
            round_trip_us + writes_us.into_iter().filter(|us| *us > 0.0).reduce(f64::min).unwrap_or(0.0);
        let hardware_us = match work {
            _ if depth > 1 => None,
            Work::Read => Some(around.slowest_us("device.read")),
            Work::Write => Some(written_us),
            Work::FlushedWrite => Some(written_us + round_trip_us + around.slowest_us("device.flush")),
            Work::Mixed => None,
        };
        let (why, load) =
            (explain(volume, before, after, seconds), LoadView::measure(before, after, seconds));
        let busiest = |names| around.counted(names).fold(0.0, f64::max) / seconds;
        let is_limited = why.reasons.first().is_some_and(|first| first.reason == "limit");
        let saturated = saturated(&client, &load, why.us_mean).filter(|_| depth > 1 && !is_limited);
        Self {
            case,
            request_bytes,
            depth,
            cpu_us: around.counted(&["cpu_us"]).sum::<f64>()
                / (client.operations_per_second * seconds).max(1.0),
            hardware_us,
            device_bytes_per_second: busiest(&["read_bytes", "written_bytes"]),
            network_bytes_per_second: busiest(&["sent_bytes"]).max(busiest(&["received_bytes"])),
            limit: saturated.or_else(|| why.reasons.first().cloned()),
            reasons: why.reasons,
            silent_nodes: load.silent_nodes,
            client,
        }
    }
}

/// The thread that has no time left. Requests then wait for it, wherever the nodes count their time.
fn saturated(client: &ClientView, load: &LoadView, us: f64) -> Option<CostView> {
    let shards = load.nodes.iter().flat_map(|node| node.shards.iter().map(move |shard| (node, shard)));
    let (node, shard) = shards
        .max_by(|(_, a), (_, b)| (a.busy_share + a.wait_share).total_cmp(&(b.busy_share + b.wait_share)))?;
    if client.busy_share >= SATURATED_SHARE {
        let remedy = "run the command on several hosts at once, or use fio with several jobs";
        return Some(CostView {
            reason: "client",
            description: "this command uses a whole core",
            node: None,
            us,
            remedy,
        });
    }
    let (description, remedy) = if shard.wait_share > shard.busy_share / 4.0 {
        ("a shard waits for its core", "move other programs off the cores in dataplane.cores")
    } else {
        ("a shard uses its whole core", "give the node more cores with dataplane.cores, and a store for each")
    };
    (shard.busy_share + shard.wait_share >= SATURATED_SHARE).then(|| CostView {
        reason: "core",
        description,
        node: Some(node.node.clone()),
        us,
        remedy,
    })
}

#[cfg(test)]
mod tests {
    use xsan_protocol::proto::volume_time::Leg;
    use xsan_protocol::proto::{Counter, Latency, ShardPerf, VolumePerf, VolumeTime};

    use super::*;

    /// One node, whose device takes 80 of the 100 µs of each write.
    fn perf(count: u64, cpu_us: u64) -> [NodePerf; 1] {
        let latency =
            |name: &str, us_mean| Latency { name: name.into(), count, us_mean, ..Latency::default() };
        let volume = VolumePerf {
            volume: 7,
            latencies: vec![latency("write", 100.0)],
            times: vec![VolumeTime { leg: Leg::LastMember as i32, node: 1, count, us: 100 * count }],
            ..VolumePerf::default()
        };
        [NodePerf {
            node: 1,
            name: "node-001".into(),
            reachable: true,
            latencies: vec![latency("device.write", 80.0), latency("device.flush", 300.0)],
            counters: vec![Counter { name: "cpu_us".into(), value: cpu_us }],
            volumes: vec![volume],
            shards: vec![ShardPerf { cpu_us, ..ShardPerf::default() }],
            waits: Vec::new(),
        }]
    }

    fn case(work: Work, depth: usize, cpu_us: u64, busy_share: f64) -> CaseView {
        let client = ClientView { operations_per_second: 1000.0, busy_share, ..ClientView::default() };
        let around = Around { before: &perf(0, 0), after: &perf(1000, cpu_us), seconds: 1.0 };
        CaseView::of(
            ("case", work, 4096, depth),
            client,
            (&Volume { id: 7, ..Volume::default() }, 20.0),
            around,
        )
    }

    #[test]
    fn the_hardware_needs_a_round_trip_and_a_device_operation_for_each_step() {
        let us = |work, depth| case(work, depth, 0, 0.0).hardware_us;
        assert_eq!(
            [us(Work::Write, 1), us(Work::FlushedWrite, 1), us(Work::Write, 32)],
            [Some(100.0), Some(420.0), None]
        );
    }

    #[test]
    fn a_thread_without_spare_time_is_the_limit() {
        let limit =
            |cpu_us, busy_share| case(Work::Write, 32, cpu_us, busy_share).limit.map(|limit| limit.reason);
        assert_eq!(
            [limit(300_000, 0.2), limit(950_000, 0.2), limit(300_000, 0.9)],
            ["device", "core", "client"].map(Some)
        );
        assert_eq!(case(Work::Write, 32, 300_000, 0.2).cpu_us, 300.0);
    }
}
