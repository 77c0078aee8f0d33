//! Reactor: the one io_uring of a shard, for its devices, its connections and its eventfds.
//!
//! Tasks stage operations. When no task can run, `runtime` submits them all and sleeps, in one system call.
//! Sends go before the transfers of devices, so the members' journals are written together with the own one.
//!
//! A small send ends within its submission, and its result would end the sleep at once.
//! So an operation can be *deferred*: its task gets the result with the next event.
//!
//! Invariants
//! - The memory of an operation lives until its last completion, also if its task drops it.
//! - An operation that is dropped before its submission never reaches the kernel. Its descriptor may be closed by then.
//! - A cancellation names the generation of its slot, so it never hits a later operation.

mod calls;

use std::any::Any;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use io_uring::squeue::Entry;
use io_uring::{IoUring, Submitter, cqueue, opcode, types};

pub use calls::Release;

/// Entries of the submission queue. More staged operations take more than one system call.
const SUBMISSIONS_MAX: u32 = 512;
/// Entries of the completion queue. The kernel keeps further completions in a list, which is slower.
const COMPLETIONS_MAX: u32 = 8192;

/// This bit marks the `user_data` of a transfer. Its lower half is the index that `disk::ring` has given.
const TRANSFER: u64 = 1 << 63;
/// The `user_data` of a cancellation, whose result does not matter.
const IGNORED: u64 = u64::MAX;
const TIMER: u64 = u64::MAX - 1;
/// A timer ends each sleep after this time at most. A timeout for each sleep would cost 6 to 10 % more CPU time.
pub(super) const PERIOD_NS: u64 = 2_000_000;
static PERIOD: types::Timespec = types::Timespec::new().nsec(PERIOD_NS as u32);

thread_local! {
    static CURRENT: RefCell<Option<Rc<Reactor>>> = const { RefCell::new(None) };
}

/// When the task of an operation needs its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wake {
    AtOnce,
    /// With the next event, or with the timer. The operation must end within its submission.
    Deferred,
}

struct Staged {
    entry: Entry,
    /// Runs after `entry`, under the same `user_data`. Only one of the two has a completion.
    linked: Option<Entry>,
    wake: Wake,
}

#[derive(Default)]
struct Slot {
    generation: u16,
    has_task: bool,
    /// A completion is still to come.
    is_pending: bool,
    result: Option<i32>,
    waker: Option<Waker>,
    /// The memory of an operation that its task has dropped.
    abandoned: Option<Box<dyn Any>>,
    /// Called after the last completion, with the results of the first and of the last one.
    on_end: Option<Box<dyn FnOnce(i32, i32)>>,
}

struct State {
    ring: IoUring,
    staged: Vec<Staged>,
    staged_transfers: Vec<Entry>,
    slots: Vec<Slot>,
    free: Vec<u32>,
    /// The index and the result of each transfer that has ended.
    transfer_results: VecDeque<(u32, i32)>,
    has_new_transfer_results: bool,
    transfer_waker: Option<Waker>,
    /// Tasks that have a result. They can be woken only inside the runtime.
    to_wake: Vec<Waker>,
    rounds: u64,
    round_wakers: Vec<Waker>,
    /// The headers of completed sends, for later ones.
    #[expect(clippy::vec_box, reason = "the boxes are what is kept")]
    spare_messages: Vec<Box<libc::msghdr>>,
    /// Wakes the thread while it sleeps in monoio.
    sleeper: Option<Waker>,
    is_hurried: bool,
    has_timer: bool,
}

pub struct Reactor(RefCell<State>);

impl Reactor {
    /// Creates a ring. Only this thread may use it.
    pub fn new() -> io::Result<Rc<Self>> {
        // COOP_TASKRUN posts completions whenever the thread is in the kernel, also while it sleeps in monoio.
        let mut builder = IoUring::builder();
        builder.setup_coop_taskrun().setup_taskrun_flag().setup_submit_all().setup_cqsize(COMPLETIONS_MAX);
        let ring = match builder.clone().setup_single_issuer().build(SUBMISSIONS_MAX) {
            // Kernels before 6.0 do not support SINGLE_ISSUER.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => builder.build(SUBMISSIONS_MAX),
            built => built,
        }?;
        Ok(Rc::new(Self(RefCell::new(State {
            ring,
            staged: Vec::new(),
            staged_transfers: Vec::new(),
            slots: Vec::new(),
            free: Vec::new(),
            transfer_results: VecDeque::new(),
            has_new_transfer_results: false,
            transfer_waker: None,
            to_wake: Vec::new(),
            rounds: 0,
            round_wakers: Vec::new(),
            spare_messages: Vec::new(),
            sleeper: None,
            is_hurried: false,
            has_timer: false,
        }))))
    }

    /// The reactor of this thread's runtime. `None`: it runs on epoll.
    pub fn of_thread() -> Option<Rc<Self>> {
        CURRENT.with_borrow(Clone::clone)
    }

    pub(super) fn set_for_thread(reactor: Option<Rc<Self>>) {
        CURRENT.set(reactor);
    }

    /// A descriptor that is readable while the ring has completions.
    pub(super) fn descriptor(&self) -> io::Result<OwnedFd> {
        // SAFETY: `self` keeps the ring open.
        unsafe { BorrowedFd::borrow_raw(self.0.borrow().ring.as_raw_fd()) }.try_clone_to_owned()
    }

    /// Runs `work`, which registers files or buffers.
    pub(super) fn register<T>(&self, work: impl FnOnce(Submitter<'_>) -> T) -> T {
        work(self.0.borrow().ring.submitter())
    }

    /// Sets the cores of the kernel's workers, for all rings of this thread. Workers that exist may keep theirs.
    pub fn confine_workers(&self, cores: impl Iterator<Item = usize>) -> io::Result<()> {
        // SAFETY: all zeroes are the empty set.
        let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
        // SAFETY: the function checks its index.
        cores.for_each(|core| unsafe { libc::CPU_SET(core, &mut set) });
        self.register(|ring| ring.register_iowq_aff(&set))
    }

    /// Lets the staged operations that are deferred wake their tasks at once.
    pub fn hurry(&self) {
        self.0.borrow_mut().is_hurried = true;
    }

    /// Lets the runtime submit, take completions and run other tasks, without a sleep.
    pub async fn round(&self) {
        let began = self.0.borrow().rounds;
        poll_fn(|context| {
            let mut state = self.0.borrow_mut();
            if state.rounds != began {
                return Poll::Ready(());
            }
            state.round_wakers.push(context.waker().clone());
            state.wake_sleeper();
            Poll::Pending
        })
        .await;
    }

    /// Stages a transfer of a device.
    ///
    /// # Safety
    /// Its memory stays valid and unused until `next_transfer_result` has returned `index`.
    pub(super) unsafe fn stage_transfer(&self, entry: Entry, index: u32) {
        let mut state = self.0.borrow_mut();
        state.staged_transfers.push(entry.user_data(TRANSFER | u64::from(index)));
        state.wake_sleeper();
    }

    pub(super) fn next_transfer_result(&self) -> Option<(u32, i32)> {
        self.0.borrow_mut().transfer_results.pop_front()
    }

    /// Waits until a transfer has ended since the last wait. Only one task may wait.
    pub(super) async fn transfer_ended(&self) {
        poll_fn(|context| {
            let mut state = self.0.borrow_mut();
            if std::mem::take(&mut state.has_new_transfer_results) {
                return Poll::Ready(());
            }
            state.transfer_waker = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Submits the staged operations, and takes the completions.
    /// With `may_sleep`, it waits for an event or for the timer, unless a task wants a round.
    ///
    /// # Errors
    /// The ring is broken. Operations in flight may never complete.
    pub(super) fn enter(&self, may_sleep: bool) -> io::Result<()> {
        let state = &mut *self.0.borrow_mut();
        let sleeps = may_sleep && state.round_wakers.is_empty();
        if sleeps && !std::mem::replace(&mut state.has_timer, true) {
            let entry = opcode::Timeout::new(&raw const PERIOD).build().user_data(TIMER);
            state.staged.push(Staged { entry, linked: None, wake: Wake::AtOnce });
        }
        let deferred = state.push_staged()?;
        let is_hurried = std::mem::take(&mut state.is_hurried);
        state.rounds += 1;
        state.to_wake.append(&mut state.round_wakers);
        if sleeps && state.to_wake.is_empty() && state.has_timer {
            tolerate(state.ring.submit_and_wait(if is_hurried { 1 } else { deferred + 1 }))?;
        } else if state.needs_system_call() {
            tolerate(state.ring.submit())?;
        }
        state.submit_rest()?;
        state.collect();
        Ok(())
    }

    /// Takes the completions that the kernel has posted, without a system call.
    pub(super) fn collect(&self) {
        self.0.borrow_mut().collect();
    }

    /// Whether a task waits for a round.
    pub(super) fn has_round(&self) -> bool {
        !self.0.borrow().round_wakers.is_empty()
    }

    /// Whether a task needs `enter`.
    pub(super) fn has_work(&self) -> bool {
        let state = &mut *self.0.borrow_mut();
        let has_staged = !state.staged.is_empty() || !state.staged_transfers.is_empty();
        has_staged || !state.round_wakers.is_empty() || state.needs_system_call()
    }

    /// Wakes the tasks that have a result, and returns whether there were any. Call it inside the runtime.
    pub(super) fn wake_tasks(&self) -> bool {
        let to_wake = &mut self.0.borrow_mut().to_wake;
        let has_any = !to_wake.is_empty();
        // A waker only queues its task.
        to_wake.drain(..).for_each(Waker::wake);
        has_any
    }

    /// Wakes this task when the reactor gets work.
    pub(super) fn wake_for_work(&self, context: &Context<'_>) {
        self.0.borrow_mut().sleeper = Some(context.waker().clone());
    }

    /// Stages an operation, which owns `memory`.
    ///
    /// # Safety
    /// The entries point only to memory that `memory` or `on_end` keep alive, and that does not move with them.
    unsafe fn start<T: 'static>(
        &self,
        staged: Staged,
        memory: T,
        on_end: Option<Box<dyn FnOnce(i32, i32)>>,
    ) -> Operation<'_, T> {
        let mut state = self.0.borrow_mut();
        let index = state.free.pop().unwrap_or_else(|| {
            state.slots.push(Slot::default());
            u32::try_from(state.slots.len() - 1).expect("memory ends before 2^32 operations")
        });
        let slot = &mut state.slots[index as usize];
        (slot.has_task, slot.is_pending, slot.on_end) = (true, true, on_end);
        let key = u64::from(slot.generation) << 32 | u64::from(index);
        let (entry, linked) = (staged.entry.user_data(key), staged.linked.map(|entry| entry.user_data(key)));
        state.staged.push(Staged { entry, linked, wake: staged.wake });
        state.wake_sleeper();
        Operation { reactor: self, key, memory: Some(memory) }
    }
}

/// Ignores a signal, and a kernel that has no memory for requests at the moment.
fn tolerate(result: io::Result<usize>) -> io::Result<()> {
    match result.as_ref().map_err(io::Error::raw_os_error) {
        Err(Some(libc::EINTR | libc::EAGAIN | libc::EBUSY)) => Ok(()),
        _ => result.map(drop),
    }
}

impl State {
    fn wake_sleeper(&mut self) {
        if let Some(sleeper) = self.sleeper.take() {
            sleeper.wake();
        }
    }

    fn needs_system_call(&mut self) -> bool {
        let queue = self.ring.submission();
        !queue.is_empty() || queue.taskrun() || queue.cq_overflow()
    }

    /// Moves the staged operations to the submission queue. Returns the number of deferred ones in it.
    fn push_staged(&mut self) -> io::Result<usize> {
        let (mut staged, mut deferred) = (std::mem::take(&mut self.staged), 0);
        let mut transfers = std::mem::take(&mut self.staged_transfers);
        let of_transfer = |entry| Staged { entry, linked: None, wake: Wake::AtOnce };
        for Staged { entry, linked, wake } in staged.drain(..).chain(transfers.drain(..).map(of_transfer)) {
            // A link cannot span two system calls.
            if self.ring.submission().len() + 2 > SUBMISSIONS_MAX as usize {
                self.submit_rest()?;
                deferred = 0;
            }
            for entry in std::iter::once(entry).chain(linked) {
                // SAFETY: `start` and `stage_transfer` have demanded it.
                unsafe { self.ring.submission().push(&entry) }.expect("a full queue was submitted above");
            }
            deferred += usize::from(wake == Wake::Deferred);
        }
        (self.staged, self.staged_transfers) = (staged, transfers);
        Ok(deferred)
    }

    /// Empties the submission queue, without a sleep.
    fn submit_rest(&mut self) -> io::Result<()> {
        while !self.ring.submission().is_empty() {
            tolerate(self.ring.submit())?;
            self.collect();
        }
        Ok(())
    }

    /// Takes all completions.
    fn collect(&mut self) {
        while let Some(completion) = self.next_completion() {
            match completion.user_data() {
                IGNORED => {}
                TIMER => self.has_timer = false,
                key if key & TRANSFER != 0 => {
                    self.transfer_results.push_back((key as u32, completion.result()));
                    self.has_new_transfer_results = true;
                    self.to_wake.extend(self.transfer_waker.take());
                }
                key => self.on_completion(key as u32, &completion),
            }
        }
    }

    fn next_completion(&mut self) -> Option<cqueue::Entry> {
        self.ring.completion().next()
    }

    fn on_completion(&mut self, index: u32, completion: &cqueue::Entry) {
        let slot = &mut self.slots[index as usize];
        assert!(slot.is_pending, "the kernel has completed an operation twice");
        let first = *slot.result.get_or_insert(completion.result());
        self.to_wake.extend(slot.waker.take());
        if !cqueue::more(completion.flags()) {
            slot.is_pending = false;
            if let Some(on_end) = slot.on_end.take() {
                on_end(first, completion.result());
            }
            self.maybe_free(index);
        }
    }

    fn maybe_free(&mut self, index: u32) {
        let slot = &mut self.slots[index as usize];
        if !slot.has_task && !slot.is_pending {
            *slot = Slot { generation: slot.generation.wrapping_add(1), ..Slot::default() };
            self.free.push(index);
        }
    }
}

impl Drop for State {
    fn drop(&mut self) {
        // The kernel ends the operations of a closed ring later, and may use their memory until then.
        self.slots.drain(..).filter(|slot| slot.is_pending).for_each(std::mem::forget);
    }
}

/// An operation with its memory. Dropping it cancels it.
struct Operation<'a, T: 'static> {
    reactor: &'a Reactor,
    key: u64,
    /// `None`: the task has the result.
    memory: Option<T>,
}

impl<T: 'static> Operation<'_, T> {
    /// Waits for the first completion.
    async fn result(mut self) -> (io::Result<usize>, T) {
        let result = poll_fn(|context| {
            let slot = &mut self.reactor.0.borrow_mut().slots[self.key as u32 as usize];
            if slot.result.is_none() {
                slot.waker = Some(context.waker().clone());
            }
            slot.result.map_or(Poll::Pending, Poll::Ready)
        })
        .await;
        let memory = self.memory.take().expect("an operation has one result");
        (usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result)), memory)
    }
}

impl<T: 'static> Drop for Operation<'_, T> {
    fn drop(&mut self) {
        let (state, index) = (&mut *self.reactor.0.borrow_mut(), self.key as u32);
        let slot = &mut state.slots[index as usize];
        (slot.has_task, slot.waker) = (false, None);
        if slot.result.is_none() {
            if let Some(place) =
                state.staged.iter().position(|staged| staged.entry.get_user_data() == self.key)
            {
                state.staged.remove(place);
                slot.is_pending = false;
            } else {
                slot.abandoned = Some(Box::new(self.memory.take()));
                let entry = opcode::AsyncCancel::new(self.key).build().user_data(IGNORED);
                state.staged.push(Staged { entry, linked: None, wake: Wake::AtOnce });
                // A runtime that is being dropped cannot wake a task.
                if CURRENT.try_with(|current| current.borrow().is_some()) == Ok(true) {
                    state.wake_sleeper();
                }
            }
        }
        state.maybe_free(index);
    }
}

#[cfg(test)]
mod tests;
