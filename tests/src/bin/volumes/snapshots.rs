//! Measures the costs of reads and overwrites in a volume with many snapshots, beside one without.

use anyhow::{Result, ensure};
use xsan_tests::cluster::Cluster;
use xsan_tests::fio::Job;
use xsan_tests::perf;
use xsan_tests::rounds::{Figure, in_turns};

const BYTES: u64 = 64 << 20;
const SNAPSHOTS: u64 = 100;
const VOLUMES: [&str; 2] = ["plain", "100-snapshots"];

pub fn run(cluster: &Cluster) -> Result<()> {
    ensure!(perf::is_usable(), "perf cannot count system calls: install linux-perf, and run this as root");
    let output = cluster.directory().join("fio.json");
    let fill = |volume| {
        let uri = cluster.uri(0, volume);
        Job { pattern: "write", block_size: "1m", ..Job::plain(&uri, BYTES, 1) }.run(&output)
    };
    for volume in VOLUMES {
        cluster.create_volume(volume, &BYTES.to_string(), 3)?;
        fill(volume)?;
    }
    // The worst case: every layer has a unit of every block.
    let mut client = cluster.connect(0, VOLUMES[1])?;
    for number in 0..SNAPSHOTS {
        cluster.control().take_snapshot(&format!("{}@{number}", VOLUMES[1]))?;
        for block in 0..BYTES >> 22 {
            client.write((block << 22) + ((number % 32) << 16), &[1; 4096])?;
        }
    }
    for (pattern, counter) in [("randread", "read_bytes"), ("randwrite", "written_bytes")] {
        println!("\n4 KiB {pattern}, depth 1: µs of CPU, system calls and KiB of the devices for each");
        let measured = in_turns(5, &VOLUMES, |volume| {
            cluster.wait_destaged()?;
            let uri = cluster.uri(0, volume);
            let job = Job { pattern, depth: 1, ..Job::plain(&uri, BYTES, 1) };
            let (cpu, bytes) = (cluster.usage()?.cpu, cluster.control().counter(counter)?);
            let (_, calls) = job.run_counted(&[], &cluster.processes()?, &output)?;
            let cpu_us = (cluster.usage()?.cpu - cpu).as_micros() as u64;
            cluster.wait_destaged()?;
            let kib = (cluster.control().counter(counter)? - bytes) >> 10;
            Ok([cpu_us, calls, kib].map(|sum| sum as f64 / (BYTES / 4096) as f64))
        })?;
        Figure::print(VOLUMES, &measured);
        // The first write to a shared unit copies it. Only later ones are overwrites.
        fill(VOLUMES[1])?;
    }
    Ok(())
}
