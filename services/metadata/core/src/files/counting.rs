//! Counts the content of a directory that has got its first quota, in steps between the requests.
//!
//! Each inode below it passes from the quota above to the new one. The quotas above do not change.
//! A file that also has a name outside stays with the quota above, because the new one may end before the file.
//!
//! Invariants
//! - One directory is counted at a time.
//! - Meanwhile no name below it moves, and no file gains or loses a further name there. Such requests wait.

use xsan_formats::error::Code;

use super::{ROOT, Tree, load, quotas, refuse};
use crate::error::{Fault, Stop};
use crate::keys::{self, COUNT, LINKS_SEEN, QUOTAS, UNCOUNTED};
use crate::proto::{Cookie, Inode, Number, Quota};
use crate::tables::Transaction;

/// Most records of one step. An inode may have 4 KiB.
const STEPS: usize = 128;

impl Tree<'_, '_> {
    pub(super) fn begin_count(&mut self, directory: u64) -> Result<(), Stop> {
        if self.txn.number(COUNT)?.is_some() {
            return Err(refuse(Code::Busy, directory));
        }
        self.txn.put_number(COUNT.to_vec(), directory);
        self.txn.put_number(keys::with(UNCOUNTED, directory), 0);
        Ok(())
    }

    /// Lets a request wait while a directory is being counted.
    pub(super) fn await_count(&self, mut directory: u64) -> Result<(), Stop> {
        let Some(counted) = self.txn.number(COUNT)? else { return Ok(()) };
        while directory != ROOT {
            if directory == counted {
                return Err(refuse(Code::Busy, counted));
            }
            directory = self.directory(directory)?.parent;
        }
        Ok(())
    }
}

/// Does a bounded part of the count. Returns whether there is more to do.
pub fn step(txn: &mut Transaction) -> Result<bool, Fault> {
    let Some(directory) = txn.number(COUNT)? else { return Ok(false) };
    // The directory may have been emptied and removed.
    let mut quota = txn.get::<Quota>(&keys::with(QUOTAS, directory))?;
    let mut has_more = true;
    for _ in 0..STEPS {
        if let Some((key, after)) = txn.first::<Number>(UNCOUNTED, &[])? {
            let table = keys::cookies(keys::last_number(&key));
            let next = txn.first::<Cookie>(&table, &keys::behind(&keys::with(&table, after.value)))?;
            match next.zip(quota.as_mut()) {
                Some(((cookie, name), quota)) => {
                    txn.put_number(key, keys::last_number(&cookie));
                    let inode = load(txn, name.inode)?.ok_or(Fault::Record { kind: 'C' })?;
                    adopt(txn, quota, keys::first_number(&cookie), inode)?;
                }
                None => txn.delete(key),
            }
        } else if let Some(key) = txn.first_key(LINKS_SEEN, &[])? {
            txn.delete(key);
        } else {
            txn.delete(COUNT.to_vec());
            has_more = false;
            break;
        }
    }
    if let Some(quota) = quota {
        txn.put(keys::with(QUOTAS, directory), &Quota { is_counting: has_more, ..quota });
    }
    Ok(has_more)
}

/// Visits one name below the new quota.
fn adopt(txn: &mut Transaction, quota: &mut Quota, directory: u64, inode: Inode) -> Result<(), Fault> {
    if quotas::counting(txn, &inode)? != quota.above {
        return Ok(());
    } else if inode.quota == inode.id {
        let inner = Quota { above: quota.directory, ..quotas::load(txn, inode.id)? };
        (quota.used_bytes, quota.files) =
            (quota.used_bytes + inner.used_bytes, quota.files + inner.files + 1);
        txn.put(keys::with(QUOTAS, inode.id), &inner);
        return Ok(());
    } else if inode.is_directory() {
        txn.put_number(keys::with(UNCOUNTED, inode.id), 0);
    } else if inode.links > 1 {
        let key = keys::with(LINKS_SEEN, inode.id);
        let seen = txn.number(&key)?.unwrap_or(0) + 1;
        txn.put_number(key, seen);
        if seen < inode.links.into() {
            txn.put(keys::inode(inode.id), &Inode { parent: directory, ..inode });
            return Ok(());
        }
    }
    (quota.used_bytes, quota.files) = (quota.used_bytes + inode.used_bytes, quota.files + 1);
    txn.put(keys::inode(inode.id), &Inode { quota: quota.directory, ..inode });
    Ok(())
}
