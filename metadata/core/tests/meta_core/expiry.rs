//! Rules of expiry, with a wall clock that the test sets. Each store begins at noon of day 0.

use xsan_meta_core::expires_unix_ms;
use xsan_meta_core::proto::{Configure, ExpiryRule, ExpiryRules, LookUp, SetTags, Tag, Versioning};
use xsan_protocol::error::Code;

use crate::harness::{DAY_MS, MIDNIGHT_UNIX_MS, Store};

/// The midnight at which a day begins.
const fn day(number: u64) -> u64 {
    MIDNIGHT_UNIX_MS + number * DAY_MS
}

fn set_rules(store: &mut Store, rules: &[ExpiryRule]) {
    let rules = Some(ExpiryRules { rules: rules.to_vec() });
    store.call(Configure { rules, ..Configure::default() }).unwrap();
}

#[test]
fn an_age_ends_at_the_next_midnight() {
    let mut store = Store::new();
    store.put("logs/a", "1");
    store.put("log", "2");
    set_rules(&mut store, &[ExpiryRule { prefix: "logs/".into(), days: Some(2), ..ExpiryRule::default() }]);
    let found = store.call(LookUp { key: "logs/a".into(), ..LookUp::default() }).unwrap();
    assert_eq!(expires_unix_ms(&found.rules[0], &found.value.unwrap()), Some(day(3)));
    store.sweep_at(day(3) - 1);
    assert_eq!(store.versions(), ["log=2", "logs/a=1"]);
    store.sweep_at(day(3));
    assert_eq!((store.versions(), store.counts()), (vec!["log=2".to_owned()], (1, 1, 0)));
}

#[test]
fn a_rule_selects_by_tags_and_size() {
    let mut store = Store::new();
    let tag = |key: &str| Tag { key: key.to_owned(), value: "x".to_owned() };
    for (key, text, tags) in [("a", "12", "pq"), ("b", "123", "pqr"), ("c", "1234", "pq"), ("d", "123", "p")]
    {
        store.put(key, text);
        let tags = tags.chars().map(|key| tag(&key.to_string())).collect();
        store.call(SetTags { key: key.to_owned(), version: None, tags }).unwrap();
    }
    let (tags, larger_than, smaller_than) = (vec![tag("q"), tag("p")], Some(2), Some(4));
    set_rules(
        &mut store,
        &[ExpiryRule { tags, larger_than, smaller_than, at_unix_ms: Some(day(0)), ..Default::default() }],
    );
    store.rest();
    assert_eq!(store.versions(), ["a=12", "c=1234", "d=123"], "a new rule acts at once");
}

#[test]
fn an_earlier_version_ages_from_its_replacement() {
    let mut store = Store::new();
    store.set_versioning(Versioning::Enabled);
    set_rules(&mut store, &[ExpiryRule { earlier_days: Some(1), ..ExpiryRule::default() }]);
    store.put("a", "1");
    store.sweep_at(day(10) + 1);
    store.put("a", "2");
    store.sweep_at(day(11) + 1);
    store.put("a", "3");
    store.sweep_at(day(12) - 1);
    assert_eq!(store.versions(), ["a=3", "a=2", "a=1"]);
    store.sweep_at(day(12));
    assert_eq!(store.versions(), ["a=3", "a=2"]);
    store.sweep_at(day(100));
    assert_eq!(store.versions(), ["a=3"]);
}

#[test]
fn the_newest_earlier_versions_stay() {
    let mut store = Store::new();
    store.set_versioning(Versioning::Enabled);
    (1..=250).for_each(|number| drop(store.put("a", &number.to_string())));
    set_rules(&mut store, &[ExpiryRule { earlier_days: Some(1), earlier_kept: 2, ..ExpiryRule::default() }]);
    store.sweep_at(day(5));
    assert_eq!(store.versions(), ["a=250", "a=249", "a=248"]);
}

#[test]
fn an_expired_version_gets_a_marker_which_goes_last() {
    let mut store = Store::new();
    store.set_versioning(Versioning::Enabled);
    store.put("a", "1");
    set_rules(&mut store, &[ExpiryRule { days: Some(1), ..ExpiryRule::default() }]);
    for number in [2, 10] {
        store.sweep_at(day(number));
        assert_eq!(store.versions(), ["a=marker", "a=1"]);
    }
    set_rules(
        &mut store,
        &[ExpiryRule { earlier_days: Some(20), removes_lone_markers: true, ..Default::default() }],
    );
    store.sweep_at(day(22) - 1);
    assert_eq!(store.versions(), ["a=marker", "a=1"]);
    (22..24).for_each(|number| store.sweep_at(day(number)));
    assert_eq!((store.versions(), store.counts()), (Vec::new(), (0, 0, 0)));
}

#[test]
fn old_uploads_are_aborted() {
    let mut store = Store::new();
    set_rules(
        &mut store,
        &[ExpiryRule { prefix: "a".into(), upload_days: Some(1), ..ExpiryRule::default() }],
    );
    let [old, other] = ["a", "b"].map(|key| store.begin(key));
    store.put_part("a", old, 1, 1 << 20).unwrap();
    store.sweep_at(day(2) - 1);
    let new = store.begin("a");
    assert_eq!(store.counts().2, 3);
    store.sweep_at(day(2));
    assert_eq!(store.put_part("a", old, 2, 1), Err(Code::UploadNotFound));
    assert_eq!((store.put_part("a", new, 1, 1), store.put_part("b", other, 1, 1)), (Ok(()), Ok(())));
    assert_eq!(store.take_dirty(), 1 << 20);
}

#[test]
fn a_sweep_of_many_steps_visits_each_bucket_with_its_own_rules() {
    let mut store = Store::new();
    for (id, days) in [(1, 1), (2, 9), (3, 1)] {
        store.bucket.id = id;
        (0..170).for_each(|number| drop(store.put(&number.to_string(), "x")));
        set_rules(&mut store, &[ExpiryRule { days: Some(days), ..ExpiryRule::default() }]);
    }
    store.sweep_at(day(5));
    let left = [1, 2, 3].map(|id| {
        store.bucket.id = id;
        store.counts().0
    });
    assert_eq!(left, [0, 170, 0]);
}
