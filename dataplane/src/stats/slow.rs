//! The log of slow requests: one line with the stages of a request that took long.
//!
//! A failed node delays thousands of requests at once. So each shard logs one now and then, and counts the others.

use std::cell::Cell;

use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::map::ClusterMap;

use super::volumes::PartTimes;

const SLOW_NS: u64 = 1_000_000_000;
/// Shortest time between two lines of a shard.
const INTERVAL_NS: u64 = 5_000_000_000;
const MS: u64 = 1_000_000;

/// The log of one shard.
#[derive(Debug, Default)]
pub struct SlowLog {
    next_line_ns: Cell<u64>,
    /// Slow requests since the last line.
    unlogged: Cell<u64>,
}

impl SlowLog {
    /// Whether the part belongs in the log.
    pub fn is_slow(part: &PartTimes) -> bool {
        part.ns + part.retried.map_or(0, |(ns, _)| ns) >= SLOW_NS
    }

    /// Logs or counts a slow part of a request.
    pub fn add(&self, map: &ClusterMap, volume: VolumeId, part: &PartTimes, now_ns: u64) {
        if now_ns < self.next_line_ns.get() {
            return self.unlogged.set(self.unlogged.get() + 1);
        }
        self.next_line_ns.set(now_ns + INTERVAL_NS);
        let name = |node: NodeId| map.nodes.get(&node).map(|node| node.name.as_str());
        tracing::warn!(
            volume = map.volumes.get(&volume).map(|volume| volume.name.as_str()),
            retry_ms = part.retried.map(|(ns, _)| ns / MS),
            retry_cause = part.retried.map(|(_, code)| code.name()),
            network_ms = (part.ns - part.served_ns()) / MS,
            primary = name(part.primary),
            primary_ms = part.served_ns() / MS,
            last_replica = name(part.served.last),
            unlogged = self.unlogged.take(),
            "slow request"
        );
    }
}
