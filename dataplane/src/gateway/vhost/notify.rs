//! Notifications: the eventfds by which a guest and its device wake each other.
//!
//! Both come from the front end, which may pass any file. So this process never blocks on them:
//! the reactor reads only what is there, and it writes. With epoll, the process relies on `O_NONBLOCK` instead.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::rc::Rc;

use monoio::net::UnixStream;

use crate::disk::driver::for_runtime;
use crate::disk::os;
use crate::disk::reactor::{Reactor, Wake};

/// The guest's signal that its ring has new requests.
pub enum Kick {
    Ring(Rc<Reactor>, Rc<File>),
    /// monoio can poll only sockets, so the eventfd is wrapped as a socket. The kernel polls both alike.
    Polled(UnixStream),
}

impl Kick {
    /// # Errors
    /// The runtime cannot take the file.
    pub fn new(file: File) -> io::Result<Self> {
        match Reactor::of_thread() {
            Some(reactor) => Ok(Self::Ring(reactor, Rc::new(file))),
            None => UnixStream::from_std(OwnedFd::from(for_runtime(file)?).into()).map(Self::Polled),
        }
    }

    /// Waits for a signal. It may also return without one.
    ///
    /// # Errors
    /// The file is no eventfd, or it is broken.
    pub async fn wait(&self) -> io::Result<()> {
        let result = match self {
            Self::Ring(reactor, file) => reactor.read_counter(file).await,
            Self::Polled(socket) => socket.readable(false).await.and_then(|()| os::read(socket, &mut [0; 8])),
        };
        match result {
            Ok(8) => Ok(()),
            Ok(_) => Err(io::ErrorKind::InvalidData.into()),
            // Another process has read the counter since the poll.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// The device's signal that the guest's requests have been answered.
pub enum Call {
    Ring(Rc<Reactor>, File, Wake),
    Direct(File),
}

impl Call {
    pub fn new(file: File) -> io::Result<Self> {
        let Some(reactor) = Reactor::of_thread() else { return for_runtime(file).map(Self::Direct) };
        // The kernel may pass the write of a blocking file to a thread. QEMU's eventfds do not block.
        let wake = if os::is_nonblocking(&file)? { Wake::Deferred } else { Wake::AtOnce };
        Ok(Self::Ring(reactor, file, wake))
    }

    /// The signal also covers the answers that are written before the thread enters the kernel.
    pub async fn signal(&self) {
        let result = match self {
            Self::Ring(reactor, file, wake) => reactor.signal(file, *wake).await,
            Self::Direct(file) => (&*file).write(&1u64.to_ne_bytes()),
        };
        if let Err(error) = result {
            tracing::debug!(%error, "a guest was not notified");
        }
    }
}
