//! Files that two clients use: tokens, locks, and the reuse of space.

use std::time::Duration;

use xsan_meta_core::Call;
use xsan_meta_core::files::{REGULAR, ROOT};
use xsan_meta_core::limits::{PAGE, PARKED_MAX, PUBLISH_EXTENTS_MAX, SESSION_SILENT_MAX};
use xsan_meta_core::proto::lock::Kind;
use xsan_meta_core::proto::reply::Body;
use xsan_meta_core::proto::{
    Beat, Cut, FileExtent, GetContent, Inode, LateChange, Listen, Lock, OpenSession, Publish, ReleaseTokens,
    SetInode, SetLock, SetQuota, TakeToken, TestLock, Time,
};
use xsan_protocol::error::Code;

use crate::harness::Store;

const SECOND: Duration = Duration::from_secs(1);

/// Returns a store with a file whose token its session has, and a second session.
fn two_clients() -> (Store, u64, u64) {
    let mut store = Store::new();
    let file = store.make(ROOT, "file", REGULAR).unwrap().id;
    let other = store.call(OpenSession { node: 2, ..OpenSession::default() }).unwrap().session;
    (store, file, other)
}

impl Store {
    fn through<T>(&mut self, session: u64, work: impl FnOnce(&mut Self) -> T) -> T {
        let own = std::mem::replace(&mut self.session, session);
        let result = work(self);
        self.session = own;
        result
    }

    /// Sends a request that gets no answer yet.
    fn park(&mut self, call: impl Call) {
        let request = self.request(call);
        self.service.on_request(self.now, (), request).unwrap();
        self.settle();
        assert_eq!(self.answers, []);
    }

    /// Gives a file an extent of one page for each index.
    pub fn write(&mut self, inode: u64, pages: impl ExactSizeIterator<Item = u64>) -> Result<Inode, Code> {
        let start = self.part(1, (pages.len() as u64).max(2) * PAGE).extents[0].offset;
        let extent = |(index, page)| FileExtent {
            offset: page * PAGE,
            length: PAGE,
            address: start + index as u64 * PAGE,
        };
        let extents: Vec<_> = pages.enumerate().map(extent).collect();
        let size_bytes = extents.last().unwrap().end();
        self.call(Publish {
            inode,
            extents,
            size_bytes,
            modified: Some(Time::default()),
            ..Publish::default()
        })
    }

    /// Lets the background work run, while the other session has a file open. Returns the bytes that became dirty.
    fn freed_beside(&mut self, other: u64, open: Option<(u64, u64)>) -> u64 {
        let beat =
            Beat { position: self.position, open_files: open.into_iter().collect(), ..Beat::default() };
        self.through(other, |store| store.call(beat)).unwrap();
        self.take_dirty()
    }

    fn lock(&mut self, inode: u64, owner: u64, kind: Kind, (first, last): (u64, u64)) -> Result<(), Code> {
        let lock = Some(Lock { kind: kind.into(), first, last, owner, ..Lock::default() });
        self.call(SetLock { inode, lock, waits: false }).map(drop)
    }
}

#[test]
fn a_token_is_recalled_and_goes_to_the_waiting_client() {
    let (mut store, inode, other) = two_clients();
    assert_eq!(
        store.through(other, |store| store.write(inode, (0..1u32).map(u64::from)).map(drop)).ok(),
        None
    );
    store.through(other, |store| store.park(TakeToken { inode }));
    assert_eq!(store.call(Listen {}).unwrap().inodes, [inode]);
    store.call(ReleaseTokens { inodes: vec![inode, inode + 1] }).unwrap();
    let Some(Body::Content(content)) = store.answers.pop_front() else { panic!("the token has not moved") };
    assert_eq!(content.inode.unwrap().writer, other);
    store.call(ReleaseTokens { inodes: vec![inode] }).unwrap();
    store.take_over();
    store.park(TakeToken { inode });
    store.idle(PARKED_MAX);
    assert!(
        matches!(store.answers.pop_front(), Some(Body::Refusal(refusal)) if refusal.reason() == Code::Busy)
    );
}

/// A `chmod` that went with the first data undid a later one of another host.
#[test]
fn a_change_of_attributes_follows_the_one_that_the_writer_holds_back() {
    let (mut store, inode, other) = two_clients();
    let chmod = |permissions| SetInode { inode, permissions: Some(permissions), ..SetInode::default() };
    store.through(other, |store| store.park(chmod(0o600)));
    assert_eq!(store.call(Listen {}).unwrap().inodes, [inode]);
    let change = Some(LateChange { set: Some(chmod(0o644)), time: None });
    store.call(Publish { inode, change, releases_token: true, ..Publish::default() }).unwrap();
    assert!(matches!(store.answers.pop_front(), Some(Body::Inode(_))));
    assert_eq!(store.inode(inode).unwrap().mode, REGULAR | 0o600);

    for (before, after) in [(0o6755, 0o755), (0o6745, 0o2745)] {
        store.call(chmod(before)).unwrap();
        let owned = store.call(SetInode { inode, uid: Some(0), ..SetInode::default() }).unwrap();
        assert_eq!(owned.mode, REGULAR | after);
    }
}

#[test]
fn the_token_and_the_locks_of_a_silent_client_end_only_with_its_fence() {
    let (mut store, inode, other) = two_clients();
    store.lock(inode, 1, Kind::Exclusive, (0, 9)).unwrap();
    let silent = std::mem::replace(&mut store.session, other);
    store.take_over();
    for _ in 0..=SESSION_SILENT_MAX.as_secs() {
        let expected = if store.fenced.is_empty() { Err(Code::RangeLocked) } else { Ok(()) };
        assert_eq!(store.lock(inode, 1, Kind::Shared, (9, 9)), expected);
        store.idle(SECOND);
    }
    assert_eq!(store.fenced, [silent]);
    store.lock(inode, 1, Kind::Exclusive, (0, 9)).unwrap();
    store.call(TakeToken { inode }).unwrap();
}

#[test]
fn locks_split_and_join_as_posix_says() {
    let (mut store, inode, other) = two_clients();
    store.lock(inode, 1, Kind::Exclusive, (0, 9)).unwrap();
    store.lock(inode, 1, Kind::Exclusive, (10, u64::MAX)).unwrap();
    store.lock(inode, 1, Kind::None, (3, 4)).unwrap();
    store.lock(inode, 1, Kind::Shared, (5, 6)).unwrap();
    let mut in_the_way = |kind: Kind, at| {
        let lock = Some(Lock { kind: kind.into(), first: at, last: at, owner: 1, ..Lock::default() });
        let found = store.through(other, |store| store.call(TestLock { inode, lock })).unwrap();
        (found.kind() != Kind::None).then_some((found.first, found.last))
    };
    let found = [2, 3, 5, 9].map(|at| in_the_way(Kind::Exclusive, at));
    assert_eq!(
        (found, in_the_way(Kind::Shared, 5)),
        ([Some((0, 2)), None, Some((5, 6)), Some((7, u64::MAX))], None)
    );

    let lock = Some(Lock { kind: Kind::Exclusive.into(), owner: 2, ..Lock::default() });
    store.through(other, |store| store.park(SetLock { inode, lock, waits: true }));
    store.lock(inode, 1, Kind::None, (0, u64::MAX)).unwrap();
    assert!(matches!(store.answers.pop_front(), Some(Body::Inode(_))));
}

#[test]
fn cut_extents_are_reused_only_when_each_reader_knows_the_cut() {
    let (mut store, inode, other) = two_clients();
    let before = store.write(inode, (0..4u32).map(u64::from)).unwrap().version;
    assert_eq!(store.call(GetContent { inode, offset: 0 }).unwrap().extents.len(), 1);
    let after = store.call(Cut { inode, offset: PAGE, length: Some(PAGE) }).unwrap().inode.unwrap();
    let beat = Beat { open_files: [(inode, before)].into(), ..Beat::default() };
    assert_eq!(store.through(other, |store| store.call(beat)).unwrap().changed, std::slice::from_ref(&after));
    assert_eq!(store.freed_beside(other, Some((inode, before))), 0);
    assert!(store.freed_beside(other, Some((inode, after.version))) >= PAGE);

    store.unlink(ROOT, "file", false).unwrap();
    assert_eq!(store.freed_beside(other, Some((inode, after.version))), 0);
    assert_eq!((store.inode(inode).unwrap().links, store.used(ROOT)), (0, (3 * PAGE, 1)));
    assert!(store.freed_beside(other, None) >= 3 * PAGE);
    assert_eq!((store.inode(inode), store.used(ROOT)), (Err(Code::FileStale), (0, 0)));
}

#[test]
fn a_long_cut_shows_the_new_size_at_once_and_allows_no_write_until_its_end() {
    let mut store = Store::new();
    let inode = store.make(ROOT, "file", REGULAR).unwrap().id;
    store.write(inode, (0..PUBLISH_EXTENTS_MAX as u32).map(|page| u64::from(page) * 2)).unwrap();
    store.write(inode, [1 << 20].into_iter()).unwrap();
    let cut = Cut { inode, offset: 0, length: None };
    let first = store.call(cut).unwrap();
    assert_eq!((first.has_more, first.inode.unwrap().size_bytes), (true, 0));
    assert_eq!(store.write(inode, [1 << 21].into_iter()), Err(Code::Internal));
    assert!(!store.call(cut).unwrap().has_more);
    assert_eq!(store.used(ROOT), (0, 1));
}

/// They became dirty at once, while their client was still reading them.
#[test]
fn the_extents_of_a_refused_write_stay_with_its_session() {
    let mut store = Store::new();
    store.call(SetQuota { directory: ROOT, bytes_max: 3 * PAGE, files_max: 0, may_count: false }).unwrap();
    let inode = store.make(ROOT, "file", REGULAR).unwrap().id;
    assert_eq!(store.write(inode, (0..4u32).map(u64::from)), Err(Code::QuotaExceeded));
    assert_eq!((store.inode(inode).unwrap().size_bytes, store.used(ROOT).0), (0, 0));
    assert_eq!(store.take_dirty(), 0);
}
