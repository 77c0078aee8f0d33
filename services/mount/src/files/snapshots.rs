//! The hidden directory `.snap` in each directory. It shows the same path in each snapshot of the file system.
//!
//! The kernel knows a directory by one name only. So each `.snap`, and each snapshot in one, has a *slot* of its own.
//! The number of an inode there is `OWN`, its slot, and its number in the snapshot; 0 for the top of the slot.
//!
//! An open snapshot needs a service and space. So it is opened only when a program enters it, and not for `ls -l .snap`.
//! Until then, its top shows the owner and the permissions of the present directory.
//!
//! Invariant: the permissions that a directory and those above it had in a snapshot decide who may enter it there.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::OnceCell;
use xsan_client::ControlClient;
use xsan_meta_core::files::acl::Acl;
use xsan_meta_core::files::{ACCESS_ACL, DIRECTORY, ROOT, attribute_flag};
use xsan_meta_core::limits::DOT_DOT_COOKIE;
use xsan_meta_core::proto::names::Item;
use xsan_meta_core::proto::{FindName, GetInode, Inode, ListNames, Names, Refusal};
use xsan_meta_gateway::{File, FileSystem};
use xsan_protocol::error::Code;
use xsan_protocol::proto::FileSnapshot;

use super::convert::{Error, Result};
use super::mounted::caller_has_group;

pub const NAME: &[u8] = b".snap";
const OWN: u64 = 1 << 63;
const INODE_BITS: u32 = 40;
const INODE_MASK: u64 = (1 << INODE_BITS) - 1;
const LIST_VALID: Duration = Duration::from_secs(1);
pub const READ: u32 = 4;
pub const SEARCH: u32 = 1;

/// The user and the group of a request.
pub type Ids = (u32, u32);

/// Whether a number is that of a `.snap`, or of something in one.
pub const fn owns(number: u64) -> bool {
    number & OWN != 0
}

pub const fn refuse_change(number: u64) -> Result<()> {
    if owns(number) { Err(Error(libc::EROFS)) } else { Ok(()) }
}

fn error(refusal: Refusal) -> Error {
    match refusal.reason() {
        Code::FileSystemNotFound | Code::BucketNotFound => Error(libc::ESTALE),
        Code::ClusterFull => Error(libc::ENOSPC),
        _ => refusal.into(),
    }
}

/// The way from the root of the file system to a directory.
#[derive(PartialEq, Eq)]
pub struct Path {
    pub names: Vec<Bytes>,
    /// So many of them lead to the root of the mount.
    pub root_depth: usize,
}

struct Slot {
    /// The number of its top.
    top: u64,
    /// The present directory with the `.snap`, and the names on the way there.
    directory: Inode,
    path: Arc<Path>,
    /// `None`: it is the `.snap` itself.
    snapshot: Option<FileSnapshot>,
    /// The snapshot, the directory in it, and those above that from the root on.
    opened: OnceCell<(FileSystem, Inode, Vec<Inode>)>,
}

impl Slot {
    fn key(&self) -> (u64, u64) {
        (self.directory.id, self.snapshot.as_ref().map_or(0, |snapshot| snapshot.identity))
    }

    /// Gives an inode of the snapshot its numbers.
    fn shown(&self, inode: Inode) -> Result<Inode> {
        let own = self.opened.get().map_or(0, |(_, directory, _)| directory.id);
        let number = |id| if id == own { self.top } else { self.top | id };
        if inode.id > INODE_MASK {
            return Err(Error(libc::EOVERFLOW));
        }
        let parent = if inode.id == own { self.top } else { number(inode.parent & INODE_MASK) };
        Ok(Inode { id: number(inode.id), parent, ..inode })
    }

    /// The attributes of its top, without opening anything.
    fn top(&self) -> Result<Inode> {
        let (id, parent, Inode { accessed, modified, changed, .. }) =
            (self.top, self.directory.id, &self.directory);
        match (&self.snapshot, self.opened.get()) {
            (_, Some((_, directory, _))) => self.shown(directory.clone()),
            (Some(snapshot), None) => {
                let modified = Some(Duration::from_millis(snapshot.created_unix_ms).into());
                Ok(Inode { id, parent: id, modified, ..self.directory.clone() })
            }
            (None, None) => {
                let (accessed, modified, changed) = (*accessed, *modified, *changed);
                Ok(Inode {
                    id,
                    parent,
                    mode: DIRECTORY | 0o555,
                    links: 1,
                    accessed,
                    modified,
                    changed,
                    ..Inode::default()
                })
            }
        }
    }
}

#[derive(Default)]
struct Slots {
    by_top: HashMap<u64, Arc<Slot>>,
    by_key: HashMap<(u64, u64), u64>,
    last: u64,
}

pub struct Snapshots {
    files: FileSystem,
    control: ControlClient,
    slots: Mutex<Slots>,
    listed: tokio::sync::Mutex<Option<(Instant, Vec<FileSnapshot>)>>,
}

fn own_name(snapshot: &FileSnapshot) -> &str {
    snapshot.name.split_once('@').unwrap_or_default().1
}

async fn allows(files: &FileSystem, directory: &Inode, (uid, gid): Ids, wanted: u32) -> Result<bool> {
    let is_member = |group| group == gid || caller_has_group(group);
    Ok(match uid {
        0 => true,
        _ if uid == directory.uid => directory.mode >> 6 & wanted != 0,
        _ if directory.attribute_flags & attribute_flag(ACCESS_ACL) != 0 => {
            let acl = files.attribute(directory.id, ACCESS_ACL.into()).await.map_err(error)?;
            Acl::decode(&acl).is_some_and(|acl| acl.allows(uid, directory.gid, is_member, wanted))
        }
        _ => directory.mode >> if is_member(directory.gid) { 3 } else { 0 } & wanted != 0,
    })
}

impl Snapshots {
    pub fn new(files: FileSystem, control: ControlClient) -> Self {
        Self { files, control, slots: Mutex::default(), listed: tokio::sync::Mutex::default() }
    }

    fn slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the snapshots, oldest first. Unless it `is_fresh`, the list may be a second old.
    async fn all(&self, is_fresh: bool) -> Result<Vec<FileSnapshot>> {
        let mut listed = self.listed.lock().await;
        if let Some((_, all)) = listed.as_ref().filter(|(asked, _)| !is_fresh && asked.elapsed() < LIST_VALID)
        {
            return Ok(all.clone());
        }
        let mut all =
            self.control.name_file_snapshots(Some(&self.files.record.name)).await.map_err(|error| {
                tracing::warn!(code = error.code().number(), "the snapshots cannot be listed: {error}");
                Error(libc::EIO)
            })?;
        // Release 0.3.0 does not tell the identity.
        all.retain(|snapshot| snapshot.identity != 0);
        Ok(listed.insert((Instant::now(), all)).1.clone())
    }

    /// Returns the slot for a place. It keeps its number, unless the directory has moved.
    fn slot_for(&self, directory: Inode, path: Arc<Path>, snapshot: Option<FileSnapshot>) -> Arc<Slot> {
        let mut slot = Slot { top: 0, directory, path, snapshot, opened: OnceCell::new() };
        let slots = &mut *self.slots();
        let known = slots.by_key.get(&slot.key()).and_then(|top| slots.by_top.get(top));
        match known.filter(|known| known.path == slot.path) {
            Some(known) if known.opened.initialized() => return Arc::clone(known),
            Some(known) => slot.top = known.top,
            None => {
                while slot.top == 0 || slots.by_top.contains_key(&slot.top) {
                    slots.last += 1;
                    slot.top = OWN | slots.last << INODE_BITS;
                }
            }
        }
        let slot = Arc::new(slot);
        slots.by_key.insert(slot.key(), slot.top);
        slots.by_top.insert(slot.top, Arc::clone(&slot));
        slot
    }

    fn slot(&self, number: u64) -> Result<Arc<Slot>> {
        self.slots().by_top.get(&(number & !INODE_MASK)).cloned().ok_or(Error(libc::ESTALE))
    }

    /// The kernel has dropped an inode. It drops the top of a slot last.
    pub fn forget(&self, number: u64) {
        let mut slots = self.slots();
        if let Some(slot) =
            slots.by_top.remove(&number).filter(|slot| slots.by_key.get(&slot.key()) == Some(&number))
        {
            slots.by_key.remove(&slot.key());
        }
    }

    /// Returns the `.snap` of a directory. It exists only while the file system has snapshots.
    pub async fn enter(&self, directory: Inode, path: Path) -> Result<Inode> {
        if self.all(false).await?.is_empty() && self.all(true).await?.is_empty() {
            return Err(Error(libc::ENOENT));
        }
        self.slot_for(directory, path.into(), None).top()
    }

    async fn open_slot<'a>(&self, slot: &'a Slot) -> Result<&'a (FileSystem, Inode, Vec<Inode>)> {
        let open = async || {
            let snapshot = slot.snapshot.as_ref().ok_or(Error(libc::EISDIR))?;
            let files =
                self.files.snapshot(own_name(snapshot)).await.map_err(error)?.ok_or(Error(libc::ENFILE))?;
            if files.record.identity() != snapshot.identity {
                return Err(Error(libc::ESTALE));
            }
            let mut found = files.inode(GetInode { inode: ROOT }).await.map_err(error)?;
            let mut above = Vec::new();
            for name in slot.path.names.iter().cloned() {
                let next = files.inode(FindName { directory: found.id, name }).await.map_err(error)?;
                let next = Some(next).filter(Inode::is_directory).ok_or(Error(libc::ENOENT))?;
                above.push(std::mem::replace(&mut found, next));
            }
            Ok((files, found, above))
        };
        slot.opened.get_or_try_init(open).await
    }

    /// Returns the slot of a number, the snapshot, and the inode there.
    async fn resolve(&self, number: u64) -> Result<(Arc<Slot>, FileSystem, u64)> {
        let slot = self.slot(number)?;
        let (files, directory, _) = self.open_slot(&slot).await?;
        let (files, inode) =
            (files.clone(), if number == slot.top { directory.id } else { number & INODE_MASK });
        Ok((slot, files, inode))
    }

    /// Checks the permissions of a snapshot's top. The kernel may have checked those of the present directory.
    pub async fn require(&self, number: u64, ids: Ids, wanted: u32) -> Result<()> {
        let slot = self.slot(number)?;
        if number != slot.top || slot.snapshot.is_none() {
            return Ok(());
        }
        let (files, top, above) = self.open_slot(&slot).await?;
        // The mount of a subdirectory passes by those above its root.
        let above = above.iter().skip(slot.path.root_depth).map(|directory| (directory, SEARCH));
        for (directory, wanted) in Vec::from_iter(above.chain([(top, wanted)])) {
            if !allows(files, directory, ids, wanted).await? {
                return Err(Error(libc::EACCES));
            }
        }
        Ok(())
    }

    fn top_of(&self, hidden: &Slot, snapshot: FileSnapshot) -> Result<Inode> {
        self.slot_for(hidden.directory.clone(), Arc::clone(&hidden.path), Some(snapshot)).top()
    }

    pub async fn look_up(&self, directory: u64, name: &Bytes, ids: Ids) -> Result<Inode> {
        let slot = self.slot(directory)?;
        if slot.snapshot.is_none() {
            for is_fresh in [false, true] {
                if let Some(found) = self.all(is_fresh).await?.into_iter().find(|one| name == own_name(one)) {
                    return self.top_of(&slot, found);
                }
            }
            return Err(Error(libc::ENOENT));
        }
        self.require(directory, ids, SEARCH).await?;
        let (slot, files, directory) = self.resolve(directory).await?;
        slot.shown(files.look_up(directory, name).await.map_err(error)?.inode)
    }

    pub async fn inode(&self, number: u64) -> Result<Inode> {
        if number & INODE_MASK == 0 {
            return self.slot(number)?.top();
        }
        let (slot, files, inode) = self.resolve(number).await?;
        slot.shown(files.inode(GetInode { inode }).await.map_err(error)?)
    }

    pub async fn list(&self, list: ListNames) -> Result<Names> {
        let slot = self.slot(list.directory)?;
        if slot.snapshot.is_none() {
            let mut page = Names { directory: Some(slot.top()?), ..Names::default() };
            let later = self
                .all(list.after == 0)
                .await?
                .into_iter()
                .filter(|one| one.identity + DOT_DOT_COOKIE > list.after);
            for snapshot in later.take(list.limit as usize) {
                let (name, cookie) =
                    (own_name(&snapshot).to_owned().into(), snapshot.identity + DOT_DOT_COOKIE);
                page.items.push(Item { name, cookie, inode: Some(self.top_of(&slot, snapshot)?) });
            }
            return Ok(page);
        }
        let (slot, files, directory) = self.resolve(list.directory).await?;
        let mut page = files.list(ListNames { directory, ..list }).await.map_err(error)?;
        for inode in page.items.iter_mut().map(|item| &mut item.inode).chain([&mut page.directory]) {
            *inode = inode.take().map(|inode| slot.shown(inode)).transpose()?;
        }
        Ok(page)
    }

    pub async fn open(&self, number: u64, flags: i32) -> Result<File> {
        if flags & libc::O_ACCMODE != libc::O_RDONLY {
            return Err(Error(libc::EROFS));
        }
        let (_, files, inode) = self.resolve(number).await?;
        files.open(inode).await.map_err(error)
    }

    /// Returns the place that has the extended attributes of a number. `None`: it is a `.snap`, which has none.
    pub async fn attributes_at(&self, number: u64) -> Result<Option<(FileSystem, u64)>> {
        let slot = self.slot(number)?;
        if !slot.opened.initialized() && number == slot.top {
            return Ok(slot.snapshot.as_ref().map(|_| (self.files.clone(), slot.directory.id)));
        }
        self.resolve(number).await.map(|(_, files, inode)| Some((files, inode)))
    }
}
