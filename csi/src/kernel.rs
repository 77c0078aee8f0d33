//! The table of mounts, and system calls that the standard library lacks.

use std::ffi::{CString, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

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

fn c_path(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}

pub fn unmount(path: &Path) -> Result<()> {
    let name = c_path(path).at(path)?;
    // SAFETY: the name ends with a zero byte and lives until the call returns.
    check(unsafe { libc::umount2(name.as_ptr(), libc::UMOUNT_NOFOLLOW) }).map(drop).at(path)
}

pub fn space(path: &Path) -> io::Result<libc::statvfs> {
    let name = c_path(path)?;
    // SAFETY: all fields are numbers, and zero is valid for each.
    let mut space: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: the name ends with a zero byte, and both arguments live until the call returns.
    check(unsafe { libc::statvfs(name.as_ptr(), &raw mut space) }).map(|_| space)
}

/// Returns the attributes of a file from its server. Those in the kernel's cache may be a second old.
pub fn present_attributes(file: &File) -> io::Result<libc::statx> {
    // SAFETY: all fields are numbers, and zero is valid for each.
    let mut found: libc::statx = unsafe { std::mem::zeroed() };
    let flags = libc::AT_EMPTY_PATH | libc::AT_STATX_FORCE_SYNC;
    // SAFETY: the file is open, the name ends with a zero byte, and `found` lives until the call returns.
    let result = unsafe {
        libc::statx(file.as_raw_fd(), c"".as_ptr(), flags, libc::STATX_BASIC_STATS, &raw mut found)
    };
    check(result).map(|_| found)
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
    let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    // SAFETY: the file is open, and the call has no pointers.
    check(unsafe { libc::fallocate(file.as_raw_fd(), mode, 0, size_bytes.cast_signed()) })?;
    file.sync_all()
}

/// Whether a file is one hole.
pub fn is_empty(file: &File) -> io::Result<bool> {
    // SAFETY: the file is open, and the call has no pointers.
    if unsafe { libc::lseek(file.as_raw_fd(), 0, libc::SEEK_DATA) } >= 0 {
        return Ok(false);
    }
    let error = io::Error::last_os_error();
    if error.raw_os_error() == Some(libc::ENXIO) { Ok(true) } else { Err(error) }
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
