//! The device ring of one shard: carries out [`DiskAction`]s with io_uring.
//!
//! The ring of the runtime has no registered buffers and files, so devices have a second ring.
//! The shard queues actions during its turn.
//! At the end of the turn, `flush_submissions` enters the kernel once.
//! An eventfd wakes a task of the runtime when operations complete.
//! The ring knows devices by their slot number. It knows no store and no format.
//!
//! Invariants
//! - The ring owns every buffer of an operation until the kernel has completed the operation.
//! - Every action ends in exactly one completion.
//! - A partial transfer continues with the rest. A transfer that moves nothing is an error.
//! - The kernel has at most `depth` operations of each device, so a slow device does not block the others.
//! - The completion queue has twice as many entries as the kernel can have operations, so it never overflows.
//!
//! The ring uses COOP_TASKRUN: completions are posted whenever this thread enters the kernel.
//! The thread does that for its sockets anyway, so completions need no system call of their own.
//! DEFER_TASKRUN would need one.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, RawFd};

use io_uring::{IoUring, Probe, opcode, squeue, types};
use xsan_protocol::error::Code;
use xsan_protocol::units::PAGE_SIZE;

use crate::disk::buffers::{Buffer, BufferMut, BufferPool};
use crate::disk::device::FileDevice;
use crate::disk::eventfd::EventFd;
use crate::disk::monoio_buffers::VECTORS_PER_WRITE_MAX as IOV_MAX;
use crate::disk::os;
use crate::io::{Device, DiskAction, DiskCompletion, DiskError, DiskOk};

/// Largest registration that the kernel accepts. A larger arena is registered in several parts.
const REGISTRATION_BYTES_MAX: usize = 1 << 30;
/// Most entries that the kernel allows for a ring.
const ENTRIES_MAX: usize = 32_768;

#[derive(Debug, thiserror::Error)]
pub enum RingError {
    #[error("io_uring is not available: {source}; it needs Linux 5.19 and kernel.io_uring_disabled = 0")]
    Unavailable { source: io::Error },
    #[error(
        "{bytes} bytes could not be registered with io_uring: {source}; the memlock limit is {limit} bytes: \
         set LimitMEMLOCK=infinity in the unit of the service, or lower dataplane.memory"
    )]
    Memory { bytes: usize, limit: u64, source: io::Error },
    #[error("the devices could not be registered with io_uring: {source}")]
    Devices { source: io::Error },
    #[error("io_uring refused submissions: {source}")]
    Submit { source: io::Error },
}

impl RingError {
    pub const fn code(&self) -> Code {
        match self {
            Self::Memory { .. } => Code::MemoryShort,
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
        _parts: Vec<Buffer>,
        /// The parts of the write that are not written yet.
        iovecs: Box<[libc::iovec]>,
        /// Number of completely written iovecs.
        next: usize,
        /// The registration that holds all parts, if there is one.
        registration: Option<u16>,
    },
    Flush,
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
    /// Number of system calls that submitted operations.
    pub enters: u64,
}

/// One registered part of an arena.
struct Registration {
    start: usize,
    end: usize,
}

/// State of one device.
struct Slot {
    bytes: u64,
    /// Operations that wait because `depth` operations of the device are in the kernel, in order.
    backlog: VecDeque<u32>,
    /// Number of operations in the submission queue or in the kernel.
    in_kernel: usize,
}

pub struct DiskRing {
    ring: IoUring,
    eventfd: EventFd,
    /// Most operations in the kernel for each device.
    depth: usize,
    slots: Vec<Slot>,
    registrations: Vec<Registration>,
    has_writev_fixed: bool,
    /// Operations by index, which is also the `user_data` of their ring entries.
    operations: Vec<Option<RingOperation>>,
    free: Vec<u32>,
    counters: RingCounters,
}

impl DiskRing {
    /// Creates a ring for `devices`, with up to `depth` operations of each device in the kernel.
    ///
    /// Actions name a device by its index in the list.
    /// Buffers of `pools` are registered.
    /// Other buffers work too, but the kernel must pin their pages for each operation.
    /// Call this on the thread that submits.
    ///
    /// # Errors
    /// 11 `MemoryShort`: the memlock limit is too low. 7 `Unsupported`: no io_uring. 209 `DeviceUnusable`.
    pub fn new(
        devices: &[&FileDevice],
        pools: &[&'static BufferPool],
        depth: u32,
    ) -> Result<Self, RingError> {
        let unavailable = |source| RingError::Unavailable { source };
        let depth = (depth as usize).min(ENTRIES_MAX / devices.len().max(1));
        let entries = (depth * devices.len().max(1)).next_power_of_two() as u32;
        let ring = IoUring::builder()
            .setup_coop_taskrun()
            .setup_taskrun_flag()
            .setup_single_issuer()
            .setup_submit_all()
            .setup_cqsize(entries * 2)
            .build(entries)
            .or_else(|error| match error.raw_os_error() {
                // Kernels before 6.0 do not support SINGLE_ISSUER.
                Some(libc::EINVAL) => IoUring::builder().setup_cqsize(entries * 2).build(entries),
                _ => Err(error),
            })
            .map_err(unavailable)?;
        let eventfd = EventFd::new().map_err(unavailable)?;
        ring.submitter().register_eventfd(eventfd.as_raw_fd()).map_err(unavailable)?;
        let fds: Vec<RawFd> = devices.iter().map(|device| device.as_raw_fd()).collect();
        // A shard may have no store, but the kernel refuses an empty list.
        if !fds.is_empty() {
            ring.submitter().register_files(&fds).map_err(|source| RingError::Devices { source })?;
        }
        let registrations = register_arenas(&ring, pools)?;
        let mut probe = Probe::new();
        let probed = ring.submitter().register_probe(&mut probe).is_ok();
        Ok(Self {
            ring,
            eventfd,
            depth,
            slots: devices
                .iter()
                .map(|device| Slot { bytes: device.size_bytes(), backlog: VecDeque::new(), in_kernel: 0 })
                .collect(),
            registrations,
            has_writev_fixed: probed && probe.is_supported(opcode::WritevFixed::CODE),
            operations: Vec::new(),
            free: Vec::new(),
            counters: RingCounters::default(),
        })
    }

    /// The eventfd that signals completions, for one waiting task.
    pub fn eventfd(&self) -> &EventFd {
        &self.eventfd
    }

    /// Number of submitted operations that are not completed.
    pub fn in_flight(&self) -> usize {
        self.operations.len() - self.free.len()
    }

    pub fn counters(&self) -> RingCounters {
        self.counters
    }

    /// Queues `action` for the device with index `device`. The kernel sees it at `flush_submissions`.
    ///
    /// # Panics
    /// Panics for partial pages, for a range past the device's end, and for an unknown device.
    pub fn submit(&mut self, device: usize, action: DiskAction) {
        let (id, offset, length, work) = match action {
            DiskAction::Read { id, offset, buffer, .. } => (id, offset, buffer.len(), Work::Read(buffer)),
            DiskAction::Write { id, offset, parts, .. } => {
                let (work, length) = self.write_work(parts);
                (id, offset, length, work)
            }
            DiskAction::Flush { id, .. } => {
                assert!(device < self.slots.len());
                (id, 0, 0, Work::Flush)
            }
        };
        let submitted_ns = os::boottime_ns();
        let operation = RingOperation { device, id, submitted_ns, offset, length, done: 0, work };
        if !matches!(operation.work, Work::Flush) {
            assert!(operation.offset.is_multiple_of(PAGE_SIZE as u64));
            assert!(operation.length > 0 && operation.length.is_multiple_of(PAGE_SIZE));
            let end = operation.offset + operation.length as u64;
            assert!(end <= self.slots[device].bytes, "{end} is past the end of device {device}");
        }
        let index = self.free.pop().unwrap_or_else(|| {
            self.operations.push(None);
            u32::try_from(self.operations.len() - 1).expect("memory ends before 2^32 operations")
        });
        self.operations[index as usize] = Some(operation);
        self.slots[device].backlog.push_back(index);
    }

    /// Submits queued operations to the kernel, up to `depth` for each device, with one system call.
    ///
    /// Makes no system call if there is nothing to submit. The rest is submitted in a later turn.
    ///
    /// # Errors
    /// The ring is broken. Operations in flight may never complete.
    pub fn flush_submissions(&mut self) -> Result<(), RingError> {
        for slot in 0..self.slots.len() {
            while self.slots[slot].in_kernel < self.depth
                && let Some(index) = self.slots[slot].backlog.pop_front()
            {
                let entry = self.entry(index);
                // SAFETY: the operation owns the memory of the entry until it completes.
                // The iovecs are boxed and change only then.
                let pushed = unsafe { self.ring.submission().push(&entry) };
                pushed.expect("the queue has `depth` entries for each device, and fewer are in the kernel");
                self.slots[slot].in_kernel += 1;
            }
        }
        if self.ring.submission().is_empty() {
            return Ok(());
        }
        self.enter()
    }

    /// Appends the completed operations to `out`. Does not enter the kernel.
    pub fn completions(&mut self, out: &mut Vec<Completed>) {
        loop {
            let next = self.ring.completion().next();
            let Some(entry) = next else { break };
            let index = u32::try_from(entry.user_data()).expect("user_data is the index of an operation");
            let operation = self.operations[index as usize].as_ref().expect("the operation is in flight");
            self.slots[operation.device].in_kernel -= 1;
            if let Some(completed) = self.on_result(index, entry.result()) {
                out.push(completed);
            }
        }
    }

    /// Waits until everything submitted has completed.
    ///
    /// # Errors
    /// The ring is broken.
    pub fn drain(&mut self, out: &mut Vec<Completed>) -> Result<(), RingError> {
        while self.in_flight() > 0 {
            self.flush_submissions()?;
            match self.ring.submit_and_wait(1) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(source) => return Err(RingError::Submit { source }),
            }
            self.completions(out);
        }
        Ok(())
    }

    fn enter(&mut self) -> Result<(), RingError> {
        self.counters.enters += 1;
        loop {
            match self.ring.submit() {
                Ok(_) if self.ring.submission().is_empty() => return Ok(()),
                Ok(_) => {}
                Err(error) => match error.raw_os_error() {
                    // EAGAIN and EBUSY mean that the kernel has no memory for requests at the moment.
                    Some(libc::EINTR | libc::EAGAIN | libc::EBUSY) => {}
                    _ => return Err(RingError::Submit { source: error }),
                },
            }
        }
    }

    /// The registration that holds all `length` bytes at `start`.
    fn registration(&self, start: *const u8, length: usize) -> Option<u16> {
        let (start, end) = (start as usize, start as usize + length);
        let found = self.registrations.iter().position(|part| part.start <= start && end <= part.end);
        found.map(|index| index as u16)
    }

    fn write_work(&self, parts: Vec<Buffer>) -> (Work, usize) {
        let mut iovecs: Vec<libc::iovec> = Vec::with_capacity(parts.len());
        let mut length = 0;
        let mut registrations = parts.first().and_then(|part| self.registration(part.as_ptr(), part.len()));
        for part in &parts {
            assert!(
                part.len().is_multiple_of(PAGE_SIZE) && (part.as_ptr() as usize).is_multiple_of(PAGE_SIZE)
            );
            length += part.len();
            if self.registration(part.as_ptr(), part.len()) != registrations {
                registrations = None;
            }
            match iovecs.last_mut() {
                // Parts that are adjacent in the arena become one transfer.
                Some(last) if last.iov_base as usize + last.iov_len == part.as_ptr() as usize => {
                    last.iov_len += part.len();
                }
                _ => iovecs
                    .push(libc::iovec { iov_base: part.as_ptr().cast_mut().cast(), iov_len: part.len() }),
            }
        }
        let iovecs = iovecs.into_boxed_slice();
        (Work::Write { _parts: parts, iovecs, next: 0, registration: registrations }, length)
    }

    /// Builds the ring entry for the rest of an operation.
    fn entry(&mut self, index: u32) -> squeue::Entry {
        let operation = self.operations[index as usize].as_mut().expect("the operation is in flight");
        let file = types::Fixed(operation.device as u32);
        let offset = operation.offset + operation.done as u64;
        let entry = match &mut operation.work {
            Work::Flush => opcode::Fsync::new(file).flags(types::FsyncFlags::DATASYNC).build(),
            Work::Read(buffer) => {
                let rest = &mut buffer[operation.done..];
                let (start, length) = (rest.as_mut_ptr(), rest.len());
                match self.registration(start, length) {
                    Some(registration) => opcode::ReadFixed::new(file, start, length as u32, registration)
                        .offset(offset)
                        .build(),
                    None => opcode::Read::new(file, start, length as u32).offset(offset).build(),
                }
            }
            Work::Write { iovecs, next, registration, .. } => {
                let rest = &iovecs[*next..];
                let count = rest.len().min(IOV_MAX) as u32;
                let (start, length) = (rest[0].iov_base.cast::<u8>().cast_const(), rest[0].iov_len as u32);
                match (rest.len(), *registration) {
                    (1, Some(index)) => {
                        opcode::WriteFixed::new(file, start, length, index).offset(offset).build()
                    }
                    (1, None) => opcode::Write::new(file, start, length).offset(offset).build(),
                    (_, Some(index)) if self.has_writev_fixed => {
                        opcode::WritevFixed::new(file, rest.as_ptr(), count, index).offset(offset).build()
                    }
                    _ => opcode::Writev::new(file, rest.as_ptr(), count).offset(offset).build(),
                }
            }
        };
        entry.user_data(u64::from(index))
    }

    /// Completes the operation, or queues its remainder after a short transfer.
    fn on_result(&mut self, index: u32, result: i32) -> Option<Completed> {
        let operation = self.operations[index as usize].as_mut().expect("the operation is in flight");
        let backlog = &mut self.slots[operation.device].backlog;
        let is_flush = matches!(operation.work, Work::Flush);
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
        let operation = self.operations[index as usize].take().expect("the operation was found above");
        self.free.push(index);
        let length = operation.length as u64;
        let result = match (failed, operation.work) {
            (Some(errno), _) => {
                self.counters.failures += 1;
                Err(DiskError { errno })
            }
            (None, Work::Read(buffer)) => {
                self.counters.reads += 1;
                self.counters.read_bytes += length;
                Ok(DiskOk::Read(buffer))
            }
            (None, Work::Write { .. }) => {
                self.counters.writes += 1;
                self.counters.written_bytes += length;
                Ok(DiskOk::Written)
            }
            (None, Work::Flush) => {
                self.counters.flushes += 1;
                Ok(DiskOk::Flushed)
            }
        };
        let took_ns = os::boottime_ns().saturating_sub(operation.submitted_ns);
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

fn register_arenas(ring: &IoUring, pools: &[&'static BufferPool]) -> Result<Vec<Registration>, RingError> {
    let mut registrations = Vec::new();
    for (base, bytes) in pools.iter().map(|pool| pool.arena()) {
        for skip in (0..bytes).step_by(REGISTRATION_BYTES_MAX) {
            let start = base as usize + skip;
            registrations
                .push(Registration { start, end: start + (bytes - skip).min(REGISTRATION_BYTES_MAX) });
        }
    }
    if registrations.is_empty() {
        return Ok(registrations);
    }
    let iovecs: Vec<libc::iovec> = registrations
        .iter()
        .map(|part| libc::iovec {
            iov_base: std::ptr::with_exposed_provenance_mut(part.start),
            iov_len: part.end - part.start,
        })
        .collect();
    let bytes = iovecs.iter().map(|iovec| iovec.iov_len).sum();
    // SAFETY: arenas are never unmapped, so the registration stays valid.
    let registered = unsafe { ring.submitter().register_buffers(&iovecs) };
    registered.map_err(|source| RingError::Memory { bytes, limit: os::memlock_limit(), source })?;
    Ok(registrations)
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
