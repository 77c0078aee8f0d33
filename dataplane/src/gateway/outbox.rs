//! Outbox: gathers the replies of one connection while the writer is busy, and sends them in one `writev`.
//!
//! Requests that complete in one turn of the event loop share a batch, because the writer's task runs last.
//! At queue depth one the writer sends each reply at once. Used by the gateways on TCP.
//!
//! Invariants
//! - A reply is added whole or not at all, so replies never interleave.
//! - A permit ends after its reply is written, or when the outbox is aborted.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use monoio::io::AsyncWriteRent;

use crate::disk::monoio_buffers::Gather;
use crate::disk::runtime::spawn;
use crate::gateway::budget::Permit;
use crate::volume::request::{Segment, Segments};

const GOODBYE_WAIT: Duration = Duration::from_secs(1);
/// A late reply waits at most this long, and for at most so many others.
const LATE_WAIT: Duration = Duration::from_millis(2);
const LATE_REPLIES_MAX: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// The outbox accepts no further reply, but still sends the gathered replies.
    Closing,
    /// Nothing more is sent, and replies are dropped.
    Aborted,
}

#[derive(Default)]
struct Batch {
    gather: Gather,
    permits: Vec<Permit>,
}

pub(super) struct Outbox {
    state: Cell<State>,
    batch: RefCell<Batch>,
    sent_bytes: Cell<u64>,
    sent_batches: Cell<u64>,
    /// A timer will wake the writer for late replies.
    has_timer: Cell<bool>,
    /// Wakes the writer while it waits for replies.
    idle_writer: RefCell<Option<Waker>>,
    /// Wakes the writer while it waits for the socket.
    busy_writer: RefCell<Option<Waker>>,
    /// Wakes the session while it waits for data from the client.
    reader: RefCell<Option<Waker>>,
}

impl Outbox {
    pub fn new() -> Self {
        Self {
            state: Cell::new(State::Open),
            batch: RefCell::default(),
            sent_bytes: Cell::new(0),
            sent_batches: Cell::new(0),
            has_timer: Cell::new(false),
            idle_writer: RefCell::default(),
            busy_writer: RefCell::default(),
            reader: RefCell::default(),
        }
    }

    /// Adds one reply, or one chunk of it; `add` pushes its bytes.
    pub fn push(&self, permits: impl IntoIterator<Item = Permit>, add: impl FnOnce(&mut Gather)) {
        self.add(permits, add);
        wake(&self.idle_writer);
    }

    /// Adds a reply for which no program waits. It leaves with later ones, so that its client wakes less often.
    pub fn push_late(self: &Rc<Self>, permit: Permit, reply: &[u8]) {
        self.add([permit], |out| out.push_head(reply));
        if self.batch.borrow().permits.len() >= LATE_REPLIES_MAX {
            wake(&self.idle_writer);
        } else if !self.has_timer.replace(true) {
            let outbox = Rc::clone(self);
            spawn(async move {
                monoio::time::sleep(LATE_WAIT).await;
                outbox.has_timer.set(false);
                wake(&outbox.idle_writer);
            });
        }
    }

    fn add(&self, permits: impl IntoIterator<Item = Permit>, add: impl FnOnce(&mut Gather)) {
        assert!(self.state.get() != State::Closing, "the session closes the outbox after its last reply");
        if !self.is_aborted() {
            let mut batch = self.batch.borrow_mut();
            add(&mut batch.gather);
            batch.permits.extend(permits);
        }
    }

    /// Lets the writer end once all replies are written.
    pub fn close(&self) {
        if self.state.get() == State::Open {
            self.state.set(State::Closing);
        }
        wake(&self.idle_writer);
    }

    /// Drops all unwritten and later replies, and ends the writer even if the socket accepts no data.
    pub fn abort(&self) {
        self.state.set(State::Aborted);
        let batch = self.batch.take();
        drop(batch);
        wake(&self.idle_writer);
        wake(&self.busy_writer);
        wake(&self.reader);
    }

    /// Makes the session check whether it must end.
    pub fn wake_reader(&self) {
        wake(&self.reader);
    }

    fn is_aborted(&self) -> bool {
        self.state.get() == State::Aborted
    }

    /// Bytes that the socket has accepted; `None` while there is nothing to send.
    pub fn sent_bytes(&self) -> Option<u64> {
        self.busy_writer.borrow().is_some().then(|| self.sent_bytes.get())
    }

    /// Batches that the socket has accepted completely; `None` while there is nothing to send.
    pub fn sent_batches(&self) -> Option<u64> {
        self.busy_writer.borrow().is_some().then(|| self.sent_batches.get())
    }

    /// Writes batches until the outbox is closed or aborted. A failed write aborts it.
    pub async fn write_to<W: AsyncWriteRent>(&self, mut stream: W) -> Result<(), io::Error> {
        let mut batch = Batch::default();
        while self.next(&mut batch).await {
            batch.gather.seal();
            while !batch.gather.is_sent() {
                let write = stream.writev(batch.gather);
                let Some((result, gather)) = self.unless_aborted(&self.busy_writer, write).await else {
                    return Ok(());
                };
                batch.gather = gather;
                let written = match result {
                    Ok(0) => Err(io::ErrorKind::WriteZero.into()),
                    result => result,
                };
                match written {
                    Ok(bytes) => {
                        self.sent_bytes.set(self.sent_bytes.get() + bytes as u64);
                        batch.gather.advance(bytes);
                    }
                    Err(error) => {
                        self.abort();
                        return Err(error);
                    }
                }
            }
            self.sent_batches.set(self.sent_batches.get() + 1);
            batch.gather.clear();
            batch.permits.clear();
        }
        if !self.is_aborted() {
            say_goodbye(&mut stream).await;
        }
        Ok(())
    }

    /// Exchanges the empty `batch` for the filled one. Returns false when no batch will follow.
    async fn next(&self, batch: &mut Batch) -> bool {
        poll_fn(|context| {
            let mut filled = self.batch.borrow_mut();
            if !filled.gather.is_empty() {
                std::mem::swap(&mut *filled, batch);
                return Poll::Ready(true);
            }
            if self.state.get() != State::Open {
                return Poll::Ready(false);
            }
            self.idle_writer.replace(Some(context.waker().clone()));
            Poll::Pending
        })
        .await
    }

    /// Runs `reading`, in which the session waits for the client. Returns `None` if the outbox is aborted.
    pub async fn read_unless_aborted<T>(&self, reading: impl Future<Output = T>) -> Option<T> {
        self.unless_aborted(&self.reader, reading).await
    }

    async fn unless_aborted<T>(
        &self,
        slot: &RefCell<Option<Waker>>,
        operation: impl Future<Output = T>,
    ) -> Option<T> {
        let mut operation = pin!(operation);
        poll_fn(|context| {
            if self.is_aborted() {
                return Poll::Ready(None);
            }
            let result = operation.as_mut().poll(context);
            let waker = result.is_pending().then(|| context.waker().clone());
            slot.replace(waker);
            result.map(Some)
        })
        .await
    }
}

/// Ends TLS cleanly, if the client still listens. Clients report the end of the socket as an error otherwise.
pub(super) async fn say_goodbye(stream: &mut impl AsyncWriteRent) {
    let _ = monoio::time::timeout(GOODBYE_WAIT, stream.shutdown()).await;
}

fn wake(slot: &RefCell<Option<Waker>>) {
    if let Some(waker) = slot.take() {
        waker.wake();
    }
}

/// Adds data and zeroes as plain bytes.
pub(super) fn push_plain(gather: &mut Gather, segments: Segments) {
    for segment in segments {
        match segment {
            Segment::Data(buffer) => gather.push_data(buffer),
            Segment::Zero(bytes) => gather.push_zeroes(bytes as usize),
        }
    }
}
