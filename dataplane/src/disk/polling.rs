//! Polling: a task without work keeps its shard awake for a bounded time, so that new work needs no wake-up.
//!
//! The turn polls for frames, completions and messages. The queue of a guest polls its ring, so the guest sends no signal.
//! All other tasks and the timers go on meanwhile. A round without work needs no system call.
//!
//! Invariant: a spin ends after the configured time. So an idle shard sleeps.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::time::Duration;

use crate::disk::os;
use crate::disk::reactor::Reactor;

/// A round that ends sooner has run no other task.
const IDLE_ROUND_NS: u64 = 5_000;

thread_local! {
    static POLLER: OnceCell<Rc<Poller>> = const { OnceCell::new() };
}

pub struct Poller {
    limit_ns: u64,
    reactor: Rc<Reactor>,
    idle_ns: Cell<u64>,
    /// The end of the last round. The rounds of several tasks run together, and count once.
    counted_ns: Cell<u64>,
}

impl Poller {
    /// Lets the tasks of this thread poll from now on.
    pub fn install(reactor: Rc<Reactor>, limit: Duration) {
        let poller = Self {
            limit_ns: limit.as_nanos() as u64,
            reactor,
            idle_ns: Cell::new(0),
            counted_ns: Cell::new(0),
        };
        POLLER.with(|own| assert!(own.set(Rc::new(poller)).is_ok(), "a thread has one poller"));
    }

    /// `None`: this thread does not poll.
    pub fn of_thread() -> Option<Rc<Self>> {
        POLLER.with(|own| own.get().cloned())
    }

    /// Spins until `has_work`, and returns `true` then. Returns `false` after the configured time.
    pub async fn spin(&self, mut has_work: impl FnMut() -> bool) -> bool {
        let mut now_ns = os::boottime_ns();
        let end_ns = now_ns + self.limit_ns;
        while !has_work() {
            if now_ns >= end_ns {
                return false;
            }
            self.reactor.round().await;
            let began_ns = std::mem::replace(&mut now_ns, os::boottime_ns());
            if now_ns - began_ns < IDLE_ROUND_NS {
                self.idle_ns
                    .update(|idle_ns| idle_ns + now_ns - began_ns.max(self.counted_ns.replace(now_ns)));
            }
        }
        true
    }

    /// The time that this thread has spun without work.
    pub fn idle_ns(&self) -> u64 {
        self.idle_ns.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::driver::Driver;
    use crate::disk::runtime::{Runtime, spawn};

    fn on_polling_thread(limit: Duration, test: impl AsyncFnOnce(Rc<Poller>)) {
        Runtime::new(Driver::IoUring).unwrap().block_on(async {
            Poller::install(Reactor::of_thread().unwrap(), limit);
            test(Poller::of_thread().unwrap()).await;
        });
    }

    #[test]
    fn timers_and_other_tasks_run_during_a_spin() {
        on_polling_thread(Duration::from_secs(60), async |poller| {
            let fired = Rc::new(Cell::new(false));
            let timer = fired.clone();
            spawn(async move {
                monoio::time::sleep(Duration::from_millis(5)).await;
                timer.set(true);
            });
            assert!(poller.spin(|| fired.get()).await);
        });
    }

    #[test]
    fn a_spin_without_work_ends() {
        on_polling_thread(Duration::from_millis(2), async |poller| {
            let began_ns = os::boottime_ns();
            assert!(!poller.spin(|| false).await);
            assert!(os::boottime_ns() - began_ns >= 2_000_000.max(poller.idle_ns()));
        });
    }
}
