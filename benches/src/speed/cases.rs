//! The cases of the benchmark: the load of each, and the result that counts.

use std::time::Duration;

use clap::ValueEnum;
use clap::builder::PossibleValue;
use xsan_tests::load::fio::{Direction, Outcome};

use crate::shared::{MIB, vhost};

const KIB: u64 = 1 << 10;
/// Block sizes, each with the bytes between two flushes of the flushed raw file.
const FLUSH_INTERVALS: [(u64, u64); 3] = [(4 * KIB, 8 * MIB), (64 * KIB, 64 * MIB), (MIB, 256 * MIB)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Case {
    /// Name for `--cases`.
    pub name: &'static str,
    /// Name in the report.
    pub title: &'static str,
    /// The load; `None` observes nodes without load.
    pub work: Option<Work>,
}

/// The load of each client. Its first fields have the meaning of the fio options of the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Work {
    pub pattern: &'static str,
    pub block_bytes: u64,
    pub depth: u32,
    pub measure: Measure,
    /// Whether the load runs for `--long-seconds`.
    pub is_long: bool,
    /// Whether a snapshot of the region is taken before the load.
    pub follows_snapshot: bool,
    pub setup: Setup,
}

/// The clients of a case, and their way to the storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setup {
    /// One client on the usual protocol of the system.
    OneClient,
    /// One client on the Unix socket of the NBD gateway.
    Socket,
    /// One client on vhost-user-blk.
    Vhost,
    /// Three clients at once, each with a volume and a node of its own.
    ThreeClients,
    /// One client of a cluster with five nodes.
    FiveNodes,
}

/// The result that counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// Median latency.
    Latency,
    /// Median latency of a write, and that of the fsync after it.
    LatencyWithFsync,
    /// The p99 of reads, beside 30 % of writes, at a fixed rate.
    ReadTail,
    /// Operations a second.
    Rate,
    /// Operations a second after the initial burst, and in each second.
    Sustained,
    /// Megabytes a second.
    Throughput,
}

const WRITE_1: Work = Work::small("randwrite", 1, Measure::Latency);
const WRITE_32: Work = Work::small("randwrite", 32, Measure::Rate);
const READ_1: Work = Work::small("randread", 1, Measure::Latency);
const READ_32: Work = Work::small("randread", 32, Measure::Rate);
const WRITE_64K: Work = Work { block_bytes: 64 * KIB, depth: 16, ..WRITE_32 };
const READ_64K: Work = Work { pattern: "randread", ..WRITE_64K };
const SEQUENTIAL_READ: Work = Work { pattern: "read", ..SEQUENTIAL_WRITE };
const FSYNC: Work = Work { measure: Measure::LatencyWithFsync, ..WRITE_1 };
const SUSTAINED: Work = Work { is_long: true, measure: Measure::Sustained, ..WRITE_32 };
const MIXED: Work = Work { is_long: true, ..Work::small("randrw", 32, Measure::ReadTail) };
const SNAPSHOT: Work = Work { follows_snapshot: true, ..WRITE_32 };
/// Writes the whole region, too.
pub const SEQUENTIAL_WRITE: Work = Work { block_bytes: MIB, ..Work::small("write", 8, Measure::Throughput) };

/// All cases, in the order in which they run. `benches/usage.txt` lists them.
pub const CASES: &[Case] = &[
    Case::new("write-1", "4 KiB random write, depth 1", WRITE_1),
    Case::new("write-32", "4 KiB random write, depth 32", WRITE_32),
    Case::new("write-128", "4 KiB random write, depth 128", Work { depth: 128, ..WRITE_32 }),
    Case::new("read-1", "4 KiB random read, depth 1", READ_1),
    Case::new("read-32", "4 KiB random read, depth 32", READ_32),
    Case::new("read-128", "4 KiB random read, depth 128", Work { depth: 128, ..READ_32 }),
    Case::new("write-64k", "64 KiB random write, depth 16", WRITE_64K),
    Case::new("read-64k", "64 KiB random read, depth 16", READ_64K),
    Case::new("write-1m", "1 MiB sequential write, depth 8", SEQUENTIAL_WRITE),
    Case::new("read-1m", "1 MiB sequential read, depth 8", SEQUENTIAL_READ),
    Case::new("fsync", "4 KiB random write with fsync, depth 1", FSYNC),
    Case::new("socket", "4 KiB random write, depth 32, over a Unix socket", WRITE_32.on(Setup::Socket)),
    Case::new("vhost-write-1", "4 KiB random write, depth 1, vhost-user-blk", WRITE_1.on(Setup::Vhost)),
    Case::new("vhost-write-32", "4 KiB random write, depth 32, vhost-user-blk", WRITE_32.on(Setup::Vhost)),
    Case::new("vhost-read-1", "4 KiB random read, depth 1, vhost-user-blk", READ_1.on(Setup::Vhost)),
    Case::new("vhost-read-32", "4 KiB random read, depth 32, vhost-user-blk", READ_32.on(Setup::Vhost)),
    Case::new("vhost-write-64k", "64 KiB random write, depth 16, vhost-user-blk", WRITE_64K.on(Setup::Vhost)),
    Case::new("vhost-read-64k", "64 KiB random read, depth 16, vhost-user-blk", READ_64K.on(Setup::Vhost)),
    Case::new(
        "vhost-write-1m",
        "1 MiB sequential write, depth 8, vhost-user-blk",
        SEQUENTIAL_WRITE.on(Setup::Vhost),
    ),
    Case::new(
        "vhost-read-1m",
        "1 MiB sequential read, depth 8, vhost-user-blk",
        SEQUENTIAL_READ.on(Setup::Vhost),
    ),
    Case::new(
        "vhost-fsync",
        "4 KiB random write with fsync, depth 1, vhost-user-blk",
        FSYNC.on(Setup::Vhost),
    ),
    Case::new("sustained", "4 KiB random write, depth 32, sustained", SUSTAINED),
    Case::new("mixed", "4 KiB, 2,800 reads and 1,200 writes a second", MIXED),
    Case::new(
        "stream",
        "1 MiB sequential write, depth 8, sustained",
        Work { is_long: true, ..SEQUENTIAL_WRITE },
    ),
    Case::new(
        "vhost-sustained",
        "4 KiB random write, depth 32, sustained, vhost-user-blk",
        SUSTAINED.on(Setup::Vhost),
    ),
    Case::new(
        "vhost-mixed",
        "4 KiB, 2,800 reads and 1,200 writes a second, vhost-user-blk",
        MIXED.on(Setup::Vhost),
    ),
    Case::new("snapshot", "4 KiB random write, depth 32, after a snapshot", SNAPSHOT),
    Case::new(
        "vhost-snapshot",
        "4 KiB random write, depth 32, after a snapshot, vhost-user-blk",
        SNAPSHOT.on(Setup::Vhost),
    ),
    Case::new("three-write-1", "4 KiB random write, 3 × depth 1", WRITE_1.on(Setup::ThreeClients)),
    Case::new("three-write-32", "4 KiB random write, 3 × depth 32", WRITE_32.on(Setup::ThreeClients)),
    Case::new("three-read-32", "4 KiB random read, 3 × depth 32", READ_32.on(Setup::ThreeClients)),
    Case::new("five-read-1", "4 KiB random read, depth 1, five nodes", READ_1.on(Setup::FiveNodes)),
    Case::new("five-read-32", "4 KiB random read, depth 32, five nodes", READ_32.on(Setup::FiveNodes)),
    Case { name: "idle", title: "CPU of an idle node", work: None },
];

impl Case {
    const fn new(name: &'static str, title: &'static str, work: Work) -> Self {
        Self { name, title, work: Some(work) }
    }

    /// # Panics
    /// There is no such case.
    pub fn named(name: &str) -> Self {
        *CASES.iter().find(|case| case.name == name).expect("the program names only its own cases")
    }

    /// Name of the row with the result.
    pub fn row_name(&self) -> String {
        match self.work.map(|work| work.measure) {
            Some(Measure::ReadTail) => format!("{}, p99 of the reads", self.title),
            Some(measure) if measure.is_latency() => format!("{}, p50", self.title),
            _ => self.title.to_owned(),
        }
    }

    pub fn setup(&self) -> Setup {
        self.work.map_or(Setup::OneClient, |work| work.setup)
    }

    /// The case with the same load on the usual protocol of a system.
    pub fn with_one_client(&self) -> Option<Self> {
        self.on(Setup::OneClient)
    }

    /// The case with the same load in another setup.
    pub fn on(&self, setup: Setup) -> Option<Self> {
        let work = self.work?.on(setup);
        CASES.iter().copied().find(|case| case.work == Some(work))
    }
}

impl ValueEnum for Case {
    fn value_variants<'a>() -> &'a [Self] {
        CASES
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.name).help(self.title))
    }
}

impl Work {
    const fn small(pattern: &'static str, depth: u32, measure: Measure) -> Self {
        Self {
            pattern,
            block_bytes: 4 * KIB,
            depth,
            measure,
            is_long: false,
            follows_snapshot: false,
            setup: Setup::OneClient,
        }
    }

    const fn on(self, setup: Setup) -> Self {
        Self { setup, ..self }
    }

    pub fn is_write(&self) -> bool {
        self.pattern.ends_with("write")
    }

    /// Whether the load needs several of the disk's slow flushes for a stable result.
    pub fn is_large_write(&self) -> bool {
        self.is_write() && self.block_bytes > 4 * KIB
    }

    /// Whether the report shows the p99 of its writes. Destage and its flushes decide that.
    pub fn has_write_tail(&self) -> bool {
        self.is_long || self.is_large_write() || self.is_write() && self.measure == Measure::Latency
    }

    /// Whether the costs include the work that the load leaves in the journals.
    pub const fn counts_destage(&self) -> bool {
        self.is_long || self.follows_snapshot
    }

    /// The same load for the client of vhost-user-blk.
    pub fn for_vhost(&self, region_bytes: u64, runtime: Duration, seed: u64) -> vhost::Load {
        let is_mixed = self.measure == Measure::ReadTail;
        vhost::Load {
            write_percent: if is_mixed { 30 } else { 100 * u64::from(self.is_write()) },
            block_bytes: self.block_bytes as usize,
            depth: self.depth as usize,
            flushes: self.measure == Measure::LatencyWithFsync,
            per_second: is_mixed.then_some(4000.0),
            region_bytes,
            runtime,
            seed,
        }
    }

    /// Further options of fio. `flushes` adds the flushes of the flushed raw file.
    pub fn options(&self, flushes: bool) -> Vec<String> {
        let mut options = vec!["--lat_percentiles=1".to_owned()];
        if self.measure == Measure::LatencyWithFsync {
            options.push("--fsync=1".to_owned());
        } else if self.measure == Measure::ReadTail {
            options.extend(
                ["--rwmixread=70", "--rate_iops=2800,1200", "--rate_process=poisson"].map(str::to_owned),
            );
        } else if flushes {
            let interval = FLUSH_INTERVALS.iter().find(|(block_bytes, _)| *block_bytes == self.block_bytes);
            let (block_bytes, interval_bytes) = interval.expect("each block size has an interval");
            options.push(format!("--fdatasync={}", interval_bytes / block_bytes));
        }
        options
    }

    pub fn direction(&self, outcome: &Outcome) -> Direction {
        if self.is_write() { outcome.write } else { outcome.read }
    }

    /// The result of all clients together: the sum of their rates, or the mean of their latencies.
    ///
    /// Latencies include the submission, as those of `vhost` do. fio's completion latency leaves it out.
    pub fn result(&self, outcomes: &[Outcome]) -> f64 {
        let of_client = |outcome: &Outcome| {
            let direction = self.direction(outcome);
            match self.measure {
                Measure::Latency => direction.total_latency_us_p50,
                Measure::LatencyWithFsync => direction.total_latency_us_p50 + outcome.fsync_us_p50,
                Measure::ReadTail => direction.total_latency_us_p99,
                Measure::Rate | Measure::Sustained => direction.operations_per_second,
                Measure::Throughput => direction.bytes_per_second / 1e6,
            }
        };
        let sum: f64 = outcomes.iter().map(of_client).sum();
        if self.measure.is_latency() { sum / outcomes.len() as f64 } else { sum }
    }
}

impl Measure {
    pub const fn is_latency(self) -> bool {
        matches!(self, Self::Latency | Self::LatencyWithFsync | Self::ReadTail)
    }

    pub fn format(self, value: f64) -> String {
        let value = group_digits(value);
        match self {
            Self::Latency | Self::LatencyWithFsync | Self::ReadTail => format!("{value} µs"),
            Self::Rate | Self::Sustained => format!("{value}/s"),
            Self::Throughput => format!("{value} MB/s"),
        }
    }
}

/// A whole number with a comma before every three digits.
pub fn group_digits(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut grouped = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::usage_of;

    fn work(name: &str) -> Work {
        Case::named(name).work.unwrap()
    }

    #[test]
    fn the_help_of_the_script_lists_every_case() {
        let listed = Vec::from_iter(usage_of("speed").lines().filter_map(|line| line.strip_prefix("    ")));
        let cases: Vec<String> =
            CASES.iter().map(|case| format!("{:<16}{}", case.name, case.title)).collect();
        assert_eq!(listed, cases);
    }

    #[test]
    fn a_write_and_its_fsync_count_together() {
        let write =
            Direction { total_latency_us_p50: 31.0, operations_per_second: 9.0, ..Direction::default() };
        let outcome = Outcome { write, fsync_us_p50: 70.0, ..Outcome::default() };
        let result = |name| work(name).result(&[outcome]);
        assert_eq!((result("fsync"), result("write-1"), result("write-32")), (101.0, 31.0, 9.0));
        assert_eq!(result("read-1"), 0.0);
    }

    #[test]
    fn rates_of_clients_add_up_and_latencies_do_not() {
        let outcomes = [10.0, 20.0, 60.0].map(|value| Outcome {
            write: Direction {
                total_latency_us_p50: value,
                operations_per_second: value,
                ..Direction::default()
            },
            ..Outcome::default()
        });
        assert_eq!(
            ["three-write-1", "three-write-32"].map(|name| work(name).result(&outcomes)),
            [30.0, 90.0]
        );
    }

    #[test]
    fn the_flushed_file_is_flushed_after_8_64_and_256_mib() {
        let last = |name| work(name).options(true).pop().unwrap();
        let expected = ["--fdatasync=2048", "--fdatasync=1024", "--fdatasync=256", "--fsync=1"];
        assert_eq!(["write-32", "write-64k", "write-1m", "fsync"].map(last), expected);
    }

    #[test]
    fn digits_are_grouped() {
        assert_eq!([7.4, 999.0, 1000.0, 1_234_567.0].map(group_digits), ["7", "999", "1,000", "1,234,567"]);
    }
}
