//! Uploads in parts: their refusals, their repetition, and the space of the parts that no value gets.

use xsan_formats::error::Code;
use xsan_meta_core::limits::{PART_BYTES_MIN, PARTS_MAX};
use xsan_meta_core::proto::{AbortUpload, CompleteUpload, Condition, GetPart, ListParts, LookUp, Rule};

use crate::harness::{Harness, completion_of};

const MIB: u64 = 1 << 20;

#[test]
fn a_completion_keeps_the_named_parts_and_frees_the_others() {
    let mut harness = Harness::new();
    let upload = harness.begin("a");
    for (number, size_bytes) in [(1, MIB), (1, 5 * MIB), (2, 2 * MIB), (7, 10)] {
        harness.put_part("a", upload, number, size_bytes).unwrap();
    }
    assert_eq!((harness.get("a", None), harness.counts()), (Err(Code::ObjectNotFound), (0, 0, 1)));
    let stored = harness.complete("a", upload, &[1, 7]).unwrap();
    assert_eq!(harness.complete("a", upload, &[1, 7]), Ok(stored), "a client of S3 repeats it");
    assert_eq!((harness.take_dirty(), harness.counts()), (3 * MIB, (1, 5 * MIB + 10, 0)));
    let found = harness.call(LookUp { key: "a".into(), ..LookUp::default() }).unwrap();
    let sizes: Vec<_> = found.parts.iter().map(|part| (part.number, part.size_bytes)).collect();
    assert_eq!(sizes, [(1, 5 * MIB), (7, 10)]);
    let content = found.value.unwrap().content;
    assert_eq!(harness.call(GetPart { content, number: 7 }).unwrap().inline.len(), 10);
    assert_eq!(harness.put_part("a", upload, 3, 10), Err(Code::UploadNotFound));
    harness.delete("a", None);
    assert_eq!(harness.take_dirty(), 5 * MIB);
    assert_eq!(b"cigu".map(|table| harness.records(table)), [0; 4]);
}

#[test]
fn a_refused_completion_leaves_the_upload_as_it_was() {
    let mut harness = Harness::new();
    harness.put("a", "old");
    let upload = harness.begin("a");
    for (number, size_bytes) in [(1, PART_BYTES_MIN), (2, PART_BYTES_MIN - 1), (3, 0)] {
        harness.put_part("a", upload, number, size_bytes).unwrap();
    }
    assert_eq!(harness.complete("a", upload, &[1, 2, 3]), Err(Code::PartTooSmall));
    assert_eq!(harness.complete("a", upload, &[1, 4]), Err(Code::PartInvalid));
    assert_eq!(harness.complete("b", upload, &[1]), Err(Code::UploadNotFound));
    for numbers in [&[][..], &[2, 1]] {
        assert!(harness.complete("a", upload, numbers).is_err(), "{numbers:?}");
    }
    let mut other_etag = completion_of("a", upload, &[1]);
    other_etag.parts[0].etag = "other".to_owned();
    assert_eq!(harness.call(other_etag), Err(Code::PartInvalid));
    let condition = Some(Condition { if_none_match: vec!["*".into()], ..Condition::default() });
    let rule = Some(Rule { condition, ..Rule::default() });
    assert_eq!(
        harness.call(CompleteUpload { rule, ..completion_of("a", upload, &[1]) }),
        Err(Code::ConditionFailed)
    );
    assert_eq!((harness.take_dirty(), harness.get("a", None).unwrap()), (0, "old".to_owned()));
    let value = harness.complete("a", upload, &[1, 2]).unwrap().value.unwrap();
    assert_eq!((value.size_bytes, value.part_count), (2 * PART_BYTES_MIN - 1, 2));
}

#[test]
fn refused_and_aborted_parts_give_their_space_back() {
    let mut harness = Harness::new();
    let upload = harness.begin("a");
    for number in [0, PARTS_MAX + 1] {
        assert_eq!(harness.put_part("a", upload, number, MIB), Err(Code::InvalidArgument));
    }
    harness.put_part("a", upload, PARTS_MAX, MIB).unwrap();
    harness.call(AbortUpload { key: "a".into(), upload }).unwrap();
    assert_eq!(harness.call(AbortUpload { key: "a".into(), upload }), Err(Code::UploadNotFound));
    assert_eq!(harness.put_part("a", upload, 1, MIB), Err(Code::UploadNotFound));
    assert_eq!((harness.take_dirty(), harness.counts()), (4 * MIB, (0, 0, 0)));
}

#[test]
fn parts_are_listed_in_pages() {
    let mut harness = Harness::new();
    let upload = harness.begin("a");
    [300, 2, 1, 256].into_iter().for_each(|number| harness.put_part("a", upload, number, 1).unwrap());
    let mut page = |after, limit| {
        let listed = harness.call(ListParts { key: "a".into(), upload, after, limit }).unwrap();
        (listed.parts.iter().map(|part| part.number).collect::<Vec<_>>(), listed.is_truncated)
    };
    assert_eq!(page(0, 2), (vec![1, 2], true));
    assert_eq!(page(2, 2), (vec![256, 300], false));
    assert_eq!(page(u32::MAX, 2), (vec![], false));
}

/// The service frees such an upload in several transactions. The deletion comes between two of them.
#[test]
fn a_value_with_many_unnamed_parts_is_freed_completely() {
    let mut harness = Harness::new();
    let upload = harness.begin("a");
    (1..=5000).for_each(|number| harness.put_part("a", upload, number, 1).unwrap());
    harness.rest();
    harness.complete("a", upload, &[1]).unwrap();
    harness.now.boot += std::time::Duration::from_secs(1);
    harness.settle();
    harness.delete("a", None);
    harness.rest();
    assert_eq!(b"cig".map(|table| harness.records(table)), [0; 3]);
}
