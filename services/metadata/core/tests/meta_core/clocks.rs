//! Expiry and retention on a node whose clock is wrong.
//!
//! With the clock of the service's node 40 days ahead, a rule of 30 days deleted an object that was seconds old.

use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::proto::Clocks;
use xsan_meta_core::proto::{BucketLock, Configure, ExpiryRule, ExpiryRules, Versioning};

use crate::harness::{DAY_MS, Harness, MIDNIGHT_UNIX_MS};

const NOON: u64 = MIDNIGHT_UNIX_MS + DAY_MS / 2;
const AHEAD: u64 = NOON + 40 * DAY_MS;
const BEHIND: u64 = NOON - 40 * DAY_MS;
const ALL: [&str; 2] = ["a=2", "a=1"];

/// A bucket with versions and rules of 30 days. Its new service has this clock, and has not heard from the voters.
fn ruled(own_unix_ms: u64) -> Harness {
    let mut harness = Harness::at_level(8 << 20, FeatureLevel::SAFE_DEFAULTS);
    harness.set_versioning(Versioning::Enabled);
    let days = Some(30);
    let rules = vec![ExpiryRule { days, earlier_days: days, upload_days: days, ..ExpiryRule::default() }];
    harness.call(Configure { rules: Some(ExpiryRules { rules }), ..Configure::default() }).unwrap();
    (harness.has_same_clocks, harness.now.unix_ms) = (false, own_unix_ms);
    harness.take_over();
    harness
}

/// Makes a current value, an earlier version and an upload. Returns the time of the first.
fn fill(harness: &mut Harness) -> u64 {
    harness.begin("b");
    harness.put("a", "1");
    harness.put("a", "2").modified_unix_ms
}

fn sweep(harness: &mut Harness, agreed_unix_ms: u64) {
    harness.set_clocks(agreed_unix_ms);
    harness.sweep_at(harness.now.unix_ms);
}

fn assert_kept_for_30_days(harness: &mut Harness) {
    for days in [0, 30] {
        sweep(harness, NOON + days * DAY_MS);
        assert_eq!((harness.versions(), harness.counts().2), (ALL.map(String::from).to_vec(), 1), "{days}");
    }
    sweep(harness, NOON + 31 * DAY_MS);
    assert_eq!((harness.versions(), harness.counts().2), (vec!["a=marker".into(), "a=2".into()], 0));
}

#[test]
fn a_clock_that_jumps_ahead_deletes_nothing() {
    let mut harness = ruled(NOON);
    harness.set_clocks(NOON);
    fill(&mut harness);
    harness.sweep_at(AHEAD);
    harness.take_over();
    harness.sweep_at(AHEAD);
    assert_kept_for_30_days(&mut harness);
}

#[test]
fn a_writer_with_a_wrong_clock_takes_the_time_of_the_voters() {
    for own_unix_ms in [BEHIND, AHEAD] {
        let mut harness = ruled(own_unix_ms);
        harness.set_clocks(NOON);
        assert_eq!(fill(&mut harness), NOON);
        assert_kept_for_30_days(&mut harness);
        assert_eq!(harness.records(b't'), 0);
    }
}

#[test]
fn writes_before_the_first_answer_of_the_voters_age_from_it() {
    let mut harness = ruled(BEHIND);
    assert_eq!(fill(&mut harness), BEHIND);
    harness.now.unix_ms = NOON;
    harness.take_over();
    harness.set_clocks(NOON);
    harness.rest();
    assert_kept_for_30_days(&mut harness);
}

#[test]
fn such_writes_do_not_delay_the_expiry_of_others() {
    let mut harness = ruled(NOON);
    harness.set_clocks(NOON);
    harness.put("old", "1");
    harness.take_over();
    harness.put("new", "2");
    sweep(&mut harness, AHEAD);
    assert_eq!(harness.versions(), ["new=2", "old=marker", "old=1"]);
}

#[test]
fn a_default_retention_before_the_first_answer_begins_with_it() {
    let mut harness = ruled(BEHIND);
    let lock = Some(BucketLock { days: 10, is_compliance: true });
    harness.call(Configure { lock, ..Configure::default() }).unwrap();
    let version = Some(harness.put("a", "1").id);
    for (days, refusal) in [(0, Some(Code::ObjectLocked)), (9, Some(Code::ObjectLocked)), (11, None)] {
        harness.set_clocks(NOON + days * DAY_MS);
        assert_eq!(harness.delete("a", version).refusal.map(|one| one.reason()), refusal, "{days}");
        harness.rest();
    }
}

#[test]
fn a_wrong_voter_sets_no_time_while_another_is_down() {
    let mut harness = ruled(NOON);
    harness.set_clocks(NOON);
    harness.service.on_clocks(harness.now, Clocks { reached_unix_ms: NOON, unpassed_unix_ms: AHEAD });
    assert_eq!(fill(&mut harness), NOON);
}
