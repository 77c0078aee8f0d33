//! The device ring of one shard: carries out [`DiskAction`]s with io_uring (`uring`), or else with `threads`.
//!
//! The shard queues actions during its turn.
//! At the end of the turn, `flush_submissions` passes them on, to the shard's reactor or to the threads.
//! The ring knows regions of devices by their slot number, and encrypts for them. It knows no store and no format.
//! Discards have no operation in io_uring before Linux 6.12, so threads carry them out.
//!
//! Invariants
//! - The ring owns every buffer of an operation until the kernel has completed the operation.
//! - Every action ends in exactly one completion.
//! - A partial transfer continues with the rest. A transfer that moves nothing is an error.
//! - After a failure of a device, no write or flush of a store that was open on it succeeds.
//! - The kernel has at most `depth` operations of each region, so a slow device does not block the others.

mod encrypted;
mod threads;
mod uring;

use std::collections::VecDeque;
use std::io;
use std::rc::Rc;

use xsan_common::host;
use xsan_formats::disk::superblock::OFFSETS;
use xsan_formats::error::Code;
use xsan_formats::units::PAGE_SIZE;

use crate::disk::buffers::{BufferMut, BufferPool};
use crate::disk::eventfd::EventFd;
use crate::disk::monoio_buffers::VECTORS_PER_WRITE_MAX as IOV_MAX;
use crate::disk::os;
use crate::disk::reactor::Reactor;
use crate::disk::region::Region;
use crate::disk::runtime::spawn;
use crate::io::{DiskAction, DiskCompletion, DiskError, DiskOk, Parts};
use encrypted::{Chunk, Chunks};
use threads::Threads;
use uring::Uring;

/// Most operations of all regions in the kernel.
const IN_KERNEL_MAX: usize = 4096;
/// Most regions. A store has up to three.
const SLOTS_MAX: usize = 512;
/// The most transfers that a region sees at once, without io_uring.
const THREADS_PER_REGION: usize = 16;

#[derive(Debug, thiserror::Error)]
pub enum RingError {
    #[error(
        "the queues for I/O cannot be created: {source}{}",
        in_container("; start the container with the seccomp profile deploy/seccomp.json")
    )]
    Unavailable { source: io::Error },
    #[error("the devices could not be registered with io_uring: {source}")]
    Devices { source: io::Error },
    #[error("io_uring refused submissions: {source}")]
    Submit { source: io::Error },
}

fn in_container(remedy: &str) -> &str {
    if host::is_container() { remedy } else { "" }
}

impl RingError {
    pub const fn code(&self) -> Code {
        match self {
            Self::Unavailable { .. } => Code::Unsupported,
            Self::Devices { .. } => Code::DeviceUnusable,
            Self::Submit { .. } => Code::Internal,
        }
    }
}

/// The data that an operation transfers. The operation owns it until it is completed.
enum Work {
    Read(BufferMut),
    Write {
        /// Keeps the memory allocated that `iovecs` points to.
        _parts: Parts,
        /// The same for an encrypted write.
        chunks: Vec<Box<Chunk>>,
        /// The parts of the write that are not written yet.
        iovecs: Vec<libc::iovec>,
        /// Number of completely written iovecs.
        next: usize,
    },
    Flush,
    Discard,
}

struct RingOperation {
    device: usize,
    id: u64,
    submitted_ns: u64,
    /// Device offset and length of the whole operation; both are 0 for a flush.
    offset: u64,
    length: usize,
    done: usize,
    work: Work,
    /// After a failed read: its error, and the index of the superblock that is read instead.
    probe: Option<(i32, usize)>,
}

/// A completed operation, with the slot of its device and its duration.
#[derive(Debug)]
pub struct Completed {
    pub slot: usize,
    pub took_ns: u64,
    pub completion: DiskCompletion,
}

/// Counters of completed operations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RingCounters {
    pub reads: u64,
    pub read_bytes: u64,
    pub writes: u64,
    pub written_bytes: u64,
    pub flushes: u64,
    pub failures: u64,
}

/// One request to the kernel: the rest of an operation. Its memory belongs to that operation.
#[derive(Clone, Copy)]
struct Transfer {
    /// The index of the operation.
    index: u32,
    device: usize,
    offset: u64,
    kind: TransferKind,
}

#[derive(Clone, Copy)]
enum TransferKind {
    Read {
        start: *mut u8,
        length: usize,
    },
    /// At least one iovec, and at most `IOV_MAX`.
    Write(*const [libc::iovec]),
    Flush,
    Discard {
        length: usize,
    },
}

/// Carries out transfers. Each ends with the index of its operation, and with its bytes or a negative errno.
enum Queue {
    Uring(Uring),
    Threads(Threads),
}

/// State of one region.
#[derive(Default)]
struct Slot {
    /// `None`: the slot is free.
    region: Option<Region>,
    /// The slot is free as soon as its operations have completed.
    is_retired: bool,
    /// Operations that wait because `depth` operations of the device are in the kernel, in order.
    backlog: VecDeque<u32>,
    /// Number of operations in the submission queue or in the kernel.
    in_kernel: usize,
}

pub struct DiskRing {
    queue: Queue,
    eventfd: EventFd,
    /// Most operations in the kernel for each region.
    depth: usize,
    discards: Threads,
    discards_in_flight: usize,
    chunks: Chunks,
    /// Those of completed writes. They keep their memory for later ones.
    spare_iovecs: Vec<Vec<libc::iovec>>,
    has_retired: bool,
    /// The time of the first `submit` since `flush_submissions`.
    turn_ns: Option<u64>,
    slots: Vec<Slot>,
    /// Operations by index.
    operations: Vec<Option<RingOperation>>,
    free: Vec<u32>,
    counters: RingCounters,
}

impl DiskRing {
    /// Creates a ring without regions. The kernel gets up to `depth` operations of each region.
    ///
    /// With a reactor, the buffers of `pools` are registered, if the kernel can lock them.
    /// Other buffers work too, but the kernel must pin their pages for each operation.
    /// Call this on the thread that submits.
    ///
    /// # Errors
    /// 7 `Unsupported`.
    pub fn new(
        reactor: Option<Rc<Reactor>>,
        pools: &[&'static BufferPool],
        depth: u32,
    ) -> Result<Self, RingError> {
        let eventfd = EventFd::new().map_err(|source| RingError::Unavailable { source })?;
        let queue = match reactor {
            Some(reactor) => Queue::Uring(Uring::new(reactor, pools)?),
            None => Queue::Threads(Threads::new(&eventfd)),
        };
        Ok(Self {
            queue,
            discards: Threads::new(&eventfd),
            discards_in_flight: 0,
            eventfd,
            depth: depth as usize,
            chunks: Chunks::default(),
            spare_iovecs: Vec::new(),
            has_retired: false,
            turn_ns: None,
            slots: Vec::new(),
            operations: Vec::new(),
            free: Vec::new(),
            counters: RingCounters::default(),
        })
    }

    /// Why the kernel has refused to lock the buffers.
    pub fn unlocked(&self) -> Option<&str> {
        match &self.queue {
            Queue::Uring(uring) => uring.unlocked.as_deref(),
            Queue::Threads(_) => None,
        }
    }

    /// Adds a region, and returns the slot by which actions name it.
    ///
    /// # Errors
    /// 209 `DeviceUnusable`.
    pub fn add(&mut self, region: Region) -> Result<usize, RingError> {
        let slot = self.slots.iter().position(|slot| slot.region.is_none()).unwrap_or(self.slots.len());
        let file = region.file();
        let added = match &mut self.queue {
            _ if slot == SLOTS_MAX => {
                Err(io::Error::other("the shard has too many devices; give the node more cores"))
            }
            Queue::Uring(uring) => uring.set_device(slot, Some(file)),
            Queue::Threads(threads) => threads.start(slot, file, THREADS_PER_REGION),
        };
        let added =
            added.and_then(|()| if file.can_discard() { self.discards.start(slot, file, 1) } else { Ok(()) });
        added.map_err(|source| RingError::Devices { source })?;
        self.slots.resize_with(self.slots.len().max(slot + 1), Slot::default);
        self.slots[slot].region = Some(region);
        Ok(slot)
    }

    /// Removes a region when its operations have completed. It must get no more.
    pub fn retire(&mut self, slot: usize) {
        (self.slots[slot].is_retired, self.has_retired) = (true, true);
    }

    /// The region of a slot, if it [has failed](Region::has_failed).
    pub fn failed_region(&self, slot: usize) -> Option<&Region> {
        self.slots[slot].region.as_ref().filter(|region| region.has_failed())
    }

    /// Whether a retired region may still have operations.
    pub const fn has_retired(&self) -> bool {
        self.has_retired
    }

    fn free_retired_slots(&mut self) {
        for (number, slot) in self.slots.iter_mut().enumerate() {
            if !slot.is_retired || slot.in_kernel > 0 || !slot.backlog.is_empty() {
                continue;
            }
            *slot = Slot::default();
            self.discards.stop(number);
            match &mut self.queue {
                // After an error the device stays open until its slot is used again.
                Queue::Uring(uring) => drop(uring.set_device(number, None)),
                Queue::Threads(threads) => threads.stop(number),
            }
        }
        self.has_retired = self.slots.iter().any(|slot| slot.is_retired);
    }

    /// Starts tasks that call `on_completions` whenever operations have completed. Call it once.
    ///
    /// # Errors
    /// No file descriptor is free.
    pub fn watch(&self, on_completions: impl Fn() + Clone + 'static) -> Result<(), RingError> {
        if let Queue::Uring(uring) = &self.queue {
            let (reactor, on_completions) = (Rc::clone(&uring.reactor), on_completions.clone());
            spawn(async move {
                loop {
                    reactor.transfer_ended().await;
                    on_completions();
                }
            });
        }
        let mut threads = self.eventfd.waiter().map_err(|source| RingError::Unavailable { source })?;
        spawn(async move {
            loop {
                threads.wait().await.expect("the runtime reads an eventfd");
                on_completions();
            }
        });
        Ok(())
    }

    /// Number of submitted operations that are not completed.
    pub fn in_flight(&self) -> usize {
        self.operations.len() - self.free.len()
    }

    pub fn counters(&self) -> RingCounters {
        self.counters
    }

    /// Queues `action` for the region in slot `device`. It waits for `flush_submissions`.
    ///
    /// # Panics
    /// Panics for partial pages, for a range past the region's end, and for an unknown slot.
    pub fn submit(&mut self, device: usize, action: DiskAction) {
        let region = self.slots[device].region.as_ref().expect("the slot has a region");
        let (id, offset, length, work) = match action {
            DiskAction::Read { id, offset, buffer, .. } => (id, offset, buffer.len(), Work::Read(buffer)),
            DiskAction::Write { id, offset, parts, .. } if region.cipher().is_some() => {
                let (chunks, iovecs) = self.chunks.encrypt(region, offset, &parts);
                let length = parts.iter().map(|part| part.len()).sum();
                (id, offset, length, Work::Write { _parts: parts, chunks, iovecs, next: 0 })
            }
            DiskAction::Write { id, offset, parts, .. } => {
                let (work, length) = write_work(parts, self.spare_iovecs.pop().unwrap_or_default());
                (id, offset, length, work)
            }
            DiskAction::Flush { id, .. } => (id, 0, 0, Work::Flush),
            DiskAction::Discard { id, offset, bytes, .. } => (id, offset, bytes as usize, Work::Discard),
        };
        if !matches!(work, Work::Flush) {
            assert!(offset.is_multiple_of(PAGE_SIZE as u64));
            assert!(length > 0 && length.is_multiple_of(PAGE_SIZE));
        }
        let (offset, submitted_ns) =
            (region.device_offset(offset, length), *self.turn_ns.get_or_insert_with(os::boottime_ns));
        let operation =
            RingOperation { device, id, submitted_ns, offset, length, done: 0, work, probe: None };
        let index = self.free.pop().unwrap_or_else(|| {
            self.operations.push(None);
            u32::try_from(self.operations.len() - 1).expect("memory ends before 2^32 operations")
        });
        self.operations[index as usize] = Some(operation);
        self.slots[device].backlog.push_back(index);
    }

    /// Passes on queued operations, up to `depth` for each device. The rest waits for a later turn.
    pub fn flush_submissions(&mut self) {
        self.turn_ns = None;
        let depth = self.depth.min(IN_KERNEL_MAX / self.slots.len().max(1));
        for slot in 0..self.slots.len() {
            while self.slots[slot].in_kernel < depth
                && let Some(index) = self.slots[slot].backlog.pop_front()
            {
                let operation = self.operations[index as usize].as_mut().expect("the operation is in flight");
                let transfer = operation.rest(index);
                // SAFETY: the operation owns the memory of the transfer until it completes.
                // The iovecs are on the heap and change only then.
                unsafe {
                    match &mut self.queue {
                        _ if matches!(transfer.kind, TransferKind::Discard { .. }) => {
                            self.discards_in_flight += 1;
                            self.discards.push(transfer);
                        }
                        Queue::Uring(uring) => uring.push(transfer),
                        Queue::Threads(threads) => threads.push(transfer),
                    }
                }
                self.slots[slot].in_kernel += 1;
            }
        }
    }

    /// Appends the completed operations to `out`. Does not enter the kernel.
    pub fn completions(&mut self, out: &mut Vec<Completed>) {
        self.completions_while(out, |_| true);
    }

    /// Like `completions`, but it stops behind an operation for which `goes_on` is false. Returns whether it has.
    pub fn completions_while(
        &mut self,
        out: &mut Vec<Completed>,
        mut goes_on: impl FnMut(&Completed) -> bool,
    ) -> bool {
        let (mut now_ns, mut has_stopped) = (None, false);
        while !has_stopped && let Some((index, result)) = self.next_result() {
            let operation = self.operations[index as usize].as_ref().expect("the operation is in flight");
            self.slots[operation.device].in_kernel -= 1;
            let completed = self.on_result(index, result, *now_ns.get_or_insert_with(os::boottime_ns));
            has_stopped = completed.as_ref().is_some_and(|one| !goes_on(one));
            out.extend(completed);
        }
        if self.has_retired {
            self.free_retired_slots();
        }
        has_stopped
    }

    fn next_result(&mut self) -> Option<(u32, i32)> {
        // Discards come first, because a caller may stop before the queue is empty.
        if self.discards_in_flight > 0
            && let Some(result) = self.discards.next_result()
        {
            self.discards_in_flight -= 1;
            return Some(result);
        }
        match &mut self.queue {
            Queue::Uring(uring) => uring.reactor.next_transfer_result(),
            Queue::Threads(threads) => threads.next_result(),
        }
    }

    /// Waits until everything submitted has completed.
    ///
    /// # Errors
    /// The ring is broken.
    pub fn drain(&mut self, out: &mut Vec<Completed>) -> Result<(), RingError> {
        while self.in_flight() > 0 {
            self.flush_submissions();
            match &mut self.queue {
                _ if self.discards_in_flight > 0 => self.discards.wait(),
                Queue::Uring(uring) => uring.wait()?,
                Queue::Threads(threads) => threads.wait(),
            }
            self.completions(out);
        }
        Ok(())
    }

    /// Completes the operation, or queues its remainder after a short transfer.
    fn on_result(&mut self, index: u32, result: i32, now_ns: u64) -> Option<Completed> {
        let operation = self.operations[index as usize].as_mut().expect("the operation is in flight");
        let backlog = &mut self.slots[operation.device].backlog;
        let is_flush = matches!(operation.work, Work::Flush | Work::Discard);
        let failed = match result {
            _ if result == -libc::EINTR || result == -libc::EAGAIN => {
                backlog.push_back(index);
                return None;
            }
            ..0 => Some(-result),
            // The device ended early, or the transfer stopped within a page.
            // O_DIRECT cannot continue within a page.
            _ if !is_flush && (result == 0 || !(result as usize).is_multiple_of(PAGE_SIZE)) => {
                Some(libc::EIO)
            }
            moved if !is_flush => {
                operation.done += moved as usize;
                assert!(operation.done <= operation.length);
                if let Work::Write { iovecs, next, .. } = &mut operation.work {
                    *next += advance(&mut iovecs[*next..], moved as usize);
                }
                if operation.done < operation.length {
                    backlog.push_back(index);
                    return None;
                }
                None
            }
            _ => None,
        };
        if failed.is_some_and(|errno| operation.maybe_probe(errno)) {
            backlog.push_back(index);
            return None;
        }
        let failed = match operation.probe {
            Some(_) if failed.is_some() => Some(DiskError::DISCONNECTED.errno),
            Some((errno, _)) => Some(errno),
            None => failed,
        };
        let region = self.slots[operation.device].region.as_ref().expect("the slot has a region");
        let is_stored = matches!(operation.work, Work::Write { .. } | Work::Flush);
        match failed {
            Some(errno) if errno == DiskError::DISCONNECTED.errno => region.file().on_failure(errno),
            Some(errno) if is_stored => region.on_failure(errno),
            _ => {}
        }
        let failed = failed.or((is_stored && region.has_failed()).then_some(libc::EIO));
        let operation = self.operations[index as usize].take().expect("the operation was found above");
        self.free.push(index);
        let length = operation.length as u64;
        let result = match (failed, operation.work) {
            (Some(errno), _) => {
                self.counters.failures += 1;
                Err(DiskError { errno })
            }
            (None, Work::Read(mut buffer)) => {
                if region.cipher().is_some() {
                    region.decrypt(operation.offset - region.extent().offset, &mut buffer);
                }
                self.counters.reads += 1;
                self.counters.read_bytes += length;
                Ok(DiskOk::Read(buffer))
            }
            (None, Work::Discard) => Ok(DiskOk::Discarded),
            (None, Work::Write { chunks, iovecs, .. }) => {
                self.spare_iovecs.extend(chunks.is_empty().then_some(iovecs));
                self.chunks.put_back(chunks);
                self.counters.writes += 1;
                self.counters.written_bytes += length;
                Ok(DiskOk::Written)
            }
            (None, Work::Flush) => {
                self.counters.flushes += 1;
                Ok(DiskOk::Flushed)
            }
        };
        let took_ns = now_ns.saturating_sub(operation.submitted_ns);
        let completion = DiskCompletion { id: operation.id, result };
        Some(Completed { slot: operation.device, took_ns, completion })
    }
}

impl Drop for DiskRing {
    fn drop(&mut self) {
        // The kernel may still write to these buffers, so they must not return to the pool.
        if self.drain(&mut Vec::new()).is_err() {
            std::mem::take(&mut self.operations).into_iter().for_each(std::mem::forget);
        }
    }
}

impl RingOperation {
    /// Turns a failed read into one of the next superblock, and returns whether one was left.
    ///
    /// The kernel reports EIO for a bad sector and for a disconnected disk. Only the first is damage of the data.
    fn maybe_probe(&mut self, errno: i32) -> bool {
        let (errno, next) = self.probe.map_or((errno, 0), |(first, index)| (first, index + 1));
        let (Work::Read(buffer), Some(offset)) = (&mut self.work, OFFSETS.get(next)) else { return false };
        buffer.set_length(PAGE_SIZE);
        (self.offset, self.length, self.done, self.probe) = (*offset, PAGE_SIZE, 0, Some((errno, next)));
        true
    }

    fn rest(&mut self, index: u32) -> Transfer {
        let kind = match &mut self.work {
            Work::Flush => TransferKind::Flush,
            Work::Discard => TransferKind::Discard { length: self.length },
            Work::Read(buffer) => {
                let rest = &mut buffer[self.done..];
                TransferKind::Read { start: rest.as_mut_ptr(), length: rest.len() }
            }
            Work::Write { iovecs, next, .. } => {
                TransferKind::Write(&raw const iovecs[*next..iovecs.len().min(*next + IOV_MAX)])
            }
        };
        Transfer { index, device: self.device, offset: self.offset + self.done as u64, kind }
    }
}

fn write_work(parts: Parts, mut iovecs: Vec<libc::iovec>) -> (Work, usize) {
    iovecs.clear();
    let mut length = 0;
    for part in &parts {
        assert!(part.len().is_multiple_of(PAGE_SIZE) && (part.as_ptr() as usize).is_multiple_of(PAGE_SIZE));
        length += part.len();
        match iovecs.last_mut() {
            // Parts that are adjacent in the arena become one transfer.
            Some(last) if last.iov_base as usize + last.iov_len == part.as_ptr() as usize => {
                last.iov_len += part.len();
            }
            _ => iovecs.push(libc::iovec { iov_base: part.as_ptr().cast_mut().cast(), iov_len: part.len() }),
        }
    }
    (Work::Write { _parts: parts, chunks: Vec::new(), iovecs, next: 0 }, length)
}

/// Removes `count` transferred bytes from the front of `iovecs`. Returns the number of completed iovecs.
///
/// # Panics
/// Panics if `count` is more than the list holds.
fn advance(iovecs: &mut [libc::iovec], mut count: usize) -> usize {
    let mut done = 0;
    while count > 0 {
        let first = &mut iovecs[done];
        let taken = count.min(first.iov_len);
        first.iov_base = first.iov_base.cast::<u8>().wrapping_add(taken).cast();
        first.iov_len -= taken;
        count -= taken;
        if first.iov_len == 0 {
            done += 1;
        }
    }
    done
}

#[cfg(test)]
mod tests;
