//! Decides which keepers change now. Run by `planner`, for groups whose members stay as they are.
//!
//! A keeper is replaced in three steps, and the old one serves until the last:
//! 1. `space` chooses a store, which becomes the incoming keeper of the position.
//! 2. The primary fills it, and proposes the switch.
//! 3. The switch makes it the present keeper, if the group is still at the epoch of the proposal.
//!
//! Invariant: a switch never gives up a keeper for one that is known to have failed since the proposal.

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::cold::Keeper;
use xsan_formats::ids::GroupId;

use super::space::KeeperPlan;
use super::{Proposal, ProposedChange, View};
use crate::lease::Health;
use crate::state::command::{GroupChange, KeeperChange};

/// Returns at most one change for each group that is not in `taken`.
///
/// `may_balance`: a step of the balance is due.
pub fn decide(
    view: &View<'_>,
    plans: &[KeeperPlan],
    proposals: &[Proposal],
    taken: &[GroupChange],
    may_balance: bool,
) -> Vec<KeeperChange> {
    let mut changes: BTreeMap<GroupId, KeeperChange> = BTreeMap::new();
    for proposal in proposals.iter().filter(|proposal| proposal.change == ProposedChange::SwitchKeeper) {
        let Some(group) = view.state.map().groups.get(&proposal.group) else { continue };
        let is_meant = |keeper: &Keeper| {
            keeper.is_incoming
                && keeper.node == proposal.node
                && view.state.has_working_store(keeper)
                && view.nodes.get(&keeper.node).is_some_and(|node| node.health != Health::Gone)
        };
        if group.epoch == proposal.epoch && group.keepers.iter().any(is_meant) {
            changes.entry(group.id).or_insert_with(|| KeeperChange::of(group)).switch(is_meant);
        }
    }
    for plan in plans.iter().filter(|plan| may_balance || !plan.is_for_balance) {
        let group = &view.state.map().groups[&plan.group];
        // A new epoch would start the peering of an unsettled group again, so it gets no new keeper.
        let is_due = |keeper: &Keeper| group.is_settled() || group.keepers.contains(keeper);
        let keepers: Vec<Keeper> = plan.keepers.iter().copied().filter(is_due).collect();
        if keepers != group.keepers {
            changes.entry(group.id).or_insert(KeeperChange {
                group: group.id,
                expected: group.epoch,
                keepers,
            });
        }
    }
    let taken: BTreeSet<GroupId> = taken.iter().map(|change| change.group).collect();
    changes.into_values().filter(|change| !taken.contains(&change.group)).collect()
}
