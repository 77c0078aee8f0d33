//! Every decision of the Raft leader, behind one entry: [`Term`].
//!
//! The control process and the simulator feed it beats and reports, and commit the commands that it returns.
//!
//! Invariants
//! - Each term has its own lease table. A new leader starts with an empty one and the grace time.
//! - Nodes that a decision treats as gone get no lease until `on_committed`.
//! - Changes of groups and restarts of guests are dropped if such a node got a lease while they were planned.

mod claims;
mod decision;
mod freeze;
pub mod group_count;
pub mod guests;
mod homes;
mod links;
mod locks;
mod merges;
mod moves;
mod paths;
mod services;
mod upkeep;

use std::collections::BTreeSet;
use std::time::Duration;

use xsan_formats::ids::{Incarnation, MapVersion, NodeId};
use xsan_formats::proto;

use crate::lease::{Beat, Grant, Health, LeaseTable};
use crate::links::contacts::Contacts;
use crate::placement::Proposal;
use crate::placement::planner::Planner;
use crate::placement::space::Shortage;
use crate::placement::usage::Usage;
use crate::state::ClusterState;
use crate::state::command::Command;
use crate::time::BootTime;
pub use decision::Decision;
use decision::{Deciders, NewReports};
use freeze::Thaws;

/// Limit of proposals that wait for the next decision. Further ones are dropped; primaries repeat them.
const PROPOSALS_MAX: usize = 4096;
/// Groups that one command changes. Raft's heartbeats wait behind a command, also on a busy host.
pub const CHANGES_MAX: usize = 256;

/// The knowledge of a leader during one term.
pub struct Term {
    leases: LeaseTable,
    reports: NewReports,
    proposals: Vec<Proposal>,
    thaws: Thaws,
    /// `None` during a decision.
    deciders: Option<Box<Deciders>>,
    /// Results of the last plan.
    out: BTreeSet<NodeId>,
    shortage: Shortage,
    /// A lease has voided the last plan.
    was_overtaken: bool,
    /// `ClusterState::has_removed_members` in one map. Each beat needs it.
    removals: Option<(MapVersion, bool)>,
}

/// The result of a beat.
#[derive(Clone, Copy, Debug)]
pub struct BeatAnswer {
    /// The lease to answer with.
    pub grant: Option<Grant>,
    /// Whether a decision may have become due.
    pub is_news: bool,
}

impl Term {
    /// For a leader that was elected at `now`. Leases of earlier leaders may last for `grace`.
    pub fn new(now: BootTime, grace: Duration) -> Self {
        Self {
            leases: LeaseTable::new(now, grace),
            reports: NewReports::new(),
            proposals: Vec::new(),
            thaws: Thaws::default(),
            deciders: Some(Box::default()),
            out: BTreeSet::new(),
            shortage: Shortage::default(),
            was_overtaken: false,
            removals: None,
        }
    }

    /// The leases of this term.
    pub const fn leases(&self) -> &LeaseTable {
        &self.leases
    }

    /// See `Planner::out`.
    pub const fn out(&self) -> &BTreeSet<NodeId> {
        &self.out
    }

    /// See `Planner::shortage`.
    pub const fn shortage(&self) -> Shortage {
        self.shortage
    }

    /// The planner, except during a decision.
    pub fn planner(&self) -> Option<&Planner> {
        self.deciders.as_ref().map(|deciders| &deciders.planner)
    }

    /// Takes a beat. `may_grant`: a quorum has recently acknowledged this leader.
    pub fn on_beat(
        &mut self,
        now: BootTime,
        state: &ClusterState,
        beat: &Beat,
        may_grant: bool,
    ) -> BeatAnswer {
        let registered = state.registered(beat.node);
        let before = self.leases.health(now, beat.node, registered);
        let length = self.leases.on_beat(now, beat, registered, may_grant);
        self.leases.await_map(now, beat.node, state.version());
        let answer = |(incarnation, length)| Grant::answer(beat, incarnation, length, state.version());
        self.removals.take_if(|(version, _)| *version != state.version());
        let (_, has_removals) =
            *self.removals.get_or_insert_with(|| (state.version(), state.has_removed_members()));
        BeatAnswer {
            grant: beat.incarnation.zip(length).map(answer),
            is_news: before != self.leases.health(now, beat.node, registered)
                || has_removals
                || state.has_work_awaiting(beat.map_version),
        }
    }

    /// Queues proposals of primaries.
    pub fn on_proposals(&mut self, proposals: impl IntoIterator<Item = Proposal>) {
        let room = PROPOSALS_MAX.saturating_sub(self.proposals.len());
        self.proposals.extend(proposals.into_iter().take(room));
    }

    /// Records a node's report of its stores' space. Nodes repeat the report to each new leader.
    pub fn on_space(&mut self, node: NodeId, incarnation: Incarnation, report: proto::SpaceReport) {
        self.reports.insert(node, (incarnation, report));
    }

    /// Returns the freezes to thaw now. That needs no commit, so it need not wait for `decide`.
    pub fn thaws(&mut self, now: BootTime, state: &ClusterState) -> Vec<MapVersion> {
        self.thaws.due(now, state, &self.leases)
    }

    /// The space that the nodes which may serve have reported.
    ///
    /// # Panics
    /// During a decision.
    pub fn usage(&mut self, now: BootTime, state: &ClusterState) -> &Usage {
        let deciders = self.deciders.as_mut().expect("no decision is in progress");
        deciders.on_reports(std::mem::take(&mut self.reports));
        deciders.usage(now, state, &self.leases)
    }

    /// Makes a whole decision, with no beat between its steps.
    pub fn decide(
        &mut self,
        now: BootTime,
        state: &ClusterState,
        slow: &BTreeSet<NodeId>,
        contacts: &Contacts,
    ) -> Vec<Command> {
        let mut decision = self.begin_decision(now, state);
        decision.make(state, slow, contacts);
        self.end_decision(now, state, decision)
    }

    /// Begins a decision. Both later steps need the same state.
    ///
    /// # Panics
    /// The last decision has not ended.
    pub fn begin_decision(&mut self, now: BootTime, state: &ClusterState) -> Decision {
        let deciders = self.deciders.take().expect("no decision is in progress");
        let (leases, proposals) = (self.leases.clone(), std::mem::take(&mut self.proposals));
        // Nodes that come and go must not void every plan.
        if self.was_overtaken {
            let is_gone = |node: &NodeId| leases.health(now, *node, state.registered(*node)) == Health::Gone;
            self.leases.hold(state.map().nodes.keys().copied().filter(is_gone).collect());
        }
        let reports = std::mem::take(&mut self.reports);
        Decision { deciders, now, leases, reports, proposals, commands: Vec::new() }
    }

    /// Returns the commands that are due. The caller commits them in order, and then calls `on_committed`.
    pub fn end_decision(&mut self, now: BootTime, state: &ClusterState, decision: Decision) -> Vec<Command> {
        let Decision { deciders, leases, proposals, mut commands, .. } = decision;
        self.leases.set_aside(leases.aside().clone());
        let later = std::mem::replace(&mut self.proposals, proposals);
        self.on_proposals(later);
        (self.out, self.shortage) = (deciders.planner.out().clone(), deciders.planner.shortage());
        self.deciders = Some(deciders);
        let is_back = |node: &NodeId| self.leases.health(now, *node, state.registered(*node)) != Health::Gone;
        self.was_overtaken = leases.held().iter().any(is_back);
        if self.was_overtaken {
            commands.retain(|command| {
                !matches!(
                    command,
                    Command::ReconfigureGroups(_) | Command::ChangeKeepers(_) | Command::ChangeGuest(_)
                )
            });
        } else {
            self.leases.hold(leases.held().clone());
        }
        commands
    }

    /// The commands of the last decision are applied, or will never be.
    pub fn on_committed(&mut self) {
        self.leases.release();
    }
}

#[cfg(test)]
mod tests;
