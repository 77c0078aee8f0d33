//! The block device of a volume: a loop device on its file in the directory of xsan-pool, or an NVMe device.
//!
//! A loop device gets a file that is locked, and keeps it open. So the lock lasts as long as the device, without a process.
//! The cluster ends the lock of a silent host for another one, after it has fenced that host (`state::locks`).
//! xsan-pool then fails all requests of the first device for good.
//!
//! A link in the driver's directory names the device of each volume. It is made first and removed last.
//! The kernel confirms it by the end of the file's path: the beginning is lost with the container that opened it.
//! The link of an NVMe device has its UUID and number too, because the device disappears when its host is fenced.
//!
//! Source: `include/uapi/linux/loop.h` of Linux, for the numbers.

use std::fs::{self, File};
use std::io::{self, Seek};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::error::{At, Error, Result};
use crate::kernel::{self, Mount};

const LOOP_SET_FD: libc::Ioctl = 0x4c00;
const LOOP_CLR_FD: libc::Ioctl = 0x4c01;
const LOOP_SET_STATUS64: libc::Ioctl = 0x4c04;
const LOOP_GET_STATUS64: libc::Ioctl = 0x4c05;
const LOOP_SET_CAPACITY: libc::Ioctl = 0x4c07;
const LOOP_SET_DIRECT_IO: libc::Ioctl = 0x4c08;
const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4c82;
const LO_FLAGS_AUTOCLEAR: u32 = 4;

/// Other programs may take a free device first, this many times.
const ATTEMPTS_MAX: usize = 100;
/// udev opens a device for a moment after each change, and so delays its end.
const DETACH_WAIT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(10);

/// Begins the link of an NVMe device.
const NVME: &str = "nvme:";

/// Held while a free device is chosen and taken.
static ATTACHING: Mutex<()> = Mutex::new(());

pub struct Device {
    pub path: PathBuf,
    number: u64,
    volume: String,
    link: PathBuf,
    kind: Kind,
}

enum Kind {
    /// The path of its file ends with this text.
    Loop(String),
    /// The UUID of its namespace.
    Nvme(String),
}

#[repr(align(4096))]
struct Page([u8; 4096]);

/// `struct loop_info64`.
#[repr(C)]
struct Status {
    before: [u32; 13],
    flags: u32,
    after: [u64; 22],
}
const _: () = assert!(size_of::<Status>() == 232);

fn control(file: &File, request: libc::Ioctl, argument: libc::c_int) -> io::Result<libc::c_int> {
    // SAFETY: the file is open, and only the requests for the status take a pointer.
    kernel::check(unsafe { libc::ioctl(file.as_raw_fd(), request, libc::c_long::from(argument)) })
}

fn link_of(links: &Path, volume: &str) -> PathBuf {
    links.join(volume.replace('/', ":"))
}

fn parse_nvme(link: &Path) -> Option<(String, u64, PathBuf)> {
    let mut parts = link.to_str()?.strip_prefix(NVME)?.splitn(3, ':');
    Some((parts.next()?.to_owned(), parts.next()?.parse().ok()?, parts.next()?.into()))
}

impl Kind {
    fn over(below: Option<&Device>, volume: &str) -> Self {
        let name =
            below.filter(|device| device.is_nvme()).and_then(|device| device.path.file_name()?.to_str());
        Self::Loop(format!("/{}", name.unwrap_or(volume)))
    }
}

pub fn remove_file(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.at(path),
    }
}

impl Device {
    /// Returns the device that a volume has on this host. A loop device lies on `below`, or on the volume's file.
    pub fn find(links: &Path, volume: &str, below: Option<&Self>) -> Result<Option<Self>> {
        let link = link_of(links, volume);
        let found = fs::read_link(&link).and_then(|path| match parse_nvme(&path) {
            Some((uuid, number, path)) => Ok((Kind::Nvme(uuid), number, path)),
            None => Ok((Kind::over(below, volume), fs::metadata(&path)?.rdev(), path)),
        });
        let (kind, number, path) = match found {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            found => found.at(&link)?,
        };
        let device = Self { path, number, volume: volume.to_owned(), link, kind };
        // A fenced NVMe device still has its mounts, unless its number belongs to another device by now.
        let is_fenced = device.is_nvme() && device.attribute("dev")?.is_empty();
        Ok((device.is_attached()? || is_fenced).then_some(device))
    }

    /// Records the NVMe device of a volume.
    pub fn adopt(links: &Path, volume: &str, uuid: &str, path: PathBuf) -> Result<Self> {
        let (link, number) = (link_of(links, volume), fs::metadata(&path).at(&path)?.rdev());
        remove_file(&link)?;
        symlink(format!("{NVME}{uuid}:{number}:{}", path.display()), &link).at(&link)?;
        Ok(Self { path, number, volume: volume.to_owned(), link, kind: Kind::Nvme(uuid.to_owned()) })
    }

    pub const fn is_nvme(&self) -> bool {
        matches!(self.kind, Kind::Nvme(_))
    }

    /// Gives a locked file a device. It is read-only if the file is.
    pub fn attach(links: &Path, volume: &str, file: &File, below: Option<&Self>) -> Result<Self> {
        let (link, loops) = (link_of(links, volume), Path::new("/dev/loop-control"));
        let free = File::open(loops).at(loops)?;
        let alone = ATTACHING.lock().unwrap_or_else(PoisonError::into_inner);
        for _ in 0..ATTEMPTS_MAX {
            let path = PathBuf::from(format!("/dev/loop{}", control(&free, LOOP_CTL_GET_FREE, 0).at(loops)?));
            remove_file(&link)?;
            symlink(&path, &link).at(&link)?;
            let opened = File::options().read(true).write(true).open(&path);
            let opened =
                match opened.and_then(|open| control(&open, LOOP_SET_FD, file.as_raw_fd()).map(|_| open)) {
                    Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::ENXIO)) => {
                        std::thread::sleep(RETRY);
                        continue;
                    }
                    opened => opened.at(&path)?,
                };
            drop(alone);
            // Without it, the device has one request in flight.
            control(&opened, LOOP_SET_DIRECT_IO, 1).at(&path)?;
            let number = opened.metadata().at(&path)?.rdev();
            return Ok(Self {
                path,
                number,
                volume: volume.to_owned(),
                link,
                kind: Kind::over(below, volume),
            });
        }
        Err(io::Error::from_raw_os_error(libc::EBUSY)).at(loops)
    }

    /// Returns an attribute of the device. Those below `loop/` are empty once it is detached.
    fn attribute(&self, name: &str) -> Result<String> {
        let (major, minor) = (libc::major(self.number), libc::minor(self.number));
        let path = PathBuf::from(format!("/sys/dev/block/{major}:{minor}/{name}"));
        match fs::read(&path) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV)) => {
                Ok(String::new())
            }
            text => Ok(String::from_utf8_lossy(&text.at(&path)?).trim_end().to_owned()),
        }
    }

    fn is_attached(&self) -> Result<bool> {
        Ok(match &self.kind {
            Kind::Loop(end) => {
                self.attribute("loop/backing_file")?.trim_end_matches(" (deleted)").ends_with(end)
            }
            Kind::Nvme(uuid) => self.attribute("uuid")? == *uuid,
        })
    }

    pub fn is_read_only(&self) -> Result<bool> {
        Ok(self.attribute("ro")? == "1")
    }

    /// Whether a mount shows this device, or its file system.
    pub fn is_behind(&self, mount: &Mount) -> bool {
        mount.device == self.number
            || mount.kind.ends_with("tmpfs")
                && self.path.strip_prefix("/dev").ok() == mount.root.strip_prefix("/").ok()
    }

    /// Reads from the volume. That fails after a fence, and after the end of xsan-pool.
    pub fn check(&self) -> Result<()> {
        // The kernel detaches such a device at its last close. Another volume may get its number then.
        if self.attribute("loop/autoclear")? == "1" {
            let source = io::Error::other("its device is being detached");
            return Err(Error::Broken { id: self.volume.clone(), source });
        }
        if self.is_nvme() && !self.is_attached()? {
            let source = io::Error::other("it is no longer exported to this host");
            return Err(Error::Broken { id: self.volume.clone(), source });
        }
        self.first_sector().map(drop)
    }

    pub fn first_sector(&self) -> Result<Vec<u8>> {
        let opened =
            File::options().read(true).custom_flags(libc::O_DIRECT).open(&self.path).at(&self.path)?;
        let sector = &mut Page([0; 4096]).0[..512];
        opened
            .read_exact_at(sector, 0)
            .map_err(|source| Error::Broken { id: self.volume.clone(), source })?;
        Ok(sector.to_vec())
    }

    pub fn size_bytes(&self) -> Result<u64> {
        File::open(&self.path).and_then(|mut opened| opened.seek(io::SeekFrom::End(0))).at(&self.path)
    }

    /// Gives the device the size that the kernel knows for its file. An NVMe device follows by itself.
    pub fn follow_size(&self) -> Result<()> {
        if self.is_nvme() {
            return Ok(());
        }
        File::open(&self.path)
            .and_then(|opened| control(&opened, LOOP_SET_CAPACITY, 0))
            .map(drop)
            .at(&self.path)
    }

    /// Puts all writes on stable media.
    pub fn flush(&self) -> Result<()> {
        File::open(&self.path).and_then(|opened| opened.sync_all()).at(&self.path)
    }

    /// Keeps the device after its last close, so that it can be staged again. Returns false if it has ended.
    ///
    /// KubeVirt's guests keep a disk open while the pod that has brought it is replaced.
    fn cancel_detach(&self) -> Result<bool> {
        let opened = File::open(&self.path).at(&self.path)?;
        if !self.is_attached()? {
            return Ok(false);
        }
        let call = |request, status: &mut Status| {
            // SAFETY: the device is open, and both requests take a pointer to such a status.
            kernel::check(unsafe { libc::ioctl(opened.as_raw_fd(), request, &raw mut *status) })
                .at(&self.path)
        };
        let mut status = Status { before: [0; 13], flags: 0, after: [0; 22] };
        call(LOOP_GET_STATUS64, &mut status)?;
        status.flags &= !LO_FLAGS_AUTOCLEAR;
        call(LOOP_SET_STATUS64, &mut status).map(|_| true)
    }

    /// Flushes and ends the device, and with it the lock. The export of an NVMe device must have ended.
    pub fn detach(self) -> Result<()> {
        if self.is_nvme() {
            return remove_file(&self.link);
        }
        // A fenced device must end too, and a second attempt would save nothing.
        if let Err(error) = self.flush() {
            tracing::warn!(
                code = error.code().number(),
                "{}: unflushed writes may be lost: {error}",
                self.volume
            );
        }
        let opened = File::open(&self.path).at(&self.path)?;
        // An earlier attempt may have taken effect just now. While the device is open, it stays as it is.
        if self.is_attached()? {
            control(&opened, LOOP_CLR_FD, 0).at(&self.path)?;
        }
        drop(opened);
        let started = Instant::now();
        while self.is_attached()? {
            if started.elapsed() > DETACH_WAIT && self.cancel_detach()? {
                return Err(io::Error::other("a program or a container still has it open")).at(&self.path);
            }
            std::thread::sleep(RETRY);
        }
        remove_file(&self.link)
    }
}
