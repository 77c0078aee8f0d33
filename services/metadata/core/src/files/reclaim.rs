//! Frees the extents that files have lost, and the files without links, once no client can use them.

use super::content::first_extent;
use super::{ROOT, load, quotas};
use crate::error::Fault;
use crate::keys::{self, FREED, INLINE, Key, LOCKS, ORPHANS};
use crate::limits::RECLAIM_STEPS;
use crate::proto::{Extent, Freed, Inode, Number};
use crate::sessions::Sessions;
use crate::space;
use crate::tables::Transaction;

const _: () = assert!(FREED[0] < ORPHANS[0], "one cursor passes both tables");

/// Does a bounded part of the work, from the key `from` on. Returns the key for the next call, or `None` at the end.
pub fn step(txn: &mut Transaction, sessions: &Sessions, mut from: Key) -> Result<Option<Key>, Fault> {
    let mut steps = 0;
    while let Some((key, freed)) = txn.first::<Freed>(FREED, &from)? {
        if steps >= RECLAIM_STEPS {
            return Ok(Some(key));
        }
        (from, steps) = (keys::behind(&key), steps + 1);
        if sessions.knows_cut(freed.inode, keys::first_number(&key)) {
            space::discard(txn, Extent { offset: keys::last_number(&key), length: freed.length })?;
            txn.delete(key);
        }
    }
    while let Some((key, unlinked)) = txn.first::<Number>(ORPHANS, &from)? {
        let id = keys::last_number(&key);
        if steps >= RECLAIM_STEPS {
            return Ok(Some(key));
        } else if sessions.is_closed(id, unlinked.value) {
            let mut inode = load(txn, id)?.ok_or(Fault::Record { kind: 'O' })?;
            steps += discard_extents(txn, &mut inode, RECLAIM_STEPS - steps)?;
            if steps >= RECLAIM_STEPS {
                txn.put(keys::inode(id), &Inode { is_unnamed: false, ..inode });
                return Ok(Some(key));
            }
            // Attributes are bounded by their bytes, so these count.
            steps += inode.attribute_bytes as usize / 256;
            remove_inode(txn, &inode)?;
            txn.delete(key.clone());
        }
        (from, steps) = (keys::behind(&key), steps + 1);
    }
    Ok(None)
}

/// Returns the number of the discarded extents.
fn discard_extents(txn: &mut Transaction, inode: &mut Inode, count_max: usize) -> Result<usize, Fault> {
    let (mut count, mut offset, mut bytes) = (0, 0, 0);
    while let Some(extent) = first_extent(txn, inode.id, offset)?.filter(|_| count < count_max) {
        txn.delete(keys::extent(inode.id, extent.end()));
        space::discard(txn, extent.place())?;
        (count, offset, bytes) = (count + 1, extent.end(), bytes + extent.length);
    }
    inode.used_bytes -= bytes;
    quotas::count(txn, ROOT, -bytes.cast_signed(), 0)?;
    Ok(count)
}

/// Deletes an inode without links and extents.
pub(super) fn remove_inode(txn: &mut Transaction, inode: &Inode) -> Result<(), Fault> {
    let (table, mut from) = (keys::attribute(inode.id, &[]), Vec::new());
    while let Some(key) = if inode.attribute_bytes == 0 { None } else { txn.first_key(&table, &from)? } {
        from = keys::behind(&key);
        txn.delete(key);
    }
    for key in [keys::with(INLINE, inode.id), keys::with(LOCKS, inode.id), keys::inode(inode.id)] {
        txn.delete(key);
    }
    quotas::count(txn, ROOT, -inode.used_bytes.cast_signed(), -1).map(drop)
}
