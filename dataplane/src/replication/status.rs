//! Status of a shard's replication: counters, state of its groups, latencies and slow members.
//!
//! The groups fill it in, and `shard` reads it.
//!
//! Slow members
//! - Each shard measures the acting members of its groups, this node included.
//!   The time of an entry runs from its seq until the member has it in its journal.
//! - A learner that is up to date is measured too, with one entry at a time.
//!   Other learners, and learners without writes, are not measured.
//! - A member is slow when its p99 is above 20 ms and above five times the p99 of the fastest member.
//!   The p99 covers the last 5 to 10 seconds.
//! - The data process only reports slow members. The Raft leader decides what follows.
//!
//! Source: Huang et al., "Gray Failure: The Achilles' Heel of Cloud-Scale Systems", HotOS '17.

use std::collections::BTreeMap;

use xsan_formats::ids::{GroupId, Lineage, NodeId, StoreId};

use crate::stats::Recent;

/// A timed part of a request or of a fail-over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// From a write's seq until the primary's own journal has the write.
    JournalLocal,
    /// From a write's seq until the write is acknowledged.
    Acknowledge,
    /// From the start of a read until its reply.
    Read,
    /// From a group's new epoch until the group serves clients again.
    Peering,
    /// From the map that freezes a volume until its writes continue.
    SnapshotHold,
}

/// Counters that only grow while the process runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    pub writes: u64,
    /// Reads that this node served as primary, and as another member.
    pub reads: u64,
    pub local_reads: u64,
    /// Damaged pages of this node that were replaced with copies of another replica.
    pub pages_replaced: u64,
    /// Reads that failed because no replica had undamaged pages.
    pub reads_lost: u64,
    pub resync_bytes_moved: u64,
    /// Reads of clients that needed keepers, and units that a read had to decode.
    pub cold_reads: u64,
    pub decoded_units: u64,
    pub cooled_units: u64,
    pub warmed_units: u64,
    pub rebuilt_fragments: u64,
    pub dropped_fragments: u64,
    /// Finished scrubs of groups that this shard leads.
    pub scrubs: u64,
    /// Bytes that scrubs read and verified at the primary.
    pub scrub_bytes: u64,
    /// Pages that scrubs found damaged, on any replica.
    pub scrub_damaged_pages: u64,
    /// Damaged pages without a good copy on any replica.
    pub scrub_lost_pages: u64,
    /// Units that differ between replicas.
    pub scrub_differences: u64,
    /// Frames that were malformed, or came from a node that must not send them.
    pub frames_refused: u64,
}

/// Present state of a shard's groups.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReplicationStatus {
    pub groups_primary: usize,
    pub groups_secondary: usize,
    pub groups_learner: usize,
    /// Groups that this shard leads and that serve requests.
    pub groups_active: usize,
    pub writes_in_flight: usize,
    pub requests_waiting: usize,
    pub resync_bytes_left: u64,
    pub counters: Counters,
    pub slow_members: Vec<SlowMember>,
    pub missing_fragments: Vec<MissingFragments>,
    pub damage: Vec<xsan_formats::proto::GroupDamage>,
    pub repaired_fragment_pages: BTreeMap<StoreId, u64>,
}

/// A group whose keepers answer, but lack fragments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MissingFragments {
    pub group: GroupId,
    /// A bit for each position whose present keeper lacks some.
    pub positions: u8,
    /// Cold units that cannot be restored, and the first of their lineages.
    pub lost_units: u64,
    pub lost_lineages: Vec<Lineage>,
}

/// A node that journals this shard's entries far more slowly than its peers. It may be this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowMember {
    pub node: NodeId,
    pub us_p99: u64,
    pub us_p99_peers: u64,
}

/// Samples that are kept until the next tick of `shard`. Further samples are dropped: they serve only statistics.
const SAMPLES_MAX: usize = 8192;
/// A slow member has more than this many times the p99 of its fastest peer.
const SLOW_FACTOR: u64 = 5;
/// A member with a lower p99 is never slow.
const SLOW_FLOOR_NS: u64 = 20_000_000;

#[derive(Debug, Default)]
pub(super) struct Latencies {
    samples: Vec<(Stage, u64)>,
    /// For each member: how long its recent entries took.
    members: BTreeMap<NodeId, Recent>,
}

impl Latencies {
    pub fn add(&mut self, stage: Stage, ns: u64) {
        if self.samples.len() < SAMPLES_MAX {
            self.samples.push((stage, ns));
        }
    }

    /// `node` has an entry in its journal, `ns` after the entry got its seq.
    pub fn record_member(&mut self, node: NodeId, ns: u64) {
        self.members.entry(node).or_default().record(ns);
    }

    pub fn drain(&mut self) -> impl Iterator<Item = (Stage, u64)> {
        self.samples.drain(..)
    }

    pub fn on_tick(&mut self, now_ns: u64) {
        self.members.retain(|_, times| !times.is_empty());
        self.members.values_mut().for_each(|times| times.on_tick(now_ns));
    }

    pub fn slow_members(&self) -> Vec<SlowMember> {
        let measured = self.members.iter().filter_map(|(node, times)| Some((*node, times.p99()?)));
        let all: Vec<(NodeId, u64)> = measured.collect();
        let slow = |&(node, ns): &(NodeId, u64)| {
            let fastest = all.iter().filter(|(peer, _)| *peer != node).map(|(_, ns)| *ns).min()?;
            (ns > SLOW_FLOOR_NS && ns > fastest.saturating_mul(SLOW_FACTOR)).then_some(SlowMember {
                node,
                us_p99: ns / 1000,
                us_p99_peers: fastest / 1000,
            })
        };
        all.iter().filter_map(slow).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW_NS: u64 = 40_000_000;

    fn slow_nodes(latencies: &Latencies) -> Vec<NodeId> {
        latencies.slow_members().iter().map(|member| member.node).collect()
    }

    #[test]
    fn a_member_is_slow_while_its_recent_entries_take_far_longer_than_its_peers() {
        let mut latencies = Latencies::default();
        for sample in 0..1000 {
            latencies.record_member(NodeId(1), 100_000 + sample);
            latencies.record_member(NodeId(2), 200_000 + sample);
            latencies.record_member(NodeId(3), SLOW_NS + sample);
        }
        assert_eq!(slow_nodes(&latencies), [NodeId(3)]);
        let peers = latencies.slow_members()[0].us_p99_peers;
        assert!((100..=103).contains(&peers), "{peers} µs");
        latencies.on_tick(Recent::SPAN_NS);
        assert_eq!(slow_nodes(&latencies), [NodeId(3)], "the samples of the previous span still count");
        latencies.on_tick(2 * Recent::SPAN_NS);
        assert_eq!(slow_nodes(&latencies), [], "older samples are dropped");
    }

    #[test]
    fn a_few_slow_entries_do_not_make_a_member_slow() {
        let mut latencies = Latencies::default();
        for _ in 0..Recent::SAMPLES_MIN - 1 {
            latencies.record_member(NodeId(1), SLOW_NS);
        }
        (0..1000).for_each(|_| latencies.record_member(NodeId(2), 100_000));
        assert_eq!(slow_nodes(&latencies), []);
        latencies.record_member(NodeId(1), SLOW_NS);
        assert_eq!(slow_nodes(&latencies), [NodeId(1)]);
    }
}
