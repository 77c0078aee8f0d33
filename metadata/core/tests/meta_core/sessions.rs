//! The end of silent sessions, and changes that a client repeats.

use std::time::Duration;

use xsan_meta_core::limits::{REPEAT_WINDOW, REPLACED_SILENT_MAX, SESSION_SILENT_MAX};
use xsan_meta_core::proto::{Beat, Delete, Deletion, OpenSession, Put, Rule};
use xsan_protocol::error::Code;

use crate::harness::{RUN, Store, put_of};

const SECOND: Duration = Duration::from_secs(1);

fn rule(request: u64) -> Option<Rule> {
    Some(Rule { request, ..Rule::default() })
}

#[test]
fn a_silent_session_is_fenced() {
    let mut store = Store::new();
    store.idle(SESSION_SILENT_MAX - SECOND);
    assert!(store.fenced.is_empty(), "{:?}", store.fenced);
    store.idle(2 * SECOND);
    assert_eq!((store.call(Beat::default()), &store.fenced), (Err(Code::SessionEnded), &vec![store.session]));
}

/// Each takeover gave a dead session 10 s again. While takeovers were more frequent, no space was reused.
#[test]
fn the_session_of_a_replaced_process_ends_sooner() {
    let mut store = Store::new();
    store.take_over();
    store.service.set_runs([(1, RUN), (2, RUN + 1)].into());
    store.idle(2 * REPLACED_SILENT_MAX);
    assert!(store.fenced.is_empty(), "{:?}", store.fenced);
    store.service.set_runs([(1, RUN + 1)].into());
    store.idle(SECOND);
    assert_eq!(store.fenced, [store.session]);
}

/// The reply was lost in a takeover. The unused session then delayed all reuse, and had its live node fenced.
#[test]
fn a_repeated_open_gets_the_same_session() {
    let mut store = Store::new();
    store.take_over();
    let mut open = |request| {
        store.call(OpenSession { node: 1, run: RUN, request, ..OpenSession::default() }).unwrap().session
    };
    let (same, other) = (open(1), open(2));
    assert_eq!((same, other > same), (store.session, true));
}

/// A gateway sends its next beat after the answer to the last one. So a stall of the volume ended its session.
#[test]
fn a_session_that_waits_for_the_service_is_not_silent() {
    let mut store = Store::new();
    store.idle(SECOND);
    store.is_stalled = true;
    let beat = store.request(Beat::default());
    store.service.on_request(store.now, (), beat).unwrap();
    store.idle(2 * SESSION_SILENT_MAX);
    store.is_stalled = false;
    store.idle(SECOND);
    assert!(store.answers.pop_front().is_some());
    assert_eq!((store.call(Beat::default()).err(), store.fenced.len()), (None, 0));
}

#[test]
fn a_request_id_is_known_for_ten_minutes() {
    let mut store = Store::new();
    let put = Put { rule: rule(5), ..put_of("a", "1") };
    let (first, made) = (store.call(put.clone()), store.now.unix_ms);
    store.put("a", "2");
    store.sweep_at(made + REPEAT_WINDOW.as_millis() as u64 - 1);
    assert_eq!((store.call(put), store.get("a", None).unwrap()), (first, "2".to_owned()));
    store.sweep_at(made + REPEAT_WINDOW.as_millis() as u64);
    assert_eq!(b"qQ".map(|table| store.records(table)), [0; 2]);
}

/// The service decoded the result of the put as that of a deletion, and stopped. The gateway then stopped each successor.
#[test]
fn a_put_and_a_deletion_may_have_the_same_request_id() {
    let mut store = Store::new();
    let put = Put { rule: rule(5), ..put_of("a", "1") };
    let delete = Delete { deletions: vec![Deletion { key: "a".into(), version: None, rule: rule(5) }] };
    let results = (store.call(put.clone()), store.call(delete.clone()));
    assert_eq!(store.get("a", None), Err(Code::ObjectNotFound));
    assert_eq!((store.call(put), store.call(delete)), results);
    store.sweep_at(store.now.unix_ms + REPEAT_WINDOW.as_millis() as u64);
    assert_eq!(b"qQ".map(|table| store.records(table)), [0; 2]);
}

/// Each stall gave a killed mount its whole time again, and a write waited 47 s for its token.
#[test]
fn silence_counts_between_the_stalls_of_a_service() {
    let mut store = Store::new();
    for _ in 0..3 {
        assert!(store.fenced.is_empty(), "{:?}", store.fenced);
        store.now.boot += 3 * SECOND;
        store.settle();
        store.idle(4 * SECOND);
    }
    assert_eq!(store.fenced, [store.session]);
}
