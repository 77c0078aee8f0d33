//! Latencies by stage and counters of one shard, which `perf-stats` shows.
//!
//! They belong to the shard's thread and need no locks. The reports of all shards are combined on request.
//! A histogram is created at the first sample of its stage, so an idle node uses little memory.

use hdrhistogram::Histogram;
use xsan_formats::{latency, proto};

pub mod slow;
pub mod volumes;

macro_rules! names {
    ($(#[$doc:meta])* $kind:ident { $( $(#[$entry:meta])* $variant:ident $name:literal, )* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $kind { $( $(#[$entry])* $variant, )* }

        impl $kind {
            pub const ALL: &'static [$kind] = &[ $( $kind::$variant, )* ];

            pub const fn name(self) -> &'static str {
                match self { $( $kind::$variant => $name, )* }
            }
        }
    };
}

names! {
    /// A timed stage of a request.
    Stage {
        /// From a gateway's request to its reply, including all retries.
        Read "read.total",
        Write "write.total",
        Zero "zero.total",
        Flush "flush.total",
        BlockStatus "block_status.total",
        /// At the primary, from the assignment of a write's seq to the completion of its own journal write.
        JournalLocal "write.journal_local",
        /// At the primary, from the assignment of a write's seq to the last acting member's answer.
        Acknowledge "write.acknowledge",
        /// At the primary, from the start of a read to its reply.
        PrimaryRead "read.primary",
        /// From a group's new epoch until the group serves again.
        Peering "group.peering",
        /// The time for which a shard lets the writes of a volume wait for a snapshot.
        SnapshotHold "snapshot.hold",
        /// From the store's request to the end of the device operation, including the wait in the queue.
        DeviceRead "device.read",
        DeviceWrite "device.write",
        DeviceFlush "device.flush",
    }
}

names! {
    /// A number that only grows while the process runs.
    Counter {
        Turns "turns",
        /// Time that the shards' threads ran, and time that they were ready to run but had to wait for a core.
        CpuUs "cpu_us",
        CpuWaitUs "cpu_wait_us",
        /// Time that the shards polled without work. It is no part of `cpu_us`.
        PolledUs "polled_us",
        /// Number of times that the shards' threads started to run.
        CpuRuns "cpu_runs",
        /// Calls of the shards to the allocator.
        Allocations "allocations",
        /// Batches of frames that were sent to peers.
        Sends "sends",
        FramesSent "frames_sent",
        FramesReceived "frames_received",
        SentBytes "sent_bytes",
        ReceivedBytes "received_bytes",
        /// Bytes that the clients of this node have read and written.
        ClientReadBytes "client_read_bytes",
        ClientWrittenBytes "client_written_bytes",
        /// Requests of clients that have ended with an error.
        FailedRequests "failed_requests",
        /// Times that a request has waited for a buffer, or was refused for lack of one.
        BufferWaits "buffer_waits",
        /// Payload bytes copied in user space.
        CopiedBytes "copied_bytes",
        /// Bytes for peers that not even the kernel has copied.
        ZeroCopyBytes "zero_copy_bytes",
        /// Data bytes of all entries that the stores accepted.
        EntryBytes "entry_bytes",
        /// Bytes that the stores wrote to their devices, for any purpose.
        WrittenBytes "written_bytes",
        ReadBytes "read_bytes",
        DeviceFlushes "device_flushes",
        GroupWrites "group_writes",
        GroupReads "group_reads",
        LocalReads "local_reads",
        /// Clients' reads that needed keepers, and units that a read had to decode.
        ColdReads "cold_reads",
        DecodedUnits "decoded_units",
        CooledUnits "cooled_units",
        WarmedUnits "warmed_units",
        RebuiltFragments "rebuilt_fragments",
        DroppedFragments "dropped_fragments",
        /// Clients' reads that a read cache served, and reads that waited for the capacity device despite it.
        CacheHits "cache_hits",
        CacheMisses "cache_misses",
        /// Reads and writes of read caches that failed, or returned other data.
        CacheErrors "cache_errors",
        /// Clients' reads whose data was in memory already, mostly by readahead.
        MemoryHits "memory_hits",
        /// Block records that were read, because their checksums were not in memory.
        ChecksumLoads "checksum_loads",
        PackedUnits "packed_units",
        DiscardedBytes "discarded_bytes",
        ResyncBytesMoved "resync_bytes_moved",
        ChecksumErrors "checksum_errors",
        RepairedPages "repaired_pages",
        /// Reads that were answered with pages of another replica.
        ReplacedPages "mended_pages",
        Scrubs "scrubs",
        /// Bytes that scrubs read from replicas of groups whose primary is here.
        ScrubBytes "scrub_bytes",
        /// Pages that scrubs found damaged, in any replica.
        ScrubDamagedPages "scrub_damaged_pages",
        /// Damaged pages that no replica could repair.
        ScrubLostPages "scrub_lost_pages",
        /// Units in which scrubs found differences between replicas.
        ScrubDifferences "scrub_differences",
    }
}

/// The longest latency that histograms distinguish. Every request ends earlier, at its timeout.
const NS_MAX: u64 = 60_000_000_000;
/// The smallest difference that histograms distinguish.
const NS_MIN: u64 = 1_000;

/// An empty histogram of nanoseconds.
fn histogram() -> Histogram<u64> {
    histogram_with(2)
}

/// Each further digit takes ten times the memory.
fn histogram_with(digits: u8) -> Histogram<u64> {
    Histogram::new_with_bounds(NS_MIN, NS_MAX, digits).expect("the bounds are constants in order")
}

/// Adds another shard's histogram to this one.
fn add(own: &mut Option<Box<Histogram<u64>>>, other: &Option<Box<Histogram<u64>>>) {
    match (own, other) {
        (Some(own), Some(other)) => own.add(&**other).expect("all histograms have the same bounds"),
        (own @ None, Some(other)) => *own = Some(other.clone()),
        (_, None) => {}
    }
}

fn latency_message(name: &str, histogram: Option<&Histogram<u64>>) -> proto::Latency {
    let name = name.to_owned();
    let Some(histogram) = histogram else { return proto::Latency { name, ..Default::default() } };
    // A shard does this for each volume at each scrape, so one pass computes all figures.
    let (count, mut message) = (histogram.len(), proto::Latency { name, ..Default::default() });
    let mut ns_sum = 0.0;
    for step in histogram.iter_recorded() {
        let (ns, steps) = (step.value_iterated_to(), step.count_at_value());
        let middle_ns = histogram.median_equivalent(ns);
        ns_sum += middle_ns as f64 * steps as f64;
        latency::record(&mut message.histogram, middle_ns / 1000, steps);
        for (per_mille, us) in
            [(500, &mut message.us_p50), (990, &mut message.us_p99), (999, &mut message.us_p999)]
        {
            if message.count * 1000 < count * per_mille {
                *us = ns / 1000;
            }
        }
        (message.count, message.us_max) = (message.count + steps, ns / 1000);
    }
    proto::Latency { us_mean: ns_sum / count.max(1) as f64 / 1000.0, ..message }
}

/// Latencies of the last seconds, from the present interval and the previous one.
#[derive(Debug)]
pub struct Recent {
    present: Histogram<u64>,
    before: Histogram<u64>,
    /// Start of the present interval.
    since_ns: u64,
}

impl Default for Recent {
    fn default() -> Self {
        Self { present: histogram(), before: histogram(), since_ns: 0 }
    }
}

impl Recent {
    pub const SPAN_NS: u64 = 5_000_000_000;
    /// Fewer samples give no useful percentile.
    pub const SAMPLES_MIN: u64 = 30;

    pub fn record(&mut self, ns: u64) {
        self.present.saturating_record(ns);
    }

    pub fn on_tick(&mut self, now_ns: u64) {
        if now_ns.saturating_sub(self.since_ns) >= Self::SPAN_NS {
            self.since_ns = now_ns;
            std::mem::swap(&mut self.present, &mut self.before);
            self.present.reset();
        }
    }

    pub fn is_empty(&self) -> bool {
        self.present.is_empty() && self.before.is_empty()
    }

    /// The 99th percentile in nanoseconds, or `None` with too few samples.
    pub fn p99(&self) -> Option<u64> {
        let mut both = self.present.clone();
        both.add(&self.before).expect("all histograms have the same bounds");
        (both.len() >= Self::SAMPLES_MIN).then(|| both.value_at_quantile(0.99))
    }
}

#[derive(Clone, Debug)]
pub struct Stats {
    latencies: [Option<Box<Histogram<u64>>>; Stage::ALL.len()],
    counters: [u64; Counter::ALL.len()],
    pub volumes: volumes::AllVolumes,
    /// Only in reports.
    pub shards: Vec<proto::ShardPerf>,
}

impl Default for Stats {
    fn default() -> Self {
        Self::new()
    }
}

impl Stats {
    pub fn new() -> Self {
        let (latencies, volumes, shards) = Default::default();
        Self { latencies, counters: [0; Counter::ALL.len()], volumes, shards }
    }

    pub fn record(&mut self, stage: Stage, ns: u64) {
        let histogram = self.latencies[stage as usize].get_or_insert_with(|| Box::new(histogram()));
        histogram.saturating_record(ns);
    }

    pub fn add(&mut self, counter: Counter, amount: u64) {
        self.counters[counter as usize] += amount;
    }

    /// A copy whose size does not depend on the number of volumes.
    pub fn without_volumes(&self) -> Self {
        Self { latencies: self.latencies.clone(), counters: self.counters, ..Self::default() }
    }

    /// Adds another shard's numbers to these.
    pub fn combine(&mut self, other: &Self) {
        self.latencies.iter_mut().zip(&other.latencies).for_each(|(own, other)| add(own, other));
        self.volumes.combine(&other.volumes);
        self.shards.extend(&other.shards);
        self.shards.sort_by_key(|shard| shard.shard);
        for (own, other) in self.counters.iter_mut().zip(other.counters) {
            *own += other;
        }
    }

    /// Converts the numbers for the API, with latencies in microseconds.
    ///
    /// Every stage is listed, also without samples: programs rely on the names.
    pub fn to_messages(&self) -> (Vec<proto::Latency>, Vec<proto::Counter>) {
        let latency =
            |stage: &Stage| latency_message(stage.name(), self.latencies[*stage as usize].as_deref());
        let counter = |counter: &Counter| proto::Counter {
            name: counter.name().to_owned(),
            value: self.counters[*counter as usize],
        };
        (Stage::ALL.iter().map(latency).collect(), Counter::ALL.iter().map(counter).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_combined_and_reported_in_microseconds() {
        let (mut one, mut two) = (Stats::new(), Stats::new());
        for _ in 0..99 {
            one.record(Stage::Write, 100_000);
        }
        two.record(Stage::Write, 900_000_000);
        two.record(Stage::Read, 1);
        two.add(Counter::FramesSent, 3);
        one.add(Counter::FramesSent, 4);
        one.combine(&two);
        let (latencies, counters) = one.to_messages();
        let write = latencies.iter().find(|latency| latency.name == "write.total").unwrap();
        assert_eq!((write.count, write.histogram[1], write.histogram.iter().sum::<u64>()), (100, 99, 100));
        assert!(write.us_p99 <= 101 && write.us_p999 == write.us_max, "{write:?}");
        assert!((99..=101).contains(&write.us_p50), "{write:?}");
        assert!((890_000..=910_000).contains(&write.us_max), "{write:?}");
        let count = |name| latencies.iter().find(|latency| latency.name == name).map(|latency| latency.count);
        assert_eq!((count("read.total"), count("device.flush")), (Some(1), Some(0)));
        assert!(counters.iter().any(|counter| counter.name == "frames_sent" && counter.value == 7));
    }

    #[test]
    fn a_latency_above_the_highest_bound_counts_as_that_bound() {
        let mut stats = Stats::new();
        stats.record(Stage::Flush, u64::MAX);
        let longest = stats.to_messages().0.iter().map(|latency| latency.us_max).max();
        assert!(longest >= Some(59_000_000));
    }
}
