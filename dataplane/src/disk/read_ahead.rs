//! A device that turns series of reads into large ones, for the recovery of a store.
//!
//! Replay reads each head and each record of the journal by itself, and O_DIRECT has no read-ahead.
//! In a long series, a thread reads the next window while the caller works on this one.
//!
//! Invariants
//! - A read returns the same data as the device, and fails only if its own pages are unreadable.

use std::cell::RefCell;
use std::io;
use std::ops::Range;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, Scope};

use super::buffers::{BufferMut, BufferPool};
use crate::io::Device;

const WINDOW_BYTES: usize = 1 << 20;
/// A read counts as sequential if it begins at most this far after the previous read.
const NEAR_BYTES: u64 = 256 << 10;

/// Wraps a device. No other code may write to the device while the wrapper exists.
pub struct ReadAhead<'a> {
    device: &'a (dyn Device + Sync),
    state: RefCell<State>,
    to_thread: Sender<Window>,
    from_thread: Receiver<Window>,
}

struct State {
    current: Window,
    /// `None` while the thread has it.
    next: Option<Window>,
    /// The end of the last read.
    last_end: u64,
}

struct Window {
    buffer: BufferMut,
    range: Range<u64>,
    /// `false`: the range has an unreadable page, so its reads go to the device one by one.
    is_read: bool,
}

impl Window {
    fn read(&mut self, device: &dyn Device) {
        let length = (self.range.end - self.range.start) as usize;
        self.is_read = device.read_at(self.range.start, &mut self.buffer[..length]).is_ok();
    }
}

impl<'a> ReadAhead<'a> {
    /// # Errors
    /// No thread can be started.
    ///
    /// # Panics
    /// The pool has no two large buffers free.
    pub fn new(
        scope: &'a Scope<'a, '_>,
        device: &'a (dyn Device + Sync),
        pool: &'static BufferPool,
    ) -> io::Result<Self> {
        let window = || {
            let buffer =
                pool.alloc(WINDOW_BYTES).expect("stores are opened one at a time, with buffers of their own");
            Window { buffer, range: 0..0, is_read: false }
        };
        let ((to_thread, wanted), (done, from_thread)) = (mpsc::channel::<Window>(), mpsc::channel());
        thread::Builder::new().name("read-ahead".into()).spawn_scoped(scope, move || {
            for mut window in wanted {
                window.read(device);
                _ = done.send(window);
            }
        })?;
        let state = RefCell::new(State { current: window(), next: Some(window()), last_end: u64::MAX });
        Ok(Self { device, state, to_thread, from_thread })
    }

    fn take_next(&self, state: &mut State) -> Window {
        state.next.take().unwrap_or_else(|| self.from_thread.recv().expect("the thread returns each window"))
    }

    /// Makes the current window begin at `offset`, or shortly before.
    fn advance(&self, state: &mut State, offset: u64) {
        let from = |start: u64| start..self.size_bytes().min(start + WINDOW_BYTES as u64);
        let (end, mut next) = (state.current.range.end, self.take_next(state));
        if next.range.contains(&offset) {
            std::mem::swap(&mut state.current, &mut next);
        } else {
            state.current.range = from(offset);
            state.current.read(self.device);
        }
        next.range = from(state.current.range.end);
        if (end..end + NEAR_BYTES).contains(&offset) && !next.range.is_empty() {
            self.to_thread.send(next).expect("the thread runs as long as its sender exists");
            // The thread shares this core, and needs it only to start its read.
            thread::yield_now();
        } else {
            state.next = Some(Window { range: 0..0, ..next });
        }
    }
}

impl Device for ReadAhead<'_> {
    fn size_bytes(&self) -> u64 {
        self.device.size_bytes()
    }

    fn read_at(&self, mut offset: u64, mut buffer: &mut [u8]) -> io::Result<()> {
        let state = &mut *self.state.borrow_mut();
        let gap = offset.checked_sub(std::mem::replace(&mut state.last_end, offset + buffer.len() as u64));
        let mut is_sequential = gap.is_some_and(|gap| gap <= NEAR_BYTES);
        while !buffer.is_empty() {
            if is_sequential && !state.current.range.contains(&offset) {
                self.advance(state, offset);
            }
            let Window { buffer: window, range, is_read } = &state.current;
            if !is_read || !range.contains(&offset) {
                return self.device.read_at(offset, buffer);
            }
            let (part, rest) = buffer.split_at_mut(buffer.len().min((range.end - offset) as usize));
            part.copy_from_slice(&window[(offset - range.start) as usize..][..part.len()]);
            (offset, buffer, is_sequential) = (offset + part.len() as u64, rest, true);
        }
        Ok(())
    }

    fn write_at(&self, offset: u64, buffer: &[u8]) -> io::Result<()> {
        let state = &mut *self.state.borrow_mut();
        state.next = Some(self.take_next(state));
        for window in state.next.iter_mut().chain([&mut state.current]) {
            if offset < window.range.end && window.range.start < offset + buffer.len() as u64 {
                window.range = 0..0;
            }
        }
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
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use xsan_formats::units::PAGE_SIZE;

    use super::*;

    const PAGES: usize = 600;
    /// Pages with this content cannot be read.
    const UNREADABLE: u8 = 255;

    /// A device whose pages each repeat one byte.
    struct Counting {
        pages: Mutex<Vec<u8>>,
        reads: AtomicUsize,
    }

    impl Device for Counting {
        fn size_bytes(&self) -> u64 {
            (PAGES * PAGE_SIZE) as u64
        }

        fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
            self.reads.fetch_add(1, Ordering::Relaxed);
            let pages =
                &self.pages.lock().unwrap()[offset as usize / PAGE_SIZE..][..buffer.len() / PAGE_SIZE];
            buffer.chunks_mut(PAGE_SIZE).zip(pages).for_each(|(page, byte)| page.fill(*byte));
            if pages.contains(&UNREADABLE) { Err(io::ErrorKind::Other.into()) } else { Ok(()) }
        }

        fn write_at(&self, offset: u64, buffer: &[u8]) -> io::Result<()> {
            self.pages.lock().unwrap()[offset as usize / PAGE_SIZE] = buffer[0];
            Ok(())
        }

        fn flush(&self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_series_takes_few_reads_and_sees_writes_and_single_bad_pages() {
        let pages = Mutex::new((0..PAGES).map(|page| (page % 251) as u8).collect());
        let device = Counting { pages, reads: AtomicUsize::new(0) };
        thread::scope(|scope| {
            read_and_write(&device, &ReadAhead::new(scope, &device, BufferPool::anonymous(16 << 20)).unwrap())
        });
    }

    fn read_and_write(device: &Counting, ahead: &ReadAhead<'_>) {
        let check = |page: usize| {
            let (mut buffer, byte) = ([0; PAGE_SIZE], device.pages.lock().unwrap()[page]);
            let read = ahead.read_at((page * PAGE_SIZE) as u64, &mut buffer).ok().map(|()| buffer);
            assert_eq!(read, (byte != UNREADABLE).then_some([byte; PAGE_SIZE]), "page {page}");
        };
        (0..PAGES).for_each(check);
        assert_eq!(device.reads.swap(0, Ordering::Relaxed), 4);
        ahead.write_at(590 * PAGE_SIZE as u64, &[UNREADABLE; PAGE_SIZE]).unwrap();
        (550..PAGES).for_each(check);
        assert_eq!(device.reads.swap(0, Ordering::Relaxed), 51, "the large read is tried once");
        // The write hits the window that the thread has read ahead, and the long read spans two windows.
        (0..300).for_each(check);
        ahead.write_at(520 * PAGE_SIZE as u64, &[7; PAGE_SIZE]).unwrap();
        let mut long = vec![0; 230 * PAGE_SIZE];
        ahead.read_at(300 * PAGE_SIZE as u64, &mut long).unwrap();
        assert!(long.iter().step_by(PAGE_SIZE).eq(&device.pages.lock().unwrap()[300..530]));
    }
}
