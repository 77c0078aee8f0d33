//! This host's side of a copy: the caller's ids, and the attributes and errors of local files.

use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use xsan_protocol::files::escape;
use xsan_protocol::proto::{FileInfo, FileTime, NewFile};

use crate::cli::image::ImageError;
use crate::failure::Failure;

/// The user who runs the command.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub uid: u32,
    pub gid: u32,
    pub umask: u32,
}

impl Caller {
    /// Must be called before any task creates a file, because it changes the umask for a moment.
    pub fn of_process() -> Self {
        // SAFETY: these calls take no pointers, and cannot fail.
        unsafe {
            let umask = libc::umask(0o077);
            libc::umask(umask);
            Self { uid: libc::geteuid(), gid: libc::getegid(), umask }
        }
    }

    /// The attributes of a new file of this user.
    pub fn new_file(self, permissions: u32) -> NewFile {
        NewFile { permissions, umask: self.umask, uid: self.uid, gid: self.gid, ..NewFile::default() }
    }

    /// The permissions of this user's copy of a file. As with `cp -p`, another owner's setuid and setgid end.
    pub fn kept_permissions(self, mode: u32, uid: u32, gid: u32) -> u32 {
        let is_own = (uid, gid) == (self.uid, self.gid);
        mode & if is_own || mode & libc::S_IFMT == libc::S_IFDIR { 0o7777 } else { 0o1777 }
    }
}

pub fn name(path: &Path) -> String {
    escape(path.as_os_str().as_bytes())
}

pub fn unusable(path: &Path, source: io::Error) -> Failure {
    ImageError::File { file: name(path), source }.into()
}

/// Gives a file, directory or link the times of `info`.
pub fn set_times(path: &Path, info: &FileInfo) -> io::Result<()> {
    let time = |time: Option<FileTime>| match time {
        Some(time) => libc::timespec { tv_sec: time.seconds, tv_nsec: time.nanos.into() },
        None => libc::timespec { tv_sec: 0, tv_nsec: libc::UTIME_OMIT },
    };
    let (path, times) =
        (CString::new(path.as_os_str().as_bytes())?, [info.accessed, info.modified].map(time));
    // SAFETY: the path ends with a zero byte, `times` has the two elements that the call reads, and both outlive it.
    match unsafe { libc::utimensat(libc::AT_FDCWD, path.as_ptr(), times.as_ptr(), libc::AT_SYMLINK_NOFOLLOW) }
    {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
