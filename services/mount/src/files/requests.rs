//! The kernel's requests for a file system. Each one that has to wait becomes a task, so that a slow one delays no other.
//!
//! - The kernel checks all permissions, also those of ACLs.
//! - It keeps attributes for a while, but no name. So no change on another host needs the lock of one of its directories.
//! - It passes each write on at once. The client collects them.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use fuser::{
    Errno, FallocateFlags, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, InitFlags, IoctlFlags,
    KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen,
    ReplyStatfs, ReplyWrite, ReplyXattr, Request, SecurityContext, SetAttr, TimeOrNow, Whence, WriteFlags,
    XattrFlags,
};
use futures::FutureExt;
use xsan_meta_core::limits::{NAME_BYTES_MAX, PAGE};
use xsan_meta_core::proto::{
    Inode, Link, MakeName, Rename, SetAttribute, SetInode, Unlink, rename, set_attribute,
};

use super::awake::Awake;
use super::convert::{self, Error, Result, bytes, with_limit};
use super::inodes::LABEL;
use super::mounted::Mounted;
use super::places::Entry;
use super::snapshots::{self, Ids};
use crate::{kernel, signals};

/// A request that waits this long looks whether its program was killed.
const KILL_CHECK: Duration = Duration::from_secs(1);
/// The kernel asks again for each use of a name.
const NAME_VALID: Duration = Duration::ZERO;

pub struct Requests {
    mounted: Arc<Mounted>,
    runtime: tokio::runtime::Handle,
    has_selinux: bool,
    awake: Awake,
}

/// Ends work that needs no clean-up when its program is killed. A change may still be made.
async fn killable<T>(mut work: Pin<&mut impl Future<Output = Result<T>>>) -> Result<T> {
    loop {
        match tokio::time::timeout(KILL_CHECK, &mut work).await {
            Ok(result) => return result,
            Err(_) if signals::is_caller_killed() => return Err(Error(libc::EINTR)),
            Err(_) => {}
        }
    }
}

/// Starts the work of a request, and answers with its result or its error.
macro_rules! answer {
    ($this:ident, $request:ident, $reply:ident, |$mounted:ident| $work:expr, |$output:pat_param| $success:expr) => {{
        $this.start($request, async move |$mounted| {
            let result = killable(pin!(async { Ok($work) })).await;
            match result {
                Ok($output) => $success,
                Err(error) => $reply.error(error.into()),
            }
        })
    }};
}

/// Answers a request for an extended attribute, or for their names. With a `size` of 0, it asks for the length.
fn answer_sized(reply: ReplyXattr, size: u32, data: &[u8]) {
    match data.len() as u32 {
        length if size == 0 => reply.size(length),
        length if length > size => reply.error(Errno::ERANGE),
        _ => reply.data(data),
    }
}

fn answer_entry(mounted: &Mounted, reply: ReplyEntry, inode: &Inode, attributes_valid: Duration) {
    let view = &mounted.view;
    reply.entry_with_ttls(&attributes_valid, &NAME_VALID, &view.attributes(inode), view.generation(inode.id));
}

/// Only a mount with mapped ids has requests without them, and this one refuses those mounts.
fn ids(request: &Request) -> Ids {
    (request.uid().unwrap_or(u32::MAX), request.gid().unwrap_or(u32::MAX))
}

impl Requests {
    pub fn new(mounted: Arc<Mounted>, awake: Awake) -> Self {
        Self {
            mounted,
            awake,
            runtime: tokio::runtime::Handle::current(),
            has_selinux: Path::new("/sys/fs/selinux/enforce").exists(),
        }
    }

    /// Starts work that must reach its end. It wakes another thread only if it has to wait, and returns whether it has ended.
    fn start<F: Future<Output = ()> + Send + 'static>(
        &self,
        request: &Request,
        work: impl FnOnce(Arc<Mounted>) -> F,
    ) -> bool {
        let _entered = self.runtime.enter();
        let mut work = signals::for_caller(request.pid(), work(Arc::clone(&self.mounted))).boxed();
        let has_ended = work.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready();
        if !has_ended {
            self.runtime.spawn(work);
        }
        has_ended
    }

    fn inode(&self, number: INodeNo) -> u64 {
        self.mounted.view.inode(number)
    }

    fn entry(&self, parent: INodeNo, name: &OsStr) -> Entry {
        (self.inode(parent), bytes(name))
    }

    fn new_name(
        &self,
        Owner { uid, gid, .. }: Owner,
        parent: INodeNo,
        name: &OsStr,
        (kind, mode): (FileType, Mode),
        umask: Mode,
    ) -> MakeName {
        let (directory, name) = self.entry(parent, name);
        let (mode, umask) = (convert::kind_bits(kind) | u32::from(mode.bits()), umask.bits().into());
        MakeName { directory, name, mode, umask, uid, gid, ..MakeName::default() }
    }

    fn make(&self, request: &Request, reply: ReplyEntry, make: MakeName) {
        answer!(self, request, reply, |mounted| mounted.make(&make).await?, |inode| {
            mounted.show(&(make.directory, make.name), &inode);
            answer_entry(&mounted, reply, &inode, mounted.view.attributes_valid);
        });
    }

    fn remove(&self, request: &Request, reply: ReplyEmpty, (directory, name): Entry, is_directory: bool) {
        let unlink = Unlink { directory, name, is_directory };
        answer!(self, request, reply, |mounted| mounted.unlink(unlink).await?, |()| reply.ok());
    }

    fn attribute(&self, request: &Request, reply: ReplyEmpty, set: SetAttribute) {
        let caller = ids(request);
        answer!(
            self,
            request,
            reply,
            |mounted| mounted.set_attribute(set, caller).await.map_err(with_limit(libc::ENOSPC))?,
            |()| reply.ok()
        );
    }
}

impl Filesystem for Requests {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        use InitFlags as Flags;
        kernel::widen(config);
        let _ = config.add_capabilities(Flags::FUSE_EXPORT_SUPPORT);
        let needed =
            Flags::FUSE_POSIX_LOCKS | Flags::FUSE_FLOCK_LOCKS | Flags::FUSE_POSIX_ACL | Flags::FUSE_DONT_MASK;
        config.add_capabilities(needed).map_err(|_| io::ErrorKind::Unsupported.into())
    }

    /// The kernel does not ask again after this answer. `signals` finds the programs that should end.
    fn interrupt(&self, _: &Request, _: fuser::RequestId) -> std::result::Result<(), Errno> {
        Err(Errno::ENOSYS)
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (entry, ids) = (self.entry(parent, name), ids(request));
        if matches!(&entry.1[..], b"." | b"..") {
            let is_parent = entry.1.len() == 2;
            answer!(
                self,
                request,
                reply,
                |mounted| mounted.look_up_handle(entry.0, is_parent).await?,
                |inode| {
                    mounted.inodes.on_shown(&inode, 1);
                    answer_entry(&mounted, reply, &inode, mounted.view.attributes_valid);
                }
            );
        } else if answer!(self, request, reply, |mounted| mounted.look_up(&entry, ids).await?, |(
            inode,
            valid,
        )| {
            answer_entry(&mounted, reply, &inode, valid);
        }) {
            self.awake.stay();
        }
    }

    fn forget(&self, _: &Request, ino: INodeNo, lookups: u64) {
        let inode = self.inode(ino);
        self.mounted.inodes.forget(inode, lookups, || {
            self.mounted.places.forget(inode);
            self.mounted.snapshots.forget(inode);
        });
    }

    fn getattr(&self, request: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let inode = self.inode(ino);
        answer!(self, request, reply, |mounted| mounted.get_attributes(inode).await?, |(inode, valid)| {
            mounted.inodes.on_shown(&inode, 0);
            reply.attr(&valid, &mounted.view.attributes(&inode));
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
        reply.error(Errno::ENOSYS);
    }

    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        SetAttr { mode, uid, gid, size, atime: accessed, mtime: modified, .. }: SetAttr,
        handle: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        // A change of the size sets the time itself.
        let modified = modified.filter(|time| size.is_none() || !matches!(time, TimeOrNow::Now));
        let (accessed, modified) = (accessed.map(convert::time), modified.map(convert::time));
        let (inode, permissions) = (self.inode(ino), mode.map(|mode| mode.bits().into()));
        let set = SetInode { inode, permissions, uid, gid, accessed, modified };
        let set = Some(set).filter(|set| size.is_none() || *set != SetInode { inode, ..SetInode::default() });
        let size = size.map(|size| (size, handle));
        answer!(self, request, reply, |mounted| mounted.set_attributes(inode, size, set).await?, |(
            inode,
            valid,
        )| {
            mounted.inodes.on_shown(&inode, 0);
            reply.attr(&valid, &mounted.view.attributes(&inode));
        });
    }

    /// The kernel asks each time that it follows a link. The target of an inode never changes.
    fn readlink(&self, _: &Request, ino: INodeNo, reply: ReplyData) {
        match self.mounted.inodes.target(self.inode(ino)) {
            Some(target) => reply.data(&target),
            None => reply.error(Errno::EINVAL),
        }
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        device: u32,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.make(
            request,
            reply,
            MakeName { device, ..self.new_name(owner, parent, name, (kind, mode), umask) },
        );
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.make(request, reply, self.new_name(owner, parent, name, (FileType::Directory, mode), umask));
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let target = bytes(target.as_os_str());
        self.make(
            request,
            reply,
            MakeName {
                target,
                ..self.new_name(owner, parent, name, (FileType::Symlink, Mode::empty()), Mode::empty())
            },
        );
    }

    fn link(&self, request: &Request, ino: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let link = Link { inode: self.inode(ino), directory: self.inode(parent), name: bytes(name) };
        answer!(self, request, reply, |mounted| mounted.link(&link).await?, |inode| {
            mounted.show(&(link.directory, link.name), &inode);
            answer_entry(&mounted, reply, &inode, mounted.view.attributes_valid);
        });
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(request, reply, self.entry(parent, name), false);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(request, reply, self.entry(parent, name), true);
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let whiteout = (flags.bits() & libc::RENAME_WHITEOUT != 0).then(|| ids(request));
        let mode = match flags.bits() & !libc::RENAME_WHITEOUT {
            0 => rename::Mode::Replace,
            libc::RENAME_NOREPLACE => rename::Mode::NoReplace,
            libc::RENAME_EXCHANGE => rename::Mode::Exchange,
            _ => return reply.error(Errno::EINVAL),
        };
        let ((directory, name), (new_directory, new_name)) =
            (self.entry(parent, name), self.entry(new_parent, new_name));
        let rename = Rename { directory, name, new_directory, new_name, mode: mode.into() };
        answer!(self, request, reply, |mounted| mounted.rename(rename, whiteout).await?, |()| reply.ok());
    }

    fn opendir(&self, request: &Request, ino: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        let (inode, ids) = (self.inode(ino), ids(request));
        if !snapshots::owns(inode) {
            return reply.opened(FileHandle(0), FopenFlags::empty());
        }
        answer!(
            self,
            request,
            reply,
            |mounted| mounted.snapshots.require(inode, ids, snapshots::READ).await?,
            |()| {
                reply.opened(FileHandle(0), FopenFlags::empty());
            }
        );
    }

    fn open(&self, request: &Request, ino: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let inode = self.inode(ino);
        if snapshots::owns(inode) {
            answer!(self, request, reply, |mounted| mounted.snapshots.open(inode, flags.0).await?, |file| {
                let (handle, flags) = mounted.opened.add(inode, file, flags.0, true);
                reply.opened(handle, flags);
            });
            return;
        }
        answer!(self, request, reply, |mounted| mounted.open_with(inode, flags.0).await?, |(
            file,
            may_map,
        )| {
            mounted.inodes.refresh(&file, Some(flags.0)).await;
            let (handle, flags) = mounted.opened.add(inode, file, flags.0, may_map);
            reply.opened(handle, flags);
        });
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        OpenFlags(flags): OpenFlags,
        _: bool,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let make = self.new_name(owner, parent, name, (FileType::RegularFile, mode), umask);
        answer!(self, request, reply, |mounted| mounted.create(&make, flags).await?, |(
            file,
            inode,
            may_map,
            is_new,
        )| {
            let view = &mounted.view;
            mounted.show(&(make.directory, make.name), &inode);
            if is_new {
                mounted.inodes.on_created(&file, flags);
            } else {
                mounted.inodes.refresh(&file, Some(flags)).await;
            }
            let (handle, flags) = mounted.opened.add(inode.id, file, flags, may_map);
            // The answer has one time for the name and the attributes.
            reply.created(&NAME_VALID, &view.attributes(&inode), view.generation(inode.id), handle, flags);
        });
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        OpenFlags(flags): OpenFlags,
        _: bool,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let make = self.new_name(owner, parent, OsStr::new(""), (FileType::RegularFile, mode), umask);
        answer!(self, request, reply, |mounted| mounted.create_unnamed(make, flags).await?, |(
            file,
            inode,
        )| {
            // The kernel takes one link away itself.
            let (view, inode) = (&mounted.view, Inode { links: 1, ..inode });
            mounted.inodes.on_shown(&inode, 1);
            mounted.inodes.on_created(&file, flags);
            let (handle, flags) = mounted.opened.add(inode.id, file, flags, true);
            reply.created(
                &view.attributes_valid,
                &view.attributes(&inode),
                view.generation(inode.id),
                handle,
                flags,
            );
        });
    }

    fn read(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        answer!(self, request, reply, |mounted| mounted.read(handle, offset, size, flags.0).await?, |data| {
            reply.data(&data)
        });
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
        answer!(
            self,
            request,
            reply,
            |mounted| mounted.write(handle, offset, data, flags.0, kind).await?,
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
        self.start(request, async move |_| {
            released.await;
            reply.ok();
        });
    }

    fn fsync(&self, request: &Request, _: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        answer!(self, request, reply, |mounted| mounted.sync(handle).await?, |()| reply.ok());
    }

    /// Each change of a directory is on stable media before its answer.
    fn fsyncdir(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply.ok();
    }

    /// The names go to the cache of this process. READDIRPLUS would save nothing, as the kernel looks up each one again.
    fn readdir(&self, request: &Request, ino: INodeNo, _: FileHandle, after: u64, mut reply: ReplyDirectory) {
        let directory = self.inode(ino);
        answer!(self, request, reply, |mounted| mounted.list(directory, after).await?, |items| {
            let offered = items.len();
            let fitting = items.into_iter().take_while(|item| {
                let (id, mode) = item.inode.as_ref().map_or((0, 0), |inode| (inode.id, inode.mode));
                !reply.add(
                    mounted.view.number(id),
                    item.cookie,
                    convert::kind(mode),
                    OsStr::from_bytes(&item.name),
                )
            });
            mounted.on_listed(fitting.count(), offered);
            reply.ok();
        });
    }

    fn statfs(&self, request: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let inode = self.inode(ino);
        answer!(
            self,
            request,
            reply,
            |mounted| mounted.space.of(&mounted.quota(inode).await?, mounted.files.tenant_free_bytes()).await,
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
        flags: XattrFlags,
        _: u32,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let mode = match flags.bits() {
            0 => set_attribute::Mode::Any,
            libc::XATTR_CREATE => set_attribute::Mode::Create,
            libc::XATTR_REPLACE => set_attribute::Mode::Replace,
            _ => return reply.error(Errno::EINVAL),
        };
        let (name, value) = (bytes(name), Some(Bytes::copy_from_slice(value)));
        self.attribute(
            request,
            reply,
            SetAttribute { inode: self.inode(ino), name, value, mode: mode.into(), clears_setgid: false },
        );
    }

    fn removexattr(&self, request: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.attribute(
            request,
            reply,
            SetAttribute { inode: self.inode(ino), name: bytes(name), ..SetAttribute::default() },
        );
    }

    fn getxattr(&self, request: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        // The kernel asks for the capabilities before each write.
        let inode = self.inode(ino);
        if self.mounted.inodes.lacks(inode, name.as_bytes()) {
            // After this error, `ls -l` asks no further file for its label. Labels mean nothing on such a host.
            let is_label = name.as_bytes() == LABEL && !self.has_selinux;
            reply.error(if is_label { Errno::EOPNOTSUPP } else { Errno::ENODATA });
            return self.awake.stay();
        }
        let name = bytes(name);
        answer!(self, request, reply, |mounted| mounted.get_attribute(inode, name).await?, |value| {
            answer_sized(reply, size, &value)
        });
    }

    fn listxattr(&self, request: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let (inode, uid) = (self.inode(ino), ids(request).0);
        answer!(self, request, reply, |mounted| mounted.list_attributes(inode, uid).await?, |names| {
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
        kind: LockType,
        reply: ReplyLock,
    ) {
        let lock = convert::lock(owner, (first, last), kind, 0);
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
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let lock = convert::lock(owner, (first, last), kind, pid);
        // Otherwise a lock could be granted after the close of a killed program.
        self.start(request, async move |mounted| match mounted.set_lock(handle, lock, waits).await {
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
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        answer!(
            self,
            request,
            reply,
            |mounted| mounted.allocate(handle, offset, length, mode.bits()).await?,
            |()| reply.ok()
        );
    }

    fn lseek(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        whence: Whence,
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
