//! `moves`: the cost of moving data. Writes a report.
//!
//! Moves: maintenance, rebuild, return, join, removal and a deep scrub, each under a foreground load.
//! Then one node is slow, first with `slow-nodes report` and then with `slow-nodes demote`.
//! The report compares the moved bytes with the ideal, and p99 during a move with the quiet cluster's.
//! The run fails and names the limit when a result exceeds one.
//! At the end it verifies every page of the foreground load.

mod phases;
mod report;
mod status;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::load::foreground::{Foreground, Load, Write, percentile};
use xsan_tests::load::stamp::PAGE_SIZE;

use crate::moves::phases::Bench;
use crate::shared::{machine, manual, nodes};

const GIB: u64 = 1 << 30;
const NODES: usize = 4;
const VOLUME: &str = "vm";
const REPLICAS: usize = 3;
/// Foreground operations per second, half of them writes. The machine can do far more.
const FOREGROUND_RATE: u32 = 1000;
/// Number of foreground clients. Each has at most one operation in flight.
const FOREGROUND_CLIENTS: u32 = 16;
/// Node whose gateway verifies the data at the end. The load uses another one.
const VERIFYING_GATEWAY: usize = 1;
/// The shortest interval that XSAN accepts, so that the rebuild starts soon.
const DOWN_OUT: &str = "5s";
/// Limits: moved bytes compared with the ideal, and p99 compared with the quiet cluster's.
const MOVED_RATIO_MAX: f64 = 1.1;
const P99_RATIO_MAX: f64 = 2.0;
/// A lower ratio means that the moved bytes or the ideal were counted wrong.
const MOVED_RATIO_MIN: f64 = 0.9;
/// Length of the periods whose p99 is compared to find the worst one.
const SLICE: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct Arguments {
    /// GiB to write before anything moves
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=16))]
    gib: u64,
    /// File for the report
    #[arg(long, value_name = "FILE", overrides_with = "output")]
    output: Option<PathBuf>,
}

/// Results of one move.
struct Phase {
    name: &'static str,
    ideal_bytes: u64,
    moved_bytes: u64,
    time: Duration,
    /// Foreground writes just before and after the move, in the quiet cluster.
    quiet: Vec<Write>,
    during: Vec<Write>,
}

/// Results for a node that is far slower than its peers.
struct SlowNode {
    quiet: Vec<Write>,
    waiting: Vec<Write>,
    demoted: Vec<Write>,
    /// Foreground writes from the node's repair until it acts in all its groups.
    returning: Vec<Write>,
    ideal_bytes: u64,
    moved_bytes: u64,
    /// Time from setting `slow-nodes demote` until the node acted in no group.
    demoted_after: Duration,
    back_after: Duration,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let options = NodeOptions { memory: "128MiB".to_owned(), ..nodes::options("6GiB") };
    let cluster = Cluster::start_with(NODES, options)?;
    cluster.create_volume(VOLUME, &format!("{}GiB", arguments.gib), REPLICAS)?;
    cluster.cli(&["cluster", "set", "down-out-interval", DOWN_OUT])?.succeeded()?;
    println!("writing {} GiB", arguments.gib);
    let load = Foreground::start(Load {
        gateway: cluster.node(0).nbd,
        export: VOLUME.to_owned(),
        pages: arguments.gib * GIB / PAGE_SIZE as u64,
        rate: FOREGROUND_RATE,
        clients: FOREGROUND_CLIENTS,
        seed: 1,
    })?;
    let mut bench = Bench::new(cluster, load)?;
    let phases = vec![
        bench.maintenance()?,
        bench.rebuild()?,
        bench.return_after_rebuild()?,
        bench.join()?,
        bench.remove()?,
        bench.scrub()?,
    ];
    let slow = bench.slow_node()?;
    let Bench { cluster, load, .. } = bench;
    let verified = load.finish(cluster.node(VERIFYING_GATEWAY).nbd)?;
    let machine = machine::describe(cluster.directory())?;
    cluster.stop()?;
    let output = manual::report_path(arguments.output.as_deref(), "moves.md");
    manual::write_report(&output, &report::write(arguments, &machine, &phases, &slow, verified)?)?;
    let violations = Vec::from_iter(phases.iter().flat_map(Phase::violations).chain(slow.violations()));
    ensure!(violations.is_empty(), "limits exceeded: {}", violations.join("; "));
    Ok(())
}

impl Arguments {
    /// The command that repeats this run.
    fn command(&self) -> String {
        format!("benches/run moves --gib {}", self.gib)
    }
}

impl Phase {
    fn moved_ratio(&self) -> f64 {
        self.moved_bytes as f64 / self.ideal_bytes.max(1) as f64
    }

    fn p99_ratio(&self) -> f64 {
        ratio(&self.during, &self.quiet)
    }

    /// Limits that this move exceeded, for the error message.
    fn violations(&self) -> Vec<String> {
        let is_moved_right = (MOVED_RATIO_MIN..=MOVED_RATIO_MAX).contains(&self.moved_ratio());
        let mut violations = Vec::new();
        if !is_moved_right {
            violations.push(format!("{}: moved {:.2} times the ideal", self.name, self.moved_ratio()));
        }
        violations.extend(p99_violation(self.name, self.p99_ratio()));
        violations
    }
}

impl SlowNode {
    fn violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        if self.moved_bytes as f64 > self.ideal_bytes as f64 * MOVED_RATIO_MAX {
            violations
                .push(format!("a slow node: {} bytes moved, ideal {}", self.moved_bytes, self.ideal_bytes));
        }
        violations.extend(p99_violation("a slow node, demoted", ratio(&self.demoted, &self.quiet)));
        violations.extend(p99_violation("a slow node, returning", ratio(&self.returning, &self.quiet)));
        violations
    }
}

fn p99_violation(what: &str, ratio: f64) -> Option<String> {
    (ratio > P99_RATIO_MAX).then(|| format!("{what}: p99 is {ratio:.2} times the quiet one"))
}

/// The 99th percentile in microseconds. Without writes it is infinite and so exceeds every limit.
fn p99_us(writes: &[Write]) -> f64 {
    percentile(writes, 99).map_or(f64::INFINITY, |wait| wait.as_secs_f64() * 1e6)
}

fn ratio(during: &[Write], quiet: &[Write]) -> f64 {
    p99_us(during) / p99_us(quiet)
}

/// Highest p99 of all slices that the writes cover completely.
fn worst_slice_us(writes: &[Write]) -> f64 {
    let Some(first) = writes.iter().map(|write| write.due).min() else { return f64::INFINITY };
    let slice_of = |write: &Write| ((write.due - first).as_secs_f64() / SLICE.as_secs_f64()) as u64;
    let last = writes.iter().map(slice_of).max().unwrap_or(0).max(1);
    let slice = |index| writes.iter().filter(|write| slice_of(write) == index).copied().collect::<Vec<_>>();
    (0..last).map(|index| p99_us(&slice(index))).fold(0.0, f64::max)
}
