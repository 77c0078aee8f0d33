//! Owners and permissions of files and directories.
//!
//! The cluster keeps them from feature level 5 on. Below it, they are in the records of the mount.
//! Such a record counts on this host until it has moved to the cluster, or the owner is changed here again.
//!
//! Invariants
//! - Other users have no right to a file, unless an operator has let them read the directory of its pool.
//! - The same holds for the group `kvm` and a file that never got an owner.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use xsan_protocol::proto::{FileOwner, ListPoolReply, Volume};

use super::{DIRECTORY, Names, ROOT, volume_of};
use crate::pool::calls::{Errno, for_content, for_names, if_supported};

/// Time between two attempts to move the owners of the mount to the cluster.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(10);
/// Of a pool from before feature level 8. Other users may only pass through: swtpm runs as one of them, and its directory is in the pool.
const DIRECTORY_MODE: u16 = 0o771;
const GROUP_READ: u16 = 0o040;
const OTHERS: u16 = 0o007;
const OTHERS_READ: u16 = 0o004;

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
    pub mode: u16,
}

impl From<Owner> for FileOwner {
    fn from(owner: Owner) -> Self {
        Self { uid: owner.uid, gid: owner.gid, mode: owner.mode.into() }
    }
}

const fn permissions(mode: u32) -> u16 {
    (mode & 0o7777) as u16
}

impl Names {
    pub(super) fn owner(&self, ino: u64, is_directory: bool, reply: &ListPoolReply) -> Owner {
        let shared = reply.owners.get(&volume_of(ino));
        let shared =
            shared.map(|owner| Owner { uid: owner.uid, gid: owner.gid, mode: permissions(owner.mode) });
        let may_list = |right: u16| {
            let mode = |parent: &Volume| self.owner(DIRECTORY + u64::from(parent.id), true, reply).mode;
            reply.parents.iter().any(|parent| mode(parent) & right != 0)
        };
        let owner = self.known.owners.get(ino).or(shared).unwrap_or_else(|| {
            let mode = match is_directory {
                true => DIRECTORY_MODE,
                false if may_list(GROUP_READ) => 0o660,
                false => 0o600,
            };
            Owner { uid: 0, gid: self.group, mode }
        });
        // A umask gives most new files to all users, and their names are easy to guess.
        if is_directory || may_list(OTHERS_READ) {
            owner
        } else {
            Owner { mode: owner.mode & !OTHERS, ..owner }
        }
    }

    /// Changes the owner or the permissions of a file. libvirt gives a guest's disks to the guest's user.
    pub async fn change_owner(
        &self,
        ino: u64,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
    ) -> Result<(), Errno> {
        let (now, reply) = self.find(ino).await?;
        let owner = Owner {
            uid: uid.unwrap_or(now.uid),
            gid: gid.unwrap_or(now.gid),
            mode: mode.map_or(now.perm, permissions),
        };
        let is_shared = reply.files.iter().any(|file| reply.owners.contains_key(&file.id));
        // libvirt returns a disk to root when its guest has left this host, also after a migration.
        // The guest on the other host could then not open its disk again, for example for a block job.
        if is_shared && now.uid != 0 && owner.uid == 0 && self.is_used_elsewhere(ino).await? {
            tracing::info!("{} keeps its owner, because a guest on another host uses it", self.name_of(ino)?);
            return Ok(());
        }
        self.set_owner(ino, owner).await
    }

    pub fn tpm_owner(&self, ino: u64) -> (u32, u32) {
        self.known.tpm_owners.get(ino).unwrap_or_default()
    }

    pub fn set_tpm_owner(&self, ino: u64, owner: (u32, u32)) {
        self.known.tpm_owners.insert(ino, owner);
    }

    /// Gives a new file to its creator.
    pub async fn set_first_owner(&self, ino: u64, mode: u32, uid: u32, gid: u32) -> Result<(), Errno> {
        self.set_owner(ino, Owner { uid, gid, mode: permissions(mode) }).await
    }

    async fn set_owner(&self, ino: u64, owner: Owner) -> Result<(), Errno> {
        let _change = self.known.publishing.read().await;
        let set = async || if_supported(self.client.set_file_owner(volume_of(ino), owner.into()).await);
        if ino != ROOT && for_names(&self.name_of(ino)?, &set).await?.is_some() {
            self.known.owners.remove(ino);
        } else {
            self.known.owners.insert(ino, owner);
        }
        Ok(())
    }

    /// Whether a guest on another host holds the file, or has locked it.
    async fn is_used_elsewhere(&self, ino: u64) -> Result<bool, Errno> {
        let name = self.name_of(ino)?;
        let status = for_names(&name, || self.client.get_volume(&name)).await?;
        let holds =
            status.holds.iter().filter(|status| status.hold.as_ref().is_some_and(|hold| !hold.is_lost));
        Ok(holds.map(|status| &status.node).chain(&status.locked_by).any(|node| *node != self.known.node))
    }

    /// Moves the owners in the records of the mount to the cluster, once its feature level allows that.
    pub async fn publish_owners(self) {
        loop {
            for (ino, _) in self.known.owners.select(|_| true) {
                if ino != ROOT && self.publish_owner(ino).await == Ok(false) {
                    break;
                }
            }
            tokio::time::sleep(PUBLISH_INTERVAL).await;
        }
    }

    /// Returns false if the cluster cannot keep owners yet.
    async fn publish_owner(&self, ino: u64) -> Result<bool, Errno> {
        // Another host was first. A guest here may still depend on the owner that this host has recorded.
        if self.find(ino).await?.1.owners.contains_key(&volume_of(ino)) {
            return Ok(true);
        }
        let _alone = self.known.publishing.write().await;
        let Some(owner) = self.known.owners.get(ino) else { return Ok(true) };
        let set = async || if_supported(self.client.set_file_owner(volume_of(ino), owner.into()).await);
        let is_set = for_content(&self.name_of(ino)?, &set).await?.is_some();
        if is_set {
            self.known.owners.remove(ino);
        }
        Ok(is_set)
    }
}
