//! Measures how the shards of one node share the work of its local clients.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::load::fio::Job;
use xsan_tests::support::process::shard_times;

use crate::shared::rounds::{Figure, in_turns, together};
use crate::shared::vhost::{Client, Load};

const BYTES: u64 = 256 << 20;
const RUNTIME: Duration = Duration::from_secs(3);
const DEPTH: u32 = 32;

fn over_vhost(cluster: &Cluster) -> Result<f64> {
    let socket = cluster.cli_json(&["vm", "socket", "disk"])?;
    let socket = PathBuf::from(socket["path"].as_str().context("the answer has no path")?);
    let load = Load::small(0, DEPTH as usize, BYTES, RUNTIME);
    Ok(Client::connect(&socket, 2)?.run(&load)?.iter().map(|queue| queue.read.operations_per_second).sum())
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
