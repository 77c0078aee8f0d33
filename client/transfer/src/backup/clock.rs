//! The time by which backups stamp their points and let things expire: that on which most voters agree.
//!
//! The clock of the backup's own host may be wrong, and so may that of the node that stamps a snapshot.
//!
//! Invariant: without an agreed time, nothing expires by its age.

use std::time::Instant;

use xsan_protocol::proto::ClusterStatusReply;

use super::now_unix_ms;

/// The stamp of a snapshot is believed if it is this close to the time of its backup.
const TOLERANCE_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// `None`: too few voters have answered.
    agreed_unix_ms: Option<u64>,
    read_at: Instant,
}

impl Clock {
    /// `status` has just arrived.
    pub fn of(status: &ClusterStatusReply) -> Self {
        Self { agreed_unix_ms: status.agreed_unix_ms, read_at: Instant::now() }
    }

    fn agreed(self) -> Option<u64> {
        Some(self.agreed_unix_ms? + self.read_at.elapsed().as_millis() as u64)
    }

    pub const fn is_agreed(self) -> bool {
        self.agreed_unix_ms.is_some()
    }

    /// The time for a new name or mark.
    pub fn now_unix_ms(self) -> u64 {
        self.agreed().unwrap_or_else(now_unix_ms)
    }

    /// The time for the question whether something is old enough to go. 0: nothing is.
    pub fn reached_unix_ms(self) -> u64 {
        self.agreed().unwrap_or(0)
    }

    /// The time of a point whose backup began at `begun_unix_ms`, and whose snapshot has this stamp of one node.
    pub fn checked(self, stamp_unix_ms: u64, begun_unix_ms: u64) -> u64 {
        let possible = begun_unix_ms.saturating_sub(TOLERANCE_MS)..=self.now_unix_ms() + TOLERANCE_MS;
        if possible.contains(&stamp_unix_ms) || !self.is_agreed() { stamp_unix_ms } else { begun_unix_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::Calendar;

    const DAY_MS: u64 = 24 * 3600 * 1000;

    /// Regression: a point from a node that was 40 days ahead began a new month, and displaced the oldest one.
    #[test]
    fn the_clock_of_one_node_begins_no_period() {
        let today = 20_000 * DAY_MS;
        let clock = Clock::of(&ClusterStatusReply { agreed_unix_ms: Some(today), ..Default::default() });
        assert_eq!(clock.checked(today + 5, today), today + 5);
        for wrong in [today + 40 * DAY_MS, today - 40 * DAY_MS] {
            let times = [today - 30 * DAY_MS, today - DAY_MS, clock.checked(wrong, today)];
            let kept = Calendar { days: 1, weeks: 0, months: 2 }.kept(times.into_iter());
            assert!(kept.into_iter().eq(times));
        }
        assert_eq!(Clock::of(&ClusterStatusReply::default()).reached_unix_ms(), 0);
    }
}
