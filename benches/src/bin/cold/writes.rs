//! Writes to hot data, with and without a code. Both clusters work at the same time, so the host disturbs them alike.

use std::thread;

use anyhow::{Result, ensure};
use xsan_benches::rounds::Figure;
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::control::Control;
use xsan_tests::cluster::node::NodeOptions;

use crate::MIB;
use crate::disk::{Disk, Load};

const SIZE: u64 = 256 * MIB;
const COUNTERS: [&str; 3] = ["cpu_us", "frames_sent", "written_bytes"];

pub fn measure(rounds: u8) -> Result<()> {
    let plain = Cluster::start_with(3, NodeOptions::one_shard())?;
    let coded = plain.start_beside(3, NodeOptions::one_shard())?;
    let subjects = [
        (&plain, Disk::create(&plain, "plain", SIZE, "")?),
        (&coded, Disk::create(&coded, "coded", SIZE, "--erasure 2+1")?),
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
            "\nhot writes of {size} at depth {depth}: writes/s; for each, µs of CPU, frames, and bytes to devices"
        );
        Figure::print(["without a code", "with 2+1"], &figures);
    }
    ensure!(coded.control().counter("cooled_units")? == 0, "the data did not stay hot");
    Ok(())
}

fn round(control: &Control, disk: &Disk, load: Load) -> Result<[f64; 4]> {
    let counters = || COUNTERS.iter().map(|name| control.counter(name)).collect::<Result<Vec<_>>>();
    let (before, writes, after) = (counters()?, disk.run(load, Some(2), &[])?.write, counters()?);
    let each = |index: usize| (after[index] - before[index]) as f64 / writes.operations as f64;
    Ok([writes.operations_per_second, each(0), each(1), each(2)])
}
