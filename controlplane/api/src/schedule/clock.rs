//! The time that most voters agree on, by which snapshots and the points of mirrors are stamped and expire.
//!
//! It goes on by a monotonic clock. So a jump of this host's clock does not move it, and it outlasts a silent voter.

use std::time::Duration;

use tokio::time::Instant;
use xsan_protocol::proto;

use crate::Context;

/// The voters are asked again after this long.
const VALID: Duration = Duration::from_secs(10);
/// Clocks that differ by more do not agree. `health` then reports one of them as wrong.
const SKEW_MS_MAX: u64 = 15 * 60_000;

#[derive(Clone, Copy)]
pub struct Clock {
    asked: Instant,
    unix_ms: u64,
}

impl Clock {
    pub const PROBLEM: &str = "there is no time that most voters agree on";
    pub const REMEDY: &str = "start the voters that are down, and set their clocks";

    fn of(clocks: proto::Clocks, asked: Instant) -> Option<Self> {
        let proto::Clocks { reached_unix_ms: unix_ms, unpassed_unix_ms } = clocks;
        (unix_ms.abs_diff(unpassed_unix_ms) < SKEW_MS_MAX).then_some(Self { asked, unix_ms })
    }

    /// Asks the voters, unless `known` is recent. `None`: they have not agreed yet.
    pub async fn refresh(known: Option<Self>, context: &Context) -> Option<Self> {
        if known.is_some_and(|clock| clock.asked.elapsed() < VALID) {
            return known;
        }
        let asked = Instant::now();
        context.clocks().await.ok().and_then(|clocks| Self::of(clocks, asked)).or(known)
    }

    pub fn now(self) -> u64 {
        self.unix_ms + self.asked.elapsed().as_millis() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With one of three voters down, the other two must agree. The lower time alone would give a wrong stamp.
    #[test]
    fn two_clocks_that_are_40_days_apart_give_no_time() {
        let time = |reached_unix_ms, unpassed_unix_ms| {
            Clock::of(proto::Clocks { reached_unix_ms, unpassed_unix_ms }, Instant::now())
                .map(|one| one.unix_ms)
        };
        assert_eq!([time(5000, 5040), time(5000, 5000 + 40 * 86_400_000)], [Some(5000), None]);
    }
}
