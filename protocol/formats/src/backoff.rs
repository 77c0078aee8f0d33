//! Exponential back-off: the delays between the attempts of something that keeps failing.
//!
//! Each delay is twice the one before, up to a maximum. The caller does the waiting, so any runtime can use this.
//!
//! Invariant: every delay is in `first..=max`.

use std::time::Duration;

/// The delays of one series of attempts.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    delay: Duration,
}

impl Backoff {
    /// Starts a series at `first`.
    ///
    /// # Panics
    /// `first` is zero, or above `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        assert!(!first.is_zero(), "a delay of zero never grows");
        assert!(first.as_nanos() <= max.as_nanos(), "the first delay is above the maximum");
        Self { first, max, delay: first }
    }

    /// Returns the delay that is due, and doubles the one after it.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay;
        self.delay = delay.saturating_mul(2).min(self.max);
        delay
    }

    /// Returns the delay that is due, and keeps it.
    pub fn peek(&self) -> Duration {
        self.delay
    }

    /// Starts the series again, usually after a success.
    pub fn reset(&mut self) {
        self.delay = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn take<const COUNT: usize>(backoff: &mut Backoff) -> [u128; COUNT] {
        std::array::from_fn(|_| backoff.next_delay().as_millis())
    }

    #[test]
    fn delays_double_and_stay_at_the_maximum() {
        assert_eq!(take(&mut Backoff::new(2 * MS, 50 * MS)), [2, 4, 8, 16, 32, 50, 50]);
        assert_eq!(take(&mut Backoff::new(5 * MS, 5 * MS)), [5, 5]);
    }

    #[test]
    fn a_peek_does_not_advance_and_a_reset_starts_again() {
        let mut backoff = Backoff::new(10 * MS, 200 * MS);
        assert_eq!(take(&mut backoff), [10, 20]);
        assert_eq!([backoff.peek(), backoff.peek(), backoff.next_delay()], [40 * MS; 3]);
        backoff.reset();
        assert_eq!(take(&mut backoff), [10, 20]);
    }

    #[test]
    fn the_longest_delay_does_not_overflow() {
        let mut backoff = Backoff::new(Duration::MAX - MS, Duration::MAX);
        backoff.next_delay();
        assert_eq!([backoff.next_delay(), backoff.next_delay()], [Duration::MAX; 2]);
    }

    #[test]
    #[should_panic(expected = "above the maximum")]
    fn swapped_bounds_are_a_bug() {
        Backoff::new(2 * MS, MS);
    }
}
