//! Network namespaces without names, and tun devices in them.
//!
//! `switch` uses them. The kernel removes a namespace with its last open file and its last process.
//! It removes a tun device when its descriptor is closed.
//! So a killed harness leaves nothing behind, and two harnesses never collide.
//!
//! Invariants
//! - Only threads made for this purpose enter a namespace. All other threads of the harness stay outside.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::thread;

use anyhow::{Context, Result, ensure};
use rustix::process::geteuid;
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

use crate::support::tools::run;

/// The size of Ethernet's jumbo frames: fewer packets, and one lost packet is not a whole TCP window.
const MTU: &str = "9000";
/// Number of packets that a device queues before it drops some, like a real switch.
const QUEUE_PACKETS: &str = "4000";

/// A network namespace. It exists at least as long as this value.
#[derive(Clone, Debug)]
pub struct Namespace(Arc<OwnedFd>);

impl Namespace {
    /// # Errors
    /// The harness may not make namespaces: it needs root.
    pub fn create() -> Result<Self> {
        ensure!(geteuid().is_root(), "network namespaces need root: run this test as root");
        let make = || -> Result<File> {
            unshare(UnshareFlags::NEWNET)?;
            Ok(File::open("/proc/thread-self/ns/net")?)
        };
        let made = on_new_thread(make).context("making a network namespace")?;
        let namespace = Self(Arc::new(made.into()));
        namespace.enter(|| run("ip", ["link", "set", "lo", "up"]))?;
        Ok(namespace)
    }

    /// Runs `work` on a new thread inside the namespace. Sockets opened there stay inside.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        on_new_thread(move || {
            set_namespace(&self.0)?;
            work()
        })
    }

    /// Makes the process that `command` starts run inside the namespace.
    pub fn confine(&self, command: &mut Command) {
        let namespace = self.clone();
        // SAFETY: setns is async-signal-safe; the descriptor stays open until the child calls exec.
        unsafe {
            command.pre_exec(move || set_namespace(&namespace.0));
        }
    }
}

/// Moves the calling thread into new namespaces of these kinds.
///
/// # Panics
/// `kinds` includes the table of descriptors.
pub(super) fn unshare(kinds: UnshareFlags) -> io::Result<()> {
    assert!(!kinds.contains(UnshareFlags::FILES));
    // SAFETY: the thread keeps sharing its descriptors with the others.
    Ok(unsafe { unshare_unsafe(kinds) }?)
}

fn set_namespace(namespace: &OwnedFd) -> io::Result<()> {
    Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
}

fn on_new_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|scope| scope.spawn(work).join()).expect("the work in a namespace does not panic")
}

/// Makes a tun device with `address`/24 in the calling thread's namespace and brings it up.
/// Reading the file returns packets sent to that network. Writing a packet to the file delivers it.
/// Reads and writes of the file never block.
pub fn tun(address: Ipv4Addr) -> Result<File> {
    let path = "/dev/net/tun";
    let device = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(path);
    let device = device.with_context(|| format!("{path}: does the kernel have tun devices?"))?;
    // SAFETY: all zeroes is a valid ifreq.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(b"xsan%d") {
        *to = *from as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    // SAFETY: the request is an ifreq that outlives the call; the kernel writes the device's name into it.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    ensure!(result == 0, "making a tun device: {}", io::Error::last_os_error());
    let name: String =
        request.ifr_name.iter().take_while(|byte| **byte != 0).map(|byte| *byte as u8 as char).collect();
    run("ip", ["address", "add", &format!("{address}/24"), "dev", &name])?;
    run("ip", ["link", "set", &name, "mtu", MTU, "txqueuelen", QUEUE_PACKETS, "up"])?;
    Ok(device)
}
