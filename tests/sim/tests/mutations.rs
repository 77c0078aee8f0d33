//! Checks that the simulator still detects injected bugs, with some bugs that need few seeds.
//!
//! `tools/sim --mutations` runs all known bugs.

use std::collections::BTreeSet;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::mutation::Mutation;
use xsan_sim::{Plan, hunt, run};

/// Seeds that are tried if the known one misses its bug. A rare bug may need a longer search.
const SEEDS_MAX: usize = 300;

/// The known seeds hold for this feature level. The next one adds a record to journals, which shifts every later event.
fn plan(seed: u64) -> Plan {
    Plan { level: FeatureLevel::WHOLE_COPIES, ..Plan::of(seed) }
}

/// Tries the seed `known` first, which saves minutes. If a change makes it miss a bug, enter the printed one.
fn assert_found(mutations: &[Mutation], known: u64) {
    let find = |mutation: &Mutation| {
        Mutation::inject(Some(*mutation));
        // The families of seeds begin at whole millions.
        let first = (known - known % 1_000_000).max(1);
        let others = (first..).filter(|seed| hunt::suits(*mutation, &plan(*seed))).take(SEEDS_MAX);
        let found = [known].into_iter().chain(others).find(|seed| run(&plan(*seed)).is_err());
        Mutation::inject(None);
        println!("{mutation:?}: found by seed {found:?}");
        found.unwrap_or_else(|| panic!("{SEEDS_MAX} seeds did not find {mutation:?}"))
    };
    for seed in mutations.iter().map(find).collect::<BTreeSet<u64>>() {
        let clean = run(&plan(seed)).map(drop);
        assert!(clean.is_ok(), "seed {seed} also fails without a bug: {clean:?}");
    }
}

#[test]
fn finds_bugs_in_writes_reads_and_flushes() {
    assert_found(&[Mutation::AckedByFastest, Mutation::UnackedRead, Mutation::PartialWriteUnlocked], 1);
    assert_found(&[Mutation::FlushAnsweredAtOnce, Mutation::ClaimUnnoticed], 4);
    assert_found(&[Mutation::FuaForgotten, Mutation::FlushOfPrimaryOnly], 4);
    assert_found(&[Mutation::FlushCoversLaterWrites, Mutation::FlushServesLateComers], 7);
    assert_found(&[Mutation::EarlierWritersUnnoticed], 63);
    assert_found(&[Mutation::DirtyForgotten], 3411);
    assert_found(&[Mutation::StableByPrimaryOnly], 3224);
    assert_found(&[Mutation::PreviousVersionIgnored], 6);
}

#[test]
fn finds_bugs_in_failovers_and_resyncs() {
    assert_found(&[Mutation::SettledAtOnce], 2);
    assert_found(&[Mutation::KeptWithoutBound], 18);
    assert_found(&[Mutation::OldEpochFollowed], 36);
    assert_found(&[Mutation::PushUnlocked], 54);
}

#[test]
fn finds_damage_that_stays_in_a_journal() {
    assert_found(&[Mutation::DamageLeft], 41);
}

#[test]
fn finds_bugs_in_snapshots_and_layers() {
    assert_found(&[Mutation::SharedUnitWritten, Mutation::ParentRevealed], 18);
    assert_found(&[Mutation::LayerDroppedEarly], 19);
    assert_found(&[Mutation::NeededUnitFreed], 62);
    assert_found(&[Mutation::FreezeUnconfirmed], 64);
    assert_found(&[Mutation::WhiteoutDropped], 74);
    assert_found(&[Mutation::FrozenWritten], 1220);
}

#[test]
fn finds_bugs_in_partial_units() {
    assert_found(&[Mutation::PartialMovedAlone], 33);
    assert_found(&[Mutation::PartialMergedWhole, Mutation::PartialUnitHides], 45);
    assert_found(&[Mutation::PartialMergedComplete], 184);
}

#[test]
fn finds_bugs_in_local_reads() {
    assert_found(&[Mutation::LocalReadUnapplied], 1);
    assert_found(&[Mutation::LocalReadInMove], 26);
    assert_found(&[Mutation::RemovedMemberServes], 2);
    assert_found(&[Mutation::LocalReadOtherMap], 774);
}

#[test]
fn finds_a_fenced_writer() {
    assert_found(&[Mutation::FencedWriterKept], 214);
}

#[test]
fn finds_a_late_write_of_an_earlier_path() {
    assert_found(&[Mutation::PathUnconfirmed], 6_000_045);
    assert_found(&[Mutation::FencedWriterKept], 6_000_019);
}

#[test]
fn finds_a_disk_that_returns_to_its_old_members() {
    assert_found(&[Mutation::StoreReturnsUnnoticed], 7_000_119);
}

#[test]
fn finds_bugs_in_cold_data() {
    assert_found(&[Mutation::StubUnanswered, Mutation::StubAfterWrite], 3_000_000);
    assert_found(&[Mutation::CooledUnstable, Mutation::DroppedUnstable], 3_000_001);
    assert_found(&[Mutation::OlderFragmentTaken], 3_000_008);
    assert_found(&[Mutation::StubAcrossKeepers], 3_000_095);
}

#[test]
fn finds_bugs_in_moves() {
    assert_found(&[Mutation::MoveFillIgnored], 77);
    assert_found(&[Mutation::MoveTurnedUncleared], 997);
    assert_found(&[Mutation::MoveUnconfirmed], 15);
}

#[test]
fn finds_bugs_in_the_decisions_about_links() {
    assert_found(&[Mutation::GatewaysIgnored, Mutation::PrimariesStay], 4_000_000);
    assert_found(&[Mutation::IsolatedStays], 4_000_003);
    assert_found(&[Mutation::LeaseWithoutMaps], 4_000_006);
    assert_found(&[Mutation::DemotedWithoutProbe], 4_000_011);
    assert_found(&[Mutation::LeaderStays], 4_000_015);
}

#[test]
fn finds_bugs_in_the_copy_of_a_clone() {
    assert_found(&[Mutation::SharedLayersLeft, Mutation::FamilyFollowsMarks], 8_000_001);
}

#[test]
fn finds_bugs_in_merges_of_runs_and_in_interleaved_units() {
    assert_found(&[Mutation::InterleavedUnrotated], 9_000_000);
    assert_found(&[Mutation::RunMergedUnordered], 9_000_006);
}
