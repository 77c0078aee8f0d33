//! Lets a clone leave its family: it gets a lineage of its own, with a copy of all data that it reads.
//!
//! This is a move of a part of a lineage (`xsan_formats::map::Move::marks`). The part is the volume and its snapshots.
//! Snapshots and clones that are made from them meanwhile belong to it too, because their data may be only in the new lineage.
//!
//! Invariants
//! - Exactly the volumes and snapshots of such a part have `is_leaving`, until the stage `Done`.
//! - No volume outside the part is a snapshot or an attached clone of one inside, and the other way round.
//! - The move is never reversed. In the new lineage, the volume overwrites its copies of the shared layers.

use xsan_formats::ids::{Lineage, VolumeId};
use xsan_formats::map::{Move, Volume};
use xsan_formats::proto::command::LeaveFamily;

use super::command::Reply;
use super::error::StateError;
use super::uses::Intent;
use super::{ClusterState, Touched};

impl ClusterState {
    /// Begins the move, unless it runs or is not needed. With a policy, the volume follows that one from now on.
    pub(super) fn leave_family(
        &mut self,
        command: &LeaveFamily,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = VolumeId(command.volume);
        let volume = self.changeable(id)?.clone();
        self.admit(&volume, Intent::LeaveFamily)?;
        let name = &command.policy;
        let missing = || StateError::PolicyNotFound { name: name.clone() };
        let named = (!name.is_empty()).then(|| self.policies.get(name).ok_or_else(missing)).transpose()?;
        if volume.is_leaving && named.as_ref().is_none_or(|policy| policy.name == volume.policy) {
            return Ok(Reply::Volume(Box::new(volume)));
        }
        let snapshots = Vec::from_iter(self.snapshots_of(id).cloned());
        snapshots.iter().try_for_each(|snapshot| self.admit(snapshot, Intent::LeaveFamily))?;
        if self.volumes_of(volume.lineage).nth(1).is_none() {
            return match named {
                Some(policy) => self.give_policy(id, &policy, false, touched),
                None => Ok(Reply::Volume(Box::new(volume))),
            };
        }
        if self.is_in_move(volume.lineage) {
            return Err(self.refusal_while_moving(&volume));
        }
        self.check_movable(volume.lineage)?;
        let wanted = self.pool_of_its_own(&volume, named.as_ref());
        let pool = self.pool_for(&volume.name, &wanted, touched)?;
        self.map.volumes.detach(id);
        for id in snapshots.iter().map(|snapshot| snapshot.id).chain([id]) {
            self.map.volumes[&id].is_leaving = true;
            touched.volumes.insert(id);
        }
        self.check_layers_fit(self.map.leaving_layers(volume.lineage).len())?;
        self.check_numbers_left()?;
        let marks = Some(self.new_layer());
        self.begin_move(volume.lineage, pool, marks, touched);
        named.inspect(|policy| self.follow(id, policy, touched));
        Ok(Reply::Volume(Box::new(self.map.volumes[&id].clone())))
    }

    /// Gives the leaving volumes and their layers the new lineage. The family keeps the layers that it still reads.
    pub(super) fn switch_part(&mut self, from: Lineage, Move { to, pool, .. }: Move, touched: &mut Touched) {
        for (layer, parent) in self.map.leaving_layers(from) {
            self.set_layer((to, layer), parent, touched);
        }
        let leaving = self.map.volumes.of_lineage(from).filter(|volume| volume.is_leaving);
        for volume in Vec::from_iter(leaving.cloned()) {
            let (id, top) = (volume.id, volume.top);
            self.map.volumes.insert(id, Volume { lineage: to, pool, is_leaving: false, ..volume });
            self.drop_unused_layer(from, top, touched);
            touched.volumes.insert(id);
        }
        touched.lineages.insert(to);
    }
}

#[cfg(test)]
mod tests;
