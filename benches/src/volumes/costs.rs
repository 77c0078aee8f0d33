//! Measures the costs of a read and an overwrite: with many snapshots beside none, and beside other programs.
//!
//! Each measurement has a new cluster. So the volume has the same number, groups and primaries every time.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::{NodeOptions, binary_directory};
use xsan_tests::load::fio::Job;
use xsan_tests::support::perf;

use crate::shared::nodes::{self, fio_report};
use crate::shared::rounds::{Figure, in_turns};
use crate::volumes::callgrind::Counted;

const VOLUME: &str = "vm";
const NODES: usize = 3;
const BYTES: u64 = 64 << 20;
/// An operation takes milliseconds in callgrind, so instructions are counted once, and for fewer operations.
const COUNTED_BYTES: u64 = BYTES / 4;
const ROUNDS: u8 = 3;
/// The patterns of fio, each with the counter of its device bytes.
const PATTERNS: [(&str, &str); 2] = [("randread", "read_bytes"), ("randwrite", "written_bytes")];

struct Subject {
    name: &'static str,
    programs: PathBuf,
    snapshots: u64,
}

/// Compares 100 snapshots with none.
pub fn snapshots() -> Result<()> {
    let subject = |name, snapshots| Subject { name, programs: binary_directory(), snapshots };
    compare(&[subject("no snapshot", 0), subject("100 snapshots", 100)])
}

/// Compares these programs with others, without snapshots.
pub fn plain(others: &Path) -> Result<()> {
    let subject = |name, programs| Subject { name, programs, snapshots: 0 };
    compare(&[subject("other programs", others.to_owned()), subject("these programs", binary_directory())])
}

fn compare(subjects: &[Subject]) -> Result<()> {
    ensure!(perf::is_usable(), "perf cannot count system calls: install linux-perf, and run this as root");
    let names = || subjects.iter().map(|subject| subject.name);
    println!(
        "\n4 KiB at depth 1: system calls and KiB of the devices for each read, then for each overwrite"
    );
    Figure::print(names(), &in_turns(ROUNDS, subjects, calls_and_kib)?);
    println!("\n4 KiB at depth 1: instructions of the data processes for each read and each overwrite");
    Figure::print(names(), &in_turns(1, subjects, instructions)?);
    Ok(())
}

fn instructions(subject: &Subject) -> Result<[f64; 2]> {
    let counted = Counted::new(&subject.programs)?;
    measure(counted.programs(), subject.snapshots, |cluster, job, _| {
        counted.take(NODES, None)?;
        job.run_bytes(COUNTED_BYTES, &fio_report(cluster))?;
        cluster.wait_destaged()?;
        Ok(per_operation(counted.take(NODES, None)?, COUNTED_BYTES))
    })
}

fn calls_and_kib(subject: &Subject) -> Result<[f64; 4]> {
    let [read, write] = measure(subject.programs.clone(), subject.snapshots, |cluster, job, counter| {
        let before = cluster.control().counter(counter)?;
        let (_, calls) = job.run_counted(&[], &cluster.processes()?, &fio_report(cluster))?;
        cluster.wait_destaged()?;
        Ok([calls, (cluster.control().counter(counter)? - before) >> 10])
    })?;
    Ok([read[0], read[1], write[0], write[1]].map(|sum| per_operation(sum, BYTES)))
}

fn per_operation(sum: u64, bytes: u64) -> f64 {
    sum as f64 / (bytes / 4096) as f64
}

/// Starts a cluster with a filled volume, and calls `count` for each of the `PATTERNS`.
fn measure<T>(
    programs: PathBuf,
    snapshots: u64,
    count: impl Fn(&Cluster, Job<'_>, &str) -> Result<T>,
) -> Result<[T; 2]> {
    let options = NodeOptions { programs: Some(programs), ..nodes::options("4GiB") };
    let cluster = Cluster::start_with(NODES, options)?;
    cluster.create_volume(VOLUME, &BYTES.to_string(), NODES)?;
    let uri = cluster.uri(0, VOLUME);
    let fill = || {
        Job { pattern: "write", block_size: "1m", depth: 1, ..Job::plain(&uri, BYTES, 1) }
            .run(&fio_report(&cluster))
    };
    fill()?;
    // The worst case: every layer has a unit of every block.
    let mut client = cluster.connect(0, VOLUME)?;
    for number in 0..snapshots {
        cluster.control().take_snapshot(&format!("{VOLUME}@{number}"))?;
        for block in 0..BYTES >> 22 {
            client.write((block << 22) + ((number % 32) << 16), &[1; 4096])?;
        }
    }
    let run = |(pattern, counter)| {
        cluster.wait_destaged()?;
        count(&cluster, Job { pattern, depth: 1, ..Job::plain(&uri, BYTES, 1) }, counter)
    };
    let read = run(PATTERNS[0])?;
    // The first write to a shared unit copies it. Only later ones are overwrites.
    fill()?;
    let write = run(PATTERNS[1])?;
    // The script keeps the directories of all clusters until it ends.
    cluster.nodes().iter().try_for_each(|node| std::fs::remove_file(node.device_file()))?;
    Ok([read, write])
}
