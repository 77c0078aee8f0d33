//! The soak: random faults under a verifying load, for a chosen number of minutes. Started by `tools/soak`.
//!
//! fio uses a bridge that reconnects, because its gateway's process may die.
//! During each fault one client for each gateway reads and writes. All clients read the same pages.
//! A further client verifies a volume with an erasure code, whose data cools and warms.
//! After each fault the cluster must become healthy again.
//! So two nodes are away at the same time only when one fault kills two or all of them.
//!
//! The soak fails
//! - when a stall is longer than docs/testing/processes.md allows,
//! - when a connection breaks although its gateway's process lives,
//! - when a process ends by itself.
//!
//! At the end it verifies all pages again and compares all replicas.

mod cold;
mod faults;
mod files;
mod network;
mod power;
mod sites;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Parser;
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::load::crowd::{Region, Summary};
use xsan_tests::load::fio::{Job, Load, Outcome};
use xsan_tests::load::writer::{self, PageState, PageStates};
use xsan_tests::support::tools::Export;

use crate::cold::ColdLoad;
use crate::faults::{ALL, Fault, Faults, KILLS};

const MIB: u64 = 1 << 20;
const NODES: usize = 3;
const VOLUME: &str = "soak";
const FIO_BYTES: u64 = 128 * MIB;
/// Part of the volume for the clients; fio uses the part before it.
/// It has room for 7,720 faults: 17 hours with one every 8 seconds.
const REGION: Region = Region { first: 600 * MIB / 4096, pages: (2048 - 600) * MIB / 4096, round: 0 };
/// Time limit for the bridge to reconnect. qemu retries after 1, 2, 4, 8 and then every 16 seconds.
/// Several attempts may fail because the gateway was hit again.
const RECONNECT: Duration = Duration::from_secs(180);
/// Time for fio to finish its last requests.
const FIO_END_MAX: Duration = Duration::from_secs(300);
/// A soak that is at least this long must have injected every kind of fault.
const ALL_KINDS_WITHIN: Duration = Duration::from_secs(15 * 60);

/// Injects random faults under a verifying load
#[derive(Debug, Parser)]
#[command(name = "xsan-soak")]
struct Arguments {
    /// Minutes for which the load runs
    #[arg(long, default_value_t = 1.0)]
    minutes: f64,
    /// Repeats the order of faults of an earlier run
    #[arg(long)]
    seed: Option<u64>,
    /// Seconds between two faults
    #[arg(long, default_value_t = 8.0)]
    interval: f64,
    /// Inject all kinds of faults, not only kills (needs root): pauses, cut, lossy and slow links,
    /// slow, failing, full and damaged devices, malformed input, and two or all nodes killed at once
    #[arg(long)]
    all: bool,
    /// Inject only this kind of fault (may be given more than once)
    #[arg(long, value_enum, requires = "all")]
    only: Vec<Fault>,
    /// Give each node eight shards, which share its cores, and a device with eight stores
    #[arg(long, conflicts_with_all = ["power", "network", "saturate", "files", "sites"])]
    eight_shards: bool,
    /// Instead of these faults, inject this many real power failures (needs root)
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["minutes", "interval", "all"])]
    power: Option<usize>,
    /// The control run of --power: its disks ignore flushes, so it must fail
    #[arg(long, requires = "power")]
    ignore_flushes: bool,
    /// Instead, run the matrix of half-broken networks, or its cells with one of these words (needs root)
    #[arg(long, value_name = "WORD", num_args = 0.., conflicts_with_all = ["minutes", "interval", "all", "power"])]
    network: Option<Vec<String>>,
    /// Cells of the matrix that run at the same time
    #[arg(long, default_value_t = 3, requires = "network")]
    jobs: usize,
    /// Instead, saturate the cores and the disk, and fail if a link counts as broken
    #[arg(long, conflicts_with_all = ["interval", "all", "power", "network"])]
    saturate: bool,
    /// Instead, compare random calls through two mounts with a local directory, under kills and pauses (needs root)
    #[arg(long, conflicts_with_all = ["interval", "all", "power", "network", "saturate"])]
    files: bool,
    /// Instead, run random commands and faults on two sites, and compare all their copies with a model (needs root)
    #[arg(long, conflicts_with_all = ["interval", "all", "power", "network", "saturate", "files"])]
    sites: bool,
}

/// Results of all faults of one kind.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    faults: u64,
    operations: usize,
    stall: Duration,
    stall_elsewhere: Duration,
}

type Tallies = BTreeMap<Fault, Tally>;

impl Tally {
    fn add(&mut self, summary: &Summary) {
        self.faults += 1;
        self.operations += summary.operations;
        self.stall = self.stall.max(summary.stall);
        self.stall_elsewhere = self.stall_elsewhere.max(summary.stall_elsewhere);
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let seed = arguments.seed.unwrap_or_else(|| u64::from(std::process::id()));
    println!("seed {seed}");
    let result = match (arguments.power, &arguments.network) {
        (Some(count), _) => power::soak(count, arguments.ignore_flushes, seed),
        (_, Some(words)) => network::matrix(words, arguments.jobs),
        _ if arguments.saturate => network::saturate(Duration::from_secs_f64(60.0 * arguments.minutes)),
        _ if arguments.files => files::soak(Duration::from_secs_f64(60.0 * arguments.minutes), seed),
        _ if arguments.sites => sites::soak(Duration::from_secs_f64(60.0 * arguments.minutes), seed),
        _ => soak(&arguments, seed),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("the soak failed: {error:#}");
            if arguments.network.is_some() || arguments.saturate || arguments.files || arguments.sites {
                return ExitCode::FAILURE;
            } else if let Some(count) = arguments.power {
                let control = if arguments.ignore_flushes { " --ignore-flushes" } else { "" };
                eprintln!("again: tools/soak --power {count} --seed {seed}{control}");
                return ExitCode::FAILURE;
            }
            let all = if arguments.all { " --all" } else { "" };
            let only: String =
                arguments.only.iter().map(|fault| format!(" --only {}", fault.name())).collect();
            let shards = if arguments.eight_shards { " --eight-shards" } else { "" };
            let (minutes, interval) = (arguments.minutes, arguments.interval);
            eprintln!(
                "again: tools/soak --minutes {minutes} --interval {interval} --seed {seed}{all}{only}{shards}"
            );
            ExitCode::FAILURE
        }
    }
}

fn soak(arguments: &Arguments, seed: u64) -> Result<()> {
    let options = match arguments.eight_shards {
        true => NodeOptions::divided::<8, 4096>(),
        false => NodeOptions { file_size: "4GiB".to_owned(), ..NodeOptions::default() },
    };
    let (mut cluster, kinds) = if arguments.all {
        (faults::prepare(options, seed)?, if arguments.only.is_empty() { ALL } else { &arguments.only })
    } else {
        (Cluster::start_with(NODES, options)?, KILLS)
    };
    cluster.create_volume(VOLUME, "2GiB", NODES)?;
    let mut faults = Faults::new(kinds, seed);
    let mut tallies: Tallies = kinds.iter().map(|fault| (*fault, Tally::default())).collect();
    let result = run_faults(arguments, seed, &mut cluster, &mut faults, &mut tallies);
    print(&tallies);
    let fio = result.inspect_err(|_| cluster.keep_logs())?;
    let (pages, verified) = (faults.written_pages.len(), verify(&cluster, &faults.written_pages, seed)?);
    println!(
        "{pages} pages of all clients hold acknowledged data: {verified} bytes read through all gateways"
    );
    let scrubbed = cluster.scrub_deeply()?;
    println!("a deep scrub of {scrubbed} bytes found no lost page and no different replicas");
    for node in cluster.nodes() {
        ensure!(!node.log_text()?.contains("panicked"), "{} has panicked; see its log", node.name);
    }
    println!(
        "{} faults, no violation, {} pages repaired; fio wrote {} MiB and verified {} MiB without an error, \
         and its longest wait was {:.0} ms",
        tallies.values().map(|tally| tally.faults).sum::<u64>(),
        faults.repaired,
        fio.write.bytes / MIB,
        fio.read.bytes / MIB,
        fio.write.latency_us_max.max(fio.read.latency_us_max) / 1000.0,
    );
    cluster.stop()
}

/// Runs the load and injects one fault after the other until it ends.
fn run_faults(
    arguments: &Arguments,
    seed: u64,
    cluster: &mut Cluster,
    faults: &mut Faults<'_>,
    tallies: &mut Tallies,
) -> Result<Outcome> {
    let mut cold = ColdLoad::start(cluster, seed)?;
    let bridge = Export::bridge(cluster.directory(), cluster.node(0).nbd, VOLUME, RECONNECT)?;
    let uri = bridge.uri();
    let runtime = Duration::from_secs_f64(arguments.minutes * 60.0);
    let job = Job { runtime: Some(runtime), ..Job::verified(&uri, 0, FIO_BYTES, seed) };
    let mut load = Load::start(&job, &cluster.directory().join("fio.json"))?;
    let interval = Duration::from_secs_f64(arguments.interval);
    let (started, mut next) = (Instant::now(), Instant::now() + interval);
    while load.exit_status()?.is_none() {
        ensure!(started.elapsed() < runtime + FIO_END_MAX, "fio does not end");
        if Instant::now() < next || started.elapsed() + interval > runtime {
            thread::sleep(Duration::from_millis(50));
            continue;
        }
        let at = started.elapsed().as_secs_f64();
        cold.sample(cluster)?;
        let (fault, what, summary) = faults.inject_next(cluster)?;
        tallies.entry(fault).or_default().add(&summary);
        println!(
            "{at:6.1} s  {what}; healthy and linearizable, {} operations, stalls {} ms, elsewhere {}",
            summary.operations,
            summary.stall.as_millis(),
            elsewhere(fault, summary.stall_elsewhere)
        );
        cold.on_fault_ended(cluster)?;
        next = (next + interval).max(Instant::now());
    }
    let outcome = load.finish(Duration::from_secs(1))?;
    ensure!(outcome.read.bytes > 0, "fio verified nothing; run for longer");
    let missing: Vec<String> =
        tallies.iter().filter(|(_, tally)| tally.faults == 0).map(|(fault, _)| fault.name()).collect();
    ensure!(
        missing.len() < tallies.len(),
        "no fault was injected; run for longer, or with a shorter --interval"
    );
    ensure!(runtime < ALL_KINDS_WITHIN || missing.is_empty(), "never injected: {}", missing.join(", "));
    cold.finish(cluster)?;
    Ok(outcome)
}

/// Verifies the pages of all clients again, through every gateway. Returns the number of bytes read.
fn verify(cluster: &Cluster, written_pages: &PageStates, seed: u64) -> Result<u64> {
    let acknowledged = |state: &PageState| state.acknowledged;
    (0..NODES)
        .map(|gateway| {
            writer::verify(written_pages, &mut cluster.connect(gateway, VOLUME)?, seed, acknowledged)
        })
        .sum()
}

fn elsewhere(fault: Fault, stall: Duration) -> String {
    if fault.is_everywhere() { "-".to_owned() } else { format!("{} ms", stall.as_millis()) }
}

fn print(tallies: &Tallies) {
    let row = |name: &str, tally: &Tally, stall: &str, elsewhere: &str| {
        println!("{name:<20}{:>6}{:>12}{stall:>15}{elsewhere:>23}", tally.faults, tally.operations);
    };
    println!(
        "{:<20}{:>6}{:>12}{:>15}{:>23}",
        "fault", "times", "operations", "longest stall", "stall of other clients"
    );
    let mut all = Tally::default();
    for (fault, tally) in tallies {
        let stall = format!("{} ms", tally.stall.as_millis());
        row(&fault.name(), tally, &stall, &elsewhere(*fault, tally.stall_elsewhere));
        all.faults += tally.faults;
        all.operations += tally.operations;
    }
    row("all", &all, "", "");
}
