//! Every decision of the Raft leader, behind one entry: [`Term`].
//!
//! The control process and the simulator feed it beats and reports, and commit the commands that it returns.
//!
//! Invariants
//! - Each term has its own lease table. A new leader starts with an empty one and the grace time.
//! - Nodes that a decision treats as gone get no lease until `on_committed`.

mod claims;
mod freeze;
pub mod group_count;
mod homes;
mod links;
mod locks;
mod merges;
mod moves;
mod services;
mod upkeep;

use std::collections::BTreeSet;
use std::time::Duration;

use xsan_protocol::ids::{Incarnation, MapVersion, NodeId};
use xsan_protocol::proto;

use crate::lease::{Beat, Grant, Health, LeaseTable};
use crate::links::contacts::Contacts;
use crate::placement::Proposal;
use crate::placement::planner::Planner;
use crate::placement::reach::Reach;
use crate::placement::reports::SpaceReports;
use crate::placement::usage::Usage;
use crate::state::ClusterState;
use crate::state::command::{Command, Detach};
use crate::time::BootTime;
use claims::Claims;
use freeze::{Freezes, Thaws};
use group_count::GroupCounts;
use homes::Homes;
use links::Links;
use locks::LockClaims;
use merges::Merges;
use services::Services;
use upkeep::Upkeep;

/// Limit of proposals that wait for the next decision. Further ones are dropped; primaries repeat them.
const PROPOSALS_MAX: usize = 4096;
/// Groups that one command changes. Raft refuses a command of more than 1 MiB, and a rack may be in 16,384 groups.
pub const CHANGES_MAX: usize = 2048;

/// The knowledge of a leader during one term.
pub struct Term {
    leases: LeaseTable,
    reports: SpaceReports,
    proposals: Vec<Proposal>,
    planner: Planner,
    /// `None` until the first decision. Only then does the leader have the state of all earlier terms.
    freezes: Option<Freezes>,
    thaws: Thaws,
    claims: Claims,
    lock_claims: LockClaims,
    links: Links,
    homes: Homes,
    group_counts: GroupCounts,
    merges: Merges,
    services: Services,
    upkeep: Upkeep,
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
            reports: SpaceReports::default(),
            proposals: Vec::new(),
            planner: Planner::default(),
            freezes: None,
            thaws: Thaws::default(),
            claims: Claims::default(),
            lock_claims: LockClaims::default(),
            links: Links::default(),
            homes: Homes::default(),
            group_counts: GroupCounts::default(),
            merges: Merges::default(),
            services: Services::default(),
            upkeep: Upkeep::default(),
            removals: None,
        }
    }

    /// The leases of this term.
    pub const fn leases(&self) -> &LeaseTable {
        &self.leases
    }

    /// The results of the last plan.
    pub const fn planner(&self) -> &Planner {
        &self.planner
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
        self.reports.on_report(node, incarnation, report);
    }

    /// Returns the freezes to thaw now. That needs no commit, so it need not wait for `decide`.
    pub fn thaws(&mut self, now: BootTime, state: &ClusterState) -> Vec<MapVersion> {
        self.thaws.due(now, state, &self.leases)
    }

    /// The space that the nodes which may serve have reported.
    pub fn usage(&mut self, now: BootTime, state: &ClusterState) -> &Usage {
        self.reports.usage(|node| serving(now, state, &self.leases, node))
    }

    /// Returns the commands that are due. The caller commits them in order, and then calls `on_committed`.
    ///
    /// `slow` are the nodes that are far slower than their peers.
    pub fn decide(
        &mut self,
        now: BootTime,
        state: &ClusterState,
        slow: &BTreeSet<NodeId>,
        contacts: &Contacts,
    ) -> Vec<Command> {
        // Such a leader would take the healthy nodes for dead, and leave the only copies on its own.
        if self.leases.is_cut_off(now, state) {
            return Vec::new();
        }
        // Clients wait for these, and a plan takes time.
        if let Some(command) = self.end_wait(now, state) {
            return vec![command];
        }
        let has_lease =
            |node: &NodeId| self.leases.health(now, *node, state.registered(*node)) != Health::Gone;
        let leased = state.map().nodes.keys().copied().filter(has_lease).collect();
        let (failing, unable) = (contacts.failing(now, state), self.planner.handed_over());
        let reach = Reach::new(state, contacts.own(), failing, leased, unable);
        if let Some(command) = self.links.decide(now, state, contacts, &reach, self.planner.out()) {
            return vec![command];
        }
        let service = self.services.decide(now, state, &self.leases, &reach);
        self.planner.set_reach(reach);
        let proposals = std::mem::take(&mut self.proposals);
        let usage = self.reports.usage(|node| serving(now, state, &self.leases, node));
        let changes = self.planner.plan(now, state, &mut self.leases, &proposals, slow, usage);
        let changes = changes
            .chunks(CHANGES_MAX)
            .map(|part| Command::ReconfigureGroups(part.iter().cloned().collect()));
        let keepers = self.planner.keeper_changes().chunks(CHANGES_MAX);
        let keepers = keepers.map(|part| Command::ChangeKeepers(part.iter().cloned().collect()));
        let mut commands = Vec::from_iter(changes.chain(keepers));
        let move_home = self.homes.decide(now, state, usage);
        let group_count = self.group_counts.decide(now, state, usage);
        let detach = self.detach_from_node_marked_out(now, state);
        commands.extend(
            [service, detach, self.continue_work(now, state), move_home, group_count].into_iter().flatten(),
        );
        commands
    }

    /// The commands of the last decision are applied, or will never be.
    pub fn on_committed(&mut self) {
        self.leases.release();
    }

    /// Ends a request for snapshots, an open of a volume or a claim of locks.
    /// They end when all nodes know the map, or when they take too long.
    fn end_wait(&mut self, now: BootTime, state: &ClusterState) -> Option<Command> {
        let freezes = self.freezes.get_or_insert_with(|| Freezes::new(state));
        freezes
            .decide(now, state, &self.leases)
            .or_else(|| self.claims.decide(now, state, &self.leases))
            .or_else(|| self.lock_claims.decide(now, state, &self.leases))
    }

    /// Brings long work one step forward.
    fn continue_work(&mut self, now: BootTime, state: &ClusterState) -> Option<Command> {
        let searched = |node, lineage| self.reports.searched(node, state.registered(node), lineage);
        moves::decide(now, state, &self.leases, searched)
            .or_else(|| self.merges.decide(state, searched))
            .or_else(|| self.upkeep.decide(now, state, searched))
    }

    /// Detaches one volume from a node that is marked out.
    /// An attached volume cannot be deleted, and a node with attached volumes cannot be removed.
    ///
    /// Clients that are still connected to such a node have to connect again when it returns.
    fn detach_from_node_marked_out(&self, now: BootTime, state: &ClusterState) -> Option<Command> {
        // A node that opens its stores is still marked out, but its gateways serve.
        let is_gone =
            |node: &&NodeId| self.leases.health(now, **node, state.registered(**node)) == Health::Gone;
        self.planner.out().iter().filter(is_gone).find_map(|&node| {
            let incarnation = state.registered(node)?;
            state.map().volumes.values().find_map(|volume| {
                Some(Command::Detach(Detach {
                    volume: volume.id.0,
                    node: node.0,
                    incarnation: incarnation.0,
                    name: volume.token_for(node)?.0,
                    is_forced: true,
                }))
            })
        })
    }
}

/// The incarnation of a node's data process, unless its replicas surely do not serve.
fn serving(now: BootTime, state: &ClusterState, leases: &LeaseTable, node: NodeId) -> Option<Incarnation> {
    state.registered(node).filter(|_| leases.replica_health(now, node, state) != Health::Gone)
}
