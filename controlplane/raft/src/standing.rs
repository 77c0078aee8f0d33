//! Keeps a node out of Raft's elections, or makes a leader fall silent. `xsan_control_core::links` decides that.
//!
//! To the other voters, a silent leader looks like one whose links are cut. So leases stay safe without a transfer.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use xsan_control_core::links::contacts::Standing;

use super::Raft;

/// Clones share the switches.
#[derive(Clone, Debug)]
pub struct Switches(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    standing: Standing,
    /// A node that has rejoined must not be elected before its log has the recovery.
    awaits_recovery: bool,
}

impl State {
    fn may_campaign(&self) -> bool {
        self.standing == Standing::Stands && !self.awaits_recovery
    }
}

impl Switches {
    pub fn new(awaits_recovery: bool) -> Self {
        Self(Arc::new(Mutex::new(State { standing: Standing::Stands, awaits_recovery })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether this node must send no message of Raft.
    pub fn is_silent(&self) -> bool {
        self.lock().standing == Standing::Resigns
    }

    pub fn set_standing(&self, raft: &Raft, standing: Standing) {
        self.change(raft, |state| state.standing = standing);
    }

    pub fn on_recovered(&self, raft: &Raft) {
        self.change(raft, |state| state.awaits_recovery = false);
    }

    /// Lets this node take over at once from a leader that has given it the only vote. Returns when Raft has stopped.
    ///
    /// That leader is about to stop. openraft would wait until it has fallen silent.
    pub async fn lead_as_only_voter(self, raft: Raft, pause: Duration) {
        let mut role = raft.server_metrics();
        loop {
            let is_due = {
                let role = role.borrow_and_update();
                role.membership_config.voter_ids().eq([role.id])
                    && role.current_leader.is_some_and(|id| id != role.id)
            };
            if !is_due {
                let Ok(()) = role.changed().await else { return };
                continue;
            }
            let may_campaign = self.lock().may_campaign();
            if may_campaign && raft.trigger().elect(false).await.is_err() {
                return;
            }
            tokio::time::sleep(pause).await;
        }
    }

    fn change(&self, raft: &Raft, change: impl FnOnce(&mut State)) {
        let mut state = self.lock();
        change(&mut state);
        raft.runtime_config().elect(state.may_campaign());
    }
}
