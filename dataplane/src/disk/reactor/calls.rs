//! The operations of the reactor on sockets and eventfds. Each owns its buffers, as those of monoio do.
//!
//! The caller keeps the descriptor open while it waits for the result.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::rc::Rc;
use std::sync::atomic::AtomicU64;

use io_uring::squeue::{Entry, Flags};
use io_uring::{opcode, types::Fd};
use monoio::BufResult;
use monoio::buf::{IoBuf, IoBufMut, IoVecBuf};

use super::{Reactor, Staged, Wake};
use crate::disk::monoio_buffers::SharedGather;

/// `IORING_SEND_ZC_REPORT_USAGE`, of Linux 6.2. The notification then says whether the kernel has copied the data.
const REPORT_USAGE: u16 = 1 << 3;
/// The offset of a file that has none.
const NO_OFFSET: u64 = u64::MAX;

/// The kernel's report that it no longer reads the buffers of a send without a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// The network card has read this many bytes from the buffers.
    InPlace(usize),
    /// The kernel has copied them after all, as it does for loopback.
    Copied,
    Failed,
}

const fn single(entry: Entry, wake: Wake) -> Staged {
    Staged { entry, linked: None, wake }
}

/// A deferred send must not wait for room in its socket. It fails with `WouldBlock` instead.
const fn send_flags(wake: Wake) -> i32 {
    libc::MSG_NOSIGNAL | if matches!(wake, Wake::Deferred) { libc::MSG_DONTWAIT } else { 0 }
}

impl Reactor {
    fn message_of(&self, buffers: &impl IoVecBuf) -> Box<libc::msghdr> {
        let spare = self.0.borrow_mut().spare_messages.pop();
        // SAFETY: zeroes are a valid header without an address and without control data.
        let mut message = spare.unwrap_or_else(|| Box::new(unsafe { std::mem::zeroed() }));
        (message.msg_iov, message.msg_iovlen) =
            (buffers.read_iovec_ptr().cast_mut(), buffers.read_iovec_len());
        message
    }

    pub async fn receive<T: IoBufMut>(&self, socket: RawFd, mut buffer: T) -> BufResult<usize, T> {
        let entry = opcode::Recv::new(Fd(socket), buffer.write_ptr(), buffer.bytes_total() as u32).build();
        // SAFETY: `IoBufMut` promises these bytes, at an address that does not move.
        let (result, mut buffer) =
            unsafe { self.start(single(entry, Wake::AtOnce), buffer, None) }.result().await;
        if let Ok(bytes) = result {
            // SAFETY: the kernel has written them.
            unsafe { buffer.set_init(bytes) };
        }
        (result, buffer)
    }

    pub async fn send<T: IoBuf>(&self, socket: RawFd, buffer: T, wake: Wake) -> BufResult<usize, T> {
        let send = opcode::Send::new(Fd(socket), buffer.read_ptr(), buffer.bytes_init() as u32);
        let entry = send.flags(send_flags(wake)).build();
        // SAFETY: `IoBuf` promises these bytes, at an address that does not move.
        unsafe { self.start(single(entry, wake), buffer, None) }.result().await
    }

    pub async fn send_parts<T: IoVecBuf>(
        &self,
        socket: RawFd,
        buffers: T,
        wake: Wake,
    ) -> BufResult<usize, T> {
        let message = self.message_of(&buffers);
        let entry =
            opcode::SendMsg::new(Fd(socket), &raw const *message).flags(send_flags(wake) as u32).build();
        // SAFETY: the header is boxed, and `IoVecBuf` promises vectors and bytes that do not move.
        let operation = unsafe { self.start(single(entry, wake), (buffers, message), None) };
        let (result, (buffers, message)) = operation.result().await;
        self.0.borrow_mut().spare_messages.push(message);
        (result, buffers)
    }

    /// Sends without a copy. The kernel reads the buffers until the peer has acknowledged them.
    /// So the reactor keeps them until then, and calls `on_release`, which must not use the reactor.
    pub async fn send_in_place(
        &self,
        socket: RawFd,
        buffers: SharedGather,
        on_release: impl FnOnce(Release) + 'static,
    ) -> io::Result<usize> {
        let message = self.message_of(&buffers);
        let send = opcode::SendMsgZc::new(Fd(socket), &raw const *message).ioprio(REPORT_USAGE);
        let entry = send.flags(libc::MSG_NOSIGNAL as u32).build();
        let on_end = move |sent: i32, usage: i32| {
            drop(buffers);
            on_release(match usize::try_from(sent) {
                Err(_) => Release::Failed,
                // The sign is `IORING_NOTIF_USAGE_ZC_COPIED`.
                Ok(_) if usage < 0 => Release::Copied,
                Ok(bytes) => Release::InPlace(bytes),
            });
        };
        // SAFETY: the header is boxed. `on_end` keeps vectors and bytes, and a `SharedGather` never frees or moves them.
        unsafe { self.start(single(entry, Wake::AtOnce), message, Some(Box::new(on_end))) }.result().await.0
    }

    /// Waits until an eventfd is readable, and resets it. The read itself never waits: it may fail with `WouldBlock`.
    pub async fn read_counter(&self, eventfd: &Rc<File>) -> io::Result<usize> {
        /// Only the kernel uses it.
        static COUNTER: AtomicU64 = AtomicU64::new(0);
        let file = Fd(eventfd.as_raw_fd());
        let entry = opcode::PollAdd::new(file, libc::POLLIN as u32).build();
        let read =
            opcode::Read::new(file, COUNTER.as_ptr().cast(), 8).offset(NO_OFFSET).rw_flags(libc::RWF_NOWAIT);
        let entry = entry.flags(Flags::IO_LINK | Flags::SKIP_SUCCESS);
        let staged = Staged { entry, linked: Some(read.build()), wake: Wake::AtOnce };
        // SAFETY: the counter is static. The kernel looks up the descriptor of the read late, so the file stays open too.
        unsafe { self.start(staged, Rc::clone(eventfd), None) }.result().await.0
    }

    /// Adds one to an eventfd.
    pub async fn signal(&self, eventfd: &File, wake: Wake) -> io::Result<usize> {
        static ONE: [u8; 8] = 1u64.to_ne_bytes();
        let entry = opcode::Write::new(Fd(eventfd.as_raw_fd()), ONE.as_ptr(), 8).offset(NO_OFFSET).build();
        // SAFETY: the bytes are static.
        unsafe { self.start(single(entry, wake), (), None) }.result().await.0
    }
}
