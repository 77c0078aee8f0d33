//! The planner: decides which groups change, from the cluster state, the leases and the primaries' proposals.
//!
//! `leader::Term` runs it, and the Raft leader commits its changes. The simulator runs the same code.
//! Each planner serves one term of leadership. It reads no clock.
//!
//! Invariants
//! - Nodes that a plan treats as gone get no lease until the plan is committed: see `LeaseTable::hold`.

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{GroupId, MapVersion, NodeId};
use xsan_formats::map::{Member, Pool};
use xsan_formats::placement::{Candidate, place_what_fits};

use super::balance::{balance, move_urgently};
use super::decide::decide;
use super::maintenance::apply_operator_requests;
use super::reach::Reach;
use super::space::{PlanInput, Shortage, SpacePlanner};
use super::usage::Usage;
use super::{MemberState, Memory, NodeView, Proposal, Targets, View, keepers};
use crate::leader::CHANGES_MAX;
use crate::lease::{Health, LeaseTable};
use crate::state::command::{GroupChange, KeeperChange};
use crate::state::{ClusterState, Departure};
use crate::time::BootTime;
use crate::timing::SLOW_REPORT_AGE_MAX;

/// Changes of members in one plan. Each costs its nodes a new epoch, and a rack may be in 16,384 groups.
/// A node that gets them all at once misses its lease, which causes as many changes again.
pub const PLAN_CHANGES_MAX: usize = 2048;

/// State that is kept between plans, for one term of leadership.
#[derive(Default)]
pub struct Planner {
    memory: Memory,
    gone_since: BTreeMap<NodeId, BootTime>,
    /// Nodes that are gone for so long that their groups are rebuilt elsewhere.
    out: BTreeSet<NodeId>,
    /// When the first plan was made.
    began: Option<BootTime>,
    reach: Reach,
    hashed: HashedTargets,
    space: SpacePlanner,
    keeper_changes: Vec<KeeperChange>,
    /// The input of the last plan, if that plan changed nothing and left nothing that becomes due with time.
    settled: Option<Input>,
    /// The last plan needed several commands.
    was_large: bool,
}

/// The input of a plan besides the time, the targets and the proposals.
#[derive(Debug, PartialEq, Eq)]
struct Input {
    version: MapVersion,
    nodes: BTreeMap<NodeId, NodeView>,
    just_elected: bool,
}

/// Targets of clusters below level `SPACE`, hashed as in the first release, and the input they depend on.
#[derive(Default)]
struct HashedTargets {
    pools: Vec<Pool>,
    candidates: Vec<Candidate>,
    targets: Targets,
}

impl HashedTargets {
    /// Places the groups again if the input has changed. Returns whether it has.
    fn update(&mut self, state: &ClusterState, out: &BTreeSet<NodeId>) -> bool {
        let candidates = state.candidates(out);
        let pools: Vec<_> = state.map().pools.values().cloned().collect();
        if candidates == self.candidates && pools == self.pools {
            return false;
        }
        let placed = pools.iter().flat_map(|pool| place_what_fits(pool, &candidates, state.feature_level()));
        self.targets = placed.map(|placement| (placement.group, placement.replicas)).collect();
        (self.pools, self.candidates) = (pools, candidates);
        true
    }
}

impl Planner {
    /// Returns the changes of members that are due. Changes for balance are made only if safety requires no others.
    ///
    /// While the cluster is balanced and no input changes, the groups are not checked again.
    /// The health of the nodes is part of the input, so each call notices leases that have ended.
    ///
    /// `slow` are the nodes that are far slower than their peers.
    pub fn plan(
        &mut self,
        now: BootTime,
        state: &ClusterState,
        leases: &mut LeaseTable,
        proposals: &[Proposal],
        slow: &BTreeSet<NodeId>,
        usage: &Usage,
    ) -> Vec<GroupChange> {
        if self.was_large && leases.has_lagging_node(now) {
            self.keeper_changes.clear();
            return Vec::new();
        }
        let demotes = state.settings().demote_slow_nodes;
        let view = |node: &xsan_formats::map::Node| {
            let registered = node.data.as_ref().map(|data| data.incarnation);
            let confirmed = registered.map(|incarnation| leases.confirmed(node.id, incarnation));
            let health = leases.replica_health(now, node.id, state);
            let slow = demotes && slow.contains(&node.id);
            (node.id, NodeView { health, confirmed: confirmed.unwrap_or_default(), slow })
        };
        let nodes: BTreeMap<NodeId, NodeView> = state.map().nodes.values().map(view).collect();
        let is_gone = |(_, view): &(&NodeId, &NodeView)| view.health == Health::Gone;
        let gone: BTreeSet<NodeId> = nodes.iter().filter(is_gone).map(|(node, _)| *node).collect();
        self.mark_out(now, state, &(&gone | &state.distrust().isolated));
        let (has_changed, targets) = if state.feature_level() >= FeatureLevel::SPACE {
            let input = PlanInput { now, state, nodes: &nodes, out: &self.out, usage };
            (self.space.update(&input), self.space.targets())
        } else {
            (self.hashed.update(state, &self.out), &self.hashed.targets)
        };
        let began = *self.began.get_or_insert(now);
        let just_elected = demotes && now.since(began) < SLOW_REPORT_AGE_MAX;
        let input = Input { version: state.version(), nodes, just_elected };
        if !has_changed && proposals.is_empty() && self.settled.as_ref() == Some(&input) {
            return Vec::new();
        }
        let view = View { now, state, nodes: &input.nodes, targets, reach: &self.reach, just_elected };
        let mut changes = decide(&view, &mut self.memory, proposals);
        changes.extend(apply_operator_requests(&view, &changes));
        if changes.is_empty() {
            changes = balance(&view, &mut self.memory, usage);
        }
        if changes.is_empty() {
            changes = move_urgently(&view, self.space.urgent_moves());
        }
        let (plans, may_balance) = (self.space.keeper_plans(), self.memory.balanced_at == now);
        self.keeper_changes = keepers::decide(&view, plans, proposals, &changes, may_balance);
        self.was_large = changes.len() > CHANGES_MAX;
        if changes.len() > PLAN_CHANGES_MAX {
            changes.sort_by_cached_key(|change| !stops_writes(&view, change));
            changes.truncate(PLAN_CHANGES_MAX);
        }
        if !changes.is_empty() {
            // No group names a process that opens its stores, and its gateways need the lease.
            leases.hold(gone.into_iter().filter(|node| !state.opens_stores(*node)).collect());
        }
        let is_idle = changes.is_empty() && self.keeper_changes.is_empty();
        self.settled = (is_idle && self.memory.is_settled(now)).then_some(input);
        changes
    }

    /// The former primaries that have just asked to hand over. Their links must not bring the groups back to them.
    pub fn handed_over(&self) -> BTreeMap<GroupId, NodeId> {
        self.memory.handed_over.iter().map(|(group, (node, _))| (*group, *node)).collect()
    }

    /// Sets the links for the next plans.
    pub fn set_reach(&mut self, reach: Reach) {
        if reach != self.reach {
            (self.reach, self.settled) = (reach, None);
        }
    }

    /// The changes of keepers that the last plan found due. They concern other groups than its changes of members.
    pub fn keeper_changes(&self) -> &[KeeperChange] {
        &self.keeper_changes
    }

    /// Whether the last plan wants other keepers, or has seen incoming ones.
    pub fn has_keeper_work(&self) -> bool {
        self.space.has_keeper_work()
    }

    /// Whether the next plan checks the groups only if the input has changed.
    #[cfg(test)]
    pub const fn is_settled(&self) -> bool {
        self.settled.is_some()
    }

    /// Nodes that the last plan marked out: their groups are rebuilt on other nodes.
    pub const fn out(&self) -> &BTreeSet<NodeId> {
        &self.out
    }

    /// Whether the last plan by free space has given up this replica, or has never wanted it.
    pub fn has_no_place_for(&self, group: GroupId, node: NodeId) -> bool {
        self.space.targets().get(&group).is_some_and(|places| places.iter().all(|place| place.node != node))
    }

    /// Replicas and keepers that no store had room for in the last plan.
    pub const fn shortage(&self) -> Shortage {
        self.space.shortage()
    }

    /// Updates `out`: the nodes that have been gone or isolated for longer than `down_out_interval`.
    ///
    /// Time in maintenance does not count, unless the node is leaving the cluster. A fenced node is out at once.
    fn mark_out(&mut self, now: BootTime, state: &ClusterState, gone: &BTreeSet<NodeId>) {
        let stays = |node: NodeId| state.nodes().departure(node) == Departure::Stays;
        let waits = |node: NodeId| state.nodes().is_in_maintenance(node) && stays(node);
        let counts = |node: &NodeId| gone.contains(node) && !waits(*node);
        self.gone_since.retain(|node, _| counts(node));
        gone.iter().filter(|node| counts(node)).for_each(|node| {
            self.gone_since.entry(*node).or_insert(now);
        });
        let interval = state.settings().down_out_interval;
        let long = self.gone_since.iter().filter(|(_, since)| now.since(**since) >= interval);
        let fenced = gone.iter().filter(|node| state.nodes().is_fenced(**node));
        self.out = long.map(|(node, _)| node).chain(fenced).copied().collect();
    }
}

/// Whether the group takes no writes until this change.
fn stops_writes(view: &View<'_>, change: &GroupChange) -> bool {
    let leaves = |member: &Member| {
        view.member_state(member) != MemberState::Live
            || !change.members.iter().any(|kept| kept.node == member.node && !kept.learner)
    };
    change.settle || view.state.map().groups[&change.group].acting().any(leaves)
}
