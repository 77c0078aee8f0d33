//! The requests that act on a path. Each acts on what that path names now; `names` describes how.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use xsan_meta_core::files::{ACCESS_ACL, ROOT, attribute_flag};
use xsan_meta_core::proto::{
    AssumedName, FindName, GetInode, Inode, Link, MakeName, Refusal, Rename, RenameOver, Unlink, rename,
};
use xsan_meta_gateway::{File, FileSystem};
use xsan_protocol::error::Code;

use super::convert::{Error, Result};
use super::mounted::{Mounted, caller_has_group};
use super::names::Entry;
use super::snapshots::{self, Ids};
use crate::signals::{self, Lookup};

/// The end of a system call is not always visible. Its repetition counts as over after this time.
const REPETITION_MAX: Duration = Duration::from_secs(2);
/// That time begins again if the service or this process was so much late.
const LATE: Duration = Duration::from_millis(250);

type Answer<T> = std::result::Result<T, Refusal>;

/// The ends of the paths of one system call.
#[derive(Clone, Copy, Default)]
pub struct Ends<'a> {
    pub inodes: &'a [u64],
    pub entries: &'a [Entry],
}

impl<'a> Ends<'a> {
    pub const fn inodes(inodes: &'a [u64]) -> Self {
        Self { inodes, entries: &[] }
    }
}

fn is_repeating(mounted: &Mounted) -> bool {
    mounted.names.is_repeating(signals::caller(), None, signals::system_call)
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
        _ => 0,
    };
    make.uid == 0 || inode.mode >> shift & wanted == wanted
}

impl Mounted {
    /// Does some work, unless another host has changed a name on the way to its ends.
    async fn assuming<T, F: Future<Output = Answer<T>>>(
        &self,
        ends: Ends<'_>,
        work: impl Fn(FileSystem) -> F,
    ) -> Answer<T> {
        if ends
            .inodes
            .iter()
            .chain(ends.entries.iter().map(|entry| &entry.0))
            .any(|end| snapshots::owns(*end))
        {
            return Err(Refusal::new(Code::FileSystemReadOnly, "snapshot"));
        } else if !is_repeating(self) {
            self.names.end(signals::caller(), None);
        }
        let stale = self.names.unsettled(signals::caller());
        if !stale.is_empty() && !signals::walks_one_of_two() {
            return Err(Refusal { stale, ..Refusal::new(Code::FileStale, "path") });
        }
        loop {
            let asked = Instant::now();
            let assumed = self.names.assumptions(
                (signals::caller(), signals::caller_started),
                ends.inodes,
                ends.entries,
            );
            if let Some(time) = assumed.not_before {
                tokio::time::sleep_until(time.into()).await;
            }
            match work(self.files.assuming(&assumed.names, assumed.hold)).await {
                Err(refusal) if !refusal.stale.is_empty() => {
                    // The answer to a rename of this host may still be on its way.
                    drop(self.renaming.write().await);
                    if self.names.on_stale(&refusal.stale, asked) {
                        return Err(refusal);
                    }
                }
                result => return result,
            }
        }
    }

    /// Only checks the names on the way to these ends.
    async fn check(&self, ends: Ends<'_>) -> Answer<()> {
        let check = |files: FileSystem| async move {
            if files.assumes_names() { files.call(GetInode { inode: ROOT }).await.map(drop) } else { Ok(()) }
        };
        self.assuming(ends, check).await
    }

    /// Lets the kernel repeat the system call.
    async fn repeat(self: &Arc<Self>, stale: &[AssumedName]) -> Error {
        let (this, thread, hold) = (Arc::clone(self), signals::caller(), self.files.hold().await.ok());
        let began =
            self.names.begin(thread, (signals::system_call(), signals::walks_one_of_two()), stale, hold);
        tokio::spawn(async move {
            loop {
                let due = Instant::now() + REPETITION_MAX;
                tokio::time::sleep_until(due.into()).await;
                let is_open = this.names.goes_on(thread, began);
                if !is_open
                    || this.files.call(GetInode { inode: ROOT }).await.is_err()
                    || due.elapsed() < LATE
                {
                    return this.names.end(thread, Some(began));
                }
            }
        });
        Error(libc::ESTALE)
    }

    /// Turns a refusal on the way along a path into its error.
    async fn explain(self: &Arc<Self>, refusal: Refusal) -> Error {
        match refusal.reason() {
            // The path begins at a directory that was removed.
            Code::FileStale if refusal.stale.is_empty() && is_repeating(self) => Error(libc::ENOENT),
            Code::FileStale => self.repeat(&refusal.stale).await,
            _ => refusal.into(),
        }
    }

    /// Does the last work of a system call that acts on paths.
    pub async fn on_path<T, F: Future<Output = Answer<T>>>(
        self: &Arc<Self>,
        ends: Ends<'_>,
        work: impl Fn(FileSystem) -> F,
    ) -> Result<T> {
        let result = self.assuming(ends, work).await;
        self.conclude(result).await
    }

    async fn conclude<T>(self: &Arc<Self>, result: Answer<T>) -> Result<T> {
        let result = match result {
            Ok(output) => Ok(output),
            Err(refusal) => Err(self.explain(refusal).await),
        };
        if !matches!(result, Err(Error(libc::ESTALE))) {
            self.names.end(signals::caller(), None);
        }
        result
    }

    /// The time for which the kernel may keep the name of an inode in a directory.
    pub fn name_valid(&self, directory: u64, inode: u64) -> Duration {
        if snapshots::is_looked_up_each_time(directory, inode) {
            Duration::ZERO
        } else {
            self.names.valid_for(inode)
        }
    }

    /// Records that the kernel gets an inode under a name. Returns the time for which it may keep that name.
    pub fn show(&self, entry: Entry, inode: &Inode) -> Duration {
        let valid = self.name_valid(entry.0, inode.id);
        self.inodes.on_shown(inode, 1);
        self.names.on_shown(entry, inode.id, valid);
        valid
    }

    pub async fn look_up(self: &Arc<Self>, entry: &Entry, ids: Ids) -> Result<Inode> {
        if snapshots::owns(entry.0) {
            return self.snapshots.look_up(entry.0, entry.1.clone(), ids).await;
        }
        match self.look_up_stored(entry).await {
            Err(Error(libc::ENOENT)) if entry.1 == snapshots::NAME && self.view.shows_snapshots => {
                let path = self.names.path(self.view.root, entry.0).ok_or(Error(libc::ENOENT))?;
                let directory =
                    self.files.inode(GetInode { inode: entry.0 }).await.map_err(|_| Error(libc::ENOENT))?;
                self.snapshots.enter(directory, [&self.view.path[..], &path].concat()).await
            }
            found => found,
        }
    }

    async fn look_up_stored(self: &Arc<Self>, entry: &Entry) -> Result<Inode> {
        self.inodes.await_moved().await;
        let find = |files: FileSystem| async move {
            files.inode(FindName { directory: entry.0, name: entry.1.clone() }).await
        };
        let refusal = match self.assuming(Ends::inodes(&[entry.0]), find).await {
            Ok(inode) => {
                self.names.on_looked_up(signals::caller(), entry, Some(inode.id));
                let old = inode.is_directory().then(|| self.names.elsewhere(inode.id, entry.0)).flatten();
                if let Some(old) = old.filter(|_| signals::may_rename()) {
                    self.inodes.on_moved(old, entry.clone());
                }
                // The kernel answers a rename between two names of one inode itself, without a request.
                let entries = &self.names.aliases(inode.id, entry)[..];
                if entries.is_empty() || is_repeating(self) {
                    return self.present(inode).await;
                }
                match self.check(Ends { inodes: &[], entries }).await {
                    Err(refusal) if signals::lookup() != Some(Lookup::Make) => refusal,
                    _ => return self.present(inode).await,
                }
            }
            Err(refusal) => refusal,
        };
        let guess = if self.names.on_lookup_failed(entry) { Lookup::Check } else { Lookup::Walk };
        match (refusal.reason() == Code::FileStale).then(|| signals::lookup().unwrap_or(guess)) {
            Some(Lookup::Check) => return Err(Error(libc::ESTALE)),
            // The request that makes the name is refused in the same way, and the kernel repeats the call for that one.
            Some(Lookup::Make) => return Err(Error(libc::ENOENT)),
            Some(Lookup::Walk) | None => {}
        }
        let error = self.explain(refusal).await;
        if error == Error(libc::ENOENT) {
            self.names.on_looked_up(signals::caller(), entry, None);
        }
        Err(error)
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

    /// The kernel asks for the target each time that it follows a link. The target of an inode never changes.
    pub async fn read_link(self: &Arc<Self>, inode: u64) -> Result<Bytes> {
        let checked = if snapshots::owns(inode) { Ok(()) } else { self.check(Ends::inodes(&[inode])).await };
        match checked {
            Ok(()) => self.inodes.target(inode).ok_or(Error(libc::EINVAL)),
            Err(refusal) => Err(self.explain(refusal).await),
        }
    }

    pub async fn open_directory(self: &Arc<Self>, inode: u64, ids: Ids) -> Result<()> {
        if snapshots::owns(inode) {
            return self.snapshots.require(inode, ids, snapshots::READ).await;
        }
        let result = self.check(Ends::inodes(&[inode])).await;
        self.conclude(result).await
    }

    pub async fn open(self: &Arc<Self>, inode: u64) -> Result<File> {
        let opened =
            self.assuming(Ends::inodes(&[inode]), |files| async move { files.open(inode).await }).await;
        if opened.is_err() {
            return self.conclude(opened).await;
        }
        self.names.on_opened(signals::caller(), inode);
        Ok(opened?)
    }

    /// Opens a file for `truncate`. The kernel sends the same request after an open with `O_TRUNC`.
    pub async fn open_to_truncate(self: &Arc<Self>, inode: u64) -> Result<File> {
        if self.names.is_repeating(signals::caller(), Some(inode), signals::system_call) {
            self.names.end(signals::caller(), None);
            return Ok(self.files.open(inode).await?);
        }
        self.on_path(Ends::inodes(&[inode]), |files| async move { files.open(inode).await }).await
    }

    /// Returns the file, and whether it is new.
    pub async fn create(self: &Arc<Self>, make: &MakeName, flags: i32) -> Result<(File, Inode, bool)> {
        let create = |files: FileSystem| async move { files.create(make.clone()).await };
        loop {
            match self.assuming(Ends::inodes(&[make.directory]), create).await {
                Err(refusal) if refusal.reason() == Code::PathExists && flags & libc::O_EXCL == 0 => {}
                result => return self.conclude(result).await.map(|(file, inode)| (file, inode, true)),
            }
            // Another host was faster. The kernel looks again, and checks the permissions of that file, but only once.
            if !is_repeating(self) {
                return Err(self.repeat(&[]).await);
            }
            match self.open_instead(make, flags).await {
                Err(Error(libc::ENOENT | libc::ESTALE)) => {}
                opened => {
                    self.names.end(signals::caller(), None);
                    return opened.map(|(file, inode)| (file, inode, false));
                }
            }
        }
    }

    /// Opens the file that has the name of a new one. The kernel neither checks nor truncates a file that it creates.
    async fn open_instead(&self, make: &MakeName, flags: i32) -> Result<(File, Inode)> {
        let inode = self.inode(FindName { directory: make.directory, name: make.name.clone() }).await?;
        let is_sticky = self.files.inode(GetInode { inode: make.directory }).await?.mode & libc::S_ISVTX != 0;
        if !inode.is_regular() {
            return Err(Error(libc::EEXIST));
        } else if is_sticky && inode.uid != make.uid || !may_open(make, &inode, flags) {
            return Err(Error(libc::EACCES));
        }
        let file = self.files.open(inode.id).await?;
        if flags & libc::O_TRUNC != 0 {
            file.set_size(0).await?;
        }
        Ok((file, self.inode(GetInode { inode: inode.id }).await?))
    }

    /// Creates a file for `O_TMPFILE`.
    pub async fn create_unnamed(self: &Arc<Self>, make: &MakeName) -> Result<(File, Inode)> {
        let create = |files: FileSystem| async move { files.create_unnamed(make.clone()).await };
        self.on_path(Ends::inodes(&[make.directory]), create).await
    }

    pub async fn make(self: &Arc<Self>, make: &MakeName) -> Result<Inode> {
        let call = |files: FileSystem| async move { files.inode(make.clone()).await };
        self.parents.after(self.on_path(Ends::inodes(&[make.directory]), call)).await
    }

    pub async fn link(self: &Arc<Self>, link: &Link) -> Result<Inode> {
        let call = |files: FileSystem| async move { files.link(link.clone()).await };
        let ends = [link.inode, link.directory];
        self.present(self.parents.after(self.on_path(Ends::inodes(&ends), call)).await?).await
    }

    /// The kernel refuses a `link` itself once it counts no link of an inode. So no stale name may lead there then.
    async fn before_removal(&self, entry: &Entry) {
        let Some(inode) = self.names.named(entry).filter(|inode| !snapshots::owns(*inode)) else { return };
        let assumed = |(directory, name)| AssumedName { directory, name, inode };
        let others = Vec::from_iter(self.names.aliases(inode, entry).into_iter().map(assumed));
        if !others.is_empty()
            && let Err(refusal) = self.files.assuming(&others, None).call(GetInode { inode: ROOT }).await
        {
            self.names.on_stale(&refusal.stale, Instant::now());
            let mut void = self.names.void(inode, false);
            void.retain(|(other, _)| other != entry);
            self.inodes.drop_names(void).await;
        }
    }

    pub async fn unlink(self: &Arc<Self>, unlink: &Unlink) -> Result<()> {
        let entries = &[(unlink.directory, unlink.name.clone())];
        self.before_removal(&entries[0]).await;
        let call = |files: FileSystem| async move {
            let _renaming = self.renaming.read().await;
            files.unlink(unlink).await.inspect(|_| self.names.on_removed(&entries[0]))
        };
        let removed = self.on_path(Ends { inodes: &[], entries }, call).await;
        match removed {
            Ok(time) if !unlink.is_directory => self.parents.on_file(unlink.directory, Some(time)),
            _ => self.parents.on_changed(),
        }
        removed.map(drop)
    }

    /// With the ids of a `whiteout`, one of these takes the old name.
    pub async fn rename(self: &Arc<Self>, rename: &Rename, whiteout: Option<Ids>) -> Result<()> {
        let entries =
            &[(rename.directory, rename.name.clone()), (rename.new_directory, rename.new_name.clone())];
        if whiteout.is_some() {
            // That is the error for a flag that a file system does not know.
            self.files.require_upgrade().await.map_err(|_| Error(libc::EINVAL))?;
        }
        self.before_removal(&entries[1]).await;
        let call = |files: FileSystem| async move {
            let (_renaming, [from, to]) = (self.renaming.read().await, entries.clone());
            let is_exchange = rename.mode() == rename::Mode::Exchange;
            let renamed = match whiteout {
                Some((uid, gid)) => files.call(RenameOver { rename: Some(rename.clone()), uid, gid }).await,
                None => files.call(rename.clone()).await,
            };
            renamed.map(|_| self.names.on_renamed(from, to, is_exchange))
        };
        self.parents.after(self.on_path(Ends { inodes: &[], entries }, call)).await
    }
}
