//! Measures how many volumes and snapshots a cluster can have before they slow it.

use std::time::{Duration, Instant};

use anyhow::Result;
use xsan_protocol::proto::CreateVolumeRequest;
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::support::http;

use crate::shared::MIB;
use crate::shared::rounds::Figure;

/// Number of volumes that the others are compared with.
const FEW: usize = 10;
/// Requests that create volumes at the same time.
const PARALLEL: usize = 64;
const ATTACHES: usize = 31;
const FAILOVERS: usize = 5;
const COMMANDS: usize = 15;

/// Names and medians of one state of the cluster.
type Figures = [(&'static str, f64); 9];

pub fn run(volumes: usize, snapshots: usize) -> Result<()> {
    let mut cluster = Cluster::start(3)?;
    create(&cluster, 0..FEW)?;
    let few = measure(&mut cluster)?;
    let started = Instant::now();
    create(&cluster, FEW..volumes)?;
    println!("{} volumes were created in {:.1} s", volumes - FEW, started.elapsed().as_secs_f64());
    let started = Instant::now();
    take_snapshots(&cluster, snapshots)?;
    println!("{} snapshots were taken in {:.1} s", snapshots, started.elapsed().as_secs_f64());
    let many = measure(&mut cluster)?;
    println!("\n{:<26}{:>12}{:>12}{:>8}", "", FEW, volumes, "ratio");
    for ((what, few), (_, many)) in few.into_iter().zip(many) {
        println!("{what:<26}{few:>12.1}{many:>12.1}{:>8.2}", many / few);
    }
    cluster.stop()
}

fn name(number: usize) -> String {
    format!("{}-{number}", if number < FEW { "vm" } else { "other" })
}

pub fn create(cluster: &Cluster, numbers: std::ops::Range<usize>) -> Result<()> {
    let requests = numbers.map(|number| CreateVolumeRequest {
        name: name(number),
        size_bytes: 1 << 30,
        replica_count: 3,
        ..CreateVolumeRequest::default()
    });
    cluster.control().create_volumes(requests, PARALLEL)
}

pub fn take_snapshots(cluster: &Cluster, count: usize) -> Result<()> {
    (0..count).try_for_each(|number| cluster.control().take_snapshot(&format!("{}@{number}", name(0))))
}

fn measure(cluster: &mut Cluster) -> Result<Figures> {
    let mut attaches = Vec::new();
    for round in 0..ATTACHES {
        let started = Instant::now();
        let client = cluster.connect(round % 3, &name(round % FEW))?;
        attaches.push(started.elapsed());
        drop(client);
    }
    let mut failovers = Vec::new();
    for round in 0..FAILOVERS {
        let mut client = cluster.connect(0, &name(1))?;
        client.write(0, &[1; 4096])?;
        cluster.kill_data(1 + round % 2)?;
        let started = Instant::now();
        // These are in many groups, so some were led by the killed process.
        for block in 0..64 {
            client.write(block * (4 << 20), &[2; 4096])?;
        }
        failovers.push(started.elapsed());
        drop(client);
        cluster.wait_healthy(SETTLE_DEADLINE)?;
    }
    let command = |arguments: &[&str]| -> Result<f64> {
        let times = (0..COMMANDS).map(|_| Ok(cluster.cli(arguments)?.succeeded()?.took));
        times.collect::<Result<_>>().map(median_ms)
    };
    let web = cluster.node(cluster.leader()?).web();
    let get = |path: &str| -> Result<f64> {
        let once = |_| {
            // A node repeats an answer for half a second.
            std::thread::sleep(Duration::from_millis(600));
            let started = Instant::now();
            http::get(&format!("http://{web}/{path}")).map(|_| started.elapsed())
        };
        (0..COMMANDS).map(once).collect::<Result<_>>().map(median_ms)
    };
    let (page, scrape) = (get("api/volumes")?, get("metrics")?);
    Ok([
        ("attach, ms", median_ms(attaches)),
        ("failover, ms", median_ms(failovers)),
        ("volume info, ms", command(&["volume", "info", &name(1)])?),
        ("volume list --prefix, ms", command(&["volume", "list", "--prefix", "vm-"])?),
        ("volume list, ms", command(&["volume", "list"])?),
        ("volume list --json, ms", command(&["--json", "volume", "list"])?),
        ("list on the page, ms", page),
        ("/metrics of the leader, ms", scrape),
        ("memory of a node, MiB", cluster.node(0).usage()?.resident_bytes as f64 / MIB as f64),
    ])
}

fn median_ms(times: Vec<Duration>) -> f64 {
    Figure::of(times.iter().map(|time| time.as_secs_f64() * 1e3).collect()).median
}
