//! Lets groups serve around broken links. `links` describes the whole mechanism.
//!
//! 1. A member that the gateways reach, and that reaches the other members, becomes the primary. All copies stay.
//! 2. If there is none, `isolate` sets a node aside. That node leaves the acting sets whose primaries miss it.
//!
//! Invariants
//! - The rules of `decide` for primaries and acting sets hold unchanged.
//! - Distrust alone never keeps a group from serving: a link that works is used when the group needs it.

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::ids::{GroupId, NodeId, PoolId};
use xsan_formats::map::{Group, Member, Pool};
use xsan_formats::mutation::Mutation;

use super::{MemberState, PrimaryCounts, View};
use crate::links::{Link, Plane};
use crate::state::ClusterState;
use crate::state::command::GroupChange;
use crate::state::distrust::Distrust;

/// The harm of a group that cannot serve at all. It exceeds any number of missed nodes.
const STOPPED: u32 = 1000;

/// The links, and the nodes that need them. The default trusts all links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    pub(super) distrust: Distrust,
    /// The links that are broken now. Distrust lasts longer.
    failing: BTreeSet<Link>,
    leader: NodeId,
    /// The nodes that may have a lease.
    pub(super) serving: BTreeSet<NodeId>,
    /// The serving nodes that send requests to the primaries of each pool. Empty while all links are trusted.
    pub(super) gateways: BTreeMap<PoolId, BTreeSet<NodeId>>,
    /// The former primaries that have just handed over, because they could not serve their groups.
    unable: BTreeMap<GroupId, NodeId>,
}

/// The drawbacks of a primary, the gravest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cost {
    /// Gateways that miss it and needed replicas that it misses, without those of isolated nodes.
    pub harm: u32,
    is_isolated: bool,
    /// Its proposals or its maps would not arrive.
    misses_leader: bool,
    /// The same as `harm`, for all other gateways and members.
    pub side_effects: u32,
}

impl Reach {
    pub fn new(
        state: &ClusterState,
        leader: NodeId,
        failing: BTreeSet<Link>,
        serving: BTreeSet<NodeId>,
        unable: BTreeMap<GroupId, NodeId>,
    ) -> Self {
        Self { failing, leader, serving, unable, ..Self::default() }.with(state, state.distrust().clone())
    }

    /// The same situation with other choices.
    pub fn with(&self, state: &ClusterState, distrust: Distrust) -> Self {
        let gateways = if distrust.links.is_empty() { BTreeMap::new() } else { self.find_gateways(state) };
        Self { distrust, gateways, ..self.clone() }
    }

    fn find_gateways(&self, state: &ClusterState) -> BTreeMap<PoolId, BTreeSet<NodeId>> {
        let (map, mut gateways) = (state.map(), BTreeMap::<_, BTreeSet<_>>::new());
        for volume in map.volumes.values() {
            let attached = volume.attached_nodes.iter().filter(|node| self.serving.contains(node));
            for (pool, _) in map.pools_with_data(volume) {
                gateways.entry(pool.id).or_default().extend(attached.clone());
                if pool.id != volume.pool {
                    // The primaries of the old pool write the blocks of a move, while their clients wait.
                    let sources = state.groups().filter(|(source, _)| source.id == volume.pool);
                    let primaries = sources.filter_map(|(_, group)| group.primary);
                    gateways
                        .entry(pool.id)
                        .or_default()
                        .extend(primaries.filter(|node| self.serving.contains(node)));
                }
            }
        }
        gateways.retain(|_, nodes| !nodes.is_empty());
        gateways
    }

    pub const fn failing(&self) -> &BTreeSet<Link> {
        &self.failing
    }

    pub fn is_failing(&self, link: Link) -> bool {
        self.failing.contains(&link)
    }

    pub fn trusts(&self, plane: Plane, from: NodeId, to: NodeId) -> bool {
        self.distrust.trusts(plane, from, to)
    }

    pub fn is_isolated(&self, node: NodeId) -> bool {
        self.distrust.isolated.contains(&node)
    }

    pub fn misses_leader(&self, node: NodeId) -> bool {
        !self.trusts(Plane::Control, node, self.leader) || !self.trusts(Plane::Control, self.leader, node)
    }

    /// Rates a member as the primary of its group.
    pub fn cost(&self, pool: &Pool, group: &Group, primary: NodeId) -> Cost {
        if self.distrust.is_empty() {
            return Cost::default();
        }
        let (is_isolated, misses_leader) = (self.is_isolated(primary), self.misses_leader(primary));
        let mut cost = Cost { is_isolated, misses_leader, ..Cost::default() };
        let mut miss = |node, is_needed: bool| match is_needed && !self.is_isolated(node) {
            true => cost.harm += 1,
            false => cost.side_effects += 1,
        };
        let gateways = self.gateways.get(&pool.id).into_iter().flatten();
        for gateway in gateways.filter(|_| !Mutation::GatewaysIgnored.is_on()) {
            if !self.trusts(Plane::Data, *gateway, primary) {
                miss(*gateway, true);
            }
        }
        let (is_short, mut reached) = (group.acting().count() < usize::from(pool.replica_count), 0);
        for member in group.members.iter().filter(|member| self.serving.contains(&member.node)) {
            match self.trusts(Plane::Data, primary, member.node) {
                true => reached += 1,
                false => miss(member.node, !member.learner || is_short),
            }
        }
        if reached < pool.min_replicas || self.unable.get(&group.id) == Some(&primary) {
            cost.harm = STOPPED;
        }
        cost
    }

    /// Whether `other` would serve the group worse than its present primary.
    pub fn is_worse_primary(&self, state: &ClusterState, group: &Group, other: NodeId) -> bool {
        let Some(primary) = group.primary.filter(|_| !self.distrust.is_empty()) else { return false };
        let pool = &state.map().pools[&group.id.pool()];
        self.cost(pool, group, other) > self.cost(pool, group, primary)
    }
}

/// Returns the next change of a group whose acting members are all live.
///
/// `needs_all`: a demotion was refused lately, so the group needs every replica that it can reach.
pub(super) fn adapt(
    view: &View<'_>,
    pool: &Pool,
    group: &Group,
    counts: &PrimaryCounts,
    needs_all: bool,
) -> Option<GroupChange> {
    let (reach, primary) = (view.reach, group.primary?);
    if reach.distrust.is_empty() {
        return None;
    }
    let change = |primary, members| GroupChange {
        group: group.id,
        expected: group.epoch,
        primary,
        members,
        settle: false,
    };
    // Before the epoch is settled, a new member may lack acknowledged writes.
    let is_complete = |node: &NodeId| group.is_settled() || view.has_everything(group, *node);
    let able = || group.acting().map(|member| member.node).filter(is_complete);
    let rank = |node| (reach.cost(pool, group, node), view.is_poor_primary(node));
    let best = able().map(rank).min().filter(|(cost, _)| *cost < reach.cost(pool, group, primary));
    if let Some(best) = best.filter(|_| !Mutation::PrimariesStay.is_on()) {
        return Some(change(counts.least(able().filter(|node| rank(*node) == best)), group.members.clone()));
    }
    let is_reached = |member: &Member| reach.trusts(Plane::Data, primary, member.node);
    let stands_in =
        |learner: &&Member| is_reached(learner) && view.member_state(learner) == MemberState::Live;
    let (mut acting, learners) = (group.acting().count(), group.learners().filter(stands_in).count());
    let (min_replicas, mut members) = (usize::from(pool.min_replicas), group.members.clone());
    let mut serving = view.serving(&members);
    for member in members.iter_mut().filter(|member| !member.learner && !is_reached(member)) {
        let others = serving - view.serving(&[*member]);
        let is_spare = match reach.is_failing(Link { from: primary, to: member.node, plane: Plane::Data }) {
            // The group stands still anyway, and learners are brought up to date only without this member.
            true => acting + learners > min_replicas,
            false => others >= min_replicas && !needs_all,
        };
        if reach.is_isolated(member.node)
            && is_spare
            && is_complete(&primary)
            && view.may_leave(group, member)
        {
            (member.learner, acting, serving) = (true, acting - 1, others);
        }
    }
    (members != group.members && !Mutation::IsolatedStays.is_on()).then(|| change(Some(primary), members))
}
