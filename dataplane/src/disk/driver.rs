//! The way in which shards reach the kernel: io_uring, or epoll and threads on a host without it.
//!
//! `shard::boot` chooses once for the process. Code on a shard asks its runtime, with [`Driver::of_runtime`].
//!
//! Invariant: a descriptor that a runtime waits for is non-blocking with epoll, and blocking with io_uring.
//! epoll would stall the shard in a blocking one, and io_uring does not wait for a non-blocking one.

use std::io;
use std::os::fd::AsFd;

use io_uring::IoUring;
use xsan_common::host;

use crate::disk::os;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Driver {
    IoUring,
    /// epoll for sockets, and threads for devices.
    Epoll,
}

/// Why this process cannot use io_uring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoIoUring {
    pub cause: &'static str,
    pub remedy: &'static str,
}

impl NoIoUring {
    /// Tries to create a ring. `None`: that works.
    ///
    /// # Errors
    /// The host is short of memory or descriptors at the moment. That is no reason to be slow until the next start.
    pub fn find() -> io::Result<Option<Self>> {
        // This flag came with Linux 5.19, the oldest kernel whose io_uring has every feature of the shards.
        let Err(error) = IoUring::<io_uring::squeue::Entry>::builder().setup_coop_taskrun().build(2) else {
            return Ok(None);
        };
        let is_disabled = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled")
            .is_ok_and(|value| value.trim() != "0");
        Self::of(&error, is_disabled, host::is_container()).map(Some).ok_or(error)
    }

    fn of(error: &io::Error, is_disabled: bool, is_container: bool) -> Option<Self> {
        let (cause, remedy) = match error.raw_os_error()? {
            libc::EPERM | libc::EACCES if is_disabled => {
                ("kernel.io_uring_disabled forbids it", "run sysctl kernel.io_uring_disabled=0 on the host")
            }
            libc::EPERM | libc::EACCES | libc::ENOSYS if is_container => (
                "the container forbids it, or the kernel lacks it",
                "start the container with the seccomp profile deploy/seccomp.json, on Linux 5.19 or newer",
            ),
            libc::EPERM | libc::EACCES => {
                ("a security policy forbids it", "allow the system calls of io_uring for the service")
            }
            libc::ENOSYS | libc::EINVAL => ("the kernel lacks it, or is too old", "use Linux 5.19 or newer"),
            _ => return None,
        };
        Some(Self { cause, remedy })
    }
}

impl Driver {
    /// The driver of this thread's runtime.
    ///
    /// # Panics
    /// The caller does not run on a runtime.
    pub fn of_runtime() -> Self {
        if monoio::utils::is_legacy() { Self::Epoll } else { Self::IoUring }
    }
}

/// Gives a listening socket the mode that this thread's runtime needs. Its connections get theirs from the runtime.
pub fn for_runtime<Socket: AsFd>(socket: Socket) -> io::Result<Socket> {
    os::set_nonblocking(&socket, Driver::of_runtime() == Driver::Epoll).map(|()| socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remedy_fits_the_cause() {
        let remedy = |errno, is_disabled, is_container| {
            NoIoUring::of(&io::Error::from_raw_os_error(errno), is_disabled, is_container).map(|no| no.remedy)
        };
        assert!(remedy(libc::EPERM, true, true).unwrap().contains("sysctl"));
        assert!(remedy(libc::ENOSYS, false, true).unwrap().contains("seccomp"));
        assert!(remedy(libc::EINVAL, false, true).unwrap().contains("5.19"));
        assert_eq!(remedy(libc::EMFILE, false, false), None, "a shortage is no lack of io_uring");
    }
}
