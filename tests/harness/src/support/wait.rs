//! Waits for a condition with a deadline. Tests use it instead of sleeping for a fixed time.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// The pause between two checks grows with the wait, because checks take CPU time from the nodes.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// Result of checking the condition once.
pub enum Look<T> {
    Done(T),
    /// The condition does not hold yet. The text describes the present state for the deadline's error.
    NotYet(String),
}

/// Checks repeatedly until the condition holds.
///
/// # Errors
/// The deadline passed, or the check itself failed. The message contains the last state.
pub fn until<T>(what: &str, deadline: Duration, mut look: impl FnMut() -> Result<Look<T>>) -> Result<T> {
    let started = Instant::now();
    loop {
        let seen = match look()? {
            Look::Done(value) => return Ok(value),
            Look::NotYet(seen) => seen,
        };
        if started.elapsed() >= deadline {
            bail!("waited {deadline:?} for {what}; last seen: {seen}");
        }
        thread::sleep((started.elapsed() / 8).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missed_deadline_reports_the_last_state() {
        let result = until::<()>("rain", Duration::from_millis(50), || Ok(Look::NotYet("sun".to_owned())));
        let message = result.unwrap_err().to_string();
        assert!(message.contains("rain") && message.contains("sun"), "{message}");
    }

    #[test]
    fn waiting_ends_when_the_condition_holds() {
        let mut looks = 0;
        let value = until("the third look", Duration::from_secs(5), || {
            looks += 1;
            Ok(if looks == 3 { Look::Done(looks) } else { Look::NotYet(format!("look {looks}")) })
        });
        assert_eq!(value.unwrap(), 3);
    }
}
