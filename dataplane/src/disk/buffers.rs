//! Page-aligned payload buffers in one arena, which is mapped once and never freed.
//!
//! A payload is received into a buffer, and then written to the device and sent to peers from it.
//! Only handles move between shards, state machines and rings.
//! The arena is never unmapped, so it outlives every operation in flight.
//!
//! Used by every module of the data plane and by its tests. Knows none of them.
//!
//! # Claims
//!
//! All users of a shard share one pool. A [`Claim`] names the purpose of an allocation.
//! Work that starts requests must leave buffers for work that finishes them.
//! Otherwise gateways fill the pool with writes that wait for appends, and the appends wait for buffers.
//!
//! - A gateway without a buffer stops reading from its clients, which slows them down.
//! - A request or read without a buffer is answered with `Busy` and retried.
//! - Replication without a buffer uses [`Overflow`]. It must not wait: it frees buffers on other nodes.
//! - Journal, destage and replies may use the last buffers.
//!
//! Rejected alternatives:
//! - A pool for each purpose pins the sum of all worst cases, while most of it is idle.
//! - More memory only moves the point at which requests block each other.
//!
//! # Invariants
//!
//! - A slot is on the free list of its class exactly when it has no handle.
//! - `BufferMut` is the only handle to its slot. `Buffer` handles share a slot, read-only.

use std::cell::RefCell;
use std::fmt;
use std::io;
use std::mem::MaybeUninit;
use std::ops::{Deref, DerefMut, Range};
use std::sync::atomic::{AtomicU32, Ordering, fence};

use crossbeam_queue::ArrayQueue;
use xsan_formats::units::PAGE_SIZE;

/// Slot size of each class. Every size is whole pages, so each slot is page-aligned.
pub const CLASS_BYTES: [usize; 4] = [PAGE_SIZE, 16 * 1024, 128 * 1024, 1024 * 1024 + 64 * 1024];

/// Share of the arena for each class, in percent.
const CLASS_PERCENT: [usize; 4] = [25, 15, 20, 40];

/// Returns the smallest class whose slots hold `length` bytes.
///
/// # Panics
/// Panics if `length` is 0 or larger than the largest class.
pub fn size_class(length: usize) -> usize {
    assert!(length > 0);
    let smallest = CLASS_BYTES.iter().position(|bytes| length <= *bytes);
    smallest.expect("payloads are at most as large as the largest class")
}

const _: () = assert!(CLASS_PERCENT[0] + CLASS_PERCENT[1] + CLASS_PERCENT[2] + CLASS_PERCENT[3] == 100);

struct Class {
    bytes: usize,
    first_slot: u32,
    /// Offset of the first slot in the arena.
    offset: usize,
    slots: usize,
    free: ArrayQueue<u32>,
}

/// Purpose of an allocation. Each purpose leaves some buffers free for the purposes listed after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// Data that a gateway receives from its clients. Without a buffer, the gateway stops reading.
    Client,
    /// Requests and reads at a primary. Without a buffer, they are answered with `Busy` and retried.
    Request,
    /// Replicated writes. Without a buffer, they use memory outside the pool, see [`Overflow`].
    Replication,
}

impl Claim {
    /// Eighths of each class that stay free for later claims.
    /// The last eighth is for journal, destage and replies.
    const fn leaves_eighths(self) -> usize {
        match self {
            Self::Client => 4,
            Self::Request => 2,
            Self::Replication => 1,
        }
    }

    /// Number of a class's `slots` that stay free for later claims.
    pub const fn leaves(self, slots: usize) -> usize {
        slots * self.leaves_eighths() / 8
    }
}

/// Extra arenas for replication frames, which must not wait for buffers of the shard's pool.
///
/// A waiting append would block the acknowledgements that follow it on the same connection.
/// Other members keep their buffers until these acknowledgements arrive.
/// Arenas are created when they are first needed, and only used pages take memory.
#[derive(Debug, Default)]
pub struct Overflow(RefCell<Vec<&'static BufferPool>>);

impl Overflow {
    const ARENA_BYTES: usize = 64 << 20;
    const ARENAS_MAX: usize = 8;

    /// Allocates a buffer; `None` when all extra arenas are full too.
    pub fn alloc(&self, length: usize) -> Option<BufferMut> {
        let mut arenas = self.0.borrow_mut();
        if let Some(buffer) = arenas.iter().find_map(|arena| arena.alloc(length)) {
            return Some(buffer);
        }
        if arenas.len() == Self::ARENAS_MAX {
            return None;
        }
        tracing::warn!(
            arenas = arenas.len() + 1,
            "the shard has too few buffers, so replication allocates more memory; raise dataplane.memory"
        );
        let arena = BufferPool::mapped(Self::ARENA_BYTES)
            .inspect_err(|error| tracing::warn!(%error, "the host has too little memory for more buffers"))
            .ok()?;
        arenas.push(arena);
        arena.alloc(length)
    }
}

/// One arena and its free lists. It is leaked on purpose, so that handles are `'static`.
pub struct BufferPool {
    base: *mut u8,
    bytes: usize,
    classes: [Class; CLASS_BYTES.len()],
    /// Number of handles to each slot.
    references: Box<[AtomicU32]>,
}

// SAFETY: `base` points to a mapping that is never unmapped.
// The lock-free lists give each slot to one `BufferMut`, or to several `Buffer`s that only read.
unsafe impl Send for BufferPool {}
// SAFETY: as for `Send`; all shared state is atomic.
unsafe impl Sync for BufferPool {}

impl BufferPool {
    /// Creates a pool from `bytes` of page-aligned, zeroed memory at `base`.
    ///
    /// # Safety
    /// The memory must stay mapped read-write until the process ends, and nothing else may use it.
    ///
    /// # Panics
    /// Panics if `bytes` is too small for one slot of each class, or if `base` is not aligned.
    pub unsafe fn from_memory(base: *mut u8, bytes: usize) -> &'static Self {
        // SAFETY: the caller keeps the same promises.
        unsafe { Self::with_shares(base, bytes, CLASS_PERCENT) }
    }

    /// Like `from_memory`, with the given share of each class in percent.
    ///
    /// # Safety
    /// The same as for `from_memory`.
    unsafe fn with_shares(base: *mut u8, bytes: usize, shares: [usize; CLASS_BYTES.len()]) -> &'static Self {
        assert!((base as usize).is_multiple_of(PAGE_SIZE));
        let (mut first_slot, mut offset) = (0, 0);
        let classes = std::array::from_fn(|index| {
            let slot_bytes = CLASS_BYTES[index];
            let count = bytes / 100 * shares[index] / slot_bytes;
            assert!(count > 0 || shares[index] == 0, "an arena of {bytes} bytes has no slot of {slot_bytes}");
            let free = ArrayQueue::new(count.max(1));
            for slot in 0..count as u32 {
                free.push(first_slot + slot).expect("the free list has room for `count` slots");
            }
            let class = Class { bytes: slot_bytes, first_slot, offset, slots: count, free };
            first_slot += count as u32;
            offset += count * slot_bytes;
            class
        });
        assert!(offset <= bytes);
        let references = (0..first_slot).map(|_| AtomicU32::new(0)).collect();
        Box::leak(Box::new(Self { base, bytes, classes, references }))
    }

    /// Creates a pool from memory that belongs to it alone.
    /// Its pages are allocated when they are first used, or by `populate`. So a large pool does not delay the start.
    ///
    /// # Panics
    /// Panics like [`BufferPool::from_memory`].
    pub fn from_static(memory: &'static mut [MaybeUninit<u8>]) -> &'static Self {
        let whole_pages = memory.len() - memory.len() % PAGE_SIZE;
        // SAFETY: the range is borrowed exclusively. After this call the kernel defines the content of its pages.
        if unsafe { libc::madvise(memory.as_mut_ptr().cast(), whole_pages, libc::MADV_DONTNEED) } != 0 {
            memory.fill(MaybeUninit::new(0));
        }
        // SAFETY: the exclusive `'static` borrow ends here, so nothing else can ever reach the memory.
        unsafe { Self::from_memory(memory.as_mut_ptr().cast(), memory.len()) }
    }

    /// Creates a pool in new anonymous memory, for tests and tools.
    ///
    /// # Panics
    /// Panics if the memory cannot be mapped.
    pub fn anonymous(bytes: usize) -> &'static Self {
        Self::mapped(bytes).expect("anonymous memory can be mapped")
    }

    /// Creates a pool in new anonymous memory.
    ///
    /// # Errors
    /// Fails if the memory cannot be mapped.
    pub fn mapped(bytes: usize) -> io::Result<&'static Self> {
        let base = map_memory(bytes)?;
        // SAFETY: the memory was mapped above for this pool alone.
        Ok(unsafe { Self::from_memory(base, bytes) })
    }

    /// Creates a pool of single pages in new anonymous memory. Only pages that were used take memory.
    ///
    /// # Errors
    /// Fails if the memory cannot be mapped.
    pub fn of_pages(bytes: usize) -> io::Result<&'static Self> {
        let base = map_memory(bytes)?;
        // SAFETY: the memory was mapped above for this pool alone.
        let pool = unsafe { Self::with_shares(base, bytes, [100, 0, 0, 0]) };
        pool.prefer_huge_pages();
        Ok(pool)
    }

    /// Address and size of the whole arena, for registration with a ring.
    pub fn arena(&self) -> (*mut u8, usize) {
        (self.base, self.bytes)
    }

    /// Allocates a buffer of `length` bytes; `None` when the pool is exhausted. The content is undefined.
    ///
    /// Without a buffer, the caller stops reading its socket or answers `Busy`.
    ///
    /// # Panics
    /// Panics if `length` is 0 or larger than the largest class.
    pub fn alloc(&'static self, length: usize) -> Option<BufferMut> {
        let slot = self.classes[size_class(length)..].iter().find_map(|class| class.free.pop())?;
        Some(self.handle(slot, length))
    }

    /// Like [`BufferPool::alloc`], but leaves the slots free that `claim` must leave in each class.
    ///
    /// # Panics
    /// Panics like [`BufferPool::alloc`].
    pub fn alloc_for(&'static self, claim: Claim, length: usize) -> Option<BufferMut> {
        let reserve = |class: &Class| claim.leaves(class.slots);
        let mut classes =
            self.classes[size_class(length)..].iter().filter(|class| class.free.len() > reserve(class));
        let slot = classes.find_map(|class| class.free.pop())?;
        Some(self.handle(slot, length))
    }

    fn handle(&'static self, slot: u32, length: usize) -> BufferMut {
        let before = self.references[slot as usize].swap(1, Ordering::Relaxed);
        assert!(before == 0, "a free slot had {before} handles");
        BufferMut { pool: self, slot, length }
    }

    /// Asks the kernel for huge pages. Buffers are used in turn, so with small pages almost each one misses the TLB.
    fn prefer_huge_pages(&self) {
        // SAFETY: the range is the arena, and the call changes no content.
        unsafe { libc::madvise(self.base.cast(), self.bytes, libc::MADV_HUGEPAGE) };
    }

    /// Allocates all pages of the arena in RAM.
    /// If that fails, the registration with a ring allocates them or reports the error.
    pub fn populate(&self) {
        // The kernel locks the address space for each call, so other threads could not map memory meanwhile.
        const STEP: usize = 2 << 20;
        self.prefer_huge_pages();
        for offset in (0..self.bytes).step_by(STEP) {
            let length = STEP.min(self.bytes - offset);
            // SAFETY: the range lies in the arena, and the call changes no content.
            unsafe { libc::madvise(self.base.add(offset).cast(), length, libc::MADV_POPULATE_WRITE) };
        }
    }

    /// Gives the memory of free slots back to the kernel. The pool must not be registered with a ring.
    pub fn release_free_memory(&'static self) {
        for class in &self.classes {
            let slots: Vec<u32> = std::iter::from_fn(|| class.free.pop()).collect();
            for slot in slots {
                let mut buffer = self.handle(slot, class.bytes);
                // SAFETY: the range is whole pages, and this is their only handle. They read as zeroes afterwards.
                unsafe { libc::madvise(buffer.as_mut_ptr().cast(), class.bytes, libc::MADV_DONTNEED) };
            }
        }
    }

    /// Number of free slots and of all slots, for each class.
    pub fn occupancy(&self) -> [(usize, usize); CLASS_BYTES.len()] {
        std::array::from_fn(|index| (self.classes[index].free.len(), self.classes[index].slots))
    }

    fn class_of(&self, slot: u32) -> &Class {
        let index = self.classes.partition_point(|class| class.first_slot <= slot) - 1;
        &self.classes[index]
    }

    fn slot_pointer(&self, slot: u32) -> *mut u8 {
        let class = self.class_of(slot);
        // SAFETY: every slot number lies within the arena.
        unsafe { self.base.add(class.offset + (slot - class.first_slot) as usize * class.bytes) }
    }

    fn release(&self, slot: u32) {
        if self.references[slot as usize].fetch_sub(1, Ordering::Release) == 1 {
            fence(Ordering::Acquire);
            self.class_of(slot).free.push(slot).expect("a slot is on the free list at most once");
        }
    }
}

impl fmt::Debug for BufferPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BufferPool").field("bytes", &self.bytes).field("free", &self.occupancy()).finish()
    }
}

/// Maps private memory that is never unmapped.
fn map_memory(bytes: usize) -> io::Result<*mut u8> {
    // SAFETY: this is a new private mapping, which is checked below.
    let base = unsafe {
        libc::mmap(
            std::ptr::null_mut(),
            bytes,
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_PRIVATE | libc::MAP_ANONYMOUS,
            -1,
            0,
        )
    };
    if base == libc::MAP_FAILED { Err(io::Error::last_os_error()) } else { Ok(base.cast()) }
}

/// The only handle to a slot. It may write to the slot.
pub struct BufferMut {
    pool: &'static BufferPool,
    slot: u32,
    length: usize,
}

impl BufferMut {
    /// Ends writing and returns a handle that can be shared.
    pub fn freeze(self) -> Buffer {
        let buffer = Buffer { pool: self.pool, slot: self.slot, offset: 0, length: self.length as u32 };
        std::mem::forget(self);
        buffer
    }

    /// Like [`Self::freeze`], without the first `begin` bytes.
    pub fn freeze_from(self, begin: usize) -> Buffer {
        let length = self.length;
        let buffer = self.freeze();
        if begin == 0 { buffer } else { buffer.slice(begin..length) }
    }

    /// Size of the slot, up to which the buffer can grow.
    pub fn capacity(&self) -> usize {
        self.pool.class_of(self.slot).bytes
    }

    /// Changes the length within the capacity. Bytes past the old end are undefined.
    ///
    /// # Panics
    /// Panics if `length` is 0 or more than the capacity.
    pub fn set_length(&mut self, length: usize) {
        assert!(length > 0 && length <= self.capacity());
        self.length = length;
    }

    pub fn pool(&self) -> &'static BufferPool {
        self.pool
    }

    pub fn as_mut_ptr(&mut self) -> *mut u8 {
        self.pool.slot_pointer(self.slot)
    }
}

impl Deref for BufferMut {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: these are `length` bytes of an allocated slot that only this handle refers to.
        unsafe { std::slice::from_raw_parts(self.pool.slot_pointer(self.slot), self.length) }
    }
}

impl DerefMut for BufferMut {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: these are `length` bytes of an allocated slot that only this handle refers to.
        unsafe { std::slice::from_raw_parts_mut(self.pool.slot_pointer(self.slot), self.length) }
    }
}

impl Drop for BufferMut {
    fn drop(&mut self) {
        self.pool.release(self.slot);
    }
}

impl fmt::Debug for BufferMut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BufferMut({} bytes)", self.length)
    }
}

/// A shared, read-only part of a slot.
pub struct Buffer {
    pool: &'static BufferPool,
    slot: u32,
    offset: u32,
    length: u32,
}

impl Buffer {
    /// Returns a handle to the bytes `range` of this buffer. It shares the slot.
    ///
    /// # Panics
    /// Panics if `range` is out of bounds.
    pub fn slice(&self, range: Range<usize>) -> Self {
        assert!(range.start <= range.end && range.end <= self.length as usize);
        let mut part = self.clone();
        part.offset += range.start as u32;
        part.length = (range.end - range.start) as u32;
        part
    }

    pub fn as_ptr(&self) -> *const u8 {
        // SAFETY: the offset is within the slot.
        unsafe { self.pool.slot_pointer(self.slot).add(self.offset as usize) }
    }

    pub fn pool(&self) -> &'static BufferPool {
        self.pool
    }

    /// Size of the slot, which stays allocated while this handle exists.
    pub fn held_bytes(&self) -> usize {
        self.pool.class_of(self.slot).bytes
    }

    /// Returns a writable handle, if this is the only handle and starts at the slot's start.
    pub fn try_into_mut(self) -> Result<BufferMut, Self> {
        if self.offset != 0 || self.pool.references[self.slot as usize].load(Ordering::Acquire) != 1 {
            return Err(self);
        }
        let buffer = BufferMut { pool: self.pool, slot: self.slot, length: self.length as usize };
        std::mem::forget(self);
        Ok(buffer)
    }
}

impl Clone for Buffer {
    fn clone(&self) -> Self {
        self.pool.references[self.slot as usize].fetch_add(1, Ordering::Relaxed);
        Self { pool: self.pool, slot: self.slot, offset: self.offset, length: self.length }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.pool.release(self.slot);
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: these bytes are in an allocated slot, which is never written while a `Buffer` exists.
        unsafe { std::slice::from_raw_parts(self.as_ptr(), self.length as usize) }
    }
}

impl fmt::Debug for Buffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Buffer({} bytes)", self.length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_is_free_after_its_last_handle_is_dropped() {
        let pool = BufferPool::anonymous(16 << 20);
        let free = pool.occupancy();
        let mut buffer = pool.alloc(PAGE_SIZE).unwrap();
        buffer.fill(7);
        let shared = buffer.freeze();
        let part = shared.slice(10..20);
        assert_eq!(part.held_bytes(), PAGE_SIZE);
        drop(shared);
        assert_ne!(pool.occupancy(), free);
        assert_eq!(&*part, &[7; 10]);
        drop(part);
        assert_eq!(pool.occupancy(), free);
    }

    #[test]
    fn an_exhausted_pool_returns_none_until_a_buffer_is_free() {
        let pool = BufferPool::anonymous(16 << 20);
        let mut all = Vec::new();
        while let Some(buffer) = pool.alloc(CLASS_BYTES[3]) {
            assert!((buffer.as_ptr() as usize).is_multiple_of(PAGE_SIZE));
            all.push(buffer);
        }
        assert_eq!(all.len(), pool.occupancy()[3].1);
        all.pop();
        assert!(pool.alloc(CLASS_BYTES[3]).is_some());
    }

    #[test]
    fn a_pool_of_pages_has_nothing_else() {
        let pool = BufferPool::of_pages(1 << 20).unwrap();
        let pages = pool.occupancy()[0].1;
        assert!(pages > 250);
        assert_eq!(pool.occupancy(), [(pages, pages), (0, 0), (0, 0), (0, 0)]);
        let taken: Vec<BufferMut> = std::iter::from_fn(|| pool.alloc(PAGE_SIZE)).collect();
        assert_eq!(taken.len(), pages);
    }

    #[test]
    fn every_claim_leaves_slots_for_the_next() {
        let pool = BufferPool::anonymous(64 << 20);
        let mut all = Vec::new();
        for (claim, eighths) in [(Claim::Client, 4), (Claim::Request, 2), (Claim::Replication, 1)] {
            while let Some(buffer) = pool.alloc_for(claim, 1) {
                all.push(buffer);
            }
            assert!(pool.occupancy().iter().all(|(free, slots)| *free == slots * eighths / 8), "{claim:?}");
        }
        assert!(pool.alloc(1).is_some());
    }

    #[test]
    fn overflow_grows_to_its_limit() {
        let overflow = Overflow::default();
        let mut all = Vec::new();
        while let Some(buffer) = overflow.alloc(CLASS_BYTES[3]) {
            all.push(buffer);
        }
        assert_eq!(overflow.0.borrow().len(), Overflow::ARENAS_MAX);
        all.pop();
        assert!(overflow.alloc(CLASS_BYTES[3]).is_some());
    }

    #[test]
    fn small_requests_use_larger_classes_when_theirs_is_full() {
        let pool = BufferPool::anonymous(16 << 20);
        let (small, _) = pool.occupancy()[0];
        let held: Vec<_> = (0..=small).map(|_| pool.alloc(1).unwrap()).collect();
        assert_eq!(held.last().unwrap().capacity(), CLASS_BYTES[1]);
    }
}
