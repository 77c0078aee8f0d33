//! Files that two clients use: delegations, locks, and the reuse of space.

use std::time::Duration;

use xsan_formats::error::Code;
use xsan_meta_core::Call;
use xsan_meta_core::files::{REGULAR, ROOT};
use xsan_meta_core::limits::{PAGE, PARKED_MAX, PUBLISH_EXTENTS_MAX, SESSION_SILENT_MAX};
use xsan_meta_core::proto::lock::Kind;
use xsan_meta_core::proto::reply::Body;
use xsan_meta_core::proto::{
    Beat, Cut, FileExtent, GetContent, Inode, KeepMapping, LateChange, Listen, Lock, OpenSession, Publish,
    ReleaseMapping, ReleaseTokens, SetInode, SetLock, SetQuota, TakeMapping, TakeToken, TestLock, Time,
};

use crate::harness::Harness;

const SECOND: Duration = Duration::from_secs(1);

/// Returns an object store with a file whose delegation its session has, and a second session.
fn two_clients() -> (Harness, u64, u64) {
    let mut harness = Harness::new();
    let file = harness.make(ROOT, "file", REGULAR).unwrap().id;
    let other = harness.call(OpenSession { node: 2, ..OpenSession::default() }).unwrap().session;
    (harness, file, other)
}

impl Harness {
    pub fn through<T>(&mut self, session: u64, work: impl FnOnce(&mut Self) -> T) -> T {
        let own = std::mem::replace(&mut self.session, session);
        let result = work(self);
        self.session = own;
        result
    }

    /// Sends a request that gets no answer yet.
    pub fn park(&mut self, call: impl Call) {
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
        self.through(other, |harness| harness.call(beat)).unwrap();
        self.take_dirty()
    }

    fn lock(&mut self, inode: u64, owner: u64, kind: Kind, (first, last): (u64, u64)) -> Result<(), Code> {
        let lock = Some(Lock { kind: kind.into(), first, last, owner, ..Lock::default() });
        self.call(SetLock { inode, lock, waits: false }).map(drop)
    }
}

#[test]
fn a_delegation_is_recalled_and_goes_to_the_waiting_client() {
    let (mut harness, inode, other) = two_clients();
    assert_eq!(
        harness.through(other, |harness| harness.write(inode, (0..1u32).map(u64::from)).map(drop)).ok(),
        None
    );
    harness.through(other, |harness| harness.park(TakeToken { inode }));
    assert_eq!(harness.call(Listen::default()).unwrap().inodes, [inode]);
    harness.call(ReleaseTokens { inodes: vec![inode, inode + 1] }).unwrap();
    let Some(Body::Content(content)) = harness.answers.pop_front() else {
        panic!("the delegation has not moved")
    };
    assert_eq!(content.inode.unwrap().writer, other);
    harness.call(ReleaseTokens { inodes: vec![inode] }).unwrap();
    harness.take_over();
    harness.park(TakeToken { inode });
    harness.idle(PARKED_MAX);
    assert!(
        matches!(harness.answers.pop_front(), Some(Body::Refusal(refusal)) if refusal.reason() == Code::Busy)
    );
}

/// A `chmod` that went with the first data undid a later one of another host.
#[test]
fn a_change_of_attributes_follows_the_one_that_the_writer_holds_back() {
    let (mut harness, inode, other) = two_clients();
    let chmod = |permissions| SetInode { inode, permissions: Some(permissions), ..SetInode::default() };
    harness.through(other, |harness| harness.park(chmod(0o600)));
    assert_eq!(harness.call(Listen::default()).unwrap().inodes, [inode]);
    let change = Some(LateChange { set: Some(chmod(0o644)), time: None });
    harness.call(Publish { inode, change, releases_token: true, ..Publish::default() }).unwrap();
    assert!(matches!(harness.answers.pop_front(), Some(Body::Inode(_))));
    assert_eq!(harness.inode(inode).unwrap().mode, REGULAR | 0o600);

    for (before, after) in [(0o6755, 0o755), (0o6745, 0o2745)] {
        harness.call(chmod(before)).unwrap();
        let owned = harness.call(SetInode { inode, uid: Some(0), ..SetInode::default() }).unwrap();
        assert_eq!(owned.mode, REGULAR | after);
    }
}

#[test]
fn the_delegation_and_the_locks_of_a_silent_client_end_only_with_its_fence() {
    let (mut harness, inode, other) = two_clients();
    harness.lock(inode, 1, Kind::Exclusive, (0, 9)).unwrap();
    let silent = std::mem::replace(&mut harness.session, other);
    harness.take_over();
    for _ in 0..=SESSION_SILENT_MAX.as_secs() {
        let expected = if harness.fenced.is_empty() { Err(Code::RangeLocked) } else { Ok(()) };
        assert_eq!(harness.lock(inode, 1, Kind::Shared, (9, 9)), expected);
        harness.idle(SECOND);
    }
    assert_eq!(harness.fenced, [silent]);
    harness.lock(inode, 1, Kind::Exclusive, (0, 9)).unwrap();
    harness.call(TakeToken { inode }).unwrap();
}

#[test]
fn locks_split_and_join_as_posix_says() {
    let (mut harness, inode, other) = two_clients();
    harness.lock(inode, 1, Kind::Exclusive, (0, 9)).unwrap();
    harness.lock(inode, 1, Kind::Exclusive, (10, u64::MAX)).unwrap();
    harness.lock(inode, 1, Kind::None, (3, 4)).unwrap();
    harness.lock(inode, 1, Kind::Shared, (5, 6)).unwrap();
    let mut in_the_way = |kind: Kind, at| {
        let lock = Some(Lock { kind: kind.into(), first: at, last: at, owner: 1, ..Lock::default() });
        let found = harness.through(other, |harness| harness.call(TestLock { inode, lock })).unwrap();
        (found.kind() != Kind::None).then_some((found.first, found.last))
    };
    let found = [2, 3, 5, 9].map(|at| in_the_way(Kind::Exclusive, at));
    assert_eq!(
        (found, in_the_way(Kind::Shared, 5)),
        ([Some((0, 2)), None, Some((5, 6)), Some((7, u64::MAX))], None)
    );

    let lock = Some(Lock { kind: Kind::Exclusive.into(), owner: 2, ..Lock::default() });
    harness.through(other, |harness| harness.park(SetLock { inode, lock, waits: true }));
    harness.lock(inode, 1, Kind::None, (0, u64::MAX)).unwrap();
    assert!(matches!(harness.answers.pop_front(), Some(Body::Inode(_))));
}

#[test]
fn cut_extents_are_reused_only_when_each_reader_knows_the_cut() {
    let (mut harness, inode, other) = two_clients();
    let before = harness.write(inode, (0..4u32).map(u64::from)).unwrap().version;
    assert_eq!(harness.call(GetContent { inode, offset: 0 }).unwrap().extents.len(), 1);
    let after = harness.call(Cut { inode, offset: PAGE, length: Some(PAGE) }).unwrap().inode.unwrap();
    let beat = Beat { open_files: [(inode, before)].into(), ..Beat::default() };
    assert_eq!(
        harness.through(other, |harness| harness.call(beat)).unwrap().changed,
        std::slice::from_ref(&after)
    );
    assert_eq!(harness.freed_beside(other, Some((inode, before))), 0);
    assert!(harness.freed_beside(other, Some((inode, after.version))) >= PAGE);

    harness.unlink(ROOT, "file", false).unwrap();
    assert_eq!(harness.freed_beside(other, Some((inode, after.version))), 0);
    assert_eq!((harness.inode(inode).unwrap().links, harness.used(ROOT)), (0, (3 * PAGE, 1)));
    assert!(harness.freed_beside(other, None) >= 3 * PAGE);
    assert_eq!((harness.inode(inode), harness.used(ROOT)), (Err(Code::FileStale), (0, 0)));
}

#[test]
fn a_long_cut_shows_the_new_size_at_once_and_allows_no_write_until_its_end() {
    let mut harness = Harness::new();
    let inode = harness.make(ROOT, "file", REGULAR).unwrap().id;
    harness.write(inode, (0..PUBLISH_EXTENTS_MAX as u32).map(|page| u64::from(page) * 2)).unwrap();
    harness.write(inode, [1 << 20].into_iter()).unwrap();
    let cut = Cut { inode, offset: 0, length: None };
    let first = harness.call(cut).unwrap();
    assert_eq!((first.has_more, first.inode.unwrap().size_bytes), (true, 0));
    assert_eq!(harness.write(inode, [1 << 21].into_iter()), Err(Code::Internal));
    assert!(!harness.call(cut).unwrap().has_more);
    assert_eq!(harness.used(ROOT), (0, 1));
}

/// They became dirty at once, while their client was still reading them.
#[test]
fn the_extents_of_a_refused_write_stay_with_its_session() {
    let mut harness = Harness::new();
    harness.call(SetQuota { directory: ROOT, bytes_max: 3 * PAGE, files_max: 0, may_count: false }).unwrap();
    let inode = harness.make(ROOT, "file", REGULAR).unwrap().id;
    assert_eq!(harness.write(inode, (0..4u32).map(u64::from)), Err(Code::QuotaExceeded));
    assert_eq!((harness.inode(inode).unwrap().size_bytes, harness.used(ROOT).0), (0, 0));
    assert_eq!(harness.take_dirty(), 0);
}

#[test]
fn one_session_at_a_time_may_map_a_file() {
    let (mut harness, inode, other) = two_clients();
    let (own, take) = (harness.session, TakeMapping { inode, only_asks: false });
    let mapper = |answer| match answer {
        Some(Body::Inode(inode)) => Ok(inode.mapper),
        Some(Body::Refusal(refusal)) => Err(refusal.reason()),
        answer => panic!("{answer:?}"),
    };
    assert_eq!(harness.call(take).unwrap().mapper, own);
    harness.take_over();
    harness.through(other, |harness| harness.park(take));
    assert_eq!(harness.call(Listen::default()).unwrap().mappings, [inode]);
    harness.call(KeepMapping { inode }).unwrap();
    assert_eq!(mapper(harness.answers.pop_front()), Ok(own));

    // That answer does not hold for a later request, and a silent holder keeps its right.
    harness.idle(SECOND);
    harness.through(other, |harness| harness.park(take));
    harness.idle(PARKED_MAX);
    assert_eq!(mapper(harness.answers.pop_front()), Err(Code::RangeLocked));

    harness.through(other, |harness| harness.park(take));
    harness.call(ReleaseMapping { inode }).unwrap();
    assert_eq!(mapper(harness.answers.pop_front()), Ok(other));

    for _ in 0..=SESSION_SILENT_MAX.as_secs() {
        harness.call(Beat::default()).unwrap();
        harness.idle(SECOND);
    }
    assert_eq!(harness.fenced, [other]);
    assert_eq!(harness.call(TakeMapping { only_asks: true, ..take }).unwrap().mapper, 0);
}
