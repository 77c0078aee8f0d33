//! Writes of random data, with and without some options of a policy.
//!
//! Both clusters work at the same time, so the host disturbs them alike.

use std::thread;

use anyhow::{Result, ensure};
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::control::Control;
use xsan_tests::cluster::node::NodeOptions;

use crate::disk::{Disk, Load};
use crate::rounds::Figure;

const SIZE: u64 = 256 << 20;
const COUNTERS: [&str; 3] = ["cpu_us", "frames_sent", "written_bytes"];

/// Prints the cost of `options` of `xsan-cli policy create`.
pub fn compare(options: &str, rounds: u8) -> Result<()> {
    let plain = Cluster::start_with(3, NodeOptions::one_shard())?;
    let other = plain.start_beside(3, NodeOptions::one_shard())?;
    let subjects = [
        (&plain, Disk::create(&plain, "plain", SIZE, "")?),
        (&other, Disk::create(&other, "other", SIZE, options)?),
    ];
    subjects.iter().try_for_each(|(_, disk)| disk.fill(0, SIZE))?;
    for load @ (_, size, depth) in [("randwrite", "4k", 1), ("randwrite", "4k", 32), ("write", "1m", 4)] {
        let mut all = [Vec::new(), Vec::new()];
        // The first round only fills the journals.
        for _ in 0..=rounds {
            let results = thread::scope(|scope| {
                let threads = subjects.each_ref().map(|(cluster, disk)| {
                    let control = cluster.control();
                    scope.spawn(move || round(&control, disk, load))
                });
                threads.map(|thread| thread.join().expect("a round does not panic"))
            });
            for (values, result) in all.iter_mut().zip(results) {
                values.push(result?);
            }
        }
        let figures: [[Figure; 4]; 2] = all.map(|values| {
            std::array::from_fn(|index| Figure::of(values[1..].iter().map(|round| round[index]).collect()))
        });
        println!(
            "\nwrites of {size} at depth {depth}: writes/s; for each, µs of CPU, frames, and bytes to devices"
        );
        Figure::print(["plain", options], &figures);
    }
    ensure!(other.control().counter("cooled_units")? == 0, "the data did not stay hot");
    Ok(())
}

fn round(control: &Control, disk: &Disk, load: Load) -> Result<[f64; 4]> {
    let counters = || COUNTERS.iter().map(|name| control.counter(name)).collect::<Result<Vec<_>>>();
    let (before, writes, after) =
        (counters()?, disk.run(load, Some(2), &["--refill_buffers"])?.write, counters()?);
    let each = |index: usize| (after[index] - before[index]) as f64 / writes.operations as f64;
    Ok([writes.operations_per_second, each(0), each(1), each(2)])
}
