//! Measures shards that poll: two nodes with a core each, and a guest at the first one.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;

use crate::shared::nodes;
use crate::shared::rounds::{Figure, in_turns};
use crate::shared::vhost::{Client, Load};

const BYTES: u64 = 256 << 20;
const RUNTIME: Duration = Duration::from_secs(2);

pub fn run() -> Result<()> {
    let options = || NodeOptions { cores: vec!["0".to_owned(), "1".to_owned()], ..nodes::options("2GiB") };
    let sleeping = Cluster::start_with(2, options())?;
    let configure = |config: &mut serde_json::Value, _: &_| config["dataplane"]["poll"] = true.into();
    let polling = sleeping.start_beside(2, NodeOptions { configure, ..options() })?;
    for cluster in [&sleeping, &polling] {
        cluster.run("policy create home --replica-count 2 --locality home")?;
        cluster.run(&format!("volume create --name disk --size {BYTES} --policy home"))?;
        cluster.fill(0, "disk", BYTES as usize, 1)?;
        cluster.wait_at_rest()?;
    }
    println!("\n4 KiB at depth 1 over vhost-user-blk, in µs: p50 and p99 of writes, and p50 of reads");
    let measured = in_turns(5, &[&sleeping, &polling], |cluster| {
        let socket = cluster.cli_json(&["vm", "socket", "disk"])?;
        let mut client =
            Client::connect(&PathBuf::from(socket["path"].as_str().context("the answer has no path")?), 1)?;
        let write = client.run(&Load::small(100, 1, BYTES, RUNTIME))?[0].write;
        cluster.wait_destaged()?;
        let read = client.run(&Load::small(0, 1, BYTES, RUNTIME / 2))?[0].read;
        Ok([write.total_latency_us_p50, write.total_latency_us_p99, read.total_latency_us_p50])
    })?;
    Figure::print(["without polling", "with polling"], &measured);
    Ok(())
}
