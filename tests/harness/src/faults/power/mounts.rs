//! Mounts in a namespace of the harness. The kernel removes them with its last process, even after a kill.

use std::io;
use std::path::Path;

use anyhow::{Context, Result};
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_change, unmount};
use rustix::thread::UnshareFlags;

use crate::faults::namespace::unshare;

/// Moves the calling thread, and all threads and processes that it starts later, into a new mount namespace.
///
/// It drops the copies of the mounts below `others`, which would keep the file systems of other tests in use.
pub fn enter_namespace(others: &Path) -> Result<()> {
    unshare(UnshareFlags::NEWNS).context("a mount namespace needs root")?;
    mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::DOWNSTREAM)?;
    let table = std::fs::read_to_string("/proc/thread-self/mounts")?;
    let points = table.lines().rev().filter_map(|line| line.split(' ').nth(1)).map(Path::new);
    for point in points.filter(|point| point.starts_with(others) && *point != others) {
        // Its test may have ended meanwhile.
        let _ = detach(point);
    }
    // Each boot of a node has a namespace of its own. An unmount must reach those too.
    Ok(mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::SHARED)?)
}

pub fn mount_ext4(device: &Path, point: &Path) -> io::Result<()> {
    Ok(mount(device, point, "ext4", MountFlags::empty(), None)?)
}

/// Removes a mount at once. Its file system ends with its last open file.
pub fn detach(point: &Path) -> io::Result<()> {
    Ok(unmount(point, UnmountFlags::DETACH)?)
}
