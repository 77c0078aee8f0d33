//! Damages a healthy service in one place at a time. The checks must name each damage.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use crate::files::{REGULAR, ROOT};
use crate::keys::{self, DIRTY, GARBAGE, LOCKS, Named, SESSIONS, SPACE_END};
use crate::limits::{LEASE, PAGE, TAKEOVER_WAIT};
use crate::log::Ring;
use crate::proto::lock::Kind;
use crate::proto::{
    self, Allocate, Beat, BucketName, Counts, Extent, Inode, Lock, Locks, MakeName, OpenSession, Part, Put,
    Request, Upload, request,
};
use crate::service::{Now, Service};
use crate::tables::Transaction;

const NOW: Now = Now { boot: TAKEOVER_WAIT, unix_ms: 0 };
/// The first transaction makes this id, and the third one the other.
const SESSION: u64 = 1 << 10 | 1;
const CONTENT: u64 = 3 << 10 | 1;
const BUCKET: u64 = 7;
const FILE: u64 = ROOT + 1;

fn send(service: &mut Service<()>, call: impl Into<request::Body>) {
    let (number, body) = (service.tables.position(), Some(call.into()));
    let bucket = Some(BucketName { id: BUCKET, ..BucketName::default() });
    service
        .on_request(NOW, (), Request { session: SESSION, number, bucket, body, ..Request::default() })
        .unwrap();
}

/// Has a session with three pages, an object on two of them, and a file. All answers wait for the log.
fn healthy() -> Service<()> {
    let (ring, start) = (Ring { bytes: 16 * PAGE, salt: 0 }, Now { boot: Duration::ZERO, ..NOW });
    let mut service =
        Service::recover(Box::new(BTreeMap::new()), ring, &vec![0; ring.bytes as usize], start).unwrap();
    send(&mut service, OpenSession::default());
    send(&mut service, Allocate { bytes: 3 * PAGE, ..Allocate::default() });
    let content =
        Some(Part { size_bytes: 2 * PAGE, extents: vec![Extent::from(0..2 * PAGE)], ..Part::default() });
    send(&mut service, Put { key: "a".to_owned(), content, ..Put::default() });
    send(&mut service, MakeName { directory: ROOT, name: "a".into(), mode: REGULAR, ..MakeName::default() });
    service.check_invariants(NOW).unwrap();
    assert_eq!(service.check_records().unwrap().problems, [""; 0]);
    service
}

#[track_caller]
fn assert_broken(expected: &str, damage: impl FnOnce(&mut Service<()>)) {
    let mut service = healthy();
    damage(&mut service);
    let panic = catch_unwind(AssertUnwindSafe(|| service.check_invariants(NOW))).unwrap_err();
    let text = panic.downcast_ref::<&str>().copied();
    let message = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap();
    assert!(message.contains(expected), "{message}");
}

#[track_caller]
fn assert_reported(expected: &str, damage: impl FnOnce(&mut Transaction)) {
    let mut service = healthy();
    let change = |txn: &mut Transaction, _: &mut _| {
        damage(txn);
        Ok(())
    };
    service.change(change).unwrap();
    let problems = service.check_records().unwrap().problems;
    assert!(problems.iter().any(|problem| problem.contains(expected)), "{problems:?}");
}

#[test]
fn damage_in_memory_is_found() {
    assert_broken("different transactions", |service| {
        service.tables.apply(&proto::Transaction { position: 5, changes: Vec::new() });
    });
    assert_broken("outside of the log", |service| service.checkpoint.1 = PAGE);
    assert_broken("lease is too long", |service| service.lease_end = NOW.boot + 2 * LEASE);
    assert_broken("predecessor's lease", |service| service.serves_from += LEASE);
    assert_broken("answers are out of order", |service| service.waiting[1].arrived = Duration::ZERO);
    assert_broken("does not exist", |service| service.waiting[0].position = 5);
    assert_broken("shows transaction 3", |service| service.waiting[2].position = 2);
    assert_broken("future position", |service| send(service, Beat { position: 5, ..Beat::default() }));
    assert_broken("waits for a transaction", |service| {
        assert!(service.sessions.evict(&mut service.tables.begin(), SESSION));
    });
}

#[test]
#[should_panic(expected = "has not waited for a fence")]
fn a_live_session_cannot_lose_its_extents() {
    healthy().on_fenced(SESSION).unwrap();
}

#[test]
fn lost_and_doubled_addresses_are_found() {
    assert_reported("neither used nor free", |txn| txn.put_number(SPACE_END.to_vec(), 4 * PAGE));
    assert_reported("two uses", |txn| txn.put_number(keys::with(DIRTY, PAGE), 0));
    assert_reported("two uses", |txn| txn.put_number(keys::with(DIRTY, 3 * PAGE), 2 * PAGE));
}

#[test]
fn damaged_buckets_are_found() {
    let entry = || Named::Entries.of(BUCKET, "a");
    assert_reported("has no parts", |txn| txn.delete(keys::part(CONTENT, 1)));
    assert_reported("belongs to no value", |txn| txn.delete(entry()));
    assert_reported("belongs to no value", |txn| txn.put(keys::index(CONTENT + 1), &()));
    assert_reported("has no counts", |txn| txn.delete(keys::counts(BUCKET)));
    assert_reported("counts Counts { values: 0", |txn| txn.put(keys::counts(BUCKET), &Counts::default()));
    assert_reported("and has Counts { values: 0", |txn| {
        txn.delete(entry());
        txn.put(keys::with(GARBAGE, CONTENT), &());
    });
    assert_reported("has 2 owners, and counts 1", |txn| {
        txn.put(Named::Uploads.of(BUCKET, "b"), &Upload { id: CONTENT, ..Upload::default() });
    });
    assert_reported("null version", |txn| txn.put_number(Named::NullVersions.of(BUCKET, "a"), CONTENT));
}

#[test]
fn damaged_sessions_delegations_and_locks_are_found() {
    assert_reported("differ from their records", |txn| txn.delete(keys::with(SESSIONS, SESSION)));
    assert_reported("record of kind w", |txn| txn.delete(keys::with(SESSIONS, SESSION)));
    let with_inode = |change: fn(Inode) -> Inode| {
        move |txn: &mut Transaction| {
            txn.put(keys::inode(FILE), &change(txn.get(&keys::inode(FILE)).unwrap().unwrap()))
        }
    };
    assert_reported("never a session", with_inode(|inode| Inode { writer: 9 << 10, ..inode }));
    assert_reported("future position", with_inode(|inode| Inode { version: 9, ..inode }));
    assert_reported("counts 2 links", with_inode(|inode| Inode { links: 2, ..inode }));
    let lock = Lock { kind: Kind::Exclusive.into(), session: SESSION, ..Lock::default() };
    let with_locks = |locks| move |txn: &mut Transaction| txn.put(keys::with(LOCKS, FILE), &Locks { locks });
    assert_reported("no session", with_locks(vec![Lock { session: 0, ..lock }]));
    assert_reported("exclude each other", with_locks(vec![lock, Lock { owner: 1, ..lock }]));
}
