//! The reads of mirrors. They wait here for `pace`, before their group sees them.
//!
//! Their latencies do not count as those of clients. So a mirror alone reads without a limit.

use std::collections::VecDeque;

use super::action::{GroupOperation, Request, RequestId, Urgency};
use super::pace::Pace;

/// Further reads are answered with `Busy`.
const WAITING_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct BackgroundReads {
    waiting: VecDeque<Request>,
    /// Those that their groups have not answered yet.
    running: Vec<RequestId>,
}

/// The length of a read that waits for the pace. `None`: it is another request.
pub(super) fn paced_bytes(request: &Request) -> Option<usize> {
    match (request.urgency, &request.operation) {
        (Urgency::Background, GroupOperation::Read { pages, .. }) => Some(pages.bytes()),
        _ => None,
    }
}

impl BackgroundReads {
    /// Returns whether the queue had room.
    pub fn push(&mut self, read: Request) -> bool {
        let has_room = self.waiting.len() < WAITING_MAX;
        self.waiting.extend(has_room.then_some(read));
        has_room
    }

    /// The oldest read, if it may start now.
    pub fn next(&mut self, pace: &mut Pace, now_ns: u64) -> Option<Request> {
        let bytes = paced_bytes(self.waiting.front()?).expect("only paced reads wait");
        let read = self.waiting.pop_front_if(|_| pace.grant_read(now_ns, bytes))?;
        self.running.push(read.id);
        Some(read)
    }

    pub fn has(&self, request: RequestId) -> bool {
        self.running.contains(&request)
    }

    /// Any request has got its answer.
    pub fn on_answer(&mut self, request: RequestId) {
        self.running.retain(|other| *other != request);
    }

    pub fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }
}
