//! Budget: bounds the operations, bytes and pool buffers that one connection has in flight.
//!
//! The session admits each operation before it reads its payload or starts it.
//! Without room it reads nothing from the socket, which slows the client down.
//! A permit moves with its operation into the batch of replies and ends when the batch is written.
//! So the budget also bounds a client that does not read its replies.
//!
//! Fair shares
//! - Buffers are counted in slots, because a buffer takes a whole slot however few bytes it holds.
//! - All connections of a gateway share a part of the slots of each size class.
//! - A connection gets more slots only while it holds at most as many as are free.
//!   A single connection thus gets half of the slots, two get a third each, and the next always finds some.
//! - A starving connection waits for slots of a class in which it holds none.
//!   Starving connections are served first, in the order of arrival.
//!
//! Claims on the shard's buffers
//! - A shard has one pool of buffers, and every allocation names its purpose (`disk::buffers::Claim`).
//! - Payloads that a gateway receives leave half of each size class free for the later steps of a write.
//!   Requests and reads at a primary leave a quarter free, and replication leaves an eighth.
//!   Journal heads, destage and replies may take the last buffer.
//! - A gateway without buffers waits. A primary without buffers answers Busy, and the gateway retries.
//!   Replication never waits: it takes bounded memory outside the pool (`disk::buffers::Overflow`).
//! - A client's buffers come from its gateway's shard only. Other shards receive the buffer with the request.
//! - Reason: a node that is both gateway and group member receives each write twice.
//!   Without claims, client writes fill the pools of all nodes while they wait for appends.
//!   The appends wait for buffers too, so no write ever ends.
//! - Rejected: a pool for each purpose, because the sum of the worst cases stays pinned and mostly idle.
//! - Rejected: a larger pool, because it only delays the deadlock.
//!
//! Invariants
//! - `bytes`, `slots` and `operations` are the sums over all existing permits.
//! - All connections together hold at most `slots_max` slots of a class.
//!   The exception is a single operation larger than that, which runs alone.
//!
//! Source: Choudhury and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches", 1998.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, Waker};
use std::time::Duration;

use super::Counters;
use crate::disk::buffers::{BufferMut, BufferPool, CLASS_BYTES, Claim, size_class};

/// Wait before the next attempt to allocate from an exhausted pool.
const POOL_RETRY: Duration = Duration::from_millis(1);

/// Number of pool buffers that one operation takes, all of one size class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Slots {
    class: usize,
    count: usize,
}

impl Slots {
    pub const NONE: Self = Self { class: 0, count: 0 };

    /// `count` buffers of up to `length` bytes each.
    pub fn new(count: usize, length: usize) -> Self {
        Self { class: size_class(length), count }
    }

    const fn bytes(self) -> usize {
        self.count * CLASS_BYTES[self.class]
    }
}

/// One size class of slots, shared by all connections of the gateway.
#[derive(Default)]
struct Class {
    slots_max: usize,
    slots: Cell<usize>,
    /// Connections that wait for slots of this class and hold none.
    starving: RefCell<VecDeque<(u64, Waker)>>,
    /// Connections that wait for more slots of this class and already hold some.
    waiters: RefCell<Vec<Waker>>,
}

impl Class {
    fn free(&self) -> usize {
        self.slots_max.saturating_sub(self.slots.get())
    }

    /// Wakes the first starving connection, or all other waiting connections if none starves.
    fn wake(&self) {
        match self.starving.borrow().front() {
            Some((_, first)) => first.wake_by_ref(),
            None => self.waiters.borrow_mut().drain(..).for_each(Waker::wake),
        }
    }
}

/// The part of a shard's pool that the connections of its gateways share.
pub struct Share {
    pool: &'static BufferPool,
    classes: [Class; CLASS_BYTES.len()],
    next_ticket: Cell<u64>,
    counters: Arc<Counters>,
}

impl Share {
    /// Takes from each class the slots that `Claim::Client` may use.
    pub fn new(pool: &'static BufferPool, counters: Arc<Counters>) -> Rc<Self> {
        let classes = pool.occupancy().map(|(_, slots)| Class {
            slots_max: (slots - Claim::Client.leaves(slots)).max(1),
            ..Class::default()
        });
        Rc::new(Self { pool, classes, next_ticket: Cell::new(0), counters })
    }
}

pub struct Budget {
    bytes_max: usize,
    operations_max: usize,
    bytes: Cell<usize>,
    operations: Cell<usize>,
    slots: [Cell<usize>; CLASS_BYTES.len()],
    share: Rc<Share>,
    waiters: RefCell<Vec<Waker>>,
}

/// Permission for one operation and its buffers, held until dropped.
pub struct Permit {
    budget: Rc<Budget>,
    slots: Slots,
}

/// A connection's place in the queue of starving connections; dropping it leaves the queue.
struct QueuePlace<'a> {
    class: &'a Class,
    ticket: Option<u64>,
}

impl QueuePlace<'_> {
    fn is_first(&self) -> bool {
        self.class.starving.borrow().front().is_none_or(|(first, _)| Some(*first) == self.ticket)
    }

    /// Enters the queue at its end, or updates the waker if the connection is already in it.
    fn wait(&mut self, waker: &Waker, next_ticket: &Cell<u64>) {
        let mut starving = self.class.starving.borrow_mut();
        match starving.iter_mut().find(|(ticket, _)| Some(*ticket) == self.ticket) {
            Some((_, kept)) => kept.clone_from(waker),
            None => {
                let ticket = next_ticket.replace(next_ticket.get() + 1);
                self.ticket = Some(ticket);
                starving.push_back((ticket, waker.clone()));
            }
        }
    }
}

impl Drop for QueuePlace<'_> {
    fn drop(&mut self) {
        if self.ticket.is_some() {
            self.class.starving.borrow_mut().retain(|(ticket, _)| Some(*ticket) != self.ticket);
            self.class.wake();
        }
    }
}

impl Budget {
    pub fn new(bytes_max: usize, operations_max: usize, share: Rc<Share>) -> Rc<Self> {
        assert!(operations_max > 0);
        Rc::new(Self {
            bytes_max,
            operations_max,
            bytes: Cell::new(0),
            operations: Cell::new(0),
            slots: Default::default(),
            share,
            waiters: RefCell::default(),
        })
    }

    /// Waits for room for one more operation that takes `slots`.
    ///
    /// An operation larger than the budget runs alone.
    pub async fn admit(self: &Rc<Self>, slots: Slots) -> Permit {
        let class = &self.share.classes[slots.class];
        let mut place = QueuePlace { class, ticket: None };
        let mut waited = false;
        poll_fn(|context| {
            // When this connection frees its own slots, it may find room, or it may begin to starve.
            let wait_for_own = || self.waiters.borrow_mut().push(context.waker().clone());
            if !self.has_room(slots) {
                wait_for_own();
                return Poll::Pending;
            }
            if slots.count == 0 || self.may_take(slots, &place) {
                return Poll::Ready(());
            }
            if !std::mem::replace(&mut waited, true) {
                self.share.counters.pool_waits.fetch_add(1, Ordering::Relaxed);
            }
            wait_for_own();
            if self.slots[slots.class].get() == 0 {
                place.wait(context.waker(), &self.share.next_ticket);
            } else {
                class.waiters.borrow_mut().push(context.waker().clone());
            }
            Poll::Pending
        })
        .await;
        self.bytes.set(self.bytes.get() + slots.bytes());
        self.operations.set(self.operations.get() + 1);
        self.slots[slots.class].set(self.slots[slots.class].get() + slots.count);
        class.slots.set(class.slots.get() + slots.count);
        Permit { budget: Rc::clone(self), slots }
    }

    /// Allocates a buffer for received data with `Claim::Client`, and waits while the pool is short.
    pub async fn buffer(&self, length: usize) -> BufferMut {
        loop {
            match self.share.pool.alloc_for(Claim::Client, length) {
                Some(buffer) => return buffer,
                None => {
                    self.share.counters.pool_waits.fetch_add(1, Ordering::Relaxed);
                    monoio::time::sleep(POOL_RETRY).await;
                }
            }
        }
    }

    /// Whether the limits of this connection alone leave room.
    fn has_room(&self, slots: Slots) -> bool {
        let fits = self.bytes.get() + slots.bytes() <= self.bytes_max || self.bytes.get() == 0;
        fits && self.operations.get() < self.operations_max
    }

    /// Whether the slots held by other connections leave room, and no starving connection comes first.
    fn may_take(&self, slots: Slots, place: &QueuePlace) -> bool {
        let held = self.slots[slots.class].get();
        let fits = held + slots.count <= place.class.free() || place.class.slots.get() == 0;
        fits && place.is_first()
    }

    pub fn holds_buffers(&self) -> bool {
        self.bytes.get() > 0
    }

    /// The first connection that starves for a class of which this connection holds slots.
    pub fn first_starving(&self) -> Option<u64> {
        let mut held = self.slots.iter().zip(&self.share.classes).filter(|(held, _)| held.get() > 0);
        held.find_map(|(_, class)| Some(class.starving.borrow().front()?.0))
    }

    /// Whether no operation is in flight and every reply is written.
    pub fn is_idle(&self) -> bool {
        self.operations.get() == 0
    }

    /// Waits until no operation is in flight and every reply is written.
    pub async fn idle(&self) {
        poll_fn(|context| {
            if self.operations.get() == 0 {
                return Poll::Ready(());
            }
            self.waiters.borrow_mut().push(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn release(&self, operations: usize, slots: Slots) {
        self.operations.set(self.operations.get() - operations);
        self.bytes.set(self.bytes.get() - slots.bytes());
        let held = &self.slots[slots.class];
        held.set(held.get() - slots.count);
        // Wakes all waiting operations in the order of arrival; each checks for itself whether it fits.
        self.waiters.borrow_mut().drain(..).for_each(Waker::wake);
        if slots.count > 0 {
            let class = &self.share.classes[slots.class];
            class.slots.set(class.slots.get() - slots.count);
            class.wake();
        }
    }
}

impl Permit {
    /// Releases the buffers early, when only the reply remains to be written.
    pub fn release_slots(&mut self) {
        self.budget.release(0, std::mem::take(&mut self.slots));
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.budget.release(1, self.slots);
    }
}

#[cfg(test)]
mod tests;
