//! Sends large payloads to a peer without a copy (`SEND_ZC`). The kernel borrows their buffers until the peer has them.
//!
//! Used by `connection`, for connections without TLS.
//!
//! - A kernel that copies anyway, as for loopback, is slower this way. Older kernels refuse, and so does a low
//!   memlock limit. The connection then copies for a while, and tries again.
//! - The counter `zero_copy_bytes` shows the bytes that really left without a copy.
//!
//! Invariant: all shards together lend about a sixteenth of one pool at most. A shard also sends the buffers of other
//! shards, so a limit for each would let silent peers take a whole pool.

use std::cell::Cell;
use std::io;
use std::os::fd::RawFd;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::disk::buffers::BufferPool;
use crate::disk::monoio_buffers::SharedGather;
use crate::disk::reactor::{Reactor, Release};

/// Pinning the pages of a smaller payload costs more than a copy.
pub const PAYLOAD_BYTES_MIN: usize = 32 * 1024;
/// Number of batches that are copied after an attempt without success.
const PAUSE_BATCHES: u32 = 1024;
const POOL_SHARES: usize = 16;

static LENT_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The loans of a shard's connections.
#[derive(Debug)]
pub struct Loans {
    /// Size of the buffers that all shards have lent.
    held_bytes: &'static AtomicUsize,
    /// Bytes that this shard has sent without a copy.
    pub sent_bytes: Cell<u64>,
}

impl Default for Loans {
    fn default() -> Self {
        Self { held_bytes: &LENT_BYTES, sent_bytes: Cell::default() }
    }
}

/// The buffers of one batch. They count as lent until it is dropped.
pub struct Loan {
    held_bytes: usize,
    loans: Rc<Loans>,
    pause: Rc<Cell<u32>>,
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.loans.held_bytes.fetch_sub(self.held_bytes, Ordering::Relaxed);
    }
}

/// Decides for one connection which batches are lent.
pub struct Lender {
    loans: Rc<Loans>,
    held_bytes_max: usize,
    pause: Rc<Cell<u32>>,
}

impl Lender {
    pub fn new(loans: Rc<Loans>, pool: &BufferPool) -> Self {
        Self { loans, held_bytes_max: pool.arena().1 / POOL_SHARES, pause: Rc::default() }
    }

    /// Lends the buffers of a batch with a large payload. `None`: it must be copied.
    pub fn lend(&self, held_bytes: usize) -> Option<Rc<Loan>> {
        if self.pause.replace(self.pause.get().saturating_sub(1)) > 0
            || self.loans.held_bytes.load(Ordering::Relaxed) >= self.held_bytes_max
        {
            return None;
        }
        self.loans.held_bytes.fetch_add(held_bytes, Ordering::Relaxed);
        Some(Rc::new(Loan { held_bytes, loans: Rc::clone(&self.loans), pause: Rc::clone(&self.pause) }))
    }
}

impl Loan {
    /// Sends a first part of the batch, and returns its length. After an error, the caller tries an ordinary send.
    pub async fn send(
        self: &Rc<Self>,
        reactor: &Reactor,
        socket: RawFd,
        batch: &SharedGather,
    ) -> io::Result<usize> {
        let loan = Rc::clone(self);
        let on_release = move |release| match release {
            Release::InPlace(bytes) => loan.loans.sent_bytes.update(|sent| sent + bytes as u64),
            Release::Copied | Release::Failed => loan.pause.set(PAUSE_BATCHES),
        };
        reactor.send_in_place(socket, batch.clone(), on_release).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_shards_together_lend_only_a_share_of_one_pool() {
        static HELD_BYTES: AtomicUsize = AtomicUsize::new(0);
        let [first, second] = [(); 2].map(|()| {
            let loans = Loans { held_bytes: &HELD_BYTES, ..Loans::default() };
            Lender::new(Rc::new(loans), BufferPool::anonymous(32 << 20))
        });
        let lent = [first.lend(1 << 20).unwrap(), second.lend(1 << 20).unwrap()];
        assert!(first.lend(1).is_none());
        drop(lent);
        assert!(first.lend(1).is_some());
    }

    #[test]
    fn a_connection_tries_again_after_a_pause() {
        // Under cargo test, the connections of other tests fill the count of the process.
        static HELD_BYTES: AtomicUsize = AtomicUsize::new(0);
        let loans = Loans { held_bytes: &HELD_BYTES, ..Loans::default() };
        let lender = Lender::new(Rc::new(loans), BufferPool::anonymous(32 << 20));
        lender.pause.set(PAUSE_BATCHES);
        assert_eq!((0..).position(|_| lender.lend(1).is_some()), Some(PAUSE_BATCHES as usize));
    }
}
