//! Changes of groups: each is a compare-and-set on the epoch of its group.
//!
//! A batch applies each change independently of the others.
//! `Group::former` keeps the last settled acting set until the new epoch is settled.
//! `Group::dropped` keeps members that joined since that epoch and no longer act.

mod table;

use std::collections::BTreeSet;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{BootId, Incarnation, NodeId};
use xsan_formats::limits::REPLICAS_MAX;
use xsan_formats::map::{Group, Member};
use xsan_formats::mutation::Mutation;

use super::command::{DataFlushed, GroupChange, ReconfigureGroups, Reply};
use super::error::StateError;
use super::{ClusterState, Departure, Touched};
pub use table::Histories;

impl ClusterState {
    /// Applies the changes of a batch whose group is still at the expected epoch.
    pub(super) fn reconfigure_groups(
        &mut self,
        command: &ReconfigureGroups,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let mut changed = 0;
        let mut refused = 0;
        let (mut emptied, mut damaged) = (BTreeSet::new(), BTreeSet::new());
        for change in command.changes.iter().map(GroupChange::from) {
            let (empties, leaves_damaged) = (self.empties(&change), self.leaves_only_damaged(&change));
            match self.reconfigure_one(&change, touched) {
                Ok(true) => {
                    changed += 1;
                    emptied.extend(empties.then_some(change.group));
                    damaged.extend((leaves_damaged && !empties).then_some(change.group));
                }
                Ok(false) => refused += 1,
                Err(error) => {
                    // A bug in the leader. Every node refuses the change alike, so the states stay equal.
                    tracing::error!(code = error.code().number(), "group change refused: {error}");
                    refused += 1;
                }
            }
        }
        self.on_emptied(&emptied, touched);
        self.on_incomplete(&damaged, touched);
        Ok(Reply::Groups { changed, refused })
    }

    fn reconfigure_one(&mut self, change: &GroupChange, touched: &mut Touched) -> Result<bool, StateError> {
        self.check_change(change)?;
        let version = self.next_version();
        let has_lost = self.feature_level() >= FeatureLevel::LOSS_MARKS && self.have_all_lost(change);
        let group = self.map.groups.get_mut(&change.group).expect("checked above");
        if group.epoch != change.expected {
            return Ok(false);
        }
        if change.settle {
            group.former.clear();
            group.dropped.clear();
            touched.groups.insert(change.group);
            return Ok(true);
        }
        let promoted: Vec<Member> = change
            .members
            .iter()
            .filter(|member| !member.learner && !member.damaged)
            .filter(|member| group.learners().any(|learner| learner.node == member.node))
            .copied()
            .collect();
        if group.primary != change.primary {
            self.histories.on_takeover(change.group, version);
        }
        let identity = |member: &Member| (member.node, member.store, member.incarnation);
        let before: BTreeSet<_> = group.acting().map(identity).collect();
        let after = change.members.iter().filter(|member| !member.learner).map(identity).collect();
        if !group.is_settled() {
            let acts = |member: &&Member| {
                change.members.iter().any(|m| !m.learner && (m.node, m.store) == (member.node, member.store))
            };
            group.dropped = group.newcomers().filter(|member| !acts(member)).copied().collect();
            if Mutation::NewcomersForgotten.is_on() {
                group.dropped.clear();
            }
        } else if before != after {
            group.former = group.acting().copied().collect();
        }
        if has_lost {
            group.lost_in = version;
        }
        group.epoch = group.epoch.next();
        group.primary = change.primary;
        // The change may have been planned before a member was marked as possibly lacking writes.
        // So the mark, boot id 0, is kept.
        let may_lack: BTreeSet<_> =
            group.replicas().filter(|member| member.boot_id == BootId(0)).map(identity).collect();
        group.members.clone_from(&change.members);
        for member in group.members.iter_mut().filter(|member| may_lack.contains(&identity(member))) {
            member.boot_id = BootId(0);
        }
        touched.groups.insert(change.group);
        for replica in &promoted {
            self.clear_damage(replica, change.group, touched);
        }
        Ok(true)
    }

    /// Whether each holder of the group was given up, or may have lost unflushed writes in a restart.
    fn have_all_lost(&self, change: &GroupChange) -> bool {
        self.map.groups[&change.group].holders().all(|holder| {
            let data = self.map.nodes.get(&holder.node).and_then(|node| node.data.as_ref());
            let is_damaged = holder.damaged || self.nodes.is_damaged(holder.node, change.group);
            let stays = change.members.iter().any(|member| member.node == holder.node);
            let acts = change.members.iter().any(|member| member.store == holder.store && !member.learner);
            let is_flushed = acts
                && holder.boot_id != BootId(0)
                && self.nodes.has_flushed(holder.node, holder.incarnation);
            self.nodes.departure(holder.node) == Departure::Lost && !stays
                || data.is_some_and(|data| {
                    data.incarnation != holder.incarnation
                        && (data.boot_id != holder.boot_id && !is_flushed || is_damaged)
                })
        })
    }

    /// Records a clean stop, after which a boot of the host loses no write.
    pub(super) fn data_flushed(
        &mut self,
        command: &DataFlushed,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let node = NodeId(command.node);
        // Groups that did not serve between two clean stops still need the record of the first.
        let is_stopped = |holder: &Member| holder.node == node && holder.incarnation.0 == command.incarnation;
        let is_due = self.feature_level() >= FeatureLevel::GUARDS
            && self.map.groups.values().any(|group| group.holders().any(is_stopped));
        self.node(node)?;
        if is_due {
            self.nodes.set_flushed(node, Incarnation(command.incarnation), touched);
        }
        Ok(Reply::Done)
    }

    fn check_change(&self, change: &GroupChange) -> Result<(), StateError> {
        let invalid = |problem| Err(StateError::GroupInvalid { group: change.group, problem });
        let Some(pool) = self.map.pools.get(&change.group.pool()) else {
            return invalid("its pool does not exist");
        };
        if !self.map.groups.contains_key(&change.group) {
            return invalid("it does not exist");
        }
        let nodes: BTreeSet<_> = change.members.iter().map(|member| member.node).collect();
        if nodes.len() != change.members.len() {
            return invalid("two members are on one node");
        }
        if !nodes.iter().all(|node| self.map.nodes.contains_key(node)) {
            return invalid("a member is on a node outside the cluster");
        }
        let acting: Vec<_> = change.members.iter().filter(|member| !member.learner).collect();
        if acting.is_empty() || acting.len() > REPLICAS_MAX.max(usize::from(pool.replica_count)) + 1 {
            return invalid("the acting set is empty or too large");
        }
        match change.primary {
            Some(primary) if acting.iter().any(|member| member.node == primary) => Ok(()),
            _ => invalid("the primary is not an acting member"),
        }
    }

    /// Inserts a group of a new pool.
    pub(super) fn insert_group(&mut self, group: Group, touched: &mut Touched) {
        self.histories.on_takeover(group.id, self.next_version());
        touched.groups.insert(group.id);
        self.map.groups.insert(group.id, group);
    }
}
