//! Measures the ways of a local client to a volume: the latency of a pool's file, and the copies of large writes.

use std::time::Duration;

use anyhow::Result;
use xsan_protocol::proto::ServePoolRequest;
use xsan_tests::cluster::Cluster;
use xsan_tests::guests::pool::{Host, call};
use xsan_tests::load::fio::{Job, Target};

use crate::shared::nodes::fio_report;
use crate::shared::rounds::{Figure, in_turns};

const BYTES: u64 = 256 << 20;
const RUNTIME: Duration = Duration::from_secs(2);

pub fn pool_file(cluster: &Cluster) -> Result<()> {
    cluster.create_volume("parent", "1GiB", 3)?;
    let request = ServePoolRequest { volume: "parent".into(), pool: "images".into() };
    call(cluster, async |mut client| client.serve_pool(request).await)?;
    cluster.create_volume("images/disk", &BYTES.to_string(), 3)?;
    cluster.fill(0, "images/disk", BYTES as usize, 1)?;
    cluster.wait_at_rest()?;
    let host = Host::start(cluster, 0)?;
    let (path, uri) = (host.path("disk"), cluster.node(0).socket().uri("images/disk"));
    println!("\n4 KiB reads: p50 and p99 at depth 1 in µs, and reads/s at depth 32");
    let measured = in_turns(5, &[Target::Nbd(&uri), Target::File(&path)], |target| {
        let job = Job {
            target: target.clone(),
            pattern: "randread",
            runtime: Some(RUNTIME),
            ..Job::plain("", BYTES, 1)
        };
        let options = ["--lat_percentiles=1"];
        let one = Job { depth: 1, ..job.clone() }.run_with(&options, &fio_report(cluster))?.read;
        let many = job.run(&fio_report(cluster))?.read;
        Ok([one.total_latency_us_p50, one.total_latency_us_p99, many.operations_per_second])
    })?;
    Figure::print(["NBD on the Unix socket", "file of a pool"], &measured);
    Ok(())
}

pub fn copies(cluster: &Cluster) -> Result<()> {
    cluster.create_volume("disk", &BYTES.to_string(), 3)?;
    println!(
        "\nwrites over NBD at depth 8: bytes that all nodes copy on receipt in user space, for each 1,000"
    );
    let (uri, sizes) = (cluster.uri(0, "disk"), ["4k", "32k", "64k", "1m"]);
    let measured = in_turns(3, &sizes, |block_size| {
        let before = cluster.control().counter("copied_bytes")?;
        let job = Job { block_size, depth: 8, runtime: Some(RUNTIME), ..Job::plain(&uri, BYTES, 1) };
        let written = job.run(&fio_report(cluster))?.write.bytes;
        Ok([1000.0 * (cluster.control().counter("copied_bytes")? - before) as f64 / written as f64])
    })?;
    Figure::print(sizes, &measured);
    Ok(())
}
