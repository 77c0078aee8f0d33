//! An eventfd: another thread uses it to wake a shard that waits in its runtime.
//!
//! Used by `disk::ring` (its threads signal completions) and `shard::mailbox` (producers signal messages).
//!
//! Invariants
//! - A signal without a waiter is kept: the next wait returns at once.
//! - An eventfd has one `EventWaiter`, with at most one wait in progress.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::rc::Rc;
use std::sync::Arc;

use monoio::net::UnixStream;

use crate::disk::os;
use crate::disk::reactor::Reactor;

/// The signalling end. Clones share the counter.
#[derive(Clone, Debug)]
pub struct EventFd(Arc<File>);

impl EventFd {
    pub fn new() -> io::Result<Self> {
        os::eventfd().map(|file| Self(Arc::new(file)))
    }

    /// Ends the current wait, or the next one.
    pub fn signal(&self) {
        // The counter overflows only after 2^64 - 2 signals without a wait.
        // Any other failure means a closed descriptor, which the `Arc` excludes.
        (&*self.0).write_all(&1u64.to_ne_bytes()).expect("an open eventfd accepts a signal");
    }

    /// Creates the waiting end, for one task on the current thread.
    pub fn waiter(&self) -> io::Result<EventWaiter> {
        let copy = self.0.try_clone()?;
        Ok(EventWaiter(match Reactor::of_thread() {
            Some(reactor) => Waiter::Reads { reactor, file: Rc::new(copy) },
            // The runtime can poll only sockets, so the eventfd is wrapped as one. The kernel polls both alike.
            None => Waiter::Polls {
                socket: UnixStream::from_std(OwnedFd::from(copy).into())?,
                file: self.0.clone(),
            },
        }))
    }
}

impl AsRawFd for EventFd {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

/// The waiting end of an [`EventFd`], on the runtime of one thread.
pub struct EventWaiter(Waiter);

enum Waiter {
    Reads { reactor: Rc<Reactor>, file: Rc<File> },
    Polls { socket: UnixStream, file: Arc<File> },
}

impl EventWaiter {
    /// Waits for a signal. Returns at once if a signal has arrived since the previous wait.
    ///
    /// # Errors
    /// The kernel refuses the read: the ring of the runtime is broken.
    pub async fn wait(&mut self) -> io::Result<()> {
        loop {
            let result = match &mut self.0 {
                Waiter::Reads { reactor, file } => reactor.read_counter(file).await,
                // No other task reads the counter, so the read does not block.
                Waiter::Polls { socket, file } => {
                    socket.readable(false).await.and_then(|()| (&**file).read(&mut [0; 8]))
                }
            };
            match result {
                Ok(_) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}
