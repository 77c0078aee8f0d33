//! Mirrors: how well a first copy fills a long link, and what a mirror costs the clients of its primary.

use std::time::{Duration, Instant};

use anyhow::Result;
use xsan_tests::cluster::sites::Sites;
use xsan_tests::load::fio::Job;

use crate::shared::nodes::{self, fio_report};
use crate::shared::rounds::{Figure, in_turns};

const ROUND_TRIP: Duration = Duration::from_millis(50);
/// 100 Mbit/s. The switch of the tests carries each packet in user space, and could not fill a much faster link.
const RATE: u64 = 12_500_000;
const COPIED_BYTES: u64 = 768 << 20;
const WRITTEN_BYTES: u64 = 64 << 20;
/// Each measurement has the time of one point.
const RUNTIME: Duration = Duration::from_secs(60);
const ROUNDS: u8 = 3;

pub fn run() -> Result<()> {
    let sites = Sites::start([3, 1], nodes::options("2GiB"), ROUND_TRIP, RATE)?;
    first_copy(&sites)?;
    writes(&sites)
}

fn first_copy(sites: &Sites) -> Result<()> {
    let source = &sites.clusters[0];
    source.create_volume("large", "1TiB", 3)?;
    source.fill(0, "large", COPIED_BYTES as usize, 1)?;
    source.wait_destaged()?;
    let (before, started) = (sites.cable_bytes(), Instant::now());
    source.run("mirror create large large --to site-b --every 1d")?;
    sites.wait_mirror(1, "large", |status| !status["newest"].is_null())?;
    let (seconds, sent) = (started.elapsed().as_secs_f64(), sites.cable_bytes() - before);
    let share = |bytes: u64| bytes as f64 / seconds / RATE as f64;
    println!(
        "\nA first copy of {} MiB, at {ROUND_TRIP:?} of round trip and {RATE} bytes a second",
        COPIED_BYTES >> 20
    );
    println!(
        "{seconds:.1} s from the command to the point; data {:.3} of the link, packets {:.3}",
        share(COPIED_BYTES),
        share(sent)
    );
    Ok(())
}

fn writes(sites: &Sites) -> Result<()> {
    let [source, target] = &sites.clusters;
    for name in ["plain", "mirrored"] {
        source.create_volume(name, "1GiB", 3)?;
        source.fill(0, name, WRITTEN_BYTES as usize, 2)?;
    }
    source.run("mirror create vm mirrored --to site-b --every 1min")?;
    sites.sync(0, "vm")?;
    let subjects = [
        ("no mirror", "plain", "pause"),
        ("the standby is paused", "mirrored", "pause"),
        ("a point each minute", "mirrored", "resume"),
    ];
    let figures = in_turns(ROUNDS, &subjects, |(_, volume, command)| {
        target.run("mirror resume vm")?;
        sites.wait_mirror(0, "vm", |status| status["state"] == "ok")?;
        sites.sync(0, "vm")?;
        target.run(&format!("mirror {command} vm"))?;
        source.wait_destaged()?;
        let uri = source.uri(0, volume);
        let job = Job { runtime: Some(RUNTIME), ..Job::plain(&uri, WRITTEN_BYTES, 1) };
        Ok([job.run(&fio_report(source))?.write.operations_per_second])
    })?;
    println!("\n4 KiB random writes a second at depth 32; both sites and the link share this host");
    Figure::print(subjects.map(|(name, ..)| name), &figures);
    Ok(())
}
