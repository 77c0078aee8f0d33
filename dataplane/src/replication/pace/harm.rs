//! Decides whether pushes delay clients. It compares the shares of slow operations with and without them.
//!
//! - While nothing is pushed, it follows the 99th percentile of clients' latencies: the baseline.
//!   Reads and writes have one for each class of sizes, so a backup does not hide the delays of small operations.
//! - An operation is slow if it takes more than twice the baseline. Some are slow without pushes too.
//! - During pushes, their share may be higher by one in 200. Three further slow operations are harm.
//! - A stall of the host delays many operations at once. So unused share is saved, for two of the stalls seen without pushes.
//!
//! Rejected: a fixed share of slow operations. Each stall then halves the rate, also one that no push has caused.
//!
//! Sources
//! - Ma, Muthukrishnan and Sandler, "Frugal Streaming for Estimating Quantiles", 2013.
//! - Page, "Continuous Inspection Schemes", 1954, for the count of slow operations.

use super::{ClientOperation, WINDOW_NS};

/// An operation is slow if it takes more than this many times the baseline.
const SLOW_FACTOR: u64 = 2;
/// Pushes may add this share of slow operations.
const ADDED_SHARE: f64 = 0.005;
/// The most that counts of the share without pushes.
const OWN_SHARE_MAX: f64 = 0.04;
/// With this share in two successive windows without pushes, the load has changed.
const LOAD_CHANGE_SHARE: f64 = 0.25;
/// In each window, the measurements without pushes lose this part of their weight. They last some minutes.
const FADING: f64 = 1.0 / 2048.0;
/// The credit also covers a stall of 2 ms that was never seen without pushes.
const UNSEEN_STALL_SHARE: f64 = 2e6 / WINDOW_NS as f64;
/// This many slow operations above the credit are harm.
const SLOW_EXCESS: f64 = 3.0;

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

#[derive(Debug, Default)]
pub struct Harm {
    /// Latency without pushes, of each class of operation.
    baseline: [Percentile99; ClientOperation::CLASSES],
    /// The baselines at the start of this window. Within a stall, they rise with each operation.
    reference: [Percentile99; ClientOperation::CLASSES],
    /// The slow operations and all operations without pushes in this window.
    counted: [u32; 2],
    /// The share of the last window without pushes, while it may be a stall or a change of the load.
    doubtful: Option<f64>,
    /// The sum of the shares of the windows without pushes, their number, and the largest share.
    own_sum: f64,
    own_windows: f64,
    stall: f64,
    allowed_share: f64,
    /// Slow operations that are still allowed.
    credit: f64,
}

impl Harm {
    fn is_slow(&self, class: usize, ns: u64) -> bool {
        self.reference[class].ns > 0 && ns > self.reference[class].ns.saturating_mul(SLOW_FACTOR)
    }

    pub fn add_without_pushes(&mut self, class: usize, ns: u64) {
        self.counted = [self.counted[0] + u32::from(self.is_slow(class, ns)), self.counted[1] + 1];
        self.credit += self.allowed_share;
        self.baseline[class].add(ns);
    }

    /// Returns whether the rate must fall.
    pub fn add_with_pushes(&mut self, class: usize, ns: u64) -> bool {
        self.credit += if self.is_slow(class, ns) { -1.0 } else { self.allowed_share };
        let is_harmed = self.credit <= -SLOW_EXCESS;
        if is_harmed {
            self.credit = 0.0;
        }
        is_harmed
    }

    /// Ends a window with this many operations, and `count - 1` empty ones.
    pub fn end_windows(&mut self, count: u64, operations: u64) {
        if let [slow, all @ (1..)] = std::mem::take(&mut self.counted) {
            self.add_own_window(f64::from(slow) / f64::from(all));
        }
        let kept = (1.0 - FADING * count as f64).max(0.0);
        [self.own_sum, self.own_windows, self.stall] =
            [self.own_sum, self.own_windows, self.stall].map(|old| old * kept);
        self.allowed_share = ADDED_SHARE + (self.own_sum / self.own_windows.max(1.0)).min(OWN_SHARE_MAX);
        self.credit = self.credit.min((2.0 * self.stall + UNSEEN_STALL_SHARE) * operations as f64);
        self.reference = self.baseline;
    }

    fn add_own_window(&mut self, share: f64) {
        let (earlier, is_high) = (self.doubtful.take(), share >= LOAD_CHANGE_SHARE);
        if is_high && earlier.is_some() {
            return;
        }
        // One stall would raise the baseline so far that it hides the delays of the next pushes.
        let factor = if is_high { 1 } else { SLOW_FACTOR };
        for (baseline, before) in
            self.baseline.iter_mut().zip(self.reference).filter(|(_, before)| before.ns > 0)
        {
            baseline.ns = baseline.ns.min(before.ns.saturating_mul(factor));
        }
        if is_high {
            self.doubtful = Some(share);
            return;
        }
        for share in earlier.into_iter().chain([share]) {
            self.own_sum += share;
            self.own_windows += 1.0;
            self.stall = self.stall.max(share);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn a_new_load_becomes_the_baseline_and_allows_pushes_nothing() {
        let mut harm = Harm::default();
        for ns in [100_000, 100_000, 100_000, 1_000_000, 1_000_000, 1_000_000] {
            (0..500).for_each(|_| harm.add_without_pushes(0, ns));
            harm.end_windows(1, 500);
        }
        assert_eq!((harm.is_slow(0, 1_500_000), harm.allowed_share, harm.stall), (false, ADDED_SHARE, 0.0));
    }

    #[test]
    fn old_stalls_are_forgotten_while_clients_are_idle() {
        let mut harm = Harm::default();
        for slow in [0, 400, 0] {
            (0..500)
                .for_each(|index| harm.add_without_pushes(0, if index < slow { 1_000_000 } else { 100_000 }));
            harm.end_windows(1, 500);
        }
        assert!(harm.allowed_share > ADDED_SHARE && harm.stall > 0.7);
        harm.end_windows(3000, 0);
        assert_eq!((harm.allowed_share, harm.stall, harm.credit), (ADDED_SHARE, 0.0, 0.0));
    }
}
