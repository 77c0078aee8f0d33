//! Holds: a running guest keeps its disks, whether it is connected or not. They begin at feature level `HOLDS`.
//!
//! QEMU connects again only for its next request, so attachments do not show that a volume is in use.
//! The node on the guest's host takes and ends its holds (`xsan_control_guests`).
//!
//! A hold is lost through a takeover, when its guest has migrated outside libvirt, or when its host is dead and another client needs the volume (see `locks`).
//! Its record then stays until the run ends: the memory of that run no longer fits the disk.
//!
//! A managed save keeps the holds of its run. If it loses one, it cannot be resumed.
//!
//! Invariant: a volume with a hold is not deleted, renamed or rolled back. Only the holder shrinks it.

mod table;

use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::map::Volume;
use xsan_formats::proto::{self, Hold, HoldMode};

use super::command::{ClaimHolds, EndHold, Reply, TakeHold};
use super::error::StateError;
use super::uses::Intent;
use super::{ClusterState, Touched};
pub use table::Holds;

impl ClusterState {
    pub const fn holds(&self) -> &Holds {
        &self.holds
    }

    /// The holds of a volume for the API.
    pub fn hold_statuses(&self, volume: VolumeId) -> Vec<proto::HoldStatus> {
        let status = |hold: &Hold| proto::HoldStatus {
            hold: Some(hold.clone()),
            node: self.node_name(NodeId(hold.node)),
        };
        self.holds.of(volume).iter().map(status).collect()
    }

    /// The error for a request that these holds refuse.
    pub fn held<'a>(&self, volume: &Volume, holds: impl IntoIterator<Item = &'a Hold>) -> StateError {
        let place = |hold: &Hold| format!("{} at {}", hold.guest, self.node_name(NodeId(hold.node)));
        let (name, holds) = (volume.name.clone(), Vec::from_iter(holds));
        let (are_saved, guests) =
            (holds.iter().all(|hold| hold.is_saved), holds.into_iter().map(place).collect());
        if are_saved {
            StateError::VolumeSaved { name, guests }
        } else {
            StateError::VolumeHeld { name, guests }
        }
    }

    /// Takes a hold, or changes its mode. `joins`: runs of the same guest that migrate to this one.
    pub(super) fn take_hold(
        &mut self,
        command: &TakeHold,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let (id, joins) = (VolumeId(command.volume), &command.joins);
        let wanted = &command.hold.clone().unwrap_or_default();
        let volume = self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?;
        let node = NodeId(wanted.node);
        if wanted.is_saved && self.map.nodes.contains_key(&node) {
            let admitted =
                [Intent::Use, Intent::WriteAlone].iter().all(|intent| self.admit(volume, *intent).is_ok());
            return self.holds.save(volume, wanted, admitted, touched).map(|()| Reply::Done);
        }
        self.admit(volume, Intent::Use)?;
        self.map.nodes.get(&node).ok_or(StateError::NodeNotFound { node })?;
        if command.has_memory && self.holds.has_lost_save(id, node, &wanted.uuid) {
            return Err(StateError::SaveOutdated { name: volume.name.clone(), guest: wanted.guest.clone() });
        }
        if self.holds.of_run(id, node, wanted.run).is_some_and(|hold| hold.is_lost) {
            return Err(StateError::HoldLost { name: volume.name.clone(), guest: wanted.guest.clone() });
        }
        if wanted.mode() == HoldMode::Exclusive {
            self.admit(volume, Intent::WriteAlone)?;
        }
        // For other volumes, the open checks this after it has fenced dead nodes.
        if wanted.mode() == HoldMode::Exclusive && joins.is_empty() && volume.name.contains('/') {
            self.check_no_other_writer(volume, node, [&wanted.owner, &wanted.guest])?;
        }
        let mut conflicting = self.holds.conflicting(volume, wanted);
        conflicting.retain(|hold| hold.uuid != wanted.uuid || !joins.contains(&hold.run));
        if !conflicting.is_empty() {
            return Err(self.held(volume, &conflicting));
        }
        for node in self.holds.take(volume, wanted, command.has_arrived, touched)? {
            self.fence_node(id, node, false, touched);
        }
        self.follow_run(&wanted.uuid, touched);
        Ok(Reply::Done)
    }

    /// Ends the attachment of a node whose run has lost its hold. Opens wait until no primary takes its requests.
    pub(super) fn fence_node(&mut self, id: VolumeId, node: NodeId, is_forced: bool, touched: &mut Touched) {
        if let Some(token) = self.map.volumes[&id].token_for(node)
            && self.map.volumes[&id].detach(node)
        {
            self.clients.on_attachment_ended(&self.map.volumes[&id], (node, token), is_forced, touched);
            self.delay_opens(id, &self.map.volumes[&id].owner.clone());
        }
    }

    /// Ends the hold of a run. The last exclusive one also ends the ownership, because that guest will not come back.
    pub(super) fn end_hold(&mut self, command: &EndHold, touched: &mut Touched) -> Result<Reply, StateError> {
        let (id, node) = (VolumeId(command.volume), NodeId(command.node));
        let hold = self.holds.of_run(id, node, command.run);
        let was_owner = hold.is_some_and(|hold| hold.mode() == HoldMode::Exclusive && !hold.is_lost);
        let uuid = hold.map(|hold| hold.uuid.clone()).unwrap_or_default();
        self.holds.end(id, node, command.run, touched);
        self.follow_run(&uuid, touched);
        if was_owner
            && self.holds.valid(id).next().is_none()
            && !self.volumes.is_reserved(id)
            && let Some(volume) = self.map.volumes.get_mut(&id)
            && volume.attached_nodes.is_empty()
        {
            volume.owner.clear();
        }
        Ok(Reply::Done)
    }

    pub(super) fn claim_holds(
        &mut self,
        command: &ClaimHolds,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let nodes = command.nodes.iter().copied().map(NodeId).collect();
        self.locks.claim(VolumeId(command.volume), nodes, self.next_version(), touched);
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests;
