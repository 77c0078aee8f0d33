//! The shards that hold the replicas of each group. The map needs several searches for this, so the result is kept.
//!
//! `volume::client` asks for primaries and for this node's replicas, and `shard` for members.

use std::sync::Arc;

use xsan_formats::ids::{Epoch, GroupId, Incarnation, NodeId, ShardIndex};
use xsan_formats::map::{ClusterMap, Member};

use crate::group_map::GroupMap;

/// The ways to one group.
#[derive(Debug)]
pub struct GroupRoutes {
    /// The result of [`ClusterMap::route`], with the present incarnation of the node.
    pub primary: Option<(NodeId, ShardIndex, Epoch, Incarnation)>,
    /// The result of [`ClusterMap::local_route`], or else of [`ClusterMap::room_route`].
    pub local: Option<(NodeId, ShardIndex, Epoch)>,
    members: Vec<(NodeId, ShardIndex)>,
}

impl GroupRoutes {
    fn new(map: &ClusterMap, id: GroupId, own: NodeId) -> Option<Self> {
        let shard =
            |member: &Member| Some((member.node, map.nodes.get(&member.node)?.shard_of(member.store)?));
        let members = map.groups.get(&id)?.members.iter().filter_map(shard).collect();
        let primary = map.route(id).and_then(|(node, shard, epoch)| {
            Some((node, shard, epoch, map.nodes.get(&node)?.data.as_ref()?.incarnation))
        });
        let local = map.local_route(id, own).map(|(shard, epoch)| (own, shard, epoch));
        Some(Self { primary, local: local.or_else(|| map.room_route(id, own)), members })
    }

    /// The shard of `node` that holds its replica.
    pub fn shard_on(&self, node: NodeId) -> Option<ShardIndex> {
        self.members.iter().find(|(member, _)| *member == node).map(|(_, shard)| *shard)
    }
}

/// The routes of the groups that one node has used under one map.
#[derive(Debug, Default)]
pub struct Routes {
    map: Arc<ClusterMap>,
    groups: GroupMap<Box<GroupRoutes>>,
}

impl Routes {
    /// Returns the routes from node `own` to a group. `None`: `map` does not have the group.
    pub fn of(&mut self, map: &Arc<ClusterMap>, own: NodeId, group: GroupId) -> Option<&GroupRoutes> {
        if !Arc::ptr_eq(map, &self.map) {
            *self = Self { map: map.clone(), groups: GroupMap::default() };
        }
        if !self.groups.contains_key(&group) {
            self.groups.insert(group, Box::new(GroupRoutes::new(map, group, own)?));
        }
        Some(&self.groups[&group])
    }
}
