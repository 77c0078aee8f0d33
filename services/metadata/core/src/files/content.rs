//! The content of regular files: their extents, their inline start, and the delegation that allows changes.
//!
//! A delegation is the right of one session to change a file, as in NFS. The messages and records call it a token.
//!
//! Invariants
//! - The extents of a file do not overlap, and end with the page of its last byte or before.
//!   Only a long cut leaves some behind the end. The next holder of the delegation completes it first.
//! - The first page is in an extent, or inline, or a hole. Inline content is never longer than the file.
//! - Freed extents wait in `FREED` until no client can read them.

use std::ops::Range;

use bytes::Bytes;
use xsan_formats::error::Code;
use xsan_formats::mutation::Mutation;

use super::{Tree, invalid, refuse};
use crate::error::{Fault, Stop};
use crate::keys::{self, INLINE};
use crate::limits::{CONTENT_EXTENTS_MAX, FILE_BYTES_MAX, PAGE, PUBLISH_EXTENTS_MAX};
use crate::proto::{
    Cut, CutDone, Data, Extent, FileContent, FileExtent, Freed, GetContent, Inode, Publish, Refusal,
};
use crate::space;
use crate::tables::Transaction;

impl FileExtent {
    /// The offset behind its last byte.
    pub const fn end(self) -> u64 {
        self.offset.saturating_add(self.length)
    }

    /// Its place on the data volume.
    pub const fn place(self) -> Extent {
        Extent { offset: self.address, length: self.length }
    }

    /// Its part within a range of the file. The length is 0 if there is none.
    pub fn within(self, range: Range<u64>) -> Self {
        let offset = range.start.clamp(self.offset, self.end());
        let length = range.end.min(self.end()).saturating_sub(offset);
        Self { offset, length, address: self.address + (offset - self.offset) }
    }

    /// Whether `next` follows it in the file and on the volume.
    pub const fn is_continued_by(self, next: Self) -> bool {
        self.end() == next.offset && self.place().end() == next.address
    }
}

/// The first extent of a file that ends behind `offset`.
pub fn first_extent(txn: &Transaction, inode: u64, offset: u64) -> Result<Option<FileExtent>, Fault> {
    let found = txn.first(&keys::extents(inode), &keys::behind(&keys::extent(inode, offset)))?;
    Ok(found.map(|(_, extent)| extent))
}

fn broken(inode: u64, reason: &str) -> Stop {
    Refusal::because(Code::Internal, format!("inode {inode}"), reason).into()
}

impl Tree<'_, '_> {
    fn file(&self, id: u64) -> Result<Inode, Stop> {
        match self.inode(id)? {
            inode if inode.is_regular() => Ok(inode),
            inode if inode.is_directory() => Err(refuse(Code::IsADirectory, id)),
            _ => Err(invalid(id, "it is not a regular file")),
        }
    }

    /// Returns a file whose delegation the session has.
    fn own_file(&self, id: u64) -> Result<Inode, Stop> {
        let is_own = |inode: &Inode| inode.writer == self.session || Mutation::DelegationIgnored.is_on();
        Some(self.file(id)?).filter(is_own).ok_or_else(|| broken(id, "the session lacks its token"))
    }

    fn inline(&self, inode: &Inode) -> Result<Bytes, Fault> {
        let data =
            if inode.used_bytes == 0 { None } else { self.txn.get::<Data>(&keys::with(INLINE, inode.id))? };
        Ok(data.unwrap_or_default().bytes)
    }

    fn set_inline(&mut self, inode: &mut Inode, earlier: &Bytes, bytes: Bytes) {
        let cost = |bytes: &Bytes| if bytes.is_empty() { 0 } else { PAGE };
        inode.used_bytes = inode.used_bytes + cost(&bytes) - cost(earlier);
        match bytes {
            same if same == *earlier => {}
            empty if empty.is_empty() => self.txn.delete(keys::with(INLINE, inode.id)),
            bytes => self.txn.put(keys::with(INLINE, inode.id), &Data { bytes }),
        }
    }

    fn put_extent(&mut self, inode: u64, extent: FileExtent) {
        if extent.length > 0 {
            self.txn.put(keys::extent(inode, extent.end()), &extent);
        }
    }

    fn content(&self, inode: Inode, offset: u64) -> Result<FileContent, Fault> {
        let (mut extents, mut end) = (Vec::new(), offset);
        while extents.len() < CONTENT_EXTENTS_MAX && end != u64::MAX {
            let next = if inode.used_bytes == 0 { None } else { first_extent(self.txn, inode.id, end)? };
            end = next.map_or(u64::MAX, FileExtent::end);
            extents.extend(next);
        }
        Ok(FileContent { inline: self.inline(&inode)?, inode: Some(inode), extents, end })
    }

    pub(super) fn get_content(&self, get: &GetContent) -> Result<FileContent, Stop> {
        Ok(self.content(self.file(get.inode)?, get.offset)?)
    }

    pub(super) fn take_delegation(&mut self, id: u64) -> Result<FileContent, Stop> {
        let mut inode = self.file(id)?;
        if !Mutation::DelegationIgnored.is_on() {
            self.await_delegation(&inode)?;
        }
        (inode.writer, inode.token_taken) = (self.session, self.txn.position());
        self.save(&inode);
        Ok(self.content(inode, 0)?)
    }

    pub(super) fn release_delegations(&mut self, ids: &[u64]) -> Result<(), Stop> {
        for id in ids {
            if let Some(inode) = super::load(self.txn, *id)?.filter(|inode| inode.writer == self.session) {
                self.save(&Inode { writer: 0, ..inode });
            }
        }
        self.sessions.stir();
        Ok(())
    }

    /// Saves a file whose content has changed. It took `earlier_bytes` before.
    fn save_content(&mut self, inode: &mut Inode, earlier_bytes: u64) -> Result<(), Stop> {
        self.charge(inode.quota, inode.used_bytes.cast_signed() - earlier_bytes.cast_signed(), 0)?;
        inode.version = self.txn.position();
        self.sessions.on_content_changed(inode.id);
        self.save(inode);
        Ok(())
    }

    fn add_extent(&mut self, inode: &mut Inode, mut extent: FileExtent) -> Result<(), Stop> {
        space::take(self.txn, self.session, &[extent.place()])?;
        let next = first_extent(self.txn, inode.id, extent.offset)?;
        if !extent.offset.is_multiple_of(PAGE)
            || extent.end() > inode.size_bytes.next_multiple_of(PAGE)
            || next.is_some_and(|next| next.offset < extent.end())
        {
            return Err(broken(inode.id, "a new extent is not in a hole"));
        }
        inode.used_bytes += extent.length;
        let before = self.txn.get::<FileExtent>(&keys::extent(inode.id, extent.offset))?;
        if let Some(before) = before.filter(|before| before.is_continued_by(extent)) {
            self.txn.delete(keys::extent(inode.id, before.end()));
            extent = FileExtent { length: before.length + extent.length, ..before };
        }
        extent.length += next.filter(|next| extent.is_continued_by(*next)).map_or(0, |next| next.length);
        self.put_extent(inode.id, extent);
        Ok(())
    }

    pub(super) fn publish(&mut self, publish: &Publish) -> Result<Inode, Stop> {
        let mut inode = self.own_file(publish.inode)?;
        if publish.releases_token {
            inode.writer = 0;
            self.sessions.stir();
        }
        let Some(time) = publish.modified else {
            self.change_late(&mut inode, publish.change.as_ref())?;
            self.save(&inode);
            return Ok(inode);
        };
        if publish.size_bytes > FILE_BYTES_MAX {
            return Err(refuse(Code::FileTooLarge, inode.id));
        } else if inode.is_cutting
            || publish.size_bytes < inode.size_bytes
            || publish.extents.len() > PUBLISH_EXTENTS_MAX
        {
            return Err(broken(
                inode.id,
                "a write interrupts a cut, shrinks the file, or has too many extents",
            ));
        }
        let (earlier_bytes, earlier) = (inode.used_bytes, self.inline(&inode)?);
        inode.size_bytes = publish.size_bytes;
        publish.extents.iter().try_for_each(|extent| self.add_extent(&mut inode, *extent))?;
        let has_first = first_extent(self.txn, inode.id, 0)?.is_some_and(|first| first.offset == 0);
        let inline = match &publish.inline {
            Some(new) if has_first || new.len() as u64 > inode.size_bytes.min(PAGE) => {
                return Err(broken(inode.id, "its inline content does not fit"));
            }
            Some(new) => new.clone(),
            None if has_first => Bytes::new(),
            None => earlier.clone(),
        };
        self.set_inline(&mut inode, &earlier, inline);
        inode.on_written(time);
        self.change_late(&mut inode, publish.change.as_ref())?;
        self.save_content(&mut inode, earlier_bytes)?;
        Ok(inode)
    }

    pub(super) fn cut(&mut self, cut: &Cut) -> Result<CutDone, Stop> {
        let mut inode = self.own_file(cut.inode)?;
        let (earlier_bytes, earlier) = (inode.used_bytes, self.inline(&inode)?);
        let range = match cut.length {
            Some(length) if (cut.offset | length).is_multiple_of(PAGE) => {
                cut.offset..cut.offset.saturating_add(length)
            }
            None if cut.offset <= inode.size_bytes => cut.offset.next_multiple_of(PAGE)..u64::MAX,
            _ => return Err(broken(inode.id, "a hole has parts of pages, or a cut extends the file")),
        };
        let mut freed = 0;
        let has_more = loop {
            let next = first_extent(self.txn, inode.id, range.start)?;
            let Some(extent) = next.filter(|extent| extent.offset < range.end && !range.is_empty()) else {
                break false;
            };
            if freed == PUBLISH_EXTENTS_MAX {
                break true;
            }
            let part = extent.within(range.clone());
            self.txn.delete(keys::extent(inode.id, extent.end()));
            self.put_extent(inode.id, extent.within(0..range.start));
            self.put_extent(inode.id, extent.within(range.end..u64::MAX));
            let key = keys::freed(self.txn.position(), part.address);
            self.txn.put(key, &Freed { inode: inode.id, length: part.length });
            (inode.used_bytes, inode.cut, freed) =
                (inode.used_bytes - part.length, self.txn.position(), freed + 1);
        };
        if cut.length != Some(0) {
            self.set_inline(
                &mut inode,
                &earlier,
                earlier.slice(..cut.offset.min(earlier.len() as u64) as usize),
            );
        }
        if cut.length.is_none() {
            (inode.size_bytes, inode.is_cutting) = (cut.offset, has_more);
        }
        inode.on_written(self.time);
        self.save_content(&mut inode, earlier_bytes)?;
        Ok(CutDone { inode: Some(inode), has_more })
    }
}
