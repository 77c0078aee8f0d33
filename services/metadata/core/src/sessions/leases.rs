//! Leases on directories. A client with one answers lookups from the names that it has found there.
//!
//! 1. A lookup or a listing grants the lease, for the time that the client asks for.
//! 2. A request of another session that would remove or replace a name there waits, and the lease is recalled.
//! 3. The client drops its names, and confirms the recall in its next `Listen`. Or else the lease runs out.
//!
//! A new name needs no recall, because no client caches a missing name.
//!
//! Invariants
//! - A lease lasts longer here than at its client, which counts from the sending of its request.
//! - The log has only the length of a session's leases. So a successor takes that session for a holder of all directories.

use std::collections::BTreeMap;
use std::time::Duration;

use xsan_formats::mutation::Mutation;

use crate::limits::NAME_LEASE_PAUSE;
use crate::proto::{NameRecall, RecallId};

/// Interval of the removal of leases that have ended.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of the recall of all leases that a predecessor has granted.
const INHERITED: u64 = 1;

#[derive(Debug, Default)]
struct Holder {
    /// By directory.
    ends: BTreeMap<u64, Duration>,
    /// The end of the leases that a predecessor may have granted.
    inherited_end: Duration,
    /// By directory: the numbers of the recalls that it has not confirmed.
    recalls: BTreeMap<u64, u64>,
}

#[derive(Debug, Default)]
pub struct Leases {
    now: Duration,
    purged: Duration,
    /// By session.
    holders: BTreeMap<u64, Holder>,
    /// By directory: the time until which it gets no lease.
    pauses: BTreeMap<u64, Duration>,
    recall_count: u64,
    /// A recall has begun or ended.
    is_stirred: bool,
    /// The present request has met the lease of another session.
    is_recalling: bool,
}

/// The slack covers the drift of two clocks.
fn end_of(start: Duration, length: Duration) -> Duration {
    start + length + length / 100
}

impl Leases {
    /// Sets the time for the next calls.
    pub fn advance(&mut self, now: Duration) {
        self.now = now;
        if now >= self.purged + PURGE_INTERVAL {
            self.purged = now;
            self.pauses.retain(|_, end| now < *end);
            for Holder { ends, recalls, .. } in self.holders.values_mut() {
                ends.retain(|_, end| now < *end);
                recalls.retain(|directory, _| ends.contains_key(directory));
            }
        }
    }

    /// A predecessor may have granted leases of this length to a session, until the time `start`.
    pub fn inherit(&mut self, session: u64, start: Duration, length: Duration) {
        if !length.is_zero() && !Mutation::NameLeaseForgotten.is_on() {
            self.holders.entry(session).or_default().inherited_end = end_of(start, length);
        }
    }

    /// Returns whether the session has the lease now.
    pub fn grant(&mut self, session: u64, directory: u64, length: Duration) -> bool {
        let holder = self.holders.entry(session).or_default();
        // The confirmation of a recall would also end the new lease.
        if holder.recalls.contains_key(&directory) || self.pauses.get(&directory) > Some(&self.now) {
            return false;
        }
        let end = holder.ends.entry(directory).or_default();
        *end = end_of(self.now, length).max(*end);
        true
    }

    /// Recalls the leases of the other sessions on a directory. Returns whether there are any.
    pub fn recall(&mut self, changer: u64, directory: u64) -> bool {
        let mut is_leased = false;
        for (_, holder) in self.holders.iter_mut().filter(|(session, _)| **session != changer) {
            let is_granted = holder.ends.get(&directory) > Some(&self.now);
            if is_granted && !holder.recalls.contains_key(&directory) {
                self.recall_count += 1;
                holder.recalls.insert(directory, INHERITED + self.recall_count);
                self.is_stirred = true;
            }
            is_leased |= is_granted || self.now < holder.inherited_end;
        }
        if is_leased {
            self.pauses.insert(directory, self.now + NAME_LEASE_PAUSE);
        }
        let waits = is_leased && !Mutation::NameLeaseIgnored.is_on();
        self.is_recalling |= waits;
        waits
    }

    /// Ends the leases whose recall a session has `confirmed`. Returns the recall of the others, if there are any.
    pub fn on_listen(&mut self, session: u64, appointment: u64, confirmed: RecallId) -> Option<NameRecall> {
        let holder = self.holders.get_mut(&session)?;
        if confirmed.appointment == appointment && confirmed.number >= INHERITED {
            self.is_stirred |= self.now < std::mem::take(&mut holder.inherited_end);
            for (directory, _) in holder.recalls.extract_if(.., |_, number| *number <= confirmed.number) {
                holder.ends.remove(&directory);
                self.is_stirred = true;
            }
        }
        let (directories, is_all) =
            (Vec::from_iter(holder.recalls.keys().copied()), self.now < holder.inherited_end);
        let id = Some(RecallId { appointment, number: INHERITED + self.recall_count });
        (is_all || !directories.is_empty()).then_some(NameRecall { id, directories, is_all })
    }

    /// Whether a session may still answer from its cache.
    pub fn has_any(&self, session: u64) -> bool {
        let holder = self.holders.get(&session);
        holder.is_some_and(|holder| {
            holder.ends.values().chain([&holder.inherited_end]).any(|end| self.now < *end)
        })
    }

    pub fn remove(&mut self, session: u64) {
        self.holders.remove(&session);
    }

    pub fn take_recalling(&mut self) -> bool {
        std::mem::take(&mut self.is_recalling)
    }

    pub fn take_stirred(&mut self) -> bool {
        std::mem::take(&mut self.is_stirred)
    }
}
