//! The three listings, page by page, against a filter over a sorted list.

use xsan_meta_core::proto::list::Kind;
use xsan_meta_core::proto::{List, Versioning};

use crate::harness::Harness;

/// Keys that begin with each other, and those with the lowest and the highest character.
const KEYS: [&str; 20] = [
    "\0",
    "\0\0",
    " ",
    "%2F",
    "+",
    "/",
    "//",
    "/a",
    "a",
    "a\0",
    "a\0/b",
    "a\u{1}",
    "a/",
    "a//b",
    "a/b",
    "a/b/c",
    "a/\u{10ffff}",
    "a0",
    "ä/ö",
    "\u{10ffff}",
];

/// A key with the id of its version or upload, or a common prefix with `None`.
type Line = (String, Option<u64>);

fn expected(all: &[Line], list: &List) -> Vec<Line> {
    let fold = |(key, id): &Line| {
        let rest = key.strip_prefix(&list.prefix)?;
        Some(match rest.split_once(&list.delimiter).filter(|_| !list.delimiter.is_empty()) {
            Some((head, _)) => (format!("{}{head}{}", list.prefix, list.delimiter), None),
            None => (key.clone(), *id),
        })
    };
    let mut lines: Vec<Line> = all.iter().filter_map(fold).filter(|(key, _)| *key > list.after_key).collect();
    lines.dedup();
    lines
}

fn all_pages(harness: &mut Harness, mut list: List) -> Vec<Line> {
    let mut lines = Vec::new();
    loop {
        let page = harness.call(list.clone()).unwrap();
        let mut new: Vec<Line> = page.prefixes.into_iter().map(|prefix| (prefix, None)).collect();
        for item in page.items {
            let value = item.value.or_else(|| item.entry?.siblings.pop());
            new.push((item.key, value.map(|value| value.id).or(item.upload.map(|upload| upload.id))));
        }
        new.sort_by(|a, b| a.0.cmp(&b.0));
        assert!(!new.is_empty() || lines.is_empty(), "{list:?}: a truncated page has no successor");
        assert!(new.len() == list.limit as usize || new.len() < list.limit as usize && !page.is_truncated);
        lines.extend(new);
        assert!(lines.len() < 100, "{list:?}: the pages do not end");
        if !page.is_truncated {
            return lines;
        }
        (list.after_key, list.after_id) = (page.last_key, page.last_id);
    }
}

fn compare(harness: &mut Harness, kind: Kind, all: &[Line]) {
    for prefix in ["", "\0", "/", "a", "a/", "a/b", "ä", "z"] {
        for delimiter in ["", "/", "//", "\0", "a", "ö", "\u{10ffff}"] {
            for after_key in ["", "\0", "a", "a/", "a/a", "\u{10ffff}"] {
                for limit in [1, 2, 3, 1000] {
                    let [prefix, delimiter, after_key] = [prefix, delimiter, after_key].map(str::to_owned);
                    let list =
                        List { kind: kind.into(), prefix, delimiter, after_key, limit, ..List::default() };
                    assert_eq!(all_pages(harness, list.clone()), expected(all, &list), "{list:?}");
                }
            }
        }
    }
}

/// An object store whose other buckets have keys too.
fn harness_with_neighbours() -> Harness {
    let mut harness = Harness::new();
    for id in [1, 3] {
        harness.bucket.id = id;
        harness.set_versioning(Versioning::Enabled);
        harness.put("a/other", "1");
        harness.put("a/other", "2");
        harness.begin("a/other");
    }
    harness.bucket.id = 2;
    harness
}

#[test]
fn objects_are_listed_in_byte_order() {
    let mut harness = harness_with_neighbours();
    harness.set_versioning(Versioning::Enabled);
    let mut all = Vec::new();
    for (index, key) in KEYS.into_iter().enumerate() {
        harness.put(&format!("{key}/gone"), "x");
        all.push((key.to_owned(), Some(harness.put(key, "x").id)));
        // The database has some of the keys, and memory has the others and the deletions.
        if index == KEYS.len() / 2 {
            harness.rest();
        }
    }
    KEYS.iter().for_each(|key| drop(harness.delete(&format!("{key}/gone"), None)));
    compare(&mut harness, Kind::Objects, &all);
}

#[test]
fn versions_are_listed_newest_first_within_their_key() {
    let mut harness = harness_with_neighbours();
    let mut all: Vec<Line> =
        KEYS.iter().step_by(2).map(|key| (key.to_string(), Some(harness.put(key, "null").id))).collect();
    harness.set_versioning(Versioning::Enabled);
    for (index, key) in KEYS.into_iter().enumerate() {
        if index % 3 > 0 {
            all.push((key.to_owned(), Some(harness.put(key, "x").id)));
        }
        if index % 4 == 1 {
            all.push((key.to_owned(), Some(harness.delete(key, None).marker.unwrap().id)));
        }
    }
    all.sort_by(|a, b| a.0.cmp(&b.0).then(b.1.cmp(&a.1)));
    compare(&mut harness, Kind::Versions, &all);
    let items =
        harness.call(List { kind: Kind::Versions.into(), limit: 1000, ..List::default() }).unwrap().items;
    for (index, item) in items.iter().enumerate() {
        assert_eq!(item.is_latest, index == 0 || items[index - 1].key != item.key, "{item:?}");
    }
}

#[test]
fn uploads_are_listed_oldest_first_within_their_key() {
    let mut harness = harness_with_neighbours();
    let keys = KEYS.iter().chain(KEYS.iter().step_by(3));
    let mut all: Vec<Line> = keys.map(|key| (key.to_string(), Some(harness.begin(key)))).collect();
    all.sort();
    compare(&mut harness, Kind::Uploads, &all);
}

#[test]
fn a_listing_of_versions_goes_on_behind_a_deleted_one() {
    let mut harness = Harness::new();
    harness.set_versioning(Versioning::Enabled);
    let ids = ["1", "2", "3"].map(|text| harness.put("a", text).id);
    harness.delete("a", Some(ids[2]));
    let list = List {
        kind: Kind::Versions.into(),
        after_key: "a".into(),
        after_id: Some(ids[2]),
        limit: 1,
        ..List::default()
    };
    assert_eq!(all_pages(&mut harness, list), [ids[1], ids[0]].map(|id| ("a".to_owned(), Some(id))));
}

#[test]
fn a_page_has_at_most_1000_items() {
    let mut harness = Harness::new();
    (0..1001).for_each(|number| drop(harness.put(&format!("{number:04}"), "")));
    let page = harness.call(List { limit: u32::MAX, ..List::default() }).unwrap();
    assert_eq!((page.items.len(), page.is_truncated, page.last_key.as_str()), (1000, true, "0999"));
    let page = harness.call(List::default()).unwrap();
    assert_eq!((page.items.len(), page.is_truncated), (0, false));
}
