//! One real data process with a large store that is 90 % full: its memory, its start, and the cost of reads.

use std::fs::File;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xsan_common::config::size::Amount;
use xsan_common::host::space::free_bytes;
use xsan_protocol::map::ClusterMap;
use xsan_protocol::units::{BLOCK_SIZE, PAGE_SIZE};
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::load::fio::Job;
use xsan_tests::load::writer::{Pages, Work, Writer};
use xsan_tests::support::process::usage;

use super::records;
use crate::shared::{MIB, nodes, until_ok};

const VOLUME: &str = "large";
const CACHE_BYTES: u64 = 1024 * MIB;
/// Records and summary take a part of the device, and the journal and the writes of the clients this much more.
const NEEDED: (u64, u64) = (270, 3072 * MIB);
const START_DEADLINE: Duration = Duration::from_secs(900);
const RUNTIME: Duration = Duration::from_secs(3);
const KILLS: u64 = 3;

pub fn run(device_bytes: u64) -> Result<()> {
    let host = Cluster::prepare(NodeOptions::default())?;
    let (device, needed) = (host.directory().join("large.img"), device_bytes / NEEDED.0 + NEEDED.1);
    ensure!(
        free_bytes(host.directory())? > needed,
        "the records of this store need {} of free space",
        Amount(needed)
    );
    File::create(&device)?.set_len(device_bytes)?;
    let options = NodeOptions {
        devices: [(0, vec![device.clone()])].into(),
        configure: |config, _| config["dataplane"]["checksum_cache"] = CACHE_BYTES.into(),
        ..NodeOptions::one_shard()
    };
    let mut cluster = host.start_beside(1, options)?;
    let size = cluster.status()?.capacity_bytes / 10 * 9 / BLOCK_SIZE as u64 * BLOCK_SIZE as u64;
    cluster.create_volume(VOLUME, &size.to_string(), 1)?;
    let map = ClusterMap::try_from(cluster.control().map()?)?;
    let volume = map.volumes.values().next().context("the map lacks the volume")?;
    cluster.stop_node(0)?;
    records::fill(&device, volume, &map.pools[&volume.pool])?;

    let tib = device_bytes as f64 / (1_u64 << 40) as f64;
    println!(
        "\nA store of {} with {} of data, and {} for checksums",
        Amount(device_bytes),
        Amount(size),
        Amount(CACHE_BYTES)
    );
    let command = cluster.node(0).later_command(&[]);
    let started = Instant::now();
    cluster.node_mut(0).start(command)?;
    wait_for_read(&cluster)?;
    println!("first start, without a summary: {:.1} s", started.elapsed().as_secs_f64());
    let mut seconds = Vec::new();
    for seed in 0..KILLS {
        seconds.push(kill_under_load(&cluster, size, seed)?.as_secs_f64());
    }
    seconds.sort_by(f64::total_cmp);
    let median = seconds[seconds.len() / 2];
    println!(
        "from a kill under load to the first read: {median:.1} s of {seconds:.1?}, {:.2} s for each TiB",
        median / tib
    );
    let show_memory = |when: &str| -> Result<()> {
        let bytes = usage(cluster.node(0).child("xsan-data")?.pid)?.resident_bytes;
        println!(
            "memory {when}: {}, {:.3} GiB for each TiB",
            Amount(bytes),
            bytes as f64 / (1 << 30) as f64 / tib
        );
        Ok(())
    };
    show_memory("after the start")?;
    let small = 1024 * MIB;
    for (what, bytes, seconds) in [("the whole volume", size, 5 * RUNTIME), ("1 GiB of it", small, RUNTIME)] {
        reads(&cluster, what, bytes, seconds)?;
    }
    show_memory("after the reads")
}

fn wait_for_read(cluster: &Cluster) -> Result<()> {
    until_ok("a read", START_DEADLINE, || Ok(cluster.connect(0, VOLUME)?.read(0, &mut [0; PAGE_SIZE])?))
}

/// Writes all over the volume, kills the data process, and verifies the writes. Returns the time until it serves.
fn kill_under_load(cluster: &Cluster, size: u64, seed: u64) -> Result<Duration> {
    const PAGES: u64 = 4000;
    let pages = Pages { first: 1 + seed, step: size / PAGE_SIZE as u64 / PAGES, count: PAGES };
    let writer = Writer::start(Work::new(vec![cluster.node(0).nbd], VOLUME, pages, seed))?;
    writer.wait_operations(PAGES, START_DEADLINE)?;
    let killed = Instant::now();
    cluster.kill_data(0)?;
    wait_for_read(cluster)?;
    let waited = killed.elapsed();
    writer.stop()?.verify(&mut cluster.connect(0, VOLUME)?, seed)?;
    Ok(waited)
}

fn reads(cluster: &Cluster, what: &str, bytes: u64, runtime: Duration) -> Result<()> {
    let (uri, pid) = (cluster.uri(0, VOLUME), cluster.node(0).child("xsan-data")?.pid);
    let job = Job { pattern: "randread", depth: 32, runtime: Some(runtime), ..Job::plain(&uri, bytes, 1) };
    let device_reads = || -> Result<u64> {
        Ok(cluster.control().latencies("device.read")?.iter().map(|one| one.count).sum())
    };
    cluster.wait_destaged()?;
    let before = (device_reads()?, usage(pid)?.cpu);
    let read = job.run_with(&["--norandommap"], &nodes::fio_report(cluster))?.read;
    let cpu_us = (usage(pid)?.cpu - before.1).as_secs_f64() * 1e6 / read.operations as f64;
    let each = (device_reads()? - before.0) as f64 / read.operations as f64;
    println!(
        "random reads of {what}: {:.0}/s, each with {each:.2} device reads and {cpu_us:.1} µs of CPU",
        read.operations_per_second
    );
    Ok(())
}
