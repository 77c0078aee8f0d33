//! The kernel's requests for a file system. Each becomes a task, so that a slow one delays no other.
//!
//! - The kernel checks all permissions, also those of ACLs.
//! - It keeps names and attributes for a second, and never a missing name.
//! - It passes each write on at once. The client collects them.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use fuser::{
    BsdFileFlags, Errno, FileHandle, Filesystem, Generation, INodeNo, InitFlags, IoctlFlags, KernelConfig,
    LockOwner, OpenFlags, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus,
    ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite,
    ReplyXattr, Request, TimeOrNow, WriteFlags,
};
use xsan_meta_core::files::attribute_flag;
use xsan_meta_core::limits::{DOT_DOT_COOKIE, NAME_BYTES_MAX, PAGE};
use xsan_meta_core::proto::{
    FindName, GetInode, GetQuota, Inode, Link, MakeName, Rename, SetAttribute, SetInode, Unlink, rename,
    set_attribute,
};

use super::convert::{self, Error, Result, attributes, bytes};
use super::mounted::Mounted;
use super::parents::VALID;
use crate::{kernel, signals};

/// Inode numbers are never reused.
const GENERATION: Generation = Generation(0);
/// A request that waits this long looks whether its program was killed.
const KILL_CHECK: Duration = Duration::from_secs(1);

pub struct Requests {
    mounted: Arc<Mounted>,
    runtime: tokio::runtime::Handle,
}

/// Ends work that needs no clean-up when its program is killed. A change may still be made.
async fn killable<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut work = std::pin::pin!(work);
    loop {
        match tokio::time::timeout(KILL_CHECK, &mut work).await {
            Ok(result) => return result,
            Err(_) if signals::is_caller_killed() => return Err(Error(libc::EINTR)),
            Err(_) => {}
        }
    }
}

/// Spawns the work of a request, and answers with its result or its error.
macro_rules! answer {
    ($this:ident, $request:ident, $reply:ident, |$mounted:ident| $work:expr, |$output:pat_param| $success:expr) => {{
        let $mounted = Arc::clone(&$this.mounted);
        $this.runtime.spawn(signals::for_caller($request.pid(), async move {
            match killable(async { Ok($work) }).await {
                Ok($output) => $success,
                Err(error) => $reply.error(error.into()),
            }
        }));
    }};
}

fn new_name(request: &Request, parent: INodeNo, name: &OsStr, mode: u32, umask: u32) -> MakeName {
    let (uid, gid) = (request.uid(), request.gid());
    MakeName { directory: parent.0, name: bytes(name), mode, umask, uid, gid, ..MakeName::default() }
}

/// Answers a request for an extended attribute, or for their names. With a `size` of 0, it asks for the length.
fn answer_sized(reply: ReplyXattr, size: u32, data: &[u8]) {
    match data.len() as u32 {
        length if size == 0 => reply.size(length),
        length if length > size => reply.error(Errno::ERANGE),
        _ => reply.data(data),
    }
}

fn answer_entry(mounted: &Mounted, reply: ReplyEntry, inode: &Inode) {
    mounted.inodes.on_shown(inode, 1);
    reply.entry(&VALID, &attributes(inode), GENERATION);
}

impl Requests {
    pub fn new(mounted: Arc<Mounted>) -> Self {
        Self { mounted, runtime: tokio::runtime::Handle::current() }
    }

    /// Spawns work that must reach its end.
    fn spawn<F: Future<Output = ()> + Send + 'static>(
        &self,
        request: &Request,
        work: impl FnOnce(Arc<Mounted>) -> F,
    ) {
        self.runtime.spawn(signals::for_caller(request.pid(), work(Arc::clone(&self.mounted))));
    }

    /// Makes a name.
    fn entry(&self, request: &Request, reply: ReplyEntry, call: impl xsan_meta_core::Call<Output = Inode>) {
        answer!(self, request, reply, |mounted| mounted.parents.after(mounted.inode(call)).await?, |inode| {
            answer_entry(&mounted, reply, &inode)
        });
    }

    /// Removes or moves a name.
    fn change(&self, request: &Request, reply: ReplyEmpty, call: impl xsan_meta_core::Call) {
        answer!(
            self,
            request,
            reply,
            |mounted| mounted.parents.after(mounted.files.call(call)).await?,
            |_| { reply.ok() }
        );
    }

    fn remove(
        &self,
        request: &Request,
        reply: ReplyEmpty,
        (parent, name): (INodeNo, &OsStr),
        is_directory: bool,
    ) {
        let unlink = Unlink { directory: parent.0, name: bytes(name), is_directory };
        self.change(request, reply, unlink);
    }

    fn attribute(&self, request: &Request, reply: ReplyEmpty, set: SetAttribute) {
        let caller = (request.uid(), request.gid());
        answer!(self, request, reply, |mounted| mounted.set_attribute(set, caller).await?, |()| {
            mounted.parents.on_changed();
            reply.ok();
        });
    }
}

impl Filesystem for Requests {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        use InitFlags as Flags;
        kernel::widen(config);
        // The first three only save requests. Without the last, a file that is open for appending cannot be mapped.
        for flag in [
            Flags::FUSE_DO_READDIRPLUS,
            Flags::FUSE_READDIRPLUS_AUTO,
            Flags::FUSE_CACHE_SYMLINKS,
            Flags::FUSE_DIRECT_IO_ALLOW_MMAP,
        ] {
            let _ = config.add_capabilities(flag);
        }
        let needed =
            Flags::FUSE_POSIX_LOCKS | Flags::FUSE_FLOCK_LOCKS | Flags::FUSE_POSIX_ACL | Flags::FUSE_DONT_MASK;
        config.add_capabilities(needed).map_err(|_| io::ErrorKind::Unsupported.into())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let find = FindName { directory: parent.0, name: bytes(name) };
        answer!(self, request, reply, |mounted| mounted.inode(find).await?, |inode| {
            answer_entry(&mounted, reply, &inode)
        });
    }

    fn forget(&self, _: &Request, ino: INodeNo, lookups: u64) {
        self.mounted.inodes.forget(ino.0, lookups);
    }

    fn getattr(&self, request: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let get = GetInode { inode: ino.0 };
        answer!(
            self,
            request,
            reply,
            |mounted| mounted.parents.get(ino.0, mounted.inode(get)).await?,
            |(inode, valid)| {
                mounted.inodes.on_shown(&inode, 0);
                reply.attr(&valid, &attributes(&inode));
            }
        );
    }

    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        permissions: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        accessed: Option<TimeOrNow>,
        modified: Option<TimeOrNow>,
        _: Option<SystemTime>,
        handle: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        reply: ReplyAttr,
    ) {
        // A change of the size sets the time itself.
        let modified = modified.filter(|time| size.is_none() || !matches!(time, TimeOrNow::Now));
        let (accessed, modified) = (accessed.map(convert::time), modified.map(convert::time));
        let set = SetInode { inode: ino.0, permissions, uid, gid, accessed, modified };
        let set = Some(set)
            .filter(|set| size.is_none() || *set != SetInode { inode: ino.0, ..SetInode::default() });
        let size = size.map(|size| (size, handle));
        answer!(self, request, reply, |mounted| mounted.set_attributes(ino.0, size, set).await?, |inode| {
            if inode.is_directory() {
                mounted.parents.on_changed();
            }
            mounted.inodes.on_shown(&inode, 0);
            reply.attr(&VALID, &attributes(&inode));
        });
    }

    fn readlink(&self, request: &Request, ino: INodeNo, reply: ReplyData) {
        let get = GetInode { inode: ino.0 };
        answer!(self, request, reply, |mounted| mounted.files.inode(get).await?, |inode| reply
            .data(&inode.target));
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        device: u32,
        reply: ReplyEntry,
    ) {
        self.entry(request, reply, MakeName { device, ..new_name(request, parent, name, mode, umask) });
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        reply: ReplyEntry,
    ) {
        self.entry(
            request,
            reply,
            new_name(request, parent, name, libc::S_IFDIR | mode & !libc::S_IFMT, umask),
        );
    }

    fn symlink(&self, request: &Request, parent: INodeNo, name: &OsStr, target: &Path, reply: ReplyEntry) {
        let target = bytes(target.as_os_str());
        self.entry(request, reply, MakeName { target, ..new_name(request, parent, name, libc::S_IFLNK, 0) });
    }

    fn link(&self, request: &Request, ino: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.entry(request, reply, Link { inode: ino.0, directory: parent.0, name: bytes(name) });
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(request, reply, (parent, name), false);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(request, reply, (parent, name), true);
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        reply: ReplyEmpty,
    ) {
        let mode = match flags.bits() {
            0 => rename::Mode::Replace,
            libc::RENAME_NOREPLACE => rename::Mode::NoReplace,
            libc::RENAME_EXCHANGE => rename::Mode::Exchange,
            _ => return reply.error(Errno::EINVAL),
        };
        let (name, new_name) = (bytes(name), bytes(new_name));
        let rename =
            Rename { directory: parent.0, name, new_directory: new_parent.0, new_name, mode: mode.into() };
        self.change(request, reply, rename);
    }

    fn open(&self, request: &Request, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        answer!(self, request, reply, |mounted| mounted.files.open(ino.0).await?, |file| {
            mounted.inodes.refresh(&file, Some(flags.0)).await;
            let (handle, flags) = mounted.opened.add(file, flags.0);
            reply.opened(handle, flags);
        });
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        reply: ReplyCreate,
    ) {
        let make = new_name(request, parent, name, mode, umask);
        let explain = move |refusal| match Error::from(refusal) {
            // Another host was faster. The kernel then looks again, and checks the permissions of that file.
            Error(libc::EEXIST) if flags & libc::O_EXCL == 0 => Error(libc::ESTALE),
            error => error,
        };
        answer!(
            self,
            request,
            reply,
            |mounted| mounted.files.create(make).await.map_err(explain)?,
            |(file, inode)| {
                mounted.parents.on_created(parent.0, &inode);
                mounted.inodes.on_created(&file, &inode, flags);
                let (handle, flags) = mounted.opened.add(file, flags);
                reply.created(&VALID, &attributes(&inode), GENERATION, handle, flags);
            }
        );
    }

    fn read(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        answer!(
            self,
            request,
            reply,
            |mounted| mounted.opened.file(handle)?.read(offset, size).await?,
            |data| reply.data(&data)
        );
    }

    fn write(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        kind: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let (length, data) = (data.len() as u32, Bytes::copy_from_slice(data));
        let flags = if kind.contains(WriteFlags::FUSE_WRITE_CACHE) { 0 } else { flags.0 };
        answer!(
            self,
            request,
            reply,
            |mounted| mounted.write(handle, offset, data, flags, kind).await?,
            |()| { reply.written(length) }
        );
    }

    fn flush(&self, request: &Request, _: INodeNo, handle: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        // If the program is killed meanwhile, its locks end with the handle.
        answer!(self, request, reply, |mounted| mounted.close(handle, owner.0).await?, |()| reply.ok());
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
        let released = self.mounted.release(handle);
        self.spawn(request, async move |_| {
            released.await;
            reply.ok();
        });
    }

    fn fsync(&self, request: &Request, _: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        answer!(self, request, reply, |mounted| mounted.opened.file(handle)?.sync().await?, |()| reply.ok());
    }

    /// Each change of a directory is on stable media before its answer.
    fn fsyncdir(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply.ok();
    }

    fn readdir(&self, request: &Request, ino: INodeNo, _: FileHandle, after: u64, mut reply: ReplyDirectory) {
        answer!(self, request, reply, |mounted| mounted.list(ino.0, after, false).await?, |items| {
            let offered = items.len();
            let fitting = items.into_iter().take_while(|item| {
                let (id, mode) = item.inode.as_ref().map_or((0, 0), |inode| (inode.id, inode.mode));
                !reply.add(INodeNo(id), item.cookie, convert::kind(mode), OsStr::from_bytes(&item.name))
            });
            mounted.on_listed(false, fitting.count(), offered);
            reply.ok();
        });
    }

    fn readdirplus(
        &self,
        request: &Request,
        ino: INodeNo,
        _: FileHandle,
        after: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        answer!(self, request, reply, |mounted| mounted.list(ino.0, after, true).await?, |items| {
            let (offered, mut count) = (items.len(), 0);
            for item in items {
                let (inode, name) = (item.inode.unwrap_or_default(), OsStr::from_bytes(&item.name));
                if reply.add(INodeNo(inode.id), item.cookie, name, &VALID, &attributes(&inode), GENERATION) {
                    break;
                } else if item.cookie > DOT_DOT_COOKIE {
                    mounted.inodes.on_shown(&inode, 1);
                }
                count += 1;
            }
            mounted.on_listed(true, count, offered);
            reply.ok();
        });
    }

    fn statfs(&self, request: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let get = GetQuota { inode: ino.0 };
        answer!(
            self,
            request,
            reply,
            |mounted| mounted.space.of(&mounted.files.call(get).await?).await,
            |(bytes, files)| {
                let (pages, free, page) = (bytes.0 / PAGE, bytes.1 / PAGE, PAGE as u32);
                reply.statfs(pages, free, free, files.0, files.1, page, NAME_BYTES_MAX as u32, page);
            }
        );
    }

    fn setxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _: u32,
        reply: ReplyEmpty,
    ) {
        let mode = match flags {
            0 => set_attribute::Mode::Any,
            libc::XATTR_CREATE => set_attribute::Mode::Create,
            libc::XATTR_REPLACE => set_attribute::Mode::Replace,
            _ => return reply.error(Errno::EINVAL),
        };
        let (name, value) = (bytes(name), Some(Bytes::copy_from_slice(value)));
        self.attribute(
            request,
            reply,
            SetAttribute { inode: ino.0, name, value, mode: mode.into(), clears_setgid: false },
        );
    }

    fn removexattr(&self, request: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.attribute(
            request,
            reply,
            SetAttribute { inode: ino.0, name: bytes(name), ..SetAttribute::default() },
        );
    }

    fn getxattr(&self, request: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        // The kernel asks for the capabilities before each write.
        if self.mounted.inodes.lacks(ino.0, attribute_flag(name.as_bytes())) {
            return reply.error(Errno::ENODATA);
        }
        let name = bytes(name);
        answer!(self, request, reply, |mounted| mounted.get_attribute(ino.0, name).await?, |value| {
            answer_sized(reply, size, &value)
        });
    }

    fn listxattr(&self, request: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let uid = request.uid();
        answer!(self, request, reply, |mounted| mounted.list_attributes(ino.0, uid).await?, |names| {
            answer_sized(reply, size, &names)
        });
    }

    fn getlk(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        kind: i32,
        pid: u32,
        reply: ReplyLock,
    ) {
        let lock = convert::lock(owner, (first, last), kind, pid);
        answer!(
            self,
            request,
            reply,
            |mounted| mounted.opened.file(handle)?.test_lock(lock).await?,
            |found| {
                reply.locked(found.first, found.last, convert::lock_kind(found.kind()), found.pid);
            }
        );
    }

    fn setlk(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        kind: i32,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let lock = convert::lock(owner, (first, last), kind, pid);
        // Otherwise a lock could be granted after the close of a killed program.
        self.spawn(request, async move |mounted| match mounted.set_lock(handle, lock, waits).await {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error.into()),
        });
    }

    fn fallocate(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        answer!(
            self,
            request,
            reply,
            |mounted| mounted.allocate(handle, offset, length, mode).await?,
            |()| reply.ok()
        );
    }

    fn lseek(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        answer!(self, request, reply, |mounted| mounted.seek(handle, offset, whence).await?, |found| reply
            .offset(found));
    }

    /// Many programs ask each file whether it is a terminal.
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
}
