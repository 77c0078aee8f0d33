//! Checks the records of a file system: its names, its links, its extents and its quotas.
//!
//! It keeps about 60 bytes for each inode.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use super::{Walk, scan};
use crate::error::Fault;
use crate::files::{ROOT, load};
use crate::keys::{self, INLINE, LAST_INODE, LOCKS, ORPHANS, QUOTAS};
use crate::limits::PAGE;
use crate::proto::{Cookie, Data, FileExtent, Inode, Name, Quota};
use crate::tables::Transaction;

struct Check<'a, 'w> {
    txn: &'a Transaction<'a>,
    walk: &'w mut Walk<'a>,
    /// By inode: its names, and for a directory also the directories in it.
    links: BTreeMap<u64, u32>,
    /// By directory.
    parents: BTreeMap<u64, u64>,
    /// By the directory of a quota: the bytes and the inodes that it counts itself.
    usage: BTreeMap<u64, (u64, u64)>,
}

pub(super) fn check(walk: &mut Walk) -> Result<(), Fault> {
    let (links, parents, usage) = Default::default();
    let mut check = Check { txn: walk.txn, walk, links, parents, usage };
    check.names()?;
    check.inodes()?;
    check.strays()?;
    check.tree();
    check.quotas()
}

/// Whether an inode may name the quota `named`, in a directory with the quota `nearest`.
fn counts_for(txn: &Transaction, mut nearest: u64, named: u64, is_directory: bool) -> Result<bool, Fault> {
    let mut seen = BTreeSet::new();
    while nearest != named && seen.insert(nearest) {
        match txn.get::<Quota>(&keys::with(QUOTAS, nearest))? {
            Some(quota) if quota.is_counting || !is_directory => nearest = quota.above,
            _ => break,
        }
    }
    Ok(nearest == named && named != 0)
}

impl Check<'_, '_> {
    fn expect(&mut self, holds: bool, inode: u64, otherwise: impl Display) {
        self.walk.expect(holds, format_args!("inode {inode}: {otherwise}"));
    }

    fn names(&mut self) -> Result<(), Fault> {
        let txn = self.txn;
        scan(txn, keys::COOKIES, |key, Cookie { name, inode: id }| {
            let (directory, cookie) = (keys::first_number(key), keys::last_number(key));
            self.walk.report.names += 1;
            let is_found = txn.get(&keys::name(directory, &name))? == Some(Name { inode: id, cookie });
            self.expect(
                is_found,
                directory,
                format_args!("it lists the name {name:?}, which cannot be found"),
            );
            let (Some(parent), Some(inode)) =
                (load(txn, directory)?.filter(Inode::is_directory), load(txn, id)?)
            else {
                self.expect(
                    false,
                    directory,
                    format_args!("it is no directory, or its name {name:?} has no inode"),
                );
                return Ok(());
            };
            self.expect(cookie <= parent.last_cookie, directory, "it would use a cookie again");
            *self.links.entry(id).or_default() += 1;
            if inode.is_directory() {
                *self.links.entry(directory).or_default() += 1;
                self.expect(inode.parent == directory, id, "its parent is not the directory with its name");
            }
            if inode.quota == id {
                let above = txn.get::<Quota>(&keys::with(QUOTAS, id))?.map(|quota| quota.above);
                let fits = counts_for(txn, parent.quota, above.unwrap_or(0), true)?;
                self.expect(fits, id, "its quota is missing, or is below another one");
                self.usage.entry(above.unwrap_or(parent.quota)).or_default().1 += 1;
            } else {
                let fits = counts_for(txn, parent.quota, inode.quota, inode.is_directory())?;
                self.expect(fits, id, "it counts towards another quota than its directory");
            }
            Ok(())
        })?;
        let mut count = 0;
        scan(txn, keys::NAMES, |_, ()| {
            count += 1;
            Ok(())
        })?;
        if count != self.walk.report.names {
            let listed = self.walk.report.names;
            self.walk.problem(format_args!("the directories have {count} names, and list {listed}"));
        }
        Ok(())
    }

    fn inodes(&mut self) -> Result<(), Fault> {
        let (txn, last) = (self.txn, self.txn.number(LAST_INODE)?.unwrap_or(ROOT));
        scan(txn, keys::INODES, |key, inode: Inode| {
            let id = keys::last_number(key);
            self.expect(inode.id == id && id <= last, id, "its number is wrong, or would be used again");
            // `.` is a further link of each directory, and so is the root's `..`.
            let links =
                self.links.remove(&id).unwrap_or(0) + u32::from(inode.is_directory()) + u32::from(id == ROOT);
            self.expect(
                inode.links == links,
                id,
                format_args!("it counts {} links, and has {links}", inode.links),
            );
            let is_orphan = txn.number(&keys::with(ORPHANS, id))?.is_some();
            self.expect(
                is_orphan == (inode.links == 0),
                id,
                "it would be removed with a name, or never without one",
            );
            if inode.is_directory() {
                self.parents.insert(id, inode.parent);
            }
            self.walk.report.inodes += u64::from(id != ROOT);
            let usage = self.usage.entry(inode.quota).or_default();
            *usage = (usage.0 + inode.used_bytes, usage.1 + u64::from(inode.quota != id));
            self.content(&inode)
        })
    }

    fn content(&mut self, inode: &Inode) -> Result<(), Fault> {
        let inline = self.txn.get::<Data>(&keys::with(INLINE, inode.id))?.map(|data| data.bytes.len() as u64);
        self.expect(
            inline.is_none_or(|bytes| bytes <= inode.size_bytes.min(PAGE)),
            inode.id,
            "its inline content is too long",
        );
        let mut end = inline.map_or(0, |_| PAGE);
        let mut used = end;
        scan(self.txn, &keys::extents(inode.id), |key, extent: FileExtent| {
            let is_pages =
                extent.length > 0 && (extent.offset | extent.length | extent.address).is_multiple_of(PAGE);
            let fits = is_pages && extent.offset >= end && extent.end() == keys::last_number(key);
            self.expect(
                fits,
                inode.id,
                format_args!("its extent at {} is malformed, or overlaps", extent.offset),
            );
            (end, used) = (extent.end(), used + extent.length);
            self.walk.report.extent_bytes += extent.length;
            self.walk.addresses.push(extent.address..extent.place().end());
            Ok(())
        })?;
        self.expect(
            inode.is_cutting || end <= inode.size_bytes.next_multiple_of(PAGE),
            inode.id,
            "it has data behind its end",
        );
        self.expect(
            used == inode.used_bytes,
            inode.id,
            format_args!("it counts {} bytes, and has {used}", inode.used_bytes),
        );
        Ok(())
    }

    fn strays(&mut self) -> Result<(), Fault> {
        for table in [keys::EXTENTS, keys::ATTRIBUTES, INLINE, LOCKS, ORPHANS, QUOTAS] {
            let mut from = Vec::new();
            while let Some(key) = self.txn.first_key(table, &from)? {
                let id = keys::first_number(&key);
                let exists = load(self.txn, id)?.is_some();
                self.expect(
                    exists,
                    id,
                    format_args!("it is missing, and has records of kind {}", char::from(table[0])),
                );
                let Some(next) = id.checked_add(1) else { break };
                from = keys::with(table, next);
            }
        }
        Ok(())
    }

    /// Finds the directories that no path reaches.
    fn tree(&mut self) {
        let mut open = std::mem::take(&mut self.parents);
        open.remove(&ROOT);
        while let Some((first, mut parent)) = open.pop_first() {
            let mut path = vec![first];
            while let Some(next) = open.remove(&parent) {
                path.push(std::mem::replace(&mut parent, next));
            }
            self.expect(!path.contains(&parent), parent, "it is a directory below itself");
        }
    }

    fn quotas(&mut self) -> Result<(), Fault> {
        let mut quotas = BTreeMap::from([(ROOT, Quota::default())]);
        scan(self.txn, QUOTAS, |key, quota: Quota| {
            quotas.insert(keys::last_number(key), quota);
            Ok(())
        })?;
        let mut sums: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
        for (own, (bytes, files)) in std::mem::take(&mut self.usage) {
            self.expect(quotas.contains_key(&own), own, "its quota is missing");
            let above =
                |directory: &u64| quotas.get(directory).map(|quota| quota.above).filter(|above| *above != 0);
            for directory in std::iter::successors(Some(own), above).take(quotas.len()) {
                let sum = sums.entry(directory).or_default();
                *sum = (sum.0 + bytes, sum.1 + files);
            }
        }
        for (directory, quota) in quotas {
            let (counted, sum) =
                ((quota.used_bytes, quota.files), sums.get(&directory).copied().unwrap_or_default());
            self.expect(
                counted == sum,
                directory,
                format_args!("its quota counts {counted:?} bytes and inodes, and has {sum:?}"),
            );
        }
        Ok(())
    }
}
