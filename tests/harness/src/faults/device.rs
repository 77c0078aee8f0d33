//! Block devices that fail on demand: loop devices over a file, or over a small file system in memory.
//!
//! `cluster` uses them for nodes whose store must fail and to count flushes.
//! The kernel removes a loop device with its last user, even if the harness was killed.
//! The same holds for the file system of `over_memory`, because it is not mounted anywhere.
//!
//! Source: loop(4), and `linux/loop.h` for the numbers; the kernel's `Documentation/block/stat.rst`.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::fs::{Mode, OFlags, fstatfs, openat};
use rustix::mount::{self, FsMountFlags, FsOpenFlags, FsPickFlags, MountAttrFlags};

const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4C82;
const LOOP_CONFIGURE: libc::Ioctl = 0x4C0A;
const LOOP_SET_STATUS64: libc::Ioctl = 0x4C04;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
const BLKROSET: libc::Ioctl = 0x125D;
const BLKFLSBUF: libc::Ioctl = 0x1261;
/// Index of the flush counter among the words of `/sys/block/NAME/stat`.
const STAT_FLUSHES: usize = 15;
/// Number of attempts to take a free device, because another harness may take it first.
const TRIES_MAX: usize = 50;

/// The kernel's `struct loop_config`, including its `loop_info64`.
#[repr(C)]
struct LoopConfig {
    fd: u32,
    block_size: u32,
    before_flags: [u8; 52],
    flags: u32,
    behind_flags: [u8; 176],
    reserved: [u64; 8],
}

const _: () = assert!(size_of::<LoopConfig>() == 304);

#[derive(Debug)]
pub struct LoopDevice {
    path: PathBuf,
    device: File,
    /// File system in memory that holds the backing file.
    memory: Option<OwnedFd>,
}

impl LoopDevice {
    /// Makes a device over a new sparse file. Needs root.
    pub fn over_file(file: &Path, bytes: u64) -> Result<Self> {
        let backing = File::options().read(true).write(true).create_new(true).open(file)?;
        backing.set_len(bytes)?;
        Self::over(&backing, None)
    }

    /// Makes a device of `bytes` over a file system in memory that holds only `limit` bytes. Needs root.
    /// Writes beyond `limit` fail for lack of space, as on a thin device with a full pool.
    pub fn over_memory(bytes: u64, limit: u64) -> Result<Self> {
        let mount = memory_file_system(limit).context("making a file system in memory")?;
        let flags = OFlags::CREATE | OFlags::RDWR | OFlags::CLOEXEC;
        let backing = File::from(openat(&mount, "backing", flags, Mode::RUSR | Mode::WUSR)?);
        backing.set_len(bytes)?;
        Self::over(&backing, Some(mount))
    }

    pub(crate) fn over(backing: &File, memory: Option<OwnedFd>) -> Result<Self> {
        let control = File::options().read(true).write(true).open("/dev/loop-control");
        let control = control.context("/dev/loop-control: loop devices need root")?;
        for _ in 0..TRIES_MAX {
            // SAFETY: the request takes no argument.
            let number = unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) };
            ensure!(number >= 0, "no loop device is free: {}", io::Error::last_os_error());
            let path = PathBuf::from(format!("/dev/loop{number}"));
            let device = File::options().read(true).write(true).open(&path)?;
            let config = LoopConfig {
                fd: backing.as_raw_fd() as u32,
                block_size: 0,
                before_flags: [0; 52],
                flags: LO_FLAGS_AUTOCLEAR,
                behind_flags: [0; 176],
                reserved: [0; 8],
            };
            // SAFETY: the argument outlives the call, and the kernel holds its own file reference.
            if unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, &raw const config) } == 0 {
                let device = Self { path, device, memory };
                // The setting outlives the earlier user of this device.
                let _ = device.set_write_through(false);
                return Ok(device);
            }
            let error = io::Error::last_os_error();
            ensure!(error.raw_os_error() == Some(libc::EBUSY), "{}: {error}", path.display());
        }
        anyhow::bail!("other processes took every free loop device");
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    fn in_sysfs(&self, file: &str) -> PathBuf {
        Path::new("/sys/block").join(self.path.file_name().expect("a device has a name")).join(file)
    }

    /// Makes the kernel report that the device has no volatile cache, or that it has one.
    pub fn set_write_through(&self, is_on: bool) -> Result<()> {
        Ok(fs::write(self.in_sysfs("queue/write_cache"), if is_on { "write through" } else { "write back" })?)
    }

    /// Number of flushes that the device completed, as counted by the kernel (since Linux 5.5).
    pub fn flush_count(&self) -> Result<u64> {
        let stat = fs::read_to_string(self.in_sysfs("stat"))?;
        let count = stat.split_whitespace().nth(STAT_FLUSHES);
        Ok(count.context("this kernel counts no flushes")?.parse()?)
    }

    /// Number of reads that the device has got, and has not completed.
    pub fn reads_in_flight(&self) -> Result<u64> {
        let counts = fs::read_to_string(self.in_sysfs("inflight"))?;
        Ok(counts.split_whitespace().next().context("the file is empty")?.parse()?)
    }

    /// Limits the pool of a device over memory to `limit` bytes; `None` makes it full at once.
    pub fn limit_pool(&self, limit: Option<u64>) -> Result<()> {
        let memory = self.memory.as_ref().context("a device over a file has no pool")?;
        // The kernel refuses a limit below the used size. That size may grow between the two calls: retry.
        for _ in 0..TRIES_MAX {
            let bytes = limit.map_or_else(|| used_bytes(memory), Ok)?;
            match set_limit(memory, bytes) {
                Err(error) if limit.is_none() && error.raw_os_error() == Some(libc::EINVAL) => {}
                result => {
                    return result.with_context(|| format!("limiting {} to {bytes}", self.path.display()));
                }
            }
        }
        anyhow::bail!("{} was written to all the time", self.path.display())
    }

    /// Writes and drops the kernel's cache of the device.
    pub fn drop_cache(&self) -> Result<()> {
        // SAFETY: the request takes no argument.
        let result = unsafe { libc::ioctl(self.device.as_raw_fd(), BLKFLSBUF) };
        ensure!(result == 0, "{}: {}", self.path.display(), io::Error::last_os_error());
        Ok(())
    }

    /// Disconnects the device, or connects it again: without a size, its reads and writes fail. Its content stays.
    pub fn set_connected(&self, is_connected: bool) -> Result<()> {
        // The kernel's `struct loop_info64`, with `lo_sizelimit` and `lo_flags`.
        let mut info = [0; 232];
        info[32..40].copy_from_slice(&u64::from(!is_connected).to_ne_bytes());
        info[52..56].copy_from_slice(&LO_FLAGS_AUTOCLEAR.to_ne_bytes());
        // SAFETY: the argument has the size of that struct, and outlives the call.
        let result = unsafe { libc::ioctl(self.device.as_raw_fd(), LOOP_SET_STATUS64, info.as_ptr()) };
        ensure!(result == 0, "{}: {}", self.path.display(), io::Error::last_os_error());
        Ok(())
    }

    /// Makes the device read-only: writes fail and reads work, as with worn-out flash.
    pub fn set_read_only(&self, read_only: bool) -> Result<()> {
        let value = libc::c_int::from(read_only);
        // SAFETY: the argument is an int that outlives the call.
        let result = unsafe { libc::ioctl(self.device.as_raw_fd(), BLKROSET, &raw const value) };
        ensure!(result == 0, "{}: {}", self.path.display(), io::Error::last_os_error());
        Ok(())
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = self.set_write_through(false);
        // The kernel keeps the read-only flag for the next device with this number.
        if let Err(error) = self.set_read_only(false) {
            eprintln!("{error:#}");
        }
    }
}

/// Root of a new file system that is not mounted anywhere. The kernel removes it with its last open file.
fn memory_file_system(limit: u64) -> io::Result<OwnedFd> {
    let context = mount::fsopen("tmpfs", FsOpenFlags::empty())?;
    mount::fsconfig_set_string(&context, "size", limit.to_string())?;
    mount::fsconfig_create(&context)?;
    Ok(mount::fsmount(&context, FsMountFlags::empty(), MountAttrFlags::empty())?)
}

/// Changes the size limit of a file system in memory.
fn set_limit(memory: &OwnedFd, limit: u64) -> io::Result<()> {
    let context = mount::fspick(memory, "", FsPickFlags::FSPICK_EMPTY_PATH)?;
    mount::fsconfig_set_string(&context, "size", limit.to_string())?;
    Ok(mount::fsconfig_reconfigure(&context)?)
}

fn used_bytes(memory: &OwnedFd) -> io::Result<u64> {
    let found = fstatfs(memory)?;
    Ok((found.f_blocks - found.f_bfree) * found.f_bsize as u64)
}
