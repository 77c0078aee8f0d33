//! Measures how exactly a maximum holds beside a full load, and a minimum beside a rebuild.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use xsan_tests::cluster::control::is_healthy;
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::load::fio::{Job, Load};

use crate::shared::rounds::{Figure, in_turns};

const BYTES: u64 = 256 << 20;
const RUNTIME: Duration = Duration::from_secs(10);
/// The fastest rebuild must last twice as long.
const REBUILD_RUNTIME: Duration = Duration::from_secs(4);

fn start(cluster: &Cluster, gateway: usize, volume: &str, depth: u32, runtime: Duration) -> Result<Load> {
    let uri = cluster.uri(gateway, volume);
    let job = Job { depth, runtime: Some(runtime), ..Job::plain(&uri, BYTES, gateway as u64) };
    Load::start(&job, &cluster.directory().join(format!("{volume}-{gateway}.json")))
}

fn rate(load: Load) -> Result<f64> {
    Ok(load.finish(RUNTIME + SETTLE_DEADLINE)?.write.operations_per_second)
}

pub fn maximum(cluster: &Cluster) -> Result<()> {
    println!("\nwrites/s of a volume with --iops-max 2000, and of one without a limit beside it");
    cluster.create_volume("limited", "256MiB", 3)?;
    cluster.create_volume("other", "256MiB", 3)?;
    cluster.cli_json(&["volume", "qos", "limited", "--iops-max", "2000"])?;
    let cases = [("one gateway", 1, 1), ("three gateways", 3, 3), ("three gateways, two idle", 3, 1)];
    let measured = in_turns(3, &cases, |&(_, open, busy)| {
        let _open: Vec<_> =
            (0..open).map(|gateway| cluster.connect(gateway, "limited")).collect::<Result<_>>()?;
        let other = start(cluster, 0, "other", 32, RUNTIME)?;
        let loads: Vec<_> = (0..busy)
            .map(|gateway| start(cluster, gateway, "limited", 32, RUNTIME))
            .collect::<Result<_>>()?;
        Ok([loads.into_iter().map(rate).sum::<Result<f64>>()?, rate(other)?])
    })?;
    Figure::print(cases.map(|(name, ..)| name), &measured);
    Ok(())
}

pub fn tenants(cluster: &Cluster) -> Result<()> {
    println!("\nwrites/s of a tenant with a volume on each node, and of another volume beside it");
    for name in ["web-0", "web-1", "web-2", "other"] {
        cluster.create_volume(name, "256MiB", 3)?;
        cluster.fill(0, name, BYTES as usize, 1)?;
    }
    let cases = [("the tenant is idle", 0, "500"), ("--iops-max 500", 3, "500"), ("no limit", 3, "off")];
    let measured = in_turns(5, &cases, |&(_, busy, limit)| {
        cluster.cli_json(&["quota", "set", "web-", "--iops-max", limit])?;
        let other = start(cluster, 0, "other", 32, RUNTIME)?;
        let loads = (0..busy).map(|node| start(cluster, node, &format!("web-{node}"), 32, RUNTIME));
        Ok([loads.collect::<Result<Vec<_>>>()?.into_iter().map(rate).sum::<Result<f64>>()?, rate(other)?])
    })?;
    Figure::print(cases.map(|(name, ..)| name), &measured);
    Ok(())
}

pub fn minimum(cluster: &mut Cluster) -> Result<()> {
    println!("\nwrites/s at depth 1 beside a rebuild, and MB/s of the rebuild");
    cluster.create_volume("promised", "256MiB", 3)?;
    cluster.create_volume("missed", "6GiB", 3)?;
    let cases = [("1", "off"), ("8", "off"), ("100", "off"), ("100", "500")];
    let measured = in_turns(3, &cases, |&(weight, minimum)| {
        cluster.stop_node(2)?;
        cluster.cli_json(&["cluster", "set", "rebuild-weight", weight])?;
        cluster.cli_json(&["volume", "qos", "promised", "--iops-min", minimum])?;
        let uri = cluster.uri(0, "missed");
        let fill = Job { pattern: "write", block_size: "1m", depth: 8, ..Job::plain(&uri, 6 << 30, 1) };
        fill.run(&cluster.directory().join("fill.json"))?;
        // Without clients, the rebuild would run at full speed and end too soon.
        let first = start(cluster, 0, "promised", 1, REBUILD_RUNTIME)?;
        cluster.restart(2)?;
        rate(first)?;
        let (before, started) = (cluster.control().counter("resync_bytes_moved")?, Instant::now());
        let writes = rate(start(cluster, 0, "promised", 1, REBUILD_RUNTIME)?)?;
        let moved = cluster.control().counter("resync_bytes_moved")? - before;
        let seconds = started.elapsed().as_secs_f64();
        ensure!(!is_healthy(&cluster.status()?, 3), "the rebuild ended during the measurement");
        Ok([writes, moved as f64 / 1e6 / seconds])
    })?;
    let names = cases.map(|(weight, minimum)| format!("weight {weight}, minimum {minimum}"));
    Figure::print(names.each_ref().map(String::as_str), &measured);
    Ok(())
}
