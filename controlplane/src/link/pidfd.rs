//! Reports the death of a process, through a pidfd: it is readable once all threads have ended.
//! Before Linux 5.3, it polls until the parent has reaped the process, which proves the same.
//!
//! Used by `server`. A closed socket proves no death: a process can close its socket and continue to run.

use std::io;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub enum ProcessWatch {
    Descriptor(AsyncFd<OwnedFd>),
    /// If another process gets this id, the death is not reported, and the lease has to end.
    Polled(i32),
}

fn exists(pid: i32) -> bool {
    // SAFETY: the call takes two integers, and the signal 0 is not sent.
    let result = unsafe { libc::kill(pid, 0) };
    result == 0 || io::Error::last_os_error().raw_os_error() != Some(libc::ESRCH)
}

impl ProcessWatch {
    /// # Errors
    /// No process has this id.
    pub fn open(pid: i32) -> io::Result<Self> {
        // SAFETY: pidfd_open takes two integers and touches no memory of ours.
        let result = unsafe { libc::syscall(libc::SYS_pidfd_open, libc::pid_t::from(pid), 0) };
        if result < 0 {
            let error = io::Error::last_os_error();
            let is_unknown_call = matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM));
            return if is_unknown_call && pid > 0 && exists(pid) {
                Ok(Self::Polled(pid))
            } else {
                Err(error)
            };
        }
        let raw = RawFd::try_from(result).expect("descriptors are small");
        // SAFETY: the kernel has just returned this descriptor, and no other code knows it.
        let owned = unsafe { OwnedFd::from_raw_fd(raw) };
        // SAFETY: an `OwnedFd` keeps its descriptor open and unchanged until it is dropped.
        let descriptor = unsafe { AsyncFd::register_with_interest(owned, Interest::READABLE) };
        Ok(Self::Descriptor(descriptor.map_err(io::Error::from)?))
    }

    /// Waits until the process is dead.
    ///
    /// # Errors
    /// The runtime is shutting down.
    pub async fn dead(&self) -> io::Result<()> {
        match self {
            Self::Descriptor(descriptor) => descriptor.readable().await?.retain_ready(),
            Self::Polled(pid) => {
                while exists(*pid) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn death_is_reported_only_after_the_process_has_ended() {
        let mut child = tokio::process::Command::new("sleep").arg("60").spawn().expect("sleep is installed");
        let pid = i32::try_from(child.id().expect("the child runs")).expect("a pid");
        let watch = ProcessWatch::open(pid).expect("the child runs");
        assert!(tokio::time::timeout(Duration::from_millis(50), watch.dead()).await.is_err());
        child.start_kill().expect("the child runs");
        tokio::time::timeout(Duration::from_secs(5), watch.dead())
            .await
            .expect("the child dies")
            .expect("watched");
        let polled = ProcessWatch::Polled(pid);
        assert!(
            tokio::time::timeout(2 * POLL_INTERVAL, polled.dead()).await.is_err(),
            "it is not reaped yet"
        );
        child.wait().await.expect("the child ran");
        polled.dead().await.expect("watched");
        assert!(ProcessWatch::open(pid).is_err());
    }
}
