//! Leases on directories: their recall, their end, and a takeover.

use std::time::Duration;

use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_meta_core::files::{REGULAR, ROOT};
use xsan_meta_core::limits::NAME_LEASE_PAUSE;
use xsan_meta_core::proto::reply::Body;
use xsan_meta_core::proto::{Evict, FindName, Listen, NameRecall, OpenSession, RecallId, Request, Unlink};

use crate::harness::{Harness, RUN};

const LENGTH: Duration = Duration::from_secs(5);

/// The harness's session has looked up one of the files `a` and `b`. Returns a second session.
fn leased(level: FeatureLevel) -> (Harness, u64) {
    let mut harness = Harness::at_level(8 << 20, level);
    let other = harness.call(OpenSession { node: 2, ..OpenSession::default() }).unwrap().session;
    harness.make(ROOT, "a", REGULAR).unwrap();
    assert_eq!(harness.lease("a"), level >= FeatureLevel::NAME_LEASES);
    // A new name needs no recall.
    harness.through(other, |harness| harness.make(ROOT, "b", REGULAR)).unwrap();
    (harness, other)
}

fn removal() -> Unlink {
    Unlink { directory: ROOT, name: "a".into(), is_directory: false }
}

impl Harness {
    fn lease(&mut self, name: &'static str) -> bool {
        let request = self.request(FindName { directory: ROOT, name: name.into() });
        self.send::<FindName>(Request { lease_ms: LENGTH.as_millis() as u32, ..request }).unwrap();
        self.caching.take().is_some_and(|caching| caching.is_leased)
    }

    fn recall(&mut self) -> NameRecall {
        self.call(Listen::default()).unwrap().names.unwrap()
    }

    /// Returns whether that has let the parked removal act.
    fn confirm(&mut self, confirmed: Option<RecallId>) -> bool {
        let request = self.request(Listen { confirmed });
        self.service.on_request(self.now, (), request).unwrap();
        self.settle();
        self.answers.drain(..).any(|answer| matches!(answer, Body::Done(_)))
    }
}

#[test]
fn a_removal_waits_for_the_recall_and_the_directory_then_gets_no_lease_for_a_while() {
    let (mut harness, other) = leased(FeatureLevel::NAME_LEASES);
    harness.through(other, |harness| harness.park(removal()));
    let recall = harness.recall();
    assert_eq!((&recall.directories[..], recall.is_all), (&[ROOT][..], false));
    assert!(!harness.confirm(recall.id.map(|id| RecallId { appointment: id.appointment + 1, ..id })));
    assert!(!harness.confirm(recall.id.map(|id| RecallId { number: id.number - 1, ..id })));
    assert!(harness.confirm(recall.id));
    assert!(!harness.lease("b"));
    harness.idle(NAME_LEASE_PAUSE);
    harness.answers.clear();
    assert!(harness.lease("b"));
    // Its own lease does not delay a session.
    harness.unlink(ROOT, "b", false).unwrap();
}

#[test]
fn a_successor_recalls_all_leases() {
    let (mut harness, other) = leased(FeatureLevel::NAME_LEASES);
    // A late copy of the request that opened the session changes nothing.
    let again = harness.call(OpenSession { node: 1, run: RUN, request: 1, ..OpenSession::default() });
    assert_eq!(again.unwrap().session, harness.session);
    harness.take_over();
    harness.through(other, |harness| harness.park(removal()));
    let recall = harness.recall();
    assert!(recall.is_all && harness.confirm(recall.id));
}

#[test]
fn a_lease_runs_out_before_the_fence_of_an_eviction() {
    let (mut harness, other) = leased(FeatureLevel::NAME_LEASES);
    let session = std::mem::replace(&mut harness.session, other);
    assert_eq!(harness.call(Evict { session }), Err(Code::Busy));
    harness.park(removal());
    harness.idle(LENGTH);
    assert!(harness.fenced.is_empty() && !matches!(harness.answers.pop_front(), Some(Body::Done(_))));
    harness.idle(LENGTH / 5);
    assert_eq!(harness.fenced, [session]);
    harness.call(removal()).unwrap();
}

/// A service of release 0.4.0 could take over, and would know nothing of them.
#[test]
fn there_are_no_leases_below_their_level() {
    let (mut harness, other) = leased(FeatureLevel::GUARDS);
    harness.through(other, |harness| harness.call(removal())).unwrap();
}
