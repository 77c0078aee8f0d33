//! The end of silent sessions, and changes that a client repeats.

use std::time::Duration;

use xsan_formats::error::Code;
use xsan_meta_core::limits::{REPEAT_WINDOW, REPLACED_SILENT_MAX, SESSION_SILENT_MAX};
use xsan_meta_core::proto::{Beat, Delete, Deletion, OpenSession, Put, Rule};

use crate::harness::{Harness, RUN, put_of};

const SECOND: Duration = Duration::from_secs(1);

fn rule(request: u64) -> Option<Rule> {
    Some(Rule { request, ..Rule::default() })
}

#[test]
fn a_silent_session_is_fenced() {
    let mut harness = Harness::new();
    harness.idle(SESSION_SILENT_MAX - SECOND);
    assert!(harness.fenced.is_empty(), "{:?}", harness.fenced);
    harness.idle(2 * SECOND);
    assert_eq!(
        (harness.call(Beat::default()), &harness.fenced),
        (Err(Code::SessionEnded), &vec![harness.session])
    );
}

/// Each takeover gave a dead session 10 s again. While takeovers were more frequent, no space was reused.
#[test]
fn the_session_of_a_replaced_process_ends_sooner() {
    let mut harness = Harness::new();
    harness.take_over();
    harness.service.set_runs([(1, RUN), (2, RUN + 1)].into());
    harness.idle(2 * REPLACED_SILENT_MAX);
    assert!(harness.fenced.is_empty(), "{:?}", harness.fenced);
    harness.service.set_runs([(1, RUN + 1)].into());
    harness.idle(SECOND);
    assert_eq!(harness.fenced, [harness.session]);
}

/// The reply was lost in a takeover. The unused session then delayed all reuse, and had its live node fenced.
#[test]
fn a_repeated_open_gets_the_same_session() {
    let mut harness = Harness::new();
    harness.take_over();
    let mut open = |request| {
        harness.call(OpenSession { node: 1, run: RUN, request, ..OpenSession::default() }).unwrap().session
    };
    let (same, other) = (open(1), open(2));
    assert_eq!((same, other > same), (harness.session, true));
}

/// A gateway sends its next beat after the answer to the last one. So a stall of the volume ended its session.
#[test]
fn a_session_that_waits_for_the_service_is_not_silent() {
    let mut harness = Harness::new();
    harness.idle(SECOND);
    harness.is_stalled = true;
    let beat = harness.request(Beat::default());
    harness.service.on_request(harness.now, (), beat).unwrap();
    harness.idle(2 * SESSION_SILENT_MAX);
    harness.is_stalled = false;
    harness.idle(SECOND);
    assert!(harness.answers.pop_front().is_some());
    assert_eq!((harness.call(Beat::default()).err(), harness.fenced.len()), (None, 0));
}

#[test]
fn a_request_id_is_known_for_ten_minutes() {
    let mut harness = Harness::new();
    let put = Put { rule: rule(5), ..put_of("a", "1") };
    let (first, made) = (harness.call(put.clone()), harness.now.unix_ms);
    harness.put("a", "2");
    harness.sweep_at(made + REPEAT_WINDOW.as_millis() as u64 - 1);
    assert_eq!((harness.call(put), harness.get("a", None).unwrap()), (first, "2".to_owned()));
    harness.sweep_at(made + REPEAT_WINDOW.as_millis() as u64);
    assert_eq!(b"qQ".map(|table| harness.records(table)), [0; 2]);
}

/// The service decoded the result of the put as that of a deletion, and stopped. The gateway then stopped each successor.
#[test]
fn a_put_and_a_deletion_may_have_the_same_request_id() {
    let mut harness = Harness::new();
    let put = Put { rule: rule(5), ..put_of("a", "1") };
    let delete = Delete { deletions: vec![Deletion { key: "a".into(), version: None, rule: rule(5) }] };
    let results = (harness.call(put.clone()), harness.call(delete.clone()));
    assert_eq!(harness.get("a", None), Err(Code::ObjectNotFound));
    assert_eq!((harness.call(put), harness.call(delete)), results);
    harness.sweep_at(harness.now.unix_ms + REPEAT_WINDOW.as_millis() as u64);
    assert_eq!(b"qQ".map(|table| harness.records(table)), [0; 2]);
}

/// Each stall gave a killed mount its whole time again, and a write waited 47 s for its delegation.
#[test]
fn silence_counts_between_the_stalls_of_a_service() {
    let mut harness = Harness::new();
    for _ in 0..3 {
        assert!(harness.fenced.is_empty(), "{:?}", harness.fenced);
        harness.now.boot += 3 * SECOND;
        harness.settle();
        harness.idle(4 * SECOND);
    }
    assert_eq!(harness.fenced, [harness.session]);
}
