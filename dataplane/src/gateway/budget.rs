//! Budget: bounds the operations, bytes and pool buffers that one connection has in flight.
//!
//! The session admits each operation before it reads its payload or starts it.
//! Without room it reads nothing from the socket, which slows the client down.
//! A permit moves with its operation into the batch of replies and ends when the batch is written.
//! So the budget also bounds a client that does not read its replies.
//!
//! Fair shares
//! - A buffer counts with its whole slot, however few bytes it holds.
//! - Small and large buffers are two classes. All connections of a gateway share a part of each.
//! - A connection gets more slots only while it holds at most as many bytes as are free, or three times that if it is alone.
//!   A single connection thus gets three quarters, two get a third each, and the next always finds some.
//! - A starving connection waits for slots of a class in which it holds none.
//!   Starving connections are served first, in the order of arrival.
//!
//! Jams
//! - Clients that stop in the middle of a transfer keep their slots, and so do writes to a volume that cannot serve.
//! - A class is jammed when its first starving connection has waited for a whole `JAM_CHECK`.
//! - Each starving connection may then run one operation with spare memory, which is outside the pool.
//!   The gateway keeps that operation's data in the spare memory, so a client that stalls holds no slot.
//! - Rejected: dropping slow clients sooner. A brief fault of the network would then end their connections.
//!
//! Claims on the shard's buffers
//! - A shard has one pool of buffers, and every allocation names its purpose (`disk::buffers::Claim`).
//! - Payloads that a gateway receives leave half of each class free for the later steps of a write.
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
//! - `bytes` and `operations` are the sums over all existing permits.
//! - All connections together hold at most `bytes_max` of a class.
//!   The exception is a single operation larger than that, which runs alone.
//!
//! Source: Choudhury and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches", 1998.

mod share;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Poll, Waker};
use std::time::Duration;

use self::share::QueuePlace;
pub use self::share::Share;
use crate::disk::buffers::{Area, BufferMut, BufferPool, Claim, slot_bytes};
use crate::volume::request::Segment;

/// Wait before the next attempt to allocate from an exhausted pool.
const POOL_RETRY: Duration = Duration::from_millis(1);

/// A connection that is alone may hold this many times the free bytes.
const ALONE_FACTOR: usize = 3;

/// The pool buffers that one operation takes, all of one class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Slots {
    class: usize,
    bytes: usize,
}

impl Slots {
    pub const NONE: Self = Self { class: 0, bytes: 0 };

    /// `count` buffers of up to `length` bytes each.
    pub fn new(count: usize, length: usize) -> Self {
        Self { class: Area::of(length) as usize, bytes: count * slot_bytes(length) }
    }
}

pub struct Budget {
    bytes_max: usize,
    operations_max: usize,
    bytes: Cell<usize>,
    operations: Cell<usize>,
    /// The bytes of each class that are in the shard's pool.
    held: [Cell<usize>; Area::ALL.len()],
    /// One operation has spare memory.
    has_spare: Cell<bool>,
    share: Rc<Share>,
    waiters: RefCell<Vec<Waker>>,
}

/// Permission for one operation and its buffers, held until dropped.
pub struct Permit {
    budget: Rc<Budget>,
    slots: Slots,
    /// The slots are in this spare memory, and not in the shard's pool.
    spare: Option<&'static BufferPool>,
}

impl Budget {
    pub fn new(bytes_max: usize, operations_max: usize, share: Rc<Share>) -> Rc<Self> {
        assert!(operations_max > 0);
        Rc::new(Self {
            bytes_max,
            operations_max,
            bytes: Cell::new(0),
            operations: Cell::new(0),
            held: Default::default(),
            has_spare: Cell::new(false),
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
        let spare = poll_fn(|context| {
            // When this connection frees its own slots, it may find room, or it may begin to starve.
            let wait_for_own = || self.waiters.borrow_mut().push(context.waker().clone());
            if !self.has_room(slots) {
                place.leave();
                wait_for_own();
                return Poll::Pending;
            }
            if slots.bytes == 0 || self.may_take(slots, &place) {
                return Poll::Ready(None);
            }
            let starves = self.held[slots.class].get() == 0 && !self.has_spare.get();
            if starves
                && place.is_first()
                && let Some(spare) = self.share.spare_for(slots.class, slots.bytes)
            {
                return Poll::Ready(Some(spare));
            }
            if !std::mem::replace(&mut waited, true) {
                self.share.counters.pool_waits.fetch_add(1, Ordering::Relaxed);
            }
            wait_for_own();
            if starves {
                place.wait(context.waker(), &self.share);
            } else {
                // Another queue of the same disk may have got slots meanwhile.
                place.leave();
                class.add_waiter(self);
            }
            Poll::Pending
        })
        .await;
        self.bytes.set(self.bytes.get() + slots.bytes);
        self.operations.set(self.operations.get() + 1);
        if spare.is_some() {
            self.has_spare.set(true);
            class.spare_bytes.update(|held| held + slots.bytes);
        } else {
            self.held[slots.class].update(|held| held + slots.bytes);
            class.bytes.update(|held| held + slots.bytes);
        }
        Permit { budget: Rc::clone(self), slots, spare }
    }

    /// Whether the limits of this connection alone leave room.
    fn has_room(&self, slots: Slots) -> bool {
        let fits = self.bytes.get() + slots.bytes <= self.bytes_max || self.bytes.get() == 0;
        fits && self.operations.get() < self.operations_max
    }

    /// Whether the slots held by other connections leave room, and no starving connection comes first.
    fn may_take(&self, slots: Slots, place: &QueuePlace) -> bool {
        let (held, of_all) = (self.held[slots.class].get(), place.class.bytes.get());
        let factor = if held == of_all { ALONE_FACTOR } else { 1 };
        let fits = held / factor + slots.bytes <= place.class.free() || of_all == 0;
        fits && place.is_first()
    }

    pub fn holds_buffers(&self) -> bool {
        self.bytes.get() > 0
    }

    /// The first connection that starves for a class of which this connection holds slots.
    pub fn first_starving(&self) -> Option<u64> {
        let mut classes = self.held.iter().zip(&self.share.classes);
        classes.find_map(|(held, class)| {
            class.first_starving().filter(|_| held.get() > 0 || self.has_spare.get())
        })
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

    fn release(&self, operations: usize, slots: Slots, is_spare: bool) {
        self.operations.set(self.operations.get() - operations);
        self.bytes.set(self.bytes.get() - slots.bytes);
        let class = &self.share.classes[slots.class];
        if is_spare {
            self.has_spare.set(false);
            class.spare_bytes.update(|held| held - slots.bytes);
        } else {
            self.held[slots.class].update(|held| held - slots.bytes);
            class.bytes.update(|held| held - slots.bytes);
        }
        self.wake();
        if slots.bytes > 0 {
            class.wake();
        }
    }

    /// Wakes all waiting operations in the order of arrival; each checks for itself whether it fits.
    fn wake(&self) {
        self.waiters.borrow_mut().drain(..).for_each(Waker::wake);
    }
}

impl Permit {
    /// Allocates a buffer for a client's data, and waits while the pool is short.
    pub async fn buffer(&self, length: usize) -> BufferMut {
        let share = &self.budget.share;
        let from_pool = || share.pool.alloc_for(Claim::Client, length);
        // Few buffers of a volume that cannot serve may be scattered over all chunks, for as long as its outage lasts.
        let past_scattered = || {
            let has_room =
                share.pool.used_bytes() + length <= share.pool.room_for(Some(Claim::Client), Area::Large);
            has_room.then(|| share.spare()?.alloc(length)).flatten()
        };
        loop {
            if let Some(buffer) =
                self.spare.map_or_else(|| from_pool().or_else(past_scattered), |spare| spare.alloc(length))
            {
                return buffer;
            }
            share.counters.pool_waits.fetch_add(1, Ordering::Relaxed);
            monoio::time::sleep(POOL_RETRY).await;
        }
    }

    /// Copies the data of one piece into spare memory if this permit has no slots of the pool.
    pub async fn hold(&self, segments: &mut [Segment]) {
        if self.spare.is_none() {
            return;
        }
        let parts = segments.iter_mut().filter_map(|segment| match segment {
            Segment::Data(part) => Some(part),
            Segment::Zero(_) => None,
        });
        let parts: Vec<_> = parts.collect();
        let bytes = parts.iter().map(|part| part.len()).sum();
        if bytes == 0 {
            return;
        }
        let (mut copy, mut ranges, mut end) = (self.buffer(bytes).await, Vec::new(), 0);
        for part in &parts {
            let range = end..end + part.len();
            copy[range.clone()].copy_from_slice(part);
            end = range.end;
            ranges.push(range);
        }
        let copy = copy.freeze();
        parts.into_iter().zip(ranges).for_each(|(part, range)| *part = copy.slice(range));
    }

    /// Releases the buffers early, when only the reply remains to be written.
    pub fn release_slots(&mut self) {
        self.budget.release(0, std::mem::take(&mut self.slots), self.spare.take().is_some());
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.budget.release(1, self.slots, self.spare.is_some());
    }
}

#[cfg(test)]
mod tests;
