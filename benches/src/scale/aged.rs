//! An old cluster: many clones of one template, each with the snapshots of a day and a week.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::load::writer::{Pages, Work, Writer};

use crate::shared::rounds::Figure;

const SNAPSHOTS: usize = 31;
/// Clones that are made at the same time.
const PARALLEL: usize = 32;
/// Volumes in one request for snapshots.
const BATCH: usize = 250;
/// One of this many clones gets a write before each of its snapshots.
const WRITTEN: usize = 10;
const ROUNDS: usize = 5;
/// The clone that the commands name.
const FIRST: &str = "vm-0";
const PAGES: Pages = Pages { first: 0, step: 256, count: 64 };

type Figures = Vec<(&'static str, f64)>;

pub fn run(clones: usize, programs: Option<PathBuf>) -> Result<()> {
    let options = NodeOptions { file_size: "1GiB".to_owned(), programs, ..NodeOptions::one_shard() };
    let mut cluster = Cluster::start_with(3, options)?;
    cluster.create_volume("template", "64MiB", 3)?;
    cluster.connect(0, "template")?.write(0, &vec![1; 1 << 20])?;
    cluster.control().take_snapshot("template@base")?;
    let (mut columns, mut made) = (Vec::new(), 0);
    for count in [1, clones / 10, clones] {
        let started = Instant::now();
        grow(&cluster, &Vec::from_iter((made..count).map(|number| format!("vm-{number}"))))?;
        println!("{} clones got their snapshots in {:.1?}", count - made, started.elapsed());
        columns.push(measure(&cluster)?);
        made = count;
    }
    println!("\n{:<36}{:>10}{:>10}{clones:>10}", "ms, with this many clones", 1, clones / 10);
    for (row, (name, _)) in columns[0].iter().enumerate() {
        let [one, tenth, all] = [0, 1, 2].map(|column| columns[column][row].1);
        println!("{name:<36}{one:>10.0}{tenth:>10.0}{all:>10.0}");
    }
    kill_leader(&mut cluster)
}

fn grow(cluster: &Cluster, names: &[String]) -> Result<()> {
    cluster.control().clone_snapshot("template@base", names, PARALLEL)?;
    let written = names.iter().step_by(WRITTEN).map(|name| cluster.connect(0, name));
    let mut clients = written.collect::<Result<Vec<_>>>()?;
    for round in 0..SNAPSHOTS {
        clients.iter_mut().try_for_each(|client| client.write(round as u64 * 4096, &[2; 4096]))?;
        for batch in names.chunks(BATCH) {
            cluster.control().take_snapshots(batch.iter().map(|name| format!("{name}@{round}")).collect())?;
        }
    }
    Ok(())
}

fn measure(cluster: &Cluster) -> Result<Figures> {
    let median = |once: &dyn Fn(usize) -> Result<()>| -> Result<f64> {
        let times = (0..ROUNDS).map(|round| {
            let started = Instant::now();
            once(round).map(|()| started.elapsed().as_secs_f64() * 1e3)
        });
        Ok(Figure::of(times.collect::<Result<_>>()?).median)
    };
    let command = |line: &str| median(&|_| cluster.run(line).map(drop));
    let of_snapshot =
        |verb: &str| median(&|round| cluster.run(&format!("snapshot {verb} {FIRST}@own-{round}")).map(drop));
    let (is_listed, mut beside) = (AtomicBool::new(false), Duration::ZERO);
    let whole_list = std::thread::scope(|scope| {
        let list = scope.spawn(|| {
            let time = command("snapshot list");
            is_listed.store(true, Ordering::Relaxed);
            time
        });
        while !is_listed.load(Ordering::Relaxed) {
            beside = beside.max(cluster.cli(&["health"])?.took);
            sleep(Duration::from_millis(100));
        }
        list.join().expect("the thread returns its errors")
    })?;
    Ok(vec![
        ("open", median(&|round| cluster.connect(round % 3, FIRST).map(drop))?),
        ("health", median(&|_| cluster.cli(&["health"]).map(drop))?),
        ("volume info", command(&format!("volume info {FIRST}"))?),
        ("snapshot list of one volume", command(&format!("snapshot list {FIRST}"))?),
        ("volume list", command("volume list")?),
        ("snapshot list", whole_list),
        ("the slowest health beside it", beside.as_secs_f64() * 1e3),
        ("snapshot create", of_snapshot("create")?),
        ("snapshot delete", of_snapshot("delete --yes")?),
    ])
}

fn kill_leader(cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.leader()?;
    let gateway = (leader + 1) % 3;
    let writer = Writer::start(Work {
        read_percent: 50,
        ..Work::new(vec![cluster.node(gateway).nbd], "vm-1", PAGES, 1)
    })?;
    sleep(Duration::from_secs(3));
    cluster.kill_node(leader)?;
    sleep(Duration::from_secs(15));
    let report = writer.stop()?;
    report.verify(&mut cluster.connect(gateway, "vm-1")?, 1)?;
    println!("the leader was killed: the longest stall is {:.2?}", report.stall);
    Ok(())
}
