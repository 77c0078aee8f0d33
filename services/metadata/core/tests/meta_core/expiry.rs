//! Rules of expiry, with a wall clock that the test sets. Each object store begins at noon of day 0.

use xsan_formats::error::Code;
use xsan_meta_core::expires_unix_ms;
use xsan_meta_core::proto::{Configure, ExpiryRule, ExpiryRules, LookUp, SetTags, Tag, Versioning};

use crate::harness::{DAY_MS, Harness, MIDNIGHT_UNIX_MS};

/// The midnight at which a day begins.
const fn day(number: u64) -> u64 {
    MIDNIGHT_UNIX_MS + number * DAY_MS
}

fn set_rules(harness: &mut Harness, rules: &[ExpiryRule]) {
    let rules = Some(ExpiryRules { rules: rules.to_vec() });
    harness.call(Configure { rules, ..Configure::default() }).unwrap();
}

#[test]
fn an_age_ends_at_the_next_midnight() {
    let mut harness = Harness::new();
    harness.put("logs/a", "1");
    harness.put("log", "2");
    set_rules(&mut harness, &[ExpiryRule { prefix: "logs/".into(), days: Some(2), ..ExpiryRule::default() }]);
    let found = harness.call(LookUp { key: "logs/a".into(), ..LookUp::default() }).unwrap();
    assert_eq!(expires_unix_ms(&found.rules[0], &found.value.unwrap()), Some(day(3)));
    harness.sweep_at(day(3) - 1);
    assert_eq!(harness.versions(), ["log=2", "logs/a=1"]);
    harness.sweep_at(day(3));
    assert_eq!((harness.versions(), harness.counts()), (vec!["log=2".to_owned()], (1, 1, 0)));
}

#[test]
fn a_rule_selects_by_tags_and_size() {
    let mut harness = Harness::new();
    let tag = |key: &str| Tag { key: key.to_owned(), value: "x".to_owned() };
    for (key, text, tags) in [("a", "12", "pq"), ("b", "123", "pqr"), ("c", "1234", "pq"), ("d", "123", "p")]
    {
        harness.put(key, text);
        let tags = tags.chars().map(|key| tag(&key.to_string())).collect();
        harness.call(SetTags { key: key.to_owned(), version: None, tags }).unwrap();
    }
    let (tags, larger_than, smaller_than) = (vec![tag("q"), tag("p")], Some(2), Some(4));
    set_rules(
        &mut harness,
        &[ExpiryRule { tags, larger_than, smaller_than, at_unix_ms: Some(day(0)), ..Default::default() }],
    );
    harness.rest();
    assert_eq!(harness.versions(), ["a=12", "c=1234", "d=123"], "a new rule acts at once");
}

#[test]
fn an_earlier_version_ages_from_its_replacement() {
    let mut harness = Harness::new();
    harness.set_versioning(Versioning::Enabled);
    set_rules(&mut harness, &[ExpiryRule { earlier_days: Some(1), ..ExpiryRule::default() }]);
    harness.put("a", "1");
    harness.sweep_at(day(10) + 1);
    harness.put("a", "2");
    harness.sweep_at(day(11) + 1);
    harness.put("a", "3");
    harness.sweep_at(day(12) - 1);
    assert_eq!(harness.versions(), ["a=3", "a=2", "a=1"]);
    harness.sweep_at(day(12));
    assert_eq!(harness.versions(), ["a=3", "a=2"]);
    harness.sweep_at(day(100));
    assert_eq!(harness.versions(), ["a=3"]);
}

#[test]
fn the_newest_earlier_versions_stay() {
    let mut harness = Harness::new();
    harness.set_versioning(Versioning::Enabled);
    (1..=250).for_each(|number| drop(harness.put("a", &number.to_string())));
    set_rules(
        &mut harness,
        &[ExpiryRule { earlier_days: Some(1), earlier_kept: 2, ..ExpiryRule::default() }],
    );
    harness.sweep_at(day(5));
    assert_eq!(harness.versions(), ["a=250", "a=249", "a=248"]);
}

#[test]
fn an_expired_version_gets_a_marker_which_goes_last() {
    let mut harness = Harness::new();
    harness.set_versioning(Versioning::Enabled);
    harness.put("a", "1");
    set_rules(&mut harness, &[ExpiryRule { days: Some(1), ..ExpiryRule::default() }]);
    for number in [2, 10] {
        harness.sweep_at(day(number));
        assert_eq!(harness.versions(), ["a=marker", "a=1"]);
    }
    set_rules(
        &mut harness,
        &[ExpiryRule { earlier_days: Some(20), removes_lone_markers: true, ..Default::default() }],
    );
    harness.sweep_at(day(22) - 1);
    assert_eq!(harness.versions(), ["a=marker", "a=1"]);
    (22..24).for_each(|number| harness.sweep_at(day(number)));
    assert_eq!((harness.versions(), harness.counts()), (Vec::new(), (0, 0, 0)));
}

#[test]
fn old_uploads_are_aborted() {
    let mut harness = Harness::new();
    set_rules(
        &mut harness,
        &[ExpiryRule { prefix: "a".into(), upload_days: Some(1), ..ExpiryRule::default() }],
    );
    let [old, other] = ["a", "b"].map(|key| harness.begin(key));
    harness.put_part("a", old, 1, 1 << 20).unwrap();
    harness.sweep_at(day(2) - 1);
    let new = harness.begin("a");
    assert_eq!(harness.counts().2, 3);
    harness.sweep_at(day(2));
    assert_eq!(harness.put_part("a", old, 2, 1), Err(Code::UploadNotFound));
    assert_eq!((harness.put_part("a", new, 1, 1), harness.put_part("b", other, 1, 1)), (Ok(()), Ok(())));
    assert_eq!(harness.take_dirty(), 1 << 20);
}

#[test]
fn a_sweep_of_many_steps_visits_each_bucket_with_its_own_rules() {
    let mut harness = Harness::new();
    for (id, days) in [(1, 1), (2, 9), (3, 1)] {
        harness.bucket.id = id;
        (0..170).for_each(|number| drop(harness.put(&number.to_string(), "x")));
        set_rules(&mut harness, &[ExpiryRule { days: Some(days), ..ExpiryRule::default() }]);
    }
    harness.sweep_at(day(5));
    let left = [1, 2, 3].map(|id| {
        harness.bucket.id = id;
        harness.counts().0
    });
    assert_eq!(left, [0, 170, 0]);
}
