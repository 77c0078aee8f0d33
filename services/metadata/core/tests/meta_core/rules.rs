//! The features of level 6 beside object lock: quotas, shared contents, revisions of settings, and notifications.

use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_meta_core::proto::{
    AbortUpload, Configure, DropNotices, GetBucket, ListNotices, NoticeRule, NoticeRules, Put, Share, Value,
    Versioning,
};

use crate::harness::{Harness, put_of};

/// Whole units, because zeroing takes the free pages of a unit along.
const BYTES: u64 = 128 << 10;

fn set_quota(harness: &mut Harness, bytes: u64) {
    harness.call(Configure { quota_bytes: Some(bytes), ..Configure::default() }).unwrap();
}

fn put_large(harness: &mut Harness, key: &str) -> Result<Value, Code> {
    let content = Some(harness.part(1, BYTES));
    Ok(harness.call(Put { key: key.to_owned(), content, ..Put::default() })?.value.unwrap())
}

#[test]
fn a_quota_counts_values_versions_and_parts_and_never_blocks_a_way_down() {
    let mut harness = Harness::new();
    set_quota(&mut harness, BYTES + 3);
    let upload = harness.begin("b");
    harness.put_part("b", upload, 1, BYTES).unwrap();
    harness.put("a", "123");
    assert_eq!(harness.call(put_of("c", "1")).err(), Some(Code::BucketFull));
    assert_eq!(put_large(&mut harness, "c").err(), Some(Code::BucketFull));
    assert_eq!(harness.take_dirty(), BYTES, "a refused put frees its space");
    set_quota(&mut harness, 1);
    harness.put("a", "12");
    harness.call(AbortUpload { key: "b".into(), upload }).unwrap();
    set_quota(&mut harness, 3);
    harness.set_versioning(Versioning::Enabled);
    assert_eq!(harness.call(put_of("a", "12")).err(), Some(Code::BucketFull));
    harness.rest();
}

#[test]
fn versions_and_parts_of_an_older_release_are_counted_after_the_upgrade() {
    let mut harness = Harness::at_level(8 << 20, FeatureLevel::FIRST);
    harness.set_versioning(Versioning::Enabled);
    (0..100).for_each(|_| drop(harness.put("a", "12")));
    let upload = harness.begin("b");
    harness.put_part("b", upload, 1, BYTES).unwrap();
    let new_counts = |harness: &mut Harness| {
        harness.rest();
        let counts = harness.call(GetBucket {}).unwrap().counts.unwrap();
        (counts.earlier_values, counts.earlier_bytes, counts.upload_bytes)
    };
    assert_eq!(new_counts(&mut harness), (0, 0, 0));
    harness.level = FeatureLevel::BUCKET_RULES;
    harness.put("a", "1");
    assert_eq!(new_counts(&mut harness), (100, 200, BYTES));
}

#[test]
fn a_shared_content_is_freed_with_its_last_value() {
    let mut harness = Harness::new();
    let value = put_large(&mut harness, "a").unwrap();
    let share = |key: &str| Share { key: key.to_owned(), value: Some(value.clone()), rule: None };
    for key in ["a", "b", "c"] {
        harness.call(share(key)).unwrap();
    }
    assert_eq!(harness.counts(), (3, 3 * BYTES, 0));
    for (key, freed) in [("a", 0), ("c", 0), ("b", BYTES)] {
        harness.delete(key, None);
        if freed > 0 {
            assert_eq!(harness.call(share("d")).err(), Some(Code::VersionNotFound));
        }
        assert_eq!(harness.take_dirty(), freed, "{key}");
    }
    assert_eq!(harness.records(b'R'), 0);
}

#[test]
fn a_call_by_old_settings_is_refused_and_keeps_its_extents() {
    let mut harness = Harness::new();
    let put = Put { key: "a".into(), content: Some(harness.part(1, BYTES)), ..Put::default() };
    set_quota(&mut harness, BYTES);
    let revision = harness.call(GetBucket {}).unwrap().record.unwrap().revision;
    harness.bucket.revision = Some(revision - 1);
    assert_eq!(harness.call(put.clone()).err(), Some(Code::BucketChanged));
    harness.bucket.revision = Some(revision);
    harness.call(put).unwrap();
    assert_eq!(harness.take_dirty(), 0);
}

#[test]
fn notices_outlast_a_takeover_until_they_are_dropped() {
    let mut harness = Harness::new();
    let events = vec!["ObjectCreated:".into(), "ObjectRemoved:Delete".into()];
    let rule = NoticeRule { webhook: "hook".into(), events, suffix: ".jpg".into(), ..NoticeRule::default() };
    let notices = Some(NoticeRules { bucket: "photos".into(), rules: vec![rule] });
    harness.call(Configure { notices, ..Configure::default() }).unwrap();
    for key in ["a.jpg", "a.txt"] {
        harness.put(key, "1");
        harness.delete(key, None);
        harness.delete(key, None);
    }
    harness.take_over();
    let waiting = |harness: &mut Harness| {
        harness.call(ListNotices { webhook: "hook".into(), from: 0 }).unwrap().notices
    };
    let notices = waiting(&mut harness);
    let texts = Vec::from_iter(notices.iter().map(|notice| format!("{} {}", notice.event, notice.key)));
    assert_eq!(texts, ["ObjectCreated:Put a.jpg", "ObjectRemoved:Delete a.jpg"]);
    let drop_both = DropNotices { webhook: "hook".into(), below: notices[1].number + 1 };
    harness.call(drop_both.clone()).unwrap();
    harness.put("b.jpg", "1");
    harness.call(drop_both).unwrap();
    assert_eq!(waiting(&mut harness).len(), 1, "a late drop takes no new notice");
}
