//! Many real nodes on one host: with a verifying client and a dead leader, with a pool that grows, and without any load.

use std::fs;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use xsan_common::config::size::Amount;
use xsan_protocol::limits::GROUPS_PER_POOL_MAX;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::load::writer::{Pages, Work, Writer};

const VOLUME: &str = "wide";
/// One page in each block of 1 GiB, so that most groups get writes.
const PAGES: Pages = Pages { first: 0, step: 1024, count: 256 };
const GROWTH_NODES: usize = 8;
const GROWTH_STORES: usize = 64;
const GROWTH_DEADLINE: Duration = Duration::from_secs(300);
const IDLE_NODES: usize = 12;
/// Longer than a connection stays without frames.
const CALM_AFTER: Duration = Duration::from_secs(70);
const OBSERVED: Duration = Duration::from_secs(20);

fn start_writer(cluster: &Cluster, gateway: usize) -> Result<Writer> {
    Writer::start(Work {
        flush_interval: 50,
        read_percent: 50,
        ..Work::new(vec![cluster.node(gateway).nbd], VOLUME, PAGES, 1)
    })
}

/// The leader is killed after half of the time, and starts again after three quarters.
pub fn many(count: usize, time: Duration) -> Result<()> {
    let options = NodeOptions {
        file_size: "128MiB".to_owned(),
        memory: "32MiB".to_owned(),
        ..NodeOptions::one_shard()
    };
    let started = Instant::now();
    let mut cluster = Cluster::start_with(count, options)?;
    cluster.create_volume(VOLUME, "1GiB", 3)?;
    cluster.wait_healthy(RESYNC_DEADLINE)?;
    println!("\n{count} nodes were healthy after {:.0} s", started.elapsed().as_secs_f64());
    let leader = cluster.leader()?;
    let cpu_of_leader = |cluster: &Cluster| {
        xsan_tests::support::process::usage(cluster.node(leader).child("xsan-control")?.pid)
    };
    let (writer, before) =
        (start_writer(&cluster, count - 1 - usize::from(leader == count - 1))?, cpu_of_leader(&cluster)?.cpu);
    sleep(time / 2);
    let share = (cpu_of_leader(&cluster)?.cpu - before).as_secs_f64() / (time / 2).as_secs_f64();
    println!(
        "under load: the leader takes {:.1} % of a core, and the longest stall is {:.2?}",
        100.0 * share,
        writer.stall()
    );
    writer.reset_stall();
    cluster.kill_node(leader)?;
    sleep(time / 4);
    cluster.start_again(&[leader])?;
    sleep(time / 4);
    cluster.wait_healthy(RESYNC_DEADLINE)?;
    let report = writer.stop()?;
    report.verify(&mut cluster.connect(leader, VOLUME)?, 1)?;
    println!("the leader was killed and came back: the longest stall is {:.2?}", report.stall);
    let memory = Amount(cluster.usage()?.resident_bytes / count as u64);
    println!(
        "{} operations were verified, with {} broken connections; a node takes {memory}",
        report.operations, report.disconnects
    );
    Ok(())
}

/// The pool grows to the most groups, and then the leader is killed.
pub fn growth() -> Result<()> {
    let mut cluster = Cluster::start_with(GROWTH_NODES, NodeOptions::many_stores::<GROWTH_STORES>())?;
    // A volume this small does not make a new pool large.
    cluster.create_volume(VOLUME, "4MiB", 3)?;
    cluster.control().resize(VOLUME, 1 << 30)?;
    cluster.wait_healthy(RESYNC_DEADLINE)?;
    let leader = cluster.leader()?;
    let writer = start_writer(&cluster, (leader + 1) % GROWTH_NODES)?;
    println!("\n{GROWTH_NODES} nodes with {GROWTH_STORES} stores each");
    let phase = |name: &str, cluster: &Cluster, wait: &dyn Fn(&Cluster) -> Result<()>| -> Result<()> {
        writer.reset_stall();
        let (began, operations) = (Instant::now(), writer.operations());
        wait(cluster)?;
        let rate = (writer.operations() - operations) as f64 / began.elapsed().as_secs_f64();
        println!(
            "{name}: {:.0?}, {rate:.0} operations a second, longest stall {:.2?}",
            began.elapsed(),
            writer.stall()
        );
        Ok(())
    };
    let observe = |_: &Cluster| {
        sleep(OBSERVED);
        Ok(())
    };
    phase("with 256 groups", &cluster, &observe)?;
    cluster.run("cluster set group-count-delay 1s")?;
    phase("while the pool grows", &cluster, &|cluster| {
        cluster.wait_group_count(GROUPS_PER_POOL_MAX.into(), GROWTH_DEADLINE)
    })?;
    phase("with 16,384 groups", &cluster, &observe)?;
    cluster.kill_node(leader)?;
    phase("after the leader was killed", &cluster, &observe)?;
    cluster.start_again(&[leader])?;
    phase("until it is healthy again", &cluster, &|cluster| cluster.wait_healthy(GROWTH_DEADLINE).map(drop))?;
    let report = writer.stop()?;
    report.verify(&mut cluster.connect(leader, VOLUME)?, 1)?;
    let memory = Amount(cluster.usage()?.resident_bytes / GROWTH_NODES as u64);
    println!("{} operations were verified; a node takes {memory}", report.operations);
    Ok(())
}

/// Each node has written and read before.
pub fn idle(programs: Option<PathBuf>) -> Result<()> {
    let name = programs.as_ref().map_or_else(|| "this build".to_owned(), |path| path.display().to_string());
    let options = NodeOptions { file_size: "128MiB".to_owned(), programs, ..NodeOptions::two_shards() };
    let cluster = Cluster::start_switched(IDLE_NODES, options, 1)?;
    cluster.create_volume(VOLUME, "1GiB", 3)?;
    for gateway in 0..IDLE_NODES {
        let mut client = cluster.connect(gateway, VOLUME)?;
        (0..PAGES.count).try_for_each(|block| client.write(block * PAGES.step * 4096, &[1; 4096]))?;
        client.flush()?;
    }
    cluster.wait_at_rest()?;
    sleep(CALM_AFTER);
    let before = (cluster.switch().counts().delivered, cluster.usage()?.cpu);
    sleep(OBSERVED);
    let each = OBSERVED.as_secs_f64() * IDLE_NODES as f64;
    let packets = (cluster.switch().counts().delivered - before.0) as f64 / each;
    let percent = 100.0 * (cluster.usage()?.cpu - before.1).as_secs_f64() / each;
    let mut sockets = 0;
    for pid in cluster.processes()? {
        let targets = fs::read_dir(format!("/proc/{pid}/fd"))?
            .filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
        sockets += targets.filter(|target| target.to_string_lossy().starts_with("socket:")).count();
    }
    let sockets = sockets as f64 / IDLE_NODES as f64;
    println!(
        "\nan idle node of {name}: {sockets:.0} sockets, {packets:.1} packets sent a second, {percent:.2} % of a core"
    );
    Ok(())
}
