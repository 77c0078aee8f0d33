//! The extents of one file, as far as the client knows them.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use xsan_meta_core::proto::FileExtent;

/// A range of a file, with the address of its first byte. `None`: it is a hole.
pub type Piece = (Range<u64>, Option<u64>);

/// Both tables have their entries under the offset of their end.
#[derive(Default)]
pub struct Map {
    extents: BTreeMap<u64, FileExtent>,
    /// The starts of the ranges in which a missing extent means a hole.
    known: BTreeMap<u64, u64>,
}

fn behind<T: Copy>(table: &BTreeMap<u64, T>, offset: u64) -> Option<(u64, T)> {
    table.range((Bound::Excluded(offset), Bound::Unbounded)).next().map(|(end, entry)| (*end, *entry))
}

impl Map {
    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// A measure of its memory.
    pub fn entries(&self) -> usize {
        self.extents.len() + self.known.len()
    }

    /// Adds an extent in a known hole.
    pub fn insert(&mut self, mut extent: FileExtent) {
        if let Some(before) =
            self.extents.get(&extent.offset).copied().filter(|before| before.is_continued_by(extent))
        {
            self.extents.remove(&before.end());
            extent = FileExtent { length: before.length + extent.length, ..before };
        }
        self.extents.insert(extent.end(), extent);
    }

    /// Takes the service's extents of a range. Known parts stay as they are: they may have unpublished extents.
    pub fn learn(&mut self, range: Range<u64>, extents: &[FileExtent]) {
        let mut at = range.start;
        while at < range.end {
            match behind(&self.known, at) {
                Some((end, start)) if start <= at => at = end,
                next => {
                    let gap = at..next.map_or(range.end, |(_, start)| start.min(range.end));
                    let parts = extents.iter().map(|extent| extent.within(gap.clone()));
                    parts.filter(|part| part.length > 0).for_each(|part| self.insert(part));
                    let start = self.known.remove(&gap.start).unwrap_or(gap.start);
                    self.known.insert(gap.end, start);
                    at = gap.end;
                }
            }
        }
    }

    /// The first piece of a range, unless that is not known.
    pub fn first(&self, range: Range<u64>) -> Option<Piece> {
        let (known_end, _) = behind(&self.known, range.start).filter(|(_, start)| *start <= range.start)?;
        let end = range.end.min(known_end);
        Some(match behind(&self.extents, range.start) {
            Some((_, extent)) if extent.offset <= range.start => {
                let part = extent.within(range.start..end);
                (part.offset..part.end(), Some(part.address))
            }
            next => (range.start..next.map_or(end, |(_, extent)| extent.offset.min(end)), None),
        })
    }

    /// All pieces of a range, or the first offset that is not known.
    pub fn pieces(&self, mut range: Range<u64>) -> Result<Vec<Piece>, u64> {
        let mut pieces = Vec::new();
        while !range.is_empty() {
            let piece = self.first(range.clone()).ok_or(range.start)?;
            range.start = piece.0.end;
            pieces.push(piece);
        }
        Ok(pieces)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn extent(offset: u64, length: u64, address: u64) -> FileExtent {
        FileExtent { offset, length, address }
    }

    #[test]
    fn a_later_reply_keeps_the_unpublished_extents() {
        let mut map = Map::default();
        map.learn(10..30, &[extent(5, 10, 105)]);
        map.insert(extent(20, 5, 500));
        assert_eq!((map.pieces(0..20), map.pieces(12..31)), (Err(0), Err(30)));
        map.learn(0..u64::MAX, &[extent(5, 10, 105), extent(40, 2, 900)]);
        let pieces = map.pieces(7..50).unwrap();
        let address = |offset| {
            let (range, address) = pieces.iter().find(|(range, _)| range.contains(&offset)).unwrap();
            address.map(|address| address + offset - range.start)
        };
        let expected = [Some(107), Some(114), None, Some(504), None, Some(901), None];
        assert_eq!([7, 14, 15, 24, 25, 41, 49].map(address), expected);
    }
}
