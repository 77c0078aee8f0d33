//! Requests at and beyond the limits, malformed ones, and those to a full object store.

use xsan_formats::error::Code;
use xsan_formats::limits::{KEY_BYTES_MAX, OBJECT_BYTES_MAX, SIBLINGS_MAX};
use xsan_meta_core::limits::{ATTRIBUTES_BYTES_MAX, DELETIONS_MAX, PAGE, PART_BYTES_MAX};
use xsan_meta_core::proto::allocate::Purpose;
use xsan_meta_core::proto::reply::Body;
use xsan_meta_core::proto::{
    Allocate, Attributes, Delete, Deletion, Extent, List, LookUp, Part, Put, Release, Request, Rule, Seen,
};

use crate::harness::{Harness, put_of};

fn with_header(put: Put, bytes: usize) -> Put {
    let headers = [("x".to_owned(), "y".repeat(bytes))].into();
    Put { attributes: Some(Attributes { headers, ..Attributes::default() }), ..put }
}

fn seeing(seen: Seen, text: &str) -> Put {
    Put { rule: Some(Rule { seen: Some(seen), ..Rule::default() }), ..put_of("a", text) }
}

#[test]
fn keys_and_attributes_have_limits() {
    let mut harness = Harness::new();
    let longest = "ä".repeat(KEY_BYTES_MAX / 2);
    harness.call(with_header(put_of(&longest, "1"), ATTRIBUTES_BYTES_MAX - 20)).unwrap();
    for put in [
        put_of("", "2"),
        put_of(&format!("{longest}a"), "2"),
        with_header(put_of(&longest, "2"), ATTRIBUTES_BYTES_MAX),
    ] {
        assert_eq!(harness.call(put), Err(Code::InvalidArgument));
    }
    assert_eq!(harness.versions(), [format!("{longest}=1")]);
}

#[test]
fn a_key_has_at_most_64_siblings() {
    let mut harness = Harness::with_siblings();
    (0..SIBLINGS_MAX)
        .for_each(|number| drop(harness.call(seeing(Seen::default(), &number.to_string())).unwrap()));
    assert_eq!(harness.call(seeing(Seen::default(), "x")), Err(Code::TooManySiblings));
    let entry = harness.call(LookUp { key: "a".into(), ..LookUp::default() }).unwrap().entry.unwrap();
    let one = harness.call(seeing(entry.version_of(&entry.siblings[9]), "one")).unwrap();
    assert_eq!(one.entry.unwrap().siblings.len(), SIBLINGS_MAX);
    harness.call(seeing(entry.version(), "all")).unwrap();
    assert_eq!(harness.counts(), (2, 6, 0));
    for future in ["1:67", "2:1", "+1:67"] {
        assert_eq!(harness.call(seeing(Seen::parse([future]).unwrap(), "x")), Err(Code::InvalidArgument));
    }
}

#[test]
fn a_batch_of_deletions_reports_each_one() {
    let mut harness = Harness::new();
    harness.put("a", "1");
    let deletion = |key: &str| Deletion { key: key.to_owned(), ..Deletion::default() };
    assert!(harness.call(Delete { deletions: vec![deletion("a"); DELETIONS_MAX + 1] }).is_err());
    let outcomes = harness.call(Delete { deletions: ["", "a", "a"].map(deletion).into() }).unwrap().outcomes;
    let results: Vec<_> = outcomes.iter().map(|one| (one.refusal.is_some(), one.removed.is_some())).collect();
    assert_eq!(results, [(true, false), (false, true), (false, false)]);
}

#[test]
fn parts_and_objects_have_a_largest_size() {
    let mut harness = Harness::new();
    let upload = harness.begin("a");
    assert!(harness.put_part("a", upload, 1, PART_BYTES_MAX + 1).is_err());
    let numbers: Vec<u32> = (1..=(OBJECT_BYTES_MAX / PART_BYTES_MAX) as u32 + 1).collect();
    numbers.iter().for_each(|number| harness.put_part("a", upload, *number, PART_BYTES_MAX).unwrap());
    assert_eq!(harness.complete("a", upload, &numbers), Err(Code::ObjectTooLarge));
    assert_eq!(
        harness.complete("a", upload, &numbers[1..]).unwrap().value.unwrap().size_bytes,
        OBJECT_BYTES_MAX
    );
}

#[test]
fn a_session_hands_over_only_whole_pages_of_its_own() {
    let mut harness = Harness::new();
    let own = harness.part(1, 4 * PAGE);
    let extent = |offset, length| Extent { offset, length };
    let wrong = [
        vec![extent(PAGE, 4 * PAGE)],
        vec![extent(0, 2 * PAGE); 2],
        vec![extent(0, 2 * PAGE - 1), extent(2 * PAGE - 1, 2 * PAGE + 1)],
        vec![extent(u64::MAX - PAGE + 1, 4 * PAGE)],
    ];
    for extents in wrong {
        let release = Release { zeroed: extents.clone(), dirty: Vec::new() };
        assert_eq!(harness.call(release), Err(Code::Internal), "{extents:?}");
        let put = Put { content: Some(Part { extents, ..own.clone() }), ..put_of("a", "") };
        assert_eq!(harness.call(put), Err(Code::Internal));
    }
    harness.call(Put { content: Some(own), ..put_of("a", "") }).unwrap();
    assert_eq!(harness.send::<Put>(Request::default()), Err(Code::Unsupported));
}

#[test]
fn a_full_object_store_still_reads_deletes_and_zeroes() {
    let mut harness = Harness::new();
    let [first, second] = [(); 2].map(|()| Some(harness.part(1, 1 << 20)));
    harness.call(Put { content: first, ..put_of("a", "") }).unwrap();
    harness.service.set_budget(0);
    assert_eq!(harness.call(Put { content: second, ..put_of("b", "") }), Err(Code::StorageFull));
    assert_eq!(harness.call(Allocate { purpose: Purpose::Large.into(), bytes: 1 }), Err(Code::StorageFull));
    assert_eq!(harness.get("a", None).unwrap(), "part-1");
    assert!(harness.delete("a", None).removed.is_some());
    assert_eq!(harness.take_dirty(), 2 << 20);
}

/// The service refused such a change without a record. It lost the extents, and a late copy of the request could act.
#[test]
fn a_change_that_is_too_large_for_the_log_is_refused_for_good() {
    let mut harness = Harness::with_ring(64 << 10);
    harness.bucket.keeps_siblings = true;
    let sibling = || with_header(seeing(Seen::default(), "1"), 12 << 10);
    harness.call(sibling()).unwrap();
    let content = Some(harness.part(1, 1 << 20));
    let large = harness.request(Put { content, ..sibling() });
    assert_eq!(harness.send::<Put>(large.clone()), Err(Code::InvalidArgument));
    let deletion =
        harness.request(Delete { deletions: vec![Deletion { key: "a".into(), ..Deletion::default() }] });
    harness.send::<Delete>(Request { done_below: large.number, ..deletion }).unwrap();
    assert_eq!(harness.send::<Put>(large), Err(Code::InvalidArgument));
    assert_eq!(harness.take_dirty(), 1 << 20);
}

#[test]
fn a_change_is_refused_while_the_log_is_behind_and_acts_when_it_is_repeated() {
    let mut harness = Harness::with_ring(64 << 10);
    harness.is_stalled = true;
    let mut put = |number: u32| Request {
        done_below: 0,
        ..harness.request(put_of(&number.to_string(), &"x".repeat(1000)))
    };
    let requests: Vec<Request> = (0..40).map(&mut put).collect();
    requests.iter().for_each(|request| harness.service.on_request(harness.now, (), request.clone()).unwrap());
    harness.is_stalled = false;
    harness.settle();
    let is_busy = |answer: &Body| matches!(answer, Body::Refusal(refusal) if refusal.reason() == Code::Busy);
    let refused = harness.answers.drain(..).filter(is_busy).count() as u64;
    assert!((1..40).contains(&refused), "{refused}");
    let listing = Request { number: 0, ..harness.request(List { limit: 1000, ..List::default() }) };
    assert_eq!(harness.send::<List>(listing).unwrap().items.len() as u64, 40 - refused);
    requests.into_iter().for_each(|request| drop(harness.send::<Put>(request).unwrap()));
    assert_eq!(harness.counts().0, 40);
}

/// The changes of one second could exceed the reserve. The checkpoint then waited for space, and so did all deletions.
#[test]
fn puts_beyond_the_budget_wait_for_the_checkpoint() {
    let mut harness = Harness::new();
    harness.rest();
    harness.service.set_budget(3000);
    let (text, mut requests) = ("x".repeat(2000), Vec::new());
    requests.extend(["a", "b", "c"].map(|key| harness.request(put_of(key, &text))));
    let deletions = vec![Deletion { key: "a".into(), version: None, rule: None }];
    requests.push(harness.request(Delete { deletions }));
    let done_below = requests[0].number;
    for request in &mut requests {
        request.done_below = done_below;
        harness.service.on_request(harness.now, (), request.clone()).unwrap();
    }
    harness.settle();
    let refusals = harness.answers.drain(..).filter_map(|answer| match answer {
        Body::Refusal(refusal) => Some(refusal.reason()),
        _ => None,
    });
    assert_eq!(refusals.collect::<Vec<_>>(), [Code::Busy; 2]);
    assert_eq!(harness.get("a", None), Err(Code::ObjectNotFound));
    harness.send::<Put>(requests[2].clone()).unwrap();
}

/// Scattered deletions could copy more pages of the database than a full cluster had room for.
#[test]
fn deletions_beyond_the_keys_of_a_checkpoint_wait_for_it() {
    let mut harness = Harness::new();
    ["a", "b"].into_iter().for_each(|key| drop(harness.put(key, "text")));
    harness.rest();
    harness.service.set_keys_max(1);
    let deletion =
        |key: &str| Delete { deletions: vec![Deletion { key: key.into(), version: None, rule: None }] };
    let [first, second] = ["a", "b"].map(|key| harness.request(deletion(key)));
    let second = Request { done_below: first.number, ..second };
    for request in [first, second.clone()] {
        harness.service.on_request(harness.now, (), request).unwrap();
    }
    harness.settle();
    let refusals = harness.answers.drain(..).filter(|answer| matches!(answer, Body::Refusal(_)));
    assert!(matches!(&Vec::from_iter(refusals)[..], [Body::Refusal(one)] if one.reason() == Code::Busy));
    harness.send::<Delete>(second).unwrap();
    assert_eq!(harness.counts().0, 0);
}
