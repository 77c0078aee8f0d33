//! The holes that a scan of a file has just found.
//!
//! QEMU asks for the next data once for each MiB of a backup, and its guest waits meanwhile.
//!
//! Invariant: no hole has a byte that this mount has finished writing. Writes of other hosts show after `VALID`.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::PAGE;

const VALID: Duration = Duration::from_secs(1);
/// The end of a hole that reaches the end of the file.
pub const NO_DATA: u64 = u64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hole {
    pub end: u64,
    /// A search has stopped there. Otherwise the hole may go on in that block.
    pub is_exact: bool,
}

#[derive(Default)]
pub struct Holes {
    /// By their starts. They do not overlap.
    known: BTreeMap<u64, Hole>,
    /// `None`: no search has begun.
    expires: Option<Instant>,
    /// The writes that have ended during the present search.
    overtaking: Option<Vec<Range<u64>>>,
}

impl Holes {
    /// The hole that has this byte.
    pub fn at(&self, offset: u64) -> Option<Hole> {
        let (_, hole) = self.known.range(..=offset).next_back()?;
        (offset < hole.end && Instant::now() < self.expires?).then_some(*hole)
    }

    /// A search begins. No other one may run until its `end`.
    pub fn begin(&mut self) {
        if self.expires.is_none_or(|expires| expires <= Instant::now()) {
            (self.known, self.expires) = (BTreeMap::new(), Some(Instant::now() + VALID));
        }
        self.overtaking = Some(Vec::new());
    }

    /// Adds the holes that it has found, each with its start. Later ones replace earlier ones.
    pub fn end(&mut self, found: impl IntoIterator<Item = (u64, Hole)>) {
        // Without these, the holes were forgotten meanwhile.
        let Some(overtaking) = self.overtaking.take() else { return };
        for (start, hole) in found.into_iter().filter(|(start, hole)| *start < hole.end) {
            self.cut(start..hole.end);
            self.known.insert(start, hole);
        }
        overtaking.into_iter().for_each(|range| self.cut(range));
    }

    /// A write has ended, with any result.
    ///
    /// Holes keep whole pages. QEMU with direct I/O aborts at an answer that is not aligned to them.
    pub fn on_written(&mut self, range: Range<u64>) {
        let range = range.start - range.start % PAGE..range.end.next_multiple_of(PAGE);
        self.overtaking.iter_mut().for_each(|writes| writes.push(range.clone()));
        if self.expires.is_some_and(|expires| Instant::now() < expires) {
            self.cut(range);
        }
    }

    fn cut(&mut self, range: Range<u64>) {
        while let Some((&start, &hole)) = self.known.range(..range.end).next_back()
            && hole.end > range.start
        {
            self.known.remove(&start);
            if hole.end > range.end {
                self.known.insert(range.end, hole);
            }
            if start < range.start {
                self.known.insert(start, Hole { end: range.start, is_exact: true });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_cut_holes_also_during_their_search() {
        let mut holes = Holes::default();
        holes.begin();
        holes.expires = Some(Instant::now() + 3600 * VALID);
        holes.on_written(20 * PAGE..30 * PAGE);
        holes.end([
            (10 * PAGE, Hole { end: 50 * PAGE, is_exact: false }),
            (60 * PAGE, Hole { end: NO_DATA, is_exact: true }),
        ]);
        holes.on_written(70 * PAGE + 512..80 * PAGE - 512);
        let ends =
            [9, 10, 20, 29, 30, 50, 69, 70, 79].map(|page| holes.at(page * PAGE).map(|hole| hole.end / PAGE));
        assert_eq!(ends, [None, Some(20), None, None, Some(50), None, Some(70), None, None]);
        assert_eq!([holes.at(80 * PAGE - 1), holes.at(80 * PAGE)].map(|hole| hole.is_some()), [false, true]);
        assert_eq!([10, 30].map(|page| holes.at(page * PAGE).unwrap().is_exact), [true, false]);
        holes.expires = Some(Instant::now());
        assert_eq!(holes.at(10 * PAGE), None);
    }

    #[test]
    fn a_search_that_began_before_an_open_adds_nothing() {
        let mut holes = Holes::default();
        holes.begin();
        holes = Holes::default();
        holes.end([(0, Hole { end: NO_DATA, is_exact: true })]);
        holes.expires = Some(Instant::now() + 3600 * VALID);
        assert_eq!(holes.at(0), None);
    }
}
