//! Operations, bytes and latencies of each volume, as clients see them. `xsan-cli stats show` shows them.
//!
//! They count from the start of the process or from the last reset. A shard forgets volumes that were deleted.

use std::collections::BTreeMap;

use hdrhistogram::Histogram;
use xsan_formats::error::Code;
use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::proto;

use super::{histogram_with, latency_message};
use crate::replication::Served;

/// Digits of the latencies. A node may have thousands of volumes, and every answer copies the numbers.
const DIGITS: u8 = 1;

/// A write counts as recent for this time.
const WRITTEN_FOR_NS: u64 = 3_000_000_000;
/// A write that failed for lack of space is reported for this many seconds.
const REFUSED_FOR_S: u64 = 3600;

/// A kind of operation, as clients see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Read,
    /// Includes trims and writes of zeroes.
    Write,
    Flush,
}

impl Operation {
    const ALL: [(Self, &'static str); 3] =
        [(Self::Read, "read"), (Self::Write, "write"), (Self::Flush, "flush")];
}

/// The part of an operation's way on which it spent some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Leg {
    /// Between the gateway and the primary on this node, in both directions.
    Way,
    /// In the stores and queues of the primary on this node.
    Primary,
    /// At the primary, until this node was the last member that had a write.
    LastMember,
}

/// A stage of operations that has a histogram in each volume.
///
/// The time by node is kept as sums only: a volume has primaries on all nodes, and a histogram takes 3 KiB.
#[derive(Clone, Copy, Debug)]
enum Stage {
    Limit,
    Retry,
    Network,
    Primary,
    Replicas,
}

impl Stage {
    const NAMES: [&'static str; 5] = ["limit", "retry", "network", "primary", "replicas"];
}

/// The times of one part of an operation.
#[derive(Clone, Copy, Debug)]
pub struct PartTimes {
    pub primary: NodeId,
    /// Time of earlier attempts, and the error of the last one.
    pub retried: Option<(u64, Code)>,
    /// Time of the attempt that succeeded.
    pub ns: u64,
    pub served: Served,
}

impl PartTimes {
    pub(super) fn served_ns(&self) -> u64 {
        (u64::from(self.served.us) * 1000).min(self.ns)
    }
}

impl Leg {
    const fn to_message(self) -> i32 {
        match self {
            Self::Way => proto::volume_time::Leg::Way as i32,
            Self::Primary => proto::volume_time::Leg::Primary as i32,
            Self::LastMember => proto::volume_time::Leg::LastMember as i32,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Spent {
    count: u64,
    ns: u64,
}

impl Spent {
    fn add(&mut self, count: u64, ns: u64) {
        self.count += count;
        self.ns += ns;
    }
}

/// The numbers of one volume.
#[derive(Clone, Debug, Default)]
struct VolumeStats {
    latencies: [Option<Box<Histogram<u64>>>; Operation::ALL.len()],
    bytes: [u64; Operation::ALL.len()],
    /// Time that requests waited because of the volume's limits.
    limited_ns: u64,
    failed_requests: u64,
    /// Number of writes at the last look, and when it had last grown.
    written: (u64, Option<u64>),
    /// When a request last failed for lack of space.
    refused_ns: Option<u64>,
    /// Where the parts of the operations spent their time.
    spent: BTreeMap<(Leg, NodeId), Spent>,
    stages: [Option<Box<Histogram<u64>>>; Stage::NAMES.len()],
}

fn record(histogram: &mut Option<Box<Histogram<u64>>>, ns: u64) {
    histogram.get_or_insert_with(|| Box::new(histogram_with(DIGITS))).saturating_record(ns);
}

#[derive(Clone, Debug, Default)]
pub struct AllVolumes(BTreeMap<VolumeId, VolumeStats>);

impl AllVolumes {
    /// Records a finished operation. Its time excludes the wait for the volume's limits.
    pub fn record(&mut self, volume: VolumeId, operation: Operation, bytes: u64, ns: u64) {
        let stats = self.0.entry(volume).or_default();
        record(&mut stats.latencies[operation as usize], ns);
        stats.bytes[operation as usize] += bytes;
    }

    pub fn record_limited(&mut self, volume: VolumeId, ns: u64) {
        let stats = self.0.entry(volume).or_default();
        stats.limited_ns += ns;
        record(&mut stats.stages[Stage::Limit as usize], ns);
    }

    pub fn record_failure(&mut self, volume: VolumeId) {
        self.0.entry(volume).or_default().failed_requests += 1;
    }

    pub fn record_full(&mut self, volume: VolumeId, now_ns: u64) {
        self.0.entry(volume).or_default().refused_ns = Some(now_ns);
    }

    /// The volumes whose requests have lately failed for lack of space, each with the seconds since then.
    pub fn refused_lately(&self, now_ns: u64) -> impl Iterator<Item = (VolumeId, u64)> {
        self.0.iter().filter_map(move |(volume, stats)| {
            let seconds = now_ns.saturating_sub(stats.refused_ns?) / 1_000_000_000;
            (seconds < REFUSED_FOR_S).then_some((*volume, seconds))
        })
    }

    /// Records one part of an operation.
    pub fn record_part(&mut self, volume: VolumeId, part: &PartTimes) {
        let stats = self.0.entry(volume).or_default();
        if let Some((ns, _)) = part.retried {
            record(&mut stats.stages[Stage::Retry as usize], ns);
        }
        let mut add = |stage: Stage, place, ns| {
            record(&mut stats.stages[stage as usize], ns);
            stats.spent.entry(place).or_default().add(1, ns);
        };
        add(Stage::Network, (Leg::Way, part.primary), part.ns - part.served_ns());
        match part.served.last {
            NodeId(0) => add(Stage::Primary, (Leg::Primary, part.primary), part.served_ns()),
            last => add(Stage::Replicas, (Leg::LastMember, last), part.served_ns()),
        }
    }

    /// The volumes that clients have written to in the last seconds. The caller looks several times a second.
    pub fn written_lately(&mut self, now_ns: u64) -> Vec<VolumeId> {
        let is_written = |stats: &mut VolumeStats| {
            let writes =
                stats.latencies[Operation::Write as usize].as_ref().map_or(0, |latency| latency.len());
            let (before, grown_ns) = &mut stats.written;
            if writes != std::mem::replace(before, writes) {
                *grown_ns = Some(now_ns);
            }
            grown_ns.is_some_and(|grown| now_ns - grown < WRITTEN_FOR_NS)
        };
        self.0.iter_mut().filter_map(|(volume, stats)| is_written(stats).then_some(*volume)).collect()
    }

    pub fn retain(&mut self, exists: impl Fn(VolumeId) -> bool) {
        self.0.retain(|volume, _| exists(*volume));
    }

    /// Adds another shard's numbers to these.
    pub fn combine(&mut self, other: &Self) {
        for (volume, other) in &other.0 {
            let own = self.0.entry(*volume).or_default();
            own.latencies.iter_mut().zip(&other.latencies).for_each(|(own, other)| super::add(own, other));
            own.stages.iter_mut().zip(&other.stages).for_each(|(own, other)| super::add(own, other));
            own.bytes.iter_mut().zip(other.bytes).for_each(|(own, other)| *own += other);
            own.limited_ns += other.limited_ns;
            own.failed_requests += other.failed_requests;
            other.spent.iter().for_each(|(place, more)| {
                own.spent.entry(*place).or_default().add(more.count, more.ns);
            });
        }
    }

    pub fn to_messages(&self) -> Vec<proto::VolumePerf> {
        let message = |(volume, stats): (&VolumeId, &VolumeStats)| {
            let latency =
                |(operation, name)| latency_message(name, stats.latencies[operation as usize].as_deref());
            let counter = |name: &str, value| proto::Counter { name: name.to_owned(), value };
            let stages = Stage::NAMES.iter().zip(&stats.stages).filter(|(_, stage)| stage.is_some());
            proto::VolumePerf {
                volume: volume.0,
                name: String::new(),
                latencies: Operation::ALL.into_iter().map(latency).collect(),
                counters: vec![
                    counter("read_bytes", stats.bytes[Operation::Read as usize]),
                    counter("written_bytes", stats.bytes[Operation::Write as usize]),
                    counter("limited_us", stats.limited_ns / 1000),
                    counter("failed_requests", stats.failed_requests),
                ],
                times: stats.spent.iter().map(time_message).collect(),
                stages: stages.map(|(name, stage)| latency_message(name, stage.as_deref())).collect(),
            }
        };
        self.0.iter().map(message).collect()
    }
}

fn time_message((&(leg, node), spent): (&(Leg, NodeId), &Spent)) -> proto::VolumeTime {
    let Spent { count, ns } = *spent;
    proto::VolumeTime { leg: leg.to_message(), node: node.0, count, us: ns / 1000 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_counts_as_written_for_some_seconds() {
        const SECOND: u64 = 1_000_000_000;
        let mut volumes = AllVolumes::default();
        volumes.record(VolumeId(1), Operation::Write, 4096, 100_000);
        volumes.record(VolumeId(2), Operation::Read, 4096, 100_000);
        assert_eq!(volumes.written_lately(10 * SECOND), [VolumeId(1)]);
        assert_eq!(volumes.written_lately(12 * SECOND), [VolumeId(1)]);
        assert_eq!(volumes.written_lately(13 * SECOND), []);
        volumes.record(VolumeId(1), Operation::Write, 4096, 100_000);
        assert_eq!(volumes.written_lately(14 * SECOND), [VolumeId(1)]);
    }

    #[test]
    fn shards_are_combined_by_volume_and_deleted_volumes_are_forgotten() {
        let (mut one, mut two) = (AllVolumes::default(), AllVolumes::default());
        one.record(VolumeId(1), Operation::Write, 4096, 100_000);
        two.record(VolumeId(1), Operation::Write, 8192, 300_000);
        two.record(VolumeId(1), Operation::Read, 512, 50_000);
        two.record(VolumeId(2), Operation::Flush, 0, 1_000);
        two.record_limited(VolumeId(1), 7_000);
        let part = |retried, ns, us, last| PartTimes {
            primary: NodeId(1),
            retried,
            ns,
            served: Served { us, last, ..Served::default() },
        };
        one.record_part(VolumeId(1), &part(None, 100_000, 60, NodeId(3)));
        two.record_part(VolumeId(1), &part(Some((9_000, Code::Busy)), 50_000, 50, NodeId(0)));
        one.combine(&two);
        let volumes = one.to_messages();
        assert_eq!(volumes.iter().map(|volume| volume.volume).collect::<Vec<_>>(), [1, 2]);
        let counts: Vec<_> =
            volumes[0].latencies.iter().map(|latency| (&*latency.name, latency.count)).collect();
        assert_eq!(counts, [("read", 1), ("write", 2), ("flush", 0)]);
        let values: Vec<_> =
            volumes[0].counters.iter().map(|counter| (&*counter.name, counter.value)).collect();
        assert_eq!(
            values,
            [("read_bytes", 512), ("written_bytes", 12_288), ("limited_us", 7), ("failed_requests", 0)]
        );
        let times: Vec<_> = volumes[0].times.iter().map(|t| (t.leg(), t.node, t.count, t.us)).collect();
        use proto::volume_time::Leg;
        assert_eq!(times, [(Leg::Way, 1, 2, 40), (Leg::Primary, 1, 1, 50), (Leg::LastMember, 3, 1, 60)]);
        let stages: Vec<_> =
            volumes[0].stages.iter().map(|stage| (&*stage.name, stage.count, stage.us_max)).collect();
        assert_eq!(
            stages,
            [("limit", 1, 7), ("retry", 1, 9), ("network", 2, 40), ("primary", 1, 51), ("replicas", 1, 61)]
        );
        one.retain(|volume| volume == VolumeId(2));
        assert_eq!(one.to_messages().len(), 1);
    }
}
