//! Limits warnings that a client can cause at will, so that they do not push other lines out of the log.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Most lines of one place in the code within `PERIOD`.
const LINES_MAX: u32 = 10;
const PERIOD: Duration = Duration::from_secs(60);

/// Like `tracing::warn!`, but logs ten lines a minute at most. The field `unlogged` counts the omitted ones.
#[macro_export]
macro_rules! warn_limited {
    ($($event:tt)+) => {{
        static LIMIT: $crate::logging::Limit = $crate::logging::Limit::new();
        if let Some(unlogged) = LIMIT.admit(::std::time::Instant::now()) {
            ::tracing::warn!(unlogged = ::std::num::NonZeroU64::new(unlogged), $($event)+);
        }
    }};
}

/// Counts the lines of one place in the code, for `warn_limited!`.
#[derive(Debug, Default)]
pub struct Limit(Mutex<Period>);

#[derive(Debug, Default)]
struct Period {
    begin: Option<Instant>,
    logged: u32,
    unlogged: u64,
}

impl Limit {
    /// Creates the limit of a place that has logged nothing.
    pub const fn new() -> Self {
        Self(Mutex::new(Period { begin: None, logged: 0, unlogged: 0 }))
    }

    /// Returns `None` if a line must be omitted, else the number of omitted lines since the last logged one.
    pub fn admit(&self, now: Instant) -> Option<u64> {
        let mut period = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if period.begin.is_none_or(|begin| now.duration_since(begin) >= PERIOD) {
            (period.begin, period.logged) = (Some(now), 0);
        }
        if period.logged == LINES_MAX {
            period.unlogged += 1;
            return None;
        }
        period.logged += 1;
        Some(std::mem::take(&mut period.unlogged))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_period_reports_the_omitted_lines() {
        let (limit, now) = (Limit::new(), Instant::now());
        assert_eq!((0..9000).filter_map(|_| limit.admit(now)).collect::<Vec<_>>(), [0; 10]);
        assert_eq!(limit.admit(now + PERIOD), Some(8990));
        assert_eq!(limit.admit(now + PERIOD), Some(0));
    }
}
