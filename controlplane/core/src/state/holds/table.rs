//! The holds of all volumes, and the rules by which they conflict.
//!
//! Changed by the commands in `state::holds`. Knows no attachment and no owner.
//!
//! Invariants
//! - No guest takes a hold beside that of another guest if one of them is exclusive, unless the volume is shared.
//! - A lost hold never becomes valid again.

use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::limits::HOLDS_MAX;
use xsan_formats::map::{Access, ClusterMap, Volume};
use xsan_formats::proto::{Hold, HoldMode, HoldOrigin};

use crate::state::Touched;
use crate::state::error::StateError;
use crate::state::image::Key;
use crate::state::invariants::{Checked, rules_of};
use crate::state::lists::Lists;

/// The holds of running guests, oldest first for each volume.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Holds(Lists<VolumeId, Hold>);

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

impl Holds {
    /// All holds of a volume, also lost ones.
    pub fn of(&self, volume: VolumeId) -> &[Hold] {
        self.0.get(volume)
    }

    /// The holds of a volume that are not lost.
    pub fn valid(&self, volume: VolumeId) -> impl Iterator<Item = &Hold> {
        self.of(volume).iter().filter(|hold| !hold.is_lost)
    }

    /// The holds of the guests on one host, also lost ones.
    pub fn at(&self, node: NodeId) -> impl Iterator<Item = (VolumeId, &Hold)> {
        let all = self.0.iter().flat_map(|(volume, holds)| holds.iter().map(move |hold| (volume, hold)));
        all.filter(move |(_, hold)| hold.node == node.0)
    }

    /// The hold of one run, even if it is lost.
    pub fn of_run(&self, volume: VolumeId, node: NodeId, run: u64) -> Option<&Hold> {
        self.of(volume).iter().find(|hold| (hold.node, hold.run) == (node.0, run))
    }

    /// Whether a guest has a managed save on this host that no longer fits the volume.
    pub fn has_lost_save(&self, volume: VolumeId, node: NodeId, uuid: &str) -> bool {
        self.of(volume)
            .iter()
            .any(|hold| hold.is_saved && hold.is_lost && hold.node == node.0 && hold.uuid == uuid)
    }

    /// The holds that refuse writes of others. A shared volume has none.
    pub fn exclusive(&self, volume: &Volume) -> impl Iterator<Item = &Hold> {
        let is_shared = volume.access == Access::Shared;
        self.valid(volume.id).filter(move |hold| hold.mode() == HoldMode::Exclusive && !is_shared)
    }

    /// The holds that refuse a new one. An earlier run of the guest on the same host has ended, and refuses nothing.
    pub fn conflicting(&self, volume: &Volume, wanted: &Hold) -> Vec<Hold> {
        let holds = self.of(volume.id);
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
        let earlier = self.of(volume).iter().take_while(|hold| !replaces(target, hold));
        earlier.filter(|hold| target.mode() == HoldMode::Exclusive && !hold.is_lost && leads_to(hold, target))
    }

    /// Records a hold that conflicts with no other. `has_arrived`: the holds of its sources are lost.
    ///
    /// Returns the nodes of these sources.
    pub(super) fn take(
        &mut self,
        volume: &Volume,
        wanted: &Hold,
        has_arrived: bool,
        touched: &mut Touched,
    ) -> Result<Vec<NodeId>, StateError> {
        let mut holds = self.of(volume.id).to_vec();
        let wanted = Hold { is_lost: false, ..wanted.clone() };
        let sources = Vec::from_iter(self.sources_of(volume.id, &wanted).filter(|_| has_arrived).cloned());
        for hold in holds.iter_mut().filter(|hold| sources.contains(hold)) {
            (hold.is_lost, hold.has_left) = (true, true);
        }
        match holds.iter().position(|hold| replaces(&wanted, hold)) {
            Some(index) => holds[index] = wanted,
            None if holds.len() < HOLDS_MAX => holds.push(wanted),
            None => return Err(StateError::TooManyHolds { name: volume.name.clone() }),
        }
        touched.volumes.extend(self.0.set(volume.id, holds));
        Ok(sources.iter().map(|source| NodeId(source.node)).collect())
    }

    /// Gives the hold of a run to its managed save. Without one, the save gets a lost hold unless the volume is free.
    pub(super) fn save(
        &mut self,
        volume: &Volume,
        wanted: &Hold,
        is_admitted: bool,
        touched: &mut Touched,
    ) -> Result<(), StateError> {
        let mut holds = self.of(volume.id).to_vec();
        let is_lost = !is_admitted || !self.conflicting(volume, wanted).is_empty();
        match holds.iter().position(|hold| replaces(wanted, hold)) {
            Some(index) => holds[index].is_saved = true,
            None if holds.len() < HOLDS_MAX => holds.push(Hold { is_lost, ..wanted.clone() }),
            None => return Err(StateError::TooManyHolds { name: volume.name.clone() }),
        }
        touched.volumes.extend(self.0.set(volume.id, holds));
        Ok(())
    }

    /// Forgets the hold of one run.
    pub(super) fn end(&mut self, volume: VolumeId, node: NodeId, run: u64, touched: &mut Touched) {
        touched.volumes.extend(self.0.retain(volume, |hold| (hold.node, hold.run) != (node.0, run)));
    }

    /// Forgets all holds of a node that leaves the cluster.
    pub(in crate::state) fn end_at(&mut self, node: NodeId, touched: &mut Touched) {
        touched.volumes.extend(self.0.retain_in_all(|hold| hold.node != node.0));
    }

    /// Ends holds against the will of their guests.
    pub(in crate::state) fn lose(
        &mut self,
        volume: VolumeId,
        is_meant: impl Fn(&Hold) -> bool,
        touched: &mut Touched,
    ) {
        let mut holds = self.of(volume).to_vec();
        holds.iter_mut().for_each(|hold| hold.is_lost |= is_meant(hold));
        touched.volumes.extend(self.0.set(volume, holds));
    }

    pub(in crate::state) fn remove_volume(&mut self, volume: VolumeId) {
        self.0.remove(volume);
    }

    /// Takes the holds from the record of a volume.
    pub(in crate::state) fn load(&mut self, volume: VolumeId, holds: Vec<Hold>) {
        self.0.set(volume, holds);
    }

    pub(in crate::state) fn check(&self, map: &ClusterMap) -> Checked {
        self.0.iter().try_for_each(|(volume, holds)| {
            let rule = rules_of(Key::Volume(volume));
            rule("only a volume of the map has holds", map.volumes.contains_key(&volume))?;
            rule("its holds are within the limit", holds.len() <= HOLDS_MAX)?;
            rule(
                "its holds are of nodes of the map",
                holds.iter().all(|hold| map.nodes.contains_key(&NodeId(hold.node))),
            )
        })
    }

    /// Holds conflict only when they are taken: a shared volume may get another access mode under its guests.
    pub(in crate::state) fn check_change_from(&self, before: &Self, map: &ClusterMap) -> Checked {
        for (volume, _) in self.0.iter() {
            let (rule, is_shared) =
                (rules_of(Key::Volume(volume)), map.volumes[&volume].access == Access::Shared);
            for new in self.valid(volume).filter(|hold| !before.of(volume).contains(hold)) {
                let earlier = before.of_run(volume, NodeId(new.node), new.run);
                rule(
                    "a lost hold never becomes valid again",
                    earlier.is_none_or(|earlier| !earlier.is_lost),
                )?;
                let conflicts = |other: &Hold| {
                    other.uuid != new.uuid && [other.mode(), new.mode()].contains(&HoldMode::Exclusive)
                };
                rule(
                    "an exclusive hold excludes other guests",
                    is_shared || !self.valid(volume).any(conflicts),
                )?;
            }
        }
        Ok(())
    }
}
