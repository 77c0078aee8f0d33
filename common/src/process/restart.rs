//! When `xsan-node` and `xsan-pool` restart a child process.

use std::time::Duration;

use xsan_formats::backoff::Backoff;

/// Times of the supervisor. Tests use shorter ones.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// Least time between two starts of a process, and its limit after repeated ends.
    pub backoff_min: Duration,
    pub backoff_max: Duration,
    /// After a run of this length, the time between starts is reset to `backoff_min`.
    pub stable_after: Duration,
    /// Maximum time between SIGTERM and SIGKILL.
    pub stop_wait: Duration,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            backoff_min: Duration::from_millis(100),
            backoff_max: Duration::from_secs(5),
            stable_after: Duration::from_secs(30),
            stop_wait: Duration::from_secs(10),
        }
    }
}

/// The least time between two starts of one process.
#[derive(Debug)]
pub struct Restarts {
    policy: Policy,
    intervals: Backoff,
}

impl Restarts {
    /// Starts with the shortest interval.
    pub fn new(policy: Policy) -> Self {
        Self { policy, intervals: Backoff::new(policy.backoff_min, policy.backoff_max) }
    }

    /// Returns the wait before the next start. The process ended after `up`.
    pub fn on_end(&mut self, up: Duration) -> Duration {
        if up >= self.policy.stable_after {
            self.intervals.reset();
        }
        self.intervals.next_delay().saturating_sub(up)
    }

    /// Whether the process has ended so often that its clients should not wait for the next one.
    pub fn refuses_clients(&self) -> bool {
        self.intervals.peek() == self.policy.backoff_max
    }
}
