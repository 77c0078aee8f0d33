//! Retention by days, weeks and months of UTC. As for scheduled snapshots, a period is represented by its first point.
//!
//! Invariant: only periods with a point count. So neither an outage nor a wrong clock lets all points expire.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use time::UtcDateTime;

/// The numbers of periods of which one point each is kept.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(default)]
pub struct Calendar {
    pub days: u32,
    /// A week begins on Monday.
    pub weeks: u32,
    pub months: u32,
}

impl Calendar {
    /// Returns those of the times that it keeps. They come the oldest first.
    pub(super) fn kept(self, times_unix_ms: impl Iterator<Item = u64>) -> BTreeSet<u64> {
        let mut firsts: [BTreeMap<i32, u64>; 3] = Default::default();
        for unix_ms in times_unix_ms {
            let time = UtcDateTime::from_unix_timestamp((unix_ms / 1000) as i64).unwrap_or(UtcDateTime::MAX);
            // Julian day 0 was a Monday.
            let (day, month) = (time.to_julian_day(), 12 * time.year() + i32::from(u8::from(time.month())));
            for (firsts, period) in firsts.iter_mut().zip([day, day / 7, month]) {
                firsts.entry(period).or_insert(unix_ms);
            }
        }
        let rules = firsts.into_iter().zip([self.days, self.weeks, self.months]);
        rules.flat_map(|(firsts, count)| firsts.into_values().rev().take(count as usize)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rule_keeps_the_first_point_of_its_newest_periods() {
        const DAY_MS: u64 = 24 * 3600 * 1000;
        // 2027-01-01 is a Friday. There are two points a day until 9 February.
        const NEW_YEAR: u64 = 20_819;
        let kept = |days, weeks, months| {
            let times = (0..80).map(|half| NEW_YEAR * DAY_MS + half * DAY_MS / 2);
            let kept = Calendar { days, weeks, months }.kept(times);
            assert!(kept.iter().all(|time| time % DAY_MS == 0));
            Vec::from_iter(kept.iter().map(|time| time / DAY_MS - NEW_YEAR + 1))
        };
        assert_eq!(kept(2, 0, 0), [39, 40]);
        assert_eq!(kept(0, 3, 0), [25, 32, 39]);
        assert_eq!(kept(1, 1, 12), [1, 32, 39, 40]);
    }
}
