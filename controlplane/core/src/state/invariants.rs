//! The invariants of the cluster state, as checks that run.
//!
//! The simulator, this crate's unit tests and the fuzzer's histories run them after every command.
//! A node never does: all voters apply the same entry, so a failed check would stop all of them.
//!
//! - `cluster`, `volumes` and `catalog` check one state. So does the method `check` of each part, such as `Holds`.
//! - `step` compares the states before and after a command.

mod catalog;
mod cluster;
mod step;
mod volumes;

use super::command::{Command, Reply};
use super::image::Key;
use super::{ClusterState, Touched};

/// A broken invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{record:?} breaks an invariant: {rule}")]
pub struct Violation {
    pub record: Key,
    pub rule: &'static str,
}

pub(super) type Checked = Result<(), Violation>;

/// Returns a function that checks one rule of this record.
pub(super) fn rules_of(record: Key) -> impl Fn(&'static str, bool) -> Checked {
    move |rule, is_kept| if is_kept { Ok(()) } else { Err(Violation { record, rule }) }
}

pub(super) fn are_distinct<T: Ord>(items: impl IntoIterator<Item = T>) -> bool {
    let mut items = Vec::from_iter(items);
    items.sort_unstable();
    items.is_sorted_by(|a, b| a < b)
}

impl ClusterState {
    /// Like `apply`, for tests: also checks the new state, and the step that led to it.
    ///
    /// # Errors
    /// The first invariant that is broken.
    pub fn apply_checked(&mut self, command: &Command) -> Result<(Reply, Touched), Violation> {
        let before = self.clone();
        let (reply, touched) = self.apply_unchecked(command);
        self.check_change_from(&before, &touched)?;
        Ok((reply, touched))
    }

    /// Checks a change of the valid state `before`, which has reported these objects as touched.
    ///
    /// # Errors
    /// The first invariant that is broken.
    pub fn check_change_from(&self, before: &Self, touched: &Touched) -> Result<(), Violation> {
        if touched.is_empty() && self == before {
            return Ok(());
        }
        self.check_invariants()?;
        step::check(before, self, touched)
    }

    /// Checks the relations within this state.
    ///
    /// # Errors
    /// The first invariant that is broken.
    pub fn check_invariants(&self) -> Result<(), Violation> {
        // Later checks follow the references that earlier ones have found valid.
        cluster::check(self)?;
        volumes::check(self)?;
        catalog::check(self)?;
        self.check_nvme()?;
        self.check_mirrors()?;
        self.policies.check()?;
        self.identities.check(&self.map)?;
        self.claims.check(&self.map)?;
        self.holds.check(&self.map)?;
        self.guests.check(&self.map)?;
        self.locks.check(&self.map, |node| self.nodes.pool_server(node) != 0)?;
        self.clients.check(&self.map)?;
        self.tasks.check(&self.map)
    }
}

#[cfg(test)]
mod tests;
