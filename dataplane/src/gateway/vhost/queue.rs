//! Queue: one ring of a guest. It takes the requests, and returns their answers.
//!
//! One task takes requests until the ring is empty, then waits for the guest's signal.
//! On a shard that polls, it first watches the ring for a while.
//! `job` carries out each request.
//! Answers that are ready in one turn of the event loop share a signal, because the signalling task runs last.
//!
//! Invariants
//! - A request that was taken is either answered, or stays in the ring (see `unanswered` and `inflight`).
//! - A queue that has stopped has no request in progress, and has signalled all answers.
//! - A guest that breaks its ring loses only this queue, until it resets the device.
//! - A guest that sends only invalid requests does not keep the shard busy.
//!
//! Source: Virtual I/O Device (VIRTIO) 1.2, "Split Virtqueues".

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::future::poll_fn;
use std::io;
use std::num::Wrapping;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, Waker};
use std::time::Duration;

use virtio_queue::{Queue as Ring, QueueT};
use vm_memory::{Bytes, GuestAddress};

use super::device::{Device, Opened};
use super::inflight::QueueInflight;
use super::job::Job;
use super::memory::{GuestMap, Memory};
use super::notify::{Call, Kick};
use super::request::{Operation, Request};
use super::stop::Stop;
use super::unanswered::Unanswered;
use crate::disk::polling::Poller;
use crate::disk::reactor::Reactor;
use crate::disk::runtime::spawn;
use crate::net::notify::Notify;
use crate::volume::request::{Client, Volumes};

/// A guest may send this many signals or requests without effect before the queue pauses.
const IDLE_EVENTS_MAX: u32 = 64;
const PAUSE: Duration = Duration::from_millis(1);
/// The devices get this many reads before the queue takes more, so that they work at the same time as the core.
/// Writes would lose more by their smaller batches.
const READS_AT_ONCE: u32 = 8;

/// The properties of a ring when it starts.
pub struct QueueSetup {
    pub size: u16,
    pub descriptors: GuestAddress,
    pub available: GuestAddress,
    pub used: GuestAddress,
    /// Index of the next request in the available ring, unless the list of requests in flight knows better.
    pub next: u16,
    pub has_event_index: bool,
    /// The driver sends no flushes, so each write must reach stable media before its answer.
    pub is_write_through: bool,
    pub memory: Arc<Memory>,
    pub inflight: Option<QueueInflight>,
    pub kick: File,
    pub call: Option<File>,
}

/// Why a queue takes no more requests.
#[derive(Debug, thiserror::Error)]
pub enum QueueError {
    #[error("the ring is invalid: {0}")]
    Ring(#[from] virtio_queue::Error),
    #[error("the ring is outside the guest's memory")]
    Outside,
    #[error("request {0} does not exist")]
    NoSuchRequest(u16),
    #[error("the ring claims more requests than it has entries")]
    TooManyRequests,
    #[error("the eventfd is broken: {0}")]
    Eventfd(#[from] io::Error),
}

pub struct Queue<V: Volumes> {
    pub device: Rc<Device<V>>,
    ring: RefCell<Ring>,
    memory: RefCell<Arc<Memory>>,
    inflight: Option<QueueInflight>,
    unanswered: RefCell<Unanswered>,
    /// The requests that the last look at the available ring has shown, and that are not taken.
    offered: Cell<u16>,
    pub is_write_through: bool,
    /// Cancels the requests of this queue.
    pub client: Client,
    call: RefCell<Option<Rc<Call>>>,
    pub stop: Stop,
    /// Number of requests that are taken and not finished, plus one while answers are not signalled.
    unfinished: Cell<usize>,
    idle: RefCell<Option<Waker>>,
    /// Some answers are not signalled yet.
    has_answers: Cell<bool>,
    answered: Notify,
    /// The next signal is sent even if the guest has not asked for one.
    must_signal: Cell<bool>,
}

impl<V: Volumes> Queue<V> {
    /// Checks the ring, and finds the requests that an earlier process did not answer.
    pub fn new(device: Rc<Device<V>>, setup: QueueSetup) -> Result<(Rc<Self>, Kick), QueueError> {
        let QueueSetup { size, memory, inflight, .. } = setup;
        let mut ring = Ring::new(size)?;
        ring.try_set_desc_table_address(setup.descriptors)?;
        ring.try_set_avail_ring_address(setup.available)?;
        ring.try_set_used_ring_address(setup.used)?;
        ring.set_event_idx(setup.has_event_index);
        ring.set_ready(true);
        if !ring.is_valid(memory.map()) {
            return Err(QueueError::Outside);
        }
        let used = ring.used_idx(memory.map(), Ordering::Acquire)?;
        let recovered = inflight.as_ref().map(|inflight| inflight.recover(used.0)).unwrap_or_default();
        // A front end that closes its connection may read the used ring before the last answers arrive.
        let is_stale = (Wrapping(setup.next) - used).0 > size;
        let next = if recovered.is_empty() && !is_stale { setup.next } else { used.0 };
        let unanswered = Unanswered::new(setup.available, size, next);
        unanswered.restore(memory.map(), &recovered).map_err(|_| QueueError::Outside)?;
        if !recovered.is_empty() {
            tracing::info!(volume = %device.volume, requests = recovered.len(), "requests of a virtual machine are repeated");
        }
        ring.set_next_used(used.0);
        ring.set_next_avail(next);
        let client = device.client.for_queue();
        let queue = Self {
            device,
            ring: RefCell::new(ring),
            memory: RefCell::new(memory),
            inflight,
            unanswered: RefCell::new(unanswered),
            offered: Cell::new(0),
            is_write_through: setup.is_write_through,
            client,
            call: RefCell::default(),
            stop: Stop::default(),
            unfinished: Cell::new(0),
            idle: RefCell::default(),
            has_answers: Cell::new(false),
            answered: Notify::default(),
            must_signal: Cell::new(false),
        };
        queue.set_call(setup.call)?;
        Ok((Rc::new(queue), Kick::new(setup.kick)?))
    }

    /// Uses another eventfd for signals, and sends one at once.
    /// An earlier process may have died between an answer and its signal, and the guest would wait for ever.
    pub fn set_call(&self, call: Option<File>) -> io::Result<()> {
        *self.call.borrow_mut() = call.map(Call::new).transpose()?.map(Rc::new);
        self.must_signal.set(true);
        self.request_signal();
        Ok(())
    }

    /// Uses another mapping of the guest's memory for later requests.
    pub fn set_memory(&self, memory: Arc<Memory>) {
        *self.memory.borrow_mut() = memory;
    }

    /// Index of the first unanswered request in the available ring.
    pub fn next(&self) -> u16 {
        self.unanswered.borrow().first()
    }

    /// Serves the ring until the queue is stopped. Returns when all requests are finished and signalled.
    pub async fn serve(self: Rc<Self>, kick: Kick) {
        let signaller = spawn(Rc::clone(&self).signal_answers());
        let opened = Rc::clone(&self.device).opened();
        if let Some(Some(opened)) = self.stop.unless_set(opened).await
            && let Err(error) = self.take_all(&kick, &opened).await
            && !self.hang_up_if_lost()
        {
            tracing::warn!(volume = %self.device.volume, %error, "a queue of a virtual machine stopped until the guest resets the disk");
        }
        self.finished().await;
        self.stop.set();
        self.answered.notify();
        signaller.await;
    }

    async fn take_all(self: &Rc<Self>, kick: &Kick, opened: &Rc<Opened<V>>) -> Result<(), QueueError> {
        let (mut idle_events, poller, reactor) = (0, Poller::of_thread(), Reactor::of_thread());
        loop {
            let (mut has_taken, mut reads) = (false, 0);
            self.ring.borrow_mut().disable_notification(self.memory.borrow().map())?;
            while !self.is_over()
                && let Some(head) = self.next_request()?
            {
                has_taken = true;
                self.unanswered.borrow_mut().on_taken(head);
                if let Some(inflight) = &self.inflight {
                    inflight.on_taken(head);
                }
                if self.begin(head, opened, &mut reads).await {
                    idle_events = 0;
                } else {
                    idle_events += 1;
                    pause_after(&mut idle_events).await;
                }
                if let Some(reactor) =
                    reactor.as_ref().filter(|_| reads >= READS_AT_ONCE && self.offered.get() > 0)
                {
                    reads = 0;
                    reactor.round().await;
                }
            }
            if self.is_over() {
                return Ok(());
            }
            if let Some(poller) = poller.as_ref().filter(|_| has_taken && idle_events == 0)
                && self.poll(poller).await
            {
                continue;
            }
            if self.ring.borrow_mut().enable_notification(self.memory.borrow().map())? {
                continue;
            }
            if !has_taken {
                idle_events += 1;
                pause_after(&mut idle_events).await;
            }
            match self.stop.unless_set(kick.wait()).await {
                Some(signalled) => signalled?,
                None => return Ok(()),
            }
        }
    }

    /// Watches the ring while the guest sends no signals. Returns whether it has something new.
    async fn poll(&self, poller: &Poller) -> bool {
        let has_work = || {
            let ring = self.ring.borrow();
            let available = ring.avail_idx(self.memory.borrow().map(), Ordering::Acquire);
            self.is_over() || !available.is_ok_and(|index| index.0 == ring.next_avail())
        };
        loop {
            let used = self.ring.borrow().next_used();
            if poller.spin(has_work).await {
                return true;
            }
            // A guest often sends its next request right after an answer.
            if self.ring.borrow().next_used() == used {
                return false;
            }
        }
    }

    /// Whether the queue must take no more requests. After this connection ends, another connection may own the ring.
    pub fn is_over(&self) -> bool {
        self.stop.is_set() || self.device.has_ended()
    }

    /// Takes the next request from the ring, and returns its first descriptor.
    fn next_request(&self) -> Result<Option<u16>, QueueError> {
        let (mut ring, memory) = (self.ring.borrow_mut(), self.memory.borrow());
        let next = ring.next_avail();
        if self.offered.get() == 0 {
            let waiting = ring.avail_idx(memory.map(), Ordering::Acquire)? - Wrapping(next);
            if waiting.0 == 0 {
                return Ok(None);
            }
            if waiting.0 > ring.size() {
                return Err(QueueError::TooManyRequests);
            }
            self.offered.set(waiting.0);
        }
        self.offered.set(self.offered.get() - 1);
        let entry = self.unanswered.borrow().entry(next);
        let head = memory.map().load(entry, Ordering::Acquire).map(u16::from_le);
        let head = head.map_err(|_| QueueError::Outside)?;
        if head >= ring.size() {
            return Err(QueueError::NoSuchRequest(head));
        }
        ring.set_next_avail(next.wrapping_add(1));
        Ok(Some(head))
    }

    /// Starts one request. Counts it in `reads` if it is one. Returns whether it does any I/O.
    async fn begin(self: &Rc<Self>, head: u16, opened: &Rc<Opened<V>>, reads: &mut u32) -> bool {
        self.unfinished.set(self.unfinished.get() + 1);
        let memory = Arc::clone(&self.memory.borrow());
        let (table, size) = {
            let ring = self.ring.borrow();
            (GuestAddress(ring.desc_table()), ring.size())
        };
        match Request::read(memory.map(), table, size, head) {
            Ok(request) => {
                *reads = reads.saturating_add(matches!(request.operation, Ok(Operation::Read { .. })).into());
                Job::start(Rc::clone(self), Rc::clone(opened), memory, head, request).await
            }
            Err(_) => {
                // The request has no place for a status.
                self.answer(memory.map(), head, 0);
                false
            }
        }
    }

    /// Returns a request to the guest. `written` is the number of bytes written to its room for answers.
    ///
    /// After the end of the connection, the request stays in the list of requests in flight instead.
    /// The next connection may have read the ring already, and repeats the request.
    pub fn answer(&self, memory: &GuestMap, head: u16, written: u32) {
        if self.device.has_ended() {
            return self.finish();
        }
        if let Some(inflight) = &self.inflight {
            inflight.before_used(head);
        }
        let moved = self.unanswered.borrow_mut().before_used(memory, head);
        let mut ring = self.ring.borrow_mut();
        let added = ring.add_used(memory, head, written);
        if let Some(inflight) = &self.inflight {
            inflight.after_used(head, ring.next_used());
        }
        drop(ring);
        if moved.is_err() || added.is_err() {
            // Only a guest that removed the memory of its own ring gets here.
            tracing::debug!(?moved, ?added, "an answer could not be written to the ring");
        }
        self.request_signal();
        self.finish();
    }

    fn request_signal(&self) {
        if !self.has_answers.replace(true) {
            self.unfinished.set(self.unfinished.get() + 1);
            self.answered.notify();
        }
    }

    /// Ends a request without an answer. It is repeated when the queue starts again, here or elsewhere.
    pub fn abandon(&self) {
        self.finish();
    }

    fn finish(&self) {
        self.unfinished.set(self.unfinished.get() - 1);
        if self.unfinished.get() == 0
            && let Some(waker) = self.idle.take()
        {
            waker.wake();
        }
    }

    async fn finished(&self) {
        poll_fn(|context| {
            if self.unfinished.get() == 0 {
                return Poll::Ready(());
            }
            self.idle.replace(Some(context.waker().clone()));
            Poll::Pending
        })
        .await;
    }

    /// Signals new answers to the guest, unless it has asked not to be disturbed.
    async fn signal_answers(self: Rc<Self>) {
        loop {
            self.answered.notified().await;
            if !self.has_answers.replace(false) {
                return;
            }
            let is_wanted = self.ring.borrow_mut().needs_notification(self.memory.borrow().map());
            let call = self.call.borrow().clone();
            if let Some(call) = call.filter(|_| self.must_signal.take() || is_wanted.unwrap_or(true)) {
                call.signal().await;
            }
            self.hang_up_if_lost();
            self.finish();
        }
    }

    /// Closes the connection if the guest's memory is lost. Returns whether it is.
    fn hang_up_if_lost(&self) -> bool {
        let is_lost = self.memory.borrow().is_lost();
        if is_lost {
            tracing::warn!(volume = %self.device.volume, "a virtual machine is disconnected, because the file of its memory was cut");
            self.device.hang_up();
        }
        is_lost
    }
}

/// Pauses a guest that keeps the queue busy without effect.
async fn pause_after(idle_events: &mut u32) {
    if *idle_events >= IDLE_EVENTS_MAX {
        *idle_events = 0;
        monoio::time::sleep(PAUSE).await;
    }
}
