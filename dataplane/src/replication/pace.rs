//! Pace: limits the rate of resync and scrubs while clients work.
//!
//! Goals: redundancy returns soon, and the p99 of clients' writes at most doubles.
//! No operator has to find the right rate for the devices.
//!
//! Each shard finds its own rate. Resync asks the pace before every push, and a scrub before every range.
//! Below, "push" means both.
//! - `harm` compares the latencies of clients with and without pushes. When pushes delay them, the rate is halved.
//! - Every tenth of a second without such a cut, the rate grows by a 64th.
//! - Two of 32 windows have no pushes, so that the baseline follows changes of the load.
//! - After two seconds without client operations, there is no limit.
//! - While a volume is behind its minimum (`volume::minimum`), the rate is `RATE_URGENT`.
//! - At other times, a push of weight n counts as an n-th of its bytes. So its floor is n times as high.
//! - A rebuild and a scrub also have a floor that follows from their deadline (`Floors`).
//! - Beside a crowded home, copies have the highest floor: its writers wait for them (`volume::crowding`).
//! - The reads of mirrors have the rate of a rebuild for themselves. So neither starves the other.
//!
//! Invariants
//! - Each shard may push at least `RATE_MIN` (4 MiB/s), whatever clients do: redundancy always returns.
//!   Only minimums and the windows without pushes are an exception.
//! - While clients work, the counted bytes of one window exceed the rate by at most one push.
//!
//! Cost: a rebuild takes longer where several nodes share a core or a device.
//! There, the floor is most of the rate. `benches/run moves` measures this.
//!
//! Rejected
//! - A rate that the operator sets, as in Ceph and vSAN: it is right only for the load of that day.
//! - A scheduler with priorities, as Ceph's mClock: it needs a profile of every device.
//! - A weight for destage: it has to keep up with clients' writes, so the journal's fill sets its rate.
//! - The mean latency as the signal: pushes delay the slowest operations long before the mean changes.
//!
//! Source: Chiu and Jain, "Analysis of the Increase and Decrease Algorithms for Congestion Avoidance", 1989.

mod harm;

use harm::Harm;
use xsan_formats::limits::REBUILD_SECONDS;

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
/// After this many windows without an operation, clients count as idle. Busy clients rarely pause so long.
const IDLE_WINDOWS: u64 = 20;
/// Longer than the delays of the writers of a crowded home.
const CROWDED_WINDOWS: u64 = 50;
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

/// The rates in bytes per second at which a shard's work ends in time. Clients cannot slow it below these.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Floors {
    rebuild: u64,
    scrub: u64,
    highest: u64,
}

/// The work of a shard's primaries.
#[derive(Clone, Copy, Debug, Default)]
pub struct Workload {
    pub bytes: u64,
    /// The bytes of groups that lack a replica, and are being copied.
    pub degraded_bytes: u64,
    /// The interval of deep scrubs. 0: there are none.
    pub scrub_seconds: u64,
    /// The bytes a second that the shard's devices can read.
    pub device_rate: u64,
}

impl Floors {
    /// Follows the workload. The floor of a rebuild does not fall with its rest, or it would never end.
    #[must_use]
    pub fn next(self, workload: Workload) -> Self {
        let highest = workload.device_rate / 4;
        // An eighth of the time is left for the windows without pushes.
        let rate =
            |bytes: u64, seconds: u64| bytes.checked_div(seconds - seconds / 8).unwrap_or(0).min(highest);
        let rebuild = match workload.degraded_bytes {
            0 => 0,
            bytes => self.rebuild.max(rate(bytes, REBUILD_SECONDS)),
        };
        Self { rebuild, scrub: rate(workload.bytes, workload.scrub_seconds), highest }
    }

    const fn of(self, work: Work, is_crowded: bool) -> u64 {
        match work {
            Work::Rebuild if is_crowded => self.highest,
            Work::Rebuild => self.rebuild,
            Work::Scrub => self.scrub,
            Work::Merge | Work::Tier => 0,
        }
    }
}

#[derive(Debug)]
pub(super) struct Pace {
    pub weights: Weights,
    pub floors: Floors,
    window: u64,
    harm: Harm,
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
    /// Until this window, a store of this shard's groups counts as crowded.
    crowded_until: u64,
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
            floors: Floors::default(),
            window: 0,
            harm: Harm::default(),
            halved: false,
            granted: 0,
            granted_before: 0,
            operations: 0,
            busy_until: 0,
            rate: RATE_FIRST,
            allowance: (RATE_FIRST / BURSTS_A_SECOND) as i64,
            refilled_ns: 0,
            urgent_until: 0,
            crowded_until: 0,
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
        // Pushes of the previous window may still be in progress.
        if self.granted == 0 && self.granted_before == 0 {
            return self.harm.add_without_pushes(operation.class(), ns);
        }
        // After a cut, earlier pushes still delay clients for a while.
        if !self.halved && self.harm.add_with_pushes(operation.class(), ns) {
            (self.rate, self.halved) = ((self.rate / 2).max(RATE_MIN), true);
        }
    }

    /// A volume is behind its minimum.
    pub fn on_urgent(&mut self, now_ns: u64) {
        self.end_windows(now_ns);
        self.urgent_until = self.window + 2;
        // Earlier earnings must not delay the volume either.
        self.allowance = self.allowance.min(0);
    }

    /// A group has met a store near the fill limit, in a cluster with homes.
    pub const fn on_crowded(&mut self, now_ns: u64) {
        self.crowded_until = now_ns / WINDOW_NS + CROWDED_WINDOWS;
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
            let floor = self.floors.of(work, self.window < self.crowded_until);
            let weighted = (self.rate * u64::from(self.weights.of(work))).max(floor);
            let rate = if self.window < self.urgent_until { self.rate } else { weighted };
            self.allowance -= (bytes as u64 * self.rate).div_ceil(rate) as i64;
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
        self.harm.end_windows(window - self.window, self.operations);
        self.granted_before = if window == self.window + 1 { self.granted } else { 0 };
        (self.granted, self.operations, self.halved, self.window) = (0, 0, false, window);
    }
}

#[cfg(test)]
mod tests;
