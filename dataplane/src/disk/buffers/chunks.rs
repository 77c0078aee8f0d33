//! Decides which part of an arena a buffer gets. It touches no memory.
//!
//! The arena consists of chunks. An empty chunk is divided into slots of the size that is needed next.
//! The lowest chunks are used first. So the last ones stay empty for the last claims, and slots stay in the CPU's caches.
//!
//! Invariants
//! - A slot is less than twice as large as its buffer, in pages, while an empty chunk is in reach.
//! - Large buffers leave a quarter of the arena to small ones. So bulk transfers cannot starve small requests.

use std::ops::Range;

use xsan_formats::units::PAGE_SIZE;

/// Pages of the slots of each class. The large ones have a sixteenth more, for heads and unaligned requests.
const CLASS_PAGES: [usize; 9] = [1, 2, 4, 8, 17, 34, 68, 136, CHUNK_PAGES];
const CHUNK_PAGES: usize = 272;
/// The size of a chunk, and of the largest buffer.
pub const CHUNK_BYTES: usize = CHUNK_PAGES * PAGE_SIZE;
const SMALL_PAGES_MAX: usize = 8;

/// The two areas of an arena.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Area {
    Small,
    Large,
}

impl Area {
    pub const ALL: [Self; 2] = [Self::Small, Self::Large];

    pub const fn of(length: usize) -> Self {
        if length <= SMALL_PAGES_MAX * PAGE_SIZE { Self::Small } else { Self::Large }
    }

    /// Its chunks among `count`, without the eighths at its end that a claim must leave.
    pub(super) fn chunks(self, count: usize, left_eighths: usize) -> Range<usize> {
        let all = if self == Self::Small { 0..count / 4 } else { count / 4..count };
        let least = usize::from(left_eighths > 0 && all.len() >= 4);
        all.start..all.end - least.max(all.len() * left_eighths / 8)
    }
}

fn class_of(length: usize) -> usize {
    assert!(length > 0);
    let smallest = CLASS_PAGES.iter().position(|pages| length <= pages * PAGE_SIZE);
    smallest.expect("payloads are at most as large as a chunk")
}

/// The size of the slot that a buffer takes.
///
/// # Panics
/// Panics if `length` is 0 or more than `CHUNK_BYTES`.
pub fn slot_bytes(length: usize) -> usize {
    CLASS_PAGES[class_of(length)] * PAGE_SIZE
}

/// A part of the arena, in pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Slot {
    pub first: u32,
    pub pages: u16,
}

/// A set of small numbers.
#[derive(Clone)]
struct Bits(Box<[u64]>);

impl Bits {
    fn new(count: usize, is_full: bool) -> Self {
        Self(vec![if is_full { u64::MAX } else { 0 }; count.div_ceil(64)].into())
    }

    fn set(&mut self, index: usize, is_member: bool) {
        let word = &mut self.0[index / 64];
        *word = *word & !(1 << (index % 64)) | u64::from(is_member) << (index % 64);
    }

    fn first_in(&self, range: &Range<usize>) -> Option<usize> {
        let mut index = range.start;
        while index < range.end {
            match self.0[index / 64] >> (index % 64) {
                0 => index = (index / 64 + 1) * 64,
                word => return Some(index + word.trailing_zeros() as usize).filter(|one| *one < range.end),
            }
        }
        None
    }
}

#[derive(Clone)]
struct Chunk {
    /// It has no meaning while no slot is taken.
    class: usize,
    taken: usize,
    free: Bits,
}

pub(super) struct Chunks {
    chunks: Vec<Chunk>,
    empty: Bits,
    /// For each class, the chunks that have both taken and free slots.
    open: [Bits; CLASS_PAGES.len()],
    taken_pages: usize,
}

impl Chunks {
    pub fn new(count: usize) -> Self {
        Self {
            chunks: vec![Chunk { class: 0, taken: 0, free: Bits::new(CHUNK_PAGES, true) }; count],
            empty: Bits::new(count, true),
            open: std::array::from_fn(|_| Bits::new(count, false)),
            taken_pages: 0,
        }
    }

    /// Takes a slot for `length` bytes, outside of the last eighths of each area. Small ones may use both areas.
    pub fn take(&mut self, length: usize, left_eighths: usize) -> Option<Slot> {
        let class = class_of(length);
        let index = Area::ALL[Area::of(length) as usize..].iter().find_map(|area| {
            let range = area.chunks(self.chunks.len(), left_eighths);
            let own = self.open[class].first_in(&range);
            let lower = range.start..own.unwrap_or(range.end);
            let larger = || self.open[class + 1..].iter().find_map(|open| open.first_in(&range));
            self.empty.first_in(&lower).or(own).or_else(larger)
        })?;
        let chunk = &mut self.chunks[index];
        if chunk.taken == 0 {
            chunk.class = class;
        }
        let pages = CLASS_PAGES[chunk.class];
        let number = chunk.free.first_in(&(0..CHUNK_PAGES)).expect("the chunk is not full");
        chunk.free.set(number, false);
        chunk.taken += 1;
        self.taken_pages += pages;
        self.sort(index);
        Some(Slot { first: (index * CHUNK_PAGES + number * pages) as u32, pages: pages as u16 })
    }

    pub fn give_back(&mut self, slot: Slot) {
        let (first, pages) = (slot.first as usize, usize::from(slot.pages));
        let chunk = &mut self.chunks[first / CHUNK_PAGES];
        chunk.free.set(first % CHUNK_PAGES / pages, true);
        chunk.taken -= 1;
        self.taken_pages -= pages;
        self.sort(first / CHUNK_PAGES);
    }

    /// Enters a changed chunk in the right sets.
    fn sort(&mut self, index: usize) {
        let Chunk { class, taken, .. } = self.chunks[index];
        self.empty.set(index, taken == 0);
        self.open[class].set(index, taken > 0 && taken * CLASS_PAGES[class] < CHUNK_PAGES);
    }

    pub const fn taken_bytes(&self) -> usize {
        self.taken_pages * PAGE_SIZE
    }

    /// The numbers of the chunks without a taken slot.
    pub fn empty(&self) -> impl Iterator<Item = usize> {
        self.chunks.iter().enumerate().filter(|(_, chunk)| chunk.taken == 0).map(|(index, _)| index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(chunks: &mut Chunks, length: usize, left_eighths: usize) -> Vec<Slot> {
        std::iter::from_fn(|| chunks.take(length, left_eighths)).collect()
    }

    #[test]
    fn a_slot_wastes_less_than_half_and_a_chunk_nothing() {
        assert!((1..=CHUNK_PAGES).all(|pages| slot_bytes(pages * PAGE_SIZE) < 2 * pages * PAGE_SIZE));
        assert!(CLASS_PAGES.iter().all(|pages| CHUNK_PAGES.is_multiple_of(*pages)));
    }

    #[test]
    fn each_size_can_use_the_memory_that_another_has_freed() {
        let mut chunks = Chunks::new(200);
        for pages in CLASS_PAGES {
            let slots = fill(&mut chunks, pages * PAGE_SIZE, 0);
            let usable = if pages <= SMALL_PAGES_MAX { 200 } else { 150 };
            assert_eq!(slots.len() * pages, usable * CHUNK_PAGES, "{pages}");
            slots.into_iter().for_each(|slot| chunks.give_back(slot));
        }
        assert_eq!((chunks.taken_bytes(), chunks.empty().count()), (0, 200));
    }

    #[test]
    fn scattered_slots_of_one_claim_leave_whole_chunks_for_the_next() {
        let mut chunks = Chunks::new(32);
        let slots = fill(&mut chunks, 1, 4).into_iter();
        slots.filter(|slot| slot.first % 100 != 0).for_each(|slot| chunks.give_back(slot));
        assert_eq!([4, 2, 1, 0].map(|eighths| fill(&mut chunks, CHUNK_BYTES, eighths).len()), [0, 6, 3, 3]);
    }

    #[test]
    fn slots_never_overlap() {
        let (mut chunks, mut held, mut random) = (Chunks::new(9), Vec::<Slot>::new(), 1_u64);
        let range = |slot: &Slot| slot.first..slot.first + u32::from(slot.pages);
        for _ in 0..20_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let length = 1 + (random >> 40) as usize % (CHUNK_BYTES >> ((random >> 20) % 9));
            let Some(slot) = chunks.take(length, 0) else {
                chunks.give_back(held.swap_remove((random >> 32) as usize % held.len()));
                continue;
            };
            assert!(usize::from(slot.pages) * PAGE_SIZE >= length && range(&slot).end <= 9 * 272);
            assert!(
                held.iter().all(|other| range(other).end <= slot.first || range(&slot).end <= other.first)
            );
            held.push(slot);
        }
    }
}
