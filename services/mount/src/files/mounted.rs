//! One mounted file system, and the requests about its names and attributes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fuser::FileHandle;
use tokio::sync::watch;
use tokio::time::timeout;
use xsan_client::ControlClient;
use xsan_meta_core::Call;
use xsan_meta_core::files::{ACCESS_ACL, attribute_flag};
use xsan_meta_core::limits::{DOT_DOT_COOKIE, PAGE_ITEMS_MAX};
use xsan_meta_core::proto::names::Item;
use xsan_meta_core::proto::{
    GetInode, GetQuota, Inode, ListAttributes, ListNames, Quota, SetAttribute, SetInode,
};
use xsan_meta_gateway::FileSystem;
use xsan_protocol::objects::file_system_of;

use super::convert::{Error, Result};
use super::inodes::Inodes;
use super::opened::Opened;
use super::places::Places;
use super::snapshots::{self, Snapshots};
use super::space::Space;
use super::view::View;
use crate::signals;

/// A listing asks for this many names more than the kernel has taken the last time.
const PAGE_SLACK: u32 = 8;
/// `umount` looks at the root first. After this time without an answer, it gets the last known figures.
pub const ROOT_WAIT: Duration = Duration::from_secs(2);

pub struct Mounted {
    pub files: FileSystem,
    pub view: View,
    pub inodes: Arc<Inodes>,
    pub places: Places,
    pub opened: Opened,
    pub snapshots: Snapshots,
    pub space: Space,
    /// The released handles whose locks have not ended yet, each behind its inode.
    pub unlocking: watch::Sender<BTreeSet<(u64, u64)>>,
    /// The number of names to ask for. fuser does not tell the size of the kernel's buffer.
    page_items: AtomicU32,
}

/// Local file systems know no other attributes.
fn check_namespace(name: &[u8]) -> Result<()> {
    let is_known = [&b"user."[..], b"trusted.", b"security."].iter().any(|space| name.starts_with(space));
    if is_known || attribute_flag(name) != 0 { Ok(()) } else { Err(Error(libc::EOPNOTSUPP)) }
}

/// Whether the thread of this request has a supplementary group.
pub fn caller_has_group(gid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{}/status", signals::caller())).unwrap_or_default();
    let groups = status.lines().find_map(|line| line.strip_prefix("Groups:")).unwrap_or_default();
    groups.split_whitespace().any(|group| group.parse() == Ok(gid))
}

impl Mounted {
    pub async fn new(files: FileSystem, control: ControlClient, view: View) -> Arc<Self> {
        let inodes = Arc::new(Inodes::new(files.clone(), view.clone()));
        let watched = Arc::clone(&inodes);
        let files = files.with_watcher(move |inode| watched.on_changed(inode));
        let snapshots = Snapshots::new(files.clone(), control.clone());
        let space = Space::new(control, file_system_of(&files.record.name)).await;
        Arc::new(Self {
            files,
            view,
            inodes,
            places: Places::default(),
            opened: Opened::default(),
            snapshots,
            space,
            unlocking: watch::Sender::default(),
            page_items: AtomicU32::new(PAGE_SLACK),
        })
    }

    /// Prepares an inode for the kernel. Asks again if a close has overtaken its reply.
    pub async fn present(&self, mut inode: Inode) -> Result<Inode> {
        if !snapshots::owns(inode.id) && self.inodes.is_outdated(&inode) {
            inode = self.files.inode(GetInode { inode: inode.id }).await?;
        }
        Ok(inode)
    }

    /// Sends a call whose inode the kernel will get.
    pub async fn inode(&self, call: impl Call<Output = Inode>) -> Result<Inode> {
        self.present(self.files.inode(call).await?).await
    }

    /// Returns the attributes of an inode, and the time for which they hold.
    pub async fn get_attributes(&self, inode: u64) -> Result<(Inode, Duration)> {
        if snapshots::owns(inode) {
            return Ok((self.snapshots.inode(inode).await?, self.view.attributes_valid));
        }
        let get = async {
            let (found, age) = self.files.attributes(inode).await?;
            Ok((self.present(found).await?, self.view.attributes_valid.saturating_sub(age)))
        };
        let found = match self.inodes.last(inode).filter(|_| inode == self.view.root) {
            Some(last) => timeout(ROOT_WAIT, get).await.unwrap_or(Ok((last, Duration::ZERO))),
            None => get.await,
        };
        match (found, self.inodes.last(inode)) {
            // As on a local file system, a working directory outlasts its removal.
            (Err(Error(libc::ESTALE)), Some(last)) => Ok((Inode { links: 0, ..last }, Duration::ZERO)),
            (found, _) => found,
        }
    }

    /// `set` is `None` if only the size changes. Returns the attributes, and the time for which they hold.
    pub async fn set_attributes(
        &self,
        inode: u64,
        size: Option<(u64, Option<FileHandle>)>,
        set: Option<SetInode>,
    ) -> Result<(Inode, Duration)> {
        snapshots::refuse_change(inode)?;
        if let Some((size_bytes, handle)) = size {
            let file = match handle {
                Some(handle) => self.opened.to_resize(handle, size_bytes)?,
                None => self.open(inode).await?,
            };
            file.set_size(size_bytes).await?;
            self.inodes.on_written(&file);
        }
        let (inode, age) = match set {
            Some(set) => self.files.set_inode_aged(set).await?,
            None => (self.files.inode(GetInode { inode }).await?, Duration::ZERO),
        };
        Ok((self.present(inode).await?, self.view.attributes_valid.saturating_sub(age)))
    }

    /// Returns the quota that counts an inode.
    pub async fn quota(&self, inode: u64) -> Result<Quota> {
        let inode = if snapshots::owns(inode) { self.view.root } else { inode };
        let fetch = self.files.call(GetQuota { inode });
        Ok(if inode == self.view.root { self.space.root_quota(fetch).await } else { fetch.await }?)
    }

    /// Returns the names behind a cookie, with `.` and `..`.
    pub async fn list(&self, directory: u64, after: u64) -> Result<Vec<Item>> {
        let limit = self.page_items.load(Ordering::Relaxed);
        let list = ListNames { directory, after, limit };
        let page = match snapshots::owns(directory) {
            true => self.snapshots.list(list).await,
            false => self.files.list(list).await.map_err(Error::from),
        };
        let page = match page {
            // Programs take this for the end of a directory that was removed.
            Err(Error(libc::ESTALE)) => return Err(Error(libc::ENOENT)),
            page => page?,
        };
        let this = page.directory.unwrap_or_default();
        let parent = if this.id == self.view.root { this.id } else { this.parent };
        let dots = [(".", DOT_DOT_COOKIE - 1, this.id), ("..", DOT_DOT_COOKIE, parent)];
        let dot = |(name, cookie, id): (&'static str, _, _)| Item {
            name: name.into(),
            cookie,
            inode: Some(Inode { id, ..this.clone() }),
        };
        Ok(dots.into_iter().filter(|(_, cookie, _)| *cookie > after).map(dot).chain(page.items).collect())
    }

    /// The kernel has taken `count` of the `offered` names of a listing.
    pub fn on_listed(&self, count: usize, offered: usize) {
        let items = &self.page_items;
        let (count, asked) = (count as u32, items.load(Ordering::Relaxed));
        if count as usize != offered {
            items.store(count + PAGE_SLACK, Ordering::Relaxed);
        } else if count >= asked {
            items.store((2 * asked).min(PAGE_ITEMS_MAX), Ordering::Relaxed);
        }
    }

    async fn attributes_at(&self, inode: u64) -> Result<Option<(FileSystem, u64)>> {
        if snapshots::owns(inode) {
            self.snapshots.attributes_at(inode).await
        } else {
            Ok(Some((self.files.clone(), inode)))
        }
    }

    pub async fn get_attribute(&self, inode: u64, name: Bytes) -> Result<Bytes> {
        check_namespace(&name)?;
        let (files, inode) = self.attributes_at(inode).await?.ok_or(Error(libc::ENODATA))?;
        Ok(files.attribute(inode, name).await?)
    }

    /// Returns the names, each with a zero byte behind it.
    pub async fn list_attributes(&self, inode: u64, uid: u32) -> Result<Bytes> {
        let Some((files, inode)) = self.attributes_at(inode).await? else { return Ok(Bytes::new()) };
        let names = files.call(ListAttributes { inode }).await?.names;
        let shown = names.iter().filter(|name| uid == 0 || !name.starts_with(b"trusted."));
        Ok(shown.flat_map(|name| name.iter().copied().chain([0])).collect())
    }

    pub async fn set_attribute(&self, mut set: SetAttribute, (uid, gid): (u32, u32)) -> Result<()> {
        check_namespace(&set.name)?;
        snapshots::refuse_change(set.inode)?;
        if uid != 0 && set.name == ACCESS_ACL {
            let group = self.files.inode(GetInode { inode: set.inode }).await?.gid;
            set.clears_setgid = group != gid && !caller_has_group(group);
        }
        let inode = self.files.set_attribute(set).await?;
        self.inodes.on_shown(&Inode { version: 0, ..inode }, 0);
        Ok(())
    }
}
