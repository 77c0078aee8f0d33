//! Decides when and where the protected guests of a dead host restart.
//!
//! Why two runs of a guest never share the network
//! 1. A node pauses its protected guests once it has had no lease for half of `guest-restart-delay`.
//! 2. This leader restarts them only after it has seen that node without a lease for the whole delay.
//! 3. The node gets no lease while that is being committed. A later lease counts only with a map that has the restart.
//! 4. With a lease, the node continues only the guests whose record still names it.
//!
//! The disks do not depend on this argument: the restart fences the old run (`state::guests`).

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::ids::NodeId;
use xsan_formats::mutation::Mutation;
use xsan_formats::proto::guest_command::{Nothing, Step};
use xsan_formats::proto::{GuestCommand, GuestRecord};

use crate::lease::{Health, LeaseTable};
use crate::links::contacts::Contacts;
use crate::state::ClusterState;
use crate::state::command::Command;
use crate::state::guests::Choice;
use crate::time::BootTime;
use crate::timing::{HOST_APPEARS_MAX, HOST_SILENT};

/// Most restarts of one decision. Changes of groups wait behind them.
const RESTARTS_MAX: usize = 32;

#[derive(Debug, Default)]
pub struct Restarts {
    /// Since when every decision has found a node without a lease.
    gone_since: BTreeMap<NodeId, BootTime>,
    decided: BootTime,
}

/// Whether a node must pause its protected guests. `leased`: the last time at which it had a lease.
pub fn must_pause(now: BootTime, leased: BootTime, state: &ClusterState) -> bool {
    now.since(leased) >= state.settings().guest_restart_delay / 2
}

impl Restarts {
    /// Returns the restarts that are due, the most urgent first. Their old hosts get no lease until they are committed.
    pub fn decide(
        &mut self,
        now: BootTime,
        state: &ClusterState,
        leases: &mut LeaseTable,
        contacts: &Contacts,
    ) -> Vec<Command> {
        let dead = self.dead_hosts(now, state, leases, contacts);
        let has_failed = |guest: &GuestRecord| guest.has_failed_here() && state.runs_of(guest).is_empty();
        let is_due = |guest: &&GuestRecord| {
            guest.is_wanted
                && (guest.node == 0 || dead.contains(&NodeId(guest.node)) || has_failed(guest))
                && guest.has_attempts_left()
                && guest.is_portable()
        };
        let mut due = Vec::from_iter(state.guests().iter().filter(is_due));
        if due.is_empty() {
            return Vec::new();
        }
        due.sort_by_key(|guest| guest.rank());
        let mut choice =
            Choice::new(state, |node| leases.health(now, node, state.registered(node)) == Health::Up);
        let restarts = due.into_iter().filter_map(|guest| {
            // The host has died during a migration, which may have ended.
            let target = state.runs_of(guest).into_iter().find(|node| node.0 != guest.node);
            let (node, step) =
                (target.or_else(|| choice.choose(guest).ok())?.0, Some(Step::Restart(Nothing {})));
            Some(Command::ChangeGuest(
                GuestCommand { uuid: guest.uuid.clone(), turn: guest.turn, node, step }.into(),
            ))
        });
        let restarts = Vec::from_iter(restarts.take(RESTARTS_MAX));
        if !restarts.is_empty() && !Mutation::LeaseDuringRestart.is_on() {
            leases.hold(leases.held() | &dead);
        }
        restarts
    }

    fn dead_hosts(
        &mut self,
        now: BootTime,
        state: &ClusterState,
        leases: &LeaseTable,
        contacts: &Contacts,
    ) -> BTreeSet<NodeId> {
        // Without a quorum, or during a pause of this leader, no node could get a lease.
        if now.since(std::mem::replace(&mut self.decided, now)) >= HOST_SILENT {
            self.gone_since.clear();
        }
        // The time of a clean stop does not count: the node has paused nothing, and registers before its next lease.
        let is_gone = |node: &NodeId| {
            leases.health(now, *node, state.registered(*node)) == Health::Gone && !state.has_stopped(*node)
        };
        let since = |node| {
            (node, self.gone_since.get(&node).copied().unwrap_or(now).max(leases.unleased_since(node)))
        };
        self.gone_since = state.map().nodes.keys().copied().filter(is_gone).map(since).collect();
        let delay =
            state.settings().guest_restart_delay / if Mutation::RestartBeforePause.is_on() { 4 } else { 1 };
        let is_dead = |(node, since): &(&NodeId, &BootTime)| {
            now.since(**since) >= delay
                && !state.nodes().is_in_maintenance(**node)
                && contacts.has_known(now, **node, HOST_APPEARS_MAX)
        };
        self.gone_since.iter().filter(is_dead).map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests;
