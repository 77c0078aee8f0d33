//! The requests that find, make and remove names.
//!
//! The kernel looks up each name of each path, and gets the inode that has this name now.
//! Another host may still change a name between that lookup and the request that acts, as another thread may on a local disk.

use std::time::Duration;

use bytes::Bytes;
use xsan_meta_core::files::{ACCESS_ACL, ROOT, attribute_flag};
use xsan_meta_core::limits::PAGE_ITEMS_MAX;
use xsan_meta_core::proto::names::Item;
use xsan_meta_core::proto::{
    GetInode, Inode, Link, ListNames, MakeName, Refusal, Rename, RenameOver, Unlink, rename,
};
use xsan_meta_gateway::{File, Found};
use xsan_protocol::error::Code;

use super::convert::{Error, Result};
use super::mappings;
use super::mounted::{Mounted, caller_has_group};
use super::places::Entry;
use super::snapshots::{self, Ids, Path};

/// A directory or a file that was removed has no names, and gets none.
fn about_names(refusal: Refusal) -> Error {
    if refusal.reason() == Code::FileStale { Error(libc::ENOENT) } else { refusal.into() }
}

/// Whether the modes alone let the creator of a file open `inode` instead.
fn may_open(make: &MakeName, inode: &Inode, flags: i32) -> bool {
    let writes = flags & libc::O_ACCMODE != libc::O_RDONLY || flags & libc::O_TRUNC != 0;
    let wanted = u32::from(flags & libc::O_ACCMODE != libc::O_WRONLY) << 2 | u32::from(writes) << 1;
    let shift = match inode {
        Inode { uid, .. } if *uid == make.uid => 6,
        _ if make.uid == 0 => return true,
        _ if inode.attribute_flags & attribute_flag(ACCESS_ACL) != 0 => return false,
        Inode { gid, .. } if *gid == make.gid || caller_has_group(*gid) => 3,
        // The groups of a caller in another pid namespace may be hidden.
        _ if inode.mode >> 3 & wanted != wanted => return false,
        _ => 0,
    };
    make.uid == 0 || inode.mode >> shift & wanted == wanted
}

impl Mounted {
    /// Records that the kernel gets an inode under a name.
    pub fn show(&self, entry: &Entry, inode: &Inode) {
        self.inodes.on_shown(inode, 1);
        if !inode.is_directory() {
            self.places.on_replaced(entry);
        } else if let Some(old) = self.places.on_shown(entry, inode.id) {
            self.inodes.on_moved(inode.id, old, entry.clone());
        }
    }

    /// Returns the inode of a name, which the kernel must get, and the time for which its attributes hold.
    pub async fn look_up(&self, entry: &Entry, ids: Ids) -> Result<(Inode, Duration)> {
        let valid = self.view.attributes_valid;
        if snapshots::owns(entry.0) {
            let inode = self.snapshots.look_up(entry.0, &entry.1, ids).await?;
            self.inodes.on_shown(&inode, 1);
            return Ok((inode, valid));
        }
        let (leaving, found) = (self.places.leaving(entry), self.files.look_up(entry.0, &entry.1).await);
        // The kernel checks a name without the lock of its directory. After another answer, it would drop the directory that
        // it is moving: mounts below it would end, and `getcwd` in it would fail.
        if let Some(inode) = leaving.or_else(|| self.places.leaving(entry)) {
            let inode = self.files.inode(GetInode { inode }).await.map_err(about_names)?;
            self.inodes.on_shown(&inode, 1);
            return Ok((inode, valid));
        }
        match found.map_err(about_names) {
            Ok(Found { inode, age, sighting }) => {
                let inode = self.present(inode).await?;
                self.inodes.await_moved(&inode).await;
                self.show(entry, &inode);
                self.inodes.on_sighted(inode.id, sighting);
                Ok((inode, valid.saturating_sub(age)))
            }
            Err(Error(libc::ENOENT)) if entry.1 == snapshots::NAME && self.view.shows_snapshots => {
                let directory =
                    self.files.inode(GetInode { inode: entry.0 }).await.map_err(|_| Error(libc::ENOENT))?;
                let path = self.path_of(directory.clone()).await?;
                let inode = self.snapshots.enter(directory, path).await?;
                self.show(entry, &inode);
                Ok((inode, valid))
            }
            Err(error) => Err(error),
        }
    }

    /// The present path of a directory. Another host may have moved it, or the root of the mount.
    async fn path_of(&self, mut directory: Inode) -> Result<Path> {
        let (mut names, mut below_root, mut to_root) = (Vec::new(), None, self.view.path.iter().rev());
        while directory.id != ROOT {
            below_root = below_root.or((directory.id == self.view.root).then_some(names.len()));
            let known =
                if below_root.is_some() { to_root.next().cloned() } else { self.places.name(directory.id) };
            names.push(self.name_of(&directory, known).await?);
            directory = self.files.inode(GetInode { inode: directory.parent }).await.map_err(about_names)?;
        }
        names.reverse();
        Ok(Path { root_depth: below_root.map_or(0, |below| names.len() - below), names })
    }

    /// Checks the `known` name of a directory. Searches its parent if that is wrong.
    async fn name_of(&self, directory: &Inode, known: Option<Bytes>) -> Result<Bytes> {
        if let Some(name) = known
            && self
                .files
                .look_up(directory.parent, &name)
                .await
                .is_ok_and(|found| found.inode.id == directory.id)
        {
            return Ok(name);
        }
        let mut list = ListNames { directory: directory.parent, after: 0, limit: PAGE_ITEMS_MAX };
        loop {
            let items = self.files.list(list).await.map_err(about_names)?.items;
            list.after = items.last().ok_or(Error(libc::ENOENT))?.cookie;
            let is_it = |item: &Item| item.inode.as_ref().is_some_and(|inode| inode.id == directory.id);
            if let Some(item) = items.into_iter().find(is_it) {
                return Ok(item.name);
            }
        }
    }

    /// Finds an inode of a file handle, or with `is_parent` the directory above it.
    pub async fn look_up_handle(&self, inode: u64, is_parent: bool) -> Result<Inode> {
        if snapshots::owns(inode) {
            // Without its names, nothing would keep its slot.
            return Err(Error(libc::ESTALE));
        }
        let mut found = self.inode(GetInode { inode }).await?;
        if is_parent {
            found = self.inode(GetInode { inode: found.parent }).await?;
        }
        // The mount of a subdirectory has no way to the root.
        let is_outside = found.id == ROOT && self.view.root != ROOT;
        if found.links == 0 || is_outside { Err(Error(libc::ESTALE)) } else { Ok(found) }
    }

    /// Opens a file, even if it has lost its name since the lookup.
    pub async fn open(&self, inode: u64) -> Result<File> {
        Ok(self.files.open_sighted(inode, self.inodes.sighting(inode)).await?)
    }

    /// Opens a file for a program. Returns whether it may have a shared mapping.
    pub async fn open_with(&self, inode: u64, flags: i32) -> Result<(File, bool)> {
        let file = self.open(inode).await?;
        let may_map = mappings::claim(&file, flags).await?;
        Ok((file, may_map))
    }

    /// Returns the file, whether it may have a shared mapping, and whether it is new.
    pub async fn create(&self, make: &MakeName, flags: i32) -> Result<(File, Inode, bool, bool)> {
        snapshots::refuse_change(make.directory)?;
        let make = &MakeName { takes_mapping: mappings::may_write(flags), ..make.clone() };
        loop {
            match self.files.create(make.clone()).await.map_err(about_names) {
                // Another host was faster.
                Err(Error(libc::EEXIST)) if flags & libc::O_EXCL == 0 => {}
                result => return result.map(|(file, inode)| (file, inode, true, true)),
            }
            match self.open_instead(make, flags).await {
                Err(Error(libc::ENOENT | libc::ESTALE)) => {}
                Ok(Some((file, inode))) => {
                    let may_map = mappings::claim(&file, flags).await?;
                    return Ok((file, inode, may_map, false));
                }
                // The kernel looks the name up again, and decides itself.
                Ok(None) => return Err(Error(libc::ESTALE)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Opens the file that has the name of a new one, if that is surely allowed.
    ///
    /// The kernel neither checks nor truncates a file that it creates. And it repeats a call only once.
    async fn open_instead(&self, make: &MakeName, flags: i32) -> Result<Option<(File, Inode)>> {
        let Found { inode, sighting, .. } = self.files.look_up(make.directory, &make.name).await?;
        let is_sticky = self.files.inode(GetInode { inode: make.directory }).await?.mode & libc::S_ISVTX != 0;
        if !inode.is_regular() || is_sticky && inode.uid != make.uid || !may_open(make, &inode, flags) {
            return Ok(None);
        }
        let file = self.files.open_sighted(inode.id, Some(sighting)).await?;
        if flags & libc::O_TRUNC != 0 {
            file.set_size(0).await?;
        }
        Ok(Some((file, self.inode(GetInode { inode: inode.id }).await?)))
    }

    /// Creates a file for `O_TMPFILE`.
    pub async fn create_unnamed(&self, make: MakeName, flags: i32) -> Result<(File, Inode)> {
        snapshots::refuse_change(make.directory)?;
        let make = MakeName { takes_mapping: mappings::may_write(flags), ..make };
        self.files.create_unnamed(make).await.map_err(about_names)
    }

    pub async fn make(&self, make: &MakeName) -> Result<Inode> {
        snapshots::refuse_change(make.directory)?;
        self.files.inode(make.clone()).await.map_err(about_names)
    }

    pub async fn link(&self, link: &Link) -> Result<Inode> {
        [link.inode, link.directory].into_iter().try_for_each(snapshots::refuse_change)?;
        self.present(self.files.link(link.clone()).await.map_err(about_names)?).await
    }

    pub async fn unlink(&self, unlink: Unlink) -> Result<()> {
        snapshots::refuse_change(unlink.directory)?;
        self.files.call(unlink).await.map(drop).map_err(about_names)
    }

    /// With the ids of a `whiteout`, one of these takes the old name.
    pub async fn rename(&self, rename: Rename, whiteout: Option<Ids>) -> Result<()> {
        let (from, to) =
            ((rename.directory, rename.name.clone()), (rename.new_directory, rename.new_name.clone()));
        [from.0, to.0].into_iter().try_for_each(snapshots::refuse_change)?;
        let is_exchange = rename.mode() == rename::Mode::Exchange;
        let _leaving = (self.places.begin_rename(&from), is_exchange.then(|| self.places.begin_rename(&to)));
        let renamed = match whiteout {
            Some((uid, gid)) => {
                // That is the error for a flag that a file system does not know.
                self.files.require_upgrade().await.map_err(|_| Error(libc::EINVAL))?;
                self.files.call(RenameOver { rename: Some(rename), uid, gid }).await
            }
            None => self.files.call(rename).await,
        };
        renamed.map(|_| self.places.on_renamed(from, to, is_exchange)).map_err(about_names)
    }
}
