//! Raft's heartbeats: a leader sends them, and a follower notes its last contact with the leader.
//!
//! Started by `handle` beside Raft. `service` notes the messages of the leader.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, timeout_at};

use super::Raft;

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
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_some_and(|last| last.elapsed() < age)
    }
}

/// Sends heartbeats while this node leads. Returns when Raft has stopped.
pub async fn send(raft: Raft, interval: Duration) {
    let mut role = raft.server_metrics();
    loop {
        let (next, leads) =
            (Instant::now() + interval, role.borrow_and_update().state == ServerState::Leader);
        let runs = if leads {
            raft.trigger().heartbeat().await.is_ok()
                && !matches!(timeout_at(next, role.changed()).await, Ok(Err(_)))
        } else {
            role.changed().await.is_ok()
        };
        if !runs {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_message_does_not_age_the_contact() {
        let (contact, now, age) = (LeaderContact::default(), Instant::now(), Duration::from_secs(3600));
        assert!(!contact.is_within(age), "no leader is known");
        contact.accepted(now + age);
        contact.accepted(now);
        assert!(contact.is_within(Duration::from_nanos(1)));
    }
}
