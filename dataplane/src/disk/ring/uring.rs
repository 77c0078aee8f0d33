//! Transfers through the shard's io_uring (`disk::reactor`), with registered buffers and files.
//!
//! Without the registration, small writes at depth 32 take 7 to 25 % more CPU time.

use std::io;
use std::os::fd::AsRawFd;
use std::rc::Rc;

use io_uring::{Probe, opcode, types};
use xsan_common::config::size::Amount;
use xsan_common::host;

use super::{RingError, SLOTS_MAX, Transfer, TransferKind};
use crate::disk::buffers::BufferPool;
use crate::disk::device::FileDevice;
use crate::disk::os;
use crate::disk::reactor::Reactor;

/// Largest registration that the kernel accepts. A larger arena is registered in several parts.
const REGISTRATION_BYTES_MAX: usize = 1 << 30;

/// One registered part of an arena.
struct Registration {
    start: usize,
    end: usize,
}

pub(super) struct Uring {
    pub(super) reactor: Rc<Reactor>,
    registrations: Vec<Registration>,
    /// Why the buffers are not registered.
    pub(super) unlocked: Option<String>,
    has_writev_fixed: bool,
}

impl Uring {
    /// Registers the buffers, and room for devices. A reactor can do that once.
    pub(super) fn new(reactor: Rc<Reactor>, pools: &[&'static BufferPool]) -> Result<Self, RingError> {
        let registered = reactor.register(|ring| ring.register_files_sparse(SLOTS_MAX as u32));
        registered.map_err(|source| RingError::Devices { source })?;
        let (registrations, unlocked) = match register_arenas(&reactor, pools) {
            Ok(registrations) => (registrations, None),
            Err(error) => (Vec::new(), Some(why_unlocked(&error))),
        };
        let mut probe = Probe::new();
        let probed = reactor.register(|ring| ring.register_probe(&mut probe)).is_ok();
        let has_writev_fixed = probed && probe.is_supported(opcode::WritevFixed::CODE);
        Ok(Self { reactor, registrations, unlocked, has_writev_fixed })
    }

    /// Registers the device of a slot, or removes it.
    pub(super) fn set_device(&self, slot: usize, device: Option<&FileDevice>) -> io::Result<()> {
        let descriptor = device.map_or(-1, FileDevice::as_raw_fd);
        self.reactor.register(|ring| ring.register_files_update(slot as u32, &[descriptor])).map(drop)
    }

    /// Stages a transfer.
    ///
    /// # Safety
    /// The memory of the transfer stays valid and unused until the reactor has returned its result.
    pub(super) unsafe fn push(&self, transfer: Transfer) {
        let (file, offset) = (types::Fixed(transfer.device as u32), transfer.offset);
        let entry = match transfer.kind {
            TransferKind::Flush => opcode::Fsync::new(file).flags(types::FsyncFlags::DATASYNC).build(),
            TransferKind::Discard { .. } => unreachable!("threads carry out discards"),
            TransferKind::Read { start, length } => match self.registration(start, length) {
                Some(index) => {
                    opcode::ReadFixed::new(file, start, length as u32, index).offset(offset).build()
                }
                None => opcode::Read::new(file, start, length as u32).offset(offset).build(),
            },
            TransferKind::Write(iovecs) => {
                // SAFETY: the caller guarantees it.
                let iovecs = unsafe { &*iovecs };
                let of = |part: &libc::iovec| self.registration(part.iov_base.cast(), part.iov_len);
                let registration =
                    of(&iovecs[0]).filter(|first| iovecs[1..].iter().all(|part| of(part) == Some(*first)));
                let (start, length) =
                    (iovecs[0].iov_base.cast::<u8>().cast_const(), iovecs[0].iov_len as u32);
                match (iovecs.len() as u32, registration) {
                    (1, Some(index)) => {
                        opcode::WriteFixed::new(file, start, length, index).offset(offset).build()
                    }
                    (1, None) => opcode::Write::new(file, start, length).offset(offset).build(),
                    (count, Some(index)) if self.has_writev_fixed => {
                        opcode::WritevFixed::new(file, iovecs.as_ptr(), count, index).offset(offset).build()
                    }
                    (count, _) => opcode::Writev::new(file, iovecs.as_ptr(), count).offset(offset).build(),
                }
            }
        };
        // SAFETY: the caller guarantees it.
        unsafe { self.reactor.stage_transfer(entry, transfer.index) };
    }

    /// Submits, and blocks until a transfer has ended. It may return earlier.
    pub(super) fn wait(&self) -> Result<(), RingError> {
        self.reactor.enter(true).map_err(|source| RingError::Submit { source })
    }

    /// The registration that holds all `length` bytes at `start`.
    fn registration(&self, start: *const u8, length: usize) -> Option<u16> {
        let (start, end) = (start as usize, start as usize + length);
        let found = self.registrations.iter().position(|part| part.start <= start && end <= part.end);
        found.map(|index| index as u16)
    }
}

fn why_unlocked(error: &io::Error) -> String {
    let limit = os::memlock_limit();
    if error.kind() != io::ErrorKind::OutOfMemory || limit == u64::MAX || host::may_lock_memory() {
        return error.to_string();
    }
    format!("all processes of its user may lock only {}; {}", Amount(limit), host::memlock_remedy())
}

fn register_arenas(reactor: &Reactor, pools: &[&'static BufferPool]) -> io::Result<Vec<Registration>> {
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
    // SAFETY: arenas are never unmapped, so the registration stays valid.
    reactor.register(|ring| unsafe { ring.register_buffers(&iovecs) })?;
    Ok(registrations)
}
