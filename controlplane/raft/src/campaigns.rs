//! Lets only one of two nodes go on that ask for pre-votes at the same moment.
//!
//! Otherwise both would get them, and vote for themselves. The second round of votes prolongs a failover beyond 3 s.
//! A refusal here is like a lost message, so it cannot harm the safety of Raft.
//!
//! - A node that has just granted a pre-vote asks for none.
//! - A node that has just asked grants one only to a node with a longer log, or else with a lower id.

use std::cmp::Reverse;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use openraft::vote::RaftLeaderId;
use xsan_control_core::timing::RaftTiming;

use super::LogId;
use super::service::Vote;

/// The higher one goes on.
type Rank = (Option<LogId>, Reverse<u64>);

#[derive(Debug, Default)]
struct Last {
    asked: Option<(Instant, Rank)>,
    granted: Option<Instant>,
}

#[derive(Clone, Debug)]
pub struct Campaigns {
    /// It is a small part of the time between two attempts. So a node that cannot win does not stop the others.
    moment: Duration,
    last: Arc<Mutex<Last>>,
}

fn rank(request: &Vote) -> Rank {
    (request.last_log_id, Reverse(*request.vote.leader_id.node_id()))
}

impl Campaigns {
    pub fn new(timing: RaftTiming) -> Self {
        Self { moment: timing.election_min / 8, last: Arc::default() }
    }

    fn last(&self) -> MutexGuard<'_, Last> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether this node may send its request now.
    pub fn try_ask(&self, own: &Vote, now: Instant) -> bool {
        let mut last = self.last();
        let may_ask = last.granted.is_none_or(|granted| now >= granted + self.moment);
        if may_ask {
            last.asked = Some((now, rank(own)));
        }
        may_ask
    }

    /// Whether this node may grant a request that Raft would grant.
    pub fn try_grant(&self, other: &Vote, now: Instant) -> bool {
        let mut last = self.last();
        let may_grant = last.asked.is_none_or(|(asked, own)| now >= asked + self.moment || rank(other) > own);
        if may_grant {
            last.granted = Some(now);
        }
        may_grant
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A split vote after the death of the leader stalled a writer for 3.07 s.
    #[test]
    fn exactly_one_of_two_nodes_goes_on_in_any_order() {
        let (timing, now) = (RaftTiming::new(Duration::from_secs(1)), Instant::now());
        let requests = [2, 3].map(|node| Vote::new(crate::Vote::new(2, node), None));
        for (first, second) in [(0, 1), (1, 0)] {
            for is_crossing in [false, true] {
                let nodes = [(); 2].map(|()| Campaigns::new(timing));
                let ask = |node: usize, now| nodes[node].try_ask(&requests[node], now);
                let is_granted = |node: usize, now| nodes[1 - node].try_grant(&requests[node], now);
                assert!(ask(first, now));
                let early = is_crossing && ask(second, now);
                let first_wins = is_granted(first, now);
                let second_wins = (early || ask(second, now)) && is_granted(second, now);
                assert_ne!(first_wins, second_wins);
                let later = now + timing.election_min;
                assert!(ask(second, later) && is_granted(second, later));
            }
        }
    }
}
