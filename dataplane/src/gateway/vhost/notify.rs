//! Notifications: the eventfds by which a guest and its device wake each other.
//!
//! Both come from the front end, which may pass any file. So this process never blocks on them:
//! it reads only what is there, and the runtime's ring writes.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use monoio::net::UnixStream;

/// The guest's signal that its ring has new requests.
pub struct Kick(UnixStream);

impl Kick {
    /// # Errors
    /// The runtime cannot take the file.
    pub fn new(file: File) -> io::Result<Self> {
        // The runtime can poll only sockets, so the eventfd is wrapped as a socket. The kernel polls both alike.
        UnixStream::from_std(OwnedFd::from(file).into()).map(Self)
    }

    /// Waits for a signal. It may also return without one.
    ///
    /// # Errors
    /// The file is no eventfd, or it is broken.
    pub async fn wait(&self) -> io::Result<()> {
        // QEMU's eventfds are non-blocking. The runtime's ring does not wait when it reads such a descriptor.
        self.0.readable(false).await?;
        let mut counter = [0u8; 8];
        let vector = libc::iovec { iov_base: counter.as_mut_ptr().cast(), iov_len: counter.len() };
        // SAFETY: the vector describes `counter`, which is valid during the call.
        // RWF_NOWAIT: another process may have read the counter since, and must not make this one wait.
        let read = unsafe { libc::preadv2(self.0.as_raw_fd(), &raw const vector, 1, -1, libc::RWF_NOWAIT) };
        match read {
            8 => Ok(()),
            0.. => Err(io::ErrorKind::InvalidData.into()),
            _ => match io::Error::last_os_error() {
                error if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
                error => Err(error),
            },
        }
    }
}

/// The device's signal that the guest's requests have been answered.
pub struct Call(monoio::fs::File);

impl Call {
    pub fn new(file: File) -> io::Result<Self> {
        monoio::fs::File::from_std(file).map(Self)
    }

    pub async fn signal(&self) {
        const ONE: &[u8] = &1u64.to_ne_bytes();
        let (result, _) = self.0.write_at(ONE, 0).await;
        if let Err(error) = result {
            tracing::debug!(%error, "a guest was not notified");
        }
    }
}
