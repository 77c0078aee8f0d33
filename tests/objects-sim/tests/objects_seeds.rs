//! Runs some seeds of the simulator, and proves that it finds each injected bug. `tools/sim objects` runs more.

use std::collections::BTreeSet;

use xsan_objects_sim::{Event, mutations, run};

const SEEDS: u64 = 60;
/// Each event and each bug must occur within this many seeds. Any change of the service shifts the runs.
const SEEDS_MAX: u64 = 300;

#[test]
fn the_first_seeds_pass_and_meet_every_kind_of_event() {
    let mut met = BTreeSet::new();
    for seed in 1..=SEEDS_MAX {
        met.extend(run(seed, None, false).unwrap_or_else(|violation| panic!("{violation}")).into_keys());
        if seed >= SEEDS && met.len() == Event::ALL.len() {
            break;
        }
    }
    assert_eq!(met, Event::ALL.into());
}

#[test]
fn a_seed_always_gives_the_same_run() {
    let counts = |seed| run(seed, None, false).unwrap();
    assert_eq!(counts(7), counts(7));
    assert_ne!(counts(7), counts(8));
}

#[test]
fn each_injected_bug_is_found() {
    for mutation in mutations() {
        let found = (1..=SEEDS_MAX).find(|seed| run(*seed, Some(mutation), false).is_err());
        let seed = found.unwrap_or_else(|| panic!("no seed finds {mutation:?}"));
        run(seed, None, false).unwrap_or_else(|violation| panic!("{violation}"));
    }
}
