//! A device of a store: a block device, or a preallocated file.
//!
//! Opened once at start, before the shard serves. Format and recovery use it through [`Device`].
//! Then the device is registered with `disk::ring`. This module knows no store.
//!
//! Invariants
//! - All I/O is O_DIRECT, so a write reports the result of the device.
//! - A writable device is locked while any descriptor of this opening exists.
//! - After a process was killed, its lock remains until the kernel has finished its last operation.
//!   So the next process never meets a late write of the previous one.
//! - A file gets its final name only when it has its full size.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Seek, SeekFrom};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use xsan_common::process::privacy;
use xsan_formats::error::Code;
use xsan_formats::units::PAGE_SIZE;

use crate::disk::os;
use crate::disk::write_cache::{self, WriteCache};
use crate::io::Device;

/// Longest wait for the lock. On a working device, the last writes of a killed process end sooner.
pub const LOCK_WAIT: Duration = Duration::from_secs(5);
const LOCK_RETRY: Duration = Duration::from_millis(20);

/// Size of the aligned buffer through which unaligned slices are copied.
const BOUNCE_BYTES: usize = 256 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    #[error("{path}: {source}")]
    Open { path: PathBuf, source: io::Error },
    #[error("{path} is neither a block device nor a file")]
    NotADevice { path: PathBuf },
    #[error(
        "{path}: the file system does not support O_DIRECT here; use a plain file on ext4 (not data=journal) or XFS, or a block device"
    )]
    NotDirect { path: PathBuf },
    #[error("{path} needs I/O aligned to {needed} bytes, more than a page")]
    Alignment { path: PathBuf, needed: u32 },
    #[error("{path} is in use: it is mounted, or another process still holds it after {waited:?}")]
    Locked { path: PathBuf, waited: Duration },
    #[error("{path}: a file of {bytes} bytes cannot be allocated: {source}")]
    Allocate { path: PathBuf, bytes: u64, source: io::Error },
    #[error("{path} cannot be used without flushes: {source}; remove write_cache from the configuration")]
    NeedsFlushes { path: PathBuf, source: io::Error },
    #[error("{path} has {bytes} bytes, a store needs at least {minimum}")]
    TooSmall { path: PathBuf, bytes: u64, minimum: u64 },
}

impl DeviceError {
    pub fn code(&self) -> Code {
        match self {
            Self::TooSmall { .. } => Code::DeviceTooSmall,
            Self::NeedsFlushes { source, .. } if source.raw_os_error().is_none() => Code::ConfigInvalid,
            _ => Code::DeviceUnusable,
        }
    }
}

/// Options for opening a device.
#[derive(Clone, Debug)]
pub struct DeviceOptions {
    pub path: PathBuf,
    /// Size of the file to create if `path` does not exist; `None` if it must exist.
    pub create_bytes: Option<u64>,
    pub minimum_bytes: u64,
    pub lock_wait: Duration,
}

impl DeviceOptions {
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), create_bytes: None, minimum_bytes: PAGE_SIZE as u64, lock_wait: LOCK_WAIT }
    }

    #[must_use]
    pub fn create(mut self, bytes: u64) -> Self {
        self.create_bytes = Some(bytes);
        self
    }

    #[must_use]
    pub fn minimum(mut self, bytes: u64) -> Self {
        self.minimum_bytes = bytes;
        self
    }
}

/// An open and locked device.
#[derive(Debug)]
pub struct FileDevice {
    file: File,
    path: PathBuf,
    size_bytes: u64,
    created: bool,
    /// The device is a regular file, and not a block device.
    is_file: bool,
    /// Unset: the cache is volatile.
    write_cache: OnceLock<WriteCache>,
    /// Held while the cache is declared, which the stores of a divided device do on different threads.
    declaring: Mutex<()>,
    failure_count: AtomicU64,
    /// That of the last failure.
    errno: AtomicI32,
}

impl FileDevice {
    /// Opens and locks the device. Blocks for up to `lock_wait` while another process holds it.
    ///
    /// # Errors
    /// 209 `DeviceUnusable`, 207 `DeviceTooSmall`.
    pub fn open(options: &DeviceOptions) -> Result<Self, DeviceError> {
        let path = options.path.clone();
        let deadline = Instant::now() + options.lock_wait;
        let exists = path.try_exists().map_err(|source| DeviceError::Open { path: path.clone(), source })?;
        let minimum = options.minimum_bytes.max(PAGE_SIZE as u64);
        let (file, created) = match options.create_bytes {
            Some(bytes) if !exists && bytes < minimum => {
                return Err(DeviceError::TooSmall { path, bytes, minimum });
            }
            Some(bytes) if !exists => (create(&path, bytes, deadline, options.lock_wait)?, true),
            _ => (open_locked(&path, false, deadline, options.lock_wait)?, false),
        };
        Self::measure(file, path, created, minimum)
    }

    /// Opens a device that another program may use, without a lock. Writes to it fail.
    ///
    /// # Errors
    /// 209 `DeviceUnusable`, 207 `DeviceTooSmall`.
    pub fn open_read_only(path: &Path, minimum_bytes: u64) -> Result<Self, DeviceError> {
        let failed = |source| DeviceError::Open { path: path.to_owned(), source };
        let kind = std::fs::metadata(path).map_err(failed)?.file_type();
        if !kind.is_block_device() && !kind.is_file() {
            return Err(DeviceError::NotADevice { path: path.to_owned() });
        }
        let file = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path).map_err(failed)?;
        Self::measure(file, path.to_owned(), false, minimum_bytes)
    }

    fn measure(mut file: File, path: PathBuf, created: bool, minimum: u64) -> Result<Self, DeviceError> {
        if let Some((memory, offset)) = os::direct_alignment(&file) {
            let needed = memory.max(offset);
            if needed == 0 {
                return Err(DeviceError::NotDirect { path });
            }
            if needed as usize > PAGE_SIZE {
                return Err(DeviceError::Alignment { path, needed });
            }
        }
        // The end position is the size, for a block device as for a file.
        let end = file.seek(SeekFrom::End(0));
        let end = end.map_err(|source| DeviceError::Open { path: path.clone(), source })?;
        let size_bytes = end - end % PAGE_SIZE as u64;
        if size_bytes < minimum {
            return Err(DeviceError::TooSmall { path, bytes: end, minimum });
        }
        let is_file = file.metadata().is_ok_and(|metadata| metadata.is_file());
        let reported = (!is_file)
            .then(|| WriteCache::of_block_device(&file))
            .filter(|cache| *cache != WriteCache::Volatile);
        let write_cache = reported.map_or_else(OnceLock::new, OnceLock::from);
        let (declaring, failure_count, errno) = Default::default();
        Ok(Self { file, path, size_bytes, created, is_file, write_cache, declaring, failure_count, errno })
    }

    /// A write or a flush has failed, or the device is disconnected.
    pub fn on_failure(&self, errno: i32) {
        self.errno.store(errno, Ordering::SeqCst);
        self.failure_count.fetch_add(1, Ordering::SeqCst);
    }

    fn on_error(&self, error: &io::Error) {
        self.on_failure(error.raw_os_error().unwrap_or(libc::EIO));
    }

    pub fn failure_count(&self) -> u64 {
        self.failure_count.load(Ordering::SeqCst)
    }

    /// Describes the last failure. The text continues a sentence that begins with the path.
    pub fn last_failure(&self) -> String {
        match self.errno.load(Ordering::SeqCst) {
            libc::EPERM | libc::EROFS => "has refused a write, because it is read-only".to_owned(),
            libc::ENODEV => "has failed: none of its superblocks could be read".to_owned(),
            errno => format!("has failed a write or a flush: {}", io::Error::from_raw_os_error(errno)),
        }
    }

    pub fn write_cache(&self) -> &WriteCache {
        self.write_cache.get().unwrap_or(&WriteCache::Volatile)
    }

    /// Whether this is a block device that accepts discards. A file must keep its blocks, or later writes could fail.
    pub fn can_discard(&self) -> bool {
        let number = self.file.metadata().ok().filter(|_| !self.is_file).map(|metadata| metadata.rdev());
        let limit =
            number.map(|number| xsan_common::host::disk_directory(number).join("queue/discard_max_bytes"));
        limit.and_then(|limit| std::fs::read_to_string(limit).ok()).is_some_and(|bytes| bytes.trim() != "0")
    }

    /// Takes the operator's word that the device has no volatile cache. Fills the unwritten parts of a file first.
    /// Nothing else may write to the device meanwhile.
    ///
    /// # Errors
    /// 8 `ConfigInvalid`: the file system or a layer below needs flushes. 209 `DeviceUnusable`: a write fails.
    pub fn declare_write_through(&self) -> Result<(), DeviceError> {
        let _only_caller = self.declaring.lock();
        if !self.is_write_through() {
            write_cache::check_not_stacked(&self.file)
                .and_then(|()| if self.is_file { self.write_unwritten() } else { Ok(()) })
                .map_err(|source| DeviceError::NeedsFlushes { path: self.path.clone(), source })?;
            self.write_cache.get_or_init(|| WriteCache::Declared(self.is_file.then(|| self.path.clone())));
        }
        Ok(())
    }

    fn write_unwritten(&self) -> io::Result<()> {
        let ranges = write_cache::unwritten_ranges(&self.file, self.size_bytes)?;
        let bytes: u64 = ranges.iter().map(|range| range.end - range.start).sum();
        if bytes > 0 {
            tracing::info!(device = %self.path.display(), bytes, "writing the unused parts of the file once");
        }
        let mut zeroes = Bounce::new(BOUNCE_BYTES);
        for range in ranges {
            for offset in range.clone().step_by(BOUNCE_BYTES) {
                let length = (range.end - offset).min(BOUNCE_BYTES as u64);
                self.file.write_all_at(zeroes.aligned(length as usize), offset)?;
            }
        }
        self.file.sync_all()
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Closes a file that holds a store to other users. The host decides about its block devices.
    pub fn make_private(&self) {
        if let Err(error) = privacy::make_private(&self.file) {
            tracing::warn!(device = %self.path.display(), %error, "other users can read the file; give it to the node's user");
        }
    }

    /// Whether this opening created the file, so that it is empty.
    pub fn is_created(&self) -> bool {
        self.created
    }

    /// Allocates device blocks for the last `bytes` of an enlarged file. Does nothing for a block device.
    ///
    /// # Errors
    /// The file system is full.
    pub fn allocate_end(&self, bytes: u64) -> io::Result<()> {
        if self.is_file { os::allocate(&self.file, self.size_bytes - bytes, bytes) } else { Ok(()) }
    }

    fn check_range(&self, offset: u64, length: usize) {
        assert!(offset.is_multiple_of(PAGE_SIZE as u64));
        assert!(length.is_multiple_of(PAGE_SIZE));
        assert!(
            offset + length as u64 <= self.size_bytes,
            "{length} bytes at {offset} go past the end of the device"
        );
    }
}

impl AsFd for FileDevice {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl AsRawFd for FileDevice {
    fn as_raw_fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

impl Device for FileDevice {
    fn has_slow_first_writes(&self) -> bool {
        self.is_file
    }

    fn is_write_through(&self) -> bool {
        self.write_cache.get().is_some()
    }

    fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.check_range(offset, buffer.len());
        if is_aligned(buffer) {
            return self.file.read_exact_at(buffer, offset);
        }
        let mut bounce = Bounce::new(buffer.len());
        for (index, part) in buffer.chunks_mut(BOUNCE_BYTES).enumerate() {
            let aligned = bounce.aligned(part.len());
            self.file.read_exact_at(aligned, offset + (index * BOUNCE_BYTES) as u64)?;
            part.copy_from_slice(aligned);
        }
        Ok(())
    }

    fn write_at(&self, offset: u64, buffer: &[u8]) -> io::Result<()> {
        self.check_range(offset, buffer.len());
        if is_aligned(buffer) {
            return self.file.write_all_at(buffer, offset).inspect_err(|error| self.on_error(error));
        }
        let mut bounce = Bounce::new(buffer.len());
        for (index, part) in buffer.chunks(BOUNCE_BYTES).enumerate() {
            let aligned = bounce.aligned(part.len());
            aligned.copy_from_slice(part);
            self.write_at(offset + (index * BOUNCE_BYTES) as u64, aligned)?;
        }
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        self.file.sync_data().inspect_err(|error| self.on_error(error))
    }
}

fn is_aligned(buffer: &[u8]) -> bool {
    (buffer.as_ptr() as usize).is_multiple_of(PAGE_SIZE)
}

/// A buffer with an aligned part, for slices that O_DIRECT does not accept.
struct Bounce(Vec<u8>);

impl Bounce {
    fn new(length: usize) -> Self {
        Self(vec![0; length.min(BOUNCE_BYTES) + PAGE_SIZE])
    }

    fn aligned(&mut self, length: usize) -> &mut [u8] {
        let skip = self.0.as_ptr().align_offset(PAGE_SIZE);
        &mut self.0[skip..skip + length]
    }
}

/// Opens and locks the device at `path`. Retries until `deadline` while another process holds it.
fn open_locked(path: &Path, create: bool, deadline: Instant, wait: Duration) -> Result<File, DeviceError> {
    let open_error = |source| DeviceError::Open { path: path.to_owned(), source };
    loop {
        let is_block = match std::fs::metadata(path) {
            Ok(metadata) if metadata.file_type().is_block_device() => true,
            Ok(metadata) if metadata.is_file() => false,
            Ok(_) => return Err(DeviceError::NotADevice { path: path.to_owned() }),
            Err(error) if create && error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(open_error(error)),
        };
        // With O_EXCL, the kernel refuses a block device that is mounted or part of another volume.
        let flags = libc::O_DIRECT | if is_block { libc::O_EXCL } else { 0 };
        let opened = OpenOptions::new()
            .read(true)
            .write(true)
            .create(create)
            .truncate(false)
            .mode(privacy::PRIVATE_MODE)
            .custom_flags(flags)
            .open(path);
        match opened {
            // udev ignores a disk that has a lock.
            Ok(file) if is_block => return Ok(file),
            Ok(file) => match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => return Err(open_error(error)),
            },
            Err(error) if is_block && error.raw_os_error() == Some(libc::EBUSY) => {}
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
                return Err(DeviceError::NotDirect { path: path.to_owned() });
            }
            Err(error) => return Err(open_error(error)),
        }
        if Instant::now() >= deadline {
            return Err(DeviceError::Locked { path: path.to_owned(), waited: wait });
        }
        std::thread::sleep(LOCK_RETRY);
    }
}

/// Creates the file under a temporary name, and renames it when its space is allocated and stable.
///
/// So a crash never leaves an incomplete file under the final name.
fn create(path: &Path, bytes: u64, deadline: Instant, wait: Duration) -> Result<File, DeviceError> {
    let bytes = bytes - bytes % PAGE_SIZE as u64;
    let error = |source| DeviceError::Allocate { path: path.to_owned(), bytes, source };
    let mut name =
        path.file_name().ok_or_else(|| DeviceError::NotADevice { path: path.to_owned() })?.to_owned();
    name.push(".new");
    let unnamed = path.with_file_name(name);
    let file = open_locked(&unnamed, true, deadline, wait)?;
    // Another process may have created the file while this one waited for the lock.
    if path.try_exists().map_err(error)? {
        return Err(DeviceError::Locked { path: path.to_owned(), waited: wait });
    }
    let made = file.set_len(0).and_then(|()| os::allocate(&file, 0, bytes)).and_then(|()| file.sync_all());
    if let Err(source) = made {
        // Otherwise the unusable file would keep a full file system full.
        let _keeps_first_error = std::fs::remove_file(&unnamed);
        return Err(error(source));
    }
    std::fs::rename(&unnamed, path).map_err(error)?;
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(error)?;
    Ok(file)
}

#[cfg(test)]
mod tests;
