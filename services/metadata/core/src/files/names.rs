//! Directories. Each name has two records: one to find it, and one under its cookie to list it.
//!
//! Invariant: the cookies of a directory only grow. So a listing shows each name that stays exactly once.

use bytes::Bytes;
use xsan_formats::error::Code;

use super::{CHARACTER_DEVICE, DIRECTORY, KIND, PERMISSIONS, REGULAR, ROOT, SETGID, SPECIAL, SYMLINK, Tree};
use super::{invalid, load, reclaim, refuse};
use crate::error::{Fault, Stop};
use crate::keys::{self, LAST_INODE, ORPHANS, QUOTAS};
use crate::limits::{DOT_DOT_COOKIE, LINKS_MAX, NAME_BYTES_MAX, PAGE_ITEMS_MAX, TARGET_BYTES_MAX};
use crate::proto::rename::Mode;
use crate::proto::{
    AssumedName, Cookie, FindName, Inode, Link, ListNames, MakeName, Name, Names, Refusal, Rename,
    RenameOver, Unlink, names,
};
use crate::tables::Transaction;

/// A listing ends after about this many bytes, because targets of links may be long.
const PAGE_BYTES_MAX: usize = 512 << 10;

fn about(code: Code, name: &[u8]) -> Stop {
    Refusal::new(code, String::from_utf8_lossy(&name[..name.len().min(NAME_BYTES_MAX)])).into()
}

/// Refuses a request whose mount, of release 0.4.0, has followed a name that no longer holds.
pub fn check_assumed(txn: &Transaction, assumed: &[AssumedName]) -> Result<(), Stop> {
    let mut stale = Vec::new();
    for one in assumed {
        let found = txn.get::<Name>(&keys::name(one.directory, &one.name))?;
        stale.extend(found.is_none_or(|found| found.inode != one.inode).then(|| one.clone()));
    }
    let Some(first) = stale.first().map(|first| format!("inode {}", first.inode)) else { return Ok(()) };
    Err(Refusal { stale, ..Refusal::new(Code::FileStale, first) }.into())
}

/// The name that a listing of the root shows first.
pub fn oldest_name(txn: &Transaction) -> Result<Option<Bytes>, Fault> {
    let table = keys::cookies(ROOT);
    Ok(txn.first::<Cookie>(&table, &table)?.map(|(_, cookie)| cookie.name))
}

impl Tree<'_, '_> {
    fn name(&self, directory: u64, name: &[u8]) -> Result<Option<Name>, Stop> {
        if name.len() > NAME_BYTES_MAX {
            return Err(about(Code::NameTooLong, name));
        } else if matches!(name, b"" | b"." | b"..") || name.iter().any(|byte| matches!(byte, b'/' | 0)) {
            return Err(invalid(directory, "a name is not empty, . or .., and has no slash or zero byte"));
        }
        Ok(self.txn.get(&keys::name(directory, name))?)
    }

    /// Returns the inode of a name.
    fn named(&self, directory: u64, name: &[u8]) -> Result<Option<Inode>, Stop> {
        let load = |name: Name| load(self.txn, name.inode)?.ok_or(Fault::Record { kind: 'N' });
        Ok(self.name(directory, name)?.map(load).transpose()?)
    }

    fn existing(&self, directory: u64, name: &[u8]) -> Result<Inode, Stop> {
        let Some(inode) = self.named(directory, name)? else {
            self.directory(directory)?;
            return Err(about(Code::PathNotFound, name));
        };
        Ok(inode)
    }

    pub(super) fn is_empty(&self, directory: u64) -> Result<bool, Fault> {
        Ok(self.txn.first_key(&keys::cookies(directory), &[])?.is_none())
    }

    /// Gives a name to an inode, or takes it away. Does not count the links of that inode.
    ///
    /// A replaced name keeps its cookie, so that a listing in progress does not miss it.
    /// The request waits while another session may have the earlier name in its cache.
    fn set_name(&mut self, directory: u64, name: &Bytes, inode: Option<&Inode>) -> Result<(), Stop> {
        let mut directory = self.directory(directory)?;
        let earlier = self.name(directory.id, name)?;
        if earlier.is_some() && self.sessions.leases.recall(self.session, directory.id) {
            return Err(refuse(Code::Busy, directory.id));
        }
        let was_directory = self.named(directory.id, name)?.is_some_and(|earlier| earlier.is_directory());
        directory.links -= u32::from(was_directory);
        if inode.is_some_and(Inode::is_directory) {
            directory.links = one_more_link(&directory)?;
        }
        let cookie = earlier.map(|earlier| earlier.cookie).unwrap_or_else(|| {
            directory.last_cookie = directory.last_cookie.max(DOT_DOT_COOKIE) + 1;
            directory.last_cookie
        });
        let (by_name, by_cookie) =
            (keys::name(directory.id, name), keys::with(&keys::cookies(directory.id), cookie));
        if let Some(inode) = inode {
            self.txn.put(by_name, &Name { inode: inode.id, cookie });
            self.txn.put(by_cookie, &Cookie { name: name.clone(), inode: inode.id });
        } else {
            self.txn.delete(by_name);
            self.txn.delete(by_cookie);
        }
        directory.modified = Some(self.time);
        self.save_changed(directory);
        Ok(())
    }

    pub(super) fn find(&self, find: &FindName) -> Result<Inode, Stop> {
        self.existing(find.directory, &find.name)
    }

    pub(super) fn make(&mut self, make: &MakeName) -> Result<Inode, Stop> {
        let directory = self.directory(make.directory)?;
        if self.name(directory.id, &make.name)?.is_some() {
            return Err(about(Code::PathExists, &make.name));
        }
        let inode = self.new_inode(&directory, make)?;
        self.charge(directory.quota, 0, 1)?;
        self.set_name(directory.id, &make.name, Some(&inode))?;
        Ok(self.save_changed(inode))
    }

    pub(super) fn make_unnamed(&mut self, make: &MakeName) -> Result<Inode, Stop> {
        let inode = self.new_inode(&self.directory(make.directory)?, make)?;
        if !inode.is_regular() {
            return Err(invalid(make.directory, "only a regular file can be made without a name"));
        }
        self.charge(ROOT, 0, 1)?;
        self.txn.put_number(keys::with(ORPHANS, inode.id), self.txn.position());
        Ok(self.save_changed(Inode { links: 0, quota: ROOT, is_unnamed: true, ..inode }))
    }

    /// The caller counts and saves it.
    fn new_inode(&mut self, directory: &Inode, make: &MakeName) -> Result<Inode, Stop> {
        let kind = make.mode & KIND;
        if make.target.len() > TARGET_BYTES_MAX {
            return Err(about(Code::NameTooLong, &make.name));
        } else if ![DIRECTORY, REGULAR, SYMLINK].contains(&kind) && !SPECIAL.contains(&kind)
            || (kind == SYMLINK) == make.target.is_empty()
        {
            return Err(invalid(directory.id, "the new inode has no known kind, or a link has no target"));
        }
        let (id, time) = (self.txn.number(LAST_INODE)?.unwrap_or(ROOT) + 1, Some(self.time));
        self.txn.put_number(LAST_INODE.to_vec(), id);
        let mut inode = Inode {
            id,
            mode: make.mode & (KIND | PERMISSIONS),
            uid: make.uid,
            gid: if directory.mode & SETGID == 0 { make.gid } else { directory.gid },
            links: 1,
            size_bytes: make.target.len() as u64,
            accessed: time,
            modified: time,
            device: make.device,
            target: make.target.clone(),
            parent: directory.id,
            quota: directory.quota,
            version: self.txn.position(),
            writer: if make.takes_token { self.session } else { 0 },
            mapper: if make.takes_mapping { self.session } else { 0 },
            ..Inode::default()
        };
        if kind == DIRECTORY {
            (inode.links, inode.mode) = (2, inode.mode | directory.mode & SETGID);
        }
        if kind == SYMLINK {
            inode.mode |= 0o777;
        } else if !self.inherit_acl(directory, &mut inode)? {
            inode.mode &= !(make.umask & 0o777);
        }
        Ok(inode)
    }

    pub(super) fn link(&mut self, link: &Link) -> Result<Inode, Stop> {
        let (mut inode, directory) = (self.inode(link.inode)?, self.directory(link.directory)?);
        self.await_count(directory.id)?;
        if self.name(directory.id, &link.name)?.is_some() {
            return Err(about(Code::PathExists, &link.name));
        } else if inode.is_directory() {
            return Err(refuse(Code::IsADirectory, inode.id));
        } else if std::mem::take(&mut inode.is_unnamed) {
            let bytes = inode.used_bytes.cast_signed();
            super::quotas::count(self.txn, ROOT, -bytes, -1)?;
            self.charge(directory.quota, bytes, 1)?;
            self.txn.delete(keys::with(ORPHANS, inode.id));
            inode.quota = directory.quota;
        } else if inode.links == 0 {
            return Err(refuse(Code::FileStale, inode.id));
        } else if !self.may_link(&inode, &directory)? {
            return Err(about(Code::QuotaCrossed, &link.name));
        }
        (inode.links, inode.parent) = (one_more_link(&inode)?, directory.id);
        self.set_name(directory.id, &link.name, Some(&inode))?;
        Ok(self.save_changed(inode))
    }

    /// Refuses to remove a name, unless its inode is of the expected kind and has no names below it.
    fn check_removable(&self, inode: &Inode, name: &[u8], expects_directory: bool) -> Result<(), Stop> {
        match (inode.is_directory(), expects_directory) {
            (true, false) => Err(about(Code::IsADirectory, name)),
            (false, true) => Err(about(Code::NotADirectory, name)),
            (true, true) if !self.is_empty(inode.id)? => Err(about(Code::DirectoryNotEmpty, name)),
            _ => Ok(()),
        }
    }

    pub(super) fn unlink(&mut self, unlink: &Unlink) -> Result<(), Stop> {
        let inode = self.existing(unlink.directory, &unlink.name)?;
        self.check_removable(&inode, &unlink.name, unlink.is_directory)?;
        if inode.links > 1 && !inode.is_directory() {
            self.await_count(unlink.directory)?;
        }
        self.set_name(unlink.directory, &unlink.name, None)?;
        self.drop_link(inode)
    }

    /// An inode has lost a name.
    fn drop_link(&mut self, mut inode: Inode) -> Result<(), Stop> {
        inode.links = if inode.is_directory() { 0 } else { inode.links - 1 };
        if inode.links == 0 {
            let (quota, bytes) = (super::quotas::counting(self.txn, &inode)?, inode.used_bytes.cast_signed());
            self.charge(quota, -bytes, -1)?;
            if inode.quota == inode.id {
                self.txn.delete(keys::with(QUOTAS, inode.id));
            }
            // Its directory may be removed before it.
            inode.quota = ROOT;
            super::quotas::count(self.txn, ROOT, bytes, 1)?;
            if !inode.is_regular() {
                return Ok(reclaim::remove_inode(self.txn, &inode)?);
            }
            self.txn.put_number(keys::with(ORPHANS, inode.id), self.txn.position());
        }
        self.save_changed(inode);
        Ok(())
    }

    /// Refuses to move a directory below itself.
    fn check_outside(&self, moved: &Inode, mut directory: u64) -> Result<(), Stop> {
        while moved.is_directory() && directory != ROOT && directory != moved.parent {
            if directory == moved.id {
                return Err(invalid(moved.id, "a directory cannot move below itself"));
            }
            directory = self.directory(directory)?.parent;
        }
        Ok(())
    }

    fn on_moved(&mut self, inode: u64, directory: u64) -> Result<(), Stop> {
        let inode = self.inode(inode)?;
        self.save_changed(Inode { parent: directory, ..inode });
        Ok(())
    }

    pub(super) fn rename(&mut self, rename: &Rename) -> Result<(), Stop> {
        let (from, to) = (self.directory(rename.directory)?, self.directory(rename.new_directory)?);
        self.await_count(from.id)?;
        self.await_count(to.id)?;
        let (moved, other) = (self.existing(from.id, &rename.name)?, self.named(to.id, &rename.new_name)?);
        match (&other, rename.mode()) {
            (Some(_), Mode::NoReplace) => return Err(about(Code::PathExists, &rename.new_name)),
            (None, Mode::Exchange) => return Err(about(Code::PathNotFound, &rename.new_name)),
            (Some(other), _) if other.id == moved.id => return Ok(()),
            _ if from.quota != to.quota => return Err(about(Code::QuotaCrossed, &rename.new_name)),
            _ => self.check_outside(&moved, to.id)?,
        }
        let exchanged = other.as_ref().filter(|_| rename.mode() == Mode::Exchange);
        match (exchanged, &other) {
            (Some(other), _) => self.check_outside(other, from.id)?,
            (None, Some(other)) => self.check_removable(other, &rename.new_name, moved.is_directory())?,
            (None, None) => {}
        }
        // One after the other, the first directory could have a new lease when the second one is free.
        if other.is_some() && self.sessions.leases.recall(self.session, to.id) {
            self.sessions.leases.recall(self.session, from.id);
            return Err(refuse(Code::Busy, to.id));
        }
        self.set_name(from.id, &rename.name, exchanged)?;
        self.set_name(to.id, &rename.new_name, Some(&moved))?;
        self.on_moved(moved.id, to.id)?;
        match (exchanged, &other) {
            (Some(other), _) => self.on_moved(other.id, from.id),
            (None, Some(other)) => self.drop_link(other.clone()),
            (None, None) => Ok(()),
        }
    }

    pub(super) fn rename_over(&mut self, over: &RenameOver) -> Result<(), Stop> {
        let (rename, &RenameOver { uid, gid, .. }) = (over.rename.clone().unwrap_or_default(), over);
        self.rename(&rename)?;
        // A rename between two names of one inode changes nothing.
        if self.name(rename.directory, &rename.name)?.is_none() {
            let Rename { directory, name, .. } = rename;
            self.make(&MakeName {
                directory,
                name,
                mode: CHARACTER_DEVICE,
                uid,
                gid,
                ..MakeName::default()
            })?;
        }
        Ok(())
    }

    pub(super) fn list(&self, list: &ListNames) -> Result<Names, Stop> {
        let table = keys::cookies(list.directory);
        let mut page = Names { directory: Some(self.directory(list.directory)?), ..Names::default() };
        let (mut after, mut bytes) = (list.after, 0);
        while let Some((key, Cookie { name, inode })) =
            self.txn.first(&table, &keys::behind(&keys::with(&table, after)))?
        {
            if page.items.len() >= list.limit.clamp(1, PAGE_ITEMS_MAX) as usize || bytes >= PAGE_BYTES_MAX {
                page.is_truncated = true;
                break;
            }
            let inode = load(self.txn, inode)?.ok_or(Fault::Record { kind: 'C' })?;
            (after, bytes) = (keys::last_number(&key), bytes + name.len() + inode.target.len());
            page.items.push(names::Item { name, cookie: after, inode: Some(inode) });
        }
        Ok(page)
    }
}

fn one_more_link(inode: &Inode) -> Result<u32, Stop> {
    if inode.links < LINKS_MAX { Ok(inode.links + 1) } else { Err(refuse(Code::FileLimitReached, inode.id)) }
}
