//! The memory in which a worker receives the kernel's requests. The main process keeps it for the next worker.
//!
//! Before Linux 6.9, the kernel cannot send a request again. So the next worker finds the unanswered ones here.
//! A worker of the next release does that after an upgrade: keep the size of a slot.
//!
//! Invariants
//! - Some slot has each request until that is answered. A slot may have it longer, so only the kernel knows which requests wait.
//! - The kernel writes only to slots whose pages are all mapped. A page fault of a killed worker would fail the request.

use std::fs::File;
use std::io;
use std::ops::{Deref, Range};
use std::os::fd::OwnedFd;
use std::sync::atomic::{Ordering, compiler_fence};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap};
use xsan_protocol::units::PAGE_SIZE;

use crate::kernel::REQUEST_MAX;

/// The kernel refuses a buffer without room for the longest write and its headers. Pages have up to 64 KiB.
pub const SLOT_BYTES: usize = (1 << 20) + (64 << 10);
const _: () = assert!(SLOT_BYTES > REQUEST_MAX as usize);
/// The file grows by so many slots, because a process may have only 65,530 mappings.
const SLOTS_PER_MAPPING: usize = 64;
/// So many free slots keep all their pages.
const WHOLE_SLOTS_MAX: usize = 32;
/// A request of up to this length moves to a sparse slot, so that it takes only its own memory.
const MOVED_BYTES_MAX: usize = (128 << 10) + PAGE_SIZE;
/// The place of `unique` in `fuse_in_header`.
const NUMBER: Range<usize> = 8..16;

type Slot = &'static mut [u8];

/// Creates the file for the requests of one mount.
pub fn create_file() -> io::Result<OwnedFd> {
    Ok(memfd_create(c"xsan-pool-requests", MemfdFlags::CLOEXEC)?)
}

pub struct Messages {
    file: File,
    free: Mutex<Free>,
}

#[derive(Default)]
struct Free {
    mapped_bytes: u64,
    whole: Vec<Slot>,
    sparse: Vec<Slot>,
}

/// The pages that a slot has.
#[derive(Clone, Copy)]
enum Pages {
    All,
    Few,
    /// An earlier worker has used the slot.
    Unknown,
}

/// One request of the kernel. Without [`Messages::release`], its slot keeps it for the next worker.
pub struct Message {
    slot: Slot,
    pages: Pages,
    length: usize,
}

impl Messages {
    /// Maps a result of [`create_file`] for the rest of the process. Also returns the last request of each slot.
    pub fn open(file: File) -> io::Result<(Self, Vec<Message>)> {
        let (messages, mut free) = (Self { file, free: Mutex::default() }, Free::default());
        while free.mapped_bytes < messages.file.metadata()?.len() {
            messages.add_slots(&mut free)?;
        }
        let last = |slot: Slot| {
            let length = u32::from_ne_bytes(*slot.first_chunk().expect("a request begins with its length"));
            Message { slot, pages: Pages::Unknown, length: SLOT_BYTES.min(length as usize) }
        };
        let left = free.sparse.drain(..).map(last).collect();
        *messages.free() = free;
        Ok((messages, left))
    }

    fn free(&self) -> MutexGuard<'_, Free> {
        self.free.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets `read` fill a free slot. It returns the length of the request.
    pub fn receive(&self, read: impl FnOnce(&mut [u8]) -> io::Result<usize>) -> io::Result<Message> {
        let whole = self.free().whole.pop();
        let slot = whole.map_or_else(|| self.make_whole(), Ok)?;
        let (result, mut message) = (read(slot), Message { slot, pages: Pages::All, length: 0 });
        match result {
            Ok(length) => message.length = length,
            Err(error) => {
                self.release(message);
                return Err(error);
            }
        }
        if !(NUMBER.end..=MOVED_BYTES_MAX).contains(&message.length) {
            return Ok(message);
        }
        let moved = Message { slot: self.take_sparse()?, pages: Pages::Few, length: message.length };
        // The number comes last, so that the next worker takes no half copy for this request.
        moved.slot[..NUMBER.start].copy_from_slice(&message[..NUMBER.start]);
        moved.slot[NUMBER.end..message.length].copy_from_slice(&message[NUMBER.end..]);
        compiler_fence(Ordering::SeqCst);
        moved.slot[NUMBER].copy_from_slice(&message[NUMBER]);
        self.release(message);
        Ok(moved)
    }

    /// Frees the slot of a request that needs no answer any more.
    pub fn release(&self, Message { slot, pages, .. }: Message) {
        let mut free = self.free();
        match pages {
            Pages::Few => free.sparse.push(slot),
            Pages::All if free.whole.len() < WHOLE_SLOTS_MAX => free.whole.push(slot),
            Pages::All | Pages::Unknown => {
                drop(free);
                // SAFETY: the range is this slot, and reads as zeroes afterwards. After an error it only stays allocated.
                let _ = unsafe { madvise(slot.as_mut_ptr().cast(), SLOT_BYTES, Advice::LinuxRemove) };
                self.free().sparse.push(slot);
            }
        }
    }

    fn make_whole(&self) -> io::Result<Slot> {
        let slot = self.take_sparse()?;
        slot.iter_mut().step_by(PAGE_SIZE).for_each(|byte| *byte = 0);
        Ok(slot)
    }

    fn take_sparse(&self) -> io::Result<Slot> {
        let mut free = self.free();
        if free.sparse.is_empty() {
            self.file.set_len(free.mapped_bytes + (SLOTS_PER_MAPPING * SLOT_BYTES) as u64)?;
            self.add_slots(&mut free)?;
        }
        Ok(free.sparse.pop().expect("a mapping has slots"))
    }

    fn add_slots(&self, free: &mut Free) -> io::Result<()> {
        let (bytes, access) = (SLOTS_PER_MAPPING * SLOT_BYTES, ProtFlags::READ | ProtFlags::WRITE);
        // SAFETY: the range is in the file, which never shrinks. It is mapped once and for ever, and one worker runs at a time.
        let slots: Slot = unsafe {
            let start =
                mmap(std::ptr::null_mut(), bytes, access, MapFlags::SHARED, &self.file, free.mapped_bytes)?;
            std::slice::from_raw_parts_mut(start.cast(), bytes)
        };
        free.sparse.extend(slots.chunks_mut(SLOT_BYTES));
        free.mapped_bytes += bytes as u64;
        Ok(())
    }
}

impl Deref for Message {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.slot[..self.length]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn request(length: usize, number: u8) -> Vec<u8> {
        [&(length as u32).to_ne_bytes()[..], &vec![number; length - 4]].concat()
    }

    fn receive(messages: &Messages, bytes: &[u8]) -> Message {
        let read = |slot: &mut [u8]| {
            slot[..bytes.len()].copy_from_slice(bytes);
            Ok(bytes.len())
        };
        messages.receive(read).unwrap()
    }

    /// A worker that ends with an error drops its requests.
    #[test]
    fn the_next_worker_finds_each_request_that_was_not_released() {
        let file = File::from(create_file().unwrap());
        let (messages, _) = Messages::open(file.try_clone().unwrap()).unwrap();
        let lengths = [80, 1 << 20, MOVED_BYTES_MAX].into_iter().cycle();
        let kept = BTreeSet::from_iter(lengths.zip(1..100).map(|(length, number)| request(length, number)));
        for bytes in &kept {
            assert!(*receive(&messages, bytes) == **bytes);
            messages.release(receive(&messages, &request(bytes.len(), 0)));
        }
        let found =
            BTreeSet::from_iter(Messages::open(file).unwrap().1.iter().map(|message| message.to_vec()));
        assert!(found.is_superset(&kept));
    }

    #[test]
    fn short_requests_take_little_memory_and_long_ones_give_theirs_back() {
        let (messages, _) = Messages::open(create_file().unwrap().into()).unwrap();
        let bytes = || messages.file.metadata().unwrap().blocks() as usize * 512;
        let burst = |length| Vec::from_iter((0..64).map(|_| receive(&messages, &request(length, 1))));
        let _waiting = burst(80);
        assert!(bytes() <= SLOT_BYTES + 64 * (64 << 10), "{}", bytes());
        let before = bytes();
        burst(1 << 20).into_iter().for_each(|message| messages.release(message));
        assert!(bytes() <= before + WHOLE_SLOTS_MAX * SLOT_BYTES, "{}", bytes());
    }
}
