//! Names, attributes and quotas of a file system.

use bytes::Bytes;
use xsan_formats::error::Code;
use xsan_meta_core::files::{ACCESS_ACL, DIRECTORY, REGULAR, ROOT};
use xsan_meta_core::proto::rename::Mode;
use xsan_meta_core::proto::{
    AssumedName, FindName, GetAttribute, GetInode, GetQuota, Inode, Link, ListNames, MakeName, Rename,
    Request, SetAttribute, SetInode, SetQuota, Unlink,
};

use crate::harness::Harness;

fn name(text: &str) -> Bytes {
    text.to_owned().into()
}

impl Harness {
    pub fn make(&mut self, directory: u64, text: &str, mode: u32) -> Result<Inode, Code> {
        self.call(MakeName {
            directory,
            name: name(text),
            mode,
            umask: 0o022,
            takes_token: true,
            ..MakeName::default()
        })
    }

    pub fn unlink(&mut self, directory: u64, text: &str, is_directory: bool) -> Result<(), Code> {
        self.call(Unlink { directory, name: name(text), is_directory }).map(drop)
    }

    pub fn inode(&mut self, inode: u64) -> Result<Inode, Code> {
        self.call(GetInode { inode })
    }

    /// The bytes and the inodes that the quota of an inode counts.
    pub fn used(&mut self, inode: u64) -> (u64, u64) {
        let quota = self.call(GetQuota { inode }).unwrap();
        (quota.used_bytes, quota.files)
    }

    fn mkdir(&mut self, directory: u64, text: &str) -> u64 {
        self.make(directory, text, DIRECTORY | 0o777).unwrap().id
    }

    fn rename(&mut self, from: (u64, &str), to: (u64, &str), mode: Mode) -> Result<(), Code> {
        let (directory, new_directory, mode) = (from.0, to.0, mode.into());
        self.call(Rename { directory, name: name(from.1), new_directory, new_name: name(to.1), mode })
            .map(drop)
    }

    fn find(&mut self, directory: u64, text: &str) -> Result<u64, Code> {
        Ok(self.call(FindName { directory, name: name(text) })?.id)
    }
}

/// The kernel of each host has found its own rename harmless.
#[test]
fn two_directories_cannot_move_below_each_other() {
    let mut harness = Harness::new();
    let (a, b) = (harness.mkdir(ROOT, "a"), harness.mkdir(ROOT, "b"));
    let below = harness.mkdir(a, "below");
    harness.rename((ROOT, "a"), (b, "a"), Mode::Replace).unwrap();
    assert_eq!(harness.rename((ROOT, "b"), (below, "b"), Mode::Replace), Err(Code::InvalidArgument));
    assert_eq!(harness.rename((a, "below"), (ROOT, "b"), Mode::Exchange), Err(Code::InvalidArgument));
    assert_eq!([ROOT, a, b].map(|id| harness.inode(id).unwrap().links), [3, 3, 3]);
}

#[test]
fn a_rename_follows_the_kinds_of_both_names() {
    let mut harness = Harness::new();
    let (full, empty) = (harness.mkdir(ROOT, "full"), harness.mkdir(ROOT, "empty"));
    let file = harness.make(full, "file", REGULAR).unwrap().id;
    harness.call(Link { inode: file, directory: full, name: name("same") }).unwrap();
    for (from, to, mode, result) in [
        ((full, "file"), (ROOT, "empty"), Mode::Replace, Err(Code::IsADirectory)),
        ((ROOT, "empty"), (full, "file"), Mode::Replace, Err(Code::NotADirectory)),
        ((ROOT, "empty"), (ROOT, "full"), Mode::Replace, Err(Code::DirectoryNotEmpty)),
        ((ROOT, "full"), (ROOT, "empty"), Mode::NoReplace, Err(Code::PathExists)),
        ((ROOT, "full"), (ROOT, "none"), Mode::Exchange, Err(Code::PathNotFound)),
        ((full, "file"), (full, "same"), Mode::Replace, Ok(())),
        ((full, "file"), (ROOT, "empty"), Mode::Exchange, Ok(())),
    ] {
        assert_eq!(harness.rename(from, to, mode), result, "{from:?} {to:?}");
    }
    assert_eq!((harness.find(ROOT, "empty"), harness.find(full, "file")), (Ok(file), Ok(empty)));
    assert_eq!([ROOT, full, file].map(|id| harness.inode(id).unwrap().links), [3, 3, 2]);
    assert_eq!(harness.inode(empty).unwrap().parent, full);
    harness.unlink(full, "file", true).unwrap();
    assert_eq!(
        (harness.find(empty, "a"), harness.find(full, "a")),
        (Err(Code::FileStale), Err(Code::PathNotFound))
    );
}

#[test]
fn a_listing_shows_each_name_that_stays_once() {
    let mut harness = Harness::new();
    ["d", "c", "b", "a"].into_iter().for_each(|text| drop(harness.make(ROOT, text, REGULAR).unwrap()));
    let first = harness.call(ListNames { directory: ROOT, after: 0, limit: 2 }).unwrap();
    harness.unlink(ROOT, "c", false).unwrap();
    harness.make(ROOT, "new", REGULAR).unwrap();
    harness.rename((ROOT, "new"), (ROOT, "d"), Mode::Replace).unwrap();
    harness.take_over();
    let rest = harness.call(ListNames { directory: ROOT, after: first.items[1].cookie, limit: 2 }).unwrap();
    assert_eq!((first.is_truncated, rest.is_truncated), (true, false));
    let names: Vec<Bytes> = first.items.into_iter().chain(rest.items).map(|item| item.name).collect();
    assert_eq!(names, ["d", "c", "b", "a"]);
}

#[test]
fn a_name_has_up_to_255_arbitrary_bytes() {
    let mut harness = Harness::new();
    let mut make = |name: Vec<u8>| {
        harness
            .call(MakeName { directory: ROOT, name: name.into(), mode: REGULAR, ..MakeName::default() })
            .map(drop)
    };
    assert_eq!((make(vec![0xff; 255]), make(vec![b'a'; 256])), (Ok(()), Err(Code::NameTooLong)));
    for wrong in ["", ".", "..", "a/b", "a\0"] {
        assert_eq!(make(wrong.into()), Err(Code::InvalidArgument), "{wrong:?}");
    }
}

#[test]
fn a_quota_counts_all_below_its_directory() {
    let mut harness = Harness::new();
    let outer = harness.mkdir(ROOT, "outer");
    harness.call(SetQuota { directory: outer, bytes_max: 0, files_max: 3, may_count: false }).unwrap();
    let inner = harness.mkdir(outer, "inner");
    harness.call(SetQuota { directory: inner, bytes_max: 0, files_max: 10, may_count: false }).unwrap();
    let plain = harness.mkdir(inner, "plain");
    let file = harness.make(plain, "a", REGULAR).unwrap().id;
    assert_eq!(harness.make(inner, "b", REGULAR), Err(Code::QuotaExceeded));
    assert_eq!(
        harness.call(SetQuota { directory: plain, bytes_max: 1, files_max: 0, may_count: false }),
        Err(Code::DirectoryNotEmpty)
    );
    assert_eq!(harness.rename((plain, "a"), (outer, "a"), Mode::Replace), Err(Code::QuotaCrossed));
    assert_eq!(harness.call(Link { inode: file, directory: ROOT, name: name("a") }), Err(Code::QuotaCrossed));
    assert_eq!([ROOT, outer, plain].map(|id| harness.used(id).1), [4, 3, 2]);
    harness.unlink(plain, "a", false).unwrap();
    for (directory, text) in [(inner, "plain"), (outer, "inner"), (ROOT, "outer")] {
        harness.unlink(directory, text, true).unwrap();
    }
    harness.rest();
    assert_eq!((harness.used(ROOT), b"INCUO".map(|table| harness.records(table))), ((0, 0), [1, 0, 0, 1, 0]));
}

/// Encodes the permissions of the owner, of user 7, of the group, of the mask and of others.
fn acl(permissions: [u8; 5]) -> Bytes {
    let entries = [1, 2, 4, 0x10, 0x20].into_iter().zip(permissions);
    [2, 0, 0, 0].into_iter().chain(entries.flat_map(|(tag, bits)| [tag, 0, bits, 0, 7, 0, 0, 0])).collect()
}

#[test]
fn a_default_acl_replaces_the_umask_and_the_mode_follows_the_mask() {
    let mut harness = Harness::new();
    let default = SetAttribute {
        inode: ROOT,
        name: name("system.posix_acl_default"),
        value: Some(acl([7, 7, 5, 7, 1])),
        ..SetAttribute::default()
    };
    harness.call(default.clone()).unwrap();
    let directory = harness.mkdir(ROOT, "directory");
    let file = harness.make(directory, "file", REGULAR | 0o666).unwrap();
    let get = GetAttribute { inode: file.id, name: ACCESS_ACL.into() };
    assert_eq!(
        (file.mode, harness.call(get.clone()).unwrap().bytes),
        (REGULAR | 0o660, acl([6, 7, 5, 6, 0]))
    );
    harness.call(SetInode { inode: file.id, permissions: Some(0o2414), ..SetInode::default() }).unwrap();
    assert_eq!(harness.call(get).unwrap().bytes, acl([4, 7, 5, 1, 4]));
    let access = SetAttribute { inode: file.id, name: ACCESS_ACL.into(), clears_setgid: true, ..default };
    assert_eq!(harness.call(access.clone()).unwrap().mode, REGULAR | 0o771);
    assert_eq!(
        harness.call(SetAttribute { value: Some(name("junk")), ..access }),
        Err(Code::InvalidArgument)
    );
    harness.unlink(directory, "file", false).unwrap();
    harness.unlink(ROOT, "directory", true).unwrap();
    harness.rest();
    assert_eq!(harness.records(b'X'), 1);
}

/// A mount removed a file of the directory that had its name a moment ago.
#[test]
fn a_change_acts_only_while_its_assumed_names_hold() {
    let mut harness = Harness::new();
    let old = harness.mkdir(ROOT, "work");
    let file = harness.make(old, "file", REGULAR).unwrap().id;
    let remove_through = |harness: &mut Harness, text: &str| {
        let assumed = vec![AssumedName { directory: ROOT, name: name(text), inode: old }];
        let request = harness.request(Unlink { directory: old, name: name("file"), is_directory: false });
        harness.send::<Unlink>(Request { assumed, ..request }).map(drop)
    };
    harness.rename((ROOT, "work"), (ROOT, "done"), Mode::Replace).unwrap();
    assert_eq!(remove_through(&mut harness, "work"), Err(Code::FileStale));
    harness.mkdir(ROOT, "work");
    assert_eq!(remove_through(&mut harness, "work"), Err(Code::FileStale));
    assert_eq!(harness.find(old, "file"), Ok(file));
    assert_eq!(remove_through(&mut harness, "done"), Ok(()));
}
