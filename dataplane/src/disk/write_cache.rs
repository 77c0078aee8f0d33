//! Finds out whether a device has a volatile cache, and prepares files for use without flushes.
//!
//! Used by `device`. A file needs more than such a device: the first write to a place also changes the file system's
//! records, which only a flush makes stable. So every place of the file is written once before it is used.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// `FS_IOC_FIEMAP` and its flags, from linux/fiemap.h.
const FIEMAP: libc::Ioctl = 0xC020_660B_u32 as libc::Ioctl;
const FIEMAP_FLAG_SYNC: u32 = 1;
const EXTENT_LAST: u32 = 1;
const EXTENT_UNWRITTEN: u32 = 0x800;
const EXTENT_SHARED: u32 = 0x2000;
const EXTENTS_AT_ONCE: usize = 256;

/// The cache of a device, as the kernel or the operator describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteCache {
    Volatile,
    /// The kernel reports "write through" in this file. The report can change while the device is in use.
    Reported(PathBuf),
    /// The kernel reports that too, but only because the operator has written it there.
    Overridden(PathBuf),
    /// Only the operator says that there is none. A file has its path.
    Declared(Option<PathBuf>),
}

impl WriteCache {
    /// The kernel's report about a block device.
    pub(super) fn of_block_device(device: &File) -> Self {
        let Ok(number) = device.metadata().map(|metadata| metadata.rdev()) else { return Self::Volatile };
        Self::of_queue(&xsan_common::host::disk_directory(number).join("queue"))
    }

    fn of_queue(queue: &Path) -> Self {
        let report = queue.join("write_cache");
        if !says_write_through(&report).is_ok_and(|is_so| is_so) {
            Self::Volatile
        } else if std::fs::read_to_string(queue.join("fua")).is_ok_and(|fua| fua.trim() == "1") {
            // Drivers offer FUA only for a device with a cache.
            Self::Overridden(report)
        } else {
            Self::Reported(report)
        }
    }

    /// Whether the device needs flushes now, although it did not when it was opened.
    pub fn has_appeared(&self) -> bool {
        // After an error, the next check may find a free descriptor.
        match self {
            Self::Reported(report) | Self::Overridden(report) => {
                says_write_through(report).is_ok_and(|is_so| !is_so)
            }
            Self::Declared(Some(file)) => is_cloned(file).unwrap_or(false),
            Self::Declared(None) | Self::Volatile => false,
        }
    }
}

/// Whether the file shares its first page, as after `cp --reflink`. Writes then change the file system's records.
///
/// A running store hardly ever writes that page, so it stays shared.
fn is_cloned(file: &Path) -> io::Result<bool> {
    let first = extents(&File::open(file)?, 0..1, 0)?;
    Ok(first.iter().any(|extent| extent.flags & EXTENT_SHARED != 0))
}

fn sysfs_directory(device_number: u64) -> PathBuf {
    format!("/sys/dev/block/{}:{}", libc::major(device_number), libc::minor(device_number)).into()
}

fn says_write_through(report: &Path) -> io::Result<bool> {
    Ok(std::fs::read_to_string(report)?.trim() == "write through")
}

/// Checks that a block device, or the one below a file, is no layer of software.
///
/// # Errors
/// It is one. Thin volumes, caches, loop devices and others make their own records stable only at a flush.
pub(super) fn check_not_stacked(device: &File) -> io::Result<()> {
    let metadata = device.metadata()?;
    let number = if metadata.is_file() { metadata.dev() } else { metadata.rdev() };
    // A file system without a device has no directory there.
    match sysfs_directory(number).canonicalize() {
        Ok(path) if path.starts_with("/sys/devices/virtual/block") => {
            let name = path.file_name().unwrap_or_default().display();
            Err(io::Error::other(format!("{name} is a layer of software, which may need flushes of its own")))
        }
        _ => Ok(()),
    }
}

#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved: [u64; 2],
    flags: u32,
    more_reserved: [u32; 3],
}

#[repr(C)]
struct ExtentMap {
    start: u64,
    length: u64,
    flags: u32,
    found: u32,
    capacity: u32,
    reserved: u32,
    extents: [Extent; EXTENTS_AT_ONCE],
}

const _: () = assert!(size_of::<ExtentMap>() == 32 + 56 * EXTENTS_AT_ONCE);

/// Returns the ranges among the first `bytes` of a file that were never written. They read as zeroes.
///
/// # Errors
/// Writes to the file change the file system's records even when they replace data.
pub(super) fn unwritten_ranges(file: &File, bytes: u64) -> io::Result<Vec<Range<u64>>> {
    let system = rustix::fs::fstatfs(file)?;
    match system.f_type {
        libc::TMPFS_MAGIC => return Ok(Vec::new()),
        libc::EXT4_SUPER_MAGIC | libc::XFS_SUPER_MAGIC => {}
        _ => return Err(io::Error::other("its file system is neither ext4 nor XFS")),
    }
    // ext4 buffers direct writes of some files without a word. Only since Linux 6.1 can a program find that out.
    if system.f_type == libc::EXT4_SUPER_MAGIC && super::os::direct_alignment(file).is_none() {
        return Err(io::Error::other(
            "this kernel does not report whether ext4 buffers its writes; Linux 6.1 does",
        ));
    }
    let (mut ranges, mut written_end, mut start) = (Vec::new(), 0, 0);
    while start < bytes {
        let extents = extents(file, start..bytes, FIEMAP_FLAG_SYNC)?;
        for extent in &extents {
            if extent.flags & EXTENT_SHARED != 0 {
                return Err(io::Error::other("it shares space with another file"));
            }
            if extent.flags & EXTENT_UNWRITTEN == 0 {
                ranges.push(written_end..extent.logical);
                written_end = extent.logical + extent.length;
            }
        }
        let last = extents.last().filter(|last| last.flags & EXTENT_LAST == 0);
        start = last.map_or(bytes, |last| last.logical + last.length);
    }
    ranges.push(written_end..bytes);
    ranges.retain(|range| !range.is_empty());
    Ok(ranges)
}

/// Returns the first extents of a file in `range`.
fn extents(file: &File, range: Range<u64>, flags: u32) -> io::Result<Vec<Extent>> {
    let mut map = ExtentMap {
        start: range.start,
        length: range.end - range.start,
        flags,
        found: 0,
        capacity: EXTENTS_AT_ONCE as u32,
        reserved: 0,
        extents: [Extent::default(); EXTENTS_AT_ONCE],
    };
    // SAFETY: the descriptor is open, and `map` has room for `capacity` extents.
    if unsafe { libc::ioctl(file.as_raw_fd(), FIEMAP, &raw mut map) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(map.extents[..map.found as usize].to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_through_beside_fua_is_only_the_word_of_the_operator() {
        let queue = tempfile::tempdir().expect("a directory");
        let report = queue.path().join("write_cache");
        let of = |cache: &str, fua: &str| {
            std::fs::write(&report, cache)
                .and_then(|()| std::fs::write(queue.path().join("fua"), fua))
                .expect("writable");
            WriteCache::of_queue(queue.path())
        };
        assert_eq!(of("write through\n", "0\n"), WriteCache::Reported(report.clone()));
        let overridden = of("write through\n", "1\n");
        assert_eq!(
            (&overridden, overridden.has_appeared()),
            (&WriteCache::Overridden(report.clone()), false)
        );
        assert_eq!((of("write back\n", "1\n"), overridden.has_appeared()), (WriteCache::Volatile, true));
    }
}
