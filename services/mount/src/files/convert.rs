//! Attributes, times, locks and errors in the kernel's terms.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use fuser::{Errno, FileAttr, FileType, INodeNo, LockOwner, LockType, TimeOrNow};
use xsan_meta_core::proto::lock::Kind;
use xsan_meta_core::proto::{Inode, Lock, Refusal, Time};
use xsan_protocol::error::Code;

/// Programs size their buffers by this.
const BLOCK_BYTES: u32 = 64 << 10;
const SECTOR_BYTES: u64 = 512;

/// The error of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Error(pub i32);

pub type Result<T> = std::result::Result<T, Error>;

impl From<Error> for Errno {
    fn from(error: Error) -> Self {
        Self::from_i32(error.0)
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        Self(match refusal.reason() {
            Code::PathNotFound => libc::ENOENT,
            Code::PathExists => libc::EEXIST,
            Code::NotADirectory => libc::ENOTDIR,
            Code::IsADirectory => libc::EISDIR,
            Code::DirectoryNotEmpty => libc::ENOTEMPTY,
            Code::FileStale => libc::ESTALE,
            Code::QuotaExceeded | Code::TenantFull => libc::EDQUOT,
            Code::QuotaCrossed => libc::EXDEV,
            Code::NameTooLong => libc::ENAMETOOLONG,
            Code::AttributeNotFound => libc::ENODATA,
            Code::FileTooLarge => libc::EFBIG,
            Code::RangeLocked => libc::EAGAIN,
            Code::FileLimitReached => libc::EMLINK,
            Code::StorageFull => libc::ENOSPC,
            Code::InvalidArgument => libc::EINVAL,
            Code::FileSystemReadOnly => libc::EROFS,
            // The service runs an earlier release.
            Code::Unsupported => libc::EOPNOTSUPP,
            _ => {
                // The program gets only the number.
                tracing::warn!(code = refusal.code, "{refusal}");
                libc::EIO
            }
        })
    }
}

/// `FileLimitReached` has another number for locks and for extended attributes than for links.
pub fn with_limit(number: i32) -> impl Fn(Error) -> Error {
    move |error| if error == Error(libc::EMLINK) { Error(number) } else { error }
}

pub fn bytes(name: &OsStr) -> Bytes {
    Bytes::copy_from_slice(name.as_bytes())
}

pub const fn kind(mode: u32) -> FileType {
    match mode & libc::S_IFMT {
        libc::S_IFDIR => FileType::Directory,
        libc::S_IFLNK => FileType::Symlink,
        libc::S_IFIFO => FileType::NamedPipe,
        libc::S_IFCHR => FileType::CharDevice,
        libc::S_IFBLK => FileType::BlockDevice,
        libc::S_IFSOCK => FileType::Socket,
        _ => FileType::RegularFile,
    }
}

pub const fn kind_bits(kind: FileType) -> u32 {
    match kind {
        FileType::Directory => libc::S_IFDIR,
        FileType::Symlink => libc::S_IFLNK,
        FileType::NamedPipe => libc::S_IFIFO,
        FileType::CharDevice => libc::S_IFCHR,
        FileType::BlockDevice => libc::S_IFBLK,
        FileType::Socket => libc::S_IFSOCK,
        FileType::RegularFile => libc::S_IFREG,
    }
}

fn system_time(time: Option<Time>) -> SystemTime {
    let Time { seconds, nanos } = time.unwrap_or_default();
    let whole = Duration::from_secs(seconds.unsigned_abs());
    let time = if seconds < 0 { UNIX_EPOCH.checked_sub(whole) } else { UNIX_EPOCH.checked_add(whole) };
    time.and_then(|time| time.checked_add(Duration::from_nanos(nanos.into()))).unwrap_or(UNIX_EPOCH)
}

pub fn time(time: TimeOrNow) -> Time {
    let TimeOrNow::SpecificTime(time) = time else { return xsan_meta_gateway::now() };
    match UNIX_EPOCH.duration_since(time) {
        // The nanoseconds of a time before 1970 count forwards too.
        Ok(before) => {
            let whole = before.as_secs().saturating_add((before.subsec_nanos() > 0).into());
            Time {
                seconds: 0i64.saturating_sub_unsigned(whole),
                nanos: (Duration::from_secs(whole) - before).subsec_nanos(),
            }
        }
        Err(after) => after.duration().into(),
    }
}

pub fn attributes(inode: &Inode) -> FileAttr {
    FileAttr {
        ino: INodeNo(inode.id),
        size: inode.size_bytes,
        blocks: inode.used_bytes / SECTOR_BYTES,
        atime: system_time(inode.accessed),
        mtime: system_time(inode.modified),
        ctime: system_time(inode.changed),
        crtime: UNIX_EPOCH,
        kind: kind(inode.mode),
        perm: (inode.mode & !libc::S_IFMT) as u16,
        nlink: inode.links,
        uid: inode.uid,
        gid: inode.gid,
        rdev: inode.device,
        blksize: BLOCK_BYTES,
        flags: 0,
    }
}

pub fn lock(owner: LockOwner, (first, last): (u64, u64), kind: LockType, pid: u32) -> Lock {
    let kind = match kind {
        LockType::Read => Kind::Shared,
        LockType::Write => Kind::Exclusive,
        LockType::Unlock => Kind::None,
    };
    Lock { kind: kind.into(), first, last, owner: owner.0, pid, session: 0 }
}

pub const fn lock_kind(kind: Kind) -> LockType {
    match kind {
        Kind::None => LockType::Unlock,
        Kind::Shared => LockType::Read,
        Kind::Exclusive => LockType::Write,
    }
}
