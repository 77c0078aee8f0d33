//! The inodes that the kernel knows, and the age of the things that it has cached of them.
//!
//! Invariants
//! - The kernel never gets attributes from before a close on this mount. It would take the file for shorter.
//! - After an open or a lock, the kernel has no attributes or pages from before the version that these have seen.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use fuser::{INodeNo, Notifier};
use tokio::task::spawn_blocking;
use xsan_meta_core::files::ROOT;
use xsan_meta_core::proto::Inode;
use xsan_meta_gateway::File;

#[derive(Default)]
struct Known {
    /// The kernel's references.
    lookups: u64,
    /// The newest version that the kernel has got, or has written itself.
    version: u64,
    /// Bits are never cleared, because replies may overtake each other.
    attribute_flags: u32,
    handles: u32,
    /// The version of its pages at the last close; 0 if they are stale. `None`: it was never open.
    cached: Option<u64>,
    /// Held while its caches are checked and dropped.
    refreshing: Option<Arc<tokio::sync::Mutex<()>>>,
}

#[derive(Default)]
pub struct Inodes {
    known: Mutex<HashMap<u64, Known>>,
    notifier: OnceLock<Notifier>,
}

impl Inodes {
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
        if lookups > 0 || inode.id == ROOT || all.contains_key(&inode.id) {
            let known = all.entry(inode.id).or_default();
            (known.lookups, known.version) = (known.lookups + lookups, known.version.max(inode.version));
            known.attribute_flags |= inode.attribute_flags;
        }
    }

    pub fn forget(&self, inode: u64, lookups: u64) {
        let mut all = self.known();
        let Some(known) = all.get_mut(&inode) else { return };
        known.lookups = known.lookups.saturating_sub(lookups);
        if known.lookups == 0 {
            all.remove(&inode);
        }
    }

    /// Whether an inode is known to lack the extended attribute with this flag.
    pub fn lacks(&self, inode: u64, flag: u32) -> bool {
        flag != 0 && self.known().get(&inode).is_some_and(|known| known.attribute_flags & flag == 0)
    }

    /// Drops the attributes of an inode, and maybe its pages. That waits for the requests in flight for these pages.
    pub fn invalidate(&self, inode: u64, with_pages: bool) -> impl Future<Output = ()> + use<> {
        let notifier = self.notifier.get().cloned();
        let done = spawn_blocking(move || {
            // It fails if the kernel has dropped the inode, or the mount has ended.
            let _ = notifier
                .map(|notifier| notifier.inval_inode(INodeNo(inode), if with_pages { 0 } else { -1 }, 0));
        });
        async move { drop(done.await) }
    }

    /// Counts the handle of a file that the kernel has just created.
    pub fn on_created(&self, inode: &Inode) {
        self.on_shown(inode, 1);
        self.known().entry(inode.id).or_default().handles += 1;
    }

    /// Drops the stale caches of a file. With `opens`, it also counts a new handle.
    pub async fn refresh(&self, file: &File, opens: bool) {
        let (inode, version) = (file.inode(), file.version());
        let refreshing =
            Arc::clone(self.known().entry(inode).or_default().refreshing.get_or_insert_default());
        let _refreshing = refreshing.lock().await;
        let (has_stale_pages, has_stale_attributes) = {
            let mut all = self.known();
            let known = all.entry(inode).or_default();
            let was_closed = known.handles == 0;
            known.handles += u32::from(opens);
            let has_changed = was_closed && known.cached.is_some_and(|cached| cached != version);
            (file.take_stale() || has_changed, was_closed && known.version != version)
        };
        if has_stale_pages || has_stale_attributes {
            self.invalidate(inode, has_stale_pages).await;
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
                (known.cached, known.refreshing) =
                    (Some(if file.take_stale() { 0 } else { file.version() }), None);
            }
        }
    }
}
