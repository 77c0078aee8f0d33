//! The null version, suspended versioning, tags, and the times of versions.

use xsan_meta_core::proto::{Configure, LookUp, SetTags, Tag, Versioning};
use xsan_protocol::error::Code;

use crate::harness::Store;

#[test]
fn a_value_from_before_the_versioning_is_the_null_version() {
    let mut store = Store::new();
    store.put("a", "old");
    store.set_versioning(Versioning::Enabled);
    let new = store.put("a", "new");
    assert_eq!(store.get("a", Some(0)).unwrap(), "old");
    store.delete("a", Some(new.id));
    assert_eq!(store.get("a", None).unwrap(), "old");
    assert_eq!(store.get("a", Some(new.id)), Err(Code::VersionNotFound));
    store.delete("a", Some(0));
    assert_eq!(store.get("a", None), Err(Code::ObjectNotFound));
    store.rest();
    assert_eq!(b"ovzc".map(|table| store.records(table)), [0; 4]);
}

#[test]
fn suspended_versioning_replaces_only_the_null_version() {
    let mut store = Store::new();
    store.put("a", "null-1");
    store.set_versioning(Versioning::Enabled);
    store.put("a", "kept");
    store.set_versioning(Versioning::Suspended);
    store.put("a", "null-2");
    assert_eq!(store.versions(), ["a=null-2", "a=kept"]);
    store.put("a", "null-3");
    assert_eq!((store.versions(), store.counts()), (vec!["a=null-3".into(), "a=kept".into()], (2, 10, 0)));
    for _ in 0..2 {
        assert_eq!(store.delete("a", None).marker.unwrap().version(), 0);
        assert_eq!(store.versions(), ["a=marker", "a=kept"]);
    }
    store.put("a", "null-4");
    store.set_versioning(Versioning::Enabled);
    store.put("a", "last");
    store.take_over();
    assert_eq!(store.versions(), ["a=last", "a=null-4", "a=kept"]);
    store.delete("a", Some(0));
    assert_eq!((store.versions(), store.counts()), (vec!["a=last".into(), "a=kept".into()], (2, 8, 0)));
}

#[test]
fn deleting_a_null_marker_restores_the_version_below_it() {
    let mut store = Store::new();
    store.set_versioning(Versioning::Enabled);
    store.put("a", "kept");
    store.set_versioning(Versioning::Suspended);
    store.delete("a", None);
    assert_eq!(store.get("a", None).unwrap(), "marker");
    assert!(store.delete("a", Some(0)).removed.unwrap().is_delete_marker);
    assert_eq!(store.get("a", None).unwrap(), "kept");
}

#[test]
fn versioning_is_never_turned_off_and_excludes_siblings() {
    let set =
        |versioning: Versioning| Configure { versioning: Some(versioning.into()), ..Configure::default() };
    assert_eq!(Store::new().call(set(Versioning::Off)), Err(Code::InvalidArgument));
    assert_eq!(Store::with_siblings().call(set(Versioning::Enabled)), Err(Code::Unsupported));
}

#[test]
fn tags_belong_to_one_version() {
    let mut store = Store::new();
    store.set_versioning(Versioning::Enabled);
    let [old, new] = ["old", "new"].map(|text| store.put("a", text).id);
    let tags = |value: &str| vec![Tag { key: "k".to_owned(), value: value.to_owned() }];
    store.call(SetTags { key: "a".into(), version: Some(old), tags: tags("1") }).unwrap();
    store.call(SetTags { key: "a".into(), version: None, tags: tags("2") }).unwrap();
    for (version, value) in [(old, "1"), (new, "2")] {
        let found =
            store.call(LookUp { key: "a".into(), version: Some(version), ..LookUp::default() }).unwrap();
        assert_eq!(found.value.unwrap().attributes.unwrap().tags, tags(value));
    }
    assert_eq!(store.versions(), ["a=new", "a=old"]);
}

/// A put compared its time with the current value only. After a delete marker it could be older than that marker.
#[test]
fn times_of_versions_never_go_back_with_the_clock() {
    let mut store = Store::new();
    store.set_versioning(Versioning::Enabled);
    let first = store.put("a", "1").modified_unix_ms;
    store.now.unix_ms -= 5000;
    assert_eq!(store.put("a", "2").modified_unix_ms, first);
    assert_eq!(store.delete("a", None).marker.unwrap().modified_unix_ms, first);
    assert_eq!(store.put("a", "3").modified_unix_ms, first);
}
