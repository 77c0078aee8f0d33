//! Starts each system, lets fio measure the cases on it, and stops it. Only one system runs at a time.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::network::Network;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::load::fio::{Job, Target};
use xsan_tests::support::process;
use xsan_tests::support::tools::raw_export;

use crate::cases::{Case, IDLE, Measure, SEQUENTIAL_WRITE, Work};
use crate::results::{Metric, Results};

/// Size of the measured region: larger than a gateway's caches, small enough for three replicas on one disk.
const REGION_BYTES: u64 = 1 << 30;
const VOLUME: &str = "bench";
const NODES: usize = 3;
/// Duration of the runs that only count system calls.
const COUNTED: Duration = Duration::from_secs(1);
/// Longest time that nodes may need to copy written data to its final place.
const REST_DEADLINE: Duration = Duration::from_secs(60);
/// Nodes are at rest when their data processes write less than this in a second.
const REST_BYTES_MAX: u64 = 1 << 20;

/// The measured systems, in the order of their columns on the page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum System {
    /// fio on a file, with io_uring and O_DIRECT.
    Raw,
    /// The same file behind NBD.
    QemuNbd,
    /// Three nodes with the programs of this build.
    Xsan,
    /// Three nodes with other programs of XSAN.
    Other,
}

/// One repeat of the cases.
pub struct Round<'a> {
    pub cases: Vec<Case>,
    /// Duration of one measurement.
    pub runtime: Duration,
    /// Seed of fio's offsets. All systems of a repeat get the same ones.
    pub seed: u64,
    pub directory: &'a Path,
    /// Directory with the programs of `System::Other`.
    pub programs: Option<PathBuf>,
    pub counts_system_calls: bool,
}

/// Storage in operation, and the processes that serve it.
struct Storage<'a> {
    target: Target<'a>,
    /// URI of the same storage on a Unix socket.
    socket: Option<&'a str>,
    processes: Vec<u32>,
    /// Those processes that write to the devices of nodes. Other systems have none.
    data_processes: Vec<u32>,
}

impl Round<'_> {
    /// Measures all cases that the system supports.
    pub fn run(&self, system: System, results: &mut Results) -> Result<()> {
        match system {
            System::Raw => self.run_raw(results),
            System::QemuNbd => self.run_qemu_nbd(results),
            System::Xsan => self.run_xsan(None, results),
            System::Other => self.run_xsan(self.programs.clone(), results),
        }
    }

    fn run_raw(&self, results: &mut Results) -> Result<()> {
        let path = self.make_file()?;
        let target = Target::File(&path);
        let storage = Storage { target, socket: None, processes: Vec::new(), data_processes: Vec::new() };
        self.run_cases(&storage, results)?;
        Ok(fs::remove_file(&path)?)
    }

    fn run_qemu_nbd(&self, results: &mut Results) -> Result<()> {
        let path = self.make_file()?;
        let network = Network::take()?;
        let address = network.nbd(0);
        let server = raw_export(address, &path)?;
        let uri = format!("nbd://{address}");
        let (target, processes) = (Target::Nbd(&uri), vec![server.pid()]);
        let storage = Storage { target, socket: None, processes, data_processes: Vec::new() };
        self.run_cases(&storage, results)?;
        drop(server);
        Ok(fs::remove_file(&path)?)
    }

    fn run_xsan(&self, programs: Option<PathBuf>, results: &mut Results) -> Result<()> {
        let options = NodeOptions {
            file_size: "6GiB".to_owned(),
            memory: "128MiB".to_owned(),
            programs,
            ..NodeOptions::one_shard()
        };
        let cluster = Cluster::start_with(NODES, options)?;
        cluster.create_volume(VOLUME, "1GiB", NODES)?;
        self.observe_idle(&cluster, results)?;
        let uri = cluster.uri(0, VOLUME);
        let socket = cluster.node(0).data_dir.join("nbd.sock");
        let socket = format!("nbd+unix:///{VOLUME}?socket={}", socket.display());
        let storage = Storage {
            target: Target::Nbd(&uri),
            socket: Some(&socket),
            processes: cluster.processes()?,
            data_processes: children(&cluster, "xsan-data")?,
        };
        self.run_cases(&storage, results)?;
        let directories: Vec<PathBuf> = cluster.nodes().iter().map(|node| node.data_dir.clone()).collect();
        cluster.stop()?;
        // A caller that keeps the directories would otherwise need space for the devices of all repeats.
        for directory in directories.iter().filter(|directory| directory.exists()) {
            fs::remove_dir_all(directory)?;
        }
        Ok(())
    }

    fn make_file(&self) -> Result<PathBuf> {
        let path = self.directory.join("raw.img");
        File::create(&path)?.set_len(REGION_BYTES)?;
        Ok(path)
    }

    /// Measures the CPU time of nodes without load, as the average of all nodes.
    fn observe_idle(&self, cluster: &Cluster, results: &mut Results) -> Result<()> {
        let Some(case) = self.cases.iter().find(|case| case.work.is_none()) else { return Ok(()) };
        let (data, control) = (children(cluster, "xsan-data")?, children(cluster, "xsan-control")?);
        let (data_before, control_before) = (cpu(&data)?, cpu(&control)?);
        thread::sleep(IDLE);
        let part = |spent: Duration| spent.as_secs_f64() / IDLE.as_secs_f64() / NODES as f64;
        results.add(case.name, Metric::DataProcess, part(cpu(&data)?.saturating_sub(data_before)));
        results.add(case.name, Metric::ControlProcess, part(cpu(&control)?.saturating_sub(control_before)));
        Ok(())
    }

    /// Writes the whole region once, so that no read finds a hole. Then measures each case.
    fn run_cases(&self, storage: &Storage<'_>, results: &mut Results) -> Result<()> {
        let works: Vec<(&Case, Work, Target<'_>)> = self
            .cases
            .iter()
            .filter_map(|case| case.work.map(|work| (case, work)))
            .filter_map(|(case, work)| Some((case, work, storage.target_of(&work)?)))
            .collect();
        if works.is_empty() {
            return Ok(());
        }
        let report = self.directory.join("bench.json");
        self.job(&SEQUENTIAL_WRITE, &storage.target, None).run(&report).context("filling the region")?;
        for (case, work, target) in works {
            self.run_case(case, &work, &target, storage, results).context(case.name)?;
        }
        Ok(())
    }

    fn run_case(
        &self,
        case: &Case,
        work: &Work,
        target: &Target<'_>,
        storage: &Storage<'_>,
        results: &mut Results,
    ) -> Result<()> {
        let report = self.directory.join("bench.json");
        wait_for_rest(&storage.data_processes)?;
        let (cpu_before, written_before) = (cpu(&storage.processes)?, written(&storage.data_processes)?);
        let job = self.job(work, target, Some(work.lasts.unwrap_or(self.runtime)));
        let outcome = if work.measure == Measure::Sustained {
            let (outcome, rates) = job.run_by_second(&report)?;
            results.add_sustained(case.name, rates);
            outcome
        } else {
            job.run_with(work.options(), &report)?
        };
        let spent = cpu(&storage.processes)?.saturating_sub(cpu_before);
        let written = written(&storage.data_processes)? - written_before;
        let direction = work.direction(&outcome);
        ensure!(direction.operations > 0, "fio finished no operation");
        ensure!(work.options().is_empty() || outcome.fsync_us_p50 > 0.0, "fio measured no fsync");
        let result = work.result(&outcome);
        println!("  {:50} {}", case.title, work.measure.format(result));
        results.add(case.name, Metric::Result, result);
        if !storage.processes.is_empty() {
            let cpu_us = spent.as_secs_f64() * 1e6 / direction.operations as f64;
            results.add(case.name, Metric::Cpu, cpu_us);
        }
        if storage.data_processes.is_empty() {
            return Ok(());
        }
        if work.is_write() {
            results.add(case.name, Metric::DeviceBytes, written as f64 / direction.bytes as f64);
        }
        if self.counts_system_calls && work.lasts.is_none() {
            let job = self.job(work, target, Some(COUNTED));
            match job.run_counted(work.options(), &storage.processes, &report) {
                Ok((outcome, calls)) => {
                    let operations = work.direction(&outcome).operations.max(1);
                    results.add(case.name, Metric::SystemCalls, calls as f64 / operations as f64);
                }
                // The count is an extra. Without it the page has a gap.
                Err(error) => println!("  system calls were not counted: {error:#}"),
            }
        }
        Ok(())
    }

    fn job<'a>(&self, work: &Work, target: &Target<'a>, runtime: Option<Duration>) -> Job<'a> {
        Job {
            target: target.clone(),
            pattern: work.pattern,
            block_size: work.block_size,
            depth: work.depth,
            offset: 0,
            size: REGION_BYTES,
            runtime,
            verify: false,
            seed: self.seed,
        }
    }
}

impl<'a> Storage<'a> {
    /// The target for a load; `None` if it needs a Unix socket and there is none.
    fn target_of(&self, work: &Work) -> Option<Target<'a>> {
        if work.over_socket { self.socket.map(Target::Nbd) } else { Some(self.target.clone()) }
    }
}

/// The processes of this name of all nodes.
fn children(cluster: &Cluster, name: &str) -> Result<Vec<u32>> {
    cluster.nodes().iter().map(|node| Ok(node.child(name)?.pid)).collect()
}

fn cpu(processes: &[u32]) -> Result<Duration> {
    processes.iter().map(|pid| process::usage(*pid).map(|usage| usage.cpu)).sum()
}

/// Waits until the nodes have copied what earlier cases wrote, so that it does not disturb the next case.
fn wait_for_rest(data_processes: &[u32]) -> Result<()> {
    let started = Instant::now();
    while !data_processes.is_empty() {
        let before = written(data_processes)?;
        thread::sleep(Duration::from_secs(1));
        if written(data_processes)? - before < REST_BYTES_MAX {
            break;
        }
        ensure!(started.elapsed() < REST_DEADLINE, "the nodes still copy data after {REST_DEADLINE:?}");
    }
    Ok(())
}

fn written(processes: &[u32]) -> Result<u64> {
    processes.iter().map(|pid| process::written_bytes(*pid)).sum()
}
