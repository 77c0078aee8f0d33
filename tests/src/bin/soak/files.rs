//! The soak of a file system that two hosts share: the model of `load::sharing`, under kills and pauses.

use std::time::{Duration, Instant};

use anyhow::Result;
use xsan_tests::cluster::Cluster;
use xsan_tests::load::files::Mount;
use xsan_tests::load::sharing::Sharing;
use xsan_tests::support::random::Random;

const STEPS_BETWEEN_FAULTS: u64 = 1000;

pub fn soak(duration: Duration, seed: u64) -> Result<()> {
    let mut cluster = Cluster::start(3)?;
    cluster.run("fs create home")?;
    let mounts = [Mount::start(&cluster, 0, "home")?, Mount::start_apart(&cluster, 1, "home")?];
    let model = Sharing::start(&cluster, &mounts, seed)?;
    let (began, mut random, mut faults) = (Instant::now(), Random::new(seed), 0);
    while model.wait_steps(STEPS_BETWEEN_FAULTS)? && began.elapsed() < duration {
        model.inject(&mut cluster, random.index(Sharing::FAULTS))?;
        faults += 1;
    }
    let steps = model.finish().inspect_err(|_| cluster.keep_logs())?;
    println!("{steps} steps under {faults} faults, without a departure");
    cluster.debug(&["fs-check", "home"])?.succeeded()?;
    drop(mounts);
    cluster.stop()
}
