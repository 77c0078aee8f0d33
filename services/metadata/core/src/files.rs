//! Requests about a file system: its inodes here, and everything else in the modules below.
//!
//! The service checks no permissions: the kernel of a mount does. It takes all times from the client's clock.
//!
//! Invariants
//! - The links of an inode are its names. A directory has one name, and counts its `.` and the `..` of its directories.
//! - A file without links stays until no session has it open.
//! - Each quota counts exactly the inodes that name it, and those of the quotas below it. Files without links name the root.
//! - An inode names a quota that lies above all its names. That is the nearest one, except as `counting` describes.

pub mod acl;
mod attributes;
mod content;
pub(crate) mod counting;
mod locks;
mod mapping;
mod names;
mod quotas;
pub(crate) mod reclaim;

use std::time::Duration;

use xsan_formats::error::Code;
use xsan_formats::objects::RESTORE_MARK;
use xsan_formats::proto::ObjectStore;

use crate::error::{Fault, Stop};
use crate::keys;
use crate::proto::reply::Body as Answer;
use crate::proto::request::Body as Asked;
use crate::proto::{Done, FilesState, Inode, LateChange, MakeName, Refusal, SetInode, Time};
use crate::sessions::Sessions;
use crate::tables::Transaction;

pub use crate::check::{Report, check};
pub use attributes::{ACCESS_ACL, DEFAULT_ACL, attribute_flag};
pub(crate) use names::{check_assumed, oldest_name};

/// The inode of the root directory.
pub const ROOT: u64 = 1;
/// The bits of a mode that say the kind of an inode.
pub const KIND: u32 = 0o170_000;
/// A kind of inode.
pub const DIRECTORY: u32 = 0o040_000;
/// A kind of inode.
pub const REGULAR: u32 = 0o100_000;
/// A kind of inode.
pub const SYMLINK: u32 = 0o120_000;
/// Pipes, devices and sockets.
const SPECIAL: [u32; 4] = [0o010_000, CHARACTER_DEVICE, 0o060_000, 0o140_000];
const CHARACTER_DEVICE: u32 = 0o020_000;
const PERMISSIONS: u32 = 0o7777;
const SETGID: u32 = 0o2000;
const SETUID: u32 = 0o4000;
/// The bits with which a program runs as its owner or group.
pub const SET_IDS: u32 = SETUID | SETGID;
const GROUP_EXECUTES: u32 = 0o010;

impl Inode {
    /// Whether it is a directory.
    pub const fn is_directory(&self) -> bool {
        self.mode & KIND == DIRECTORY
    }

    /// Whether it is a regular file.
    pub const fn is_regular(&self) -> bool {
        self.mode & KIND == REGULAR
    }

    /// Sets the times for a write. It may be published late, so the time of the last change never goes back.
    pub fn on_written(&mut self, time: Time) {
        self.modified = Some(time);
        self.on_changed(Some(time));
    }

    /// The same for a change of its attributes.
    pub fn on_late_change(&mut self, change: &LateChange) {
        self.set(&change.set.unwrap_or_default());
        self.on_changed(change.time);
    }

    fn on_changed(&mut self, time: Option<Time>) {
        self.changed =
            [self.changed, time].into_iter().flatten().max_by_key(|time| (time.seconds, time.nanos));
    }

    fn set(&mut self, set: &SetInode) {
        if set.uid.or(set.gid).is_some() && !self.is_directory() {
            // As in Linux. The client may not know yet that the file has these bits.
            self.mode &= if self.mode & GROUP_EXECUTES == 0 { !SETUID } else { !SET_IDS };
        }
        self.mode =
            set.permissions.map_or(self.mode, |permissions| self.mode & KIND | permissions & PERMISSIONS);
        (self.uid, self.gid) = (set.uid.unwrap_or(self.uid), set.gid.unwrap_or(self.gid));
        (self.accessed, self.modified) = (set.accessed.or(self.accessed), set.modified.or(self.modified));
    }
}

impl From<Duration> for Time {
    /// Takes the time since 1970.
    fn from(since: Duration) -> Self {
        Self { seconds: since.as_secs().cast_signed(), nanos: since.subsec_nanos() }
    }
}

/// A file system during one transaction.
struct Tree<'a, 't> {
    txn: &'a mut Transaction<'t>,
    sessions: &'a mut Sessions,
    session: u64,
    time: Time,
}

fn refuse(code: Code, inode: u64) -> Stop {
    Refusal::new(code, format!("inode {inode}")).into()
}

fn invalid(inode: u64, reason: &str) -> Stop {
    Refusal::because(Code::InvalidArgument, format!("inode {inode}"), reason).into()
}

/// Carries out a request about files. `None`: it is about something else.
pub(crate) fn execute(
    txn: &mut Transaction,
    sessions: &mut Sessions,
    (session, time): (u64, Time),
    asked: &Asked,
) -> Option<Result<Answer, Stop>> {
    let mut tree = Tree { txn, sessions, session, time };
    let done = |()| Answer::Done(Done {});
    Some(match asked {
        Asked::FindName(find) => tree.find(find).map(Answer::Inode),
        Asked::GetInode(get) => tree.inode(get.inode).map(Answer::Inode),
        Asked::MakeName(make) => tree.make(make).map(Answer::Inode),
        Asked::Link(link) => tree.link(link).map(Answer::Inode),
        Asked::Unlink(unlink) => tree.unlink(unlink).map(done),
        Asked::Rename(rename) => tree.rename(rename).map(done),
        Asked::ListNames(list) => tree.list(list).map(Answer::Names),
        Asked::SetInode(set) => tree.set_inode(set).map(Answer::Inode),
        Asked::GetAttribute(get) => tree.get_attribute(get).map(Answer::Data),
        Asked::ListAttributes(list) => tree.list_attributes(list.inode).map(Answer::AttributeNames),
        Asked::SetAttribute(set) => tree.set_attribute(set).map(Answer::Inode),
        Asked::GetQuota(get) => tree.quota_of(get.inode).map(Answer::Quota),
        Asked::SetQuota(set) => tree.set_quota(set).map(Answer::Quota),
        Asked::DescribeFiles(_) => tree.describe().map(Answer::Files),
        Asked::GetContent(get) => tree.get_content(get).map(Answer::Content),
        Asked::TakeToken(take) => tree.take_delegation(take.inode).map(Answer::Content),
        Asked::Publish(publish) => tree.publish(publish).map(Answer::Inode),
        Asked::ReleaseTokens(release) => tree.release_delegations(&release.inodes).map(done),
        Asked::Cut(cut) => tree.cut(cut).map(Answer::Cut),
        Asked::SetLock(set) => tree.set_lock(set).map(Answer::Inode),
        Asked::TestLock(test) => tree.test_lock(test).map(Answer::Lock),
        Asked::MakeUnnamed(make) => {
            tree.make_unnamed(&make.file.clone().unwrap_or_default()).map(Answer::Inode)
        }
        Asked::RenameOver(over) => tree.rename_over(over).map(done),
        Asked::ListLocks(list) => tree.list_locks(list.from_inode).map(Answer::Locks),
        Asked::TakeMapping(take) => tree.take_mapping(take).map(Answer::Inode),
        Asked::ReleaseMapping(release) => tree.release_mapping(release.inode).map(done),
        _ => return None,
    })
}

/// Reads an inode. The root needs no record until its first change.
pub(crate) fn load(txn: &Transaction, id: u64) -> Result<Option<Inode>, Fault> {
    let root = || Inode { id, mode: DIRECTORY | 0o755, links: 2, parent: id, quota: id, ..Inode::default() };
    Ok(txn.get(&keys::inode(id))?.or_else(|| (id == ROOT).then(root)))
}

/// Gives the root of a new file system its times and its first owner, and the mark of a restore that has created it.
pub(crate) fn create_root(
    txn: &mut Transaction,
    sessions: &mut Sessions,
    store: &ObjectStore,
) -> Result<(), Fault> {
    let Some(root) = load(txn, ROOT)?.filter(|root| root.accessed.is_none()) else { return Ok(()) };
    let (time, uid, gid) =
        (Duration::from_millis(store.created_unix_ms).into(), store.root_uid, store.root_gid);
    let (modified, changed) = (root.modified.or(Some(time)), root.changed.or(Some(time)));
    txn.put(keys::inode(ROOT), &Inode { accessed: Some(time), modified, changed, uid, gid, ..root });
    if store.is_restored {
        let (name, mode) = (RESTORE_MARK.into(), REGULAR | 0o644);
        let mark = MakeName { directory: ROOT, name, mode, uid, gid, ..MakeName::default() };
        // A new root has no name and no quota that could refuse it.
        if let Err(Stop::Failed(fault)) = (Tree { txn, sessions, session: 0, time }).make(&mark) {
            return Err(fault);
        }
    }
    Ok(())
}

impl Tree<'_, '_> {
    fn inode(&self, id: u64) -> Result<Inode, Stop> {
        load(self.txn, id)?.ok_or_else(|| refuse(Code::FileStale, id))
    }

    fn directory(&self, id: u64) -> Result<Inode, Stop> {
        Some(self.inode(id)?).filter(Inode::is_directory).ok_or_else(|| refuse(Code::NotADirectory, id))
    }

    fn save(&mut self, inode: &Inode) {
        self.txn.put(keys::inode(inode.id), inode);
    }

    /// Saves an inode whose attributes have changed.
    fn save_changed(&mut self, mut inode: Inode) -> Inode {
        inode.changed = Some(self.time);
        self.save(&inode);
        inode
    }

    /// Whether a session has not ended. The delegations and locks of the others are void.
    fn is_alive(&self, session: u64) -> Result<bool, Fault> {
        Ok(self.txn.get::<()>(&keys::with(keys::SESSIONS, session))?.is_some())
    }

    fn set_inode(&mut self, set: &SetInode) -> Result<Inode, Stop> {
        let mut inode = self.inode(set.inode)?;
        self.await_late_change(&inode)?;
        inode.set(set);
        if set.permissions.is_some() {
            self.on_new_mode(&inode)?;
        }
        Ok(self.save_changed(inode))
    }

    /// Lets a request wait while another session has the delegation of a file, and recalls that.
    fn await_delegation(&mut self, inode: &Inode) -> Result<(), Stop> {
        if inode.writer != self.session && self.is_alive(inode.writer)? {
            self.sessions.recall(inode.writer, inode.id);
            return Err(refuse(Code::Busy, inode.id));
        }
        Ok(())
    }

    /// The writer of an empty file may hold back a change of its attributes, which would undo a later one.
    fn await_late_change(&mut self, inode: &Inode) -> Result<(), Stop> {
        if inode.size_bytes == 0 { self.await_delegation(inode) } else { Ok(()) }
    }

    /// The caller saves the inode.
    fn change_late(&mut self, inode: &mut Inode, change: Option<&LateChange>) -> Result<(), Fault> {
        let Some(change) = change else { return Ok(()) };
        inode.on_late_change(change);
        self.on_new_mode(inode)
    }

    fn describe(&self) -> Result<FilesState, Stop> {
        Ok(FilesState { root: Some(self.quota_of(ROOT)?), clients: self.sessions.clients() })
    }
}
