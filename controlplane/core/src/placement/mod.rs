//! Placement: which nodes and stores hold the replicas of each group, and which replica is primary.
//!
//! The Raft leader decides this from the cluster's state and the health of the nodes.
//! `leader::Term` runs `planner`, which calls the pure functions of the other modules:
//! - `decide` makes changes that are due now, such as replacing a dead member.
//! - `maintenance` makes changes that an operator asked for.
//! - `balance` moves primaries and replicas while all groups are healthy.
//! - `space` chooses where replicas belong; below feature level `SPACE`, `xsan_formats::placement` does.
//! - `keepers` replaces the stores that hold the fragments of cold data, as `space` has planned.
//! - `reach` and `isolate` work around broken links, and `rooms` around one between two rooms.
//! - `slow` decides which nodes are far slower than their peers.
//!
//! Invariants
//! - A member that may still act as primary stays in the acting set.
//! - An epoch is not settled while a member that it has removed may still serve local reads.
//! - An acting set below `min_replicas` is made only from members that hold every acknowledged write.
//! - The former acting set stays the source of the data until all journals of the new set are complete.
//!
//! Source: Lin et al., "PacificA: Replication in Log-Based Distributed Storage Systems", 2008.

pub mod balance;
pub mod decide;
pub mod isolate;
pub mod keepers;
pub mod maintenance;
pub mod planner;
pub mod reach;
pub mod reports;
pub mod rooms;
pub mod slow;
pub mod space;
pub mod usage;
mod view;

pub use view::{MemberState, NodeView, PrimaryCounts, View};

use std::collections::{BTreeMap, HashMap};

use xsan_formats::ids::{Epoch, GroupId, MapVersion, NodeId};
use xsan_formats::placement::Replica;

use crate::time::BootTime;
use crate::timing::SHORT_FOR;

/// The replicas that each group should have, the preferred primary first.
pub type Targets = HashMap<GroupId, Vec<Replica>>;

/// A change of a group that its primary asks for. It is valid for one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proposal {
    pub group: GroupId,
    pub epoch: Epoch,
    pub node: NodeId,
    pub change: ProposedChange,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposedChange {
    /// The learner has every write of the group and can join the acting set.
    Promote,
    /// The member does not answer, or makes no progress.
    /// The primary asks to make it a learner, which needs `min_replicas` other acting members.
    /// A primary that names itself hands over to another member.
    Demote,
    /// Like `Demote`, but the member's port has not answered a probe. The primary itself may be cut off.
    /// From level `GUARDS` on, `reach` decides for all groups instead.
    DemoteUnreached,
    /// The member's journal has diverged from the group's, so the member becomes a learner.
    /// The other members hold all data of the group, so an exclusion needs no minimum of acting members.
    Exclude,
    /// The member's journal has entries that the primary lacks and cannot fetch: the member becomes primary.
    Lead,
    /// The learner lacks entries that the primary no longer keeps.
    /// The learner must start its resync again, which takes a new epoch.
    Renew,
    /// Every acting member's journal has all entries that any member had when the epoch began.
    /// The former acting set is dropped.
    Settle,
    /// The incoming keeper on the node has all its fragments, and replaces the present keeper of its position.
    SwitchKeeper,
}

/// State that the controller keeps between decisions, for one term of leadership.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// When each group began to wait for members to come back, and in which epoch.
    pub waiting: BTreeMap<GroupId, (Epoch, BootTime)>,
    /// When a demotion was last refused in a group, because too few acting members would remain.
    pub refused_demotions: BTreeMap<GroupId, BootTime>,
    /// The primaries that have asked to hand over while some link was distrusted, and when.
    pub handed_over: BTreeMap<GroupId, (NodeId, BootTime)>,
    /// The groups whose epochs are not settled.
    pub settling: BTreeMap<GroupId, Settling>,
    /// When all groups became healthy.
    pub healthy_since: Option<BootTime>,
    /// When changes for balance were last made.
    pub balanced_at: BootTime,
}

/// An epoch that is not settled.
#[derive(Clone, Copy, Debug)]
pub struct Settling {
    pub epoch: Epoch,
    /// The first map in which this leader has seen it.
    pub since: MapVersion,
    /// The primary has asked to settle it.
    pub is_proposed: bool,
}

impl Memory {
    /// Whether the plan made at `now` left nothing that becomes due with time.
    ///
    /// That plan must have checked the balance, which happens once a second while all groups are healthy.
    /// Or it has found a group that is not healthy, which only another input changes.
    pub fn is_settled(&self, now: BootTime) -> bool {
        let is_idle = self.waiting.is_empty() && self.refused_demotions.is_empty();
        is_idle && self.handed_over.is_empty() && (self.balanced_at == now || self.healthy_since.is_none())
    }

    /// Whether a demotion was refused so recently that the group needs every replica it has.
    pub fn needs_every_replica(&self, now: BootTime, group: GroupId) -> bool {
        self.refused_demotions.get(&group).is_some_and(|refused| now.since(*refused) < SHORT_FOR)
    }
}

#[cfg(test)]
mod tests;
