//! Decides which invariants a test checks after a step.
//!
//! A walk over a whole index costs more than most steps. So each step gets the cheap checks.
//! The full check follows a recovery, each checkpoint, and every `FULL_CHECK_STEPS` steps.
//! No check changes the state or draws a random number, so a seed gives the same run with and without them.
//! An injected bug switches them off. It is there to prove that the checks of the data itself can fail.

use xsan_formats::mutation::Mutation;

use crate::replication::Driver;
use crate::store::Store;

const FULL_CHECK_STEPS: u32 = 64;

/// The schedule for one store, or one driver, from its recovery on.
#[derive(Debug, Default)]
pub struct InvariantChecks {
    /// Steps before the next full check.
    steps_left: u32,
    /// The sum of the stores' checkpoint numbers at the last step.
    checkpoints: u64,
}

impl InvariantChecks {
    /// # Panics
    /// Panics with the invariant that does not hold.
    pub fn after_step(&mut self, store: &Store) {
        if Mutation::is_any_on() {
            return;
        }
        if self.is_full_check_due(store.mark().checkpoint) {
            store.check_invariants();
        } else {
            store.check_positions();
        }
    }

    /// Like `after_step`, for a shard that has called `Driver::end_turn`.
    pub fn after_turn(&mut self, driver: &Driver) {
        if Mutation::is_any_on() {
            return;
        }
        if self.is_full_check_due(driver.stores().map(|store| store.mark().checkpoint).sum()) {
            driver.check_invariants();
        } else {
            driver.replication.check_busy_groups();
            driver.stores().for_each(Store::check_positions);
        }
    }

    fn is_full_check_due(&mut self, checkpoints: u64) -> bool {
        let is_due =
            std::mem::replace(&mut self.checkpoints, checkpoints) != checkpoints || self.steps_left == 0;
        self.steps_left = if is_due { FULL_CHECK_STEPS } else { self.steps_left } - 1;
        is_due
    }
}

/// Whether no two items are equal. For short lists: it compares all pairs, and allocates nothing.
pub fn are_distinct<T: PartialEq>(mut items: impl Iterator<Item = T> + Clone) -> bool {
    while let Some(item) = items.next() {
        if items.clone().any(|other| other == item) {
            return false;
        }
    }
    true
}

/// Asserts that `check` panics, and that its message contains `invariant`.
#[cfg(test)]
pub fn assert_breaks(invariant: &str, check: impl FnOnce()) {
    let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(check)).expect_err(invariant);
    let message =
        panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
    assert!(
        message.is_some_and(|message| message.contains(invariant)),
        "{message:?} in place of {invariant:?}"
    );
}
