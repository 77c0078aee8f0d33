//! The slots that all connections of a shard share, the queue for them, and the spare memory for jams.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use crate::disk::buffers::{Area, BufferPool, Claim};
use crate::disk::runtime::spawn;
use crate::gateway::Counters;
use crate::gateway::budget::Budget;

const JAM_CHECK: Duration = Duration::from_millis(50);
/// A jam ends after this many checks, and has to be found again. Otherwise a busy class would stay jammed.
pub(super) const JAM_CHECKS: u32 = 40;

/// The small or the large slots, shared by all connections of the gateway.
#[derive(Default)]
pub(super) struct Class {
    pub bytes_max: usize,
    pub bytes: Cell<usize>,
    pub spare_bytes: Cell<usize>,
    /// Connections that wait for slots of this class and hold none.
    pub starving: RefCell<VecDeque<(u64, Waker)>>,
    /// Connections that wait for more slots of this class and already hold some.
    waiters: RefCell<Vec<Weak<Budget>>>,
    /// The first starving connection at the last check.
    first_checked: Cell<Option<u64>>,
    /// Checks until the jam ends; 0 without a jam.
    jam_checks: Cell<u32>,
}

impl Class {
    pub fn free(&self) -> usize {
        self.bytes_max.saturating_sub(self.bytes.get())
    }

    pub fn first_starving(&self) -> Option<u64> {
        self.starving.borrow().front().map(|(ticket, _)| *ticket)
    }

    /// Wakes the first starving connection, or all other waiting connections if none starves.
    pub fn wake(&self) {
        match self.starving.borrow().front() {
            Some((_, first)) => first.wake_by_ref(),
            None => {
                self.waiters.borrow_mut().drain(..).filter_map(|one| one.upgrade()).for_each(|one| one.wake())
            }
        }
    }

    /// Enters a connection once. Under lasting overload some connection always starves, so the list is never emptied.
    pub fn add_waiter(&self, budget: &Rc<Budget>) {
        let (mut waiters, new) = (self.waiters.borrow_mut(), Rc::downgrade(budget));
        waiters.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&new));
        waiters.push(new);
    }

    #[cfg(test)]
    pub fn waiter_count(&self) -> usize {
        self.waiters.borrow().len()
    }

    fn check_jam(&self) {
        let first = self.first_starving();
        if self.first_checked.replace(first) == first && first.is_some() {
            self.jam_checks.set(JAM_CHECKS);
            self.wake();
        } else {
            self.jam_checks.set(self.jam_checks.get().saturating_sub(1));
        }
    }

    fn is_calm(&self) -> bool {
        self.first_starving().is_none() && self.jam_checks.get() == 0
    }
}

/// The part of a shard's pool that the connections of its gateways share.
pub struct Share {
    pub(super) pool: &'static BufferPool,
    pub(super) classes: [Class; Area::ALL.len()],
    pub(super) counters: Arc<Counters>,
    next_ticket: Cell<u64>,
    spare_bytes: usize,
    /// Mapped at its first use; `None` inside if that has failed.
    spare: OnceCell<Option<&'static BufferPool>>,
    watcher: Cell<Option<Waker>>,
}

impl Share {
    /// Takes from each class the slots that `Claim::Client` may use, and watches for jams.
    ///
    /// Of the `spare_bytes`, only buffers that were used take memory, and only until the jam ends.
    pub fn start(pool: &'static BufferPool, spare_bytes: usize, counters: Arc<Counters>) -> Rc<Self> {
        let share = Self::new(pool, spare_bytes, counters);
        spawn(Rc::clone(&share).watch());
        share
    }

    pub(super) fn new(pool: &'static BufferPool, spare_bytes: usize, counters: Arc<Counters>) -> Rc<Self> {
        let classes = Area::ALL
            .map(|area| Class { bytes_max: pool.room_for(Some(Claim::Client), area), ..Class::default() });
        let (next_ticket, spare, watcher) = Default::default();
        Rc::new(Self { pool, classes, counters, next_ticket, spare_bytes, spare, watcher })
    }

    /// Finds jams, and never returns. It sets no timer while no connection starves.
    async fn watch(self: Rc<Self>) {
        let is_calm = || self.classes.iter().all(Class::is_calm);
        loop {
            poll_fn(|context| {
                self.watcher.set(Some(context.waker().clone()));
                if is_calm() { Poll::Pending } else { Poll::Ready(()) }
            })
            .await;
            let mut was_jammed = false;
            while !is_calm() {
                monoio::time::sleep(JAM_CHECK).await;
                self.check_jams();
                was_jammed |= self.classes.iter().any(|class| class.jam_checks.get() > 0);
            }
            if let Some(Some(spare)) = self.spare.get().filter(|_| was_jammed) {
                spare.release_free_memory();
            }
        }
    }

    pub(super) fn check_jams(&self) {
        self.classes.iter().for_each(Class::check_jam);
    }

    /// The spare memory, if the class is jammed and `bytes` of that are free.
    pub(super) fn spare_for(&self, class: usize, bytes: usize) -> Option<&'static BufferPool> {
        if self.classes[class].jam_checks.get() == 0 {
            return None;
        }
        let spare = self.spare()?;
        (self.classes[class].spare_bytes.get() + bytes <= spare.room_for(None, Area::ALL[class]))
            .then_some(spare)
    }

    pub(super) fn spare(&self) -> Option<&'static BufferPool> {
        let failed = |error: &_| tracing::warn!(%error, "the host has too little memory for spare buffers");
        *self.spare.get_or_init(|| BufferPool::mapped(self.spare_bytes).inspect_err(failed).ok())
    }
}

/// A connection's place in the queue of starving connections; dropping it leaves the queue.
pub(super) struct QueuePlace<'a> {
    pub class: &'a Class,
    pub ticket: Option<u64>,
}

impl QueuePlace<'_> {
    pub fn is_first(&self) -> bool {
        self.class.first_starving().is_none_or(|first| Some(first) == self.ticket)
    }

    /// Enters the queue at its end, or updates the waker if the connection is already in it.
    pub fn wait(&mut self, waker: &Waker, share: &Share) {
        let mut starving = self.class.starving.borrow_mut();
        match starving.iter_mut().find(|(ticket, _)| Some(*ticket) == self.ticket) {
            Some((_, kept)) => kept.clone_from(waker),
            None => {
                let ticket = share.next_ticket.replace(share.next_ticket.get() + 1);
                self.ticket = Some(ticket);
                starving.push_back((ticket, waker.clone()));
                share.watcher.take().into_iter().for_each(Waker::wake);
            }
        }
    }

    pub fn leave(&mut self) {
        if let Some(own) = self.ticket.take() {
            self.class.starving.borrow_mut().retain(|(ticket, _)| *ticket != own);
            self.class.wake();
        }
    }
}

impl Drop for QueuePlace<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}
