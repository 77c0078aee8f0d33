//! The kernel's requests for the directories of libvirt pools, except those about content, which `loops` carries out.
//!
//! Each request becomes a task, so that a slow volume delays no other.
//!
//! - The kernel caches no content: other hosts may write to the same volume.
//! - Locks hold between the programs of all hosts (`locks`).
//! - Directories, links and special files are refused, because a volume can be none of them. Only `tpm` shows one as a directory.

use std::ffi::OsStr;

use fuser::{
    Errno, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, IoctlFlags, LockOwner,
    LockType, Mode, OpenFlags, PollEvents, PollNotifier, RenameFlags, ReplyAttr, ReplyCreate, ReplyDirectory,
    ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyXattr, Request,
    SecurityContext, SetAttr,
};
use futures::FutureExt;
use tokio::runtime;
use xsan_protocol::proto::LockAction;

use super::calls;
use super::handles::Handles;
use super::locks::{LAST, LockRequest};
use super::names::{self, Names};
use super::{mount, tpm};
use crate::signals::{self, Signals};

/// Unit of the sizes in `statfs`.
const STAT_BLOCK: u64 = 4096;
const NAME_MAX: u32 = 128;
/// Most names of one answer, which must fit a datagram (`mount::serve`).
const ENTRIES_MAX: usize = 512;
const OPENED: FopenFlags = FopenFlags::FOPEN_DIRECT_IO.union(FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES);

pub struct LibvirtPools {
    names: Names,
    handles: Handles,
    runtime: runtime::Handle,
}

fn error(number: calls::Errno) -> Errno {
    Errno::from_i32(number)
}

/// Names of volumes are text.
fn text(name: &OsStr) -> Result<String, calls::Errno> {
    name.to_str().map(str::to_owned).ok_or(libc::EINVAL)
}

impl LibvirtPools {
    pub const fn new(names: Names, handles: Handles, runtime: runtime::Handle) -> Self {
        Self { names, handles, runtime }
    }

    fn spawn(&self, request: &Request, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(signals::for_caller(request.pid(), task).boxed());
    }
}

impl Filesystem for LibvirtPools {
    /// The kernel does not ask again after this answer. `signals` finds the programs that should end.
    fn interrupt(&self, _: &Request, _: fuser::RequestId) -> std::result::Result<(), Errno> {
        Err(Errno::ENOSYS)
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (names, tpms, name) = (self.names.clone(), self.handles.tpms(), text(name));
        self.spawn(request, async move {
            let found = match name {
                Ok(name) if let Some(found) = tpms.look_up(parent.0, &name).await => found,
                Ok(name) => names.look_up(parent.0, &name).await.map(|entry| entry.attributes),
                Err(_) => Err(libc::ENOENT),
            };
            match found {
                Ok(found) => reply.entry(&tpm::validity(found.ino.0), &found, Generation(0)),
                Err(number) => reply.error(error(number)),
            }
        });
    }

    fn getattr(&self, request: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let tpms = self.handles.tpms();
        self.spawn(request, async move {
            match tpms.present(ino.0).await {
                Ok(attributes) => reply.attr(&tpm::validity(ino.0), &attributes),
                Err(number) => reply.error(error(number)),
            }
        });
    }

    /// The kernel then asks `getattr`, which has everything that XSAN knows.
    fn statx(
        &self,
        _: &Request,
        _: INodeNo,
        _: Option<FileHandle>,
        _: fuser::StatxMask,
        reply: fuser::ReplyStatx,
    ) {
        reply.error(fuser::Errno::ENOSYS);
    }

    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        SetAttr { mode, uid, gid, size, .. }: SetAttr,
        handle: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let file = match handle {
            Some(handle) => self.handles.get(handle),
            None => self.handles.once(ino.0),
        };
        let (names, tpms) = (self.names.clone(), self.handles.tpms());
        self.spawn(request, async move {
            let change = async {
                if tpm::is_inside(ino.0) {
                    return tpms.set(ino.0, size, uid, gid).await;
                }
                if let Some(size) = size {
                    file?.truncate(size).await?;
                }
                if mode.is_some() || uid.is_some() || gid.is_some() {
                    names.change_owner(ino.0, mode.map(|mode| mode.bits().into()), uid, gid).await?;
                }
                names.present(ino.0).await
            };
            match change.await {
                Ok(attributes) => reply.attr(&tpm::validity(ino.0), &attributes),
                Err(number) => reply.error(error(number)),
            }
        });
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        OpenFlags(flags): OpenFlags,
        _: bool,
        fuser::Owner { uid, gid, .. }: fuser::Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let (names, handles, name) = (self.names.clone(), self.handles.clone(), text(name));
        let handle = FileHandle(mount::number_of(request));
        self.spawn(request, async move {
            let create = async {
                if tpm::is_inside(parent.0) {
                    let ino = handles.tpms().create(parent.0, name?).await?;
                    let attributes = handles.tpms().present(ino).await?;
                    return handles.add(handle, tpm::file_of(ino), flags).await.map(|()| attributes);
                }
                // The previous worker ended just before its answer.
                if let Some(file) = handles.find(handle) {
                    return names.present(file.ino()).await;
                }
                let ino = names.create(parent.0, &name?).await?;
                names.set_first_owner(ino, mode.bits().into(), uid, gid).await?;
                let attributes = names.present(ino).await?;
                handles.add(handle, ino, flags).await.map(|()| attributes)
            };
            match create.await {
                Ok(attributes) => reply.created(
                    &tpm::validity(attributes.ino.0),
                    &attributes,
                    Generation(0),
                    handle,
                    OPENED,
                ),
                Err(number) => reply.error(error(number)),
            }
        });
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (names, tpms, name) = (self.names.clone(), self.handles.tpms(), text(name));
        self.spawn(request, async move {
            let removed = async {
                match tpm::is_inside(parent.0) {
                    true => tpms.remove(parent.0, &name?).await,
                    false => names.remove(parent.0, &name?).await,
                }
            };
            match removed.await {
                Ok(()) => reply.ok(),
                Err(number) => reply.error(error(number)),
            }
        });
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        _: RenameFlags,
        _: Option<fuser::Owner>,
        reply: ReplyEmpty,
    ) {
        let (names, name, new_name) = (self.names.clone(), text(name), text(new_name));
        let tpms = self.handles.tpms();
        self.spawn(request, async move {
            let renamed = async {
                let (from, to) = ((parent.0, &*name?), (new_parent.0, &*new_name?));
                match tpm::is_inside(parent.0) || tpm::is_inside(new_parent.0) {
                    true => tpms.rename(from, to).await,
                    // A file with the new name is never replaced: it may be the only copy of a guest's disk.
                    false => names.rename(from, to).await,
                }
            };
            match renamed.await {
                Ok(()) => reply.ok(),
                Err(number) => reply.error(error(number)),
            }
        });
    }

    fn open(&self, request: &Request, ino: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let (handles, handle) = (self.handles.clone(), FileHandle(mount::number_of(request)));
        self.spawn(request, async move {
            match handles.open_existing(handle, tpm::file_of(ino.0), flags.0).await {
                Ok(()) => reply.opened(handle, OPENED),
                Err(number) => reply.error(error(number)),
            }
        });
    }

    fn release(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let _entered = self.runtime.enter();
        let closed = self.handles.remove(handle);
        closed.iter().for_each(|(file, _)| file.note_closed());
        self.spawn(request, async move {
            if let Some((file, is_last)) = closed {
                if is_last {
                    // Asynchronous writes may have ended after the close.
                    file.make_exact_soon().await;
                    file.close_after_requests().await;
                }
                file.end_locks().await;
            }
            reply.ok();
        });
    }

    /// A process closes the file. Only its length and the locks of the process are brought up to date.
    fn flush(&self, request: &Request, _: INodeNo, handle: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        let file = self.handles.find(handle);
        self.spawn(request, async move {
            if let Some(file) = file {
                file.end_process(owner.0).await;
            }
            reply.ok();
        });
    }

    fn getlk(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        reply: ReplyLock,
    ) {
        let file = self.handles.get(handle);
        let action = if kind == LockType::Read { LockAction::TestShared } else { LockAction::TestExclusive };
        self.spawn(request, async move {
            let test = async { file?.lock(LockRequest { owner: owner.0, start, end, action }, None).await };
            match test.await {
                Ok(None) => reply.locked(start, end, LockType::Unlock, 0),
                Ok(Some(lock)) => {
                    let kind = if lock.is_exclusive { LockType::Write } else { LockType::Read };
                    // The range may have merged with the byte of a `flock`, and the kernel takes no such end.
                    reply.locked(lock.start, lock.end.min(i64::MAX.cast_unsigned()), kind, 0);
                }
                Err(number) => reply.error(error(number)),
            }
        });
    }

    fn setlk(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        _: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let (file, waiting) = (self.handles.get(handle), waits.then(|| Signals::new(request.pid())));
        let action = match kind {
            LockType::Read => LockAction::Shared,
            // Both hosts of a migration run a swtpm. The guest's hold decides which one writes.
            LockType::Write if tpm::is_inside(ino.0) => LockAction::Shared,
            LockType::Write => LockAction::Exclusive,
            LockType::Unlock => LockAction::Unlock,
        };
        self.spawn(request, async move {
            let lock =
                async { file?.lock(LockRequest { owner: owner.0, start, end, action }, waiting).await };
            match lock.await {
                Ok(None) => reply.ok(),
                Ok(Some(_)) => reply.error(Errno::EAGAIN),
                Err(number) => reply.error(error(number)),
            }
        });
    }

    fn flock(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        self.setlk(request, ino, handle, owner, LAST, LAST, kind, pid, waits, reply);
    }

    fn readdir(
        &self,
        request: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let (names, handles) = (self.names.clone(), self.handles.clone());
        self.spawn(request, async move {
            let entries = match tpm::is_inside(ino.0) {
                true => handles.tpms().entries(ino.0).await,
                false => names.entries(ino.0).await,
            };
            let entries = match entries {
                Ok(entries) => entries,
                Err(number) => return reply.error(error(number)),
            };
            if offset == 0 {
                handles.on_list(&entries);
            }
            // Positions follow from the numbers, so files that come and go meanwhile move no other.
            let here =
                [(1, ".", ino, FileType::Directory), (2, "..", INodeNo(names::ROOT), FileType::Directory)];
            let files = entries
                .iter()
                .map(|entry| (entry.ino, entry.name.as_str(), entry.attributes.ino, entry.attributes.kind));
            let later = here.into_iter().chain(files).filter(|(position, ..)| *position > offset);
            for (position, name, ino, kind) in later.take(ENTRIES_MAX) {
                if reply.add(ino, position, kind, name) {
                    break;
                }
            }
            reply.ok();
        });
    }

    fn statfs(&self, request: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let names = self.names.clone();
        self.spawn(request, async move {
            match names.space(tpm::file_of(ino.0)).await {
                Ok((limit, used)) => {
                    let free = limit.saturating_sub(used) / STAT_BLOCK;
                    let block = STAT_BLOCK as u32;
                    reply.statfs(limit / STAT_BLOCK, free, free, 0, 0, block, NAME_MAX, block);
                }
                Err(number) => reply.error(error(number)),
            }
        });
    }

    /// Files have no other properties. Programs then try something else.
    fn ioctl(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: IoctlFlags,
        _: u32,
        _: &[u8],
        _: u32,
        reply: ReplyIoctl,
    ) {
        reply.error(Errno::ENOTTY);
    }

    /// The kernel does not ask again after this answer, and takes files as always ready.
    fn poll(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: PollEvents,
        _: Option<PollNotifier>,
        reply: ReplyPoll,
    ) {
        reply.error(Errno::ENOSYS);
    }

    /// The kernel does not ask again after this answer, so that writes need no second request.
    fn getxattr(&self, _: &Request, _: INodeNo, _: &OsStr, _: u32, reply: ReplyXattr) {
        reply.error(Errno::ENOSYS);
    }
}
