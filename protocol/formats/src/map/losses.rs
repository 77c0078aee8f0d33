//! The blocks that a volume has lost with their group, and the lists of pages that nothing can repair.
//!
//! Gateways refuse such blocks, and the control plane reports them. `state/losses.rs` of the control plane records them.

use std::collections::BTreeSet;

use super::{ClusterMap, Volume};
use crate::feature::FeatureLevel;
use crate::ids::{BlockIndex, GroupId};
use crate::proto::LostPages;
use crate::units::BLOCK_SIZE;

/// Most blocks in the list of one group. With a full list, any block of the group may be damaged.
pub const DAMAGED_BLOCKS_MAX: usize = 32;

/// Adds pages to the sorted list of a group, which has one range for each block.
pub fn add_lost_pages(list: &mut Vec<LostPages>, new: LostPages) {
    match list.binary_search_by_key(&(new.lineage, new.block), |known| (known.lineage, known.block)) {
        Ok(at) => {
            (list[at].first, list[at].last) = (list[at].first.min(new.first), list[at].last.max(new.last))
        }
        Err(at) if list.len() < DAMAGED_BLOCKS_MAX => list.insert(at, new),
        Err(_) => {}
    }
}

impl ClusterMap {
    /// Returns those of `groups` that have a block within the first `size_bytes` of a volume.
    pub fn groups_among(
        &self,
        volume: &Volume,
        size_bytes: u64,
        groups: &BTreeSet<GroupId>,
    ) -> BTreeSet<GroupId> {
        let blocks = u32::try_from(size_bytes.div_ceil(BLOCK_SIZE as u64)).unwrap_or(u32::MAX);
        let mut found = BTreeSet::new();
        for (pool, lineage) in self.pools_with_data(volume) {
            let wanted = groups.iter().filter(|group| group.pool() == pool.id).count();
            let all = (0..blocks).map(|block| pool.group_of(lineage, BlockIndex(block)));
            // Blocks are spread evenly, so the search of a large volume ends early.
            let new = all.filter(|group| groups.contains(group) && found.insert(*group));
            new.take(wanted).for_each(drop);
        }
        found
    }

    /// The groups of a volume's pools that have continued without their data since its lineage began.
    pub fn emptied_groups(&self, volume: &Volume) -> BTreeSet<GroupId> {
        let of_pool = self.pools_with_data(volume).flat_map(|(pool, lineage)| {
            pool.groups()
                .filter(move |id| self.groups.get(id).is_some_and(|group| lineage < group.emptied_below))
        });
        of_pool.collect()
    }

    /// The groups that have lost data of a volume, without those whose loss an operator has accepted.
    pub fn lost_groups(&self, volume: &Volume) -> BTreeSet<GroupId> {
        if volume.lost_groups.first() == Some(&GroupId::ALL) {
            return self.pools_with_data(volume).flat_map(|(pool, _)| pool.groups()).collect();
        }
        if self.feature_level >= FeatureLevel::GUARDS {
            return volume.lost_groups.iter().copied().collect();
        }
        self.groups_among(volume, volume.size_bytes, &self.emptied_groups(volume))
    }

    /// Whether a block of a volume was in a group that has continued without its data.
    pub fn was_emptied(&self, volume: &Volume, index: BlockIndex, may_have_moved: bool) -> bool {
        self.pools_with_data(volume).take(1 + usize::from(may_have_moved)).any(|(pool, lineage)| {
            self.groups.get(&pool.group_of(lineage, index)).is_some_and(|group| lineage < group.emptied_below)
        })
    }

    /// Whether requests for a block fail, because it would read as zeroes or as older data.
    pub fn refuses_block(&self, volume: &Volume, index: BlockIndex, may_have_moved: bool) -> bool {
        if !volume.has_lost_blocks {
            return false;
        }
        if self.feature_level < FeatureLevel::GUARDS {
            return self.was_emptied(volume, index, may_have_moved);
        }
        let mut places = self.pools_with_data(volume).take(1 + usize::from(may_have_moved));
        let is_lost = |group| volume.lost_groups.binary_search(&group).is_ok();
        is_lost(GroupId::ALL) || places.any(|(pool, lineage)| is_lost(pool.group_of(lineage, index)))
    }
}
