//! Runs some seeds of both simulators, and proves that they find each injected bug. `tools/sim` runs more.

use std::collections::BTreeSet;

use xsan_objects_sim::Subject;

const SUBJECTS: [Subject; 2] = [Subject::Objects, Subject::Files];
const SEEDS: u64 = 60;
/// Each event and each bug must occur within this many seeds. Any change of the service shifts the runs.
const SEEDS_MAX: u64 = 300;

#[test]
fn the_first_seeds_pass_and_meet_every_kind_of_event() {
    for subject in SUBJECTS {
        let mut met = BTreeSet::new();
        for seed in 1..=SEEDS_MAX {
            met.extend(
                subject.run(seed, None, false).unwrap_or_else(|violation| panic!("{violation}")).into_keys(),
            );
            if seed >= SEEDS && met.len() == subject.events().len() {
                break;
            }
        }
        assert_eq!(met, subject.events().iter().copied().collect());
    }
}

#[test]
fn a_seed_always_gives_the_same_run() {
    for subject in SUBJECTS {
        let counts = |seed| subject.run(seed, None, false).unwrap();
        assert_eq!(counts(7), counts(7));
        assert_ne!(counts(7), counts(8));
    }
}

#[test]
fn each_injected_bug_is_found() {
    for subject in SUBJECTS {
        for mutation in subject.mutations() {
            let found = (1..=SEEDS_MAX).find(|seed| subject.run(*seed, Some(mutation), false).is_err());
            let seed = found.unwrap_or_else(|| panic!("no seed finds {mutation:?}"));
            subject.run(seed, None, false).unwrap_or_else(|violation| panic!("{violation}"));
        }
    }
}
