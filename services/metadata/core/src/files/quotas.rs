//! Quotas of directories. The root always has one, which counts the whole file system.

use xsan_formats::error::Code;

use super::{ROOT, Tree, refuse};
use crate::error::{Fault, Stop};
use crate::keys::{self, QUOTAS};
use crate::proto::{Inode, Quota, SetQuota};
use crate::tables::Transaction;

pub fn load(txn: &Transaction, directory: u64) -> Result<Quota, Fault> {
    let root = (directory == ROOT).then(|| Quota { directory, ..Quota::default() });
    txn.get(&keys::with(QUOTAS, directory))?.or(root).ok_or(Fault::Record { kind: 'U' })
}

/// The quota that counts an inode itself. A directory does not count towards its own.
pub fn counting(txn: &Transaction, inode: &Inode) -> Result<u64, Fault> {
    Ok(if inode.quota == inode.id { load(txn, inode.id)?.above } else { inode.quota })
}

/// Adds to a quota and to all above it. Returns a directory whose limit that exceeds.
pub fn count(
    txn: &mut Transaction,
    mut directory: u64,
    bytes: i64,
    files: i64,
) -> Result<Option<u64>, Fault> {
    let mut exceeded = None;
    while directory != 0 && (bytes, files) != (0, 0) {
        let mut quota = load(txn, directory)?;
        let add = |used: u64, more| used.checked_add_signed(more).ok_or(Fault::Record { kind: 'U' });
        (quota.used_bytes, quota.files) = (add(quota.used_bytes, bytes)?, add(quota.files, files)?);
        let exceeds = |more, used, max| more > 0 && max != 0 && used > max;
        if exceeds(bytes, quota.used_bytes, quota.bytes_max) || exceeds(files, quota.files, quota.files_max) {
            exceeded = Some(directory);
        }
        txn.put(keys::with(QUOTAS, directory), &quota);
        directory = quota.above;
    }
    Ok(exceeded)
}

impl Tree<'_, '_> {
    /// Like `count`, and refuses to exceed a limit.
    pub(super) fn charge(&mut self, quota: u64, bytes: i64, files: i64) -> Result<(), Stop> {
        count(self.txn, quota, bytes, files)?.map_or(Ok(()), |full| Err(refuse(Code::QuotaExceeded, full)))
    }

    /// Whether a file may get a name in a directory. One that a count has left to a quota above may get more beside its last.
    pub(super) fn may_link(&self, file: &Inode, directory: &Inode) -> Result<bool, Fault> {
        let mut quota = directory.quota;
        if quota != file.quota && super::load(self.txn, file.parent)?.is_some_and(|last| last.quota == quota)
        {
            while ![ROOT, file.quota].contains(&quota) {
                quota = load(self.txn, quota)?.above;
            }
        }
        Ok(quota == file.quota)
    }

    pub(super) fn quota_of(&self, inode: u64) -> Result<Quota, Stop> {
        Ok(load(self.txn, self.inode(inode)?.quota)?)
    }

    pub(super) fn set_quota(&mut self, set: &SetQuota) -> Result<Quota, Stop> {
        let inode = self.directory(set.directory)?;
        let quota = if inode.quota == inode.id {
            load(self.txn, inode.id)?
        } else {
            self.await_count(inode.id)?;
            let is_counting = !self.is_empty(inode.id)?;
            if is_counting && !set.may_count {
                return Err(refuse(Code::DirectoryNotEmpty, inode.id));
            } else if is_counting {
                self.begin_count(inode.id)?;
            }
            Quota { directory: inode.id, above: inode.quota, is_counting, ..Quota::default() }
        };
        let quota = Quota { bytes_max: set.bytes_max, files_max: set.files_max, ..quota };
        self.txn.put(keys::with(QUOTAS, inode.id), &quota);
        self.save_changed(Inode { quota: inode.id, ..inode });
        Ok(quota)
    }
}
