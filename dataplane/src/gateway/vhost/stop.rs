//! Stop: a flag that ends the waits of several tasks of one thread.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Poll, Waker};

#[derive(Default)]
pub struct Stop {
    is_set: Cell<bool>,
    /// A place for each wait in progress.
    waiting: RefCell<Vec<Option<Waker>>>,
}

/// Frees its place in `Stop::waiting` when the wait ends.
struct Place<'a>(&'a Stop, Option<usize>);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.1.inspect(|index| self.0.waiting.borrow_mut()[*index] = None);
    }
}

impl Stop {
    pub fn set(&self) {
        self.is_set.set(true);
        self.waiting.borrow_mut().iter().flatten().for_each(Waker::wake_by_ref);
    }

    pub fn is_set(&self) -> bool {
        self.is_set.get()
    }

    /// Waits for `future`. Returns `None` once the flag is set.
    pub async fn unless_set<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let (mut future, mut place) = (pin!(future), Place(self, None));
        poll_fn(|context| {
            if self.is_set() {
                return Poll::Ready(None);
            }
            let result = future.as_mut().poll(context);
            if result.is_pending() {
                let mut waiting = self.waiting.borrow_mut();
                let index = *place.1.get_or_insert_with(|| {
                    waiting.iter().position(Option::is_none).unwrap_or_else(|| {
                        waiting.push(None);
                        waiting.len() - 1
                    })
                });
                waiting[index] = Some(context.waker().clone());
            }
            result.map(Some)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Wake};

    use super::*;

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    /// In release builds, a waker differs from its clone. So each signal of a guest left one, and made the next one slower.
    #[test]
    fn a_wait_leaves_nothing_behind() {
        let (stop, woken) = (Stop::default(), Arc::new(Woken::default()));
        let (mut long, waker) = (pin!(stop.unless_set(pending::<()>())), Waker::from(Arc::clone(&woken)));
        assert!(long.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        for _ in 0..100 {
            let (short, other) = (pin!(stop.unless_set(pending::<()>())), Arc::new(Woken::default()).into());
            assert!(short.poll(&mut Context::from_waker(&other)).is_pending());
        }
        assert_eq!(stop.waiting.borrow().len(), 2);
        stop.set();
        assert!(woken.0.load(Ordering::Relaxed));
        assert_eq!(long.poll(&mut Context::from_waker(&waker)), Poll::Ready(None));
    }
}
