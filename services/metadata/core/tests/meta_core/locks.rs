//! Object lock, with clocks that the test sets.

use xsan_formats::error::Code;
use xsan_meta_core::proto::amend::Change;
use xsan_meta_core::proto::{
    Amend, BucketLock, CloseBucket, Configure, Delete, Deletion, ExpiryRule, ExpiryRules, Retention, Rule,
    Value, Versioning,
};

use crate::harness::{DAY_MS, Harness};

/// A bucket whose values are kept for ten days, with one value. The null version `old` is older than the lock.
fn locked(is_compliance: bool) -> (Harness, Value) {
    let mut harness = Harness::new();
    harness.put("a", "old");
    let (versioning, lock) = (Some(Versioning::Enabled.into()), Some(BucketLock { days: 10, is_compliance }));
    harness.call(Configure { versioning, lock, ..Configure::default() }).unwrap();
    harness.set_clocks(harness.now.unix_ms);
    let value = harness.put("a", "kept");
    (harness, value)
}

fn delete(harness: &mut Harness, version: u64, bypasses_governance: bool) -> Option<Code> {
    let rule = Some(Rule { bypasses_governance, ..Rule::default() });
    let deleted =
        harness.call(Delete { deletions: vec![Deletion { key: "a".into(), version: Some(version), rule }] });
    deleted.unwrap().outcomes.remove(0).refusal.map(|refusal| refusal.reason())
}

fn amend(harness: &mut Harness, version: u64, change: Change, bypasses_governance: bool) -> Option<Code> {
    harness
        .call(Amend { key: "a".into(), version: Some(version), change: Some(change), bypasses_governance })
        .err()
}

#[test]
fn no_call_removes_or_shortens_a_retention_of_compliance() {
    let (mut harness, value) = locked(true);
    let retention = value.attributes.unwrap().retention.unwrap();
    assert_eq!(retention.until_unix_ms, harness.now.unix_ms + 10 * DAY_MS);
    assert_eq!(delete(&mut harness, value.id, true), Some(Code::ObjectLocked));
    let shorter = Retention { until_unix_ms: retention.until_unix_ms - 1, ..retention };
    for weaker in [Retention::default(), shorter, Retention { is_compliance: false, ..retention }] {
        assert_eq!(amend(&mut harness, value.id, Change::Retention(weaker), true), Some(Code::ObjectLocked));
    }
    let suspend = Configure { versioning: Some(Versioning::Suspended.into()), ..Configure::default() };
    assert_eq!(harness.call(suspend).err(), Some(Code::InvalidArgument));
    harness.put("a", "newer");
    harness.delete("a", None);
    assert_eq!(harness.call(CloseBucket {}).err(), Some(Code::BucketNotEmpty));
    assert_eq!(harness.get("a", Some(value.id)).unwrap(), "kept");
}

#[test]
fn governance_can_be_bypassed_but_no_legal_hold() {
    let (mut harness, value) = locked(false);
    assert_eq!(delete(&mut harness, value.id, false), Some(Code::ObjectLocked));
    assert_eq!(amend(&mut harness, value.id, Change::HasLegalHold(true), false), None);
    assert_eq!(delete(&mut harness, value.id, true), Some(Code::ObjectLocked));
    assert_eq!(amend(&mut harness, value.id, Change::HasLegalHold(false), false), None);
    assert_eq!(delete(&mut harness, value.id, true), None);
    assert_eq!(harness.versions(), ["a=old"]);
}

#[test]
fn only_the_clocks_of_the_voters_end_a_retention_also_for_expiry() {
    let (mut harness, value) = locked(true);
    let (start, rule) =
        (harness.now.unix_ms, ExpiryRule { days: Some(1), earlier_days: Some(1), ..ExpiryRule::default() });
    harness
        .call(Configure { rules: Some(ExpiryRules { rules: vec![rule] }), ..Configure::default() })
        .unwrap();
    harness.set_clocks(start + 2 * DAY_MS);
    for years in 1..3 {
        harness.sweep_at(start + years * 365 * DAY_MS);
        assert_eq!(delete(&mut harness, value.id, false), Some(Code::ObjectLocked));
        // A new service has not heard from the voters.
        harness.take_over();
    }
    assert_eq!(harness.versions(), ["a=marker", "a=kept"]);
    harness.set_clocks(start + 10 * DAY_MS);
    harness.sweep_at(start + 1000 * DAY_MS);
    assert_eq!(harness.versions(), [""; 0]);
}
