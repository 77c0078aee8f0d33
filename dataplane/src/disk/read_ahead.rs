//! A device that turns series of small reads into large ones, for the recovery of a store.
//!
//! Replay reads each head and each record of the journal by itself, and O_DIRECT has no read-ahead.
//!
//! Invariants
//! - A read returns the same data as the device, and fails only if its own pages are unreadable.

use std::cell::RefCell;
use std::io;
use std::ops::Range;

use super::buffers::{BufferMut, BufferPool};
use crate::io::Device;

const WINDOW_BYTES: usize = 1 << 20;
/// A read counts as sequential if it is shorter than this, and begins at most this far after the previous read.
const NEAR_BYTES: u64 = 256 << 10;

/// Wraps a device. No other code may write to the device while the wrapper exists.
pub struct ReadAhead<'a> {
    device: &'a dyn Device,
    window: RefCell<Window>,
}

struct Window {
    buffer: BufferMut,
    range: Range<u64>,
    /// `false`: the range has an unreadable page, so its reads go to the device one by one.
    is_read: bool,
    /// The end of the last read.
    last_end: u64,
}

impl<'a> ReadAhead<'a> {
    /// # Panics
    /// The pool has no large buffer free.
    pub fn new(device: &'a dyn Device, pool: &'static BufferPool) -> Self {
        let buffer =
            pool.alloc(WINDOW_BYTES).expect("stores are opened one at a time, with buffers of their own");
        Self {
            device,
            window: RefCell::new(Window { buffer, range: 0..0, is_read: false, last_end: u64::MAX }),
        }
    }
}

impl Device for ReadAhead<'_> {
    fn size_bytes(&self) -> u64 {
        self.device.size_bytes()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let window = &mut *self.window.borrow_mut();
        let end = offset + buffer.len() as u64;
        let gap = offset.checked_sub(std::mem::replace(&mut window.last_end, end));
        let covers = |range: &Range<u64>| range.start <= offset && end <= range.end;
        if !covers(&window.range) && end - offset < NEAR_BYTES && gap.is_some_and(|gap| gap <= NEAR_BYTES) {
            window.range = offset..self.size_bytes().min(offset + WINDOW_BYTES as u64);
            let length = (window.range.end - offset) as usize;
            window.is_read = self.device.read_at(offset, &mut window.buffer[..length]).is_ok();
        }
        if !window.is_read || !covers(&window.range) {
            return self.device.read_at(offset, buffer);
        }
        buffer.copy_from_slice(&window.buffer[(offset - window.range.start) as usize..][..buffer.len()]);
        Ok(())
    }

    fn write_at(&self, offset: u64, buffer: &[u8]) -> io::Result<()> {
        self.window.borrow_mut().range = 0..0;
        self.device.write_at(offset, buffer)
    }

    fn is_write_through(&self) -> bool {
        self.device.is_write_through()
    }

    fn flush(&self) -> io::Result<()> {
        self.device.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use xsan_protocol::units::PAGE_SIZE;

    use super::*;

    const PAGES: usize = 600;
    /// Pages with this content cannot be read.
    const UNREADABLE: u8 = 255;

    /// A device whose pages each repeat one byte.
    struct Counting {
        pages: RefCell<Vec<u8>>,
        reads: Cell<usize>,
    }

    impl Device for Counting {
        fn size_bytes(&self) -> u64 {
            (PAGES * PAGE_SIZE) as u64
        }

        fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
            self.reads.set(self.reads.get() + 1);
            let pages = &self.pages.borrow()[offset as usize / PAGE_SIZE..][..buffer.len() / PAGE_SIZE];
            buffer.chunks_mut(PAGE_SIZE).zip(pages).for_each(|(page, byte)| page.fill(*byte));
            if pages.contains(&UNREADABLE) { Err(io::ErrorKind::Other.into()) } else { Ok(()) }
        }

        fn write_at(&self, offset: u64, buffer: &[u8]) -> io::Result<()> {
            self.pages.borrow_mut()[offset as usize / PAGE_SIZE] = buffer[0];
            Ok(())
        }

        fn flush(&self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_series_takes_few_reads_and_sees_writes_and_single_bad_pages() {
        let pages = RefCell::new((0..PAGES).map(|page| (page % 251) as u8).collect());
        let device = Counting { pages, reads: Cell::new(0) };
        let ahead = ReadAhead::new(&device, BufferPool::anonymous(16 << 20));
        let check = |page: usize| {
            let (mut buffer, byte) = ([0; PAGE_SIZE], device.pages.borrow()[page]);
            let read = ahead.read_at((page * PAGE_SIZE) as u64, &mut buffer).ok().map(|()| buffer);
            assert_eq!(read, (byte != UNREADABLE).then_some([byte; PAGE_SIZE]), "page {page}");
        };
        (0..PAGES).for_each(check);
        assert_eq!(device.reads.take(), 4);
        ahead.write_at(590 * PAGE_SIZE as u64, &[UNREADABLE; PAGE_SIZE]).unwrap();
        (550..PAGES).for_each(check);
        assert_eq!(device.reads.take(), 51, "the large read is tried once");
    }
}
