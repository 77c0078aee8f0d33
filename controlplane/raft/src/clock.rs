//! CLOCK_BOOTTIME: the clock of leases, because it continues while a host sleeps.
//!
//! Read by `heartbeat`, `link` and `controller`. Code that makes decisions gets the time as an argument.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use xsan_control_core::time::BootTime;

/// Reads CLOCK_BOOTTIME.
pub fn now() -> BootTime {
    BootTime(
        u64::try_from(xsan_common::host::clock::since_boot().as_nanos())
            .expect("a host runs for less than 584 years"),
    )
}

/// Detects when this host last slept.
///
/// The clock of openraft stops during a sleep.
/// So an acknowledgement that looks recent to openraft may be much older.
#[derive(Clone, Copy, Debug)]
pub struct Sleep {
    /// Largest lead of CLOCK_BOOTTIME over the clock of `Instant` so far.
    ahead: Duration,
    /// Time at which that lead was last seen to have grown: the end of a sleep.
    ended: Instant,
}

/// Largest difference of the two clocks if they are read one after the other.
/// A shorter sleep is not detected.
const CLOCKS_APART: Duration = Duration::from_millis(5);

impl Sleep {
    pub fn new(now: BootTime, instant: Instant) -> Self {
        Self { ahead: ahead(now, instant), ended: instant }
    }

    /// Returns a time at which the last sleep had surely ended. `now` must be read before `instant`.
    pub fn ended(&mut self, now: BootTime, instant: Instant) -> Instant {
        let ahead = ahead(now, instant);
        if ahead > self.ahead + CLOCKS_APART {
            *self = Self { ahead, ended: instant };
        }
        self.ended
    }
}

fn ahead(now: BootTime, instant: Instant) -> Duration {
    Duration::from_nanos(now.0).saturating_sub(instant.duration_since(*ORIGIN))
}

/// The origin of all `Instant` values of this process, which can only be compared with each other.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Milliseconds since 1970, for display and for the schedule of scrubs. No lease depends on it.
pub fn unix_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn times_before_a_sleep_are_recognized() {
        let (boot, start) = (BootTime(7_000_000_000), Instant::now());
        let mut sleep = Sleep::new(boot, start);
        // Both clocks advance. They are read at slightly different times.
        assert_eq!(sleep.ended(boot + SECOND, start + SECOND), start);
        assert_eq!(sleep.ended(boot + SECOND * 2, start + SECOND * 2 + CLOCKS_APART), start);
        assert_eq!(sleep.ended(boot + SECOND * 3, start + SECOND * 3), start);
        // Only CLOCK_BOOTTIME advances: the host sleeps.
        let awake = start + SECOND * 3 + CLOCKS_APART;
        assert_eq!(sleep.ended(boot + SECOND * 4, awake), awake);
        assert_eq!(sleep.ended(boot + SECOND * 5, awake + SECOND), awake);
        assert_eq!(sleep.ended(boot + SECOND * 5, awake + SECOND * 2), awake);
        assert_eq!(sleep.ended(boot + SECOND * 8, awake + SECOND * 3), awake + SECOND * 3);
    }
}
