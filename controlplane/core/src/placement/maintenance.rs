//! Changes of groups that an operator asked for.
//!
//! - Nodes in maintenance hand over their primaries. Slow nodes do the same.
//! - Groups continue without nodes that the operator declared lost.
//!
//! Run by `planner` after `decide`, for groups that `decide` leaves unchanged.
//! Replicas of a leaving node are moved by `balance`, because the node is no longer a target.
//!
//! Invariants
//! - A group continues without a lost node only if no other member can serve or may return with data.
//! - Without a fenced node, a group continues only with a whole copy. That node may still rejoin.

use std::collections::BTreeSet;

use xsan_formats::ids::GroupId;
use xsan_formats::map::{Group, Member};

use super::decide::sources;
use super::{MemberState, PrimaryCounts, View};
use crate::lease::Health;
use crate::state::Departure;
use crate::state::command::GroupChange;

/// Primaries that hand over in one batch. Each handover pauses its group for one round of peering.
/// The next batch starts after this one is committed.
const HANDOVERS_PER_STEP: usize = 32;

/// Returns changes of the groups that are not in `taken`.
pub fn apply_operator_requests(view: &View<'_>, taken: &[GroupChange]) -> Vec<GroupChange> {
    let taken: BTreeSet<GroupId> = taken.iter().map(|change| change.group).collect();
    let is_free = |group: &&Group| !taken.contains(&group.id);
    let groups = || view.state.groups().map(|(_, group)| group).filter(is_free);
    let mut changes: Vec<GroupChange> =
        groups().filter_map(|group| continue_without_lost_nodes(view, group)).collect();
    let mut counts = PrimaryCounts::of(view.state);
    let handovers = groups().filter_map(|group| {
        let change = hand_over_primary(view, group, &counts)?;
        counts.moved(group.primary, change.primary);
        Some(change)
    });
    changes.extend(handovers.take(HANDOVERS_PER_STEP));
    changes
}

/// Lets another live acting member take over from a primary that is slow or in maintenance.
///
/// The epoch must be settled first.
/// Before that, the primary may have the only complete journal, and would get the lead back.
fn hand_over_primary(view: &View<'_>, group: &Group, counts: &PrimaryCounts) -> Option<GroupChange> {
    let primary = group.primary.filter(|primary| group.is_settled() && view.should_hand_over(*primary))?;
    let able = |member: &&Member| {
        let up = view.nodes.get(&member.node).is_some_and(|node| node.health == Health::Up);
        up && view.member_state(member) == MemberState::Live
            && !view.state.nodes().is_in_maintenance(member.node)
    };
    let able = || {
        group
            .acting()
            .filter(able)
            .map(|member| member.node)
            .filter(|node| !view.is_worse_primary(group, *node))
    };
    let quick = || able().filter(|node| !view.is_slow(*node));
    // Prefer a node that stays in the cluster, because a leaving one would soon hand over again.
    // A slow node takes over only from a primary in maintenance.
    let to = counts
        .least(quick().filter(|node| !view.is_poor_primary(*node)))
        .or_else(|| counts.least(quick()))
        .or_else(|| counts.least(able().filter(|_| view.state.nodes().is_in_maintenance(primary))))?;
    Some(GroupChange {
        group: group.id,
        expected: group.epoch,
        primary: Some(to),
        members: group.members.clone(),
        settle: false,
    })
}

/// Continues a group without a lost node that held the only complete copy.
///
/// The new acting set is the first of these that exists:
/// 1. restarted holders, with intact newcomers beside them
/// 2. newcomers alone
/// 3. learners, which hold a part of the data
/// 4. empty replicas, which never act beside others: they would count as a source of the data
fn continue_without_lost_nodes(view: &View<'_>, group: &Group) -> Option<GroupChange> {
    let rest: Vec<&Member> = group.holders().filter(|member| !view.is_declared_lost(member)).collect();
    let is_live = |member: &Member| view.member_state(member) == MemberState::Live;
    // `decide` handles groups with a live holder. With a complete acting set, the primary continues alone.
    let serves = group.holders().any(is_live) || group.acting().all(is_live);
    let waits = rest.iter().any(|member| view.member_state(member) != MemberState::Restarted);
    if serves || waits || rest.len() == group.holders().count() {
        return None;
    }
    let renewed = |member: &Member| view.with_current_incarnation(group.id, member, false);
    let mut members: Vec<Member> = rest.iter().filter_map(|member| renewed(member)).collect();
    members.extend(view.intact_newcomers(group)?);
    members = sources(members);
    if members.is_empty() {
        members = sources(newcomers_with_losses(view, group)?);
    }
    let is_only_fenced = |member: &Member| {
        view.state.nodes().is_fenced(member.node)
            && view.state.nodes().departure(member.node) != Departure::Lost
    };
    if members.iter().all(|member| member.damaged)
        && group.holders().chain(group.newcomers()).any(is_only_fenced)
    {
        return None;
    }
    if members.is_empty() {
        members = sources(group.learners().filter_map(renewed).collect());
    }
    if members.is_empty() {
        members = first_members(view, group.id);
    }
    let stays = |member: &Member| members.iter().any(|other| other.node == member.node);
    if group.acting().any(|member| !stays(member) && !view.may_leave(group, member)) {
        return None;
    }
    let primary =
        members.iter().map(|member| member.node).min_by_key(|node| (view.is_poor_primary(*node), *node));
    let primary = primary?;
    tracing::warn!(group = %group.id, %primary, "the group continues without a lost node");
    let (group, expected, primary) = (group.id, group.epoch, Some(primary));
    Some(GroupChange { group, expected, primary, members, settle: false })
}

/// Returns the newcomers once all of them have restarted, and `None` before.
fn newcomers_with_losses(view: &View<'_>, group: &Group) -> Option<Vec<Member>> {
    let back = |member: &Member| {
        let is_back = view.member_state(member) == MemberState::Restarted;
        view.with_current_incarnation(group.id, member, false).filter(|_| is_back)
    };
    group.newcomers().filter(|newcomer| !view.is_declared_lost(newcomer)).map(back).collect()
}

/// Returns empty replicas on the targets of the group.
fn first_members(view: &View<'_>, group: GroupId) -> Vec<Member> {
    let targets = view.targets.get(&group).map_or(&[][..], Vec::as_slice);
    targets.iter().filter_map(|target| view.new_member(group, target.node, target.store, false)).collect()
}
