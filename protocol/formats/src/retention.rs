//! The periods by which snapshots, backups and mirrors are taken and kept. All count in UTC.
//!
//! A period is represented by its first point.
//!
//! Invariant: only periods with a point count. So neither an outage nor a wrong clock lets all points expire.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use time::UtcDateTime;

const DAY_MS: u64 = 24 * 3600 * 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Period {
    /// This many milliseconds, counted from 1970.
    Every(u64),
    /// It begins on Monday.
    Week,
    Month,
}

impl Period {
    /// The number of the period that has this time. It grows by one with each period.
    pub fn number(self, unix_ms: u64) -> u64 {
        match self {
            Self::Every(every_ms) => unix_ms / every_ms.max(1),
            // 1970 began on a Thursday.
            Self::Week => (unix_ms / DAY_MS + 3) / 7,
            Self::Month => {
                let time =
                    UtcDateTime::from_unix_timestamp((unix_ms / 1000) as i64).unwrap_or(UtcDateTime::MAX);
                12 * time.year() as u64 + u64::from(u8::from(time.month()))
            }
        }
    }

    /// The first point of each period that has one, by the period's number. Points come with their times, the oldest first.
    pub fn firsts<T>(self, points: impl IntoIterator<Item = (u64, T)>) -> BTreeMap<u64, T> {
        let mut firsts = BTreeMap::new();
        for (unix_ms, point) in points {
            firsts.entry(self.number(unix_ms)).or_insert(point);
        }
        firsts
    }
}

/// The numbers of periods of which one point each is kept.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(default)]
pub struct Calendar {
    pub days: u32,
    pub weeks: u32,
    pub months: u32,
}

impl Calendar {
    /// The most points that it keeps.
    pub fn count(self) -> u64 {
        [self.days, self.weeks, self.months].into_iter().map(u64::from).sum()
    }

    /// Returns those of the times that it keeps. They come the oldest first.
    pub fn kept(self, times_unix_ms: impl Iterator<Item = u64>) -> BTreeSet<u64> {
        let times = Vec::from_iter(times_unix_ms.map(|unix_ms| (unix_ms, unix_ms)));
        let rules =
            [(Period::Every(DAY_MS), self.days), (Period::Week, self.weeks), (Period::Month, self.months)];
        let newest = |(period, count): (Period, u32)| {
            period.firsts(times.iter().copied()).into_values().rev().take(count as usize)
        };
        rules.into_iter().filter(|(_, count)| *count > 0).flat_map(newest).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rule_keeps_the_first_point_of_its_newest_periods() {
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
