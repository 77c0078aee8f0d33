//! Pauses Raft's ticks while they have nothing to do.
//!
//! At each tick, 25 times a second, openraft checks whether an election or a heartbeat is due.
//! Without pauses, an idle cluster would spend more on its ticks than on its heartbeats.
//!
//! Started by `handle` beside Raft. `service` notes the messages of the leader.
//!
//! A leader's ticks only send heartbeats. This task requests the heartbeats itself, ten times a second.
//!
//! Why no election starts later
//! 1. A follower accepts a message of its leader at time A.
//! 2. The Raft lease of the leader lasts until A + `election_max`. Until then the follower grants no vote.
//! 3. It starts an election at the first tick after that lease and a random delay of at least `election_min`.
//! 4. Its ticks continue when the lease ends, at the same points in time as without a pause.
//! 5. So the same tick starts the election.
//!
//! Invariants
//! - A follower's ticks are paused only for a time that is known in advance.
//!   Then they continue without any message.
//! - The ticks of a leader are paused until it no longer leads.
//! - The only voter keeps its ticks, because it starts an election without waiting for a lease.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::time::{Instant, timeout_at};

use xsan_control_core::timing::RaftTiming;

use super::{Raft, TypeConfig};

/// The time of the last message that this node accepted from its leader.
#[derive(Clone, Debug, Default)]
pub struct LeaderContact(Arc<Mutex<Option<Instant>>>);

impl LeaderContact {
    /// Notes a message that Raft has accepted. `passed`: a time before Raft got it.
    pub fn accepted(&self, passed: Instant) {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *last = (*last).max(Some(passed));
    }

    /// Whether the last accepted message is younger than `age`.
    pub fn is_within(&self, age: Duration) -> bool {
        self.lease_end(Instant::now(), age).is_some()
    }

    /// Returns the end of the lease of the leader, if it is after `now`.
    fn lease_end(&self, now: Instant, lease: Duration) -> Option<Instant> {
        let last = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.map(|last| last + lease).filter(|end| *end > now)
    }
}

/// Whether this node starts an election only after its leader has been silent.
fn is_follower(metrics: &RaftServerMetrics<TypeConfig>) -> bool {
    let is_passive = matches!(metrics.state, ServerState::Follower | ServerState::Learner);
    is_passive && !metrics.membership_config.voter_ids().eq([metrics.id])
}

/// Pauses and continues the ticks of `raft`, and sends heartbeats while this node leads.
/// Returns when Raft has stopped.
pub async fn pause_idle(raft: Raft, contact: LeaderContact, timing: RaftTiming) {
    let (mut role, lease) = (raft.server_metrics(), timing.election_max);
    loop {
        let now = Instant::now();
        let (leads, is_follower) = {
            let metrics = role.borrow_and_update();
            (metrics.state == ServerState::Leader, is_follower(&metrics))
        };
        let quiet_until = match leads {
            true => Some(now + timing.heartbeat),
            false => contact.lease_end(now, lease).filter(|_| is_follower),
        };
        raft.runtime_config().tick(quiet_until.is_none());
        if leads && raft.trigger().heartbeat().await.is_err() {
            return;
        }
        let next = quiet_until.unwrap_or(now + lease);
        if let Ok(Err(_)) = timeout_at(next, role.changed()).await {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_continue_when_the_lease_of_the_leader_ends() {
        let (contact, start, lease) = (LeaderContact::default(), Instant::now(), Duration::from_millis(500));
        assert_eq!(contact.lease_end(start, lease), None, "no leader is known");
        contact.accepted(start);
        let end = start + lease;
        assert_eq!(contact.lease_end(start, lease), Some(end));
        assert_eq!(contact.lease_end(end - Duration::from_millis(1), lease), Some(end));
        assert_eq!(contact.lease_end(end, lease), None);
        contact.accepted(end);
        contact.accepted(start);
        assert_eq!(contact.lease_end(end, lease), Some(end + lease), "a slow message changes nothing");
    }
}
