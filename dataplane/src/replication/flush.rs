//! Flushes of stores: one at a time for each store, shared by all groups that need one.
//!
//! The first request starts a flush at once. Requests that arrive during this flush share the next one.
//!
//! - `replica` flushes writes that must be stable.
//! - `primary` flushes for clients, and `follower` for its primary.
//!
//! Invariant: a waiter is released only by a flush that started after its request.

use std::collections::BTreeMap;

use xsan_formats::ids::{Epoch, GroupId, NodeId, StoreId};
use xsan_formats::mutation::Mutation;

use super::action::Action;

/// A group's part that waits for a flush of its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlushWaiter {
    /// The replica's journal is to become stable.
    Replica { group: GroupId, ticket: u64 },
    /// The primary `to` requested the flush of this member.
    Member { group: GroupId, epoch: Epoch, to: NodeId, request_id: u64 },
    /// This node leads the group and flushes its own store in a round of flushes.
    Round { group: GroupId, round: u64 },
}

#[derive(Debug, Default)]
struct StoreFlush {
    /// Token of the flush in progress.
    token: Option<u64>,
    /// Waiters for the flush in progress, and waiters for the next flush.
    current: Vec<FlushWaiter>,
    next: Vec<FlushWaiter>,
}

#[derive(Debug, Default)]
pub(super) struct Flushes {
    stores: BTreeMap<StoreId, StoreFlush>,
}

impl Flushes {
    /// Adds a waiter for a flush that starts now or later. `token` names the flush if it starts now.
    pub fn request(&mut self, store: StoreId, waiter: FlushWaiter, token: u64, out: &mut Vec<Action>) {
        let flush = self.stores.entry(store).or_default();
        if flush.token.is_some() {
            let shared =
                if Mutation::FlushServesLateComers.is_on() { &mut flush.current } else { &mut flush.next };
            shared.push(waiter);
            return;
        }
        flush.token = Some(token);
        flush.current.push(waiter);
        out.push(Action::Flush { store, token });
    }

    /// Drops the flush of an earlier opening of the store, which never ends.
    pub fn forget(&mut self, store: StoreId) {
        self.stores.remove(&store);
    }

    /// The flush `token` of `store` ended: returns its waiters.
    /// Starts the next flush as `next_token` if others wait.
    pub fn on_flushed(
        &mut self,
        store: StoreId,
        token: u64,
        next_token: u64,
        out: &mut Vec<Action>,
    ) -> Vec<FlushWaiter> {
        let Some(flush) = self.stores.get_mut(&store) else { return Vec::new() };
        if flush.token != Some(token) {
            return Vec::new();
        }
        let released = std::mem::replace(&mut flush.current, std::mem::take(&mut flush.next));
        flush.token = None;
        if !flush.current.is_empty() {
            flush.token = Some(next_token);
            out.push(Action::Flush { store, token: next_token });
        }
        released
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_during_a_flush_waits_for_the_next_flush() {
        let (store, mut out, mut flushes) = (StoreId(1), Vec::new(), Flushes::default());
        let waiter = |group| FlushWaiter::Replica { group: GroupId(group), ticket: 1 };
        flushes.request(store, waiter(1), 10, &mut out);
        flushes.request(store, waiter(2), 11, &mut out);
        flushes.request(store, waiter(3), 12, &mut out);
        assert_eq!(out.len(), 1);
        assert_eq!(flushes.on_flushed(store, 10, 13, &mut out), vec![waiter(1)]);
        assert_eq!(out.len(), 2);
        assert_eq!(flushes.on_flushed(store, 13, 14, &mut out), vec![waiter(2), waiter(3)]);
        assert_eq!(out.len(), 2);
    }
}
