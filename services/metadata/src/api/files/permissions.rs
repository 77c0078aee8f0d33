//! Checks owners, modes and ACLs for a user of the SDK, as the kernel does for a mount. User 0 passes all checks.
//!
//! As with NFS, a check and its change are two steps. A change of the mode between them does not stop the call.
//!
//! Source: path_resolution(7), acl(5), chmod(2), chown(2), rename(2).

use bytes::Bytes;
use xsan_meta_core::files::acl::Acl;
use xsan_meta_core::files::{ACCESS_ACL, attribute_flag};
use xsan_meta_core::proto::{GetAttribute, GetInode, Inode, Refusal, SetInode};
use xsan_protocol::error::Code;
use xsan_protocol::files::describe;
use xsan_protocol::proto::NewFile;

use super::Result;
use super::path::Path;

pub const READ: u32 = 4;
pub const WRITE: u32 = 2;
pub const SEARCH: u32 = 1;
const SETGID: u32 = 0o2000;
const STICKY: u32 = 0o1000;

impl Path {
    /// Whether the caller passes all checks.
    pub fn is_root(&self) -> bool {
        self.visitor.rights().uid == 0
    }

    pub fn is_member(&self, gid: u32) -> bool {
        let rights = self.visitor.rights();
        rights.gid == gid || rights.groups.contains(&gid)
    }

    pub fn is_owner(&self, inode: &Inode) -> bool {
        self.is_root() || self.visitor.rights().uid == inode.uid
    }

    pub fn deny(&self, what: &str) -> Refusal {
        self.visitor.on_refusal(&describe(&self.files.record.name, &self.bytes), Code::FileDenied);
        self.because(Code::FileDenied, &format!("uid {} may not {what}", self.visitor.rights().uid))
    }

    pub async fn allows(&self, inode: &Inode, wanted: u32) -> Result<bool> {
        let has = |bits: u32| bits & wanted == wanted;
        if self.is_owner(inode) {
            return Ok(self.is_root() || has(inode.mode >> 6));
        } else if inode.attribute_flags & attribute_flag(ACCESS_ACL) == 0 {
            return Ok(has(if self.is_member(inode.gid) { inode.mode >> 3 } else { inode.mode }));
        }
        let acl = self
            .files
            .call(GetAttribute { inode: inode.id, name: Bytes::from_static(ACCESS_ACL) })
            .await?
            .bytes;
        let uid = self.visitor.rights().uid;
        Ok(Acl::decode(&acl).is_some_and(|acl| acl.allows(uid, inode.gid, |gid| self.is_member(gid), wanted)))
    }

    /// Refuses a caller who lacks one of the `wanted` permissions, which are needed for `what`.
    pub async fn require(&self, inode: &Inode, wanted: u32, what: &str) -> Result<()> {
        if self.allows(inode, wanted).await? { Ok(()) } else { Err(self.deny(what)) }
    }

    pub async fn require_search(&self, directory: u64) -> Result<()> {
        if self.is_root() {
            return Ok(());
        }
        self.require(
            &self.files.inode(GetInode { inode: directory }).await?,
            SEARCH,
            "search a directory above it",
        )
        .await
    }

    /// Checks the right to make a name in `directory`, or to replace or remove the name of `present`.
    pub async fn require_change(&self, directory: u64, present: Option<&Inode>) -> Result<()> {
        if self.is_root() {
            return Ok(());
        }
        let directory = self.files.inode(GetInode { inode: directory }).await?;
        self.require(&directory, WRITE | SEARCH, "change its directory").await?;
        if directory.mode & STICKY != 0
            && !self.is_owner(&directory)
            && present.is_some_and(|one| !self.is_owner(one))
        {
            return Err(self.deny("remove or replace the file of another owner in a sticky directory"));
        }
        Ok(())
    }

    /// Makes the caller the owner of a new inode. That may get the group of its directory, so it gets no setgid bit.
    pub fn own(&self, new: NewFile) -> NewFile {
        if self.is_root() {
            return new;
        }
        let rights = self.visitor.rights();
        let gid = if self.is_member(new.gid) { new.gid } else { rights.gid };
        NewFile { uid: rights.uid, gid, permissions: new.permissions & !SETGID, ..new }
    }

    /// Returns the change of attributes that the caller may make.
    pub fn limit_change(&self, inode: &Inode, mut set: SetInode) -> Result<SetInode> {
        if self.is_root() {
            return Ok(set);
        } else if !self.is_owner(inode) {
            return Err(self.deny("change the attributes of another owner's file"));
        } else if set.uid.is_some_and(|uid| uid != inode.uid) {
            return Err(self.deny("give it to another owner"));
        } else if set.gid.is_some_and(|gid| gid != inode.gid && !self.is_member(gid)) {
            return Err(self.deny("give it to a group of others"));
        }
        if !self.is_member(set.gid.unwrap_or(inode.gid)) {
            set.permissions = set.permissions.map(|mode| mode & !SETGID);
        }
        Ok(set)
    }
}
