//! The mount, and the channels through which one worker after another takes its requests.
//!
//! The kernel breaks open files when the last descriptor of a mount is closed. So the main process keeps one.
//! Requests wait in the kernel while no worker reads them.
//!
//! Source: `include/uapi/linux/fuse.h` of Linux, for the numbers and messages.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::OnceLock;
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use fuser::{Config, Filesystem, InitFlags, KernelConfig, MountOption, Request, Session, SessionACL};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::kernel::{check, detach, detach_dead, widen};

const FUSE_DEV_IOC_CLONE: libc::Ioctl = libc::_IOR::<u32>(229, 0);
const FUSE_INIT: u32 = 26;
const FUSE_NOTIFY_RESEND: u32 = 7;
const FUSE_UNIQUE_RESEND: u64 = 1 << 63;
/// The waits of `expect_request`.
const SPIN_MAX: Duration = Duration::from_micros(50);
const PAUSE: Duration = Duration::from_millis(1);

/// Answers only the kernel's first request, which fixes the properties of the mount.
struct Properties;

impl Filesystem for Properties {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let locks = config.add_capabilities(InitFlags::FUSE_POSIX_LOCKS);
        locks.map_err(|_| io::Error::from(io::ErrorKind::Unsupported))?;
        widen(config);
        Ok(())
    }
}

/// The directory of the libvirt pools. It is unmounted when this is dropped.
pub struct Mount(Session<Properties>);

impl Mount {
    pub fn new(directory: &Path) -> io::Result<Self> {
        detach_dead(directory)?;
        fs::create_dir_all(directory)?;
        // The mount would hide its files.
        if fs::read_dir(directory)?.next().is_some() {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        let mut options = Config::default();
        options.mount_options = vec![
            MountOption::FSName("xsan".to_owned()),
            MountOption::Subtype("xsan".to_owned()),
            MountOption::DefaultPermissions,
            MountOption::NoSuid,
            MountOption::NoDev,
            MountOption::NoAtime,
        ];
        options.acl = SessionACL::All;
        Session::new(Properties, directory, &options).map(Self)
    }

    /// Opens a channel for one worker. Closing it fails the requests that were read from it and not answered.
    pub fn open_channel(&self) -> io::Result<File> {
        let channel = File::options().read(true).write(true).open("/dev/fuse")?;
        let mut mount = self.0.as_fd().as_raw_fd();
        // SAFETY: both descriptors are open, and the kernel reads 4 bytes from the pointer.
        check(unsafe { libc::ioctl(channel.as_raw_fd(), FUSE_DEV_IOC_CLONE, &raw mut mount) })?;
        Ok(channel)
    }

    /// Files that are still open break.
    pub fn unmount(mut self, directory: &Path) -> io::Result<()> {
        match self.0.unmount() {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => detach(directory),
            result => result,
        }
    }
}

/// Closes the channel of a worker that has ended. The kernel queues its unanswered requests again.
///
/// # Errors
/// Linux is older than 6.9. These requests fail instead.
pub fn requeue(mut channel: File) -> io::Result<()> {
    // Length, kind, and request number 0.
    channel.write_all([16, FUSE_NOTIFY_RESEND, 0, 0].map(u32::to_ne_bytes).as_flattened())
}

/// Returns a number that no other request of this mount has. It stays the same after [`requeue`].
pub fn number_of(request: &Request) -> u64 {
    request.unique().0 & !FUSE_UNIQUE_RESEND
}

/// Serves the requests of a channel until the directory is unmounted.
pub fn serve(served: impl Filesystem, channel: BorrowedFd<'_>, threads: usize) -> io::Result<()> {
    // `fuser` begins each session with the kernel's first request, which the main process has answered already.
    // So it gets a substitute through a socket. Then the channel takes the socket's place.
    let (kernel, socket) = UnixDatagram::pair()?;
    let mut init = [0; 26];
    (init[0], init[1]) = (size_of_val(&init) as u32, FUSE_INIT);
    // The protocol's version follows the header.
    (init[10], init[11]) = (7, 31);
    kernel.send(init.map(u32::to_ne_bytes).as_flattened())?;
    let mut options = Config::default();
    options.n_threads = Some(threads);
    let session = Session::from_fd(served, socket.into(), SessionACL::All, options)?;
    // SAFETY: both descriptors are open. The session still owns the second one afterwards, and has no thread yet.
    check(unsafe { libc::dup2(channel.as_raw_fd(), session.as_fd().as_raw_fd()) })?;
    session.run()
}

/// Called by a thread of the worker after an answer that its program will follow with the next request at once.
///
/// A backup of QEMU asks a million times for each TiB, and waking a thread takes longer than such an answer.
/// So one thread stays awake. The others pause, because the kernel would wake each of them in turn.
pub fn expect_request() {
    static AWAKE: OnceLock<ThreadId> = OnceLock::new();
    let own = thread::current().id();
    if *AWAKE.get_or_init(|| own) != own {
        return thread::sleep(PAUSE);
    }
    let began = Instant::now();
    let mut channel = [PollFd::from_borrowed_fd(rustix::stdio::stdin(), PollFlags::IN)];
    while poll(&mut channel, Some(&Timespec::default())) == Ok(0) && began.elapsed() < SPIN_MAX {
        thread::yield_now();
    }
}
