//! The records of lost data.
//!
//! A group is *emptied* when the operator gives up its last holder. It also loses data if all its replicas are damaged.
//! - Gateways refuse the blocks that volumes have in such a group, until an operator accepts the loss for a volume.
//!   Below feature level `GUARDS` they do so only for volumes with a code, and for good.
//! - An object store or file system refuses the blocks of an emptied group for good.
//! - Snapshots get new content ids, so that no backup builds on their old content.
//!
//! Primaries find single pages that nothing can repair. Their reads fail anyway, so the record only names them.
//!
//! Invariants
//! - The commit that lets a group go on also refuses its blocks. So no gateway can read them in between.
//! - No move of a lineage with refused blocks advances. Its new groups would not know which blocks are lost.
//! - A volume and its snapshots have the same lost groups, so a rollback changes nothing.

use std::collections::BTreeSet;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{BootId, GroupId, Lineage, PoolId, VolumeId};
use xsan_formats::limits::GROUPS_PER_POOL;
use xsan_formats::map::{Member, Volume};
use xsan_formats::objects::{is_internal, volume_label};
use xsan_formats::proto::ObjectStore;

use super::command::{AcceptLoss, GroupChange, RecordDamage, Reply};
use super::error::StateError;
use super::{ClusterState, Departure, Touched};

impl ClusterState {
    /// Whether a change leaves the group without any member that has all of its data.
    pub(super) fn empties(&self, change: &GroupChange) -> bool {
        let Some(group) = self.map.groups.get(&change.group) else { return false };
        let acts = |old: &Member| {
            change.members.iter().any(|new| !new.learner && (new.node, new.store) == (old.node, old.store))
        };
        self.feature_level() >= FeatureLevel::LOSS_MARKS
            && !change.settle
            && group.holders().any(|holder| self.nodes.departure(holder.node) == Departure::Lost)
            && !group.holders().chain(group.newcomers()).any(acts)
    }

    /// Whether a change lets the group go on with stores that have all lost records, or are older copies.
    pub(super) fn leaves_only_damaged(&self, change: &GroupChange) -> bool {
        let Some(group) = self.map.groups.get(&change.group) else { return false };
        self.feature_level() >= FeatureLevel::GUARDS
            && !change.settle
            && change.members.iter().all(|member| member.learner || member.damaged)
            // A store without other replicas stays damaged for good. Only new damage marks its members with boot id 0.
            && group.holders().any(|holder| holder.boot_id == BootId(0))
    }

    pub(super) fn on_emptied(&mut self, groups: &BTreeSet<GroupId>, touched: &mut Touched) {
        let lineage_end = self.map.lineage_end;
        groups.iter().for_each(|id| self.map.groups[id].emptied_below = lineage_end);
        let hit = self.renew_content_ids(groups, touched);
        let refuses = |volume: &&Volume| {
            let has_code = self.map.pools_with_data(volume).any(|(pool, _)| pool.code.is_some());
            !is_internal(&volume.name) && (has_code || self.feature_level() >= FeatureLevel::GUARDS)
        };
        let refusing = hit.iter().map(|id| &self.map.volumes[id]).filter(refuses);
        for lineage in BTreeSet::from_iter(refusing.map(|volume| volume.lineage)) {
            self.refuse_blocks(lineage, groups, touched);
        }
        let has_lost = |store: &ObjectStore| {
            hit.iter().any(|id| [store.metadata_volume, store.data_volume].contains(&id.0))
        };
        if self.catalog.stores.iter().any(has_lost) {
            let stores = &mut self.change_catalog(touched).stores;
            stores.iter_mut().for_each(|store| store.has_lost_data |= has_lost(store));
        }
    }

    /// Refuses the blocks of groups that go on with a part of their data, also those of object stores and file systems.
    pub(super) fn on_incomplete(&mut self, groups: &BTreeSet<GroupId>, touched: &mut Touched) {
        let hit = self.renew_content_ids(groups, touched);
        for lineage in BTreeSet::from_iter(hit.iter().map(|id| self.map.volumes[id].lineage)) {
            self.refuse_blocks(lineage, groups, touched);
        }
    }

    /// Returns the volumes and snapshots that may have blocks in these groups, and changes the content ids of the latter.
    fn renew_content_ids(&mut self, groups: &BTreeSet<GroupId>, touched: &mut Touched) -> Vec<VolumeId> {
        if groups.is_empty() {
            return Vec::new();
        }
        let pools = BTreeSet::from_iter(groups.iter().map(|group| group.pool()));
        let is_hit = |volume: &&Volume| {
            self.map.pools_with_data(volume).any(|(pool, _)| pools.contains(&pool.id))
                && self.map.groups_with_blocks(volume).is_none_or(|own| !own.is_disjoint(groups))
        };
        let hit = Vec::from_iter(self.map.volumes.values().filter(is_hit).map(|volume| volume.id));
        let salt = self.next_version().0.rotate_left(32);
        for id in hit.iter().filter(|id| self.map.volumes[id].snapshot_of.is_some()) {
            let mut private = self.volumes.get(*id);
            // That of a file system's snapshot is only the mark of its schedule.
            *if private.content_id == 0 || is_internal(&self.map.volumes[id].name) {
                &mut private.request
            } else {
                &mut private.content_id
            } ^= salt;
            self.volumes.insert(*id, private);
            touched.volumes.insert(*id);
        }
        hit
    }

    /// The volumes and snapshots that leave a lineage, or the others. The two kinds have their blocks in different groups.
    fn part_of(&self, (lineage, is_leaving): (Lineage, bool)) -> impl Iterator<Item = &Volume> {
        self.map.volumes.of_lineage(lineage).filter(move |volume| volume.is_leaving == is_leaving)
    }

    /// Returns those of `groups` that have blocks of such a part. At level `GUARDS`, a lineage that no client has opened has none.
    fn groups_of_part(&self, part: (Lineage, bool), groups: &BTreeSet<GroupId>) -> BTreeSet<GroupId> {
        let (lineage, largest) = (part.0, self.part_of(part).max_by_key(|volume| volume.size_bytes));
        let is_unopened = |volume: &Volume| self.volumes.get(volume.id).is_unopened;
        let is_empty =
            self.feature_level() >= FeatureLevel::GUARDS && self.volumes_of(lineage).all(is_unopened);
        let largest = largest.filter(|_| !is_empty);
        largest.map(|volume| self.map.groups_among(volume, volume.size_bytes, groups)).unwrap_or_default()
    }

    pub(super) fn refuse_blocks(
        &mut self,
        lineage: Lineage,
        groups: &BTreeSet<GroupId>,
        touched: &mut Touched,
    ) {
        for is_leaving in [false, true] {
            self.refuse_blocks_of_part((lineage, is_leaving), groups, touched);
        }
    }

    pub(super) fn refuse_blocks_of_part(
        &mut self,
        part: (Lineage, bool),
        groups: &BTreeSet<GroupId>,
        touched: &mut Touched,
    ) {
        let mut lost = self.groups_of_part(part, groups);
        let has_record = self.feature_level() >= FeatureLevel::GUARDS;
        // Each snapshot and clone has the list, so all groups of large pools would not fit into a message.
        if lost.len() > 2 * usize::from(GROUPS_PER_POOL) && groups.len() == self.map.groups.len() {
            lost = [GroupId::ALL].into();
        }
        let ids = self.part_of(part).map(|volume| volume.id).filter(|_| !lost.is_empty());
        for id in Vec::from_iter(ids) {
            let volume = &mut self.map.volumes[&id];
            if has_record {
                volume.lost_groups = Vec::from_iter(&lost | &volume.lost_groups.iter().copied().collect());
            } else if volume.has_lost_blocks {
                continue;
            }
            volume.has_lost_blocks = true;
            touched.volumes.insert(id);
        }
    }

    /// Records the losses from before level `GUARDS`. Blocks that have served since then keep serving.
    pub(super) fn record_earlier_losses(&mut self, touched: &mut Touched) {
        if self.map.groups.values().all(|group| group.emptied_below.0 == 0) {
            return;
        }
        let volumes = self.map.volumes.values().filter(|volume| !is_internal(&volume.name));
        for lineage in BTreeSet::from_iter(volumes.map(|volume| volume.lineage)) {
            let ids = Vec::from_iter(self.map.volumes.of_lineage(lineage).map(|volume| volume.id));
            let lost =
                self.groups_of_part((lineage, false), &self.map.emptied_groups(&self.map.volumes[&ids[0]]));
            for id in ids {
                let volume = &mut self.map.volumes[&id];
                if volume.has_lost_blocks || !lost.is_empty() {
                    volume.lost_groups = lost.iter().copied().collect();
                    volume.has_lost_blocks &= !lost.is_empty();
                    touched.volumes.insert(id);
                }
            }
        }
    }

    /// Lets volumes and their snapshots use the blocks of these groups again.
    pub(super) fn accept_loss(
        &mut self,
        accept: &AcceptLoss,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let accepted = BTreeSet::from_iter(accept.groups.iter().copied().map(GroupId));
        for id in accept.volumes.iter().copied().map(VolumeId) {
            self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?;
            let private = self.volumes.edit(id);
            private.accepted_losses = private.accepted_losses.wrapping_add(1);
            touched.volumes.insert(id);
            for id in Vec::from_iter(self.snapshots_of(id).map(|snapshot| snapshot.id).chain([id])) {
                if self.map.volumes[&id].lost_groups.iter().any(|group| accepted.contains(group)) {
                    let volume = &mut self.map.volumes[&id];
                    volume.lost_groups.retain(|group| !accepted.contains(group));
                    volume.has_lost_blocks &= !volume.lost_groups.is_empty();
                    touched.volumes.insert(id);
                }
            }
        }
        Ok(Reply::Done)
    }

    pub(super) fn record_damage(
        &mut self,
        record: &RecordDamage,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        for one in &record.groups {
            let group = GroupId(one.group);
            if self.map.groups.contains_key(&group) && self.histories.damage(group) != one.blocks {
                self.histories.set_damage(group, &one.blocks);
                touched.groups.insert(group);
            }
        }
        Ok(Reply::Done)
    }

    /// Whether gateways refuse the blocks that the lineage has lost.
    pub fn refuses_lost_blocks(&self, lineage: Lineage) -> bool {
        let lost = self.catalog.stores.iter().filter(|store| store.has_lost_data);
        let mut volumes = lost.flat_map(|store| [store.metadata_volume, store.data_volume]);
        volumes.any(|id| self.map.volumes.get(&VolumeId(id)).is_some_and(|volume| volume.lineage == lineage))
            || self.map.volumes.of_lineage(lineage).any(|volume| volume.has_lost_blocks)
    }

    /// Refuses new data in a pool that has a group with only fenced holders. Its I/O would wait without end.
    pub(super) fn check_not_stranded(&self, pool: PoolId, name: &str) -> Result<(), StateError> {
        let mut groups = self.map.pools[&pool].groups().map(|id| &self.map.groups[&id]);
        if self.nodes.is_recovered()
            && groups.any(|group| group.holders().all(|holder| self.nodes.is_fenced(holder.node)))
        {
            return Err(StateError::PoolStranded { name: volume_label(name) });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
