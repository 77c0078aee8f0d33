//! Extended attributes, and the two of them that are access control lists.

use bytes::Bytes;
use xsan_formats::error::Code;

use super::acl::Acl;
use super::{SETGID, Tree, invalid, refuse};
use crate::error::{Fault, Stop};
use crate::keys;
use crate::limits::{ATTRIBUTE_BYTES_MAX, INODE_ATTRIBUTE_BYTES_MAX, NAME_BYTES_MAX};
use crate::proto::set_attribute::Mode;
use crate::proto::{AttributeNames, Data, GetAttribute, Inode, SetAttribute};

/// The name of the extended attribute with an inode's ACL.
pub const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
/// The same for the ACL that new inodes in a directory get.
pub const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
/// Each attribute counts this much besides its name and value. That bounds their number, and the list of their names.
const OVERHEAD_BYTES: usize = 256;

/// Returns the bit of `Inode::attribute_flags` for a name, or 0. The kernel asks for these attributes all the time.
pub fn attribute_flag(name: &[u8]) -> u32 {
    match name {
        ACCESS_ACL => 1,
        DEFAULT_ACL => 2,
        b"security.capability" => 4,
        _ => 0,
    }
}

impl Tree<'_, '_> {
    fn attribute(&self, inode: &Inode, name: &[u8]) -> Result<Option<Bytes>, Fault> {
        if inode.attribute_bytes == 0 {
            return Ok(None);
        }
        Ok(self.txn.get::<Data>(&keys::attribute(inode.id, name))?.map(|data| data.bytes))
    }

    fn acl(&self, inode: &Inode, name: &[u8]) -> Result<Option<Acl>, Fault> {
        let decode = |bytes: Bytes| Acl::decode(&bytes).ok_or(Fault::Record { kind: 'X' });
        self.attribute(inode, name)?.map(decode).transpose()
    }

    /// The caller saves the inode.
    fn store(&mut self, inode: &mut Inode, name: &[u8], value: Option<Bytes>) -> Result<(), Stop> {
        let cost =
            |value: Option<&Bytes>| value.map_or(0, |value| OVERHEAD_BYTES + name.len() * 4 + value.len());
        let bytes = inode.attribute_bytes as usize - cost(self.attribute(inode, name)?.as_ref())
            + cost(value.as_ref());
        if bytes > INODE_ATTRIBUTE_BYTES_MAX {
            return Err(refuse(Code::FileLimitReached, inode.id));
        }
        inode.attribute_bytes = bytes as u32;
        inode.attribute_flags &= !attribute_flag(name);
        match value {
            Some(bytes) => {
                inode.attribute_flags |= attribute_flag(name);
                self.txn.put(keys::attribute(inode.id, name), &Data { bytes });
            }
            None => self.txn.delete(keys::attribute(inode.id, name)),
        }
        Ok(())
    }

    /// Gives an inode the permissions of an ACL, and the ACL itself if they do not say everything.
    fn store_access(&mut self, inode: &mut Inode, acl: Acl) -> Result<(), Stop> {
        inode.mode = inode.mode & !0o777 | acl.permissions();
        self.store(inode, ACCESS_ACL, acl.is_extended().then(|| acl.into_bytes().into()))
    }

    /// Applies the default ACL of its directory to a new inode. Returns whether there is one.
    pub(super) fn inherit_acl(&mut self, directory: &Inode, inode: &mut Inode) -> Result<bool, Stop> {
        let Some(mut acl) = self.acl(directory, DEFAULT_ACL)? else { return Ok(false) };
        if inode.is_directory() {
            self.store(inode, DEFAULT_ACL, self.attribute(directory, DEFAULT_ACL)?)?;
        }
        acl.set_permissions(acl.permissions() & inode.mode);
        self.store_access(inode, acl).map(|()| true)
    }

    pub(super) fn on_new_mode(&mut self, inode: &Inode) -> Result<(), Fault> {
        if let Some(mut acl) = self.acl(inode, ACCESS_ACL)? {
            acl.set_permissions(inode.mode);
            self.txn.put(keys::attribute(inode.id, ACCESS_ACL), &Data { bytes: acl.into_bytes().into() });
        }
        Ok(())
    }

    pub(super) fn get_attribute(&self, get: &GetAttribute) -> Result<Data, Stop> {
        let bytes = self.attribute(&self.inode(get.inode)?, &get.name)?;
        Ok(Data { bytes: bytes.ok_or_else(|| refuse(Code::AttributeNotFound, get.inode))? })
    }

    pub(super) fn list_attributes(&self, inode: u64) -> Result<AttributeNames, Stop> {
        let (table, mut from, mut names) =
            (keys::attribute(self.inode(inode)?.id, &[]), Vec::new(), Vec::new());
        while let Some(key) = self.txn.first_key(&table, &from)? {
            from = keys::behind(&key);
            names.push(Bytes::from(key).slice(table.len()..));
        }
        Ok(AttributeNames { names })
    }

    pub(super) fn set_attribute(&mut self, set: &SetAttribute) -> Result<Inode, Stop> {
        let (mut inode, name) = (self.inode(set.inode)?, &set.name[..]);
        let is_acl = [ACCESS_ACL, DEFAULT_ACL].contains(&name);
        if !(1..=NAME_BYTES_MAX).contains(&name.len())
            || name.contains(&0)
            || set.value.as_ref().is_some_and(|value| value.len() > ATTRIBUTE_BYTES_MAX)
        {
            return Err(invalid(
                inode.id,
                "an attribute has a name of up to 255 bytes, and a value of up to 64 KiB",
            ));
        }
        if name == ACCESS_ACL {
            self.await_late_change(&inode)?;
        }
        // As on local file systems, the removal of a missing ACL succeeds.
        let must_exist = set.mode() == Mode::Replace || set.value.is_none() && !is_acl;
        match self.attribute(&inode, name)? {
            Some(_) if set.mode() == Mode::Create => return Err(refuse(Code::PathExists, inode.id)),
            None if must_exist => return Err(refuse(Code::AttributeNotFound, inode.id)),
            _ => {}
        }
        let decode = |bytes| Acl::decode(bytes).ok_or_else(|| invalid(set.inode, "the ACL is malformed"));
        match set.value.as_deref().filter(|_| is_acl).map(decode).transpose()? {
            Some(acl) if name == ACCESS_ACL => {
                inode.mode &= if set.clears_setgid { !SETGID } else { !0 };
                self.store_access(&mut inode, acl)?;
            }
            Some(_) if !inode.is_directory() => return Err(refuse(Code::NotADirectory, inode.id)),
            _ => self.store(&mut inode, name, set.value.clone())?,
        }
        Ok(self.save_changed(inode))
    }
}
