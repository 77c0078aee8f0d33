//! Measures the tail of a paced load during a rebuild, whose rate the nodes choose, and before it.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use xsan_tests::cluster::control::is_healthy;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::load::fio::Job;

use crate::shared::nodes::fio_report;
use crate::shared::rounds::Figure;

const BYTES: u64 = 256 << 20;
const MISSED_BYTES: u64 = 2 << 30;
const RUNTIME: Duration = Duration::from_secs(8);
/// The pace of a rebuild finds its rate within this time.
const SETTLING: Duration = Duration::from_secs(4);

/// Returns the p50 and p99 of the writes, and the MB/s of a rebuild meanwhile.
fn load(cluster: &Cluster, runtime: Duration, seed: u64) -> Result<[f64; 3]> {
    let (uri, control) = (cluster.uri(0, "busy"), cluster.control());
    let job = Job { pattern: "randrw", runtime: Some(runtime), ..Job::plain(&uri, BYTES, seed) };
    let (before, started) = (control.counter("resync_bytes_moved")?, Instant::now());
    let options = ["--rwmixread=70", "--rate_iops=1400,600", "--rate_process=poisson", "--iodepth=1"];
    let write = job.run_with(&options, &fio_report(cluster))?.write;
    let moved = control.counter("resync_bytes_moved")? - before;
    Ok([write.latency_us_p50, write.latency_us_p99, moved as f64 / 1e6 / started.elapsed().as_secs_f64()])
}

pub fn run(cluster: &mut Cluster) -> Result<()> {
    println!("\n1,400 reads and 600 writes a second: p50 and p99 of the writes in µs");
    cluster.create_volume("busy", &BYTES.to_string(), 3)?;
    cluster.create_volume("missed", &MISSED_BYTES.to_string(), 3)?;
    cluster.fill(0, "busy", BYTES as usize, 1)?;
    let (mut quiet, mut rebuilding) = (Vec::new(), Vec::new());
    for round in 0..3 {
        cluster.wait_healthy(RESYNC_DEADLINE)?;
        quiet.push(load(cluster, RUNTIME, round)?);
        cluster.stop_node(2)?;
        let uri = cluster.uri(0, "missed");
        let fill =
            Job { pattern: "write", block_size: "1m", depth: 8, ..Job::plain(&uri, MISSED_BYTES, round) };
        fill.run_with(&["--end_fsync=1"], &fio_report(cluster))?;
        // Without clients, the rebuild would run at full speed and end too soon.
        load(cluster, SETTLING, round + 10)?;
        cluster.restart(2)?;
        load(cluster, SETTLING, round + 20)?;
        rebuilding.push(load(cluster, RUNTIME, round + 30)?);
        ensure!(!is_healthy(&cluster.status()?, 3), "the rebuild ended during the measurement");
    }
    let [quiet, rebuilding] = [quiet, rebuilding].map(|rounds| Figure::of_rounds(&rounds));
    Figure::print(["before", "during a rebuild"], &[quiet, rebuilding].map(|[p50, p99, _]| [p50, p99]));
    println!("the rebuild moved {:.0} MB/s", rebuilding[2].median);
    Ok(())
}
