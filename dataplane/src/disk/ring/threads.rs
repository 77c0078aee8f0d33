//! Transfers by threads with blocking calls, for hosts without io_uring.
//!
//! Each device has its own threads, so one that hangs delays no other. They run on the core of their shard.
//! Linux AIO would need no threads, but it blocks its caller whenever a file system allocates or a queue is full.
//!
//! Invariant: a result that the shard has not taken is followed by a signal, or is behind one that is.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use super::{Transfer, TransferKind};
use crate::disk::device::FileDevice;
use crate::disk::eventfd::EventFd;

/// The most transfers that a device sees at once.
const THREADS_PER_DEVICE: usize = 16;
const STACK_BYTES: usize = 64 << 10;

struct Job(Transfer);

// SAFETY: only the thread that has the job uses its memory, as `Threads::push` requires.
unsafe impl Send for Job {}

/// A queue between threads. Its length is bounded by the depth of the ring.
struct Channel<T> {
    items: Mutex<VecDeque<T>>,
    filled: Condvar,
}

impl<T> Channel<T> {
    fn new() -> Arc<Self> {
        Arc::new(Self { items: Mutex::default(), filled: Condvar::new() })
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<T>> {
        self.items.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the queue was empty.
    fn push(&self, item: T) -> bool {
        let mut items = self.lock();
        items.push_back(item);
        let was_empty = items.len() == 1;
        drop(items);
        self.filled.notify_one();
        was_empty
    }

    fn wait(&self) -> MutexGuard<'_, VecDeque<T>> {
        self.filled.wait_while(self.lock(), |items| items.is_empty()).unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) struct Threads {
    /// The jobs of each device. `None` ends one thread.
    jobs: Vec<Arc<Channel<Option<Job>>>>,
    results: Arc<Channel<(u32, i32)>>,
}

impl Threads {
    /// Starts all threads. They signal results on `eventfd`.
    pub(super) fn start(devices: &[&FileDevice], eventfd: &EventFd) -> io::Result<Self> {
        let threads =
            Self { jobs: devices.iter().map(|_| Channel::new()).collect(), results: Channel::new() };
        for (slot, (device, jobs)) in devices.iter().zip(&threads.jobs).enumerate() {
            let file = Arc::new(File::from(device.as_fd().try_clone_to_owned()?));
            for _ in 0..THREADS_PER_DEVICE {
                let (file, jobs) = (file.clone(), jobs.clone());
                let (results, eventfd) = (threads.results.clone(), eventfd.clone());
                let builder =
                    std::thread::Builder::new().name(format!("device-{slot}")).stack_size(STACK_BYTES);
                builder.spawn(move || {
                    let next = || jobs.wait().pop_front().flatten();
                    while let Some(job) = next() {
                        if results.push((job.0.index, carry_out(&file, &job))) {
                            eventfd.signal();
                        }
                    }
                })?;
            }
        }
        Ok(threads)
    }

    /// Starts a transfer.
    ///
    /// # Safety
    /// The memory of the transfer stays valid and unused until `next_result` has returned its end.
    pub(super) unsafe fn push(&mut self, transfer: Transfer) {
        self.jobs[transfer.device].push(Some(Job(transfer)));
    }

    /// The caller must take all results, or it gets no signal for later ones.
    pub(super) fn next_result(&mut self) -> Option<(u32, i32)> {
        self.results.lock().pop_front()
    }

    /// Blocks until a transfer has ended.
    pub(super) fn wait(&self) {
        drop(self.results.wait());
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        for jobs in &self.jobs {
            for _ in 0..THREADS_PER_DEVICE {
                jobs.push(None);
            }
        }
    }
}

/// Returns the bytes of the transfer, or a negative errno.
fn carry_out(file: &File, Job(transfer): &Job) -> i32 {
    let (descriptor, offset) = (file.as_raw_fd(), transfer.offset as libc::off_t);
    // SAFETY: the descriptor is open, and the caller of `Threads::push` guarantees the memory.
    let result = unsafe {
        match transfer.kind {
            TransferKind::Read { start, length } => libc::pread(descriptor, start.cast(), length, offset),
            TransferKind::Write(iovecs) => {
                libc::pwritev(descriptor, iovecs.cast(), iovecs.len() as i32, offset)
            }
            TransferKind::Flush => libc::fdatasync(descriptor) as isize,
        }
    };
    // Linux transfers less than 2 GiB at once.
    if result >= 0 { result as i32 } else { -io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO) }
}
