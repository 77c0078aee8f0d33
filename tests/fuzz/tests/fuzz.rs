//! Runs the corpus, and a short random run of every target.

use xsan_fuzz::campaign::{self, Outcome, Until};
use xsan_fuzz::target::Verdict;
use xsan_fuzz::{corpus, targets};

/// The seed is fixed, so that a failing test fails again.
const SEED: u64 = 2026;

/// Seeds that decoders refuse: target, number of such seeds, and reason. Decoders accept all other seeds.
const REFUSED_SEEDS: &[(&str, u32, &str)] = &[
    ("connection", 1, "a hello alone carries no frame"),
    ("heartbeat", 1, "the heartbeat is from another cluster"),
    ("nbd-option", 4, "export name, abort, list and structured replies have nothing to decode"),
    ("nbd-request", 1, "a disconnect does not access a volume"),
    ("pass", 1, "the claims are forged"),
    ("size", 1, "16384PiB are 2^64 bytes"),
    ("ticket", 1, "the claims are forged"),
];

#[test]
fn all_inputs_of_the_corpus_pass() {
    let mut findings = Vec::new();
    for target in targets::all() {
        for (path, input) in corpus::read(target.name).expect("the corpus is readable") {
            if let Outcome::Finding(message) = campaign::run_one(target, &input) {
                findings.push(format!("{}: {message}", path.display()));
            }
        }
    }
    assert!(findings.is_empty(), "{}", findings.join("\n"));
}

#[test]
fn every_directory_of_the_corpus_has_a_target() {
    let root = corpus::directory("");
    for entry in std::fs::read_dir(root).expect("the corpus exists") {
        let name = entry.expect("the corpus is readable").file_name();
        let name = name.to_string_lossy();
        assert!(targets::find(&name).is_some(), "corpus/{name} has no target");
    }
}

#[test]
fn short_run_of_every_target_finds_nothing() {
    let mut findings = Vec::new();
    for target in targets::all() {
        let summary = campaign::run(target, SEED, 0, Until::Inputs(target.test_inputs), |_, _| {});
        if let Some((number, _, message)) = summary.finding {
            findings.push(format!("tools/fuzz {} --seed {SEED} --at {number}: {message}", target.name));
        }
        // If a decoder refuses nearly all inputs, the run tests only its first check.
        assert!(
            summary.accepted > summary.inputs / 50,
            "{} accepts only {} of {} inputs",
            target.name,
            summary.accepted,
            summary.inputs
        );
    }
    assert!(findings.is_empty(), "{}", findings.join("\n"));
}

#[test]
fn seeds_are_accepted_and_inputs_are_repeatable() {
    for target in targets::all() {
        let seeds = (target.seeds)();
        assert_eq!(seeds, (target.seeds)(), "{} makes different seeds on each call", target.name);
        let mut refused = 0;
        for (index, seed) in seeds.iter().enumerate() {
            match campaign::run_one(target, seed) {
                Outcome::Passed(Verdict::Accepted) => {}
                Outcome::Passed(Verdict::Refused) => refused += 1,
                other => panic!("{}: seed {index}: {other:?}", target.name),
            }
        }
        let expected = REFUSED_SEEDS.iter().find(|(name, ..)| *name == target.name).map_or(0, |row| row.1);
        assert_eq!(refused, expected, "{} refuses {refused} of its {} seeds", target.name, seeds.len());
        for number in 0..50 {
            let input = || campaign::input(target, &seeds, 7, number);
            assert!(input() == input(), "{}: input {number} is not repeatable", target.name);
        }
    }
}
