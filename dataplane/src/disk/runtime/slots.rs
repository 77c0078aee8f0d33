//! Slots: tasks that carry out one request after the other. So a request needs no allocation.
//!
//! Each kind of future has slots of its own. A thread keeps as many as it has needed at once, up to `IDLE_MAX`.
//! Requests usually begin in the order of the calls of [`start`]. A waker of an earlier request may change that.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Poll, Waker};

use super::spawn;

/// Further slots of a kind end with their request.
const IDLE_MAX: usize = 512;

struct Slot<F> {
    request: RefCell<Pin<Box<Option<F>>>>,
    /// That of its task, from the end of the first request on.
    waker: Cell<Option<Waker>>,
}

type Idle<F> = RefCell<Vec<Rc<Slot<F>>>>;

thread_local! {
    /// One `Idle` for each kind.
    static KINDS: RefCell<Vec<Rc<dyn Any>>> = const { RefCell::new(Vec::new()) };
}

/// Forgets the slots of an earlier runtime of this thread, whose tasks never run again.
pub(super) fn forget() {
    KINDS.take();
}

/// Like `spawn`, for a request. `make` builds its future in the slot, so that it need not be copied.
#[inline]
pub fn start<F: Future<Output = ()> + 'static>(make: impl FnOnce() -> F) {
    let slot = idle_slot();
    let mut request = slot.request.borrow_mut();
    // SAFETY: an idle slot has `None`, so nothing is moved or leaked. `Pin::set` would build the future elsewhere first.
    unsafe { std::ptr::write(request.as_mut().get_unchecked_mut(), Some(make())) };
    if let Some(waker) = slot.waker.take() {
        waker.wake_by_ref();
        slot.waker.set(Some(waker));
    }
}

fn idle_slot<F: Future<Output = ()> + 'static>() -> Rc<Slot<F>> {
    let idle = KINDS.with_borrow_mut(|kinds| {
        let known = kinds.iter().find_map(|kind| Rc::clone(kind).downcast::<Idle<F>>().ok());
        known.unwrap_or_else(|| {
            let new = Rc::new(Idle::default());
            kinds.push(new.clone());
            new
        })
    });
    let slot = idle.borrow_mut().pop();
    slot.unwrap_or_else(|| new_slot(idle))
}

#[cold]
fn new_slot<F: Future<Output = ()> + 'static>(idle: Rc<Idle<F>>) -> Rc<Slot<F>> {
    let slot = Rc::new(Slot { request: RefCell::new(Box::pin(None::<F>)), waker: Cell::new(None) });
    let own = Rc::clone(&slot);
    spawn(poll_fn(move |context| {
        let mut request = own.request.borrow_mut();
        // A waker that an earlier request has left somewhere may wake an idle slot.
        if request.as_mut().as_pin_mut().is_none_or(|request| request.poll(context).is_pending()) {
            return Poll::Pending;
        }
        request.set(None);
        let mut idle = idle.borrow_mut();
        if idle.len() == IDLE_MAX {
            return Poll::Ready(());
        }
        own.waker.set(own.waker.take().or_else(|| Some(context.waker().clone())));
        idle.push(Rc::clone(&own));
        Poll::Pending
    }));
    slot
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::disk::driver::Driver;
    use crate::disk::runtime::Runtime;

    #[test]
    fn requests_begin_in_order_in_new_and_used_slots_and_in_each_runtime() {
        let begun = Rc::new(RefCell::new(Vec::new()));
        let request = |number| {
            let begun = Rc::clone(&begun);
            start(|| async move {
                begun.borrow_mut().push(number);
                monoio::time::sleep(Duration::from_millis(number % 3)).await;
            });
        };
        for driver in [Driver::IoUring, Driver::Epoll] {
            Runtime::new(driver).unwrap().block_on(async {
                for count in [3, 2, 2 * IDLE_MAX as u64, 5] {
                    (0..count).for_each(request);
                    // Each request that has not ended holds a reference.
                    while Rc::strong_count(&begun) > 1 {
                        monoio::time::sleep(Duration::from_millis(1)).await;
                    }
                    assert_eq!(begun.take(), Vec::from_iter(0..count));
                }
            });
        }
    }
}
