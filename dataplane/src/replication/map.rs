//! A new cluster map: this node leads, follows or leaves groups by it.
//!
//! Replicas that the map no longer places here become leftovers, which `reclaim` empties.

use std::collections::BTreeMap;
use std::sync::Arc;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Epoch, GroupId, MapVersion, StoreId};
use xsan_formats::map::{self, ClusterMap};

use super::action::Action;
use super::context::{Context, RepairJob, Shared, Stores};
use super::follower::Role;
use super::group::Group;
use super::lineages::LineageChanges;
use super::reclaim::{Leftover, Worth};
use super::replica::Replica;
use super::{Replication, Stage, primaries};
use crate::store::GroupTail;

impl Replication {
    /// Takes over a newer map, and then the frames that waited for it.
    pub fn on_map(&mut self, map: &Arc<ClusterMap>, stores: &dyn Stores, now_ns: u64, out: &mut Vec<Action>) {
        if self.map_version.is_some_and(|version| version >= map.version) {
            return;
        }
        self.begin(stores, now_ns, out);
        self.map_version = Some(map.version);
        self.shared.has_local_reads = map.feature_level >= FeatureLevel::LOCAL_READS;
        self.shared.reports_stable = map.feature_level >= FeatureLevel::DIRTY_FLUSHES;
        let has_homes = map.feature_level >= FeatureLevel::AUTO_HOMES
            && map.pools.values().any(|pool| pool.home.is_some());
        self.shared.home_fill_percent = Some(map.fill_limit_percent).filter(|limit| has_homes && *limit != 0);
        self.shared.coded_pools =
            map.pools.values().filter(|pool| pool.code.is_some()).map(|pool| pool.id).collect();
        // Requests that continue below already need the new layers.
        self.use_lineages(map, stores, now_ns, out);
        self.leave_removed_pools(map, stores, now_ns, out);
        drop(self.shared.take_repairs(|repair| !self.groups.contains_key(&repair.read.group)));
        // A large cluster has thousands of groups, and few of them are on this node.
        let node = self.shared.node;
        let near = map
            .groups
            .values()
            .filter(|group| group.member(node).is_some() || self.groups.contains_key(&group.id));
        let near = Vec::from_iter(near);
        let epoch_here = |id| self.groups.get(id).map_or(Epoch(0), Group::epoch);
        for group in Vec::from_iter(near.iter().filter(|group| group.epoch > epoch_here(&group.id))) {
            let min_replicas = map.pools.get(&group.id.pool()).map_or(1, |pool| pool.min_replicas);
            self.on_new_epoch(group, min_replicas, stores, now_ns, out);
        }
        for primary in primaries(&mut self.groups).filter(|primary| primary.is_unsettled()) {
            let group = map.groups.get(&primary.id);
            if group.is_some_and(|group| group.epoch == primary.epoch && group.is_settled()) {
                primary.on_settled(&mut Context { shared: &mut self.shared, stores, now_ns, out });
            }
        }
        let is_here = |group: &&map::Group| {
            let own = group.member(self.shared.node).filter(|_| group.primary == Some(self.shared.node));
            own.is_some_and(|member| self.shared.stores.contains_key(&member.store))
        };
        self.groups_to_lead = near.into_iter().filter(is_here).count();
        self.shared.plans_by_space = map.feature_level >= FeatureLevel::SPACE;
        self.find_leftovers(map, now_ns);
        self.shared.full_stores.retain(|(node, store), _| {
            map.nodes.get(node).is_some_and(|node| node.shard_of(*store).is_some())
        });
        self.cold.on_map(map, &self.groups);
        self.keepers.on_map(&Context { shared: &mut self.shared, stores, now_ns, out });
        for (from, frame) in std::mem::take(&mut self.shared.early) {
            self.take_frame(from, frame, stores, now_ns, out);
        }
    }

    /// Releases the writes that the map of version `since` froze. Does nothing if this shard lacks that map.
    pub fn on_thaw(&mut self, since: MapVersion, stores: &dyn Stores, now_ns: u64, out: &mut Vec<Action>) {
        self.begin(stores, now_ns, out);
        self.end_hold(since, now_ns);
        for primary in primaries(&mut self.groups) {
            primary.on_layers_changed(&mut Context { shared: &mut self.shared, stores, now_ns, out });
        }
    }

    fn end_hold(&mut self, since: MapVersion, now_ns: u64) {
        if let Some(started_ns) = self.shared.holds.remove(&since) {
            self.shared.latencies.add(Stage::SnapshotHold, now_ns.saturating_sub(started_ns));
        }
    }

    fn on_new_epoch(
        &mut self,
        group: &map::Group,
        min_replicas: u8,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
    ) {
        let member = group.member(self.shared.node).filter(|member| {
            member.incarnation == self.shared.incarnation && self.shared.stores.contains_key(&member.store)
        });
        if let Some(member) = member {
            self.place(group.id, member.store, stores, now_ns, out);
        }
        if let Some(own) = self.groups.remove(&group.id) {
            let mut context = Context { shared: &mut self.shared, stores, now_ns, out };
            let own = own.on_map(&mut context, group, min_replicas);
            self.groups.insert(group.id, own);
        }
        // Answers of the old epoch would be ignored.
        let of_group = |repair: &RepairJob| repair.read.group == group.id;
        for repair in self.shared.take_repairs(of_group) {
            self.with(group.id, stores, now_ns, out, |own, context| {
                own.on_unanswered_repair(context, repair)
            });
        }
    }

    /// Turns the replicas of removed pools into leftovers.
    fn leave_removed_pools(
        &mut self,
        map: &ClusterMap,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
    ) {
        let is_removed = |id: GroupId| map.has_removed(id.pool());
        drop(self.shared.take_repairs(|repair| is_removed(repair.read.group)));
        self.shared.early.retain(|(_, frame)| !is_removed(frame.header.group));
        for (id, group) in self.groups.extract_if(|id, _| is_removed(*id)) {
            let replica = group.into_replica(&mut Context { shared: &mut self.shared, stores, now_ns, out });
            if !self.shared.has_failed(replica.store) {
                self.leftovers.insert((replica.store, id), Leftover::new(replica));
            }
        }
    }

    /// Makes sure that the group's replica is the one in `store`.
    fn place(
        &mut self,
        id: GroupId,
        store: StoreId,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
    ) {
        if self.is_in(id, store) {
            return;
        }
        if let Some(before) = self.groups.remove(&id) {
            let mut context = Context { shared: &mut self.shared, stores, now_ns, out };
            let replica = before.into_replica(&mut context);
            if !self.shared.has_failed(replica.store) {
                self.leftovers.insert((replica.store, id), Leftover::new(replica));
            }
        }
        let recovered = self.recovered.remove(&(store, id)).map(|group| group.into_replica(store));
        let left = self.leftovers.remove(&(store, id)).map(|leftover| leftover.replica);
        let replica = recovered.or(left).unwrap_or_else(|| {
            let mut replica = Replica::new(id, store, GroupTail::default(), Vec::new());
            replica.is_unfinished = true;
            replica
        });
        self.groups.insert(id, Group::new(replica));
    }

    /// Takes over the layers of the map.
    /// Starts the search of `primary::deleted` if the map has deleted a volume or snapshot, or merges a layer.
    fn use_lineages(&mut self, map: &ClusterMap, stores: &dyn Stores, now_ns: u64, out: &mut Vec<Action>) {
        let LineageChanges { is_any, must_search, layers, turned, frozen, thawed } =
            self.shared.lineages.update(map);
        for since in thawed {
            self.end_hold(since, now_ns);
        }
        self.shared.holds.extend(frozen.into_iter().map(|since| (since, now_ns)));
        if !is_any {
            return;
        }
        let mut by_pool = BTreeMap::<_, Vec<_>>::new();
        for layer @ (lineage, _) in layers {
            let pool = map.volumes.of_lineage(lineage).next().map(|volume| volume.pool);
            by_pool.entry(pool).or_default().push(layer);
        }
        for primary in primaries(&mut self.groups) {
            let mut context = Context { shared: &mut self.shared, stores, now_ns, out };
            if must_search {
                primary.search_for_deleted(&mut context);
            }
            if let Some(layers) = by_pool.get(&Some(primary.id.pool())) {
                primary.search_layers(&mut context, layers);
            }
            turned.iter().for_each(|lineage| primary.on_move_turned(&mut context, *lineage));
            primary.on_layers_changed(&mut context);
        }
    }

    /// Whether a working store has a copy of a group that lacks replicas, and has no acting one on this node.
    ///
    /// The map does not name the replicas of a node that has just restarted.
    pub fn has_needed_copy(&self, map: &ClusterMap, store: StoreId) -> bool {
        let node = self.shared.node;
        let is_needed = |id| {
            Worth::of(map, id, node, store, false) != Worth::Surplus
                && map.groups.get(&id).is_some_and(|group| group.acting().all(|member| member.node != node))
        };
        let placed = self.groups.values().map(|group| (group.replica().store, group.replica().group));
        let mut copies = self.recovered.keys().chain(self.leftovers.keys()).copied().chain(placed);
        !self.shared.has_failed(store) && copies.any(|(of, id)| of == store && is_needed(id))
    }

    /// Finds the replicas that the map does not need here.
    fn find_leftovers(&mut self, map: &ClusterMap, now_ns: u64) {
        let Shared { node, incarnation, .. } = self.shared;
        // A map from before this process registered may lack groups that an earlier incarnation was given.
        let own = map.nodes.get(&node).and_then(|own| own.data.as_ref());
        let Some(own) = own.filter(|own| own.incarnation == incarnation && !own.opens_stores) else { return };
        let is_needed =
            |store, id, is_unfinished| Worth::of(map, id, node, store, is_unfinished) == Worth::Needed;
        let shared = &self.shared;
        let recovered = self.recovered.extract_if(.., |(store, id), _| !is_needed(*store, *id, false));
        let recovered = recovered.map(|((store, _), group)| Leftover::recovered(group.into_replica(store)));
        let left = self.groups.extract_if(|id, group| {
            let Replica { store, is_unfinished, .. } = *group.replica();
            let follows = matches!(group, Group::Follower(follower) if follower.role == Role::None);
            let is_closed = || own.stores.iter().all(|listed| listed.id != store);
            follows
                && if shared.has_failed(store) { is_closed() } else { !is_needed(store, *id, is_unfinished) }
        });
        let left = left.into_iter().filter_map(|(_, group)| match group {
            Group::Follower(follower) => Some(Leftover::new(follower.replica)),
            Group::Primary(_) => None,
        });
        for leftover in recovered.chain(left).filter(|leftover| !shared.has_failed(leftover.replica.store)) {
            self.leftovers.insert((leftover.replica.store, leftover.replica.group), leftover);
        }
        self.leftovers.values_mut().for_each(|leftover| leftover.judge(map, node, now_ns));
    }
}
