//! Mounts in a namespace of the harness. The kernel removes them with its last process, even after a kill.

use std::ffi::{CStr, CString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use anyhow::{Context, Result};

/// Moves the calling thread, and all threads and processes that it starts later, into a new mount namespace.
///
/// It drops the copies of the mounts below `others`, which would keep the file systems of other tests in use.
pub fn enter_namespace(others: &Path) -> Result<()> {
    // SAFETY: unshare takes flags, and affects only this thread.
    check(unsafe { libc::unshare(libc::CLONE_NEWNS) }).context("a mount namespace needs root")?;
    mount(c"none", Path::new("/"), c"none", libc::MS_REC | libc::MS_SLAVE)?;
    let table = std::fs::read_to_string("/proc/thread-self/mounts")?;
    let points = table.lines().rev().filter_map(|line| line.split(' ').nth(1)).map(Path::new);
    for point in points.filter(|point| point.starts_with(others) && *point != others) {
        // Its test may have ended meanwhile.
        let _ = detach(point);
    }
    // Each boot of a node has a namespace of its own. An unmount must reach those too.
    Ok(mount(c"none", Path::new("/"), c"none", libc::MS_REC | libc::MS_SHARED)?)
}

pub fn mount_ext4(device: &Path, point: &Path) -> io::Result<()> {
    mount(&c_path(device)?, point, c"ext4", 0)
}

/// Removes a mount at once. Its file system ends with its last open file.
pub fn detach(point: &Path) -> io::Result<()> {
    let point = c_path(point)?;
    // SAFETY: the path is a C string that outlives the call.
    check(unsafe { libc::umount2(point.as_ptr(), libc::MNT_DETACH) })
}

fn mount(source: &CStr, point: &Path, kind: &CStr, flags: libc::c_ulong) -> io::Result<()> {
    let point = c_path(point)?;
    // SAFETY: all three are C strings that outlive the call, and the options may be null.
    check(unsafe { libc::mount(source.as_ptr(), point.as_ptr(), kind.as_ptr(), flags, std::ptr::null()) })
}

fn c_path(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
