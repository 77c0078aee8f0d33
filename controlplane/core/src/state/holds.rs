//! Holds: a running guest keeps its disks, whether it is connected or not. They begin at feature level `HOLDS`.
//!
//! QEMU connects again only for its next request, so attachments do not show that a volume is in use.
//! The node on the guest's host takes and ends its holds (`xsan_controlplane::guests`).
//!
//! A hold is lost through a takeover, when its guest has migrated outside libvirt, or when its host is dead and another client needs the volume (see `locks`).
//! Its record then stays until the run ends: the memory of that run no longer fits the disk.
//!
//! Invariants
//! - A volume with a hold is not deleted, renamed or rolled back. Only the holder shrinks it.
//! - An exclusive hold is the only one, except for other hosts of the same migrating guest.
//! - A lost hold never becomes valid again.

use xsan_protocol::ids::{NodeId, VolumeId};
use xsan_protocol::limits::HOLDS_MAX;
use xsan_protocol::map::{Access, Volume};
use xsan_protocol::proto::{self, Hold, HoldMode, HoldOrigin};

use super::command::{ClaimHolds, EndHold, Reply, TakeHold};
use super::error::StateError;
use super::{ClusterState, Touched};

/// Whether a guest outside libvirt may be migrating from one run to another, whose hold is younger.
fn leads_to(earlier: &Hold, later: &Hold) -> bool {
    earlier.origin() != HoldOrigin::Libvirt
        && later.origin() == HoldOrigin::Incoming
        && earlier.uuid == later.uuid
}

/// Whether a new hold takes the place of another one. libvirt runs a guest only once on a host.
fn replaces(new: &Hold, old: &Hold) -> bool {
    let is_of_libvirt = [new, old].iter().all(|hold| hold.origin() == HoldOrigin::Libvirt);
    old.node == new.node && if is_of_libvirt { old.uuid == new.uuid } else { old.run == new.run }
}

impl ClusterState {
    /// All holds of a volume, also lost ones.
    pub fn holds(&self, volume: VolumeId) -> &[Hold] {
        self.holds.get(&volume).map_or(&[], Vec::as_slice)
    }

    /// The holds of a volume that are not lost.
    pub fn valid_holds(&self, volume: VolumeId) -> impl Iterator<Item = &Hold> {
        self.holds(volume).iter().filter(|hold| !hold.is_lost)
    }

    /// The holds of the guests on one host, also lost ones.
    pub fn holds_at(&self, node: NodeId) -> impl Iterator<Item = (VolumeId, &Hold)> {
        let all = self.holds.iter().flat_map(|(volume, holds)| holds.iter().map(|hold| (*volume, hold)));
        all.filter(move |(_, hold)| hold.node == node.0)
    }

    /// The hold of one run, even if it is lost.
    pub fn hold_of(&self, volume: VolumeId, node: NodeId, run: u64) -> Option<&Hold> {
        self.holds(volume).iter().find(|hold| (hold.node, hold.run) == (node.0, run))
    }

    /// The holds of a volume for the API.
    pub fn hold_statuses(&self, volume: VolumeId) -> Vec<proto::HoldStatus> {
        let status = |hold: &Hold| proto::HoldStatus {
            hold: Some(hold.clone()),
            node: self.node_name(NodeId(hold.node)),
        };
        self.holds(volume).iter().map(status).collect()
    }

    /// The holds that refuse writes of others. A shared volume has none.
    pub fn exclusive_holds(&self, volume: &Volume) -> impl Iterator<Item = &Hold> {
        let is_shared = volume.access == Access::Shared;
        self.valid_holds(volume.id).filter(move |hold| hold.mode() == HoldMode::Exclusive && !is_shared)
    }

    /// The holds that refuse a new one. An earlier run of the guest on the same host has ended, and refuses nothing.
    pub fn conflicting_holds(&self, volume: &Volume, wanted: &Hold) -> Vec<Hold> {
        let holds = self.holds(volume.id);
        let known = holds.iter().position(|hold| (hold.node, hold.run) == (wanted.node, wanted.run));
        let is_same = |index: usize, hold: &Hold| match [hold.origin(), wanted.origin()] {
            [HoldOrigin::Libvirt, HoldOrigin::Libvirt] => {
                hold.uuid == wanted.uuid
                    && (known.is_some() || hold.node == wanted.node || hold.run == wanted.run)
            }
            _ if known.is_some_and(|known| known <= index) => known == Some(index) || leads_to(wanted, hold),
            _ => leads_to(hold, wanted),
        };
        let conflicts = |(index, hold): &(usize, &Hold)| {
            let is_exclusive = [hold.mode(), wanted.mode()].contains(&HoldMode::Exclusive);
            !hold.is_lost && is_exclusive && volume.access != Access::Shared && !is_same(*index, hold)
        };
        holds.iter().enumerate().filter(conflicts).map(|(_, hold)| hold.clone()).collect()
    }

    /// The valid holds of the runs from which the guest of an exclusive hold has come, outside libvirt.
    pub fn sources_of<'a>(&'a self, volume: VolumeId, target: &'a Hold) -> impl Iterator<Item = &'a Hold> {
        let earlier = self.holds(volume).iter().take_while(|hold| !replaces(target, hold));
        earlier.filter(|hold| target.mode() == HoldMode::Exclusive && !hold.is_lost && leads_to(hold, target))
    }

    /// The error for a request that these holds refuse.
    pub fn held<'a>(&self, volume: &Volume, holds: impl IntoIterator<Item = &'a Hold>) -> StateError {
        let place = |hold: &Hold| format!("{} at {}", hold.guest, self.node_name(NodeId(hold.node)));
        StateError::VolumeHeld { name: volume.name.clone(), guests: holds.into_iter().map(place).collect() }
    }

    /// Refuses a change that no guest would survive. `except`: the run that asks for it, or 0.
    pub fn check_not_held(&self, volume: &Volume, except: u64) -> Result<(), StateError> {
        let others: Vec<&Hold> = self.valid_holds(volume.id).filter(|hold| hold.run != except).collect();
        if others.is_empty() { Ok(()) } else { Err(self.held(volume, others)) }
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
        self.check_no_task(volume)?;
        let node = NodeId(wanted.node);
        self.map.nodes.get(&node).ok_or(StateError::NodeNotFound { node })?;
        if self.hold_of(id, node, wanted.run).is_some_and(|hold| hold.is_lost) {
            return Err(StateError::HoldLost { name: volume.name.clone(), guest: wanted.guest.clone() });
        }
        let mut conflicting = self.conflicting_holds(volume, wanted);
        conflicting.retain(|hold| hold.uuid != wanted.uuid || !joins.contains(&hold.run));
        if !conflicting.is_empty() {
            return Err(self.held(volume, &conflicting));
        }
        let mut holds = self.holds(id).to_vec();
        let wanted = Hold { is_lost: false, ..wanted.clone() };
        let sources = Vec::from_iter(self.sources_of(id, &wanted).filter(|_| command.has_arrived).cloned());
        for hold in holds.iter_mut().filter(|hold| sources.contains(hold)) {
            (hold.is_lost, hold.has_left) = (true, true);
        }
        match holds.iter().position(|hold| replaces(&wanted, hold)) {
            Some(index) => holds[index] = wanted,
            None if holds.len() < HOLDS_MAX => holds.push(wanted),
            None => return Err(StateError::TooManyHolds { name: volume.name.clone() }),
        }
        self.set_holds(id, holds, touched);
        for node in sources.iter().map(|source| NodeId(source.node)) {
            if let Some(token) = self.map.volumes[&id].token_for(node)
                && self.map.volumes[&id].detach(node)
            {
                self.on_attachment_ended(id, (node, token), false, touched);
                self.delay_opens(id, &self.map.volumes[&id].owner.clone());
            }
        }
        Ok(Reply::Done)
    }

    /// Forgets holds. `run`: only that of this run.
    pub(super) fn end_holds(&mut self, id: VolumeId, node: NodeId, run: Option<u64>, touched: &mut Touched) {
        let mut holds = self.holds(id).to_vec();
        holds.retain(|hold| hold.node != node.0 || run.is_some_and(|run| run != hold.run));
        self.set_holds(id, holds, touched);
    }

    /// Ends the hold of a run. The last exclusive one also ends the ownership, because that guest will not come back.
    pub(super) fn end_hold(&mut self, command: &EndHold, touched: &mut Touched) -> Result<Reply, StateError> {
        let (id, node) = (VolumeId(command.volume), NodeId(command.node));
        let hold = self.hold_of(id, node, command.run);
        let was_owner = hold.is_some_and(|hold| hold.mode() == HoldMode::Exclusive && !hold.is_lost);
        self.end_holds(id, node, Some(command.run), touched);
        if was_owner
            && self.valid_holds(id).next().is_none()
            && !self.is_reserved(id)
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
        self.claim_from(
            VolumeId(command.volume),
            command.nodes.iter().copied().map(NodeId).collect(),
            touched,
        );
        Ok(Reply::Done)
    }

    /// Ends holds against the will of their guests.
    pub(super) fn lose_holds(
        &mut self,
        id: VolumeId,
        is_meant: impl Fn(&Hold) -> bool,
        touched: &mut Touched,
    ) {
        let mut holds = self.holds(id).to_vec();
        holds.iter_mut().for_each(|hold| hold.is_lost |= is_meant(hold));
        self.set_holds(id, holds, touched);
    }

    fn set_holds(&mut self, id: VolumeId, holds: Vec<Hold>, touched: &mut Touched) {
        if self.holds(id) == holds {
            return;
        }
        if holds.is_empty() {
            self.holds.remove(&id);
        } else {
            self.holds.insert(id, holds);
        }
        touched.volumes.insert(id);
    }
}

#[cfg(test)]
mod tests;
