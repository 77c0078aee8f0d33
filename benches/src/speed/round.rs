//! Measures cases on storage that is in operation. `systems` starts and stops the storage.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xsan_tests::load::fio::{Job, Outcome, Target};
use xsan_tests::support::{perf, process};

use crate::shared::rounds::together;
use crate::shared::vhost;
use crate::speed::Arguments;
use crate::speed::cases::{Case, Measure, SEQUENTIAL_WRITE, Setup, Work};
use crate::speed::results::{Metric, Results};

/// Duration of the runs that only count system calls.
const COUNTED: Duration = Duration::from_millis(500);
/// Longest time that servers may need to copy written data to its final place.
const REST_DEADLINE: Duration = Duration::from_secs(60);
/// Servers are at rest when they write less than `REST_BYTES_MAX` in this time.
const REST_INTERVAL: Duration = Duration::from_millis(200);
const REST_BYTES_MAX: u64 = 256 << 10;

/// One repeat of the benchmark.
pub struct Round<'a> {
    pub arguments: &'a Arguments,
    /// Seed of the offsets. All systems of a repeat get the same ones.
    pub seed: u64,
    pub directory: &'a Path,
    pub counts_system_calls: bool,
}

/// Storage in operation, and the processes that serve it.
#[derive(Default)]
pub struct Storage<'a> {
    /// One region for each client.
    pub targets: Vec<Target<'a>>,
    pub region_bytes: u64,
    /// URI of the first region on a Unix socket.
    pub socket: Option<&'a str>,
    /// Socket of the first region for vhost-user-blk.
    pub vhost: Option<PathBuf>,
    /// Takes a snapshot of the first region.
    pub take_snapshot: Option<&'a (dyn Fn() -> Result<()> + Sync)>,
    /// The first region after that, if it has another name then.
    pub after_snapshot: Option<Target<'a>>,
    pub processes: Vec<u32>,
    /// Those processes that write to replicated devices.
    pub data_processes: Vec<u32>,
    /// Time after the last write in which quiet servers may still start to copy data.
    pub rest_wait_min: Duration,
    /// Whether the clients flush at intervals.
    pub is_flushed: bool,
    pub counts_system_calls: bool,
}

impl Round<'_> {
    /// Writes each region once, so that no read finds a hole.
    pub fn fill(&self, storage: &Storage<'_>) -> Result<()> {
        self.run_fio(&SEQUENTIAL_WRITE, storage, None).context("filling the region").map(drop)
    }

    /// Measures the cases with a load on filled storage.
    pub fn measure(&self, cases: &[Case], storage: &Storage<'_>, results: &mut Results) -> Result<()> {
        let mut needs_rest = true;
        for case in cases {
            let Some(work) = case.work else { continue };
            if needs_rest {
                self.rest(storage)?;
            }
            needs_rest = work.is_write() && !work.counts_destage();
            self.measure_case(case, &work, storage, results).context(case.name)?;
        }
        Ok(())
    }

    fn measure_case(
        &self,
        case: &Case,
        work: &Work,
        storage: &Storage<'_>,
        results: &mut Results,
    ) -> Result<()> {
        if work.follows_snapshot {
            storage.take_snapshot.context("the system has no snapshots")?()?;
        }
        let costs = || {
            anyhow::Ok((cpu(&storage.processes)? + process::own_cpu()?, written(&storage.data_processes)?))
        };
        let before = costs()?;
        let Some((result, outcomes)) = self.load(case, work, storage, results)? else { return Ok(()) };
        if work.counts_destage() {
            self.rest(storage)?;
        }
        let after = costs()?;
        let directions = || outcomes.iter().map(|outcome| work.direction(outcome));
        ensure!(directions().all(|direction| direction.operations > 0), "a client finished no operation");
        let has_fsync = outcomes[0].fsync_us_p50 > 0.0 || work.setup == Setup::Vhost;
        ensure!(has_fsync || work.measure != Measure::LatencyWithFsync, "fio measured no fsync");
        println!("  {:50} {}", case.title, work.measure.format(result));
        results.add(case.name, Metric::Result, result);
        if work.has_write_tail() {
            results.add(case.name, Metric::WriteTail, outcomes[0].write.total_latency_us_p99);
        }
        if !storage.processes.is_empty() {
            let operations: u64 = outcomes.iter().map(|one| one.read.operations + one.write.operations).sum();
            let cpu_us = after.0.saturating_sub(before.0).as_secs_f64() * 1e6;
            results.add(case.name, Metric::Cpu, cpu_us / operations as f64);
        }
        if work.is_write() && !storage.data_processes.is_empty() {
            let bytes: u64 = directions().map(|direction| direction.bytes).sum();
            results.add(case.name, Metric::DeviceBytes, (after.1 - before.1) as f64 / bytes as f64);
        }
        let is_counted = matches!(work.setup, Setup::OneClient | Setup::Vhost) && !work.counts_destage();
        if storage.counts_system_calls && is_counted {
            self.count_system_calls(case, work, storage, results);
        }
        Ok(())
    }

    /// Returns the result and the outcome of each client; `None` if the client of vhost-user-blk cannot connect.
    fn load(
        &self,
        case: &Case,
        work: &Work,
        storage: &Storage<'_>,
        results: &mut Results,
    ) -> Result<Option<(f64, Vec<Outcome>)>> {
        let runtime = self.arguments.runtime(work);
        if work.measure == Measure::Sustained && work.setup != Setup::Vhost {
            let (options, size) = (work.options(storage.is_flushed), work.block_bytes.to_string());
            let job = self.job(work, &size, storage, 0, Some(runtime));
            let (outcome, rates) = job.run_by_second(&borrow(&options), &self.report(0))?;
            return Ok(Some((results.add_sustained(case.name, rates), vec![outcome])));
        }
        let outcomes = if work.setup == Setup::Vhost {
            match vhost::Client::connect(storage.vhost.as_ref().context("the volume has no socket")?, 1) {
                Ok(mut client) => {
                    let load = work.for_vhost(storage.region_bytes, runtime, self.seed);
                    let (outcome, rates) = client.run_by_second(&load)?.swap_remove(0);
                    if work.measure == Measure::Sustained {
                        return Ok(Some((results.add_sustained(case.name, rates), vec![outcome])));
                    }
                    vec![outcome]
                }
                // The other figures stay useful. The report gives the reason for the gap.
                Err(error) => {
                    println!("  {:50} not measured: {error:#}", case.title);
                    results.vhost_refusal = Some(format!("{error:#}"));
                    return Ok(None);
                }
            }
        } else {
            self.run_fio(work, storage, Some(runtime))?
        };
        Ok(Some((work.result(&outcomes), outcomes)))
    }

    /// Runs one fio for each client, all at the same time.
    fn run_fio(&self, work: &Work, storage: &Storage<'_>, runtime: Option<Duration>) -> Result<Vec<Outcome>> {
        let (options, size) = (work.options(storage.is_flushed), work.block_bytes.to_string());
        let run = |client| {
            self.job(work, &size, storage, client, runtime).run_with(&borrow(&options), &self.report(client))
        };
        together(0..storage.targets.len(), run)
    }

    /// Counts during a run of fio. Returns the calls for each operation.
    fn count_beside_fio(&self, work: &Work, storage: &Storage<'_>) -> Result<f64> {
        let (options, size) = (work.options(storage.is_flushed), work.block_bytes.to_string());
        let job = self.job(work, &size, storage, 0, Some(COUNTED));
        let (outcome, calls) = job.run_counted(&borrow(&options), &storage.processes, &self.report(0))?;
        Ok(calls as f64 / work.direction(&outcome).operations.max(1) as f64)
    }

    /// The same for vhost-user-blk. Its client runs in this process, so perf counts while a `cat` waits for its end.
    fn count_beside_vhost(&self, work: &Work, storage: &Storage<'_>) -> Result<f64> {
        let mut client =
            vhost::Client::connect(storage.vhost.as_ref().context("the volume has no socket")?, 1)?;
        let counts = self.report(0).with_extension("perf");
        let mut perf = perf::counting(&Command::new("cat"), &storage.processes, &counts);
        let mut perf = perf.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        // The echo shows that perf counts.
        let echo = perf.stdin.as_mut().zip(perf.stdout.as_mut()).context("perf has no pipes");
        let outcomes = echo.and_then(|(input, output)| {
            input.write_all(b"\n")?;
            output.read_exact(&mut [0])?;
            client.run(&work.for_vhost(storage.region_bytes, COUNTED, self.seed))
        });
        perf.wait()?;
        let operations = work.direction(&outcomes?[0]).operations.max(1);
        Ok(perf::system_calls(&fs::read_to_string(counts)?)? as f64 / operations as f64)
    }

    fn count_system_calls(&self, case: &Case, work: &Work, storage: &Storage<'_>, results: &mut Results) {
        let count =
            if work.setup == Setup::Vhost { Self::count_beside_vhost } else { Self::count_beside_fio };
        match count(self, work, storage) {
            Ok(calls) => results.add(case.name, Metric::SystemCalls, calls),
            // The count is an extra. Without it the report has a gap.
            Err(error) => println!("  system calls were not counted: {error:#}"),
        }
    }

    fn job<'a>(
        &self,
        work: &Work,
        block_size: &'a str,
        storage: &Storage<'a>,
        client: usize,
        runtime: Option<Duration>,
    ) -> Job<'a> {
        let socket = storage.socket.filter(|_| work.setup == Setup::Socket);
        let renamed = storage.after_snapshot.as_ref().filter(|_| work.follows_snapshot);
        Job {
            target: socket.map_or_else(|| renamed.unwrap_or(&storage.targets[client]).clone(), Target::Nbd),
            pattern: work.pattern,
            block_size,
            depth: work.depth,
            offset: 0,
            size: storage.region_bytes,
            runtime,
            verify: false,
            seed: self.seed + 100 * client as u64,
        }
    }

    fn report(&self, client: usize) -> PathBuf {
        self.directory.join(format!("bench-{client}.json"))
    }

    /// Waits until earlier writes cannot disturb the next case: servers have copied them, and the disk is flushed.
    fn rest(&self, storage: &Storage<'_>) -> Result<()> {
        let started = Instant::now();
        while !storage.data_processes.is_empty() {
            let before = written(&storage.data_processes)?;
            thread::sleep(REST_INTERVAL);
            let is_quiet = written(&storage.data_processes)? - before < REST_BYTES_MAX;
            if is_quiet && started.elapsed() >= storage.rest_wait_min {
                break;
            }
            ensure!(started.elapsed() < REST_DEADLINE, "the servers still copy data after {REST_DEADLINE:?}");
        }
        // The flush of any file empties the cache of the whole disk.
        let mut file = File::create(self.directory.join("flush"))?;
        file.write_all(b"\n")?;
        Ok(file.sync_all()?)
    }
}

fn borrow(options: &[String]) -> Vec<&str> {
    options.iter().map(String::as_str).collect()
}

pub fn cpu(processes: &[u32]) -> Result<Duration> {
    processes.iter().map(|pid| process::usage(*pid).map(|usage| usage.cpu)).sum()
}

fn written(processes: &[u32]) -> Result<u64> {
    processes.iter().map(|pid| process::written_bytes(*pid)).sum()
}
