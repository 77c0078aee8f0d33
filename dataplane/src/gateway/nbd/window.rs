//! Window: memory that a client on the Unix socket shares with its session, so that the data of writes need not pass the socket.
//!
//! `wire::option::POOL` asks for it. A write with `wire::flag::IN_WINDOW` has no payload on the socket.
//! The lower half of its cookie is the place of its data here. Requests and replies keep their way and their order.
//!
//! The gateway makes the file and seals its size. So a client can change only bytes, which are copied before any use.

use std::fs::File;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, RawFd};

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use vm_memory::{FileOffset, MmapRegion, VolatileMemory};
use xsan_formats::limits::WINDOW_BYTES;

use crate::disk::os;

pub(super) struct Window(MmapRegion);

impl Window {
    /// Creates a window, and sends it to the client with `reply`. The socket has no unsent bytes.
    pub fn offer(socket: RawFd, reply: &[u8]) -> io::Result<Self> {
        let file = File::from(memfd_create("xsan-window", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
        file.set_len(WINDOW_BYTES as u64)?;
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        let region =
            MmapRegion::from_file(FileOffset::new(file, 0), WINDOW_BYTES).map_err(io::Error::other)?;
        let files = [region.file_offset().expect("it maps a file").file().as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        ancillary.push(SendAncillaryMessage::ScmRights(&files));
        let sent = sendmsg(
            os::borrow(&socket),
            &[IoSlice::new(reply)],
            &mut ancillary,
            SendFlags::DONTWAIT | SendFlags::NOSIGNAL,
        )?;
        if sent == reply.len() { Ok(Self(region)) } else { Err(io::ErrorKind::WriteZero.into()) }
    }

    /// `rules::check` has checked the range.
    pub fn take(&self, at: usize, into: &mut [u8]) {
        self.0.get_slice(at, into.len()).expect("the range is in the window").copy_to(into);
    }
}
