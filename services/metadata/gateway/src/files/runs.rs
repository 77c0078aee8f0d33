//! The written data of one file that the volume does not have yet.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use xsan_meta_core::limits::{LARGE_BYTES, PAGE};

/// Each write counts this much besides its data.
const OVERHEAD_BYTES: usize = 256;

pub struct Runs {
    /// By their offset. They do not overlap.
    pieces: BTreeMap<u64, Bytes>,
    /// Of all writes. A part that was overwritten still takes its memory.
    cost_bytes: usize,
    /// The same for all files of the session.
    total: Arc<AtomicUsize>,
}

impl Drop for Runs {
    fn drop(&mut self) {
        self.total.fetch_sub(self.cost_bytes, Ordering::Relaxed);
    }
}

impl Runs {
    pub const fn new(total: Arc<AtomicUsize>) -> Self {
        Self { pieces: BTreeMap::new(), cost_bytes: 0, total }
    }

    pub fn take(&mut self) -> Self {
        std::mem::replace(self, Self::new(Arc::clone(&self.total)))
    }

    pub const fn cost_bytes(&self) -> usize {
        self.cost_bytes
    }

    fn touching(&self, range: Range<u64>) -> impl Iterator<Item = (u64, &Bytes)> {
        let before = self.pieces.range(..range.start).next_back();
        let before = before.filter(|(offset, data)| *offset + data.len() as u64 > range.start);
        before.into_iter().chain(self.pieces.range(range)).map(|(offset, data)| (*offset, data))
    }

    pub fn insert(&mut self, offset: u64, data: Bytes) {
        let (end, cost) = (offset + data.len() as u64, data.len() + OVERHEAD_BYTES);
        let older: Vec<_> = self.touching(offset..end).map(|(at, data)| (at, data.clone())).collect();
        for (at, data) in older {
            self.pieces.remove(&at);
            if at < offset {
                self.pieces.insert(at, data.slice(..(offset - at) as usize));
            }
            if at + data.len() as u64 > end {
                self.pieces.insert(end, data.slice((end - at) as usize..));
            }
        }
        self.pieces.insert(offset, data);
        self.cost_bytes += cost;
        self.total.fetch_add(cost, Ordering::Relaxed);
    }

    /// The data within a range, in ascending order.
    pub fn within(&self, range: Range<u64>) -> impl Iterator<Item = (u64, Bytes)> {
        self.touching(range.clone()).map(move |(at, data)| {
            let (start, end) = (at.max(range.start), range.end.min(at + data.len() as u64));
            (start, data.slice((start - at) as usize..(end - at) as usize))
        })
    }

    /// The pages with data. A span never crosses a multiple of 1 MiB.
    pub fn spans(&self) -> Vec<Range<u64>> {
        let mut spans: Vec<Range<u64>> = Vec::new();
        for (offset, data) in &self.pieces {
            let end = (offset + data.len() as u64).next_multiple_of(PAGE);
            let mut at = (offset / PAGE * PAGE).max(spans.last().map_or(0, |last| last.end));
            while at < end {
                let next = end.min((at + 1).next_multiple_of(LARGE_BYTES));
                match spans.last_mut().filter(|last| last.end == at && !at.is_multiple_of(LARGE_BYTES)) {
                    Some(last) => last.end = next,
                    None => spans.push(at..next),
                }
                at = next;
            }
        }
        spans
    }
}

/// Copies pieces of a file into a buffer that begins at `start`.
pub fn overlay(buffer: &mut [u8], start: u64, pieces: impl IntoIterator<Item = (u64, Bytes)>) {
    for (at, data) in pieces {
        buffer[(at - start) as usize..][..data.len()].copy_from_slice(&data);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_write_replaces_parts_of_earlier_ones() {
        let total = Arc::new(AtomicUsize::new(0));
        let mut runs = Runs::new(Arc::clone(&total));
        for (offset, text) in [(1, "aaaaaa"), (3, "bb"), (6, "ccc"), (0, "dd"), (11, "e"), (3, "f")] {
            runs.insert(offset, text.into());
        }
        let mut buffer = [b'.'; 11];
        overlay(&mut buffer, 1, runs.within(1..12));
        assert_eq!(&buffer, b"dafbaccc..e");
        drop(runs);
        assert_eq!(total.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn spans_are_whole_pages_within_one_mebibyte() {
        let mut runs = Runs::new(Arc::default());
        for (offset, length) in [(1, 1), (9, 5000), (3 * PAGE, 1), (LARGE_BYTES - 1, 2)] {
            runs.insert(offset, vec![1; length].into());
        }
        let large = LARGE_BYTES;
        assert_eq!(runs.spans(), [0..2 * PAGE, 3 * PAGE..4 * PAGE, large - PAGE..large, large..large + PAGE]);
    }
}
