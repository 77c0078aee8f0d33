//! One decision of the leader: the commands that are due, by a copy of the leases.
//!
//! A plan for thousands of groups takes a while, so it does not borrow `Term`, which answers beats meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::ids::{Incarnation, NodeId};
use xsan_formats::proto;

use super::CHANGES_MAX;
use super::claims::Claims;
use super::freeze::Freezes;
use super::group_count::GroupCounts;
use super::guests::Restarts;
use super::homes::Homes;
use super::links::Links;
use super::locks::LockClaims;
use super::merges::Merges;
use super::services::Services;
use super::upkeep::Upkeep;
use super::{moves, paths};
use crate::lease::{Health, LeaseTable};
use crate::links::contacts::Contacts;
use crate::placement::Proposal;
use crate::placement::planner::Planner;
use crate::placement::reach::Reach;
use crate::placement::reports::SpaceReports;
use crate::placement::rooms;
use crate::placement::usage::Usage;
use crate::state::ClusterState;
use crate::state::command::{Command, Detach};
use crate::time::BootTime;

/// The reports of space that no decision has seen yet.
pub(super) type NewReports = BTreeMap<NodeId, (Incarnation, proto::SpaceReport)>;

/// A decision between `Term::begin_decision` and `Term::end_decision`.
pub struct Decision {
    pub(super) deciders: Box<Deciders>,
    pub(super) now: BootTime,
    pub(super) leases: LeaseTable,
    pub(super) reports: NewReports,
    /// The plan takes them. They stay if the decision ends before it.
    pub(super) proposals: Vec<Proposal>,
    pub(super) commands: Vec<Command>,
}

impl Decision {
    /// `slow` are the nodes that are far slower than their peers.
    pub fn make(&mut self, state: &ClusterState, slow: &BTreeSet<NodeId>, contacts: &Contacts) {
        self.deciders.on_reports(std::mem::take(&mut self.reports));
        self.leases.set_aside(rooms::without_lease(self.now, state, contacts));
        self.commands =
            self.deciders.decide(self.now, state, &mut self.leases, &mut self.proposals, slow, contacts);
        if !self.leases.is_cut_off(self.now, state) {
            self.commands.extend(paths::decide(self.now, state, &self.leases));
            self.commands.extend(self.deciders.restarts.decide(self.now, state, &mut self.leases, contacts));
        }
    }
}

/// The memory of the decisions of one term.
#[derive(Default)]
pub(super) struct Deciders {
    reports: SpaceReports,
    pub planner: Planner,
    /// `None` until the first decision. Only then does the leader have the state of all earlier terms.
    freezes: Option<Freezes>,
    claims: Claims,
    lock_claims: LockClaims,
    links: Links,
    homes: Homes,
    restarts: Restarts,
    group_counts: GroupCounts,
    merges: Merges,
    services: Services,
    upkeep: Upkeep,
}

impl Deciders {
    pub fn on_reports(&mut self, reports: NewReports) {
        for (node, (incarnation, report)) in reports {
            self.reports.on_report(node, incarnation, report);
        }
    }

    /// The space that the nodes which may serve have reported.
    pub fn usage(&mut self, now: BootTime, state: &ClusterState, leases: &LeaseTable) -> &Usage {
        self.reports.usage(|node| serving(now, state, leases, node))
    }

    fn decide(
        &mut self,
        now: BootTime,
        state: &ClusterState,
        leases: &mut LeaseTable,
        proposals: &mut Vec<Proposal>,
        slow: &BTreeSet<NodeId>,
        contacts: &Contacts,
    ) -> Vec<Command> {
        self.merges.follow(state);
        // Such a leader would take the healthy nodes for dead, and leave the only copies on its own.
        if leases.is_cut_off(now, state) {
            return Vec::new();
        }
        // Clients wait for these, and a plan takes time.
        if let Some(command) = self.end_wait(now, state, leases) {
            return vec![command];
        }
        let has_lease = |node: &NodeId| leases.health(now, *node, state.registered(*node)) != Health::Gone;
        let leased = state.map().nodes.keys().copied().filter(has_lease).collect();
        let (failing, unable) = (contacts.failing(now, state), self.planner.handed_over());
        let reach = Reach::new(state, contacts.own(), failing, leased, unable);
        if let Some(command) = self.links.decide(now, state, contacts, &reach, self.planner.out()) {
            return vec![command];
        }
        let service = self.services.decide(now, state, leases, &reach);
        self.planner.set_reach(reach);
        let usage = self.reports.usage(|node| serving(now, state, leases, node));
        let changes = self.planner.plan(now, state, leases, &std::mem::take(proposals), slow, usage);
        let changes = changes
            .chunks(CHANGES_MAX)
            .map(|part| Command::ReconfigureGroups(part.iter().cloned().collect()));
        let keepers = self.planner.keeper_changes().chunks(CHANGES_MAX);
        let keepers = keepers.map(|part| Command::ChangeKeepers(part.iter().cloned().collect()));
        let mut commands = Vec::from_iter(changes.chain(keepers));
        let move_home = self.homes.decide(now, state, usage);
        let group_count = self.group_counts.decide(now, state, usage);
        let detach = self.detach_from_node_marked_out(now, state, leases);
        commands.extend(
            [service, detach, self.continue_work(now, state, leases), move_home, group_count]
                .into_iter()
                .flatten(),
        );
        commands
    }

    /// Ends a request for snapshots, an open of a volume or a claim of locks.
    /// They end when all nodes know the map, or when they take too long.
    fn end_wait(&mut self, now: BootTime, state: &ClusterState, leases: &LeaseTable) -> Option<Command> {
        let freezes = self.freezes.get_or_insert_with(|| Freezes::new(state));
        freezes
            .decide(now, state, leases)
            .or_else(|| self.claims.decide(now, state, leases))
            .or_else(|| self.lock_claims.decide(now, state, leases))
    }

    /// Brings long work one step forward.
    fn continue_work(&mut self, now: BootTime, state: &ClusterState, leases: &LeaseTable) -> Option<Command> {
        let of_layer =
            |node, lineage, layer| self.reports.searched(node, state.registered(node), lineage, layer);
        let searched = |node, lineage| of_layer(node, lineage, None);
        moves::decide(now, state, leases, searched)
            .or_else(|| self.merges.decide(state, of_layer))
            .or_else(|| self.upkeep.decide(now, state, searched))
    }

    /// Detaches one volume from a node that is marked out.
    /// An attached volume cannot be deleted, and a node with attached volumes cannot be removed.
    ///
    /// Clients that are still connected to such a node have to connect again when it returns.
    fn detach_from_node_marked_out(
        &self,
        now: BootTime,
        state: &ClusterState,
        leases: &LeaseTable,
    ) -> Option<Command> {
        // A node that opens its stores is still marked out, but its gateways serve.
        let is_gone = |node: &&NodeId| leases.health(now, **node, state.registered(**node)) == Health::Gone;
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
