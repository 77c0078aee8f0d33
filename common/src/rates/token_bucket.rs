//! One limit of a rate, of which this process has a part. All threads share it. Used for volumes and for tenants.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use xsan_formats::wire::demand::Use;

/// The smallest burst is the amount that a limit allows in this fraction of a second: 50 ms.
/// Connections wait for at least a millisecond, and must not lose the allowance of that time.
const BURST_PART: u64 = 20;

/// Parts of a limit are counted in this many steps.
const WHOLE: u64 = 1 << 20;

/// A token bucket. It stores the time at which it is full again.
#[derive(Debug, Default)]
pub struct TokenBucket {
    full_at_ns: AtomicU64,
    /// The limit that `full_at_ns` belongs to.
    rate: AtomicU64,
    /// The share of the limit that other nodes use, below `WHOLE`. A larger share makes each request cost more.
    ceded: AtomicU64,
    /// The amount that was admitted, and whether a request had to wait, since `take_use`.
    used: AtomicU64,
    has_waited: AtomicBool,
}

impl TokenBucket {
    /// The time until the bucket is out of debt. 0 without a limit.
    pub fn debt_ns(&self, rate: u64, burst: u64, now_ns: u64) -> u64 {
        if rate == 0 {
            return 0;
        }
        if self.rate.load(Ordering::Relaxed) != rate {
            // A debt from another limit does not count.
            self.full_at_ns.store(now_ns, Ordering::Relaxed);
            self.rate.store(rate, Ordering::Relaxed);
        }
        let size_ns = duration_ns(bucket_size(rate, burst), rate);
        let debt_ns =
            self.full_at_ns.load(Ordering::Relaxed).saturating_sub(now_ns).saturating_sub(size_ns - 1);
        if debt_ns > 0 {
            self.has_waited.store(true, Ordering::Relaxed);
        }
        debt_ns
    }

    /// Takes an amount, also into debt.
    pub fn pay(&self, rate: u64, now_ns: u64, amount: u64) {
        if rate == 0 {
            return;
        }
        self.used.fetch_add(amount, Ordering::Relaxed);
        let own = WHOLE - self.ceded.load(Ordering::Relaxed);
        let cost_ns = duration_ns(amount.saturating_mul(WHOLE), rate.saturating_mul(own));
        let paid = |full_at_ns: u64| Some(full_at_ns.max(now_ns).saturating_add(cost_ns));
        let _ = self.full_at_ns.try_update(Ordering::Relaxed, Ordering::Relaxed, paid);
    }

    /// Returns the use of the last `seconds`, and starts to count again.
    pub fn take_use(&self, seconds: f64) -> Use {
        Use {
            per_second: (self.used.swap(0, Ordering::Relaxed) as f64 / seconds).round() as u64,
            wants_more: self.has_waited.swap(false, Ordering::Relaxed),
        }
    }

    /// Sets the part of the limit that this process has, from 0 to 1.
    pub fn set_part(&self, part: f64) {
        self.ceded.store(WHOLE - ((part * WHOLE as f64) as u64).clamp(1, WHOLE), Ordering::Relaxed);
    }
}

/// The amount that may pass at once, also if the limit names no burst.
pub fn bucket_size(rate: u64, burst: u64) -> u64 {
    burst.max(rate / BURST_PART).max(1)
}

fn duration_ns(amount: u64, rate: u64) -> u64 {
    u64::try_from(u128::from(amount) * 1_000_000_000 / u128::from(rate)).unwrap_or(u64::MAX)
}
