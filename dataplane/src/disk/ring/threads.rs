//! Transfers by threads with blocking calls, for hosts without io_uring, and for discards.
//!
//! Each device has its own threads, so one that hangs delays no other. They run on the core of their shard.
//! Linux AIO would need no threads, but it blocks its caller whenever a file system allocates or a queue is full.
//!
//! Invariant: a result that the shard has not taken is followed by a signal, or is behind one that is.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::AsRawFd;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use super::{Transfer, TransferKind};
use crate::disk::device::FileDevice;
use crate::disk::eventfd::EventFd;

const STACK_BYTES: usize = 64 << 10;
/// `_IO(0x12, 119)` of linux/fs.h.
const BLKDISCARD: libc::Ioctl = 0x1277;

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

/// The threads of one device. They end when this is dropped.
struct Crew {
    /// `None` ends one thread.
    jobs: Arc<Channel<Option<Job>>>,
    count: usize,
}

impl Drop for Crew {
    fn drop(&mut self) {
        (0..self.count).for_each(|_| _ = self.jobs.push(None));
    }
}

pub(super) struct Threads {
    crews: BTreeMap<usize, Crew>,
    results: Arc<Channel<(u32, i32)>>,
    eventfd: EventFd,
}

impl Threads {
    /// The threads will signal results on `eventfd`.
    pub(super) fn new(eventfd: &EventFd) -> Self {
        Self { crews: BTreeMap::new(), results: Channel::new(), eventfd: eventfd.clone() }
    }

    /// Starts `count` threads for the device in a slot.
    pub(super) fn start(&mut self, slot: usize, device: &Arc<FileDevice>, count: usize) -> io::Result<()> {
        let crew = Crew { jobs: Channel::new(), count };
        for _ in 0..count {
            let (device, jobs) = (device.clone(), crew.jobs.clone());
            let (results, eventfd) = (self.results.clone(), self.eventfd.clone());
            let builder = std::thread::Builder::new().name(format!("device-{slot}")).stack_size(STACK_BYTES);
            builder.spawn(move || {
                let next = || jobs.wait().pop_front().flatten();
                while let Some(job) = next() {
                    if results.push((job.0.index, carry_out(&device, &job))) {
                        eventfd.signal();
                    }
                }
            })?;
        }
        self.crews.insert(slot, crew);
        Ok(())
    }

    /// Ends the threads of a slot, if it has any.
    pub(super) fn stop(&mut self, slot: usize) {
        self.crews.remove(&slot);
    }

    /// Starts a transfer.
    ///
    /// # Safety
    /// The memory of the transfer stays valid and unused until `next_result` has returned its end.
    pub(super) unsafe fn push(&mut self, transfer: Transfer) {
        match self.crews.get(&transfer.device) {
            Some(crew) => _ = crew.jobs.push(Some(Job(transfer))),
            None if self.results.push((transfer.index, -libc::EOPNOTSUPP)) => self.eventfd.signal(),
            None => {}
        }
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

/// Returns the bytes of the transfer, or a negative errno.
fn carry_out(file: &FileDevice, Job(transfer): &Job) -> i32 {
    let (descriptor, offset) = (file.as_raw_fd(), transfer.offset as libc::off_t);
    // SAFETY: the descriptor is open, and the caller of `Threads::push` guarantees the memory.
    let result = unsafe {
        match transfer.kind {
            TransferKind::Read { start, length } => libc::pread(descriptor, start.cast(), length, offset),
            TransferKind::Write(iovecs) => {
                libc::pwritev(descriptor, iovecs.cast(), iovecs.len() as i32, offset)
            }
            TransferKind::Flush => libc::fdatasync(descriptor) as isize,
            TransferKind::Discard { length } => {
                libc::ioctl(descriptor, BLKDISCARD, &[transfer.offset, length as u64]) as isize
            }
        }
    };
    // Linux transfers less than 2 GiB at once.
    if result >= 0 { result as i32 } else { -io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO) }
}
