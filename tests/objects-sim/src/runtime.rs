//! Runs the tasks of one thread in virtual time. Each task belongs to a process, which can be paused or killed.
//!
//! Invariant: the order of the steps depends only on the calls to this module.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// A group of tasks that stop together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process(usize);

/// Has the clients, the network and the volumes. It never stops.
pub const OUTSIDE: Process = Process(0);

struct Task {
    process: Process,
    future: Pin<Box<dyn Future<Output = ()>>>,
}

#[derive(Default)]
struct Runtime {
    now: Duration,
    steps: u64,
    current: usize,
    tasks: Vec<Option<Task>>,
    /// The tasks to poll, by time and then by the order of their wake-ups.
    due: BinaryHeap<Reverse<(Duration, u64, usize)>>,
    wake_ups: u64,
    processes: usize,
    /// The time at which each stopped process goes on. A killed one has `Duration::MAX`.
    stopped: BTreeMap<Process, Duration>,
}

impl Runtime {
    fn wake(&mut self, task: usize, time: Duration) {
        self.wake_ups += 1;
        self.due.push(Reverse((time.max(self.now), self.wake_ups, task)));
    }

    fn next(&mut self) -> Option<Task> {
        loop {
            let Reverse((time, _, index)) = self.due.pop()?;
            let Some(task) = &self.tasks[index] else { continue };
            match self.stopped.get(&task.process).filter(|end| **end > time) {
                Some(&Duration::MAX) => {}
                Some(&end) => self.wake(index, end),
                None => {
                    (self.now, self.current, self.steps) = (time, index, self.steps + 1);
                    return self.tasks[index].take();
                }
            }
        }
    }
}

thread_local! {
    static RUNTIME: RefCell<Runtime> = RefCell::default();
}

/// Drops all tasks, and starts the time again.
pub fn reset() {
    // A task may wake others while it is dropped.
    drop(RUNTIME.with_borrow_mut(|runtime| std::mem::take(&mut runtime.tasks)));
    RUNTIME.take();
}

pub fn now() -> Duration {
    RUNTIME.with_borrow(|runtime| runtime.now)
}

/// The number of the present step. It orders events that have the same time.
pub fn steps() -> u64 {
    RUNTIME.with_borrow(|runtime| runtime.steps)
}

/// Polls the next task, and returns its process.
pub fn step() -> Option<Process> {
    let mut task = RUNTIME.with_borrow_mut(Runtime::next)?;
    let process = task.process;
    if task.future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        RUNTIME.with_borrow_mut(|runtime| runtime.tasks[runtime.current] = Some(task));
    }
    Some(process)
}

impl Process {
    pub fn start() -> Self {
        RUNTIME.with_borrow_mut(|runtime| {
            runtime.processes += 1;
            Self(runtime.processes)
        })
    }

    pub fn spawn(self, future: impl Future<Output = ()> + 'static) {
        if self.is_alive() {
            RUNTIME.with_borrow_mut(|runtime| {
                runtime.tasks.push(Some(Task { process: self, future: Box::pin(future) }));
                runtime.wake(runtime.tasks.len() - 1, Duration::ZERO);
            });
        }
    }

    /// Does some work after a delay.
    pub fn after(self, delay: Duration, work: impl FnOnce() + 'static) {
        self.spawn(async move {
            sleep(delay).await;
            work();
        });
    }

    pub fn is_alive(self) -> bool {
        RUNTIME.with_borrow(|runtime| runtime.stopped.get(&self) != Some(&Duration::MAX))
    }

    pub fn pause(self, length: Duration) {
        RUNTIME.with_borrow_mut(|runtime| {
            let end = runtime.stopped.entry(self).or_default();
            *end = (*end).max(runtime.now + length);
        });
    }

    pub fn kill(self) {
        let tasks: Vec<Task> = RUNTIME.with_borrow_mut(|runtime| {
            runtime.stopped.insert(self, Duration::MAX);
            runtime.tasks.iter_mut().filter_map(|slot| slot.take_if(|task| task.process == self)).collect()
        });
        drop(tasks);
    }
}

fn wake_me(time: Duration) {
    RUNTIME.with_borrow_mut(|runtime| runtime.wake(runtime.current, time));
}

/// Ends the present step, also if the length is zero.
pub async fn sleep(length: Duration) {
    let (end, first) = (now() + length, steps());
    wake_me(end);
    poll_fn(|_| if steps() > first && now() >= end { Poll::Ready(()) } else { Poll::Pending }).await;
}

/// A queue between tasks. Clones share it.
pub struct Mailbox<T>(Rc<RefCell<(VecDeque<T>, Vec<usize>)>>);

impl<T> Clone for Mailbox<T> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<T> Default for Mailbox<T> {
    fn default() -> Self {
        Self(Rc::default())
    }
}

impl<T> Mailbox<T> {
    pub fn push(&self, item: T) {
        let (items, waiters) = &mut *self.0.borrow_mut();
        items.push_back(item);
        RUNTIME
            .with_borrow_mut(|runtime| waiters.drain(..).for_each(|task| runtime.wake(task, Duration::ZERO)));
    }

    pub fn pop(&self) -> Option<T> {
        self.0.borrow_mut().0.pop_front()
    }

    fn poll(&self) -> Poll<T> {
        self.pop().map_or_else(
            || {
                let (task, waiters) =
                    (RUNTIME.with_borrow(|runtime| runtime.current), &mut self.0.borrow_mut().1);
                waiters.extend((!waiters.contains(&task)).then_some(task));
                Poll::Pending
            },
            Poll::Ready,
        )
    }

    pub async fn receive(&self) -> T {
        poll_fn(|_| self.poll()).await
    }

    pub async fn receive_within(&self, wait: Duration) -> Option<T> {
        let end = now() + wait;
        wake_me(end);
        poll_fn(|_| match self.poll() {
            Poll::Pending if now() >= end => Poll::Ready(None),
            polled => polled.map(Some),
        })
        .await
    }
}

/// A lock that a task may hold while it waits.
pub struct Lock(Mailbox<()>);

/// Releases its lock when it is dropped.
pub struct Guard(Mailbox<()>);

impl Default for Lock {
    fn default() -> Self {
        let free = Mailbox::default();
        free.push(());
        Self(free)
    }
}

impl Lock {
    pub async fn acquire(&self) -> Guard {
        self.0.receive().await;
        Guard(self.0.clone())
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.push(());
    }
}
