//! Rolling snapshots: many clones of one template each take a snapshot and drop one, round after round.

use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::support::random::Random;

const PERIOD: Duration = Duration::from_secs(60);
/// Writes in each round. One of `WRITTEN` clones gets them.
const WRITES: usize = 10;
const WRITTEN: usize = 10;
const PAGES: usize = 16_384;

pub fn run(clones: usize, duration: Duration, programs: Option<PathBuf>) -> Result<()> {
    let options = NodeOptions { file_size: "4GiB".to_owned(), programs, ..NodeOptions::one_shard() };
    let cluster = Cluster::start_with(3, options)?;
    cluster.run("policy create rolling")?;
    cluster.run("volume create --name template --size 64MiB --policy rolling")?;
    cluster.fill(0, "template", PAGES * 4096, 1)?;
    cluster.control().take_snapshot("template@base")?;
    let names = Vec::from_iter((0..clones).map(|number| format!("vm-{number}")));
    cluster.control().clone_snapshot("template@base", &names, 32)?;
    let written = names.iter().step_by(WRITTEN).map(|name| cluster.connect(0, name));
    let (mut clients, mut random) = (written.collect::<Result<Vec<_>>>()?, Random::new(1));
    cluster.run(&format!("policy set rolling --snapshots {}s:1", PERIOD.as_secs()))?;
    let (started, first) = (Instant::now(), cluster.control().map()?.layer_end);
    println!("{:>8}{:>12}{:>16}{:>12}{:>8}", "minute", "snapshots", "most waiting", "MiB used", "CPU s");
    while started.elapsed() < duration {
        let (round, cpu, mut most) = (Instant::now(), cluster.usage()?.cpu, 0);
        for client in &mut clients {
            (0..WRITES).try_for_each(|_| client.write(random.index(PAGES) as u64 * 4096, &[1; 4096]))?;
        }
        let map = loop {
            let map = cluster.control().map()?;
            // Each volume and snapshot has one layer. All others wait for a merge.
            most = most.max(map.layers.len().saturating_sub(map.volumes.len()));
            if round.elapsed() >= PERIOD {
                break map;
            }
            sleep(Duration::from_secs(1));
        };
        let (minute, taken) = (started.elapsed().as_secs() / 60, (map.layer_end - first) / 2);
        let (used, cpu) = (cluster.status()?.used_bytes >> 20, (cluster.usage()?.cpu - cpu).as_secs_f64());
        println!("{minute:>8}{taken:>12}{most:>16}{used:>12}{cpu:>8.1}");
    }
    Ok(())
}
