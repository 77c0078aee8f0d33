//! Heat: counts the random reads of each block of a tiered pool, to keep the busy blocks on the fast devices.
//!
//! While the fast store has plenty of room, any block with reads is welcome there. Later only those are that
//! get a good share of the reads. A fixed threshold would suit only one load. Scans count for nothing.
//!
//! Members serve reads too, so they report theirs to the primary.

use xsan_formats::ids::BlockKey;
use xsan_formats::units::{PAGES_PER_UNIT, PageRange};
use xsan_formats::wire::header::Opcode;

use super::Layout;
use crate::hash::DeterministicMap;
use crate::replication::context::Context;
use crate::replication::frames;

/// Most blocks with a counter in each table: 1 TiB.
const BLOCKS_MAX: usize = 1 << 18;
/// A block with a lower count is cold. A member reports each time that it has this many reads.
const READS_MIN: u32 = 16;
/// Limits of the time after which all counts are halved.
const HALF_LIFE_NS: (u64, u64) = (2_000_000_000, 600_000_000_000);
/// Fill levels in percent. Below the first, a block is made hot. Below the second, it stays hot.
const READ_PERCENT: (u32, u32) = (40, 50);
const BUSY_PERCENT: (u32, u32) = (65, 80);

/// The consequence of a block's reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    MayCool,
    Stays,
    Warms,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counter {
    reads: u32,
    /// The page behind the last read.
    next_page: u16,
}

#[derive(Debug, Default)]
struct Table {
    counters: DeterministicMap<BlockKey, Counter>,
    /// The sum of the counts, and the number of those above 0.
    sum: u64,
    counted: u64,
}

impl Table {
    fn counter(&mut self, key: BlockKey) -> Option<&mut Counter> {
        if self.counters.len() < BLOCKS_MAX {
            Some(self.counters.entry(key).or_default())
        } else {
            self.counters.get_mut(&key)
        }
    }

    /// Returns the new count.
    fn add(&mut self, key: BlockKey, reads: u32) -> Option<u32> {
        let counter = self.counter(key)?;
        let (before, after) = (counter.reads, counter.reads.saturating_add(reads));
        counter.reads = after;
        self.sum += u64::from(after - before);
        self.counted += u64::from(before == 0);
        Some(after)
    }

    /// Returns the new count if the read is random. Reads of a scan may pass each other by a few places.
    fn on_read(&mut self, key: BlockKey, pages: PageRange) -> Option<u32> {
        let expected = std::mem::replace(&mut self.counter(key)?.next_page, pages.end());
        let is_random =
            usize::from(pages.count) <= PAGES_PER_UNIT && pages.first.abs_diff(expected) > 8 * pages.count;
        is_random.then(|| self.add(key, 1))?
    }

    fn halve(&mut self) {
        self.counters.retain(|_, counter| {
            counter.reads /= 2;
            counter.reads > 0
        });
        self.sum = self.counters.values().map(|counter| u64::from(counter.reads)).sum();
        self.counted = self.counters.len() as u64;
    }
}

#[derive(Debug, Default)]
pub(super) struct Heat {
    /// Blocks of the groups that this shard leads, and of the others.
    led: Table,
    followed: Table,
    halved_ns: u64,
}

impl Heat {
    pub fn is_idle(&self) -> bool {
        self.led.sum < READS_MIN.into()
    }

    pub fn on_read(&mut self, context: &mut Context<'_>, layout: &Layout, key: BlockKey, pages: PageRange) {
        let Some(primary) = layout.primary.filter(|_| layout.is_tiered) else { return };
        if primary == context.node() {
            self.led.on_read(key, pages);
        } else if self.followed.on_read(key, pages) >= Some(READS_MIN) {
            self.followed.counters.remove(&key);
            let mut frame = frames::numbered(Opcode::Heat, layout.group, layout.epoch, READS_MIN.into());
            frame.header.key = key;
            context.send(primary, frame);
        }
    }

    pub fn on_report(&mut self, key: BlockKey, reads: u64) {
        self.led.add(key, reads.clamp(1, READS_MIN.into()) as u32);
    }

    pub fn on_tick(&mut self, now_ns: u64, cold_after_ns: u64) {
        if now_ns >= self.halved_ns + cold_after_ns.clamp(HALF_LIFE_NS.0, HALF_LIFE_NS.1) {
            self.halved_ns = now_ns;
            self.led.halve();
            self.followed.halve();
        }
    }

    /// A block stays hot with half of the reads that make it hot, so that it does not go back and forth.
    pub fn verdict(&self, key: BlockKey, fill_percent: u32) -> Verdict {
        let reads = self.led.counters.get(&key).map_or(0, |counter| u64::from(counter.reads));
        let half_mean = self.led.sum / self.led.counted.max(1) / 2;
        let deserves = |reads: u64, read_percent, busy_percent| {
            reads >= READS_MIN.into()
                && fill_percent < if reads >= half_mean { busy_percent } else { read_percent }
        };
        if deserves(reads, READ_PERCENT.0, BUSY_PERCENT.0) {
            Verdict::Warms
        } else if deserves(2 * reads, READ_PERCENT.1, BUSY_PERCENT.1) {
            Verdict::Stays
        } else {
            Verdict::MayCool
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{MayCool, Stays, Warms};
    use super::*;
    use crate::store::tests::rig::key;

    #[test]
    fn a_filling_store_keeps_only_the_busy_blocks_and_never_a_scanned_one() {
        let mut heat = Heat::default();
        for (block, reads, stride) in [(1, 2000, 301), (2, 30, 301), (3, 1024, 1)] {
            (0..reads).for_each(|read: u32| {
                _ = heat.led.on_read(key(block), PageRange::new((read * stride % 1024) as u16, 1))
            });
        }
        let verdicts = |heat: &Heat, percent| [1, 2, 3].map(|block| heat.verdict(key(block), percent));
        assert_eq!(verdicts(&heat, 10), [Warms, Warms, MayCool]);
        assert_eq!(verdicts(&heat, 45), [Warms, Stays, MayCool]);
        assert_eq!(verdicts(&heat, 70), [Stays, MayCool, MayCool]);
        assert_eq!(verdicts(&heat, 80), [MayCool; 3]);
        (1..=8).for_each(|period| heat.on_tick(period * HALF_LIFE_NS.0, 0));
        assert_eq!(verdicts(&heat, 10), [MayCool; 3]);
    }
}
