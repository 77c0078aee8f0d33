//! The soaks of the network: the whole matrix of broken links, and load without any fault.

use std::fs::File;
use std::io::{Seek, Write};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::faults::matrix::Cell;

/// Threads that only compute, for each core of the host.
const BURNERS_PER_CORE: usize = 4;
/// Clients of each node, each with one large write in flight.
const CLIENTS_PER_NODE: usize = 4;
const WRITE_BYTES: usize = 1 << 20;

/// Runs the cells whose names have one of the `words`, or all. It prints a row for each.
pub fn matrix(words: &[String], jobs: usize) -> Result<()> {
    let is_wanted =
        |cell: &Cell| words.is_empty() || words.iter().any(|word| cell.to_string().contains(word));
    let cells = Vec::from_iter(Cell::all().into_iter().filter(is_wanted));
    ensure!(!cells.is_empty(), "no cell has these words; an example is {}", Cell::all()[0]);
    let (next, failed) = (AtomicUsize::new(0), AtomicUsize::new(0));
    println!("| cell | volumes waited, s | buckets waited, s | new leader |\n| --- | ---: | ---: | --- |");
    let work = || {
        while let Some(cell) = cells.get(next.fetch_add(1, Ordering::Relaxed)) {
            match cell.run() {
                Ok(stalls) => {
                    let [volume, bucket] = [stalls.volume, stalls.bucket].map(|stall| stall.as_secs_f64());
                    println!(
                        "| {cell} | {volume:.1} | {bucket:.1} | {} |",
                        if stalls.has_new_leader { "yes" } else { "no" }
                    );
                }
                Err(error) => {
                    failed.fetch_add(1, Ordering::Relaxed);
                    println!("{cell} has failed: {error:#}");
                }
            }
        }
    };
    thread::scope(|scope| (0..jobs).for_each(|_| drop(scope.spawn(work))));
    let failed = failed.into_inner();
    ensure!(
        failed == 0,
        "{failed} of {} cells have failed; repeat one with tools/soak --network NAME",
        cells.len()
    );
    Ok(())
}

/// Saturates the cores and the disk. Fails if the cluster takes that for a broken link.
pub fn saturate(duration: Duration) -> Result<()> {
    let cluster = Cluster::start_with(3, NodeOptions::default())?;
    cluster.run("volume create --name v --size 256MiB --access shared")?;
    cluster.run("bucket create bucket")?;
    let is_over = AtomicBool::new(false);
    let (goes_on, written) = (|| !is_over.load(Ordering::Relaxed), AtomicUsize::new(0));
    let write = |node: usize, index: usize| -> Result<()> {
        let (mut client, bytes) = (cluster.connect(node, "v")?, vec![index as u8 + 1; WRITE_BYTES]);
        for step in (0..).take_while(|_| goes_on()) {
            client.write_fua(((step * 7 + index) % 256 * WRITE_BYTES) as u64, &bytes)?;
            written.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    };
    let flood_disk = || -> Result<()> {
        let (mut file, bytes) = (File::create(cluster.directory().join("flood"))?, vec![1; 64 * WRITE_BYTES]);
        while goes_on() {
            file.rewind().and_then(|()| file.write_all(&bytes)).and_then(|()| file.sync_data())?;
        }
        Ok(())
    };
    let looks = thread::scope(|scope| {
        for _ in 0..BURNERS_PER_CORE * thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| while std::hint::black_box(goes_on()) {});
        }
        let clients = (0..3 * CLIENTS_PER_NODE).map(|index| scope.spawn(move || write(index % 3, index)));
        let loads = Vec::from_iter(clients.chain([scope.spawn(flood_disk)]));
        let looks = watch_links(&cluster, duration);
        is_over.store(true, Ordering::Relaxed);
        loads.into_iter().try_for_each(|load| load.join().expect("a load does not panic")).and(looks)
    })?;
    let events = cluster.run("events")?;
    ensure!(
        !["links-broken", "node-isolated", "leader-resigned"].iter().any(|kind| events.contains(kind)),
        "{events}"
    );
    println!("{} MiB written; {looks} looks at health found no broken link", written.into_inner());
    cluster.stop()
}

fn watch_links(cluster: &Cluster, duration: Duration) -> Result<u32> {
    let (began, mut looks) = (Instant::now(), 0);
    while began.elapsed() < duration {
        let findings = cluster.status()?.findings;
        ensure!(
            findings.iter().all(|one| !one.code.starts_with("LINK_") && one.code != "NODE_ISOLATED"),
            "{findings:?}"
        );
        looks += 1;
        thread::sleep(Duration::from_millis(500));
    }
    Ok(looks)
}
