//! Commands that lock byte ranges of files in libvirt pools, for programs on all hosts.
//!
//! QEMU locks the images that it uses. So no guest can be started twice on one file.
//!
//! A lock ends when its holder unlocks it or closes the file, and with the run of xsan-pool that serves the file.
//! The locks of a dead host end only when another client needs them
//! 1. A lock that is refused only by locks of other nodes adds a claim.
//! 2. The leader ends the claim at once if the host of one of these nodes is heard, or away by plan (see `crate::leader::locks`).
//! 3. Otherwise it waits until none of them may serve, and ends their attachments of the volume.
//! 4. Once every process that may serve knows this map, `EndLockClaim` ends the locks, and the holds of guests.
//!
//! When such a host comes back, xsan-pool opens the volume again and finds that the locks are gone.
//!
//! Invariants
//! - Locks of a node end against its will only while it has the volume not attached.

mod ranges;
mod table;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::proto::{HostPhase, LockAction};

use super::command::{CommandError, EndLockClaim, LockFile, Reply, SetPoolServer};
use super::error::StateError;
use super::uses::Intent;
use super::{ClusterState, Touched};
pub use ranges::{Holder, Lock};
pub use table::{LockClaim, Locks};

impl ClusterState {
    pub const fn locks(&self) -> &Locks {
        &self.locks
    }

    /// Whether a node is in maintenance, or has stopped cleanly while its host stays up. Its programs may still run.
    pub fn is_away_by_plan(&self, node: NodeId) -> bool {
        let phase = self.host_phase(node);
        self.feature_level() >= FeatureLevel::SAFE_DEFAULTS
            && (phase == HostPhase::Stopped
                || phase != HostPhase::Closed && self.nodes.is_in_maintenance(node))
    }

    /// Whether a clean stop of the node has to be recorded, so that its locks and holds stay.
    pub fn has_locks_or_holds(&self, node: NodeId) -> bool {
        self.feature_level() >= FeatureLevel::SAFE_DEFAULTS
            && (self.locks.has_any_at(node) || self.holds.at(node).next().is_some())
    }

    /// Lets a takeover end the locks and holds that nodes keep because they are away by plan.
    pub(super) fn claim_from_absent_hosts(&mut self, id: VolumeId, touched: &mut Touched) {
        let mut nodes = self.locks.nodes(id);
        nodes.extend(self.holds.valid(id).map(|hold| NodeId(hold.node)));
        nodes.retain(|node| self.is_away_by_plan(*node));
        for node in nodes {
            self.locks.take_over(id, node, self.next_version(), touched);
        }
    }

    /// Replies with the locks that refuse the request. It was carried out if there are none.
    /// After an unlock, replies with the other locks of the same holder.
    pub(super) fn lock_file(
        &mut self,
        command: &LockFile,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let node = NodeId(command.node);
        let request = command.request.as_ref().ok_or(CommandError::Field { field: "request" })?;
        let id = VolumeId(request.volume);
        let volume = self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?;
        let known = self.map.nodes.get(&node).ok_or(StateError::NodeNotFound { node })?;
        if request.server == 0 || self.nodes.pool_server(node) != request.server {
            return Err(StateError::PoolServerReplaced { name: known.name.clone() });
        }
        let action = LockAction::try_from(request.action).ok().filter(|_| request.start <= request.end);
        let action = action.ok_or_else(|| StateError::LockInvalid { name: volume.name.clone() })?;
        if matches!(action, LockAction::Shared | LockAction::Exclusive) {
            self.admit(volume, Intent::WriteAlone)?;
            self.check_no_other_writer(volume, node, ["", ""])?;
        }
        let is_exclusive = matches!(action, LockAction::Exclusive | LockAction::TestExclusive);
        let holder = Holder { node, owner: request.owner };
        let wanted = Lock { holder, start: request.start, end: request.end, is_exclusive };
        let locks = match action {
            LockAction::List => self.locks.of(id).to_vec(),
            LockAction::Unlock => self.locks.unlock(id, &wanted, touched),
            _ => {
                let refusing = self.locks.refusing(id, &wanted, self.next_version(), touched);
                if refusing.is_empty()
                    && !matches!(action, LockAction::TestShared | LockAction::TestExclusive)
                {
                    self.locks.lock(volume, wanted, touched)?;
                }
                refusing
            }
        };
        Ok(Reply::Locks(locks))
    }

    /// Ends a claim. Does nothing if it has ended already.
    pub(super) fn end_lock_claim(
        &mut self,
        command: &EndLockClaim,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let (id, granted) = (VolumeId(command.volume), command.granted);
        let nodes: Vec<_> = command.nodes.iter().copied().map(NodeId).collect();
        if !self.locks.end_claim(id, &nodes, touched) {
            return Ok(Reply::Done);
        }
        // A node that is back and has attached the volume again keeps its locks.
        let is_attached = |node: &NodeId| {
            self.map.volumes.get(&id).is_some_and(|volume| volume.attached_nodes.contains(node))
        };
        if granted && !nodes.iter().any(is_attached) {
            self.locks.end_of(id, &nodes, touched);
            self.holds.lose(id, |hold| nodes.contains(&NodeId(hold.node)), touched);
        }
        Ok(Reply::Done)
    }

    /// Registers a run of xsan-pool in place of `replaces`, whose locks end.
    pub(super) fn set_pool_server(
        &mut self,
        command: &SetPoolServer,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let (node, server, replaces) = (NodeId(command.node), command.server, command.replaces);
        let known = self.map.nodes.get(&node).ok_or(StateError::NodeNotFound { node })?;
        let present = self.nodes.pool_server(node);
        if present == server {
            return Ok(Reply::Done);
        }
        if present != replaces {
            return Err(StateError::PoolServerReplaced { name: known.name.clone() });
        }
        self.nodes.set_pool_server(node, server, touched);
        self.locks.end_at(node, touched);
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests;
