//! Memory bounds: entries that learners need must leave buffers to clients.
//!
//! A primary keeps acknowledged entries for learners that lack them. A learner holds entries that its own
//! device has not taken. Beyond these bounds, learners start again or send less.

use xsan_formats::error::Code;
use xsan_formats::ids::GroupId;
use xsan_formats::mutation::Mutation;

use super::Replication;
use super::action::Action;
use super::context::{Context, Stores};
use super::group::{self, Group};
use super::primary::{Learner, LearnerFilter};
use crate::store::Withdrawn;

/// Entries kept for late learners may take the shard's memory divided by this number.
/// The same bound holds for entries that late learners on this shard have not journaled.
pub(super) const LATE_PART: usize = 16;
/// The same divisor for learners that are up to date. Such a learner is slow, or will soon be an acting member.
const UP_TO_DATE_PART: usize = 8;

impl Replication {
    /// Gives up learners whose entries take more than their part of the memory.
    pub(super) fn bound_all_retained(&mut self, stores: &dyn Stores, now_ns: u64, out: &mut Vec<Action>) {
        let (_, arena) = self.shared.pool.arena();
        self.bound_retained(arena / LATE_PART, Learner::is_late, stores, now_ns, out);
        let up_to_date: LearnerFilter = |learner, _| learner.has_everything();
        self.bound_retained(arena / UP_TO_DATE_PART, up_to_date, stores, now_ns, out);
    }

    /// Clients wait for a learner that is neither late nor complete, as they do for a member.
    /// It would never catch up if it had to start again. So the filters leave such learners out.
    pub(super) fn bound_retained(
        &mut self,
        bound: usize,
        selected: LearnerFilter,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
    ) {
        let mut groups = Vec::new();
        // Every group with learners is ticking.
        for id in self.shared.ticking.iter() {
            if let Some(Group::Primary(primary)) = self.groups.get(id) {
                groups.extend(primary.retains_for(now_ns, selected).map(|bytes| (bytes, *id)));
            }
        }
        let mut total: usize = groups.iter().map(|(bytes, _)| bytes).sum();
        groups.sort_unstable();
        while total > bound
            && !Mutation::KeptWithoutBound.is_on()
            && let Some((bytes, id)) = groups.pop()
        {
            total -= bytes;
            self.with_primary(id, stores, now_ns, out, |primary, context| {
                primary.give_up_learners(context, selected);
            });
        }
    }

    /// Withdraws entries of late learners on this shard, unless the store has submitted them to the device.
    /// These actions must be the last of a call, because a later action could rely on a withdrawn entry.
    pub(super) fn bound_learned(&mut self, bound: usize, now_ns: u64, out: &mut Vec<Action>) {
        let (mut total, mut late) = (0, Vec::new());
        // Every group that holds entries is ticking.
        for id in self.shared.ticking.iter() {
            let Some(Group::Follower(follower)) = self.groups.get(id) else { continue };
            let Some((bytes, is_late)) = follower.learner_holds(now_ns) else { continue };
            total += bytes;
            if is_late && bytes > 0 {
                late.push(Action::Withdraw { store: follower.replica.store, group: *id });
            }
        }
        if total > bound {
            out.append(&mut late);
        }
    }

    /// The stores have withdrawn entries and units.
    /// The caller must report this before any other call, because groups and stores disagree until then.
    pub fn on_withdrawn(
        &mut self,
        withdrawn: Vec<(GroupId, Withdrawn)>,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
    ) {
        for (id, Withdrawn { last, pushes }) in withdrawn {
            for token in pushes {
                let mut context = Context { shared: &mut self.shared, stores, now_ns, out };
                group::answer_push(&mut context, token, Some(Code::Busy));
            }
            self.with(id, stores, now_ns, out, |group, context| match group {
                Group::Follower(follower) => follower.on_withdrawn(context, last),
                Group::Primary(_) => unreachable!("only learners withdraw entries"),
            });
        }
    }
}
