//! Advisory locks of byte ranges. One record has all locks of a file.
//!
//! The locks of an ended session are void. The next change of the record drops them.

use xsan_formats::error::Code;

use super::{Tree, invalid, refuse};
use crate::error::Stop;
use crate::keys::{self, LOCKS};
use crate::limits::LOCKS_MAX;
use crate::proto::lock::Kind;
use crate::proto::{FileLocks, Inode, Lock, Locks, SetLock, TestLock};

impl Lock {
    fn has_owner_of(&self, other: &Self) -> bool {
        (self.session, self.owner) == (other.session, other.owner)
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Whether it keeps another lock from being granted.
    pub fn blocks(&self, wanted: &Self) -> bool {
        let is_exclusive = [self.kind(), wanted.kind()].contains(&Kind::Exclusive);
        wanted.kind() != Kind::None && is_exclusive && !self.has_owner_of(wanted) && self.overlaps(wanted)
    }
}

/// Returns the locks after `new` has replaced those of its owner. It joins its neighbours of the same kind.
fn replace(locks: Vec<Lock>, mut new: Lock) -> Vec<Lock> {
    let (wanted, mut kept) = (new, Vec::new());
    let around = Lock { first: new.first.saturating_sub(1), last: new.last.saturating_add(1), ..new };
    for lock in locks {
        if lock.has_owner_of(&wanted) && lock.kind == wanted.kind && lock.overlaps(&around) {
            (new.first, new.last) = (new.first.min(lock.first), new.last.max(lock.last));
        } else if lock.has_owner_of(&wanted) && lock.overlaps(&wanted) {
            kept.extend((lock.first < wanted.first).then(|| Lock { last: wanted.first - 1, ..lock }));
            kept.extend((lock.last > wanted.last).then(|| Lock { first: wanted.last + 1, ..lock }));
        } else {
            kept.push(lock);
        }
    }
    kept.extend((new.kind() != Kind::None).then_some(new));
    kept
}

impl Tree<'_, '_> {
    /// Returns the locks of a file, and the wanted one with its session.
    fn locks(&self, inode: u64, wanted: Option<Lock>) -> Result<(Vec<Lock>, Lock), Stop> {
        let wanted = wanted
            .filter(|lock| lock.first <= lock.last)
            .ok_or_else(|| invalid(inode, "a lock has no range"))?;
        Ok((self.held(inode)?, Lock { session: self.session, ..wanted }))
    }

    fn held(&self, inode: u64) -> Result<Vec<Lock>, Stop> {
        let mut locks = Vec::new();
        for lock in self.txn.get::<Locks>(&keys::with(LOCKS, inode))?.unwrap_or_default().locks {
            locks.extend((lock.session == self.session || self.is_alive(lock.session)?).then_some(lock));
        }
        Ok(locks)
    }

    /// The file may have void locks only.
    pub(super) fn list_locks(&self, from_inode: u64) -> Result<FileLocks, Stop> {
        let Some(key) = self.txn.first_key(LOCKS, &keys::with(LOCKS, from_inode))? else {
            return Ok(FileLocks::default());
        };
        let id = keys::last_number(&key);
        Ok(FileLocks { inode: Some(self.inode(id)?), held: self.held(id)?, wanted: self.sessions.wanted(id) })
    }

    /// Returns a lock that is in the way, or one of the kind `None`.
    pub(super) fn test_lock(&self, test: &TestLock) -> Result<Lock, Stop> {
        let (locks, wanted) = self.locks(test.inode, test.lock)?;
        let found = locks.into_iter().find(|lock| lock.blocks(&wanted)).unwrap_or_default();
        Ok(Lock { pid: if found.session == self.session { found.pid } else { 0 }, ..found })
    }

    /// Returns the inode, so that the client can drop its stale caches.
    pub(super) fn set_lock(&mut self, set: &SetLock) -> Result<Inode, Stop> {
        let (inode, (locks, wanted)) = (self.inode(set.inode)?, self.locks(set.inode, set.lock)?);
        let is_blocked = locks.iter().any(|lock| lock.blocks(&wanted));
        self.sessions.on_lock_asked(inode.id, wanted, is_blocked && set.waits);
        if is_blocked {
            return Err(refuse(Code::RangeLocked, inode.id));
        }
        let (count, locks) = (locks.len(), replace(locks, wanted));
        if locks.len() > count.max(LOCKS_MAX) {
            return Err(refuse(Code::FileLimitReached, inode.id));
        } else if locks.is_empty() {
            self.txn.delete(keys::with(LOCKS, inode.id));
        } else {
            self.txn.put(keys::with(LOCKS, inode.id), &Locks { locks });
        }
        if wanted.kind() != Kind::Exclusive {
            self.sessions.stir();
        }
        Ok(inode)
    }
}
