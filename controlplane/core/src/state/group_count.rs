//! The number of groups of a common pool, which follows its stores.
//!
//! A pool never changes that number. It gets a *successor*: a newer pool with the same rules.
//! New volumes begin there, and the others follow by ordinary moves (`crate::leader::group_count`).
//! A move copies all data, so the number changes by a factor of four, and shrinks only far behind its growth.
//!
//! Invariant: of the common pools with the same rules, only the newest gets new volumes and moves.

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Lineage, PoolId};
use xsan_formats::limits::{GROUPS_PER_POOL, GROUPS_PER_POOL_MAX, GROWN_GROUPS_MAX, is_group_count};
use xsan_formats::map::Pool;
use xsan_formats::placement::largest_share_ppm;
use xsan_formats::proto::command::{ChangeGroupCount, MoveToSuccessors};

use super::command::{CommandError, Reply};
use super::error::StateError;
use super::policy::places_alike;
use super::{ClusterState, Touched};

const FACTOR: u16 = 4;
/// A pool grows if its busiest store then has at most this many of its replicas, or of its keepers.
/// So a store has at least 25. A replica is then 4 % of its data, and its rebuild uses about 50 other stores.
/// 32 stores would get 96. The rest allows for stores whose capacities differ a little.
const STORE_GROUPS_GROWN: u64 = 100;
/// A pool shrinks if a store has more than this many.
const STORE_GROUPS_SHRUNK: u64 = 2 * STORE_GROUPS_GROWN;
/// A pool does not grow while the volumes' sizes give each group less than this part of the largest store.
const STORE_PARTS: u64 = 1024;

impl ClusterState {
    /// The pool that gets new volumes with these rules.
    pub fn newest_pool_like(&self, wanted: &Pool) -> Option<&Pool> {
        self.map.pools.values().rev().find(|pool| places_alike(pool, wanted))
    }

    /// The pool that replaces this one.
    pub fn successor(&self, pool: &Pool) -> Option<&Pool> {
        pool.home.is_none().then(|| self.newest_pool_like(pool))?.filter(|newest| newest.id != pool.id)
    }

    /// The common pools without a successor.
    pub fn current_pools(&self) -> impl Iterator<Item = &Pool> {
        self.map.pools.values().filter(|pool| pool.home.is_none() && self.successor(pool).is_none())
    }

    /// Whether a lineage moves between two pools that differ only in their number of groups.
    pub fn changes_group_count(&self, lineage: Lineage) -> bool {
        let ends = self.map.moves.get(&lineage).zip(self.volumes_of(lineage).next());
        ends.is_some_and(|(one, volume)| {
            one.marks.is_none() && places_alike(&self.map.pools[&one.pool], &self.map.pools[&volume.pool])
        })
    }

    /// The number of groups that a common pool should have, if its volumes have `size_bytes` together.
    pub fn group_count_for(&self, pool: &Pool, size_bytes: u64) -> u16 {
        let mut count = pool.group_count;
        // Only tests have smaller pools.
        if self.feature_level() < FeatureLevel::GROUP_COUNTS || pool.home.is_some() || count < GROUPS_PER_POOL
        {
            return count;
        }
        let all = self.candidates_for_new(pool);
        let share = |media, width: u8| {
            largest_share_ppm(pool, &self.on_media(&all, media), width.into())
                .or_else(|| largest_share_ppm(pool, &all, width.into()))
        };
        let keepers = pool.code.map_or(Some(0), |code| share(pool.keeper_media(), code.width()));
        let Some((replicas, keepers)) = share(pool.media, pool.replica_count).zip(keepers) else {
            return count;
        };
        let exceeds = |count: u16, limit: u64| u64::from(count) * replicas.max(keepers) > limit * 1_000_000;
        if exceeds(count, STORE_GROUPS_SHRUNK) {
            while count > GROUPS_PER_POOL && exceeds(count, STORE_GROUPS_GROWN) {
                count = GROUPS_PER_POOL.max(count / FACTOR);
            }
            return count;
        }
        let largest_bytes =
            all.iter().flat_map(|node| &node.stores).map(|(_, bytes)| *bytes).max().unwrap_or(0);
        let others = self.current_pools().filter(|other| !places_alike(other, pool));
        let others: usize = others.map(|other| usize::from(other.group_count)).sum();
        while count <= GROUPS_PER_POOL_MAX / FACTOR
            && !exceeds(count * FACTOR, STORE_GROUPS_GROWN)
            && size_bytes / u64::from(count) >= largest_bytes / STORE_PARTS
            && others + usize::from(count * FACTOR) <= GROWN_GROUPS_MAX
        {
            count *= FACTOR;
        }
        count
    }

    /// Returns `wanted` with the number of groups that it gets if it has to be created for these volumes.
    pub(super) fn with_first_group_count(&self, wanted: Pool, size_bytes: u64) -> Pool {
        match self.newest_pool_like(&wanted) {
            None if wanted.replica_count > 0 => {
                Pool { group_count: self.group_count_for(&wanted, size_bytes), ..wanted }
            }
            _ => wanted,
        }
    }

    pub(super) fn change_group_count(
        &mut self,
        command: &ChangeGroupCount,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let group_count = u16::try_from(command.group_count).ok().filter(|count| is_group_count(*count));
        let group_count = group_count.filter(|_| self.feature_level() >= FeatureLevel::GROUP_COUNTS);
        let group_count = group_count.ok_or(CommandError::Field { field: "group_count" })?;
        let is_meant = |pool: &&Pool| u32::from(pool.id.0) == command.pool && pool.group_count != group_count;
        let Some(old) = self.current_pools().find(is_meant).cloned() else { return Ok(Reply::Done) };
        self.check_keepers_fit(&format!("pool {}", old.id), &old)?;
        let new = self.add_pool(&Pool { group_count, ..old.clone() }, touched)?;
        self.histories.inherit_scrubs(&self.map.pools[&new].clone(), &old);
        Ok(Reply::Done)
    }

    /// The pool to which a lineage should and can move now, for its number of groups.
    fn successor_for(&self, lineage: Lineage) -> Option<PoolId> {
        let pool = &self.map.pools[&self.volumes_of(lineage).next()?.pool];
        Some(self.successor(pool).filter(|_| self.may_move(lineage))?.id)
    }

    pub(super) fn move_to_successors(
        &mut self,
        command: &MoveToSuccessors,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        for lineage in command.lineages.iter().copied().map(Lineage) {
            if let Some(pool) = self.successor_for(lineage) {
                self.next.volume.0.checked_add(1).ok_or(StateError::IdsUsedUp { what: "volume" })?;
                self.begin_move(lineage, pool, None, touched);
            }
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests;
