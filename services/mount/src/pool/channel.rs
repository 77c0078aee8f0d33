//! The worker's channel to the kernel, and the messages about the content of files. `fuser` decodes all others.
//!
//! Source: `include/uapi/linux/fuse.h` of Linux.

use std::collections::HashSet;
use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::calls::Errno;
use super::messages::{Message, Messages};

const FUSE_READ: u32 = 15;
const FUSE_WRITE: u32 = 16;
const FUSE_FSYNC: u32 = 20;
const FUSE_FALLOCATE: u32 = 43;
const FUSE_LSEEK: u32 = 46;
/// Requests that get no answer: `FUSE_FORGET`, `FUSE_INTERRUPT` and `FUSE_BATCH_FORGET`.
const NOTICES: [u32; 3] = [2, 36, 42];
const FUSE_INT_REQ_BIT: u64 = 1;

/// `fuse_in_header`.
#[derive(Clone, Copy, FromBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Header {
    _length: u32,
    opcode: u32,
    pub unique: u64,
    pub ino: u64,
    _user: [u32; 2],
    /// The thread that waits.
    pub pid: u32,
    _rest: u32,
}

impl Header {
    pub fn awaits_answer(&self) -> bool {
        !NOTICES.contains(&self.opcode)
    }
}

/// `fuse_read_in` and `fuse_write_in`.
#[derive(Clone, Copy, FromBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Transfer {
    pub handle: u64,
    pub offset: u64,
    pub length: u32,
    _rest: [u32; 3],
    /// Those of the open file.
    pub flags: i32,
    _padding: u32,
}

/// `fuse_lseek_in`.
#[derive(Clone, Copy, FromBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Seek {
    pub handle: u64,
    pub offset: i64,
    pub whence: i32,
    _padding: u32,
}

/// `fuse_fallocate_in`.
#[derive(Clone, Copy, FromBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Allocation {
    pub handle: u64,
    pub offset: u64,
    pub length: u64,
    pub mode: i32,
    _padding: u32,
}

/// `fuse_out_header`.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct AnswerHeader {
    length: u32,
    error: i32,
    pub unique: u64,
}

const _: () = assert!(size_of::<Header>() == 40 && size_of::<Transfer>() == 40 && size_of::<Seek>() == 24);
const _: () = assert!(size_of::<Allocation>() == 32);

/// A request about the content of an open file.
pub enum Request {
    Read(Transfer),
    /// See [`data_of`].
    Write(Transfer),
    /// With the handle.
    Sync(u64),
    Seek(Seek),
    Allocate(Allocation),
}

impl Request {
    /// The length of its data.
    pub const fn bytes(&self) -> u32 {
        match self {
            Self::Read(transfer) | Self::Write(transfer) => transfer.length,
            Self::Sync(_) | Self::Seek(_) | Self::Allocate(_) => 0,
        }
    }
}

/// `None`: the message is another request.
pub fn decode(message: &[u8]) -> Option<(Header, Request)> {
    let (header, body) = Header::read_from_prefix(message).ok()?;
    let request = match header.opcode {
        FUSE_READ => Request::Read(Transfer::read_from_prefix(body).ok()?.0),
        FUSE_WRITE => Request::Write(Transfer::read_from_prefix(body).ok()?.0),
        FUSE_FSYNC => Request::Sync(u64::read_from_prefix(body).ok()?.0),
        FUSE_FALLOCATE => Request::Allocate(Allocation::read_from_prefix(body).ok()?.0),
        FUSE_LSEEK => Request::Seek(Seek::read_from_prefix(body).ok()?.0),
        _ => return None,
    };
    Some((header, request))
}

/// The data in the message of a write.
pub fn data_of(message: &[u8]) -> &[u8] {
    &message[size_of::<Header>() + size_of::<Transfer>()..]
}

pub struct Channel {
    file: AsyncFd<BorrowedFd<'static>>,
    messages: Messages,
}

/// Whether an error of the channel means that the directory is unmounted.
pub fn is_unmounted(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ECONNABORTED))
}

/// The main process makes the channel the standard input of its worker.
pub const fn descriptor() -> BorrowedFd<'static> {
    rustix::stdio::stdin()
}

/// Whether the kernel waits for the answer to a request that was read from the channel.
///
/// It accepts an answer to the interruption of exactly such a request. Without an error, that answer changes nothing.
pub fn is_unanswered(unique: u64) -> bool {
    let probe = AnswerHeader {
        length: size_of::<AnswerHeader>() as u32,
        error: 0,
        unique: unique | FUSE_INT_REQ_BIT,
    };
    rustix::io::write(descriptor(), probe.as_bytes()).is_ok()
}

impl Channel {
    pub fn new(messages: Messages) -> io::Result<Self> {
        let channel = descriptor();
        fcntl_setfl(channel, fcntl_getfl(channel)? | OFlags::NONBLOCK)?;
        // SAFETY: the descriptor is borrowed for the rest of the process.
        Ok(Self { file: unsafe { AsyncFd::register_with_interest(channel, Interest::READABLE) }?, messages })
    }

    /// Returns the next request, unless none waits.
    pub fn receive(&self) -> io::Result<Option<Message>> {
        match self.messages.receive(|slot| Ok(rustix::io::read(self.file.get_ref(), slot)?)) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            message => message.map(Some),
        }
    }

    /// Takes back the message of a request that has its answer, or needs none.
    pub fn release(&self, message: Message) {
        self.messages.release(message);
    }

    /// Returns one message for each unanswered request among those that earlier workers have left.
    pub fn unanswered(&self, left: Vec<Message>) -> Vec<Message> {
        let mut seen = HashSet::new();
        let (unanswered, others) = left.into_iter().partition::<Vec<_>, _>(|message| {
            Header::read_from_prefix(message).is_ok_and(|(header, _)| {
                header.awaits_answer() && is_unanswered(header.unique) && seen.insert(header.unique)
            })
        });
        others.into_iter().for_each(|message| self.release(message));
        unanswered
    }

    /// Waits for a request that has come since the last call, or for the unmount.
    pub async fn arrival(&self) -> io::Result<()> {
        self.file.ready(Interest::READABLE | Interest::ERROR).await?.clear_ready();
        Ok(())
    }

    pub fn answer(&self, unique: u64, result: Result<&[u8], Errno>) {
        let (body, error) = result.map_or_else(|errno| (&[][..], -errno), |body| (body, 0));
        let header = AnswerHeader { length: (size_of::<AnswerHeader>() + body.len()) as u32, error, unique };
        self.send(&[header.as_bytes(), body].map(IoSlice::new));
    }

    /// Sends one whole answer.
    pub fn send(&self, parts: &[IoSlice<'_>]) {
        match rustix::io::writev(self.file.get_ref(), parts) {
            // The request has ended with its mount.
            Ok(_) | Err(rustix::io::Errno::NOENT | rustix::io::Errno::NODEV) => {}
            Err(error) => tracing::warn!(%error, "the kernel has refused an answer"),
        }
    }
}
