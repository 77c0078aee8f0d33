//! Pool buffers for monoio: receiving into one buffer, and sending many buffers with one call.
//!
//! Used by gateways and peer connections. Knows the buffers and monoio's traits, but no protocol.
//!
//! Invariant: every address passed to monoio stays valid while the operation is in flight.
//! The memory is in the arena, static, or on the heap in a `Vec` that the operation owns.

use std::cell::RefCell;
use std::io::IoSlice;
use std::ops::Range;
use std::rc::Rc;

use monoio::buf::{IoBuf, IoBufMut, IoVecBuf};

use super::buffers::{Buffer, BufferMut};

// SAFETY: the slot is in the arena, which is never moved or unmapped.
// All `len()` bytes are initialised, because the arena was mapped zeroed.
unsafe impl IoBuf for BufferMut {
    fn read_ptr(&self) -> *const u8 {
        self.as_ptr()
    }

    fn bytes_init(&self) -> usize {
        self.len()
    }
}

// SAFETY: as for `IoBuf`. This is the only handle to the slot, so the kernel may write to it.
unsafe impl IoBufMut for BufferMut {
    fn write_ptr(&mut self) -> *mut u8 {
        self.as_mut_ptr()
    }

    fn bytes_total(&mut self) -> usize {
        self.len()
    }

    unsafe fn set_init(&mut self, _bytes: usize) {}
}

/// The bytes that monoio would send.
pub fn bytes_of(buffer: &impl IoBuf) -> &[u8] {
    // SAFETY: `IoBuf` promises this many initialised bytes, for as long as the buffer exists.
    unsafe { std::slice::from_raw_parts(buffer.read_ptr(), buffer.bytes_init()) }
}

/// The parts that monoio would send.
pub fn slices_of(buffers: &impl IoVecBuf) -> &[IoSlice<'_>] {
    // SAFETY: `IoVecBuf` promises this many valid vectors, and `IoSlice` has the layout of `iovec`.
    unsafe { std::slice::from_raw_parts(buffers.read_iovec_ptr().cast(), buffers.read_iovec_len()) }
}

/// Fills a buffer from its start, as the kernel would.
pub struct Filler<'a, B> {
    buffer: &'a mut B,
    filled: usize,
    total: usize,
}

impl<'a, B: IoBufMut> Filler<'a, B> {
    pub fn new(buffer: &'a mut B) -> Self {
        Self { total: buffer.bytes_total(), buffer, filled: 0 }
    }

    pub const fn is_full(&self) -> bool {
        self.filled == self.total
    }

    /// Appends as many bytes as fit, and returns their number.
    pub fn push(&mut self, bytes: &[u8]) -> usize {
        let count = bytes.len().min(self.total - self.filled);
        // SAFETY: `IoBufMut` promises `total` writable bytes. They are borrowed here, so `bytes` is elsewhere.
        unsafe { self.buffer.write_ptr().add(self.filled).copy_from_nonoverlapping(bytes.as_ptr(), count) };
        self.filled += count;
        count
    }

    /// Lends the rest of the buffer. `fill` returns how many bytes it has written to its start, and must read no others.
    pub fn push_with<T>(&mut self, fill: impl FnOnce(&mut [u8]) -> (usize, T)) -> T {
        let room = self.total - self.filled;
        // SAFETY: `IoBufMut` promises `total` writable bytes, which are borrowed here.
        let (count, result) =
            fill(unsafe { std::slice::from_raw_parts_mut(self.buffer.write_ptr().add(self.filled), room) });
        assert!(count <= room);
        self.filled += count;
        result
    }

    /// Returns the number of all appended bytes.
    pub fn finish(self) -> usize {
        // SAFETY: the pushes have initialised them.
        unsafe { self.buffer.set_init(self.filled) };
        self.filled
    }
}

/// Most parts that one `writev` accepts (`IOV_MAX` of Linux).
pub const VECTORS_PER_WRITE_MAX: usize = 1024;

/// Source of the zeroes that are sent.
static ZEROES: [u8; 64 * 1024] = [0; 64 * 1024];

enum Part {
    /// A range of `heads`.
    Head(Range<usize>),
    Data(Buffer),
    Zeroes(usize),
}

/// Bytes from many places, to be sent in order.
///
/// Small heads are copied into one vector. Pool buffers are not copied.
/// Fill it with `push_*`, seal it, write it until everything is sent, and clear it for the next batch.
/// The vectors keep their capacity.
#[derive(Default)]
pub struct Gather {
    heads: Vec<u8>,
    parts: Vec<Part>,
    vectors: Vec<libc::iovec>,
    /// The first of `vectors` that is not sent completely.
    next: usize,
}

impl Gather {
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Adds a copy of `bytes`, which should be short.
    ///
    /// # Panics
    /// Panics if the parts are sealed, because the kernel may be reading memory that would move.
    pub fn push_head(&mut self, bytes: &[u8]) {
        assert!(self.vectors.is_empty());
        let start = self.heads.len();
        self.heads.extend_from_slice(bytes);
        let end = self.heads.len();
        match self.parts.last_mut() {
            Some(Part::Head(range)) => range.end = end,
            _ => self.parts.push(Part::Head(start..end)),
        }
    }

    pub fn push_data(&mut self, buffer: Buffer) {
        self.parts.push(Part::Data(buffer));
    }

    pub fn push_zeroes(&mut self, bytes: usize) {
        self.parts.push(Part::Zeroes(bytes));
    }

    /// Ends filling and prepares the parts for writing.
    ///
    /// # Panics
    /// Panics if the parts are already sealed.
    pub fn seal(&mut self) {
        assert!(self.vectors.is_empty() && self.next == 0);
        for part in &self.parts {
            match part {
                Part::Head(range) => self.vectors.push(vector(&self.heads[range.clone()])),
                Part::Data(buffer) => self.vectors.push(vector(buffer)),
                Part::Zeroes(bytes) => {
                    let (whole, rest) = (bytes / ZEROES.len(), bytes % ZEROES.len());
                    self.vectors.extend((0..whole).map(|_| vector(&ZEROES)));
                    self.vectors.push(vector(&ZEROES[..rest]));
                }
            }
        }
        self.advance(0);
    }

    /// Records that the socket accepted `bytes`.
    ///
    /// # Panics
    /// Panics if `bytes` is more than the rest.
    pub fn advance(&mut self, mut bytes: usize) {
        while let Some(vector) = self.vectors.get_mut(self.next) {
            if bytes < vector.iov_len {
                vector.iov_base = vector.iov_base.wrapping_byte_add(bytes);
                vector.iov_len -= bytes;
                return;
            }
            bytes -= vector.iov_len;
            self.next += 1;
        }
        assert!(bytes == 0, "the socket accepted {bytes} more bytes than were sent");
    }

    /// Whether everything is sent.
    pub fn is_sent(&self) -> bool {
        self.next == self.vectors.len()
    }

    /// Releases the buffers and starts the next batch.
    pub fn clear(&mut self) {
        self.vectors.clear();
        self.next = 0;
        self.parts.clear();
        self.heads.clear();
    }
}

fn vector(bytes: &[u8]) -> libc::iovec {
    libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() }
}

// SAFETY: the vectors point into the heap of `heads`, into pool buffers, or into static memory.
// `heads` does not change between `seal` and `clear`, and `parts` keeps the pool buffers allocated.
// Moving the `Gather` moves none of this memory. The kernel only reads it.
unsafe impl IoVecBuf for Gather {
    fn read_iovec_ptr(&self) -> *const libc::iovec {
        self.vectors[self.next..].as_ptr()
    }

    fn read_iovec_len(&self) -> usize {
        (self.vectors.len() - self.next).min(VECTORS_PER_WRITE_MAX)
    }
}

/// A sealed [`Gather`] with several owners. Its bytes stay unchanged until the last one is dropped.
#[derive(Clone, Default)]
pub struct SharedGather(Rc<RefCell<Gather>>);

impl SharedGather {
    /// Lets `push` add all parts, and seals them.
    ///
    /// # Panics
    /// It is not new or cleared.
    pub fn fill(&mut self, push: impl FnOnce(&mut Gather)) {
        let gather = Rc::get_mut(&mut self.0).expect("an empty gather has one owner").get_mut();
        push(gather);
        gather.seal();
    }

    /// See [`Gather::advance`]. The kernel has copied the vectors of a send that has a result.
    pub fn advance(&self, bytes: usize) {
        self.0.borrow_mut().advance(bytes);
    }

    pub fn is_sent(&self) -> bool {
        self.0.borrow().is_sent()
    }

    /// Makes it empty. Other owners keep the present parts.
    pub fn clear(&mut self) {
        match Rc::get_mut(&mut self.0) {
            Some(gather) => gather.get_mut().clear(),
            None => *self = Self::default(),
        }
    }
}

// SAFETY: as for `Gather`, which is not cleared while it has an owner.
unsafe impl IoVecBuf for SharedGather {
    fn read_iovec_ptr(&self) -> *const libc::iovec {
        self.0.borrow().read_iovec_ptr()
    }

    fn read_iovec_len(&self) -> usize {
        self.0.borrow().read_iovec_len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::buffers::BufferPool;

    /// Returns the bytes that the kernel would read if it accepted `step` bytes at a time.
    fn written(gather: &mut Gather, step: usize) -> Vec<u8> {
        let mut out = Vec::new();
        gather.seal();
        while !gather.is_sent() {
            let mut left = step;
            for vector in &gather.vectors[gather.next..][..gather.read_iovec_len()] {
                let take = left.min(vector.iov_len);
                // SAFETY: the memory of the vectors is valid as long as the gather exists.
                out.extend_from_slice(unsafe { std::slice::from_raw_parts(vector.iov_base.cast(), take) });
                left -= take;
            }
            gather.advance(step - left);
        }
        out
    }

    #[test]
    fn parts_are_sent_in_order_after_any_partial_write() {
        let pool = BufferPool::anonymous(16 << 20);
        let used = pool.used_bytes();
        for step in [1, 7, 4096, 100_000, usize::MAX] {
            let mut gather = Gather::default();
            for _ in 0..2 {
                let mut data = pool.alloc(5000).unwrap();
                data.fill(9);
                gather.push_head(b"ab");
                gather.push_head(b"cd");
                gather.push_data(data.freeze().slice(1000..4000));
                gather.push_zeroes(ZEROES.len() + 3);
                gather.push_zeroes(ZEROES.len());
                gather.push_head(b"ef");
                let expected =
                    [b"abcd".to_vec(), vec![9; 3000], vec![0; 2 * ZEROES.len() + 3], b"ef".to_vec()].concat();
                assert!(written(&mut gather, step) == expected, "step {step}");
                gather.clear();
                assert!(gather.is_empty());
            }
            assert_eq!(pool.used_bytes(), used);
        }
    }

    #[test]
    fn one_write_has_no_more_vectors_than_the_kernel_accepts() {
        let pool = BufferPool::anonymous(16 << 20);
        let data = pool.alloc(4096).unwrap().freeze();
        let mut gather = Gather::default();
        (0..3000).for_each(|index| gather.push_data(data.slice(index..index + 1)));
        gather.seal();
        assert_eq!(gather.read_iovec_len(), VECTORS_PER_WRITE_MAX);
        gather.advance(2999);
        assert_eq!(gather.read_iovec_len(), 1);
        gather.advance(1);
        assert!(gather.is_sent());
    }
}
