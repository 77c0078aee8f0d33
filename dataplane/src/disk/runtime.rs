//! Runtime: runs the tasks of a shard on monoio, and chooses where the thread sleeps.
//!
//! monoio has the tasks, the timers, and the accepting and dialling of sockets. The `reactor` has all other I/O.
//! A thread can sleep in only one of their two rings, and each change costs system calls.
//!
//! - A shard that wakes often sleeps in the reactor. It looks at monoio's ring and timers once in a period of 2 ms.
//! - Any other shard sleeps in monoio, which then watches the reactor's ring. That takes two calls, but no timer.
//! - With epoll there is no reactor, and monoio does everything.
//!
//! Invariants
//! - The thread sleeps in the reactor only when no task can run. So all tasks start with [`spawn`], which counts polls.
//! - A timer is late by two periods at most, unless tasks keep each other running for longer.

mod slots;

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::os::fd::OwnedFd;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use monoio::net::UnixStream;
use monoio::task::JoinHandle;
use monoio::time::TimeDriver;
use monoio::{FusionRuntime, IoUringDriver, LegacyDriver, RuntimeBuilder};

use crate::disk::driver::Driver;
use crate::disk::os;
use crate::disk::reactor::{PERIOD_NS, Reactor};
pub use slots::start;

/// With this many sleeps in a period, the reactor's timer costs less than the calls that it saves.
const BUSY_SLEEPS: u32 = 6;
/// Tasks that keep waking each other get this many passes. Then their operations are submitted.
const PASSES_MAX: u32 = 18;

thread_local! {
    static POLLS: Cell<u64> = const { Cell::new(0) };
}

/// Starts a task on this thread's runtime.
pub fn spawn<F: Future + 'static>(future: F) -> JoinHandle<F::Output> {
    #[expect(clippy::disallowed_methods, reason = "this is its replacement")]
    monoio::spawn(Counted(future))
}

struct Counted<F>(F);

impl<F: Future> Future for Counted<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        POLLS.set(POLLS.get() + 1);
        // SAFETY: the field is never moved, and this type has no `Drop`.
        unsafe { self.map_unchecked_mut(|counted| &mut counted.0) }.poll(context)
    }
}

pub struct Runtime {
    monoio: FusionRuntime<TimeDriver<IoUringDriver>, TimeDriver<LegacyDriver>>,
    rings: Option<Rings>,
}

/// The reactor, and the two descriptors through which monoio's ring is entered.
/// monoio can poll only sockets, so they are wrapped as sockets.
struct Rings {
    reactor: Rc<Reactor>,
    /// Readable while the reactor has completions.
    completions: UnixStream,
    /// An eventfd, which is always writable.
    ready: UnixStream,
}

impl Runtime {
    /// Creates a runtime. Call it on the thread that runs it.
    pub fn new(driver: Driver) -> io::Result<Self> {
        slots::forget();
        if driver == Driver::Epoll {
            let monoio = RuntimeBuilder::<LegacyDriver>::new().enable_timer().build()?.into();
            return Ok(Self { monoio, rings: None });
        }
        let mut monoio = RuntimeBuilder::<IoUringDriver>::new().enable_timer().build()?;
        let reactor = Reactor::new()?;
        let rings = monoio.block_on(async {
            let completions = UnixStream::from_std(reactor.descriptor()?.into())?;
            let ready = UnixStream::from_std(OwnedFd::from(os::eventfd()?).into())?;
            io::Result::Ok(Rings { reactor, completions, ready })
        })?;
        Ok(Self { monoio: monoio.into(), rings: Some(rings) })
    }

    /// Runs the tasks until `main` ends.
    ///
    /// # Panics
    /// A ring is broken. That ends this process, and the replicas on other nodes continue.
    pub fn block_on<F: Future>(&mut self, main: F) -> F::Output {
        let Some(Rings { reactor, completions, ready }) = &self.rings else {
            return self.monoio.block_on(main);
        };
        let (mut main, relay) = (pin!(main), Arc::new(Relay::default()));
        let waker = Waker::from(Arc::clone(&relay));
        waker.wake_by_ref();
        let mut poll_main = || {
            if !relay.is_woken.swap(false, Ordering::AcqRel) {
                return Poll::Pending;
            }
            POLLS.set(POLLS.get() + 1);
            main.as_mut().poll(&mut Context::from_waker(&waker))
        };
        let _current = Current::set(reactor);
        let mut has_completions = pin!(completions.readable(false));
        let mut period = Period::default();
        loop {
            let mut is_idle = false;
            for _ in 0..PASSES_MAX {
                let (polls, mut has_woken) = (POLLS.get(), false);
                // monoio runs the queued tasks, then this one, and returns without a system call.
                let pass = poll_fn(|_| {
                    has_woken = reactor.wake_tasks();
                    Poll::Ready(poll_main())
                });
                if let Poll::Ready(output) = self.monoio.block_on(pass) {
                    return output;
                }
                // Each poll may have woken a task. So only a pass without one shows that none can run.
                is_idle = POLLS.get() == polls && !has_woken;
                if is_idle {
                    break;
                }
            }
            if period.needs_look(os::boottime_ns()) {
                if !is_idle {
                    reactor.enter(false).expect("io_uring accepts submissions");
                }
                self.monoio.block_on(ready.writable(false)).expect("monoio's ring polls an eventfd");
                continue;
            }
            let may_sleep = is_idle && !reactor.has_round();
            if !may_sleep || period.is_busy || reactor.has_work() {
                let sleeps = may_sleep && period.is_busy;
                period.sleeps += u32::from(sleeps);
                reactor.enter(sleeps).expect("io_uring accepts submissions");
                continue;
            }
            let sleep = poll_fn(|context| {
                relay.replace(Some(context.waker().clone()));
                if let Poll::Ready(output) = poll_main() {
                    return Poll::Ready(Some(output));
                }
                if let Poll::Ready(result) = has_completions.as_mut().poll(context) {
                    result.expect("monoio's ring polls the reactor's ring");
                    has_completions.set(completions.readable(false));
                    return Poll::Ready(None);
                }
                reactor.wake_for_work(context);
                if reactor.has_work() { Poll::Ready(None) } else { Poll::Pending }
            });
            if let Some(output) = self.monoio.block_on(sleep) {
                return output;
            }
            reactor.collect();
            (period.sleeps, period.has_looked) = (period.sleeps + 1, true);
        }
    }
}

/// The one waker of `main`. Each call of monoio has a waker of its own, but its timers keep the first that they get.
#[derive(Default)]
struct Relay {
    sleeper: Mutex<Option<Waker>>,
    is_woken: AtomicBool,
}

impl Relay {
    fn replace(&self, waker: Option<Waker>) -> Option<Waker> {
        std::mem::replace(&mut self.sleeper.lock().unwrap_or_else(PoisonError::into_inner), waker)
    }
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        if let Some(waker) = self.replace(None) {
            waker.wake();
        }
    }
}

/// Counts the sleeps of the thread.
#[derive(Default)]
struct Period {
    began_ns: u64,
    sleeps: u32,
    /// The thread has slept in monoio.
    has_looked: bool,
    /// The period before had many sleeps.
    is_busy: bool,
}

impl Period {
    /// Begins the next period when it is due. Returns whether monoio was not entered in the one that has ended.
    fn needs_look(&mut self, now_ns: u64) -> bool {
        if now_ns < self.began_ns + PERIOD_NS {
            return false;
        }
        let next = Self { began_ns: now_ns, is_busy: self.sleeps >= BUSY_SLEEPS, ..Self::default() };
        !std::mem::replace(self, next).has_looked
    }
}

/// Makes a reactor the one of this thread, until it is dropped.
struct Current;

impl Current {
    fn set(reactor: &Rc<Reactor>) -> Self {
        Reactor::set_for_thread(Some(Rc::clone(reactor)));
        Self
    }
}

impl Drop for Current {
    fn drop(&mut self) {
        Reactor::set_for_thread(None);
    }
}
