//! Measures the ways of a local client to a volume: the latency of a pool's file, the copies of large writes, and the CPU time of NVMe.

use std::time::{Duration, Instant};

use anyhow::Result;
use xsan_protocol::proto::ServePoolRequest;
use xsan_tests::cluster::Cluster;
use xsan_tests::guests::pool::{Host, call};
use xsan_tests::load::fio::{Job, Target};
use xsan_tests::load::nvme::{Controller, Identity, Queue, gateway};
use xsan_tests::support::random::Random;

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
    println!("\nwrites over NBD at depth 8: bytes that all nodes copy in user space, for each 1,000");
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

/// Reads or writes 4 KiB at an offset.
type Connection = Box<dyn FnMut(bool, u64) -> Result<()> + Send>;

/// Both protocols have a client of the harness, with one request in flight on each connection.
pub fn nvme(cluster: &Cluster) -> Result<()> {
    const CONNECTIONS: u16 = 4;
    cluster.create_volume("disk", &BYTES.to_string(), 3)?;
    cluster.run("volume set disk --access shared")?;
    cluster.fill(0, "disk", BYTES as usize, 1)?;
    let address = gateway(cluster, 0);
    println!(
        "\n4 KiB over TCP: µs of CPU time of all nodes for each read and each write, with 1 and {CONNECTIONS} connections"
    );
    let (mut clients, mut admins) = (Vec::new(), Vec::new());
    for digests in [None, Some(false), Some(true)] {
        let mut connections: Vec<Connection> = Vec::new();
        if let Some(has_digests) = digests {
            let host = Identity { has_digests, ..Identity::add(cluster, &format!("digests-{has_digests}"))? };
            let id = host.export(cluster, "disk")?;
            let Controller { admin, io, id: controller } = Controller::active(address, &host)?;
            let others =
                (2..=CONNECTIONS).map(|queue| Ok(Queue::connect(address, &host, queue, controller)?.0));
            for mut queue in std::iter::once(Ok(io)).chain(others).collect::<Result<Vec<_>>>()? {
                connections.push(Box::new(move |writes, offset| {
                    Ok(if writes {
                        queue.write(id, offset, &[7; 4096])
                    } else {
                        queue.read(id, offset, 4096).map(drop)
                    }?)
                }));
            }
            admins.push(admin);
        } else {
            for _ in 0..CONNECTIONS {
                let mut client = cluster.connect(0, "disk")?;
                connections.push(Box::new(move |writes, offset| {
                    Ok(if writes {
                        client.write(offset, &[7; 4096])
                    } else {
                        client.read(offset, &mut [0; 4096])
                    }?)
                }));
            }
        }
        clients.push(connections);
    }
    let measured = in_turns(5, &[0, 1, 2], |client: &usize| {
        let mut cost = |writes, count: usize| cpu_us(cluster, &mut clients[*client][..count], writes);
        Ok([
            cost(false, 1)?,
            cost(false, CONNECTIONS.into())?,
            cost(true, 1)?,
            cost(true, CONNECTIONS.into())?,
        ])
    })?;
    Figure::print(["NBD", "NVMe", "NVMe with digests"], &measured);
    Ok(())
}

fn cpu_us(cluster: &Cluster, connections: &mut [Connection], writes: bool) -> Result<f64> {
    cluster.wait_destaged()?;
    let (before, end) = (cluster.usage()?.cpu, Instant::now() + RUNTIME);
    let work = |(connection, seed): (&mut Connection, u64)| {
        let (mut random, mut count) = (Random::new(seed), 0);
        while Instant::now() < end {
            connection(writes, random.within(0..BYTES / 4096) * 4096)?;
            count += 1;
        }
        Ok(count)
    };
    let count = std::thread::scope(|scope| {
        let threads =
            Vec::from_iter(connections.iter_mut().zip(1..).map(|one| scope.spawn(move || work(one))));
        threads.into_iter().map(|thread| thread.join().expect("a client has panicked")).sum::<Result<u32>>()
    })?;
    Ok((cluster.usage()?.cpu - before).as_secs_f64() * 1e6 / f64::from(count))
}
