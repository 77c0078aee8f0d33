//! The input of one placement decision: cluster state, health of the nodes, and targets of the groups.

use std::collections::BTreeMap;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{GroupId, MapVersion, NodeId, StoreId};
use xsan_formats::map::{Group, Member, Pool};
use xsan_formats::mutation::Mutation;
use xsan_formats::placement::PER_ROOM;

use super::Targets;
use super::reach::Reach;
use crate::lease::Health;
use crate::state::{ClusterState, Departure};
use crate::time::BootTime;

#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    pub now: BootTime,
    pub state: &'a ClusterState,
    pub nodes: &'a BTreeMap<NodeId, NodeView>,
    pub targets: &'a Targets,
    pub reach: &'a Reach,
    /// This leader was just elected and does not know yet which nodes are slow.
    pub just_elected: bool,
}

/// Facts about a node that the leader knows and the cluster state does not contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeView {
    pub health: Health,
    /// The newest map version that the node's current data process has confirmed.
    pub confirmed: MapVersion,
    /// The node is far slower than its peers, and the operator allows demoting such nodes.
    pub slow: bool,
}

/// The condition of a group's member, from its node's health and its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// The member's incarnation is running, and its store works.
    Live,
    /// The member's incarnation is running, but its store takes no more writes.
    /// The member may still act as primary until it learns of a new one.
    Failed,
    /// The data process has restarted since, and has the member's store.
    Restarted,
    /// The member's incarnation certainly serves nothing, and no later one is up.
    Gone,
}

impl View<'_> {
    pub fn member_state(&self, member: &Member) -> MemberState {
        let data = self.state.map().nodes.get(&member.node).and_then(|node| node.data.as_ref());
        let (Some(data), Some(node)) = (data, self.nodes.get(&member.node)) else { return MemberState::Gone };
        let store_works = data.stores.iter().any(|store| store.id == member.store && !store.failed);
        let same_incarnation = data.incarnation == member.incarnation;
        match (same_incarnation, node.health, store_works) {
            (true, Health::Up | Health::Assumed, true) => MemberState::Live,
            (true, Health::Up | Health::Assumed, false) => MemberState::Failed,
            (false, Health::Up, true) => MemberState::Restarted,
            _ => MemberState::Gone,
        }
    }

    pub fn is_slow(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.slow)
    }

    /// Whether a learner on this node should stay one, provided that enough other members act.
    pub fn should_stay_learner(&self, node: NodeId) -> bool {
        self.just_elected || self.is_slow(node)
    }

    /// Counts acting members that are not in maintenance. A member in maintenance may stop at any time.
    pub fn serving(&self, members: &[Member]) -> usize {
        members
            .iter()
            .filter(|member| !member.learner && !self.state.nodes().is_in_maintenance(member.node))
            .count()
    }

    /// Counts members. A third one in a room does not make up for the other room.
    pub fn replicas<'m>(&self, pool: &Pool, members: impl Iterator<Item = &'m Member> + Clone) -> usize {
        let in_room = |room: &String| {
            members
                .clone()
                .filter(|one| self.state.map().room_of(pool, one.node) == Some(room))
                .take(PER_ROOM)
                .count()
        };
        if pool.rooms.is_empty() { members.clone().count() } else { pool.rooms.iter().map(in_room).sum() }
    }

    /// Whether the pool has rooms, and no other member than that of `node` serves in its room.
    pub fn is_last_in_room(&self, pool: &Pool, members: &[Member], node: NodeId) -> bool {
        let is_beside = |other: &&Member| other.node != node && self.state.share_room(pool, node, other.node);
        !pool.rooms.is_empty() && members.iter().filter(is_beside).all(|other| self.serving(&[*other]) == 0)
    }

    /// Whether another node should be preferred as primary.
    pub fn is_poor_primary(&self, node: NodeId) -> bool {
        self.state.nodes().avoids(node) || self.is_slow(node)
    }

    /// Whether broken links make `node` a worse primary than the present one.
    pub fn is_worse_primary(&self, group: &Group, node: NodeId) -> bool {
        self.reach.is_worse_primary(self.state, group, node)
    }

    /// Whether the node should hand over its primaries to any other node that can lead.
    pub fn should_hand_over(&self, node: NodeId) -> bool {
        self.state.nodes().is_in_maintenance(node) || self.is_slow(node)
    }

    /// Whether `member` may leave the acting set of `group`.
    ///
    /// A member must not leave while it might still answer as primary.
    /// A member that leaves must have stopped, or have confirmed a map that names another primary.
    pub fn may_leave(&self, group: &Group, member: &Member) -> bool {
        match self.member_state(member) {
            MemberState::Gone | MemberState::Restarted => true,
            MemberState::Live | MemberState::Failed => {
                let confirmed = self.nodes.get(&member.node).map_or(MapVersion(0), |node| node.confirmed);
                group.primary != Some(member.node)
                    && confirmed >= self.state.histories().primary_since(group.id)
            }
        }
    }

    /// Whether a member that the map `removed` no longer has may still serve local reads.
    pub fn may_serve_reads(&self, member: &Member, removed: MapVersion) -> bool {
        self.state.feature_level() >= FeatureLevel::LOCAL_READS
            && matches!(self.member_state(member), MemberState::Live | MemberState::Failed)
            && self.nodes.get(&member.node).is_some_and(|node| node.confirmed < removed)
            && !Mutation::RemovedMemberServes.is_on()
    }

    /// Returns a new member of `group` with the current incarnation of `node`.
    /// Returns `None` if the node is not up or its store does not work.
    pub fn new_member(&self, group: GroupId, node: NodeId, store: StoreId, learner: bool) -> Option<Member> {
        let data = self.state.map().nodes.get(&node)?.data.as_ref()?;
        let up = self.nodes.get(&node)?.health == Health::Up;
        let works = data.stores.iter().any(|s| s.id == store && !s.failed);
        (up && works).then(|| Member {
            node,
            store,
            incarnation: data.incarnation,
            boot_id: data.boot_id,
            learner,
            damaged: self.state.nodes().is_damaged(node, group),
        })
    }

    /// Returns `member` with the current incarnation of its node, or `None` if the node is not up.
    pub fn with_current_incarnation(&self, group: GroupId, member: &Member, learner: bool) -> Option<Member> {
        let new = self.new_member(group, member.node, member.store, learner)?;
        Some(Member { damaged: self.is_damaged(group, member), ..new })
    }

    /// Whether `member` still has every write that it had.
    /// Nothing is lost if the member's host has not rebooted and its store is undamaged.
    pub fn lost_nothing(&self, group: GroupId, member: &Member) -> bool {
        let data = self.state.map().nodes.get(&member.node).and_then(|node| node.data.as_ref());
        data.is_some_and(|data| data.boot_id == member.boot_id) && !self.is_damaged(group, member)
    }

    /// Whether `node` certainly has every acknowledged write of the group.
    ///
    /// A node is complete if it was a member of the last settled epoch and has lost nothing since.
    pub fn has_everything(&self, group: &Group, node: NodeId) -> bool {
        let held = |holder: &&Member| match self.member_state(holder) {
            MemberState::Live => true,
            MemberState::Restarted => self.lost_nothing(group.id, holder),
            MemberState::Failed | MemberState::Gone => false,
        };
        group.holders().filter(|holder| holder.node == node).any(|holder| held(&holder))
    }

    /// Whether the operator declared the member's node lost, or recovered without it, and the node is in fact gone.
    pub fn is_declared_lost(&self, member: &Member) -> bool {
        let is_declared = self.state.nodes().departure(member.node) == Departure::Lost
            || self.state.nodes().is_fenced(member.node);
        is_declared && self.member_state(member) == MemberState::Gone
    }

    /// Returns the newcomers of `group` that are live, or have restarted and lost nothing.
    ///
    /// Returns `None` while a newcomer is down that may have the only copy of an acknowledged write.
    pub fn intact_newcomers(&self, group: &Group) -> Option<Vec<Member>> {
        let mut members = Vec::new();
        for newcomer in group.newcomers().filter(|newcomer| !self.is_declared_lost(newcomer)) {
            let intact = self.lost_nothing(group.id, newcomer);
            match self.member_state(newcomer) {
                MemberState::Live => members.push(*newcomer),
                MemberState::Restarted if intact => {
                    members.extend(self.new_member(group.id, newcomer.node, newcomer.store, false));
                }
                MemberState::Gone if intact => return None,
                MemberState::Restarted | MemberState::Gone | MemberState::Failed => {}
            }
        }
        Some(members)
    }

    /// Whether a learner that is no target is an abandoned copy.
    ///
    /// From level `SPACE` on, every member that may stay is a target.
    /// A member is no target if its store lacks space for the rest of the copy.
    pub fn is_abandoned_copy(&self, member: &Member) -> bool {
        let stays = self.state.nodes().departure(member.node) == Departure::Stays;
        self.state.feature_level() >= FeatureLevel::SPACE && stays && !self.is_slow(member.node)
    }

    pub fn is_damaged(&self, group: GroupId, member: &Member) -> bool {
        member.damaged || self.state.nodes().is_damaged(member.node, group)
    }

    pub fn is_target(&self, group: GroupId, node: NodeId) -> bool {
        self.targets.get(&group).is_some_and(|replicas| replicas.iter().any(|r| r.node == node))
    }
}

/// The number of primaries per node.
/// Every change of a batch updates the counts, so that primaries spread evenly.
#[derive(Clone, Debug, Default)]
pub struct PrimaryCounts(BTreeMap<NodeId, u32>);

impl PrimaryCounts {
    pub fn of(state: &ClusterState) -> Self {
        let mut counts = Self::default();
        state.map().groups.values().for_each(|group| counts.moved(None, group.primary));
        counts
    }

    pub fn moved(&mut self, from: Option<NodeId>, to: Option<NodeId>) {
        if let Some(from) = from {
            let count = self.0.entry(from).or_default();
            *count = count.saturating_sub(1);
        }
        if let Some(to) = to {
            *self.0.entry(to).or_default() += 1;
        }
    }

    /// Returns the node with the fewest primaries.
    pub fn least(&self, nodes: impl Iterator<Item = NodeId>) -> Option<NodeId> {
        nodes.min_by_key(|node| (self.0.get(node).copied().unwrap_or_default(), *node))
    }
}
