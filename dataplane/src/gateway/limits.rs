//! Limits of a volume's I/O: operations and bytes per second.
//!
//! A gateway waits here before it takes buffers for a request. So a limited client never holds what others need.
//! All connections of a process share one `Throttle` for each volume.
//! If several nodes have the volume open, `sharing` gives each of them its part of the limits.
//!
//! A request is admitted while the volume is not in debt, and then pays its whole cost.
//! So large requests never starve, and the rate is exact over time.

mod sharing;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use xsan_common::rates::tenants::Cost;
use xsan_common::rates::token_bucket::TokenBucket;
use xsan_formats::ids::VolumeId;
use xsan_formats::map::Limits;
use xsan_formats::units::UNIT_SIZE;

use crate::disk::os;
use crate::volume::request::{Present, Volumes};
pub use sharing::Sharing;

/// A waiting request notices changed limits after this time.
const LIMITS_CHECKED: Duration = Duration::from_millis(100);

/// The throttles of all volumes that the gateways of one process have open.
#[derive(Debug, Default)]
pub struct Throttles(Mutex<HashMap<VolumeId, Weak<Throttle>>>);

impl Throttles {
    /// Returns the throttle of a volume. Connections that are open at the same time get the same one.
    pub fn of(&self, volume: VolumeId) -> Arc<Throttle> {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(throttle) = known.get(&volume).and_then(Weak::upgrade) {
            return throttle;
        }
        known.retain(|_, throttle| throttle.strong_count() > 0);
        let throttle = Arc::new(Throttle::default());
        known.insert(volume, Arc::downgrade(&throttle));
        throttle
    }

    fn all(&self) -> Vec<(VolumeId, Arc<Throttle>)> {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.iter().filter_map(|(volume, throttle)| Some((*volume, throttle.upgrade()?))).collect()
    }
}

#[derive(Debug, Default)]
pub struct Throttle {
    operations: TokenBucket,
    bytes: TokenBucket,
}

impl Throttle {
    /// Waits until the limits of the volume and of its tenant allow a request of `bytes` bytes. It holds no buffers meanwhile.
    /// Once `is_stopping` returns true, it waits no longer.
    pub async fn wait<V: Volumes>(
        &self,
        volumes: &V,
        volume: VolumeId,
        bytes: u64,
        writes: bool,
        is_stopping: impl Fn() -> bool,
    ) {
        let mut waiting = None;
        while let Some(Present { limits, .. }) = volumes.present(volume)
            && limits != Limits::default()
            && !is_stopping()
        {
            let now_ns = os::boottime_ns();
            let Err(wait_ns) = self.admit(&limits, now_ns, bytes) else { break };
            waiting.get_or_insert_with(|| Waiting { volumes, volume, since_ns: now_ns });
            monoio::time::sleep(Duration::from_nanos(wait_ns).min(LIMITS_CHECKED)).await;
        }
        // Only the stores know whether a write takes space. So each one counts with whole units.
        let growth_bytes = if writes { bytes.next_multiple_of(UNIT_SIZE as u64) } else { 0 };
        while let Some(tenant) = volumes.tenant(volume).filter(|_| !is_stopping()) {
            let now_ns = os::boottime_ns();
            let Err(wait_ns) = tenant.admit(now_ns, Cost { operations: 1, bytes, growth_bytes }) else {
                break;
            };
            waiting.get_or_insert_with(|| Waiting { volumes, volume, since_ns: now_ns });
            monoio::time::sleep(Duration::from_nanos(wait_ns).min(LIMITS_CHECKED)).await;
        }
    }

    /// Admits one request of `bytes` bytes, or returns the time in ns until it may try again.
    pub fn admit(&self, limits: &Limits, now_ns: u64, bytes: u64) -> Result<(), u64> {
        let wait_ns = self.operations.debt_ns(limits.iops_max, limits.iops_burst, now_ns);
        let wait_ns = wait_ns.max(self.bytes.debt_ns(limits.rate_max, limits.rate_burst, now_ns));
        if wait_ns > 0 {
            return Err(wait_ns);
        }
        self.operations.pay(limits.iops_max, now_ns, 1);
        self.bytes.pay(limits.rate_max, now_ns, bytes);
        Ok(())
    }
}

/// Counts a wait when it ends, also if its request gives up.
struct Waiting<'a, V: Volumes> {
    volumes: &'a V,
    volume: VolumeId,
    since_ns: u64,
}

impl<V: Volumes> Drop for Waiting<'_, V> {
    fn drop(&mut self) {
        self.volumes.observe_limited(self.volume, os::boottime_ns() - self.since_ns);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    /// Number of requests that a client with endless requests gets admitted in a time.
    fn admitted(throttle: &Throttle, limits: Limits, from: u64, until: u64, bytes: u64) -> u64 {
        let (mut now, mut count) = (from, 0);
        while now < until {
            match throttle.admit(&limits, now, bytes) {
                Ok(()) => count += 1,
                // Timers are late.
                Err(wait_ns) => now += wait_ns.next_multiple_of(SECOND / 1000),
            }
        }
        count
    }

    #[test]
    fn the_rate_is_exact_after_the_first_burst() {
        let limits = Limits { iops_max: 2000, ..Limits::default() };
        let throttle = Throttle::default();
        // Each of the two runs may end up to one timer before its last requests.
        let first = admitted(&throttle, limits, SECOND, 2 * SECOND, 4096);
        assert!((2098..=2100).contains(&first), "{first}");
        let rest = admitted(&throttle, limits, 2 * SECOND, 12 * SECOND, 4096);
        assert!((19_998..=20_002).contains(&rest), "{rest}");
    }

    #[test]
    fn a_burst_is_possible_after_a_pause() {
        let limits = Limits { iops_max: 1000, iops_burst: 5000, ..Limits::default() };
        let throttle = Throttle::default();
        assert_eq!(admitted(&throttle, limits, SECOND, SECOND + 1, 512), 5000);
        assert_eq!(admitted(&throttle, limits, 2 * SECOND, 2 * SECOND + 1, 512), 1000);
        assert_eq!(admitted(&throttle, limits, 60 * SECOND, 60 * SECOND + 1, 512), 5000);
    }

    #[test]
    fn a_large_request_waits_for_its_debt_only() {
        let limits = Limits { rate_max: 1_000_000, ..Limits::default() };
        let throttle = Throttle::default();
        assert_eq!(throttle.admit(&limits, SECOND, 32_000_000), Ok(()));
        let wait_ns = throttle.admit(&limits, SECOND, 512).unwrap_err();
        assert!((31 * SECOND..32 * SECOND).contains(&wait_ns));
        assert_eq!(throttle.admit(&limits, SECOND + wait_ns, 512), Ok(()));
        let raised = Limits { rate_max: 100_000_000, ..Limits::default() };
        assert_eq!(throttle.admit(&raised, 2 * SECOND, 512), Ok(()), "a new limit applies at once");
        assert_eq!(throttle.admit(&Limits::default(), 2 * SECOND, u64::MAX), Ok(()));
    }

    #[test]
    fn connections_of_a_volume_share_its_throttle() {
        let throttles = Throttles::default();
        let first = throttles.of(VolumeId(1));
        assert!(Arc::ptr_eq(&first, &throttles.of(VolumeId(1))));
        assert!(!Arc::ptr_eq(&first, &throttles.of(VolumeId(2))));
    }
}
