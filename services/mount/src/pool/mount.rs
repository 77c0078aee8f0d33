//! The mount, and the channel through which one worker after another takes its requests.
//!
//! The kernel breaks open files when the last descriptor of a mount is closed. So the main process keeps one.
//! Requests wait in the kernel while no worker reads them.
//!
//! Source: `include/uapi/linux/fuse.h` of Linux, for the numbers and messages.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use fuser::{Config, Filesystem, InitFlags, KernelConfig, MountOption, Request, Session, SessionACL};
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::channel::Channel;
use super::handles::Handles;
use super::loops::Loops;
use super::messages::{Messages, SLOT_BYTES};
use crate::kernel::{detach, detach_dead, widen};

const FUSE_INIT: u32 = 26;
const FUSE_NOTIFY_RESEND: u32 = 7;
const FUSE_UNIQUE_RESEND: u64 = 1 << 63;

/// Answers only the kernel's first request, which fixes the properties of the mount.
struct Properties;

impl Filesystem for Properties {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let locks = config.add_capabilities(InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS);
        locks.map_err(|_| io::Error::from(io::ErrorKind::Unsupported))?;
        // It changes the layout of a request, and the sessions of the workers do not learn of it.
        config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT);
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

    /// The channel for a worker. All workers have the same one, because only it can answer the requests that were read from it.
    pub fn channel(&self) -> io::Result<OwnedFd> {
        self.0.as_fd().try_clone_to_owned()
    }

    /// Lets the kernel queue the unanswered requests of an ended worker again, so that a worker of any release gets them.
    ///
    /// Linux before 6.9 refuses that. The next worker then finds them in its `messages`.
    pub fn requeue(&self) {
        // Length, kind, and request number 0.
        let _ =
            rustix::io::write(&self.0, [16, FUSE_NOTIFY_RESEND, 0, 0].map(u32::to_ne_bytes).as_flattened());
    }

    /// Files that are still open break.
    pub fn unmount(mut self, directory: &Path) -> io::Result<()> {
        match self.0.unmount() {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => detach(directory),
            result => result,
        }
    }
}

/// Returns a number that no other request of this mount has. It stays the same after [`Mount::requeue`].
pub fn number_of(request: &Request) -> u64 {
    request.request_id().0 & !FUSE_UNIQUE_RESEND
}

/// Serves the requests of this process's standard input until the directory is unmounted.
///
/// `fuser` reads one request at a time, and sleeps between them. So `loops` read the channel, and pass a request about
/// names or locks on through a socket. Its answer returns the same way.
pub fn serve(
    served: impl Filesystem,
    handles: Handles,
    messages: File,
    runtime: &Handle,
    count: usize,
) -> io::Result<()> {
    // `fuser` begins each session with the kernel's first request, which the main process has answered already.
    let (others, socket) = UnixDatagram::pair()?;
    let mut init = [0; 26];
    (init[0], init[1]) = (size_of_val(&init) as u32, FUSE_INIT);
    // The protocol's version follows the header.
    (init[10], init[11]) = (7, 31);
    others.send(init.map(u32::to_ne_bytes).as_flattened())?;
    let session = Session::from_fd(served, socket.into(), SessionACL::All, Config::default())?;
    let mut answer = vec![0; SLOT_BYTES];
    others.recv(&mut answer)?;
    let (messages, left) = Messages::open(messages)?;
    let channel = Channel::new(messages)?;
    let left = channel.unanswered(left);
    let loops =
        Arc::new(Loops { channel, others, passed_on: Mutex::default(), handles, backlog: Notify::new() });
    let (ended, end) = mpsc::channel();
    let start = |work: Box<dyn FnOnce() -> io::Result<()> + Send>| {
        let ended = ended.clone();
        thread::Builder::new().spawn(move || ended.send(work())).map(drop)
    };
    start(Box::new(|| session.run()))?;
    let relay = Arc::clone(&loops);
    start(Box::new(move || {
        loop {
            match relay.others.recv(&mut answer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                length => relay.pass_back(&answer[..length?]),
            }
        }
    }))?;
    runtime.spawn(async move { ended.send(loops.run(count, left).await) });
    end.recv().map_err(io::Error::other)?
}
