//! The channel of a pool's mount to the kernel, on which a session answers that mount's reads itself.
//!
//! So the data of a read takes one copy, and its program does not wait until `xsan-pool` has woken again.
//! A read with `wire::flag::FOR_KERNEL` has the number of the kernel's request as its cookie, and its reply has no data.
//!
//! The pool still takes each request, and repeats a read without a reply. The kernel ignores a second answer.
//! A write is never answered here, because the pool must not repeat a write that its program has seen end.
//!
//! Source: `include/uapi/linux/fuse.h` of Linux, for `fuse_out_header`.

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{OwnedFd, RawFd};

use monoio::net::UnixStream;
use rustix::fs::{FileType, fstat, makedev};
use rustix::io::Errno;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

use crate::disk::monoio_buffers::{Gather, slices_of};
use crate::disk::os;
use crate::gateway::outbox::push_plain;
use crate::volume::request::Segments;

const HEADER_BYTES: u32 = 16;

pub(super) struct Kernel {
    channel: OwnedFd,
    /// Empty between two answers. It keeps its capacity.
    answer: Gather,
}

impl Kernel {
    /// Waits for one byte that brings the channel. No other read of the socket is in flight.
    ///
    /// # Errors
    /// `InvalidData`: the byte brings no descriptor of `/dev/fuse`. A write to another file could block the shard.
    pub async fn receive(socket: RawFd) -> io::Result<Self> {
        let copy = UnixStream::from_std(os::borrow(&socket).try_clone_to_owned()?.into())?;
        copy.readable(false).await?;
        drop(copy);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        recvmsg(os::borrow(&socket), &mut [IoSliceMut::new(&mut [0])], &mut ancillary, flags)?;
        let channel = match ancillary.drain().next() {
            Some(RecvAncillaryMessage::ScmRights(mut files)) => files.next(),
            _ => None,
        };
        let is_fuse = |file: &OwnedFd| {
            fstat(file).is_ok_and(|stat| {
                FileType::from_raw_mode(stat.st_mode).is_char_device() && stat.st_rdev == makedev(10, 229)
            })
        };
        let missing = || io::Error::new(io::ErrorKind::InvalidData, "the pool has sent no channel of FUSE");
        Ok(Self { channel: channel.filter(is_fuse).ok_or_else(missing)?, answer: Gather::default() })
    }

    /// Answers the kernel's request `unique` with pieces that have `length` bytes in all.
    pub fn answer(
        &mut self,
        unique: u64,
        length: u32,
        pieces: impl IntoIterator<Item = Segments>,
    ) -> io::Result<()> {
        self.answer.push_head([HEADER_BYTES + length, 0].map(u32::to_ne_bytes).as_flattened());
        self.answer.push_head(&unique.to_ne_bytes());
        pieces.into_iter().for_each(|segments| push_plain(&mut self.answer, segments));
        self.answer.seal();
        let written = rustix::io::writev(&self.channel, slices_of(&self.answer));
        self.answer.clear();
        match written {
            // The request has another answer, waits for the next worker, or has ended with its mount.
            Ok(_) | Err(Errno::NOENT | Errno::NODEV) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}
