//! Commands that put a node into maintenance, choose its vote, or remove it from the cluster.
//!
//! `placement` then moves replicas and primaries. `membership::voters` finally removes the node.
//! `observe::plans` first checks the health of the other nodes. This file knows only the state.
//!
//! Invariants
//! - A node leaves the map only when it is a member or keeper of no group and has no vote.
//! - A node that is not lost leaves the map only when no volume is attached to it.

use xsan_formats::ids::{GroupId, NodeId};
use xsan_formats::map::{Group, Pool};
use xsan_formats::{placement, proto};

use super::command::{CommandError, LeaveNode, RemoveNode, Reply, SetMaintenance, SetVoting};
use super::error::StateError;
use super::roster::Edit;
use super::{ClusterState, Departure, Touched};

impl ClusterState {
    /// Whether `node` was a member of the cluster and was removed. Ids are never reused.
    pub fn was_removed(&self, node: NodeId) -> bool {
        node.0 != 0 && node < self.next.node && !self.map.nodes.contains_key(&node)
    }

    /// Every group, with its pool.
    pub fn groups(&self) -> impl Iterator<Item = (&Pool, &Group)> {
        self.map.groups_with_pools()
    }

    /// Whether `node` is a member or keeper of any group, or was a member since its last settled epoch.
    pub fn has_replicas(&self, node: NodeId) -> bool {
        let mut groups = self.map.groups.values();
        groups.any(|group| {
            group.replicas().any(|member| member.node == node)
                || group.keepers.iter().any(|keeper| keeper.node == node)
        })
    }

    /// Groups that stop serving all or their cold data without `node`, if only the nodes that `serve` remain.
    pub fn stopped_without(&self, node: NodeId, serves: impl Fn(NodeId) -> bool) -> Vec<GroupId> {
        let mut groups = self.below_minimum_without(node, &serves);
        groups.extend(self.undecodable_without(node, serves));
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// Groups with an acting member on `node`, and too few others (`min_replicas`) on nodes that `serve`.
    fn below_minimum_without(&self, node: NodeId, serves: impl Fn(NodeId) -> bool) -> Vec<GroupId> {
        let stops = |(pool, group): &(&Pool, &Group)| {
            let acts = group.acting().any(|member| member.node == node);
            let others = group.acting().filter(|member| member.node != node && serves(member.node)).count();
            acts && others < usize::from(pool.min_replicas)
        };
        self.groups().filter(stops).map(|(_, group)| group.id).collect()
    }

    pub(super) fn set_maintenance(
        &mut self,
        command: &SetMaintenance,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let (id, on, force) = (NodeId(command.node), command.on, command.force);
        let name = self.node(id)?.name.clone();
        if self.nodes.is_in_maintenance(id) == on {
            return Ok(Reply::Done);
        }
        if on && !force {
            // Every node in maintenance may be down at any time, so all of them count as down.
            let serves = |node| !self.nodes.is_in_maintenance(node);
            let groups = self.below_minimum_without(id, serves).len();
            if groups > 0 {
                return Err(StateError::MaintenanceStopsIo { name, groups });
            }
            let groups = self.undecodable_without(id, serves).len();
            if groups > 0 {
                return Err(StateError::MaintenanceStopsColdReads { name, groups });
            }
        }
        self.nodes.set_maintenance(id, on, touched);
        Ok(Reply::Done)
    }

    pub(super) fn set_voting(
        &mut self,
        command: &SetVoting,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let voting = command.voting.try_into().map_err(|_| CommandError::Field { field: "voting" })?;
        self.nodes.set_voting(self.node(NodeId(command.node))?.id, voting, touched);
        Ok(Reply::Done)
    }

    /// Starts or cancels the removal of a node, or gives the node up as lost.
    pub(super) fn leave_node(
        &mut self,
        command: &LeaveNode,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = NodeId(command.node);
        let departure =
            Departure::from_number(command.departure).ok_or(CommandError::Field { field: "departure" })?;
        let name = self.node(id)?.name.clone();
        if self.nodes.departure(id) == departure {
            return Ok(Reply::Done);
        }
        if departure != Departure::Stays {
            let stays = |node: &&NodeId| **node != id && self.nodes.departure(**node) == Departure::Stays;
            if !self.map.nodes.keys().any(|node| stays(&node)) {
                return Err(StateError::LastNode { name });
            }
        }
        if departure == Departure::Leaving {
            for pool in self.map.pools.values() {
                placement::place(pool, &self.candidates_of(pool, &[id].into()), self.feature_level())
                    .map_err(|error| StateError::NodeNeeded { name: name.clone(), error })?;
            }
            self.check_keepers_without(id)?;
        }
        self.nodes.set_departure(id, departure, touched);
        Ok(Reply::Done)
    }

    /// Removes a node from the map, once its removal was requested and it holds nothing.
    /// A repeated command succeeds.
    pub(super) fn remove_node(
        &mut self,
        command: &RemoveNode,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = NodeId(command.node);
        if self.was_removed(id) {
            return Ok(Reply::Done);
        }
        let name = self.node(id)?.name.clone();
        let departure = self.nodes.departure(id);
        let attached = |volume: &xsan_formats::map::Volume| volume.attached_nodes.contains(&id);
        let busy = |reason| Err(StateError::NodeBusy { name: name.clone(), reason });
        if departure == Departure::Stays {
            return Err(StateError::NodeStays { name });
        }
        if self.has_replicas(id) {
            return busy("it has replicas or fragments");
        }
        if self.nodes.votes(id) {
            return busy("it votes in Raft");
        }
        if departure == Departure::Leaving && self.map.volumes.values().any(attached) {
            return busy("a volume is attached there");
        }
        if departure == Departure::Leaving
            && self.holds.at(id).any(|(_, hold)| !hold.is_lost && !hold.is_saved)
        {
            return busy("a guest runs there");
        }
        self.set_meta_process(&proto::MetaProcess { node: id.0, ..Default::default() }, touched)?;
        self.forget_host(id, touched);
        self.holds.end_at(id, touched);
        self.detach_all(id, touched);
        self.forget_clients_at(id, touched);
        self.trust_links_of(id, touched);
        self.locks.end_at(id, touched);
        self.identities.dismiss(id, &mut Edit::new(self.next_version(), touched));
        self.map.nodes.remove(&id);
        self.nodes.remove(id, touched);
        Ok(Reply::Done)
    }
}
