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
//! - A slot is free, or on its way back, exactly when it has no handle.
//! - `BufferMut` is the only handle to its slot. `Buffer` handles share a slot, read-only.
//! - Dropping a handle takes no lock. So no shard waits for another.

mod chunks;

use std::cell::RefCell;
use std::fmt;
use std::io;
use std::mem::MaybeUninit;
use std::ops::{Deref, DerefMut, Range};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering, fence};
use std::sync::{Mutex, MutexGuard};

pub use chunks::{Area, CHUNK_BYTES, slot_bytes};
use chunks::{Chunks, Slot};
use crossbeam_queue::ArrayQueue;
use xsan_formats::units::PAGE_SIZE;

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
    /// Eighths of each area that stay free for later claims.
    /// The last eighth is for journal, destage and replies.
    const fn leaves_eighths(self) -> usize {
        match self {
            Self::Client => 4,
            Self::Request => 2,
            Self::Replication => 1,
        }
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

/// One arena and its slots. It is leaked on purpose, so that handles are `'static`.
pub struct BufferPool {
    base: *mut u8,
    bytes: usize,
    /// Only allocations take this lock, and a shard allocates from its own pool.
    chunks: Mutex<Chunks>,
    /// The slots that any thread has freed since the last allocation.
    freed: ArrayQueue<Slot>,
    /// Number of handles to the slot that begins at each page.
    references: Box<[AtomicU32]>,
    refused_requests: AtomicU64,
}

// SAFETY: `base` points to a mapping that is never unmapped.
// Each slot belongs to one `BufferMut`, or to several `Buffer`s that only read.
unsafe impl Send for BufferPool {}
// SAFETY: as for `Send`; all shared state is atomic or locked.
unsafe impl Sync for BufferPool {}

impl BufferPool {
    /// Creates a pool from `bytes` of page-aligned, zeroed memory at `base`.
    ///
    /// # Safety
    /// The memory must stay mapped read-write until the process ends, and nothing else may use it.
    ///
    /// # Panics
    /// Panics if `bytes` is less than `CHUNK_BYTES`, or if `base` is not aligned.
    pub unsafe fn from_memory(base: *mut u8, bytes: usize) -> &'static Self {
        assert!((base as usize).is_multiple_of(PAGE_SIZE));
        assert!(bytes >= CHUNK_BYTES);
        let pages = u32::try_from(bytes / PAGE_SIZE).expect("an arena has less than 16 TiB");
        Box::leak(Box::new(Self {
            base,
            bytes,
            chunks: Mutex::new(Chunks::new(bytes / CHUNK_BYTES)),
            freed: ArrayQueue::new(pages as usize),
            references: (0..pages).map(|_| AtomicU32::new(0)).collect(),
            refused_requests: AtomicU64::new(0),
        }))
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

    /// Like `mapped`, for many buffers of one page.
    ///
    /// # Errors
    /// Fails if the memory cannot be mapped.
    pub fn of_pages(bytes: usize) -> io::Result<&'static Self> {
        Self::mapped(bytes.next_multiple_of(CHUNK_BYTES)).inspect(|pool| pool.prefer_huge_pages())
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
    /// Panics if `length` is 0 or more than `CHUNK_BYTES`.
    pub fn alloc(&'static self, length: usize) -> Option<BufferMut> {
        self.take(length, 0)
    }

    /// Like [`BufferPool::alloc`], but leaves the memory free that `claim` must leave.
    ///
    /// # Panics
    /// Panics like [`BufferPool::alloc`].
    pub fn alloc_for(&'static self, claim: Claim, length: usize) -> Option<BufferMut> {
        let buffer = self.take(length, claim.leaves_eighths());
        if buffer.is_none() && claim == Claim::Request {
            self.refused_requests.fetch_add(1, Ordering::Relaxed);
        }
        buffer
    }

    /// The number of allocations for `Claim::Request` that have failed.
    pub fn refused_requests(&self) -> u64 {
        self.refused_requests.load(Ordering::Relaxed)
    }

    /// The bytes of an area that a claim may use. `None` stands for the last claim.
    pub fn room_for(&self, claim: Option<Claim>, area: Area) -> usize {
        area.chunks(self.bytes / CHUNK_BYTES, claim.map_or(0, Claim::leaves_eighths)).len() * CHUNK_BYTES
    }

    fn chunks(&self) -> MutexGuard<'_, Chunks> {
        let mut chunks = self.chunks.lock().expect("a panic ends the process");
        // `is_empty` needs no fence, unlike a `pop` that finds nothing.
        while !self.freed.is_empty() {
            chunks.give_back(self.freed.pop().expect("only the owner of the lock takes slots"));
        }
        chunks
    }

    fn take(&'static self, length: usize, left_eighths: usize) -> Option<BufferMut> {
        let slot = self.chunks().take(length, left_eighths)?;
        let handles = self.handles(slot);
        assert!(handles.load(Ordering::Relaxed) == 0, "a free slot has handles");
        handles.store(1, Ordering::Relaxed);
        Some(BufferMut { pool: self, slot, length })
    }

    /// Asks the kernel for huge pages. With small ones, many buffers miss the TLB.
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

    /// Gives the memory of empty chunks back to the kernel. The pool must not be registered with a ring.
    pub fn release_free_memory(&self) {
        for index in self.chunks().empty() {
            // SAFETY: the range is whole pages without a handle, and the lock is held. They read as zeroes afterwards.
            unsafe {
                libc::madvise(self.base.add(index * CHUNK_BYTES).cast(), CHUNK_BYTES, libc::MADV_DONTNEED)
            };
        }
    }

    /// The bytes of all slots that have a handle.
    pub fn used_bytes(&self) -> usize {
        self.chunks().taken_bytes()
    }

    /// The bytes of the chunks in which no slot has a handle.
    pub fn empty_bytes(&self) -> usize {
        self.chunks().empty().count() * CHUNK_BYTES
    }

    fn handles(&self, slot: Slot) -> &AtomicU32 {
        &self.references[slot.first as usize]
    }

    fn slot_pointer(&self, slot: Slot) -> *mut u8 {
        // SAFETY: every slot lies within the arena.
        unsafe { self.base.add(slot.first as usize * PAGE_SIZE) }
    }

    fn release(&self, slot: Slot) {
        if self.handles(slot).fetch_sub(1, Ordering::Release) == 1 {
            fence(Ordering::Acquire);
            self.freed.push(slot).expect("a slot is freed once, and the queue has room for each page");
        }
    }
}

impl fmt::Debug for BufferPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BufferPool").field("bytes", &self.bytes).field("used", &self.used_bytes()).finish()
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
    slot: Slot,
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
        self.freeze().into_slice(begin..length)
    }

    /// Size of the slot, up to which the buffer can grow.
    pub fn capacity(&self) -> usize {
        usize::from(self.slot.pages) * PAGE_SIZE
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
    slot: Slot,
    offset: u32,
    length: u32,
}

impl Buffer {
    /// Returns a handle to the bytes `range` of this buffer. It shares the slot.
    ///
    /// # Panics
    /// Panics if `range` is out of bounds.
    pub fn slice(&self, range: Range<usize>) -> Self {
        self.clone().into_slice(range)
    }

    /// Like `slice`, without a further handle.
    pub fn into_slice(mut self, range: Range<usize>) -> Self {
        assert!(range.start <= range.end && range.end <= self.length as usize);
        self.offset += range.start as u32;
        self.length = (range.end - range.start) as u32;
        self
    }

    /// Whether it lies in the first quarter of the small buffers of `pool`.
    /// All claims have room behind that, so a handle to such a buffer may stay for long.
    pub fn may_stay_in(&self, pool: &BufferPool) -> bool {
        let chunks = Area::Small.chunks(pool.bytes / CHUNK_BYTES, 0).len() / 4;
        std::ptr::eq(self.pool, pool) && self.slot.first as usize * PAGE_SIZE < chunks * CHUNK_BYTES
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
        usize::from(self.slot.pages) * PAGE_SIZE
    }

    /// Returns a writable handle, if this is the only handle and starts at the slot's start.
    pub fn try_into_mut(self) -> Result<BufferMut, Self> {
        if self.offset != 0 || self.pool.handles(self.slot).load(Ordering::Acquire) != 1 {
            return Err(self);
        }
        let buffer = BufferMut { pool: self.pool, slot: self.slot, length: self.length as usize };
        std::mem::forget(self);
        Ok(buffer)
    }
}

impl Clone for Buffer {
    fn clone(&self) -> Self {
        self.pool.handles(self.slot).fetch_add(1, Ordering::Relaxed);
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
        let mut buffer = pool.alloc(PAGE_SIZE).unwrap();
        buffer.fill(7);
        let shared = buffer.freeze();
        let part = shared.slice(10..20);
        assert_eq!(part.held_bytes(), PAGE_SIZE);
        drop(shared);
        assert_eq!(pool.used_bytes(), PAGE_SIZE);
        assert_eq!(&*part, &[7; 10]);
        std::thread::spawn(|| drop(part)).join().unwrap();
        assert_eq!(pool.used_bytes(), 0);
    }

    #[test]
    fn an_exhausted_pool_returns_none_until_a_buffer_is_free() {
        let pool = BufferPool::anonymous(16 << 20);
        let mut all = Vec::new();
        while let Some(buffer) = pool.alloc(CHUNK_BYTES) {
            assert!((buffer.as_ptr() as usize).is_multiple_of(PAGE_SIZE));
            all.push(buffer);
        }
        assert_eq!(all.len() * CHUNK_BYTES, pool.room_for(None, Area::Large));
        assert!(pool.alloc_for(Claim::Client, 1).is_some(), "large buffers leave room for small ones");
        all.pop();
        assert!(pool.alloc(CHUNK_BYTES).is_some());
    }

    #[test]
    fn every_claim_leaves_slots_for_the_next() {
        let pool = BufferPool::anonymous(64 * CHUNK_BYTES);
        let mut all = Vec::new();
        for (claim, eighths) in [(Claim::Client, 4), (Claim::Request, 2), (Claim::Replication, 1)] {
            while let Some(buffer) = pool.alloc_for(claim, 1) {
                all.push(buffer);
            }
            assert_eq!(pool.empty_bytes(), 8 * eighths * CHUNK_BYTES, "{claim:?}");
        }
        assert!(pool.alloc(CHUNK_BYTES).is_some());
        assert_eq!(pool.refused_requests(), 1);
    }

    #[test]
    fn overflow_grows_to_its_limit() {
        let overflow = Overflow::default();
        let mut all = Vec::new();
        while let Some(buffer) = overflow.alloc(CHUNK_BYTES) {
            all.push(buffer);
        }
        assert_eq!(overflow.0.borrow().len(), Overflow::ARENAS_MAX);
        all.pop();
        assert!(overflow.alloc(CHUNK_BYTES).is_some());
    }

    #[test]
    fn small_requests_use_larger_slots_when_no_chunk_is_empty() {
        let pool = BufferPool::anonymous(CHUNK_BYTES);
        let _first = pool.alloc(4 * PAGE_SIZE).unwrap();
        assert_eq!(pool.alloc(1).unwrap().capacity(), 4 * PAGE_SIZE);
    }
}
