//! Measures how the shards of one node share the work of its local clients, and that of one device.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::load::fio::Job;
use xsan_tests::support::process::{shard_device_bytes, shard_times};

use crate::shared::rounds::{Figure, in_turns, together};
use crate::shared::vhost::{Client, Load};

const BYTES: u64 = 256 << 20;
const RUNTIME: Duration = Duration::from_secs(3);
const DEPTH: u32 = 32;

pub fn socket(cluster: &Cluster) -> Result<PathBuf> {
    let socket = cluster.cli_json(&["vm", "socket", "disk"])?;
    Ok(socket["path"].as_str().context("the answer has no path")?.into())
}

fn over_vhost(cluster: &Cluster) -> Result<f64> {
    let load = Load::small(0, DEPTH as usize, BYTES, RUNTIME);
    Ok(Client::connect(&socket(cluster)?, 2)?
        .run(&load)?
        .iter()
        .map(|queue| queue.read.operations_per_second)
        .sum())
}

fn over_nbd(cluster: &Cluster) -> Result<f64> {
    let uri = format!("nbd+unix:///disk?socket={}", cluster.node(0).data_dir.join("nbd.sock").display());
    let read = |client| {
        let job = Job {
            pattern: "randread",
            depth: DEPTH,
            runtime: Some(RUNTIME),
            ..Job::plain(&uri, BYTES, client)
        };
        Ok(job.run(&cluster.directory().join(format!("{client}.json")))?.read.operations_per_second)
    };
    Ok(together(0..4, read)?.iter().sum())
}

pub fn run() -> Result<()> {
    let one = Cluster::start_with(1, NodeOptions::one_shard())?;
    let clusters = [one.start_beside(1, NodeOptions::two_shards())?, one];
    for cluster in &clusters {
        cluster.create_volume("disk", &BYTES.to_string(), 1)?;
        cluster.fill(0, "disk", BYTES as usize, 1)?;
        cluster.wait_at_rest()?;
    }
    let ways = [
        ("a vhost-user disk with two queues", over_vhost as fn(&_) -> _),
        ("four clients of the Unix socket", over_nbd),
    ];
    for (way, read) in ways {
        println!("\n4 KiB reads/s of {way}, and the percent of the CPU time in the least busy shard");
        let measured = in_turns(3, &[&clusters[1], &clusters[0]], |cluster| {
            let pid = cluster.node(0).child("xsan-data")?.pid;
            let (before, rate) = (shard_times(pid)?, read(cluster)?);
            let times =
                shard_times(pid)?.into_iter().zip(before).map(|(now, before)| (now - before).as_secs_f64());
            let (least, all) =
                times.fold((f64::MAX, 0.0), |(least, all), time| (time.min(least), all + time));
            Ok([rate, 100.0 * least / all])
        })?;
        Figure::print(["one shard", "two shards"], &measured);
    }
    Ok(())
}

/// One device with two stores and shards, beside one with one. Each shard gets a queue of a guest.
pub fn run_divided() -> Result<()> {
    const BYTES: u64 = 1 << 30;
    let one =
        Cluster::start_with(1, NodeOptions { file_size: "4GiB".to_owned(), ..NodeOptions::one_shard() })?;
    let two = one
        .start_beside(1, NodeOptions { memory: "128MiB".to_owned(), ..NodeOptions::divided::<2, 4096>() })?;
    for cluster in [&one, &two] {
        cluster.create_volume("disk", &BYTES.to_string(), 1)?;
        cluster.fill(0, "disk", BYTES as usize, 1)?;
        cluster.wait_at_rest()?;
    }
    for (kind, write_percent) in [("reads", 0), ("writes", 100)] {
        println!(
            "\n4 KiB {kind}/s, ns of CPU time for each, and the percent of the device's bytes in the least busy shard"
        );
        let measured = in_turns(5, &[&one, &two], |cluster| {
            let pid = cluster.node(0).child("xsan-data")?.pid;
            let (time, bytes) = (shard_times(pid)?.iter().sum::<Duration>(), shard_device_bytes(pid)?);
            let load = Load::small(write_percent, DEPTH as usize, BYTES, RUNTIME);
            let queues = Client::connect(&socket(cluster)?, bytes.len() as i32)?.run(&load)?;
            let rate: f64 = queues
                .iter()
                .map(|queue| queue.read.operations_per_second + queue.write.operations_per_second)
                .sum();
            cluster.wait_at_rest()?;
            let time = shard_times(pid)?.iter().sum::<Duration>() - time;
            let moved = Vec::from_iter(
                shard_device_bytes(pid)?.iter().zip(bytes).map(|(now, before)| (now - before) as f64),
            );
            let least = moved.iter().copied().fold(f64::MAX, f64::min);
            Ok([
                rate,
                time.as_nanos() as f64 / (rate * RUNTIME.as_secs_f64()),
                100.0 * least / moved.iter().sum::<f64>(),
            ])
        })?;
        Figure::print(["one shard", "two shards"], &measured);
    }
    Ok(())
}
