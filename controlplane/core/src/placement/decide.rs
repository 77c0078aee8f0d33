//! Decides which groups must change now, and how. Run by `planner`; reads no clock.
//!
//! For a group with acting set A, of which the members C are live:
//!
//! 1. C = A: the group is complete.
//!    Learners are added where replicas are missing, and dead learners are dropped.
//!    Proposals of the primary are granted, and slow members become learners. `reach` handles broken links first.
//! 2. |C| ≥ `min_replicas`: the acting set becomes C.
//! 3. |C| < `min_replicas`: the acting set becomes C and the restarted members.
//!    Learners that are up to date join when too few members act.
//!    The new set must hold every acknowledged write. It does in each of these cases:
//!    - C is not empty.
//!    - A restarted member lost nothing.
//!    - All members of A are live or restarted.
//! 4. After `REGROUP_AFTER` the acting set becomes the members of case 3, even below `min_replicas`.
//!    The group then serves no I/O, but learners can be brought up to date from it.
//!    If enough nodes are up to be such learners, the group waits only `STAND_IN_AFTER`.
//!
//! While an epoch is not settled, cases 3 and 4 apply to any C smaller than A.
//! The holders, which are the last settled acting set, then take the place of A.
//! If every holder lost something, intact newcomers must be back too, and join the acting set.
//! A newcomer may have the only copy of an acknowledged write.
//!
//! Source: docs/durability.md.

use std::collections::{BTreeSet, HashMap};

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{GroupId, NodeId};
use xsan_formats::map::{Group, Member, Pool};
use xsan_formats::mutation::Mutation;
use xsan_formats::placement::PER_ROOM;

use super::{MemberState, Memory, PrimaryCounts, Proposal, ProposedChange, Settling, View, reach};
use crate::links::Plane;
use crate::state::command::GroupChange;
use crate::timing::{REGROUP_AFTER, SHORT_FOR, STAND_IN_AFTER};

/// Returns every change that is due.
/// `proposals` of another epoch are ignored: their primaries repeat them for the new map.
pub fn decide(view: &View<'_>, memory: &mut Memory, proposals: &[Proposal]) -> Vec<GroupChange> {
    let mut by_group: HashMap<GroupId, Vec<Proposal>> = HashMap::new();
    proposals.iter().for_each(|proposal| by_group.entry(proposal.group).or_default().push(*proposal));
    let mut counts = PrimaryCounts::of(view.state);
    let map = view.state.map();
    memory.settling.retain(|id, settling| {
        map.groups.get(id).is_some_and(|group| group.epoch == settling.epoch && !group.is_settled())
    });
    // A wait outlasts its decision, because that change may be left to a later plan.
    memory.waiting.retain(|id, (epoch, _)| map.groups.get(id).is_some_and(|group| group.epoch == *epoch));
    let mut changes = Vec::new();
    for (pool, group) in map.groups_with_pools() {
        let proposals = by_group.get(&group.id).map_or(&[][..], Vec::as_slice);
        let Some(change) = next_change(view, memory, pool, group, proposals, &counts) else { continue };
        counts.moved(group.primary, change.primary);
        changes.push(change);
    }
    memory.refused_demotions.retain(|_, refused| view.now.since(*refused) < SHORT_FOR);
    memory.handed_over.retain(|_, (_, since)| view.now.since(*since) < SHORT_FOR);
    changes
}

fn next_change(
    view: &View<'_>,
    memory: &mut Memory,
    pool: &Pool,
    group: &Group,
    proposals: &[Proposal],
    counts: &PrimaryCounts,
) -> Option<GroupChange> {
    let live = group.acting().filter(|member| view.member_state(member) == MemberState::Live).count();
    let acting = if live == group.acting().count() {
        memory.waiting.remove(&group.id);
        return steady(view, memory, pool, group, proposals, counts);
    } else if group.is_settled() && live >= usize::from(pool.min_replicas) {
        memory.waiting.remove(&group.id);
        live_members(view, group)
    } else {
        regroup(view, memory, pool, group, proposals)?
    };
    let members = add_remaining_members(view, group, acting);
    change(view, group, members, counts)
}

fn live_members(view: &View<'_>, group: &Group) -> Vec<Member> {
    group.acting().filter(|member| view.member_state(member) == MemberState::Live).copied().collect()
}

/// Cases 3 and 4: returns an acting set that holds every acknowledged write, or `None` to wait.
fn regroup(
    view: &View<'_>,
    memory: &mut Memory,
    pool: &Pool,
    group: &Group,
    proposals: &[Proposal],
) -> Option<Vec<Member>> {
    let live: Vec<Member> =
        group.holders().filter(|m| view.member_state(m) == MemberState::Live).copied().collect();
    let restarted: Vec<&Member> =
        group.holders().filter(|m| view.member_state(m) == MemberState::Restarted).collect();
    let all_are_up = live.len() + restarted.len() == group.holders().count();
    let is_complete = group.holders().any(|holder| view.has_everything(group, holder.node));
    let (_, since) = *memory.waiting.entry(group.id).or_insert((group.epoch, view.now));
    let newcomers = match is_complete {
        true => {
            let acts = |m: &&Member| group.acts(m) && view.member_state(m) == MemberState::Live;
            group.newcomers().filter(acts).copied().collect()
        }
        // All holders have lost something, so only newcomers may have some acknowledged writes.
        false if all_are_up => view.intact_newcomers(group)?,
        false => return None,
    };
    let mut all = live;
    all.extend(restarted.iter().filter_map(|member| view.with_current_incarnation(group.id, member, false)));
    all.extend(newcomers);
    let mut chosen = sources(all);
    if chosen.len() < usize::from(pool.min_replicas) {
        chosen.extend(up_to_date(view, group, &chosen, proposals));
    }
    let enough = chosen.len() >= usize::from(pool.min_replicas);
    let has_stand_ins = chosen.len() + stand_ins(view, group, &chosen) >= usize::from(pool.min_replicas);
    let waited = view.now.since(since) >= if has_stand_ins { STAND_IN_AFTER } else { REGROUP_AFTER };
    if chosen.is_empty() || !(enough || waited) {
        return None;
    }
    Some(chosen)
}

/// Number of nodes besides the `chosen` that are up, and are members or targets of the group.
fn stand_ins(view: &View<'_>, group: &Group, chosen: &[Member]) -> usize {
    let members = group.members.iter().filter_map(|member| as_learner(view, group, member));
    let targets = view.targets.get(&group.id).into_iter().flatten();
    let targets = targets.filter_map(|target| view.new_member(group.id, target.node, target.store, true));
    let mut nodes: BTreeSet<NodeId> = members.chain(targets).map(|member| member.node).collect();
    nodes.retain(|node| chosen.iter().all(|member| member.node != *node));
    nodes.len()
}

/// Removes damaged members from the candidates, unless all candidates are damaged.
pub(super) fn sources(all: Vec<Member>) -> Vec<Member> {
    let whole: Vec<Member> = all.iter().filter(|member| !member.damaged).copied().collect();
    if whole.is_empty() { all } else { whole }
}

/// Learners that are up to date according to their primary, which is among the `chosen`.
/// Such learners were about to act, or stayed learners because their node is slow.
fn up_to_date<'a>(
    view: &'a View<'_>,
    group: &'a Group,
    chosen: &[Member],
    proposals: &'a [Proposal],
) -> impl Iterator<Item = Member> + use<'a> {
    let led = group.acting().any(|member| {
        Some(member.node) == group.primary
            && view.member_state(member) == MemberState::Live
            && chosen.iter().any(|other| other.node == member.node)
    });
    let promoted = move |learner: &&Member| {
        let promotes = |proposal: &Proposal| {
            proposal.epoch == group.epoch
                && proposal.node == learner.node
                && proposal.change == ProposedChange::Promote
        };
        led && view.member_state(learner) == MemberState::Live && proposals.iter().any(promotes)
    };
    group.learners().filter(promoted).map(|learner| Member { learner: false, damaged: false, ..*learner })
}

/// Adds to `acting` the members that must not leave yet, and all other available members as learners.
fn add_remaining_members(view: &View<'_>, group: &Group, acting: Vec<Member>) -> Vec<Member> {
    let mut members = acting;
    for member in &group.members {
        if members.iter().any(|m| m.node == member.node) {
            continue;
        }
        if !member.learner && !view.may_leave(group, member) {
            members.push(*member);
        } else {
            members.extend(as_learner(view, group, member));
        }
    }
    members
}

/// Returns the member as a learner with its node's current incarnation, or `None` if it cannot be one.
fn as_learner(view: &View<'_>, group: &Group, member: &Member) -> Option<Member> {
    match view.member_state(member) {
        MemberState::Live => Some(Member { learner: true, ..*member }),
        MemberState::Restarted => view.with_current_incarnation(group.id, member, true),
        MemberState::Failed | MemberState::Gone => None,
    }
}

/// Case 1: every acting member is live.
fn steady(
    view: &View<'_>,
    memory: &mut Memory,
    pool: &Pool,
    group: &Group,
    proposals: &[Proposal],
    counts: &PrimaryCounts,
) -> Option<GroupChange> {
    let of_epoch = |proposal: &&Proposal| proposal.epoch == group.epoch;
    if !group.is_settled() && may_settle(view, memory, group, proposals) {
        return Some(GroupChange { settle: true, ..changed(group, group.primary, group.members.clone()) });
    }
    if let Some(change) =
        reach::adapt(view, pool, group, counts, memory.needs_every_replica(view.now, group.id))
    {
        return Some(change);
    }
    let renews = |proposal: &Proposal| {
        let learner = group.learners().any(|learner| learner.node == proposal.node);
        proposal.change == ProposedChange::Renew && learner && !view.is_slow(proposal.node)
    };
    if proposals.iter().filter(of_epoch).any(renews) {
        return Some(changed(group, group.primary, group.members.clone()));
    }
    let mut members: Vec<Member> = group.acting().copied().collect();
    members.extend(group.learners().filter_map(|learner| as_learner(view, group, learner)));
    let mut leads = None;
    for proposal in proposals.iter().filter(of_epoch) {
        leads = grant(view, memory, pool, group, proposal, &mut members).or(leads);
    }
    if leads.is_some_and(|node| group.primary != Some(node)) {
        if !view.state.distrust().is_empty() {
            memory.handed_over.extend(group.primary.map(|primary| (group.id, (primary, view.now))));
        }
        // Nothing else changes in this step: the new primary decides later which members leave.
        return Some(changed(group, leads, group.members.clone()));
    }
    if !group.is_settled() {
        // A change of members starts peering again, so before settling only proposals may cause one.
        return change(view, group, members, counts);
    }
    if !memory.needs_every_replica(view.now, group.id) {
        demote_slow(view, pool, group, &mut members);
    }
    drop_surplus(view, pool, group, &mut members);
    let wanted = usize::from(pool.replica_count);
    if view.replicas(pool, members.iter().filter(|member| !member.learner)) < wanted {
        for target in view.targets.get(&group.id).into_iter().flatten() {
            // A slow learner that is no target does not replace a missing replica.
            let counts = |member: &&Member| {
                !member.learner || !view.is_slow(member.node) || view.is_target(group.id, member.node)
            };
            let enough = view.replicas(pool, members.iter().filter(counts)) >= wanted;
            if !enough && members.iter().all(|member| member.node != target.node) {
                members.extend(view.new_member(group.id, target.node, target.store, true));
            }
        }
    }
    change(view, group, members, counts)
}

/// Whether the primary has asked to settle the epoch, and no removed member serves local reads any more.
///
/// The request is kept, so that the confirmation of the last such member settles the epoch at once.
fn may_settle(view: &View<'_>, memory: &mut Memory, group: &Group, proposals: &[Proposal]) -> bool {
    let new = Settling { epoch: group.epoch, since: view.state.version(), is_proposed: false };
    let settling = memory.settling.entry(group.id).or_insert(new);
    settling.is_proposed |= proposals.iter().any(|proposal| {
        (proposal.change, proposal.epoch, Some(proposal.node))
            == (ProposedChange::Settle, group.epoch, group.primary)
    });
    settling.is_proposed && !group.removed().any(|member| view.may_serve_reads(member, settling.since))
}

/// Grants a proposal of the group's primary, if that is safe.
/// Returns the new primary if the primary must change.
fn grant(
    view: &View<'_>,
    memory: &mut Memory,
    pool: &Pool,
    group: &Group,
    proposal: &Proposal,
    members: &mut [Member],
) -> Option<NodeId> {
    let acting = members.iter().filter(|member| !member.learner).count();
    let serving = view.serving(members);
    let able = |member: &Member| !member.learner && view.member_state(member) == MemberState::Live;
    let is_last_in_room = view.is_last_in_room(pool, members, proposal.node);
    let member = members.iter_mut().find(|member| member.node == proposal.node)?;
    match proposal.change {
        ProposedChange::Promote => {
            // A slow node, or one behind a distrusted link, stays a learner, so that writes do not wait for it.
            let enough =
                serving >= usize::from(pool.min_replicas) && !memory.needs_every_replica(view.now, group.id);
            // An isolated primary needs a successor.
            let is_trusted = group.primary.is_none_or(|from| {
                view.reach.trusts(Plane::Data, from, proposal.node)
                    || view.reach.is_isolated(from) && !view.reach.is_isolated(proposal.node)
            });
            let held = (view.should_stay_learner(proposal.node) && !is_last_in_room || !is_trusted) && enough;
            // The proposal holds only for the incarnation of the learner that the primary knows.
            let known = group.learners().any(|learner| learner.incarnation == member.incarnation);
            if member.learner && known && view.member_state(member) == MemberState::Live && !held {
                (member.learner, member.damaged) = (false, false);
            }
        }
        ProposedChange::Demote | ProposedChange::DemoteUnreached if group.primary == Some(proposal.node) => {
            if acting <= usize::from(pool.min_replicas) {
                let refused_before = memory.needs_every_replica(view.now, group.id);
                memory.refused_demotions.insert(group.id, view.now);
                // A new primary would not know whether a slow learner is up to date.
                // The old primary therefore gets the chance to promote a slow learner first.
                let stands_in = |learner: &Member| {
                    view.should_stay_learner(learner.node) && view.member_state(learner) == MemberState::Live
                };
                if !refused_before && group.learners().any(stands_in) {
                    return None;
                }
            }
            let others = members.iter().filter(|other| other.node != proposal.node && able(other));
            return others.map(|other| other.node).min_by_key(|other| view.reach.cost(pool, group, *other));
        }
        ProposedChange::DemoteUnreached
            if view.state.feature_level() >= FeatureLevel::GUARDS
                && !Mutation::DemotedWithoutProbe.is_on() => {}
        ProposedChange::Demote | ProposedChange::DemoteUnreached | ProposedChange::Exclude => {
            // Before the epoch is settled, a silent member may have the only complete copy.
            let alone = group.primary.is_some_and(|primary| view.has_everything(group, primary));
            let is_needed = acting <= usize::from(pool.min_replicas) || is_last_in_room;
            let enough = !is_needed && (group.is_settled() || alone);
            // Exclusion is always safe: it follows a comparison of all journals.
            // The primary has every entry that any of them has.
            let spare = enough || proposal.change == ProposedChange::Exclude;
            if !member.learner && spare && view.may_leave(group, member) {
                member.learner = true;
            } else if !member.learner && is_needed {
                memory.refused_demotions.insert(group.id, view.now);
            }
        }
        // `steady` handles this proposal.
        ProposedChange::Renew => {}
        ProposedChange::Lead => return able(member).then_some(proposal.node),
        ProposedChange::Settle | ProposedChange::SwitchKeeper => {}
    }
    None
}

/// Makes slow members learners while `min_replicas` others act, and another one in their room.
/// A learner gets every write, and no write waits for it.
fn demote_slow(view: &View<'_>, pool: &Pool, group: &Group, members: &mut [Member]) {
    let mut spare = view.serving(members).saturating_sub(usize::from(pool.min_replicas));
    for index in 0..members.len() {
        let member = &members[index];
        let is_due = spare > 0 && !member.learner && view.is_slow(member.node);
        if is_due && view.may_leave(group, member) && !view.is_last_in_room(pool, members, member.node) {
            (members[index].learner, spare) = (true, spare - 1);
        }
    }
}

/// Removes surplus learners and surplus acting members once the group has all its replicas.
/// Abandoned copies, whose stores lack space, are removed even if replicas are missing.
fn drop_surplus(view: &View<'_>, pool: &Pool, group: &Group, members: &mut Vec<Member>) {
    let wanted = usize::from(pool.replica_count);
    let acting = |members: &[Member]| members.iter().filter(|member| !member.learner).count();
    let is_whole = acting(members) >= wanted;
    members.retain(|member| {
        let is_spare = is_whole || view.is_abandoned_copy(member);
        !member.learner || !is_spare || view.is_target(group.id, member.node)
    });
    // Each room counts by itself.
    let wanted = if pool.rooms.is_empty() { wanted } else { PER_ROOM };
    while acting(members) > wanted {
        let surplus = members.iter().position(|member| {
            let is_near =
                |other: &&Member| !other.learner && view.state.share_room(pool, member.node, other.node);
            let elsewhere = !member.learner && !view.is_target(group.id, member.node);
            elsewhere && members.iter().filter(is_near).count() > wanted && view.may_leave(group, member)
        });
        let Some(surplus) = surplus else { return };
        members.remove(surplus);
    }
}

/// Returns the change that leads to `members`, or `None` if the group has them already.
fn change(
    view: &View<'_>,
    group: &Group,
    mut members: Vec<Member>,
    counts: &PrimaryCounts,
) -> Option<GroupChange> {
    let primary = pick_primary(view, group, &members, counts);
    if members == group.members && primary == group.primary {
        return None;
    }
    let mut present = group.members.clone();
    members.sort_by_key(|member| member.node);
    present.sort_by_key(|member| member.node);
    if members == present && primary == group.primary {
        return None;
    }
    assert!(members.iter().any(|m| !m.learner && Some(m.node) == primary), "the primary is an acting member");
    Some(changed(group, primary, members))
}

fn changed(group: &Group, primary: Option<NodeId>, members: Vec<Member>) -> GroupChange {
    GroupChange { group: group.id, expected: group.epoch, primary, members, settle: false }
}

/// Keeps the present primary if it can lead, else picks the acting member with the fewest primaries.
///
/// A surplus primary, whose replica has moved to another node, hands over first.
/// Before the epoch is settled, the primary stays: no other member may be able to lead.
fn pick_primary(
    view: &View<'_>,
    group: &Group,
    members: &[Member],
    counts: &PrimaryCounts,
) -> Option<NodeId> {
    let acting = || members.iter().filter(|member| !member.learner);
    // Only members with the current incarnation count as live, not those that merely must not leave yet.
    let live = |member: &&Member| view.member_state(member) == MemberState::Live;
    let surely = |member: &&Member| live(member) && view.has_everything(group, member.node);
    let sure = acting().any(|member| surely(&member));
    let able = |member: &&Member| if sure { surely(member) } else { live(member) };
    let wanted = view.targets.get(&group.id).map_or(0, Vec::len);
    let leaving = |node: NodeId| wanted > 0 && acting().count() > wanted && !view.is_target(group.id, node);
    let keep = group.primary.filter(|primary| {
        let is_needed =
            || acting().all(|other| leaving(other.node) || view.is_worse_primary(group, other.node));
        let stays = !(group.is_settled() && leaving(*primary)) || is_needed();
        stays && acting().filter(able).any(|member| member.node == *primary)
    });
    keep.or_else(|| {
        let wanted = |node: &NodeId| !leaving(*node) && !view.is_poor_primary(*node);
        counts.least(acting().filter(able).map(|member| member.node).filter(wanted))
    })
    .or_else(|| counts.least(acting().filter(able).map(|member| member.node)))
    .or(group.primary)
}
