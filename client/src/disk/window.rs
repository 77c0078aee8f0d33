//! Memory that a connection on the Unix socket shares with the node. The data of a write need not pass the socket then.
//!
//! Invariant: a place is used by one request, and is free again only after its answer. Without one, the node may still use it.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::{Arc, Mutex, PoisonError};

use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use xsan_protocol::limits::WINDOW_BYTES;

use super::DiskError;
use super::handshake::{OPTION_POOL, REPLY_ACK, option_request};

const PLACE_BYTES: usize = WINDOW_BYTES / u128::BITS as usize;

#[derive(Debug)]
pub(super) struct Window {
    start: NonNull<u8>,
    /// A bit for each `PLACE_BYTES` that are in use.
    used: Mutex<u128>,
}

// SAFETY: the memory is reached only through places, which do not overlap.
unsafe impl Send for Window {}
// SAFETY: as above.
unsafe impl Sync for Window {}

/// A range of a window.
#[derive(Debug)]
pub(super) struct Place {
    window: Arc<Window>,
    bits: u128,
    length: usize,
    /// The node may have a request for it, which it has not answered.
    pub is_lent: bool,
}

impl Window {
    /// Gets a window directly after the greeting, and gives the node a mount's `channel` to the kernel. `None`: the node refuses both.
    pub async fn ask(
        stream: &mut UnixStream,
        channel: BorrowedFd<'_>,
    ) -> Result<Option<Arc<Self>>, DiskError> {
        stream.write_all(&option_request(OPTION_POOL, &[])).await?;
        let mut reply = [0; 20];
        let receive = || {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut ancillary = RecvAncillaryBuffer::new(&mut space);
            let parts = &mut [IoSliceMut::new(&mut reply)];
            let count = recvmsg(&*stream, parts, &mut ancillary, RecvFlags::CMSG_CLOEXEC)?.bytes;
            let file = ancillary.drain().find_map(|message| match message {
                RecvAncillaryMessage::ScmRights(mut files) => files.next(),
                _ => None,
            });
            Ok((count, file))
        };
        let (count, file) = stream.async_io(Interest::READABLE, receive).await?;
        stream.read_exact(&mut reply[count..]).await?;
        let length = u32::from_be_bytes(*reply.last_chunk().expect("the reply ends with its length"));
        tokio::io::copy(&mut (&mut *stream).take(length.into()), &mut tokio::io::sink()).await?;
        if reply[12..16] != REPLY_ACK.to_be_bytes() {
            return Ok(None);
        }
        // The kernel drops a descriptor for which this process has no room.
        let window = Self::map(file.ok_or_else(|| io::Error::from(rustix::io::Errno::MFILE))?)?;
        let send = || {
            let (files, mut space) = ([channel], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
            let mut ancillary = SendAncillaryBuffer::new(&mut space);
            ancillary.push(SendAncillaryMessage::ScmRights(&files));
            Ok(sendmsg(&*stream, &[IoSlice::new(&[0])], &mut ancillary, SendFlags::NOSIGNAL)?)
        };
        stream.async_io(Interest::WRITABLE, send).await?;
        Ok(Some(Arc::new(window)))
    }

    fn map(file: OwnedFd) -> io::Result<Self> {
        if rustix::fs::fstat(&file)?.st_size != WINDOW_BYTES as i64 {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses an unused address, and the node has sealed the size of the file.
        let start = unsafe { mmap(std::ptr::null_mut(), WINDOW_BYTES, access, MapFlags::SHARED, file, 0) }?;
        Ok(Self {
            start: NonNull::new(start.cast()).expect("a mapping has an address"),
            used: Mutex::default(),
        })
    }

    /// Takes the lowest free range, so that few pages are ever touched. `None`: the payload has to use the socket.
    pub fn place(self: &Arc<Self>, length: usize) -> Option<Place> {
        let count = u32::try_from(length.div_ceil(PLACE_BYTES))
            .ok()
            .filter(|count| (1..u128::BITS).contains(count))?;
        let mut used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        let firsts = used.trailing_ones()..=u128::BITS - count;
        let bits = firsts.map(|first| ((1 << count) - 1) << first).find(|bits| *used & bits == 0)?;
        *used |= bits;
        Some(Place { window: Arc::clone(self), bits, length, is_lent: false })
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        // SAFETY: this is the mapping of `map`, and no place is left.
        let _ = unsafe { munmap(self.start.as_ptr().cast(), WINDOW_BYTES) };
    }
}

impl Place {
    pub const fn offset(&self) -> usize {
        self.bits.trailing_zeros() as usize * PLACE_BYTES
    }

    fn start(&self) -> *mut u8 {
        self.window.start.as_ptr().wrapping_add(self.offset())
    }

    pub fn with(self, data: &[u8]) -> Self {
        assert!(data.len() == self.length);
        // SAFETY: the range is within the window, and belongs to this place. The node has no request for it yet.
        unsafe { self.start().copy_from_nonoverlapping(data.as_ptr(), data.len()) };
        self
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if !self.is_lent {
            *self.window.used.lock().unwrap_or_else(PoisonError::into_inner) &= !self.bits;
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{MemfdFlags, ftruncate, memfd_create};

    use super::*;

    /// After a timeout, a stalled node wrote the data of a later request at the offset of the earlier one.
    #[test]
    fn a_place_without_an_answer_is_never_used_again() {
        let file = memfd_create("test", MemfdFlags::CLOEXEC).unwrap();
        ftruncate(&file, WINDOW_BYTES as u64).unwrap();
        let window = Arc::new(Window::map(file).unwrap());
        let [answered, mut lost] = [PLACE_BYTES + 1, 1].map(|length| window.place(length).unwrap());
        assert_eq!([answered.offset(), lost.offset()], [0, 2 * PLACE_BYTES]);
        lost.is_lent = true;
        drop((answered, lost));
        assert_eq!(window.place(2 * PLACE_BYTES).unwrap().offset(), 0);
        assert_eq!(window.place(3 * PLACE_BYTES).unwrap().offset(), 3 * PLACE_BYTES);
        assert!(window.place(WINDOW_BYTES - 2 * PLACE_BYTES).is_none());
    }
}
