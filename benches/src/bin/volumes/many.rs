//! Measures how many volumes and snapshots a cluster can have before they slow it.

use std::time::{Duration, Instant};

use anyhow::Result;
use xsan_protocol::proto::CreateVolumeRequest;
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::support::http;

/// Number of volumes that the others are compared with.
const FEW: usize = 10;
/// Requests that create volumes at the same time.
const PARALLEL: usize = 64;
const ATTACHES: usize = 31;
const FAILOVERS: usize = 5;
const COMMANDS: usize = 15;

/// Medians of one state of the cluster.
struct Figures {
    attach: Duration,
    failover: Duration,
    info: Duration,
    list_prefix: Duration,
    list: Duration,
    list_json: Duration,
    page: Duration,
    scrape: Duration,
    node_bytes: u64,
}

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
    let row = |what: &str, few: f64, many: f64| {
        println!("{what:<26}{few:>12.1}{many:>12.1}{:>8.2}", many / few);
    };
    let ms = |time: Duration| time.as_secs_f64() * 1e3;
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    row("attach, ms", ms(few.attach), ms(many.attach));
    row("failover, ms", ms(few.failover), ms(many.failover));
    row("volume info, ms", ms(few.info), ms(many.info));
    row("volume list --prefix, ms", ms(few.list_prefix), ms(many.list_prefix));
    row("volume list, ms", ms(few.list), ms(many.list));
    row("volume list --json, ms", ms(few.list_json), ms(many.list_json));
    row("list on the page, ms", ms(few.page), ms(many.page));
    row("/metrics of the leader, ms", ms(few.scrape), ms(many.scrape));
    row("memory of a node, MiB", mib(few.node_bytes), mib(many.node_bytes));
    cluster.stop()
}

fn name(number: usize) -> String {
    format!("{}-{number}", if number < FEW { "vm" } else { "other" })
}

fn create(cluster: &Cluster, numbers: std::ops::Range<usize>) -> Result<()> {
    let requests = numbers.map(|number| CreateVolumeRequest {
        name: name(number),
        size_bytes: 1 << 30,
        replica_count: 3,
        ..CreateVolumeRequest::default()
    });
    cluster.control().create_volumes(requests, PARALLEL)
}

fn take_snapshots(cluster: &Cluster, count: usize) -> Result<()> {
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
    let command = |arguments: &[&str]| -> Result<Duration> {
        let times = (0..COMMANDS).map(|_| Ok(cluster.cli(arguments)?.succeeded()?.took));
        times.collect::<Result<_>>().map(median)
    };
    let web = cluster.node(cluster.leader()?).web();
    let get = |path: &str| -> Result<Duration> {
        let once = |_| {
            // A node repeats an answer for half a second.
            std::thread::sleep(Duration::from_millis(600));
            let started = Instant::now();
            http::get(&format!("http://{web}/{path}")).map(|_| started.elapsed())
        };
        (0..COMMANDS).map(once).collect::<Result<_>>().map(median)
    };
    Ok(Figures {
        page: get("api/volumes")?,
        scrape: get("metrics")?,
        attach: median(attaches),
        failover: median(failovers),
        info: command(&["volume", "info", &name(1)])?,
        list_prefix: command(&["volume", "list", "--prefix", "vm-"])?,
        list: command(&["volume", "list"])?,
        list_json: command(&["--json", "volume", "list"])?,
        node_bytes: cluster.node(0).usage()?.resident_bytes,
    })
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}
