//! Decides when a volume that others have used can be opened (see `state::attach`).
//!
//! - Attachments of data processes that surely have no lease are fenced first, and so are the absent writers of their nodes.
//! - The volume is opened once every data process that may serve knows that.
//!   After that, no request of a fenced client is carried out, however late it arrives.
//! - An exclusive volume that another owner has open is refused after `CLAIM_MAX`.
//!   An owner whose data process has died may come back within this time.
//!   Its absent clients keep the volume for as long as their node is up (see `state::clients`).

use std::collections::BTreeMap;

use xsan_formats::ids::{FencingToken, NodeId, VolumeId};

use super::moves::is_known;
use crate::lease::{Health, LeaseTable};
use crate::state::ClusterState;
use crate::state::attach::{Claim, is_owned_by_other};
use crate::state::clients::is_connected;
use crate::state::command::{Command, EndOpen, Fence};
use crate::time::BootTime;
use crate::timing::CLAIM_MAX;

type Key = (VolumeId, Option<NodeId>, String);

/// The claims that this leader has seen, and since when.
#[derive(Debug, Default)]
pub struct Claims(BTreeMap<Key, BootTime>);

fn key(claim: &Claim) -> Key {
    (claim.volume, claim.node, claim.owner.clone())
}

impl Claims {
    /// Returns the next command that brings a claim forward, if there is one now.
    pub fn decide(&mut self, now: BootTime, state: &ClusterState, leases: &LeaseTable) -> Option<Command> {
        if state.claims().is_empty() {
            self.0.clear();
            return None;
        }
        self.0.retain(|known, _| state.claims().iter().any(|claim| key(claim) == *known));
        state.claims().iter().find_map(|claim| {
            let seen = *self.0.entry(key(claim)).or_insert(now);
            decide(claim, now.since(seen) >= CLAIM_MAX, now, state, leases)
        })
    }
}

fn decide(
    claim: &Claim,
    is_late: bool,
    now: BootTime,
    state: &ClusterState,
    leases: &LeaseTable,
) -> Option<Command> {
    let end = |granted| {
        let (volume, node) = (claim.volume, claim.node.unwrap_or_default());
        Some(Command::EndOpen(EndOpen {
            volume: volume.0,
            node: node.0,
            owner: claim.owner.clone(),
            granted,
        }))
    };
    let is_gone = |node: NodeId| leases.health(now, node, state.registered(node)) == Health::Gone;
    let Some(volume) = state.map().volumes.get(&claim.volume) else { return end(false) };
    if claim.node.is_some_and(|node| !state.is_registered(node, claim.incarnation)) {
        return end(false);
    }
    let others = volume.attached_nodes.iter().copied().filter(|node| Some(*node) != claim.node);
    let attached = others.filter_map(|node| Some((node, volume.token_for(node)?)));
    let absent = state
        .writing_clients(volume)
        .filter(|client| !is_connected(volume, client) && claim.node != Some(NodeId(client.node)));
    let absent = absent.map(|client| (NodeId(client.node), FencingToken(client.token)));
    let gone = Vec::from_iter(attached.chain(absent).filter(|(node, _)| is_gone(*node)));
    if !gone.is_empty() {
        return Some(Command::Fence(Fence {
            volume: claim.volume.0,
            nodes: gone.iter().map(|(node, _)| node.0).collect(),
            names: gone.iter().map(|(_, token)| token.0).collect(),
        }));
    }
    if is_owned_by_other(volume, &claim.owner) {
        // An owner without attachments had a data process that died, and has not come back.
        // An idle client comes back later, unless its node is dead.
        let is_expected = state.clients().absent(volume).any(|client| !is_gone(NodeId(client.node)));
        let is_free =
            volume.attached_nodes.is_empty() && !state.properties().is_reserved(claim.volume) && !is_expected;
        return if is_late { end(is_free) } else { None };
    }
    if is_known(now, state, leases, claim.since) { end(true) } else { None }
}

#[cfg(test)]
mod tests;
