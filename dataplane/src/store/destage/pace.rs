//! Pace: when a destage cycle starts, how large it is, and how fast it copies.
//!
//! On flash, destage runs all the time, while the payloads are still in memory. Each page that arrives lets it copy
//! two, so a cycle ends before the next one is due. It copies more at once only when it falls behind.
//!
//! A hard disk gains from sorting many pages. So its destage starts when half of the journal is taken.

use xsan_formats::units::PAGE_SIZE;

use super::Store;
use crate::io::DeviceRole;

/// Pages that a cycle may copy for each page that arrives, and in each millisecond besides.
const COPIES_PER_ARRIVAL: u64 = 2;
const COPIES_PER_MS: u64 = 1;
/// Copies start together in this number, so that few requests of clients meet them.
const BATCH_PAGES: u64 = 16;
/// For this many pages that wait beyond the next cycle, one more is copied at once, up to a limit.
const BEHIND_PAGES_PER_COPY: u64 = 16;
const COPY_PAGES_BEHIND: usize = 256;

/// Most pages being copied at once, for each eighth of the journal that is taken.
const COPY_PAGES: [usize; 9] = [24, 24, 24, 24, 24, 48, 128, 512, 1024];
/// Most pages being copied to a hard disk at once, while no write of a client waits for it.
const COPY_PAGES_SORTED: usize = 256;
/// Clients count as quiet after this time without an append.
const QUIET_NS: u64 = 100_000_000;

/// A cycle starts when this many units were placed. They hardly fill the journal, but a restart must replay them.
const PLACED_UNITS_MAX: u32 = 8192;

/// The limits of one cycle. Its last block may exceed them.
#[derive(Clone, Copy)]
pub(super) struct CycleSize {
    pub pages: usize,
    /// Units whose state is recorded. One turn reads all of them.
    pub units: u32,
}

const CYCLE_STEADY: CycleSize = CycleSize { pages: 2048, units: 16_384 };
const CYCLE_HURRIED: CycleSize = CycleSize { pages: 8192, units: u32::MAX };
/// Most pages in one cycle of a hard disk behind a cache device. More pages lie closer together, and need fewer seeks.
const CYCLE_PAGES_BEHIND_CACHE: usize = 32_768;

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Clients have filled half of the journal, and have not paused since.
    is_steady: bool,
    /// Nothing waited for the cycle when it began.
    is_early: bool,
    /// The time at which the cycle began, and the bytes that had arrived until then.
    began: (u64, u64),
    cycle_pages: u64,
    started_pages: u64,
}

impl Pace {
    pub const fn on_copy(&mut self, pages: usize) {
        self.started_pages += pages as u64;
    }
}

impl Store {
    /// Eighths of the journal that new records cannot use: space in use, and space reserved for relogs.
    pub(in crate::store) fn eighths_taken(&self) -> usize {
        let taken = self.journal.used_bytes() + self.relog_reserve(0);
        (taken * 8 / self.journal.ring_bytes()).min(8) as usize
    }

    /// Whether the capacity is on a hard disk, for which no write of a client waits.
    fn is_behind_cache(&self) -> bool {
        self.options.is_rotational && self.layout.journal_device != DeviceRole::Capacity
    }

    /// Whether the journal needs a cycle.
    pub(super) fn destage_is_due(&mut self) -> bool {
        let idle = self.journal.is_quiet() && self.now_ns >= self.last_append_ns + self.options.idle_after_ns;
        let is_half_taken = self.eighths_taken() >= 4;
        let (pace, pages) = (&mut self.destage.pace, self.index.journalled_pages());
        pace.is_steady = !idle && (pace.is_steady || is_half_taken);
        let keeps_up = if self.options.is_rotational {
            pace.is_steady && self.payloads.are_half_full()
        } else {
            // Other stores of the shard may have taken the memory for payloads.
            let start = self.options.cycle_pages;
            pages >= start || pages >= start / 4 && self.payloads.are_half_full()
        };
        let is_awaited = is_half_taken
            || self.destage.drain
            || idle
            || self.has_many_replaced_units()
            || self.destage_makes_room();
        self.destage.pace.is_early = keeps_up && !is_awaited;
        keeps_up || is_awaited || self.index.placed_units >= PLACED_UNITS_MAX
    }

    pub(super) fn cycle_size(&self) -> CycleSize {
        if self.is_behind_cache() {
            // The journal gets no room before the cycle ends, so a cycle takes at most a quarter of it.
            let quarter = self.journal.ring_bytes() as usize / 4 / PAGE_SIZE;
            return CycleSize {
                pages: quarter.clamp(CYCLE_STEADY.pages, CYCLE_PAGES_BEHIND_CACHE),
                ..CYCLE_HURRIED
            };
        }
        let is_sorted = self.options.is_rotational && !self.destage.pace.is_steady;
        if is_sorted || self.eighths_taken() >= 6 { CYCLE_HURRIED } else { CYCLE_STEADY }
    }

    pub(super) fn begin_pace(&mut self) {
        let pace = &mut self.destage.pace;
        pace.cycle_pages = self.destage.blocks.iter().map(|block| block.pages.len() as u64).sum();
        (pace.began, pace.started_pages) = ((self.now_ns, self.counters.entry_bytes), 0);
    }

    /// The number of pages up to which copies may be in flight after this turn.
    pub(super) fn copies_allowed(&self) -> usize {
        let (eighths, pace) = (self.eighths_taken(), &self.destage.pace);
        let is_quiet = self.now_ns >= self.last_append_ns + QUIET_NS;
        if self.options.is_rotational {
            let is_free = is_quiet || self.is_behind_cache();
            return COPY_PAGES[eighths].max(if is_free { COPY_PAGES_SORTED } else { 0 });
        }
        let behind =
            self.index.journalled_pages().saturating_sub(pace.cycle_pages + self.options.cycle_pages);
        let depth = COPY_PAGES[0] + (behind / BEHIND_PAGES_PER_COPY) as usize;
        let depth = depth.min(COPY_PAGES_BEHIND).max(COPY_PAGES[eighths]);
        let is_awaited = !pace.is_early || eighths >= 4 || self.destage.was_for_arrivals;
        if is_quiet || is_awaited || behind > 0 {
            return depth;
        }
        let arrived = (self.counters.entry_bytes - pace.began.1) / PAGE_SIZE as u64;
        let earned = COPIES_PER_ARRIVAL * arrived + COPIES_PER_MS * (self.now_ns - pace.began.0) / 1_000_000;
        match earned.saturating_sub(pace.started_pages) {
            credit if credit < BATCH_PAGES => 0,
            credit => depth.min(self.destage.pages_in_flight + credit as usize),
        }
    }
}
