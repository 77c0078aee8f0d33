//! The consequences of a group that continues without its data, because the operator has given up its last holder.
//!
//! - A volume reads zeroes there. Its snapshots get new content ids, so that no backup builds on their old content.
//! - An object store or file system must not return such zeroes. Its gateways refuse these blocks for good.
//! - The same holds for a volume with a code. Its lost fragments give errors, so its lost stubs must too.
//!
//! Invariant: no move of a lineage with refused blocks advances. Its new groups would not know which blocks are lost.

use std::collections::BTreeSet;

use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{BlockIndex, GroupId, Lineage, PoolId, VolumeId};
use xsan_protocol::map::{Member, Pool, Volume};
use xsan_protocol::objects::{is_internal, volume_label};
use xsan_protocol::proto::ObjectStore;
use xsan_protocol::units::BLOCK_SIZE;

use super::command::GroupChange;
use super::error::StateError;
use super::{ClusterState, Departure, Touched};

impl ClusterState {
    /// Whether a change leaves the group without any member that has all of its data.
    pub(super) fn empties(&self, change: &GroupChange) -> bool {
        let Some(group) = self.map.groups.get(&change.group) else { return false };
        let acts = |old: &Member| {
            change.members.iter().any(|new| !new.learner && (new.node, new.store) == (old.node, old.store))
        };
        self.feature_level() >= FeatureLevel::HOLDS
            && !change.settle
            && group.holders().any(|holder| self.departure(holder.node) == Departure::Lost)
            && !group.holders().chain(group.newcomers()).any(acts)
    }

    pub(super) fn on_emptied(&mut self, groups: &BTreeSet<GroupId>, touched: &mut Touched) {
        if groups.is_empty() {
            return;
        }
        let lineage_end = self.map.lineage_end;
        groups.iter().for_each(|id| self.map.groups[id].emptied_below = lineage_end);
        let pools = BTreeSet::from_iter(groups.iter().map(|group| group.pool()));
        let is_hit = |volume: &&Volume| {
            self.map.pools_with_data(volume).any(|(pool, _)| pools.contains(&pool.id))
                && self.map.groups_with_blocks(volume).is_none_or(|own| !own.is_disjoint(groups))
        };
        let hit = self.map.volumes.values().filter(is_hit);
        let hit = Vec::from_iter(hit.map(|volume| (volume.id, volume.snapshot_of.is_some())));
        let salt = self.next_version().0.rotate_left(32);
        for (id, _) in hit.iter().filter(|(_, is_snapshot)| *is_snapshot) {
            let private = self.volumes.entry(*id).or_default();
            *if private.content_id == 0 { &mut private.request } else { &mut private.content_id } ^= salt;
            touched.volumes.insert(*id);
        }
        hit.iter().for_each(|(id, _)| self.maybe_refuse_blocks(*id, groups, touched));
        let has_lost = |store: &ObjectStore| {
            hit.iter().any(|(id, _)| [store.metadata_volume, store.data_volume].contains(&id.0))
        };
        if self.catalog.stores.iter().any(has_lost) {
            let stores = &mut self.change_catalog(touched).stores;
            stores.iter_mut().for_each(|store| store.has_lost_data |= has_lost(store));
        }
    }

    /// Marks the lineage of a volume with a code, if one of these groups has a block of it.
    fn maybe_refuse_blocks(&mut self, id: VolumeId, groups: &BTreeSet<GroupId>, touched: &mut Touched) {
        let volume = &self.map.volumes[&id];
        let blocks = u32::try_from(volume.size_bytes.div_ceil(BLOCK_SIZE as u64)).unwrap_or(u32::MAX);
        // Blocks are spread evenly, so the search ends soon in a pool that has such a group.
        let has_lost = |(pool, lineage): (&Pool, Lineage)| {
            groups.iter().any(|group| group.pool() == pool.id)
                && (0..blocks).any(|block| groups.contains(&pool.group_of(lineage, BlockIndex(block))))
        };
        if is_internal(&volume.name)
            || volume.has_lost_blocks
            || self.map.pools_with_data(volume).all(|(pool, _)| pool.code.is_none())
            || !self.map.pools_with_data(volume).any(has_lost)
        {
            return;
        }
        for id in Vec::from_iter(self.map.volumes.of_lineage(volume.lineage).map(|volume| volume.id)) {
            self.map.volumes[&id].has_lost_blocks = true;
            touched.volumes.insert(id);
        }
    }

    /// Whether gateways refuse the blocks that the lineage had in emptied groups.
    pub fn refuses_lost_blocks(&self, lineage: Lineage) -> bool {
        let lost = self.catalog.stores.iter().filter(|store| store.has_lost_data);
        let mut volumes = lost.flat_map(|store| [store.metadata_volume, store.data_volume]);
        volumes.any(|id| self.map.volumes.get(&VolumeId(id)).is_some_and(|volume| volume.lineage == lineage))
            || self.map.volumes.of_lineage(lineage).any(|volume| volume.has_lost_blocks)
    }

    /// Refuses new data in a pool that has a group with only fenced holders. Its I/O would wait without end.
    pub(super) fn check_not_stranded(&self, pool: PoolId, name: &str) -> Result<(), StateError> {
        let mut groups = self.map.pools[&pool].groups().map(|id| &self.map.groups[&id]);
        if self.is_recovered()
            && groups.any(|group| group.holders().all(|holder| self.is_fenced(holder.node)))
        {
            return Err(StateError::PoolStranded { name: volume_label(name) });
        }
        Ok(())
    }
}
