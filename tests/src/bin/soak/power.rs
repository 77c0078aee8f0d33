//! The soak of real power failures: `--power`.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Result, ensure};
use xsan_tests::faults::power::rounds::{Failure, NODES, Rounds, ensure_kept};

/// Most failures hit all nodes at once.
const fn failure(round: usize) -> Failure {
    match round % 5 {
        1 => Failure::OneByOne,
        3 => Failure::One(round / 5 % NODES),
        4 => Failure::AfterPromise(round / 5),
        _ => Failure::AllAtOnce,
    }
}

pub fn soak(count: usize, ignores_flushes: bool, seed: u64) -> Result<()> {
    let (started, mut rounds) = (Instant::now(), Rounds::start(seed)?);
    if ignores_flushes {
        rounds.ignore_flushes();
    }
    let mut promised = BTreeMap::new();
    for round in 0..count {
        let (failure, forgotten) = (failure(round), rounds.power.forgotten_pages);
        let verdicts = rounds.run(failure)?;
        ensure_kept(&verdicts)?;
        for (name, verdict) in &verdicts {
            *promised.entry(*name).or_insert(0) += verdict.promised;
        }
        let what = match failure {
            Failure::AllAtOnce => "all nodes at once".to_owned(),
            Failure::OneByOne => "all nodes, one by one".to_owned(),
            Failure::AfterPromise(_) => "all nodes, with one client".to_owned(),
            Failure::One(node) => rounds.cluster.node(node).name.clone(),
        };
        println!(
            "{:6.1} s  {:3}: {what}; the disks forgot {} pages; healthy, and {} promises kept",
            started.elapsed().as_secs_f64(),
            round + 1,
            rounds.power.forgotten_pages - forgotten,
            verdicts.values().map(|verdict| verdict.promised).sum::<u64>()
        );
    }
    rounds.finish()?;
    ensure!(rounds.power.forgotten_pages > 0, "no disk has forgotten a write; run more failures");
    rounds.cluster.scrub_deeply().inspect_err(|_| rounds.cluster.keep_logs())?;
    let promised = Vec::from_iter(promised.iter().map(|(name, count)| format!("{name} {count}")));
    println!("{count} power failures broke no promise: {}", promised.join(", "));
    println!(
        "the disks forgot {} pages; at least {} units cooled, {} cold reads; a deep scrub found no difference",
        rounds.power.forgotten_pages, rounds.cooled_units, rounds.cold_reads
    );
    Ok(())
}
