//! Decides when the leader thaws volumes, and ends a request for snapshots. `state::snapshots` explains the steps.
//!
//! Why a snapshot holds no later write
//! - A data process that has confirmed the map with the frozen volumes lets their writes wait.
//! - A process that has not confirmed it may still take writes, but only under a lease.
//! - A lease that the leader grants from now on counts only with that map.
//!
//! So the snapshot is complete once every process has confirmed the map, or surely has no lease.
//!
//! This stays true under every later leader. So a thaw needs no commit, and may arrive late or twice.
//! If it is lost, the commit that ends the request lets the writes continue.

use std::collections::BTreeMap;

use xsan_formats::ids::MapVersion;
use xsan_formats::mutation::Mutation;

use super::moves::is_known;
use crate::lease::LeaseTable;
use crate::state::ClusterState;
use crate::state::command::{Command, EndSnapshot};
use crate::time::BootTime;
use crate::timing::FREEZE_MAX;

/// The requests for snapshots that this leader has seen, and since when.
#[derive(Debug, Default)]
pub struct Freezes {
    seen: BTreeMap<u64, BootTime>,
    /// Requests up to this map began under an earlier leader. Their writes have waited for a whole election.
    inherited: MapVersion,
}

impl Freezes {
    /// For a new leader with this state.
    pub fn new(state: &ClusterState) -> Self {
        Self { seen: BTreeMap::new(), inherited: state.version() }
    }

    /// Returns the command that ends a request, if one can end now.
    pub fn decide(&mut self, now: BootTime, state: &ClusterState, leases: &LeaseTable) -> Option<Command> {
        self.seen.retain(|request, _| state.freezes().iter().any(|freeze| freeze.new.request == *request));
        state.freezes().iter().find_map(|freeze| {
            let request = freeze.new.request;
            let seen = *self.seen.entry(request).or_insert(now);
            let taken = is_complete(now, state, leases, freeze.since);
            let is_late = freeze.since <= self.inherited || now.since(seen) >= FREEZE_MAX;
            (taken || is_late).then_some(Command::EndSnapshot(EndSnapshot { request, taken }))
        })
    }
}

/// The newest freeze that this node has thawed. All older ones were complete then too.
#[derive(Debug, Default)]
pub struct Thaws(MapVersion);

impl Thaws {
    /// Returns the freezes to thaw now, each by its first map, and each only once.
    pub fn due(&mut self, now: BootTime, state: &ClusterState, leases: &LeaseTable) -> Vec<MapVersion> {
        let waiting = state.freezes().iter().map(|freeze| freeze.since).filter(|since| *since > self.0);
        let due: Vec<_> = waiting.take_while(|since| is_complete(now, state, leases, *since)).collect();
        self.0 = due.last().copied().unwrap_or(self.0);
        due
    }
}

fn is_complete(now: BootTime, state: &ClusterState, leases: &LeaseTable, since: MapVersion) -> bool {
    is_known(now, state, leases, since) || Mutation::FreezeUnconfirmed.is_on()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use xsan_formats::ids::VolumeId;

    use super::*;
    use crate::sample;
    use crate::state::command::{EndSnapshot, NewSnapshots};

    /// Regression: a new leader waited for `FREEZE_MAX` again, although the writes had waited for its election.
    #[test]
    fn only_a_request_of_the_present_leader_gets_time() {
        let mut state = sample::state(3, 3);
        let mut first = Freezes::new(&state);
        let snapshots = vec![(VolumeId(1), "a".to_owned())];
        let new = NewSnapshots { snapshots, created_unix_ms: 0, request: 7, content_id: 0 };
        state.apply(&Command::BeginSnapshot(new.into()));
        // No node has confirmed the map, and all may have leases.
        let (start, leases) = (BootTime(0), LeaseTable::new(BootTime(0), Duration::from_secs(2)));
        let failed = Some(Command::EndSnapshot(EndSnapshot { request: 7, taken: false }));
        assert_eq!(first.decide(start, &state, &leases), None);
        assert_eq!(first.decide(start + FREEZE_MAX, &state, &leases), failed);
        assert_eq!(Freezes::new(&state).decide(start, &state, &leases), failed);
    }
}
