//! Compatibility with earlier releases.
//!
//! Their encodings must still decode, and their commands must give the same states of the cluster.

use std::fs;
use std::path::{Path, PathBuf};

use xsan_fuzz::campaign::{self, Outcome};
use xsan_fuzz::target::Verdict;
use xsan_fuzz::{history, targets};

fn releases() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("released");
    let releases = fs::read_dir(directory).expect("releases are recorded");
    releases.map(|entry| entry.expect("the directory is readable").path()).collect()
}

/// Covers messages, records on disk and configuration files.
/// This release must accept and refuse the same inputs as the earlier release.
#[test]
fn encodings_of_earlier_releases_still_decode() {
    let mut findings = Vec::new();
    for release in releases() {
        let recorded = fs::read_to_string(release.join("messages")).expect("a release has messages");
        assert!(recorded.lines().count() > 100, "{} has too few messages", release.display());
        for (number, line) in (1..).zip(recorded.lines()) {
            let words: Vec<&str> = line.splitn(3, ' ').collect();
            let [name, verdict, hex] = words[..] else { panic!("line {number} does not have three words") };
            let target =
                targets::find(name).unwrap_or_else(|| panic!("target {name} does not exist any more"));
            let input = hex_simd::decode_to_vec(hex).expect("the input is in hexadecimal");
            match campaign::run_one(target, &input) {
                Outcome::Passed(Verdict::Accepted) if verdict == "accepted" => {}
                Outcome::Passed(Verdict::Refused) if verdict == "refused" => {}
                other => findings.push(format!(
                    "{}: line {number}, {name}, recorded as {verdict}: {other:?}",
                    release.display()
                )),
            }
        }
    }
    assert!(findings.is_empty(), "{}", findings.join("\n"));
}

/// The releases 0.2.0 and 0.3.0 record only the history of 0.1.0 again.
#[test]
fn commands_give_the_same_states_as_in_earlier_releases() {
    for release in releases().iter().filter(|path| !path.ends_with("7eeeb69") && !path.ends_with("4a20eb3")) {
        let recorded = fs::read_to_string(release.join("history")).expect("a release has a history");
        history::replay(&recorded).unwrap_or_else(|error| panic!("{}: {error:#}", release.display()));
    }
}

#[test]
fn random_histories_keep_the_invariants() {
    const COMMANDS: usize = 1500;
    for seed in 1..=12 {
        println!("seed {seed}");
        let recorded = history::record(seed, COMMANDS);
        let mut states = Vec::from_iter(recorded.lines().map(|line| line.rsplit(' ').next()));
        states.dedup();
        assert!(states.len() > COMMANDS / 5, "seed {seed} made only {} changes", states.len());
    }
}
