//! The soak of two sites: one seed of `load::swarm` after the other, each on new sites.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use xsan_tests::load::swarm::{self, Tally};

const ACTIONS: usize = 60;

pub fn soak(duration: Duration, first: u64) -> Result<()> {
    let (began, mut tally, mut failed) = (Instant::now(), Tally::new(), Vec::new());
    for seed in (first..).take_while(|_| began.elapsed() < duration) {
        let result = swarm::run(seed, ACTIONS, &mut tally).inspect_err(|_| failed.push(seed));
        let text = result.map_or_else(
            |error| format!("{error:#}"),
            |()| format!("seed {seed}: all copies have the right bytes"),
        );
        println!("{:6.0} s  {text}", began.elapsed().as_secs_f64());
    }
    println!("\n{:20} {:>6} {:>8}", "ACTION", "DONE", "NOT DONE");
    tally.iter().for_each(|(action, [done, refused])| println!("{action:20} {done:6} {refused:8}"));
    ensure!(failed.is_empty(), "seeds {failed:?}; repeat one with tools/soak --sites --seed SEED");
    Ok(())
}
