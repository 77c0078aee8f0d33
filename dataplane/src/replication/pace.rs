//! Pace: limits the rate of resync and scrubs while clients work.
//!
//! Goals: redundancy returns soon, and the p99 of clients' writes at most doubles.
//! No operator has to find the right rate for the devices.
//!
//! Each shard finds its own rate. Resync asks the pace before every push, and a scrub before every range.
//! Below, "push" means both.
//! - While nothing is pushed, the shard follows the 99th percentile of clients' latencies: the baseline.
//!   Reads and writes have one for each class of sizes, so a backup does not hide the delays of small operations.
//! - During pushes it counts the slow operations, which take more than twice the baseline.
//! - One slow operation in 200 is normal. Three more than that halve the rate.
//! - Every tenth of a second without such a cut, the rate grows by a 64th.
//! - Two of 32 windows have no pushes, so that the baseline follows changes of the load.
//! - After two seconds without client operations, there is no limit.
//! - While a volume is behind its minimum (`volume::minimum`), the rate is `RATE_URGENT`.
//! - At other times, a push of weight n counts as an n-th of its bytes. So its floor is n times as high.
//! - The reads of mirrors have the rate of a rebuild for themselves. So neither starves the other.
//!
//! Invariants
//! - Each shard may push at least `RATE_MIN` (4 MiB/s), whatever clients do: redundancy always returns.
//!   Only minimums and the windows without pushes are an exception.
//! - While clients work, the counted bytes of one window exceed the rate by at most one push.
//!
//! Cost: a rebuild takes longer where several nodes share a core or a device.
//! There, the floor is most of the rate. `benches/run moves` measures this (docs/performance.md).
//!
//! Rejected
//! - A rate that the operator sets, as in Ceph and vSAN: it is right only for the load of that day.
//! - A scheduler with priorities, as Ceph's mClock: it needs a profile of every device.
//! - A weight for destage: it has to keep up with clients' writes, so the journal's fill sets its rate.
//! - The mean latency as the signal: pushes delay the slowest operations long before the mean changes.
//!
//! Sources
//! - Chiu and Jain, "Analysis of the Increase and Decrease Algorithms for Congestion Avoidance", 1989.
//! - Ma, Muthukrishnan and Sandler, "Frugal Streaming for Estimating Quantiles", 2013.
//! - Page, "Continuous Inspection Schemes", 1954, for the count of slow operations.

const WINDOW_NS: u64 = 100_000_000;
/// Rates in bytes per second.
const RATE_MIN: u64 = 4 << 20;
const RATE_MAX: u64 = 2 << 30;
const RATE_URGENT: u64 = 512 << 10;
const RATE_FIRST: u64 = 32 << 20;
/// In each window the rate grows by itself divided by this number. So it doubles in five seconds.
const RATE_GROWTH_PART: u64 = 64;
/// A burst has at most the bytes of one second divided by this number.
const BURSTS_A_SECOND: u64 = 40;
/// An operation is slow if it takes more than this many times the baseline.
const SLOW_FACTOR: u64 = 2;
/// It is normal that one of this many operations is slow.
const SLOW_ONE_IN: u64 = 200;
/// This many slow operations above the normal number halve the rate.
const SLOW_EXCESS: u64 = 3;
/// After this many windows without an operation, clients count as idle. Busy clients rarely pause so long.
const IDLE_WINDOWS: u64 = 20;
/// While clients work, `PROBE_WINDOWS` of this many windows have no pushes.
/// Earlier pushes still end in the first of them. The second one measures the baseline.
const PROBE_EVERY: u64 = 32;
const PROBE_WINDOWS: u64 = 2;
/// The largest operation of each size class, in pages. A last class holds all larger operations.
const CLASS_PAGES_MAX: [u16; 2] = [4, 32];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientOperation {
    Write { pages: u16 },
    Read { pages: u16 },
}

impl ClientOperation {
    const CLASSES: usize = 2 * (CLASS_PAGES_MAX.len() + 1);

    fn class(self) -> usize {
        let (Self::Write { pages } | Self::Read { pages }) = self;
        let size = CLASS_PAGES_MAX.iter().filter(|most| pages > **most).count();
        2 * size + usize::from(matches!(self, Self::Read { .. }))
    }
}

/// The purpose of a push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    /// A resync, or a move to another pool.
    Rebuild,
    Scrub,
    /// The merge of a deleted snapshot. Its weight is 1.
    Merge,
    /// Cooling and warming. Their weight is 1.
    Tier,
}

/// The shares of background work beside busy clients, as the operator has set them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Weights {
    rebuild: u32,
    scrub: u32,
}

impl Weights {
    /// 0 counts as 1, because the first release sends no weights.
    pub fn new(rebuild: u32, scrub: u32) -> Self {
        Self { rebuild: rebuild.max(1), scrub: scrub.max(1) }
    }

    const fn of(self, work: Work) -> u32 {
        match work {
            Work::Rebuild => self.rebuild,
            Work::Scrub => self.scrub,
            Work::Merge | Work::Tier => 1,
        }
    }
}

/// An estimate of the 99th percentile of latencies. It rises faster than it falls.
#[derive(Clone, Copy, Debug, Default)]
struct Percentile99 {
    /// 0: no latency was added yet.
    ns: u64,
}

impl Percentile99 {
    /// Each step changes the estimate by itself divided by this number.
    /// A step up is 99 times a step down, so they balance when 99 of 100 latencies are lower.
    const STEP_PART: u64 = 512;

    fn add(&mut self, ns: u64) {
        let step = self.ns / Self::STEP_PART + 1;
        self.ns = match self.ns {
            0 => ns.max(1),
            known if ns > known => known + 99 * step,
            known => known.saturating_sub(step).max(1),
        };
    }
}

#[derive(Debug)]
pub(super) struct Pace {
    pub weights: Weights,
    window: u64,
    /// Latency without pushes, of each class of operation.
    baseline: [Percentile99; ClientOperation::CLASSES],
    /// Number of slow operations above the normal one in `SLOW_ONE_IN`, multiplied by `SLOW_ONE_IN`.
    slow_excess: u64,
    /// Whether the rate was halved in this window.
    halved: bool,
    /// Bytes granted in this window, and in the previous one.
    granted: u64,
    granted_before: u64,
    /// Number of client operations in this window.
    operations: u64,
    /// From this window on, clients count as idle.
    busy_until: u64,
    rate: u64,
    /// Bytes that may be granted at `refilled_ns`. It falls below zero by at most one push.
    allowance: i64,
    refilled_ns: u64,
    /// Until this window, a volume counts as behind its minimum.
    urgent_until: u64,
    /// Whether the last granted push was `Work::Tier`.
    was_tier: bool,
    /// Until this window, other work counts as waiting. `Work::Tier` asks first in each tick, and would starve it.
    others_wait_until: u64,
    /// The time at which the granted reads of mirrors are paid.
    reads_paid_ns: u64,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            weights: Weights::new(1, 1),
            window: 0,
            baseline: [Percentile99::default(); ClientOperation::CLASSES],
            slow_excess: 0,
            halved: false,
            granted: 0,
            granted_before: 0,
            operations: 0,
            busy_until: 0,
            rate: RATE_FIRST,
            allowance: (RATE_FIRST / BURSTS_A_SECOND) as i64,
            refilled_ns: 0,
            urgent_until: 0,
            was_tier: false,
            others_wait_until: 0,
            reads_paid_ns: 0,
        }
    }
}

impl Pace {
    /// A client's operation ended after `ns`.
    pub fn on_operation(&mut self, now_ns: u64, operation: ClientOperation, ns: u64) {
        self.end_windows(now_ns);
        self.operations += 1;
        self.busy_until = self.window + 1 + IDLE_WINDOWS;
        let baseline = &mut self.baseline[operation.class()];
        // Pushes of the previous window may still be in progress.
        if self.granted == 0 && self.granted_before == 0 {
            return baseline.add(ns);
        }
        if self.halved {
            // Earlier pushes still delay clients for a while.
            return;
        }
        if baseline.ns > 0 && ns > baseline.ns.saturating_mul(SLOW_FACTOR) {
            self.slow_excess += SLOW_ONE_IN;
        } else {
            self.slow_excess = self.slow_excess.saturating_sub(1);
        }
        if self.slow_excess >= SLOW_EXCESS * SLOW_ONE_IN {
            self.rate = (self.rate / 2).max(RATE_MIN);
            (self.slow_excess, self.halved) = (0, true);
        }
    }

    /// A volume is behind its minimum.
    pub fn on_urgent(&mut self, now_ns: u64) {
        self.end_windows(now_ns);
        self.urgent_until = self.window + 2;
        // Earlier earnings must not delay the volume either.
        self.allowance = self.allowance.min(0);
    }

    /// Whether a push of `bytes` may start now. A granted push counts at once.
    pub fn grant(&mut self, now_ns: u64, work: Work, bytes: usize) -> bool {
        let is_tier = work == Work::Tier;
        let granted =
            self.has_room(now_ns) && !(is_tier && self.was_tier && self.window < self.others_wait_until);
        if !granted && !is_tier {
            self.others_wait_until = self.window + 2;
        }
        if granted {
            self.was_tier = is_tier;
            let weight = if self.window < self.urgent_until { 1 } else { self.weights.of(work) };
            self.allowance -= bytes.div_ceil(weight as usize) as i64;
            self.granted += bytes as u64;
        }
        granted
    }

    /// Like `grant`, for a read of a mirror.
    pub fn grant_read(&mut self, now_ns: u64, bytes: usize) -> bool {
        const SECOND_NS: u64 = 1_000_000_000;
        self.end_windows(now_ns);
        if self.window < self.busy_until {
            if self.is_probing() || now_ns < self.reads_paid_ns {
                return false;
            }
            let rate = if self.window < self.urgent_until {
                RATE_URGENT
            } else {
                self.rate * u64::from(self.weights.rebuild)
            };
            let start_ns = self.reads_paid_ns.max(now_ns.saturating_sub(SECOND_NS / BURSTS_A_SECOND));
            self.reads_paid_ns = start_ns + bytes as u64 * SECOND_NS / rate;
        }
        self.granted += bytes as u64;
        true
    }

    const fn is_probing(&self) -> bool {
        self.window % PROBE_EVERY >= PROBE_EVERY - PROBE_WINDOWS
    }

    /// Whether `grant` would allow a push now.
    pub fn has_room(&mut self, now_ns: u64) -> bool {
        self.end_windows(now_ns);
        self.refill(now_ns);
        if self.window >= self.busy_until {
            self.allowance = self.allowance.max(1);
        } else if self.is_probing() {
            self.allowance = self.allowance.min(0);
        }
        self.allowance > 0
    }

    fn refill(&mut self, now_ns: u64) {
        let since = now_ns.saturating_sub(self.refilled_ns).min(WINDOW_NS);
        self.refilled_ns = self.refilled_ns.max(now_ns);
        let rate = if self.window < self.urgent_until { RATE_URGENT } else { self.rate };
        let earned = (u128::from(rate) * u128::from(since) / 1_000_000_000) as i64;
        // Unused rate is not saved, because a long burst would delay clients.
        let most = (self.rate / BURSTS_A_SECOND).max(1) as i64;
        self.allowance = (self.allowance + earned).min(most);
    }

    /// Begins a new window if the time of the present one is over.
    fn end_windows(&mut self, now_ns: u64) {
        let window = now_ns / WINDOW_NS;
        if window <= self.window {
            return;
        }
        if self.granted > 0 && self.operations > 0 && !self.halved {
            self.rate = (self.rate + self.rate / RATE_GROWTH_PART).min(RATE_MAX);
        }
        self.granted_before = if window == self.window + 1 { self.granted } else { 0 };
        (self.granted, self.operations, self.halved, self.window) = (0, 0, false, window);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIT: usize = 64 << 10;
    const MS: u64 = 1_000_000;
    const SMALL_WRITE: ClientOperation = ClientOperation::Write { pages: 1 };

    /// Pushes as much as the pace grants for `ms` milliseconds, and returns the number of bytes.
    /// Meanwhile clients do ten writes in each millisecond.
    /// `latency_ns` returns their latency for the bytes that were pushed in the same millisecond.
    fn run(pace: &mut Pace, from_ms: u64, ms: u64, latency_ns: impl Fn(usize) -> u64) -> usize {
        let mut total = 0;
        for ms in from_ms..from_ms + ms {
            pace.on_operation(ms * MS, SMALL_WRITE, latency_ns(0));
            let mut granted = 0;
            while granted < 16 * UNIT && pace.grant(ms * MS, Work::Rebuild, UNIT) {
                granted += UNIT;
            }
            for _ in 0..9 {
                pace.on_operation(ms * MS, SMALL_WRITE, latency_ns(granted));
            }
            total += granted;
        }
        total
    }

    /// Regression: cooling took the whole rate, and moves and merges stood still.
    #[test]
    fn cooling_takes_turns_with_other_work() {
        let (mut pace, mut pushes) = (Pace::default(), [0, 0]);
        for now_ns in (0..100).map(|tick| tick * 20 * MS) {
            pace.on_operation(now_ns, SMALL_WRITE, 100_000);
            for (work, count) in [Work::Tier, Work::Merge].into_iter().zip(&mut pushes) {
                while pace.grant(now_ns, work, 16 * UNIT) {
                    *count += 1;
                }
            }
        }
        assert!(pushes.iter().all(|count| *count > 20), "{pushes:?}");
    }

    #[test]
    fn without_clients_there_is_no_limit() {
        let mut pace = Pace::default();
        assert!((0..10_000).all(|_| pace.grant(5 * MS, Work::Rebuild, UNIT)));
    }

    #[test]
    fn the_rate_falls_to_its_minimum_while_clients_are_slow_and_rises_again() {
        let mut pace = Pace::default();
        let probed = run(&mut pace, 3000, 200, |_| 100_000);
        assert_eq!(probed, 0, "two windows have no pushes");
        run(&mut pace, 3200, 2000, |granted| if granted > 0 { 100_000_000 } else { 100_000 });
        let slow = run(&mut pace, 5200, 1000, |granted| if granted > 0 { 100_000_000 } else { 100_000 });
        let minimum = RATE_MIN as usize;
        assert!((minimum * 8 / 10..minimum * 2).contains(&slow), "{slow} bytes in a second");
        run(&mut pace, 6200, 20_000, |_| 100_000);
        let fast = run(&mut pace, 26_200, 1000, |_| 100_000);
        assert!(fast > 10 * slow, "{fast} bytes in a second");
    }

    /// All sizes had one baseline. After an import, a rebuild made small writes five times as slow.
    #[test]
    fn large_writes_do_not_hide_the_delay_of_small_ones() {
        let mut pace = Pace::default();
        run(&mut pace, 3000, 200, |_| 100_000);
        (3200..3300)
            .for_each(|ms| pace.on_operation(ms * MS, ClientOperation::Write { pages: 256 }, 20 * MS));
        run(&mut pace, 3300, 1000, |granted| if granted > 0 { MS } else { 100_000 });
        assert_eq!(pace.rate, RATE_MIN);
    }

    #[test]
    fn a_weight_multiplies_the_floor_of_its_own_work() {
        let floor = |weights| {
            let mut pace = Pace { weights, ..Pace::default() };
            let latency = |granted| if granted > 0 { 100_000_000 } else { 100_000 };
            run(&mut pace, 3000, 2200, latency);
            run(&mut pace, 5200, 1000, latency) as f64 / RATE_MIN as f64
        };
        assert_eq!(floor(Weights::new(8, 1)).round(), 8.0);
        assert_eq!(floor(Weights::new(0, 8)).round(), 1.0);
    }

    #[test]
    fn the_rate_settles_where_clients_are_hardly_delayed() {
        let mut pace = Pace::default();
        // The device writes 200 MiB/s, so latency grows with the bytes pushed in a millisecond.
        let latency = |granted: usize| 100_000 + granted as u64 * 100_000 / 209_715;
        run(&mut pace, 2900, 20_000, latency);
        let rate = run(&mut pace, 22_900, 20_000, latency) as u64 / 20;
        assert!((80 << 20..220 << 20).contains(&rate), "{} MiB/s", rate >> 20);
    }

    #[test]
    fn pushes_almost_stop_while_a_volume_is_behind_its_minimum() {
        let mut pace = Pace { weights: Weights::new(100, 100), ..Pace::default() };
        let mut pushed = 0;
        for ms in 5000..6000 {
            pace.on_operation(ms * MS, SMALL_WRITE, 100_000);
            if ms % 100 == 0 {
                pace.on_urgent(ms * MS);
            }
            pushed += if pace.grant(ms * MS, Work::Rebuild, UNIT) { UNIT } else { 0 };
        }
        assert!((1..=RATE_URGENT as usize + UNIT).contains(&pushed), "{pushed} bytes in a second");
        let after = run(&mut pace, 6300, 1000, |_| 100_000);
        assert!(after > 4 * pushed, "{after} bytes in a second");
    }

    #[test]
    fn a_few_slow_operations_do_not_lower_the_rate() {
        let mut pace = Pace::default();
        run(&mut pace, 3000, 200, |_| 100_000);
        let count = std::cell::Cell::new(0);
        let latency = |_| {
            count.set(count.get() + 1);
            if count.get() % 400 == 0 { 1_000_000 } else { 100_000 }
        };
        run(&mut pace, 3200, 10_000, latency);
        assert!(pace.rate > 2 * RATE_FIRST, "{} MiB/s", pace.rate >> 20);
    }

    #[test]
    fn the_estimate_follows_the_percentile() {
        let mut percentile = Percentile99::default();
        // Latencies of 1 to 100 µs are equally frequent and in a mixed order.
        (0..20_000u64).for_each(|i| percentile.add((i * 37 % 100 + 1) * 1000));
        assert!((90_000..=110_000).contains(&percentile.ns), "{} ns", percentile.ns);
        (0..20_000u64).for_each(|i| percentile.add((i * 37 % 100 + 1) * 100));
        assert!((9_000..=11_000).contains(&percentile.ns), "{} ns", percentile.ns);
    }

    #[test]
    fn reads_of_mirrors_give_way_to_delayed_clients_but_not_to_a_rebuild() {
        let mut pace = Pace::default();
        assert!((0..1000).all(|_| pace.grant_read(0, 16 * UNIT)), "no client works");
        (1000..2000).for_each(|ms| pace.on_operation(ms * MS, SMALL_WRITE, 100_000));
        let (mut read, mut pushed) = (0, 0);
        for ms in 3200..6200 {
            let granted = [pace.grant_read(ms * MS, UNIT), pace.grant(ms * MS, Work::Rebuild, UNIT)];
            pace.on_operation(ms * MS, SMALL_WRITE, 1_000_000);
            if ms >= 5200 {
                (read, pushed) = (read + u64::from(granted[0]), pushed + u64::from(granted[1]));
            }
        }
        let floor = RATE_MIN / UNIT as u64;
        assert!(read.abs_diff(floor) <= 2 && pushed.abs_diff(floor) <= 2, "{read} and {pushed} units");
    }
}
