//! The table of mounts, and system calls that the standard library lacks.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FallocateFlags, SeekFrom, StatVfs, Statx, StatxFlags};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;

use crate::error::{At, Result};

/// The type of the mounts of xsan-mount and xsan-pool.
pub const FUSE_KIND: &str = "fuse.xsan";

/// One line of `/proc/self/mountinfo`. Reading it never waits for a file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// The number of the file system's device.
    pub device: u64,
    /// The part of the file system that is mounted.
    pub root: PathBuf,
    pub path: PathBuf,
    pub is_read_only: bool,
    pub kind: String,
    pub source: String,
}

impl Mount {
    fn parse(line: &[u8]) -> Option<Self> {
        let fields = Vec::from_iter(line.split(|byte| *byte == b' '));
        let text = |index: usize| Some(String::from_utf8_lossy(fields.get(index)?).into_owned());
        let separator = fields.iter().position(|field| field == b"-")?;
        let device = text(2)?;
        let (major, minor) = device.split_once(':')?;
        Some(Self {
            device: libc::makedev(major.parse().ok()?, minor.parse().ok()?),
            root: unescape(fields.get(3)?),
            path: unescape(fields.get(4)?),
            is_read_only: text(5)?.split(',').any(|option| option == "ro"),
            kind: text(separator + 1)?,
            source: text(separator + 2)?,
        })
    }
}

/// The kernel writes spaces and backslashes as three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at(part.len().min(3));
        path.push(digits.iter().fold(0, |byte, digit| byte << 3 | digit & 7));
        path.extend(rest);
    }
    OsString::from_vec(path).into()
}

pub fn mounts() -> Result<Vec<Mount>> {
    let path = Path::new("/proc/self/mountinfo");
    Ok(fs::read(path).at(path)?.split(|byte| *byte == b'\n').filter_map(Mount::parse).collect())
}

/// Returns the newest mount at a path without symbolic links.
pub fn mount_at(path: &Path) -> Result<Option<Mount>> {
    Ok(mounts()?.into_iter().rfind(|mount| mount.path == path))
}

pub fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

pub fn unmount(path: &Path) -> Result<()> {
    rustix::mount::unmount(path, UnmountFlags::NOFOLLOW).map_err(io::Error::from).at(path)
}

pub fn space(path: &Path) -> io::Result<StatVfs> {
    Ok(rustix::fs::statvfs(path)?)
}

/// Returns the attributes of a file from its server. Those in the kernel's cache may be a second old.
pub fn present_attributes(file: &File) -> io::Result<Statx> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    Ok(rustix::fs::statx(file, c"", flags, StatxFlags::BASIC_STATS)?)
}

fn lock_all(file: &File, command: libc::c_int, is_shared: bool) -> io::Result<()> {
    // SAFETY: all fields are numbers. With zeroes, the range is the whole file.
    let mut range: libc::flock = unsafe { std::mem::zeroed() };
    range.l_type = if is_shared { libc::F_RDLCK } else { libc::F_WRLCK } as libc::c_short;
    // SAFETY: the file is open, and `range` lives until the call returns.
    check(unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut range) }).map(drop)
}

/// Locks all of a file until its last descriptor is closed. Returns false if another lock refuses that.
pub fn try_lock(file: &File, is_shared: bool) -> io::Result<bool> {
    match lock_all(file, libc::F_OFD_SETLK, is_shared) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
        result => result.map(|()| true),
    }
}

/// Tests an exclusive lock, and ignores the answer. The cluster first fences the hosts with locks if all are silent.
pub fn challenge_locks(file: &File) -> io::Result<()> {
    lock_all(file, libc::F_OFD_GETLK, false)
}

/// Makes a file one hole, on stable media.
pub fn empty(file: &File, size_bytes: u64) -> io::Result<()> {
    rustix::fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, size_bytes)?;
    file.sync_all()
}

/// Whether a file is one hole.
pub fn is_empty(file: &File) -> io::Result<bool> {
    match rustix::fs::seek(file, SeekFrom::Data(0)) {
        Ok(_) => Ok(false),
        Err(Errno::NXIO) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_of_the_table_is_understood() {
        let line = br"36 35 7:3 /a /mnt/my\040disk\134 ro,noatime shared:1 master:2 - ext4 /dev/loop3 rw";
        let wanted = Mount {
            device: libc::makedev(7, 3),
            root: "/a".into(),
            path: r"/mnt/my disk\".into(),
            is_read_only: true,
            kind: "ext4".into(),
            source: "/dev/loop3".into(),
        };
        assert_eq!(Mount::parse(line), Some(wanted));
        assert_eq!(Mount::parse(b""), None);
    }
}
