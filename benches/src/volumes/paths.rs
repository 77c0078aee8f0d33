//! Measures the costs of requests on the best path, on the usual one, and in a larger cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use xsan_tests::cluster::node::{NodeOptions, Security, binary_directory};
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::guests::pool::Host;
use xsan_tests::load::fio::{Job, Target};
use xsan_tests::load::nbd;
use xsan_tests::support::process;

use super::callgrind::Counted;
use super::shards::socket;
use crate::shared::nodes::{self, fio_report};
use crate::shared::rounds::{Figure, in_turns};
use crate::shared::vhost::{Client, Load};

const NODES: usize = 3;
const BYTES: u64 = 256 << 20;
const RUNTIME: Duration = Duration::from_secs(2);
const COUNTED_RUNTIME: Duration = Duration::from_secs(5);

/// A name, the share of writes in percent, the bytes of a request, and the depth.
type Work = (&'static str, u64, usize, usize);

const WRITES: Work = ("write-32", 100, 4096, 32);
/// Reads come first, because destage would go on during them.
const LOADS: [Work; 3] = [("read-32", 0, 4096, 32), WRITES, ("write-1", 100, 4096, 1)];
const LARGE: [Work; 2] = [("read of 1 MiB", 0, 1 << 20, 8), ("write of 1 MiB", 100, 1 << 20, 8)];

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Way {
    /// vhost-user with a home, in an open cluster.
    Best,
    /// A pool's file in a secure cluster, with the default policy.
    Usual,
    /// vhost-user in an open cluster of six nodes, with the default policy.
    Six,
    /// The same without a home.
    SixAnywhere,
}

struct Subject {
    // It is dropped before its cluster.
    pool: Option<Host>,
    cluster: Cluster,
}

impl Subject {
    fn start(programs: &Path, way: Way, beside: Option<&Self>) -> Result<Self> {
        let is_usual = way == Way::Usual;
        let count = if matches!(way, Way::Six | Way::SixAnywhere) { 6 } else { NODES };
        let security = if is_usual { Security::Secure } else { Security::Open };
        let options = NodeOptions { programs: Some(programs.to_owned()), security, ..nodes::options("1GiB") };
        let cluster = match beside {
            Some(other) => other.cluster.start_beside(count, options)?,
            None => Cluster::start_with(count, options)?,
        };
        let name = if is_usual {
            nodes::create_pool_file(&cluster, BYTES)?;
            nodes::POOL_FILE
        } else if way == Way::Six {
            cluster.run(&format!("volume create disk --size {BYTES} --replica-count 3"))?;
            "disk"
        } else {
            let locality = if way == Way::Best { "home" } else { "any" };
            cluster.run(&format!("policy create own --replica-count 3 --locality {locality}"))?;
            cluster.run(&format!("volume create disk --size {BYTES} --policy own"))?;
            "disk"
        };
        // As a guest, which gets a home from the default policy.
        nbd::Client::connect(cluster.node(0).socket(), name, SETTLE_DEADLINE)?.read(0, &mut [0; 4096])?;
        cluster.fill(0, name, BYTES as usize, 1)?;
        cluster.wait_at_rest()?;
        let pool = is_usual.then(|| Host::start_program(&cluster, 0, &programs.join("xsan-pool")));
        Ok(Self { pool: pool.transpose()?, cluster })
    }

    /// Returns the number of operations, once the stores have destaged them.
    fn run(&self, (_, write_percent, block_bytes, depth): Work, runtime: Duration) -> Result<f64> {
        let outcome = if let Some(pool) = &self.pool {
            let (path, runtime, depth) = (pool.path("disk"), Some(runtime), depth as u32);
            let pattern = if write_percent == 0 { "randread" } else { "randwrite" };
            let block_size = &block_bytes.to_string();
            Job {
                target: Target::File(&path),
                pattern,
                block_size,
                depth,
                runtime,
                ..Job::plain("", BYTES, 1)
            }
            .run(&fio_report(&self.cluster))?
        } else {
            let load = Load { block_bytes, ..Load::small(write_percent, depth, BYTES, runtime) };
            Client::connect(&socket(&self.cluster)?, 1)?.run(&load)?.remove(0)
        };
        self.cluster.wait_destaged()?;
        Ok((outcome.read.operations + outcome.write.operations) as f64)
    }

    /// So far: µs of CPU time of the shards and of xsan-pool, allocations, copied bytes, sends, and TCP segments.
    fn costs(&self) -> Result<[f64; 6]> {
        let count = |name| anyhow::Ok(self.cluster.control().counter(name)? as f64);
        let pool = self.pool.as_ref().map(|pool| process::usage(pool.worker()?.pid)).transpose()?;
        let pool_us = pool.map_or(0.0, |usage| usage.cpu.as_secs_f64() * 1e6);
        Ok([
            count("cpu_us")?,
            pool_us,
            count("allocations")?,
            count("copied_bytes")?,
            count("sends")?,
            segments()?,
        ])
    }
}

/// The TCP segments that this host has sent, with acknowledgements and those of other programs.
fn segments() -> Result<f64> {
    let text = std::fs::read_to_string("/proc/net/snmp")?;
    let mut lines = text.lines().filter(|line| line.starts_with("Tcp:")).map(str::split_whitespace);
    let mut columns =
        lines.next().zip(lines.next()).into_iter().flat_map(|(names, values)| names.zip(values));
    Ok(columns.find(|(name, _)| *name == "OutSegs").context("/proc/net/snmp has no OutSegs")?.1.parse()?)
}

fn programs(others: Option<&Path>) -> Vec<(&'static str, PathBuf)> {
    let others = others.map(|others| ("other programs", others.to_owned()));
    others.into_iter().chain([("these programs", binary_directory())]).collect()
}

pub fn run(way: Way, others: Option<&Path>) -> Result<()> {
    let (programs, mut subjects) = (programs(others), Vec::new());
    for (_, directory) in &programs {
        subjects.push(Subject::start(directory, way, subjects.first())?);
    }
    let loads = match way {
        Way::Best => LOADS.to_vec(),
        Way::Usual => [&LOADS[..], &LARGE].concat(),
        Way::Six | Way::SixAnywhere => vec![WRITES],
    };
    for load in loads {
        println!(
            "\n{way:?}, {}: requests/s; for each, CPU µs of shards and of xsan-pool, allocations, copies, sends, TCP segments",
            load.0
        );
        let measured = in_turns(5, &subjects, |subject| {
            let (before, count, after) = (subject.costs()?, subject.run(load, RUNTIME)?, subject.costs()?);
            let [a, b, c, copied_bytes, e, f] =
                std::array::from_fn(|index| (after[index] - before[index]) / count);
            Ok([count / RUNTIME.as_secs_f64(), a, b, c, copied_bytes / load.2 as f64, e, f])
        })?;
        Figure::print(programs.iter().map(|(name, _)| *name), &measured);
    }
    Ok(())
}

/// Counts the instructions of the best path. The profiles of these programs are kept in `profiles`.
pub fn instructions(others: Option<&Path>, profiles: Option<&Path>) -> Result<()> {
    let programs = programs(others);
    let measured = in_turns(1, &programs, |(_, directory)| {
        let counted = Counted::new(directory)?;
        let (subject, mut counts) =
            (Subject::start(&counted.programs(), Way::Best, None)?, [0.0; LOADS.len()]);
        for (load, count) in LOADS.into_iter().zip(&mut counts) {
            counted.take(NODES, None)?;
            let operations = subject.run(load, COUNTED_RUNTIME)?;
            let kept = profiles.map(|profiles| profiles.join(format!("{}.{operations}", load.0)));
            *count = counted.take(NODES, kept.as_deref())? as f64 / operations;
        }
        Ok(counts)
    })?;
    println!("\nbest path: instructions of all data processes for each of {:?}", LOADS.map(|load| load.0));
    Figure::print(programs.iter().map(|(name, _)| *name), &measured);
    Ok(())
}
