//! The null version, suspended versioning, tags, and the times of versions.

use xsan_formats::error::Code;
use xsan_meta_core::proto::{Configure, LookUp, SetTags, Tag, Versioning};

use crate::harness::Harness;

#[test]
fn a_value_from_before_the_versioning_is_the_null_version() {
    let mut harness = Harness::new();
    harness.put("a", "old");
    harness.set_versioning(Versioning::Enabled);
    let new = harness.put("a", "new");
    assert_eq!(harness.get("a", Some(0)).unwrap(), "old");
    harness.delete("a", Some(new.id));
    assert_eq!(harness.get("a", None).unwrap(), "old");
    assert_eq!(harness.get("a", Some(new.id)), Err(Code::VersionNotFound));
    harness.delete("a", Some(0));
    assert_eq!(harness.get("a", None), Err(Code::ObjectNotFound));
    harness.rest();
    assert_eq!(b"ovzc".map(|table| harness.records(table)), [0; 4]);
}

#[test]
fn suspended_versioning_replaces_only_the_null_version() {
    let mut harness = Harness::new();
    harness.put("a", "null-1");
    harness.set_versioning(Versioning::Enabled);
    harness.put("a", "kept");
    harness.set_versioning(Versioning::Suspended);
    harness.put("a", "null-2");
    assert_eq!(harness.versions(), ["a=null-2", "a=kept"]);
    harness.put("a", "null-3");
    assert_eq!(
        (harness.versions(), harness.counts()),
        (vec!["a=null-3".into(), "a=kept".into()], (2, 10, 0))
    );
    for _ in 0..2 {
        assert_eq!(harness.delete("a", None).marker.unwrap().version(), 0);
        assert_eq!(harness.versions(), ["a=marker", "a=kept"]);
    }
    harness.put("a", "null-4");
    harness.set_versioning(Versioning::Enabled);
    harness.put("a", "last");
    harness.take_over();
    assert_eq!(harness.versions(), ["a=last", "a=null-4", "a=kept"]);
    harness.delete("a", Some(0));
    assert_eq!((harness.versions(), harness.counts()), (vec!["a=last".into(), "a=kept".into()], (2, 8, 0)));
}

#[test]
fn deleting_a_null_marker_restores_the_version_below_it() {
    let mut harness = Harness::new();
    harness.set_versioning(Versioning::Enabled);
    harness.put("a", "kept");
    harness.set_versioning(Versioning::Suspended);
    harness.delete("a", None);
    assert_eq!(harness.get("a", None).unwrap(), "marker");
    assert!(harness.delete("a", Some(0)).removed.unwrap().is_delete_marker);
    assert_eq!(harness.get("a", None).unwrap(), "kept");
}

#[test]
fn versioning_is_never_turned_off_and_excludes_siblings() {
    let set =
        |versioning: Versioning| Configure { versioning: Some(versioning.into()), ..Configure::default() };
    assert_eq!(Harness::new().call(set(Versioning::Off)), Err(Code::InvalidArgument));
    assert_eq!(Harness::with_siblings().call(set(Versioning::Enabled)), Err(Code::Unsupported));
}

#[test]
fn tags_belong_to_one_version() {
    let mut harness = Harness::new();
    harness.set_versioning(Versioning::Enabled);
    let [old, new] = ["old", "new"].map(|text| harness.put("a", text).id);
    let tags = |value: &str| vec![Tag { key: "k".to_owned(), value: value.to_owned() }];
    harness.call(SetTags { key: "a".into(), version: Some(old), tags: tags("1") }).unwrap();
    harness.call(SetTags { key: "a".into(), version: None, tags: tags("2") }).unwrap();
    for (version, value) in [(old, "1"), (new, "2")] {
        let found =
            harness.call(LookUp { key: "a".into(), version: Some(version), ..LookUp::default() }).unwrap();
        assert_eq!(found.value.unwrap().attributes.unwrap().tags, tags(value));
    }
    assert_eq!(harness.versions(), ["a=new", "a=old"]);
}

/// A put compared its time with the current value only. After a delete marker it could be older than that marker.
#[test]
fn times_of_versions_never_go_back_with_the_clock() {
    let mut harness = Harness::new();
    harness.set_versioning(Versioning::Enabled);
    let first = harness.put("a", "1").modified_unix_ms;
    harness.now.unix_ms -= 5000;
    assert_eq!(harness.put("a", "2").modified_unix_ms, first);
    assert_eq!(harness.delete("a", None).marker.unwrap().modified_unix_ms, first);
    assert_eq!(harness.put("a", "3").modified_unix_ms, first);
}
