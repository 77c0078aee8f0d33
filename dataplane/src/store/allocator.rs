//! Allocators for capacity units and for slots of block records. They live in memory only.
//!
//! `recover` rebuilds them from the block records when the store opens.
//! Units and slots are released when no stable record names them any more.

use std::collections::BTreeSet;

/// Words of the bitmap that share one bound of their runs: 1 GiB of capacity.
const REGION_WORDS: usize = 256;

/// Free capacity units, one bit each.
///
/// Allocation takes the lowest free unit. So units written together are mostly adjacent.
/// A file that serves as device is also faster where it was written before.
#[derive(Debug)]
pub struct Units {
    /// A set bit marks a unit in use.
    words: Vec<u64>,
    count: u32,
    free: u32,
    /// No unit below this one is free.
    cursor: u32,
    /// No word of a region has a longer run of free units. A search lowers it, and a release resets it.
    run_bounds: Vec<u8>,
    /// A bit for each word with a unit that was released since `take_released`.
    released: Vec<u64>,
}

impl Units {
    pub fn new(count: u32) -> Self {
        let mut words = vec![0u64; (count as usize).div_ceil(64)];
        if !count.is_multiple_of(64) {
            // The bits past the last unit are never free.
            *words.last_mut().expect("a store has units") |= u64::MAX << (count % 64);
        }
        let run_bounds = vec![u8::MAX; words.len().div_ceil(REGION_WORDS)];
        let released = vec![0; words.len().div_ceil(64)];
        Self { words, count, free: count, cursor: 0, run_bounds, released }
    }

    pub fn is_free(&self, unit: u32) -> bool {
        unit < self.count && self.words[unit as usize / 64] >> (unit % 64) & 1 == 0
    }

    /// Counts all words up to the last unit in use as released, because an earlier process may have released them.
    pub fn assume_released(&mut self) {
        let whole = &self.words[..self.count as usize / 64];
        let end = whole.iter().rposition(|used| *used != 0).map_or(0, |word| word + 1);
        (0..end).for_each(|word| self.released[word / 64] |= 1 << (word % 64));
    }

    /// Returns a bit for each 64 units of which one was released since the last call.
    pub fn take_released(&mut self) -> Vec<u64> {
        let none = vec![0; self.released.len()];
        std::mem::replace(&mut self.released, none)
    }

    /// Takes back units that were taken only for a discard.
    pub fn end_discard(&mut self, units: std::ops::Range<u32>) {
        units.for_each(|unit| self.set_free(unit));
    }

    pub fn count(&self) -> u32 {
        self.count
    }

    pub fn free(&self) -> u32 {
        self.free
    }

    /// Marks a unit that a block record names as in use. Returns `false` if it is missing or already in use.
    pub fn take(&mut self, unit: u32) -> bool {
        let (word, bit) = (unit as usize / 64, 1u64 << (unit % 64));
        if unit >= self.count || self.words[word] & bit != 0 {
            return false;
        }
        self.words[word] |= bit;
        self.free -= 1;
        true
    }

    pub fn allocate(&mut self) -> Option<u32> {
        if self.free == 0 {
            return None;
        }
        let start = self.cursor as usize / 64;
        let mut open = (start..self.words.len()).filter(|word| self.words[*word] != u64::MAX);
        let word = open.next().expect("`free` is not 0");
        let found = word as u32 * 64 + (!self.words[word]).trailing_zeros();
        assert!(self.take(found));
        self.cursor = found + 1;
        Some(found)
    }

    /// Allocates `count` units, which are adjacent if possible. Then one device operation writes or reads them.
    ///
    /// # Panics
    /// Panics if fewer units are free, or if `count` is not from 1 to 64.
    pub fn allocate_run(&mut self, count: u32) -> Vec<u32> {
        assert!((1..=u64::BITS.min(self.free)).contains(&count));
        let Some(first) = (count > 1).then(|| self.find_run(count)).flatten() else {
            return (0..count).map(|_| self.allocate().expect("enough units are free")).collect();
        };
        (first..first + count).inspect(|unit| assert!(self.take(*unit))).collect()
    }

    /// Finds the lowest run of `count` free units within one word.
    pub fn find_run(&mut self, count: u32) -> Option<u32> {
        let regions = self.words.chunks(REGION_WORDS).zip(&mut self.run_bounds).enumerate();
        for (region, (words, bound)) in regions.filter(|(_, (_, bound))| u32::from(**bound) >= count) {
            for (word, used) in words.iter().enumerate().filter(|(_, used)| used.count_zeros() >= count) {
                let starts = (0..count).fold(u64::MAX, |starts, shift| starts & !used >> shift);
                if starts != 0 {
                    return Some((region * REGION_WORDS + word) as u32 * 64 + starts.trailing_zeros());
                }
            }
            *bound = count as u8 - 1;
        }
        None
    }

    /// # Panics
    /// Panics if the unit is already free, which is a bug in the store.
    pub fn release(&mut self, unit: u32) {
        self.set_free(unit);
        self.released[unit as usize / 64 / 64] |= 1 << (unit / 64 % 64);
    }

    fn set_free(&mut self, unit: u32) {
        let (word, bit) = (unit as usize / 64, 1u64 << (unit % 64));
        assert!(unit < self.count);
        assert!(self.words[word] & bit != 0, "unit {unit} is already free");
        self.words[word] &= !bit;
        self.free += 1;
        self.cursor = self.cursor.min(unit);
        self.run_bounds[word / REGION_WORDS] = u8::MAX;
    }
}

/// Slots of block records that were zeroed, with the generation of the last record in each slot.
/// Allocation takes the lowest free slot.
#[derive(Debug)]
pub struct Slots {
    generations: Vec<u64>,
    /// Sum of all `generations`, modulo 2^64.
    sum: u64,
    free: BTreeSet<u32>,
    /// Slots of deleted blocks, each with the position that the tail of the change log must pass first.
    held: Vec<(u32, u64)>,
    count: u32,
}

impl Slots {
    /// # Panics
    /// Panics if `mark` is past the last slot. `recover` has checked the mark.
    pub fn new(count: u32, mark: u32) -> Self {
        assert!(mark <= count);
        Self {
            generations: vec![0; mark as usize],
            sum: 0,
            free: (0..mark).collect(),
            held: Vec::new(),
            count,
        }
    }

    /// Slots below the mark were zeroed and may be written.
    pub fn mark(&self) -> u32 {
        self.generations.len() as u32
    }

    pub fn count(&self) -> u32 {
        self.count
    }

    /// The sum of all generations, modulo 2^64.
    /// The sum may wrap, because a damaged record may name any generation.
    pub fn generations(&self) -> u64 {
        self.sum
    }

    /// Number of slots that hold no block, zeroed or not.
    pub fn free(&self) -> u32 {
        self.free.len() as u32 + (self.count - self.mark())
    }

    /// Number of slots that can be allocated without raising the mark.
    pub fn ready(&self) -> u32 {
        self.free.len() as u32
    }

    pub fn raise_mark(&mut self, mark: u32) {
        assert!(mark > self.mark() && mark <= self.count);
        self.free.extend(self.mark()..mark);
        self.generations.resize(mark as usize, 0);
    }

    pub fn allocate(&mut self) -> Option<u32> {
        self.free.pop_first()
    }

    /// Gives up the last `slots` slots, if none of them was ever used.
    pub fn give_up(&mut self, slots: u32) -> bool {
        let is_free = self.mark() + slots <= self.count;
        self.count -= if is_free { slots } else { 0 };
        is_free
    }

    /// Marks a recovered slot as in use. Returns `false` if it already is.
    pub fn take(&mut self, slot: u32) -> bool {
        self.free.remove(&slot)
    }

    /// Records the generation that recovery found in a slot.
    pub fn set_recovered(&mut self, slot: u32, generation: u64, in_use: bool) {
        let before = std::mem::replace(&mut self.generations[slot as usize], generation);
        self.sum = self.sum.wrapping_sub(before).wrapping_add(generation);
        if in_use {
            assert!(self.free.remove(&slot));
        }
    }

    /// # Panics
    /// Panics if the slot is already free, which is a bug in the store.
    pub fn release(&mut self, slot: u32) {
        assert!(slot < self.mark());
        assert!(self.free.insert(slot), "slot {slot} is already free");
    }

    /// Keeps the slot of a deleted block until the tail of the change log has reached `until`.
    pub fn hold(&mut self, slot: u32, until: u64) {
        self.held.push((slot, until));
    }

    /// Releases the held slots that waited for this tail of the change log.
    pub fn release_held(&mut self, tail: u64) {
        let due = Vec::from_iter(self.held.extract_if(.., |(_, until)| *until <= tail));
        due.into_iter().for_each(|(slot, _)| self.release(slot));
    }

    /// The generation of the slot's newest record; 0 without one.
    pub fn generation(&self, slot: u32) -> u64 {
        self.generations.get(slot as usize).copied().unwrap_or(0)
    }

    /// Returns the generation for the next record of the slot.
    pub fn next_generation(&mut self, slot: u32) -> u64 {
        let generation = &mut self.generations[slot as usize];
        *generation += 1;
        self.sum = self.sum.wrapping_add(1);
        *generation
    }
}

#[cfg(any(test, feature = "testing"))]
impl Units {
    /// `owned`: the units that the parts of the store hold, once for each holder.
    pub fn check_invariants(&self, owned: impl Iterator<Item = u32>) {
        let mut unclaimed = self.words.clone();
        let mut owned_count = 0;
        for unit in owned {
            assert!(!self.is_free(unit), "a unit in use is not free: {unit}");
            let (word, bit) = (&mut unclaimed[unit as usize / 64], 1 << (unit % 64));
            assert!(*word & bit != 0, "a unit has one owner: {unit}");
            *word &= !bit;
            owned_count += 1;
        }
        let free: u32 = self.words.iter().map(|used| used.count_zeros()).sum();
        assert!(free == self.free, "the allocator counts its free units");
        assert!(owned_count == self.count - free, "a unit that is not free has an owner");
        let lowest = (0..).zip(&self.words).find(|(_, used)| **used != u64::MAX);
        let lowest = lowest.map(|(word, used): (u32, _)| word * 64 + used.trailing_ones());
        assert!(lowest.is_none_or(|unit| unit >= self.cursor), "no unit below the cursor is free");
    }
}

#[cfg(any(test, feature = "testing"))]
impl Slots {
    /// `of_blocks`: the slot of each block that has one.
    pub fn check_invariants(&self, of_blocks: impl Iterator<Item = u32>) {
        assert!(self.mark() <= self.count, "the mark is within the slots");
        assert!(self.free.last().is_none_or(|slot| *slot < self.mark()), "only zeroed slots are ready");
        let mut owned = Vec::from_iter(of_blocks.chain(self.held.iter().map(|(slot, _)| *slot)));
        owned.sort_unstable();
        assert!(owned.is_sorted_by(|a, b| a < b), "a slot has one owner");
        assert!(owned.last().is_none_or(|slot| *slot < self.mark()), "only zeroed slots are in use");
        assert!(!owned.iter().any(|slot| self.free.contains(slot)), "a slot in use is not free");
        assert!(
            owned.len() + self.free.len() == self.generations.len(),
            "a slot that is not free has an owner"
        );
        let sum = self.generations.iter().fold(0_u64, |sum, generation| sum.wrapping_add(*generation));
        assert!(sum == self.sum, "the sum has the generations of all slots");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_allocated_once_each_in_order() {
        let mut units = Units::new(130);
        let all: Vec<u32> = std::iter::from_fn(|| units.allocate()).collect();
        assert_eq!(all, (0..130).collect::<Vec<_>>());
        units.release(7);
        units.release(129);
        assert_eq!(units.free(), 2);
        assert!(!units.take(8));
        assert!(!units.take(130));
        assert_eq!(units.allocate(), Some(7));
        assert_eq!(units.allocate(), Some(129));
        assert_eq!(units.allocate(), None);
    }

    #[test]
    fn a_run_skips_smaller_gaps_and_uses_them_when_no_run_is_left() {
        let last = (REGION_WORDS * 64) as u32;
        let mut units = Units::new(last + 3);
        assert!((0..last).all(|unit| units.take(unit)));
        [5, 9, 10, 63].into_iter().for_each(|unit| units.release(unit));
        assert_eq!(units.allocate_run(3), [last, last + 1, last + 2]);
        units.release(11);
        assert_eq!(units.allocate_run(3), [9, 10, 11]);
        assert_eq!(units.allocate_run(2), [5, 63]);
        assert_eq!(units.free(), 0);
    }

    #[test]
    fn slots_above_the_mark_are_not_allocated_before_it_is_raised() {
        let mut slots = Slots::new(6, 2);
        slots.set_recovered(0, 5, true);
        assert_eq!((slots.free(), slots.ready()), (5, 1));
        assert_eq!(slots.allocate(), Some(1));
        assert_eq!(slots.allocate(), None);
        slots.raise_mark(6);
        assert_eq!(slots.allocate(), Some(2));
        slots.release(0);
        assert_eq!(slots.allocate(), Some(0));
        assert_eq!(slots.next_generation(0), 6);
        assert_eq!(slots.next_generation(2), 1);
        assert_eq!(slots.generations(), 7);
    }
}
