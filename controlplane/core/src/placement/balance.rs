//! Moves primaries and replicas to their targets, a few at a time, while every group is healthy.
//!
//! Run by `planner` when no other change is due. The urgent moves of `space::crowded` need only their own group to be healthy.

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::GroupId;
use xsan_formats::map::{Group, Member, Pool};
use xsan_formats::placement::Replica;

use super::space::bytes_of;
use super::usage::Usage;
use super::{MemberState, Memory, View};
use crate::lease::Health;
use crate::state::Departure;
use crate::state::command::GroupChange;
use crate::timing::{BALANCE_AFTER, BALANCE_INTERVAL};

/// Primaries moved in one step. Each move pauses its group for one round of peering.
const PRIMARIES_PER_STEP: usize = 8;
/// Groups that may move a replica at the same time, to one store or in a small cluster. The limit leaves bandwidth for clients.
pub(super) const MOVES_MAX: usize = 16;

/// The same for a whole cluster. Each planned move takes the leader a search of all groups, which limits the number.
pub(super) fn moves_max(node_count: usize) -> usize {
    (2 * node_count).clamp(MOVES_MAX, 8 * MOVES_MAX)
}

/// While a node leaves, this many groups without data count as one move.
const EMPTY_PER_MOVE: usize = 8;

/// Returns changes for balance.
///
/// There are none until every group is healthy, and has been for `BALANCE_AFTER` unless a store or node is leaving.
/// While a node leaves, each move that ends makes room for the next one at once.
pub fn balance(view: &View<'_>, memory: &mut Memory, usage: &Usage) -> Vec<GroupChange> {
    let map = view.state.map();
    let groups = || map.groups_with_pools();
    let is_draining = view.state.feature_level() >= FeatureLevel::SAFE_DEFAULTS
        && map.nodes.keys().any(|node| view.state.nodes().departure(*node) == Departure::Leaving);
    let weight = |group: &Group| {
        let acting = group.acting().map(|member| (member.node, member.store));
        if is_draining && bytes_of(usage, group.id, acting) == Some(0) { 1 } else { EMPTY_PER_MOVE }
    };
    let mut moving = 0;
    for (pool, group) in groups() {
        match condition(view, pool, group) {
            Condition::Healthy => {}
            Condition::Moving => moving += weight(group),
            Condition::Settling if is_draining => moving += weight(group),
            Condition::Settling | Condition::Degraded => {
                memory.healthy_since = None;
                return Vec::new();
            }
        }
    }
    let since = *memory.healthy_since.get_or_insert(view.now);
    // A move within a node degrades its group, so each step of a removal would wait again.
    let mut stores = map.nodes.values().flat_map(|node| &node.data).flat_map(|data| &data.stores);
    let is_due = view.now.since(memory.balanced_at) >= BALANCE_INTERVAL
        && (is_draining || view.now.since(since) >= BALANCE_AFTER || stores.any(|store| store.leaving));
    if !is_due && !is_draining {
        return Vec::new();
    }
    // Before this level, the targets have no limit for each store.
    let limit = if view.state.feature_level() >= FeatureLevel::SPACE {
        moves_max(map.nodes.len())
    } else {
        MOVES_MAX
    };
    let settled = || groups().map(|(_, group)| group).filter(|group| group.is_settled());
    let next =
        |group| Some((move_replica(view, group).or_else(|| change_store(view, group))?, weight(group)));
    let fitting = settled().filter_map(next).map_while(|(change, weight)| {
        moving += weight;
        (moving <= limit * EMPTY_PER_MOVE).then_some(change)
    });
    let mut changes: Vec<GroupChange> = fitting.collect();
    if is_due {
        memory.balanced_at = view.now;
        let taken: Vec<_> = changes.iter().map(|change| change.group).collect();
        let others = settled().filter(|group| !taken.contains(&group.id));
        changes.extend(others.filter_map(|group| move_primary(view, group)).take(PRIMARIES_PER_STEP));
    }
    changes
}

/// Begins the moves of those `groups` that are healthy themselves.
pub fn move_urgently(view: &View<'_>, groups: &[GroupId]) -> Vec<GroupChange> {
    let map = view.state.map();
    let known = groups.iter().filter_map(|id| Some((map.pools.get(&id.pool())?, map.groups.get(id)?)));
    let healthy = known.filter(|(pool, group)| matches!(condition(view, pool, group), Condition::Healthy));
    healthy.filter_map(|(_, group)| move_replica(view, group)).collect()
}

enum Condition {
    Healthy,
    /// The group has all its replicas, and a learner that will replace one of them.
    Moving,
    /// The group has all its replicas, and its last change is not settled yet.
    Settling,
    Degraded,
}

fn condition(view: &View<'_>, pool: &Pool, group: &Group) -> Condition {
    let healthy = |member: &Member| {
        let up = view.nodes.get(&member.node).is_some_and(|node| node.health == Health::Up);
        up && view.member_state(member) == MemberState::Live
    };
    // A learner on a slow node counts as a replica: it can act when it is needed.
    let held = group.learners().filter(|learner| view.is_slow(learner.node)).count();
    let acting = group.acting().count();
    let wanted = usize::from(pool.replica_count).min(view.targets.get(&group.id).map_or(0, Vec::len));
    if acting + held < wanted.max(1) || !group.members.iter().all(healthy) {
        return Condition::Degraded;
    } else if !group.is_settled() {
        return Condition::Settling;
    }
    if group.learners().count() > held || acting > usize::from(pool.replica_count) {
        return Condition::Moving;
    }
    Condition::Healthy
}

/// Makes the preferred primary take over, if it is an acting member.
/// Nodes that should hand over their primaries are skipped.
fn move_primary(view: &View<'_>, group: &Group) -> Option<GroupChange> {
    let targets = view.targets.get(&group.id)?.iter().map(|target| target.node);
    let preferred = targets.into_iter().find(|node| !view.should_hand_over(*node))?;
    let acts = group.acting().any(|member| member.node == preferred);
    let settled = group.learners().count() == 0;
    let is_due = acts && settled && group.primary != Some(preferred);
    (is_due && !view.is_worse_primary(group, preferred)).then(|| GroupChange {
        group: group.id,
        expected: group.epoch,
        primary: Some(preferred),
        members: group.members.clone(),
        settle: false,
    })
}

/// Adds a learner on a target that has no replica yet.
/// Once the learner is promoted, `decide` removes the surplus member.
fn move_replica(view: &View<'_>, group: &Group) -> Option<GroupChange> {
    if group.learners().any(|learner| !view.is_slow(learner.node)) {
        return None;
    }
    let targets = view.targets.get(&group.id)?;
    let missing =
        targets.iter().find(|target| group.member(target.node).is_none() && !view.is_slow(target.node))?;
    let learner = view.new_member(group.id, missing.node, missing.store, true)?;
    let mut members = group.members.clone();
    members.push(learner);
    Some(GroupChange {
        group: group.id,
        expected: group.epoch,
        primary: group.primary,
        members,
        settle: false,
    })
}

/// Moves a member to another store of the same node.
///
/// A group has one member per node, so the old replica is dropped and a learner starts on the new store.
/// The replica is missing until that learner is promoted. A primary hands over before its store changes.
///
/// Below level `SPACE` a member keeps its store.
fn change_store(view: &View<'_>, group: &Group) -> Option<GroupChange> {
    if view.state.feature_level() < FeatureLevel::SPACE {
        return None;
    }
    let moved = |target: &&Replica| {
        group.acting().any(|member| member.node == target.node && member.store != target.store)
    };
    let target = view.targets.get(&group.id)?.iter().find(moved)?;
    let member = group.member(target.node).filter(|_| group.learners().count() == 0)?;
    if view.is_last_in_room(&view.state.map().pools[&group.id.pool()], &group.members, target.node) {
        return None;
    }
    let (mut primary, mut members) = (group.primary, group.members.clone());
    if primary == Some(target.node) {
        let others = group
            .acting()
            .map(|other| other.node)
            .filter(|other| *other != target.node && !view.is_worse_primary(group, *other));
        primary = Some(others.min_by_key(|other| (view.is_poor_primary(*other), *other))?);
    } else if view.may_leave(group, member) {
        let learner = view.new_member(group.id, target.node, target.store, true)?;
        members.retain(|other| other.node != target.node);
        members.push(learner);
    } else {
        return None;
    }
    Some(GroupChange { group: group.id, expected: group.epoch, primary, members, settle: false })
}
