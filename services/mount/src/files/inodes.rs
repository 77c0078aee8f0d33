//! The inodes that the kernel knows, and the age of the things that it has cached of them.
//!
//! Invariants
//! - The kernel never gets attributes from before a close on this mount. It would take the file for shorter.
//! - After an open or a lock, the kernel has no size, attributes or pages from before the version that these have seen.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, Mutex, MutexGuard, Once, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use fuser::Notifier;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use xsan_meta_core::files::{KIND, SYMLINK, attribute_flag};
use xsan_meta_core::proto::{GetInode, Inode};
use xsan_meta_gateway::{File, FileSystem, Sighting};

use super::own_calls;
use super::places::Entry;
use super::view::View;
use crate::signals;

/// The extended attribute that `ls -l` asks each file for.
pub const LABEL: &[u8] = b"security.selinux";
/// For the kernel, a length of 0 means up to the end.
pub const ALL_PAGES: Range<u64> = 0..0;
/// The reply that has shown a change gets this lead. The kernel discards attributes that an invalidation overtakes.
const CHANGE_DELAY: Duration = Duration::from_millis(20);
/// The call that waits, or another one, may have the lock of the directory.
const MOVE_WAIT: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Known {
    /// The kernel's references.
    lookups: u64,
    /// The newest version that the kernel has got, or has written itself.
    version: u64,
    /// Bits are never cleared, because replies may overtake each other.
    attribute_flags: u32,
    /// The same for the bits of its mode.
    mode_bits: u32,
    /// When it was last shown without any extended attribute.
    shown_plain: Option<Instant>,
    /// The last attributes of a directory or a symbolic link. The service drops these with their name.
    last: Option<Box<Inode>>,
    /// That of its last lookup.
    sighting: Option<Sighting>,
    /// The session of its last open; 0: none.
    session: u64,
    /// It was opened otherwise than for appending, so the kernel may have pages.
    has_pages: bool,
    /// It has changed, and the kernel does not know that yet.
    is_stale: bool,
    handles: u32,
    /// The version of its pages at the last close; 0 if they are stale. `None`: it was never open.
    cached: Option<u64>,
    /// Held while its caches are checked and dropped.
    refreshing: Option<Arc<tokio::sync::Mutex<()>>>,
}

impl Known {
    const fn on_opened(&mut self, flags: i32) {
        self.handles += 1;
        // A handle that appends can still have a private mapping, if it may read.
        self.has_pages |= flags & (libc::O_APPEND | libc::O_ACCMODE) != libc::O_APPEND | libc::O_WRONLY;
    }
}

pub struct Inodes {
    known: Mutex<HashMap<u64, Known>>,
    notifier: OnceLock<Notifier>,
    files: FileSystem,
    view: View,
    /// The directories whose names are being moved, each behind the thread that has found it.
    moving: watch::Sender<Vec<(u32, u64)>>,
}

impl Inodes {
    pub fn new(files: FileSystem, view: View) -> Self {
        Self {
            known: Mutex::default(),
            notifier: OnceLock::new(),
            files,
            view,
            moving: watch::Sender::default(),
        }
    }

    fn known(&self) -> MutexGuard<'_, HashMap<u64, Known>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn connect(&self, notifier: Notifier) {
        self.notifier.get_or_init(|| notifier);
    }

    pub fn is_outdated(&self, inode: &Inode) -> bool {
        self.known().get(&inode.id).is_some_and(|known| inode.version < known.version)
    }

    /// The kernel gets these attributes, with so many new references.
    pub fn on_shown(&self, inode: &Inode, lookups: u64) {
        let mut all = self.known();
        if lookups > 0 || inode.id == self.view.root || all.contains_key(&inode.id) {
            let known = all.entry(inode.id).or_default();
            (known.lookups, known.version) = (known.lookups + lookups, known.version.max(inode.version));
            known.attribute_flags |= inode.attribute_flags;
            known.mode_bits |= inode.mode;
            known.shown_plain = (inode.attribute_bytes == 0).then(Instant::now);
            if inode.is_directory() || inode.mode & KIND == SYMLINK {
                // The target may be a part of a long listing, which would stay in memory.
                let target = Bytes::copy_from_slice(&inode.target);
                known.last = Some(Box::new(Inode { target, ..inode.clone() }));
            }
        }
    }

    /// Calls `on_dropped` if the kernel has no further reference.
    pub fn forget(&self, inode: u64, lookups: u64, on_dropped: impl FnOnce()) {
        let mut all = self.known();
        let Some(known) = all.get_mut(&inode) else { return };
        known.lookups = known.lookups.saturating_sub(lookups);
        if known.lookups == 0 {
            all.remove(&inode);
            on_dropped();
        }
    }

    /// The attributes that the kernel has got last for a directory or a symbolic link.
    pub fn last(&self, inode: u64) -> Option<Inode> {
        self.known().get(&inode)?.last.as_deref().cloned()
    }

    pub fn target(&self, inode: u64) -> Option<Bytes> {
        self.last(inode).map(|link| link.target)
    }

    /// Whether an inode is known to lack an extended attribute that the kernel or `ls` asks for all the time.
    pub fn lacks(&self, inode: u64, name: &[u8]) -> bool {
        let is_recent = |shown: Instant| shown.elapsed() < self.view.attributes_valid;
        self.known().get(&inode).is_some_and(|known| match attribute_flag(name) {
            0 => name == LABEL && known.shown_plain.is_some_and(is_recent),
            flag => known.attribute_flags & flag == 0,
        })
    }

    pub fn on_sighted(&self, inode: u64, sighting: Sighting) {
        if let Some(known) = self.known().get_mut(&inode) {
            known.sighting = Some(sighting);
        }
    }

    pub fn sighting(&self, inode: u64) -> Option<Sighting> {
        self.known().get(&inode)?.sighting
    }

    /// Whether an inode may have one of these bits in its mode.
    pub fn may_have(&self, inode: u64, mode_bits: u32) -> bool {
        self.known().get(&inode).is_none_or(|known| known.mode_bits & mode_bits != 0)
    }

    /// Drops the attributes of an inode, and the pages of a range. That waits for the requests in flight for these.
    pub async fn invalidate(&self, inode: u64, pages: Option<Range<u64>>) {
        let Some(notifier) = self.notifier.get().cloned() else { return };
        let (offset, length) = pages
            .map_or((-1, 0), |range| (range.start.cast_signed(), (range.end - range.start).cast_signed()));
        // It fails if the kernel has dropped the inode, or the mount has ended.
        let number = self.view.number(inode);
        let _ = spawn_blocking(move || notifier.inval_inode(number, offset, length)).await;
    }

    /// Helps `rename` with a directory that another host has moved.
    ///
    /// The kernel cannot move its old name under the locks of that call. It fails with ESTALE, and repeats it once.
    /// So this process looks the new name up in between. If it cannot, it drops the old one, unless that is in use.
    pub fn on_moved(self: &Arc<Self>, inode: u64, old: Entry, new: Entry) {
        let Some(notifier) = self.notifier.get().cloned() else { return };
        let (this, moved) = (Arc::clone(self), (signals::caller(), inode));
        self.moving.send_modify(|all| all.push(moved));
        spawn_blocking(move || {
            let view = &this.view;
            let found = own_calls::look_up(&view.directory, view.number(new.0).0, view.generation, &new.1);
            if found.is_err_and(|error| error.kind() != ErrorKind::NotFound) {
                let _ = notifier.inval_entry(view.number(old.0), OsStr::from_bytes(&old.1));
            }
            this.moving.send_modify(|all| all.retain(|other| *other != moved));
        });
    }

    /// Lets the repetition of such a call wait for that, on its way to the directories whose locks it takes again.
    pub async fn await_moved(&self, found: &Inode) {
        let caller = signals::caller();
        let is_done =
            |all: &Vec<(u32, u64)>| all.iter().all(|(thread, moved)| *thread != caller || *moved == found.id);
        if found.is_directory() && !is_done(&self.moving.borrow()) {
            let _ = timeout(MOVE_WAIT, self.moving.subscribe().wait_for(is_done)).await;
        }
    }

    /// Gives the kernel the present size of an open file.
    async fn resize(&self, inode: u64) {
        static WARNING: Once = Once::new();
        let (view, number) = (self.view.clone(), self.view.number(inode));
        let refreshed =
            spawn_blocking(move || own_calls::refresh_size(&view.directory, number.0, view.generation)).await;
        let (Ok(Err(error)), Some(notifier)) = (refreshed, self.notifier.get()) else { return };
        WARNING.call_once(
            || tracing::warn!(%error, "the mount cannot reach itself, so reads find new sizes late"),
        );
        // This only extends a file. `Mounted::read` lets the kernel find an earlier end.
        if let Ok(found) = self.files.inode(GetInode { inode }).await {
            let _ = notifier.store(number, found.size_bytes, &[]);
        }
    }

    /// Drops the pages that an append has bypassed. Linux does not do that before 6.6.
    pub async fn on_appended(&self, inode: u64, range: Range<u64>) {
        if self.known().get(&inode).is_some_and(|known| known.has_pages) {
            self.invalidate(inode, Some(range)).await;
        }
    }

    fn refreshing(&self, inode: u64) -> Option<Arc<tokio::sync::Mutex<()>>> {
        Some(Arc::clone(self.known().get_mut(&inode)?.refreshing.get_or_insert_default()))
    }

    /// Drops the caches of a changed file soon, unless an open or a lock does that first.
    pub fn on_changed(self: &Arc<Self>, inode: u64) {
        if self.known().get_mut(&inode).is_none_or(|known| std::mem::replace(&mut known.is_stale, true)) {
            return;
        }
        let this = Arc::clone(self);
        tokio::spawn(async move {
            sleep(CHANGE_DELAY).await;
            let Some(refreshing) = this.refreshing(inode) else { return };
            let _refreshing = refreshing.lock().await;
            if this.known().get_mut(&inode).is_some_and(|known| std::mem::take(&mut known.is_stale)) {
                this.invalidate(inode, Some(ALL_PAGES)).await;
                if this.known().get(&inode).is_none_or(|known| known.handles > 0) {
                    this.resize(inode).await;
                } else if let Some(known) = this.known().get_mut(&inode) {
                    // The next open still has to correct the size.
                    known.is_stale = true;
                }
            }
        });
    }

    /// Counts a new handle of a file that the kernel has just created.
    pub fn on_created(&self, file: &File, flags: i32) {
        let mut all = self.known();
        let known = all.entry(file.inode()).or_default();
        known.on_opened(flags);
        known.session = file.session();
    }

    /// Drops the stale caches of a file. With the `flags` of an open, it also counts a new handle.
    pub async fn refresh(&self, file: &File, flags: Option<i32>) {
        let (inode, version) = (file.inode(), file.version());
        let refreshing = self.refreshing(inode).unwrap_or_default();
        let _refreshing = refreshing.lock().await;
        let (has_stale_pages, has_stale_attributes) = {
            let mut all = self.known();
            let known = all.entry(inode).or_default();
            let was_closed = known.handles == 0;
            flags.into_iter().for_each(|flags| known.on_opened(flags));
            let was_fenced =
                ![0, file.session()].contains(&std::mem::replace(&mut known.session, file.session()));
            let has_changed = was_closed && known.cached.is_some_and(|cached| cached != version);
            let is_stale = std::mem::take(&mut known.is_stale) | file.take_stale();
            (is_stale || has_changed || was_fenced, was_closed && known.version != version)
        };
        if has_stale_pages || has_stale_attributes {
            self.invalidate(inode, has_stale_pages.then_some(ALL_PAGES)).await;
            self.resize(inode).await;
        }
        self.on_written(file);
    }

    /// Makes sure that the kernel gets no attributes from before the present version of a file.
    pub fn on_written(&self, file: &File) {
        if let Some(known) = self.known().get_mut(&file.inode()) {
            known.version = known.version.max(file.version());
        }
    }

    pub fn on_released(&self, file: &File) {
        self.on_written(file);
        if let Some(known) = self.known().get_mut(&file.inode()) {
            known.handles = known.handles.saturating_sub(1);
            if known.handles == 0 {
                known.cached = Some(if file.take_stale() { 0 } else { file.version() });
            }
        }
    }
}
