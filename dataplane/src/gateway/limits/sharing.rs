//! Sharing: divides the limits of a volume between the nodes that have it open, by their demand.
//!
//! Shard 0 runs it once a heartbeat interval, and sends its reports to the other nodes. It reads no clock.
//!
//! - A node whose clients wait for nothing keeps the amount that they use. The other nodes share the rest equally.
//! - Each node computes its own part as if its clients wanted more. So a client that wakes up waits for no report.
//! - Until the next reports, the nodes then exceed the limit. All of them count that, and make up for it.
//! - A node that sends no reports counts as one that wants more.
//!
//! Rejected: one node that grants the parts. Its failure would stop the volume until another one takes over.

use std::collections::HashMap;
use std::sync::Arc;

use xsan_common::rates::token_bucket::bucket_size;
use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::map::{ClusterMap, Limits};
use xsan_formats::wire::demand::{Demand, Use, fair_rate};

use crate::gateway::Counters;

/// Older reports do not count. This is more than two of the longest heartbeat intervals.
const REPORT_AGE_MAX_NS: u64 = 1_000_000_000;
/// The nodes make up for an excess within about this time.
const REPAY_SECONDS: f64 = 1.0;
const UNKNOWN: Use = Use { per_second: 0, wants_more: true };

/// This node's view of the limited volumes that other nodes have open too.
#[derive(Debug)]
pub struct Sharing {
    node: NodeId,
    gateways: Arc<Counters>,
    last_ns: u64,
    volumes: HashMap<VolumeId, Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    limits: Limits,
    /// The last report of each other node, and when it arrived.
    reports: HashMap<NodeId, (Demand, u64)>,
    operations: Excess,
    bytes: Excess,
}

/// The amount that all nodes together have used beyond one limit.
#[derive(Debug, Default)]
struct Excess(f64);

impl Sharing {
    pub fn new(node: NodeId, gateways: Arc<Counters>, now_ns: u64) -> Self {
        Self { node, gateways, last_ns: now_ns, volumes: HashMap::new() }
    }

    pub fn gateways(&self) -> &Counters {
        &self.gateways
    }

    /// Takes the report of another node.
    pub fn on_demand(&mut self, from: NodeId, demand: Demand, now_ns: u64) {
        if let Some(shared) = self.volumes.get_mut(&demand.volume) {
            shared.reports.insert(from, (demand, now_ns));
        }
    }

    /// Sets this node's part of each limit, and reports its use to the other nodes.
    pub fn on_tick(&mut self, map: &ClusterMap, now_ns: u64, mut send: impl FnMut(NodeId, Demand)) {
        let seconds = (now_ns - std::mem::replace(&mut self.last_ns, now_ns)).max(1) as f64 / 1e9;
        let mut before = std::mem::take(&mut self.volumes);
        for (id, throttle) in self.gateways.throttles.all() {
            let (operations, bytes) =
                (throttle.operations.take_use(seconds), throttle.bytes.take_use(seconds));
            let Some(volume) = map.volumes.get(&id) else { continue };
            let limits = volume.limits;
            let others = volume.attached_nodes.iter().copied().filter(|node| *node != self.node);
            if others.clone().next().is_none() || (limits.iops_max, limits.rate_max) == (0, 0) {
                throttle.operations.set_part(1.0);
                throttle.bytes.set_part(1.0);
                continue;
            }
            others.clone().for_each(|node| send(node, Demand { volume: id, operations, bytes }));
            let known = before.remove(&id).filter(|shared| shared.limits == limits);
            let mut shared = known.unwrap_or(Shared { limits, ..Shared::default() });
            shared.reports.retain(|_, (_, arrived_ns)| now_ns - *arrived_ns < REPORT_AGE_MAX_NS);
            let uses = |of: fn(&Demand) -> Use| -> Vec<Use> {
                others
                    .clone()
                    .map(|node| shared.reports.get(&node).map_or(UNKNOWN, |(demand, _)| of(demand)))
                    .collect()
            };
            let (limit, others) = ((limits.iops_max, limits.iops_burst), uses(|demand| demand.operations));
            throttle.operations.set_part(shared.operations.next_part(limit, seconds, operations, &others));
            let (limit, others) = ((limits.rate_max, limits.rate_burst), uses(|demand| demand.bytes));
            throttle.bytes.set_part(shared.bytes.next_part(limit, seconds, bytes, &others));
            self.volumes.insert(id, shared);
        }
    }
}

impl Excess {
    /// Counts the use of the last `seconds`, and returns this node's part of the limit, from 0 to 1.
    fn next_part(&mut self, (rate, burst): (u64, u64), seconds: f64, own: Use, others: &[Use]) -> f64 {
        if rate == 0 {
            return 1.0;
        }
        let (rate, burst) = (rate as f64, bucket_size(rate, burst) as f64);
        let used: f64 = others.iter().chain([&own]).map(|one| one.per_second as f64).sum();
        self.0 = (self.0 + (used - rate) * seconds).max(0.0);
        let available = rate - (self.0 - burst).max(0.0) / REPAY_SECONDS;
        // With half of an equal part, an excess always shrinks, and no client stands still.
        (fair_rate(available, others) / rate).max(0.5 / (others.len() + 1) as f64)
    }
}

#[cfg(test)]
mod tests;
