//! Unflushed work: makes a store flush a device before a flush would take long.
//!
//! A flush takes as long as the device needs to write its cache, and many devices serve nothing else meanwhile.
//! Devices differ by a factor of a hundred in that. So the limit follows the times of the earlier flushes.
//!
//! The length of the flushes is the tail of the latency. So a *short flush* comes sooner, if its fixed time costs little:
//! it takes twice that time, and follows a pause of ten times as long.
//!
//! `operations` counts the writes and flushes, and `engine` starts the flushes that are due.

use xsan_formats::units::PAGE_SIZE;

/// A write that is no append costs as much as this many further pages.
const SEEK_PAGES: u64 = 4;
/// Bounds of the limit, in pages.
const LIMIT_MIN: u64 = 256;
const LIMIT_MAX: u64 = 65_536;
/// A flush should take this long.
const GOAL_NS: u64 = 2_000_000;
/// Some devices take milliseconds even for an empty flush. Their goal is this many times as long.
const GOAL_FACTOR: u64 = 4;
/// A flush of fewer pages shows the time that every flush takes.
const LIGHT_PAGES: u64 = 64;
/// The least work of a short flush.
const SHORT_MIN: u64 = 16;
/// A short flush should take this many times the fixed time.
const SHORT_FACTOR: u64 = 2;
/// The pause before it is this many times the fixed time, and at least `GOAL_NS`.
const PAUSE_FACTOR: u64 = 10;
/// Some devices flush an empty cache at once, and take long for any work. So the pause is also this many times the
/// shortest flush with work.
const BUSY_PAUSE_FACTOR: u64 = 4;

/// The state of one device.
#[derive(Debug)]
pub(super) struct Unflushed {
    /// The work since the start of the last flush.
    pages: u64,
    limit: u64,
    /// The work of a short flush.
    short_limit: u64,
    /// The end of the last flush, and whether the pause since then allows a short one.
    ended_ns: u64,
    has_paused: bool,
    flushes_in_flight: u32,
    /// The work of the flushes in flight, and the start of the first one.
    covered: u64,
    began_ns: Option<u64>,
    /// The time that every flush takes.
    least_ns: Option<u64>,
    /// The shortest recent flush with the work of a short one, or more.
    least_busy_ns: Option<u64>,
}

/// A minimum that rises slowly, because a flush may wait for the work of others on the same disk.
fn recent_minimum(known_ns: Option<u64>, took_ns: u64) -> u64 {
    known_ns.map_or(took_ns, |least| took_ns.min(least + least / 16 + 1))
}

impl Default for Unflushed {
    fn default() -> Self {
        Self {
            pages: 0,
            limit: 4 * LIMIT_MIN,
            short_limit: LIGHT_PAGES,
            ended_ns: 0,
            has_paused: false,
            flushes_in_flight: 0,
            covered: 0,
            began_ns: None,
            least_ns: None,
            least_busy_ns: None,
        }
    }
}

impl Unflushed {
    pub fn on_write(&mut self, bytes: usize, is_append: bool) {
        self.pages += (bytes / PAGE_SIZE) as u64 + if is_append { 0 } else { SEEK_PAGES };
    }

    pub fn on_flush(&mut self) {
        self.covered += std::mem::take(&mut self.pages);
        self.flushes_in_flight += 1;
    }

    pub const fn on_flushed(&mut self) {
        self.flushes_in_flight -= 1;
    }

    /// Learns from the flushes that have ended. A turn calls this before it starts others.
    pub fn note_ends(&mut self, now_ns: u64) {
        if let Some(began_ns) = self.began_ns.take_if(|_| self.flushes_in_flight == 0) {
            self.ended_ns = now_ns;
            let pages = std::mem::take(&mut self.covered);
            self.learn(pages, (now_ns - began_ns).max(1));
        }
        let pause_min_ns = GOAL_NS.max(BUSY_PAUSE_FACTOR * self.least_busy_ns.unwrap_or(0));
        let pause_end_ns = |least| self.ended_ns + pause_min_ns.max(PAUSE_FACTOR * least);
        self.has_paused = self.least_ns.is_some_and(|least| now_ns >= pause_end_ns(least));
    }

    fn learn(&mut self, pages: u64, took_ns: u64) {
        if pages < LIGHT_PAGES.min(self.short_limit) {
            self.least_ns = Some(recent_minimum(self.least_ns, took_ns));
        } else if let Some(least_ns) = self.least_ns.filter(|_| pages >= self.short_limit) {
            self.least_busy_ns = Some(recent_minimum(self.least_busy_ns, took_ns));
            let fitting = pages.saturating_mul(SHORT_FACTOR * least_ns) / took_ns;
            self.short_limit =
                fitting.clamp(self.short_limit / 2, 2 * self.short_limit).clamp(SHORT_MIN, self.limit);
        }
        if pages < LIGHT_PAGES {
            return;
        }
        let goal_ns = GOAL_NS.max(GOAL_FACTOR * self.least_ns.unwrap_or(0));
        let fitting = pages.saturating_mul(goal_ns) / took_ns;
        // A short flush of little work is mostly the fixed time, so it is no reason for a lower limit.
        let lowest = if took_ns > goal_ns { self.limit / 2 } else { self.limit };
        self.limit = fitting.clamp(lowest, 2 * self.limit).clamp(LIMIT_MIN, LIMIT_MAX);
    }

    /// Notes the time of the flushes that this turn has started.
    pub fn note_starts(&mut self, now_ns: u64) {
        if self.flushes_in_flight > 0 {
            self.began_ns.get_or_insert(now_ns);
        }
    }

    pub const fn is_flush_due(&self) -> bool {
        (self.pages >= self.limit || self.has_paused && self.pages >= self.short_limit)
            && self.flushes_in_flight == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Appends to a device whose flush takes a fixed time and a time for each page. Returns the last flush's time.
    fn settled_flush_ns(fixed_ns: u64, page_ns: u64) -> u64 {
        settled_at_pace(fixed_ns, page_ns, 0)
    }

    /// The same with a pause after each append.
    fn settled_at_pace(fixed_ns: u64, page_ns: u64, pause_ns: u64) -> u64 {
        let (mut device, mut now_ns, mut took_ns) = (Unflushed::default(), 0, 0);
        for round in 0..40 {
            let mut pages = 0;
            // A destage cycle also flushes single checkpoints.
            while pages == 0 || round % 2 == 1 && !device.is_flush_due() {
                device.on_write(PAGE_SIZE, true);
                (pages, now_ns) = (pages + 1, now_ns + pause_ns);
                device.note_ends(now_ns);
            }
            device.on_flush();
            device.note_starts(now_ns);
            took_ns = fixed_ns + pages * page_ns;
            now_ns += took_ns;
            device.on_flushed();
            device.note_ends(now_ns);
        }
        took_ns
    }

    #[test]
    fn the_limit_follows_the_device() {
        let is_near = |found: u64, wanted: u64| found.abs_diff(wanted) < wanted / 10;
        assert!(is_near(settled_flush_ns(100_000, 3_000), GOAL_NS));
        assert!(is_near(settled_flush_ns(100_000, 200), GOAL_NS));
        assert!(is_near(settled_flush_ns(5_000_000, 3_000), GOAL_FACTOR * 5_000_000), "each flush is slow");
        assert_eq!(settled_flush_ns(100_000, 1), 100_000 + LIMIT_MAX, "a flush costs nothing");
        assert_eq!(settled_flush_ns(100_000, 50_000), 100_000 + LIMIT_MIN * 50_000, "each page is slow");
    }

    #[test]
    fn a_light_load_gets_short_flushes() {
        let is_near = |found: u64, wanted: u64| found.abs_diff(wanted) < wanted / 10;
        assert!(is_near(settled_at_pace(100_000, 3_000, 200_000), SHORT_FACTOR * 100_000));
        assert!(
            is_near(settled_at_pace(5_000_000, 3_000, 200_000), SHORT_FACTOR * 5_000_000),
            "each flush is slow"
        );
        assert!(is_near(settled_at_pace(100_000, 3_000, 20_000), 400_000), "a pause brings 100 pages");
    }

    #[test]
    fn a_slow_flush_of_little_work_lengthens_the_pause() {
        let mut device = Unflushed::default();
        device.learn(0, 30_000);
        device.learn(LIGHT_PAGES, 4_000_000);
        device.on_write(LIGHT_PAGES as usize * PAGE_SIZE, true);
        let is_due_at = [15_000_000, 16_000_000].map(|now_ns| {
            device.note_ends(now_ns);
            device.is_flush_due()
        });
        assert_eq!(is_due_at, [false, true]);
    }
}
