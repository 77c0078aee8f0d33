//! Decides whether the locks of hosts that may be dead end, because another client needs the file (see `state::locks`).
//!
//! - The control process of a live host is heard even while its data process restarts. Its locks stay.
//! - A host counts as dead after `HOST_SILENT`. That leaves time for a restart of the control process.
//! - So does a host that still beats, but has had no lease for that time. Its clients cannot use their files.
//! - A node in maintenance, or after a clean stop, keeps its locks until a takeover. Its programs wait for its return.
//! - The locks end once no request of the host is carried out any more, however late it arrives.

use std::collections::BTreeMap;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{NodeId, VolumeId};

use super::moves::is_known;
use crate::lease::{Health, LeaseTable};
use crate::state::ClusterState;
use crate::state::command::{Command, EndLockClaim, Fence};
use crate::state::locks::LockClaim;
use crate::time::BootTime;
use crate::timing::{HOST_HEARD, HOST_SILENT};

/// The claims that this leader has seen, and since when.
#[derive(Debug, Default)]
pub struct LockClaims(BTreeMap<(VolumeId, Vec<NodeId>), BootTime>);

impl LockClaims {
    /// Returns the next command that brings a claim forward, if there is one now.
    pub fn decide(&mut self, now: BootTime, state: &ClusterState, leases: &LeaseTable) -> Option<Command> {
        let claims = state.locks().claims();
        self.0.retain(|(volume, nodes), _| {
            claims.iter().any(|claim| claim.volume == *volume && claim.nodes == *nodes)
        });
        claims.iter().find_map(|claim| {
            let seen = *self.0.entry((claim.volume, claim.nodes.clone())).or_insert(now);
            decide(claim, seen, now, state, leases)
        })
    }
}

fn decide(
    claim: &LockClaim,
    seen: BootTime,
    now: BootTime,
    state: &ClusterState,
    leases: &LeaseTable,
) -> Option<Command> {
    let end = |granted| {
        Some(Command::EndLockClaim(EndLockClaim {
            volume: claim.volume.0,
            nodes: claim.nodes.iter().map(|node| node.0).collect(),
            granted,
        }))
    };
    let Some(volume) = state.map().volumes.get(&claim.volume) else { return end(false) };
    let has_lapsed = |node| state.feature_level() >= FeatureLevel::GUARDS && leases.has_lapsed(now, node);
    let is_heard = |node: &NodeId| {
        leases.heard(*node).is_some_and(|heard| now.since(heard) < HOST_HEARD) && !has_lapsed(*node)
    };
    let keeps_locks = |node: &NodeId| is_heard(node) || !claim.is_takeover && state.is_away_by_plan(*node);
    if claim.nodes.iter().any(keeps_locks) {
        return end(false);
    }
    let is_dead = |node: &NodeId| {
        // A new leader has heard nothing yet.
        (now.since(leases.heard(*node).unwrap_or(seen)) >= HOST_SILENT || has_lapsed(*node))
            && leases.health(now, *node, state.registered(*node)) == Health::Gone
    };
    if !claim.nodes.iter().all(is_dead) {
        return None;
    }
    let attached: Vec<_> =
        claim.nodes.iter().filter_map(|node| Some((*node, volume.token_for(*node)?))).collect();
    if !attached.is_empty() {
        return Some(Command::Fence(Fence {
            volume: claim.volume.0,
            nodes: attached.iter().map(|(node, _)| node.0).collect(),
            names: attached.iter().map(|(_, token)| token.0).collect(),
        }));
    }
    if is_known(now, state, leases, claim.since) { end(true) } else { None }
}

#[cfg(test)]
mod tests;
