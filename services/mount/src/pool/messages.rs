//! The memory in which a worker receives the kernel's requests. The main process keeps it for the next worker.
//!
//! Before Linux 6.9, the kernel cannot send a request again. So the next worker finds the unanswered ones here.
//! A worker of the next release does that after an upgrade: keep the size of a slot.
//!
//! Invariant: a slot keeps its request until that is answered. Afterwards it may still have it, so only the kernel knows which ones wait.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io;
use std::ops::Deref;
use std::os::fd::OwnedFd;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap};

use crate::kernel::REQUEST_MAX;

/// The kernel refuses a buffer without room for the longest write and its headers. Pages have up to 64 KiB.
pub const SLOT_BYTES: usize = (1 << 20) + (64 << 10);
const _: () = assert!(SLOT_BYTES > REQUEST_MAX as usize);
/// So many slots keep all their pages. The others give back what is behind `KEPT_BYTES`.
const WHOLE_SLOTS: usize = 32;
const KEPT_BYTES: usize = 128 << 10;

/// Creates the file for the requests of one mount.
pub fn create_file() -> io::Result<OwnedFd> {
    Ok(memfd_create(c"xsan-pool-requests", MemfdFlags::CLOEXEC)?)
}

pub struct Messages {
    file: File,
    slots: Mutex<Slots>,
}

#[derive(Default)]
struct Slots {
    count: usize,
    /// The lowest slot is used first, so that few pages are ever touched.
    free: BinaryHeap<(Reverse<usize>, &'static mut [u8])>,
}

/// One request of the kernel. Its slot is free again when this is dropped.
pub struct Message {
    messages: &'static Messages,
    index: usize,
    slot: &'static mut [u8],
    length: usize,
}

impl Messages {
    /// Takes a result of [`create_file`] for the rest of the process. Also returns the last request of each slot.
    pub fn open(file: File) -> io::Result<(&'static Self, Vec<Message>)> {
        let count = file.metadata()?.len() as usize / SLOT_BYTES;
        let messages: &'static Self = Box::leak(Box::new(Self { file, slots: Mutex::default() }));
        // Each request begins with its length.
        let length =
            |slot: &mut [u8]| Ok(slot.first_chunk().map_or(0, |bytes| u32::from_ne_bytes(*bytes)) as usize);
        Ok((messages, (0..count).map(|_| messages.receive(length)).collect::<io::Result<_>>()?))
    }

    fn slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets `read` fill a free slot. It returns the length of the request.
    pub fn receive(&'static self, read: impl FnOnce(&mut [u8]) -> io::Result<usize>) -> io::Result<Message> {
        let (Reverse(index), slot) = {
            let mut slots = self.slots();
            slots.free.pop().map_or_else(|| self.add_slot(&mut slots), Ok)?
        };
        let mut message = Message { messages: self, index, slot, length: 0 };
        message.length = read(message.slot)?.min(SLOT_BYTES);
        Ok(message)
    }

    fn add_slot(&self, slots: &mut Slots) -> io::Result<(Reverse<usize>, &'static mut [u8])> {
        let (index, offset) = (slots.count, (slots.count * SLOT_BYTES) as u64);
        if self.file.metadata()?.len() <= offset {
            self.file.set_len(offset + SLOT_BYTES as u64)?;
        }
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the range is in the file, which never shrinks. It is mapped once and for ever, and one worker runs at a time.
        let slot = unsafe {
            let start = mmap(std::ptr::null_mut(), SLOT_BYTES, access, MapFlags::SHARED, &self.file, offset)?;
            std::slice::from_raw_parts_mut(start.cast(), SLOT_BYTES)
        };
        slots.count += 1;
        Ok((Reverse(index), slot))
    }
}

impl Deref for Message {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.slot[..self.length]
    }
}

impl Drop for Message {
    fn drop(&mut self) {
        let slot = std::mem::take(&mut self.slot);
        if self.index >= WHOLE_SLOTS && self.length > KEPT_BYTES {
            let rest = &mut slot[KEPT_BYTES..];
            // SAFETY: the range belongs to this slot, and reads as zeroes afterwards. After an error it only stays allocated.
            let _ = unsafe { madvise(rest.as_mut_ptr().cast(), rest.len(), Advice::LinuxRemove) };
        }
        self.messages.slots().free.push((Reverse(self.index), slot));
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn request(messages: &'static Messages, length: usize, byte: u8) -> Message {
        let read = |slot: &mut [u8]| {
            slot[..length].fill(byte);
            slot[..4].copy_from_slice(&(length as u32).to_ne_bytes());
            Ok(length)
        };
        messages.receive(read).unwrap()
    }

    #[test]
    fn the_next_worker_finds_each_request_that_was_kept() {
        let file = File::from(create_file().unwrap());
        let (messages, none) = Messages::open(file.try_clone().unwrap()).unwrap();
        let (answered, _kept) = (request(messages, 80, 1), request(messages, 1 << 20, 2));
        drop(answered);
        let _later = request(messages, 40, 3);
        let found = Messages::open(file).unwrap().1;
        let ends = Vec::from_iter(found.iter().map(|message| (message.len(), message[message.len() - 1])));
        assert_eq!((none.len(), ends), (0, vec![(40, 3), (1 << 20, 2)]));
    }

    #[test]
    fn a_burst_of_long_writes_gives_its_memory_back() {
        let (messages, _) = Messages::open(create_file().unwrap().into()).unwrap();
        drop(Vec::from_iter((0..2 * WHOLE_SLOTS).map(|_| request(messages, 1 << 20, 1))));
        let bytes = messages.file.metadata().unwrap().blocks() as usize * 512;
        assert!(bytes <= WHOLE_SLOTS * (SLOT_BYTES + KEPT_BYTES), "{bytes}");
    }
}
