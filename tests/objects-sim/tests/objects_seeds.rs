//! Runs some seeds of each simulator, and proves that they find each injected bug. `tools/sim` runs more.

use std::collections::BTreeSet;

use xsan_objects_sim::{Event, Subject};
use xsan_protocol::mutation::Mutation;

const SUBJECTS: [Subject; 3] = [Subject::Objects, Subject::Files, Subject::Mirrors];
const SEEDS: u64 = 60;
/// Each event and each bug must occur within this many seeds.
const SEEDS_MAX: u64 = 300;

/// For each injected bug, a seed that finds it. `tools/sim SUBJECT --mutations` prints them.
const KEPT_SEEDS: &[(Subject, Mutation, u64)] = &[
    (Subject::Objects, Mutation::AnsweredUnlogged, 1),
    (Subject::Objects, Mutation::ServiceLeaseIgnored, 6),
    (Subject::Objects, Mutation::PredecessorIgnored, 8),
    (Subject::Objects, Mutation::LastRecordUnstable, 2),
    (Subject::Objects, Mutation::EarlierLapReplayed, 2),
    (Subject::Objects, Mutation::LogFreedEarly, 2),
    (Subject::Objects, Mutation::RepetitionActsAgain, 1),
    (Subject::Objects, Mutation::SessionUnfenced, 16),
    (Subject::Objects, Mutation::ReadersIgnored, 1),
    (Subject::Objects, Mutation::DirtyExtentFreed, 1),
    (Subject::Files, Mutation::SessionUnfenced, 22),
    (Subject::Files, Mutation::DelegationIgnored, 1),
    (Subject::Files, Mutation::CutUnconfirmed, 4),
    (Subject::Files, Mutation::OpenFileRemoved, 1),
    (Subject::Files, Mutation::ReadUnchecked, 34),
    (Subject::Files, Mutation::ReopenUnconfirmed, 23),
    (Subject::Files, Mutation::TailUnzeroed, 1),
    (Subject::Files, Mutation::LockKeepsCache, 1),
    (Subject::Files, Mutation::NameLeaseIgnored, 3),
    (Subject::Files, Mutation::NameLeaseForgotten, 4),
    (Subject::Files, Mutation::RecalledAnswerKept, 6),
    (Subject::Mirrors, Mutation::BaseDropped, 1),
    (Subject::Mirrors, Mutation::PointHalfVisible, 1),
    (Subject::Mirrors, Mutation::PartialPromoted, 2),
    (Subject::Mirrors, Mutation::PromotedWithoutLast, 1),
    (Subject::Mirrors, Mutation::ResumedUnasked, 82),
];

#[test]
fn the_first_seeds_pass_and_meet_every_kind_of_event() {
    for subject in SUBJECTS {
        let mut missing: BTreeSet<Event> = subject.events().iter().copied().collect();
        for seed in 1..=SEEDS_MAX {
            let counts = subject.run(seed, None, false).unwrap_or_else(|violation| panic!("{violation}"));
            assert!(!counts.contains_key(&Event::Undecided), "seed {seed} leaves a key unchecked");
            missing.retain(|event| !counts.contains_key(event));
            if seed >= SEEDS && missing.is_empty() {
                break;
            }
        }
        assert!(missing.is_empty(), "no seed of {subject:?} meets {missing:?}");
    }
}

#[test]
fn a_seed_always_gives_the_same_run() {
    for subject in SUBJECTS {
        let counts = |seed| subject.run(seed, None, false).unwrap();
        let first = counts(7);
        assert_eq!(first, counts(7));
        assert_ne!(first, counts(8));
    }
}

/// Any change of the service or the gateway shifts the runs. So other seeds follow if the kept one misses its bug.
#[test]
fn each_injected_bug_is_found() {
    for subject in SUBJECTS {
        for mutation in subject.mutations() {
            let kept = KEPT_SEEDS.iter().find(|kept| (kept.0, kept.1) == (subject, mutation));
            let &(.., kept) = kept.unwrap_or_else(|| panic!("{mutation:?} has no kept seed for {subject:?}"));
            let mut seeds = [kept].into_iter().chain((1..=SEEDS_MAX).filter(|seed| *seed != kept));
            let found = seeds.find(|seed| subject.run(*seed, Some(mutation), false).is_err());
            let seed = found.unwrap_or_else(|| panic!("no seed of {subject:?} reaches {mutation:?}"));
            // The first seeds pass in a test of their own.
            if seed > SEEDS {
                subject.run(seed, None, false).unwrap_or_else(|violation| panic!("{violation}"));
            }
        }
    }
}
