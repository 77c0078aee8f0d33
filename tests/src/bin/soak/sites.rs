//! The soak of two sites: one seed of `load::swarm` after the other, each on new sites.

use std::time::{Duration, Instant};

use anyhow::Result;
use xsan_tests::load::swarm::{self, Tally};

const ACTIONS: usize = 60;

pub fn soak(duration: Duration, first: u64) -> Result<()> {
    let (began, mut tally) = (Instant::now(), Tally::new());
    for seed in (first..).take_while(|_| began.elapsed() < duration) {
        swarm::run(seed, ACTIONS, &mut tally)?;
        println!("{:6.0} s  seed {seed}: all copies have the right bytes", began.elapsed().as_secs_f64());
    }
    println!("\n{:20} {:>6} {:>8}", "ACTION", "DONE", "NOT DONE");
    tally.iter().for_each(|(action, [done, refused])| println!("{action:20} {done:6} {refused:8}"));
    Ok(())
}
