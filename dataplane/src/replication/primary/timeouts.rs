//! Timeouts: the primary fails requests that it may never be able to carry out.
//!
//! Their clients retry, here or through another node, until their own time is up.
//! So requests from before an outage fail like those that arrive during it.
//!
//! Invariant: an entry keeps its seq when its client gets an error.
//! It may still take effect, but never after a later write of that client.

use xsan_formats::error::Code;

use super::Primary;
use crate::replication::action::RequestId;
use crate::replication::context::Context;

/// Longest time that a request waits for a lease, a member or a flush.
const WAIT_MAX_NS: u64 = 10_000_000_000;

impl Primary {
    pub(super) fn fail_hopeless_requests(&mut self, context: &mut Context<'_>) {
        let now_ns = context.now_ns;
        let is_late = |since_ns: u64| now_ns.saturating_sub(since_ns) >= WAIT_MAX_NS;
        // `refuses`: this node refuses a retry at once, too.
        let (code, refuses) = if context.shared.has_failed(self.replica.store) {
            (Code::StoreFailed, true)
        } else if !context.has_lease() && is_late(context.shared.lease_until_ns) {
            (Code::LeaseEnded, true)
        } else {
            (Code::GroupInactive, false)
        };
        let is_stuck = refuses
            || (!self.is_active() && is_late(self.since_ns))
            || self.in_flight.front().is_some_and(|flight| is_late(flight.started_ns))
            || self.flushes.round_since_ns().is_some_and(is_late);
        if !is_stuck {
            return;
        }
        // Each write fails by its own age. Failing all at once would fill the queue with their retries.
        let late = self.in_flight.iter_mut().filter(|flight| refuses || is_late(flight.started_ns));
        let mut requests: Vec<RequestId> = late.filter_map(|flight| flight.request.take()).collect();
        requests.extend(self.flushes.take_requests());
        requests.extend(self.waiting.drain(..).map(|waiting| waiting.request.id));
        if refuses {
            requests.extend(self.held.drain(..).map(|done| done.request));
            requests.extend(self.partial_writes.drain(..).map(|lock| lock.request));
        }
        for request in requests {
            context.complete(request, Err(code));
        }
    }
}
