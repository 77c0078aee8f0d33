//! The cases of the benchmark: the load of each, and the result that counts.

use std::time::Duration;

use clap::ValueEnum;
use clap::builder::PossibleValue;
use xsan_tests::load::fio::{Direction, Outcome};

/// Duration of the sustained small writes. They overflow a journal, so the result includes the steady state.
const SUSTAINED: Duration = Duration::from_secs(60);
/// Duration of the sustained large writes.
const STREAM: Duration = Duration::from_secs(30);
/// Duration for which nodes without load are observed.
pub const IDLE: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Case {
    /// Name for `--cases`.
    pub name: &'static str,
    /// Name on the page.
    pub title: &'static str,
    /// The load; `None` observes nodes without load.
    pub work: Option<Work>,
}

/// A load of fio. Its first fields have the meaning of the fio options of the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Work {
    pub pattern: &'static str,
    pub block_size: &'static str,
    pub depth: u32,
    pub measure: Measure,
    /// Duration of a long case; `None` uses that of `--seconds`.
    pub lasts: Option<Duration>,
    /// Whether fio connects to the Unix socket of the gateway.
    pub over_socket: bool,
}

/// The result that counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// Median latency.
    Latency,
    /// Median latency of a write, and that of the fsync after it.
    LatencyWithFsync,
    /// Operations a second.
    Rate,
    /// Operations a second, for a minute and for each of its seconds.
    Sustained,
    /// Megabytes a second.
    Throughput,
}

/// Writes the whole region, too.
pub const SEQUENTIAL_WRITE: Work =
    Work { pattern: "write", block_size: "1m", ..Work::small("write", 8, Measure::Throughput) };

/// All cases, in the order in which they run. `benches/run` lists them in its help.
pub const CASES: &[Case] = &[
    Case::new("write-1", "4 KiB random write, depth 1", Work::small("randwrite", 1, Measure::Latency)),
    Case::new("write-32", "4 KiB random write, depth 32", Work::small("randwrite", 32, Measure::Rate)),
    Case::new("write-128", "4 KiB random write, depth 128", Work::small("randwrite", 128, Measure::Rate)),
    Case::new("read-1", "4 KiB random read, depth 1", Work::small("randread", 1, Measure::Latency)),
    Case::new("read-32", "4 KiB random read, depth 32", Work::small("randread", 32, Measure::Rate)),
    Case::new("read-128", "4 KiB random read, depth 128", Work::small("randread", 128, Measure::Rate)),
    Case::new(
        "write-64k",
        "64 KiB random write, depth 16",
        Work { block_size: "64k", ..Work::small("randwrite", 16, Measure::Rate) },
    ),
    Case::new("write-1m", "1 MiB sequential write, depth 8", SEQUENTIAL_WRITE),
    Case::new("read-1m", "1 MiB sequential read, depth 8", Work { pattern: "read", ..SEQUENTIAL_WRITE }),
    Case::new(
        "fsync",
        "4 KiB random write with fsync, depth 1",
        Work::small("randwrite", 1, Measure::LatencyWithFsync),
    ),
    Case::new(
        "socket",
        "4 KiB random write, depth 32, over a Unix socket",
        Work { over_socket: true, ..Work::small("randwrite", 32, Measure::Rate) },
    ),
    Case::new(
        "sustained",
        "4 KiB random write, depth 32, for 60 s",
        Work { lasts: Some(SUSTAINED), ..Work::small("randwrite", 32, Measure::Sustained) },
    ),
    Case::new(
        "stream",
        "1 MiB sequential write, depth 8, for 30 s",
        Work { lasts: Some(STREAM), ..SEQUENTIAL_WRITE },
    ),
    Case { name: "idle", title: "CPU of an idle node", work: None },
];

/// The cases that a repeat measures. Without a choice, only the first repeat measures the long ones.
pub fn cases_of(repeat: u64, chosen: &[Case]) -> Vec<Case> {
    let is_measured = |case: &Case| {
        if chosen.is_empty() { repeat == 0 || !case.is_long() } else { chosen.contains(case) }
    };
    CASES.iter().copied().filter(is_measured).collect()
}

impl Case {
    const fn new(name: &'static str, title: &'static str, work: Work) -> Self {
        Self { name, title, work: Some(work) }
    }

    fn is_long(&self) -> bool {
        self.work.is_none_or(|work| work.lasts.is_some())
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
        Self { pattern, block_size: "4k", depth, measure, lasts: None, over_socket: false }
    }

    pub fn is_write(&self) -> bool {
        self.pattern.ends_with("write")
    }

    pub const fn options(&self) -> &'static [&'static str] {
        match self.measure {
            Measure::LatencyWithFsync => &["--fsync=1"],
            _ => &[],
        }
    }

    pub fn direction(&self, outcome: &Outcome) -> Direction {
        if self.is_write() { outcome.write } else { outcome.read }
    }

    pub fn result(&self, outcome: &Outcome) -> f64 {
        let direction = self.direction(outcome);
        match self.measure {
            Measure::Latency => direction.latency_us_p50,
            Measure::LatencyWithFsync => direction.latency_us_p50 + outcome.fsync_us_p50,
            Measure::Rate | Measure::Sustained => direction.operations_per_second,
            Measure::Throughput => direction.bytes_per_second / 1e6,
        }
    }
}

impl Measure {
    pub fn format(self, value: f64) -> String {
        let value = group_digits(value);
        match self {
            Self::Latency | Self::LatencyWithFsync => format!("{value} µs"),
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

    #[test]
    fn the_help_of_the_script_lists_every_case() {
        let script = include_str!("../../../run");
        let listed: Vec<&str> = script.lines().filter_map(|line| line.strip_prefix("#     ")).collect();
        let cases: Vec<String> =
            CASES.iter().map(|case| format!("{:<11}{}", case.name, case.title)).collect();
        assert_eq!(listed, cases);
    }

    #[test]
    fn long_cases_run_once_unless_they_are_chosen() {
        let names = |repeat, chosen: &[Case]| -> Vec<&str> {
            cases_of(repeat, chosen).iter().map(|case| case.name).collect()
        };
        assert_eq!(names(0, &[]).len(), CASES.len());
        assert_eq!(names(1, &[]).len(), CASES.len() - 3);
        let chosen = ["idle", "write-1"].map(|name| Case::from_str(name, false).unwrap());
        assert_eq!(names(1, &chosen), ["write-1", "idle"]);
    }

    #[test]
    fn a_write_and_its_fsync_count_together() {
        let write = Direction { latency_us_p50: 31.0, operations_per_second: 9.0, ..Direction::default() };
        let outcome = Outcome { write, fsync_us_p50: 70.0, ..Outcome::default() };
        let result = |name| {
            let case = Case::from_str(name, false).unwrap();
            case.work.unwrap().result(&outcome)
        };
        assert_eq!((result("fsync"), result("write-1"), result("sustained")), (101.0, 31.0, 9.0));
        assert_eq!(result("read-1"), 0.0);
    }

    #[test]
    fn digits_are_grouped() {
        assert_eq!([7.4, 999.0, 1000.0, 1_234_567.0].map(group_digits), ["7", "999", "1,000", "1,234,567"]);
    }
}
