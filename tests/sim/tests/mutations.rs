//! Checks that the simulator still detects injected bugs, with some bugs that need few seeds.
//!
//! `tools/sim --mutations` runs all known bugs.

use xsan_protocol::mutation::Mutation;
use xsan_sim::{Plan, run};

/// Seeds that must suffice to find each bug.
const SEEDS_MAX: u64 = 100;

/// Tries the seed `known` first, which saves minutes. If a change makes it miss the bug, enter the printed one.
fn assert_found(mutation: Mutation, known: u64) {
    Mutation::inject(Some(mutation));
    let found = [known].into_iter().chain(1..=SEEDS_MAX).find(|seed| run(&Plan::of(*seed)).is_err());
    Mutation::inject(None);
    println!("{mutation:?}: found by seed {found:?}");
    let seed = found.unwrap_or_else(|| panic!("{SEEDS_MAX} seeds did not find {mutation:?}"));
    let clean = run(&Plan::of(seed)).map(drop);
    assert!(clean.is_ok(), "seed {seed} also fails without {mutation:?}: {clean:?}");
}

#[test]
fn finds_bugs_in_writes_reads_and_flushes() {
    assert_found(Mutation::AckedByFastest, 1);
    assert_found(Mutation::UnackedRead, 1);
    assert_found(Mutation::PartialWriteUnlocked, 1);
    assert_found(Mutation::FlushAnsweredAtOnce, 3);
    assert_found(Mutation::PreviousVersionIgnored, 10);
}

#[test]
fn finds_bugs_in_snapshots() {
    assert_found(Mutation::FreezeUnconfirmed, 57);
    assert_found(Mutation::SharedUnitWritten, 11);
    assert_found(Mutation::ParentRevealed, 11);
    assert_found(Mutation::NeededUnitFreed, 57);
}

#[test]
fn finds_an_ignored_fua_flag() {
    assert_found(Mutation::FuaForgotten, 7);
}
