//! Storage space of the hosts: their reports to the leader, and the checks of runs that are short of space.
//!
//! Checked invariants
//! - The leader starts no replica on a store that lacks the space for it.
//! - Data that clients wrote after the store's last reports does not count: the leader cannot know of it.
//! - If the hosts together have enough space, every write succeeds again soon after the last fault.

use std::collections::{BTreeMap, BTreeSet};

use xsan_control_core::state::command::GroupChange;
use xsan_dataplane::store::StoreSpace;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{GroupId, Incarnation, NodeId};
use xsan_formats::map::Member;
use xsan_formats::map::{ClusterMap, Merges};
use xsan_formats::proto::{self, PortKind};
use xsan_formats::units::PageRange;

use crate::plan::SECOND;
use crate::world::{Event, World};

/// How full the planner may plan a store, in percent.
/// Replicas that return to their store have this limit. That of other replicas is lower.
const PLANNED_PERCENT_MAX: u64 = 97;
/// Time between two attempts to write after a refusal.
const RETRY_INTERVAL: u64 = 5 * SECOND;
/// Attempts to write while replicas move to stores with free space.
const ATTEMPTS_MAX: u32 = 24;

/// A host's report about the space of its store. It is valid for one incarnation of the data process.
pub struct SpaceReport {
    node: NodeId,
    incarnation: Incarnation,
    report: proto::SpaceReport,
}

impl World {
    pub fn space_of(&self, node: NodeId) -> Option<StoreSpace> {
        let process = self.hosts[node.0 as usize - 1].process.as_ref()?;
        process.driver.stores().next().map(|store| store.space())
    }

    /// The smallest value that a store had in its last two reports.
    fn least_known(&self, node: NodeId, bytes: impl Fn(&StoreSpace) -> u64) -> Option<u64> {
        let process = self.hosts[node.0 as usize - 1].process.as_ref()?;
        process.reported_space.iter().map(bytes).min()
    }

    pub fn report_space(&mut self, host: usize) {
        if self.hosts[host].process.as_ref().is_some_and(|process| process.opens_store) {
            return;
        }
        let space = self.space_of(self.hosts[host].node);
        if let Some(space) = &space {
            self.note_fill(host, space);
        }
        if let Some((process, space)) = self.hosts[host].process.as_mut().zip(space) {
            process.reported_space.truncate(1);
            process.reported_space.push_front(space);
        }
        let Some((leader, term)) = self.control.leader.as_ref().map(|leader| (leader.host, leader.term))
        else {
            return;
        };
        let this = &self.hosts[host];
        let Some(process) =
            this.process.as_ref().filter(|_| self.net.connects(host, leader, PortKind::Control))
        else {
            return;
        };
        let (node, store, incarnation) = (this.node, this.store.0, process.incarnation);
        let Some(StoreSpace { capacity_bytes, used_bytes, replicas }) = self.space_of(node) else { return };
        let replicas =
            replicas.iter().map(|(group, bytes)| proto::ReplicaSpace { group: group.0, bytes: *bytes });
        let replicas = replicas.collect();
        let waiting = process.driver.replication.waiting_copies(this.store);
        let waiting_groups = waiting.iter().map(|group| group.0).collect();
        let stores = vec![proto::StoreSpace {
            store,
            capacity_bytes,
            used_bytes,
            replicas,
            waiting_groups,
            ..Default::default()
        }];
        let mut searched = process.driver.replication.searched();
        if self.plan.level_of_data_plane(process.map.version) < FeatureLevel::JOINT_MERGES {
            // Only the data plane has this level, and it merges one layer at a time.
            let mut seen = ClusterMap::clone(&process.map);
            seen.feature_level = FeatureLevel::FIFTH;
            let all = Merges::of(&process.map);
            let waiting = all.running().filter(|(lineage, layer, _)| !seen.is_merging(*lineage, *layer));
            searched.layers.extend(waiting.map(|(lineage, layer, _)| (lineage, layer)));
        }
        let report = proto::SpaceReport::new(stores, &searched);
        let report = Box::new(SpaceReport { node, incarnation, report });
        let latency = self.latency();
        self.after(latency, Event::Space { term, report });
    }

    pub fn on_space(&mut self, term: u64, report: SpaceReport) {
        if let Some(leader) = self.control.leader.as_mut().filter(|leader| leader.term == term) {
            leader.decisions.on_space(report.node, report.incarnation, report.report);
        }
    }

    /// Checks that the replicas started by `changes` fit into their stores.
    /// Data that running copies still bring to a store counts as used.
    ///
    /// Only nodes that have `reported` their space are checked.
    /// A node that has just returned gets its replicas back before its first report.
    pub fn check_room(&mut self, changes: &[GroupChange], reported: &BTreeSet<NodeId>) {
        let state = self.control.state.clone();
        let map = state.map();
        let is_started = |change: &GroupChange, learner: &Member| {
            let group = &map.groups[&change.group];
            learner.learner && group.replicas().all(|member| member.node != learner.node)
        };
        let started = changes.iter().flat_map(|change| {
            let learners = change.members.iter().filter(|learner| is_started(change, learner));
            learners.map(|learner| (change.group, learner.node))
        });
        let mut arriving: BTreeMap<NodeId, Vec<GroupId>> = BTreeMap::new();
        started.for_each(|(group, node)| arriving.entry(node).or_default().push(group));
        for (node, started) in arriving.into_iter().filter(|(node, _)| reported.contains(node)) {
            let Some(own) = self.space_of(node) else { continue };
            let of = |space: &StoreSpace, group: &GroupId| {
                let found = space.replicas.iter().find(|(other, _)| other == group);
                found.map_or(0, |(_, bytes)| *bytes)
            };
            // The node may have freed old replicas since its last reports.
            let reports = self.hosts[node.0 as usize - 1].process.iter().flat_map(|p| &p.reported_space);
            let reports: Vec<&StoreSpace> = reports.collect();
            let held = |group: &GroupId| {
                reports.iter().map(|space| of(space, group)).max().unwrap_or_else(|| of(&own, group))
            };
            let bytes = |group: &GroupId| {
                let acting = map.groups[group].acting();
                let sizes =
                    acting.filter_map(|member| self.least_known(member.node, |space| of(space, group)));
                sizes.max().unwrap_or(0)
            };
            let is_new = |group: &GroupId| 2 * held(group) < bytes(group);
            if !started.iter().any(is_new) {
                continue;
            }
            // A group that waits for a member still lists the learner of a dead process, which receives nothing.
            let present = map.nodes[&node].data.as_ref().map(|data| data.incarnation);
            let planner = self.control.leader.as_ref().and_then(|leader| leader.decisions.planner());
            let is_given_up = |group: GroupId, learner: &Member| {
                Some(learner.incarnation) != present
                    && planner.is_some_and(|planner| planner.has_no_place_for(group, node))
            };
            let learns = map.groups.values().filter(|group| {
                group.learners().any(|learner| learner.node == node && !is_given_up(group.id, learner))
            });
            let all = learns.map(|group| &group.id).chain(&started);
            let missing: u64 = all.map(|group| bytes(group).saturating_sub(held(group))).sum();
            let capacity_bytes = own.capacity_bytes;
            let used_bytes = self.least_known(node, |space| space.used_bytes).unwrap_or(own.used_bytes);
            // A group without enough members for I/O may fill the store.
            let stopped = |group: &GroupId| {
                let min_replicas = map.pools[&group.pool()].min_replicas;
                map.groups[group].acting().count() < usize::from(min_replicas)
            };
            let percent_max = if started.iter().any(stopped) { 100 } else { PLANNED_PERCENT_MAX };
            if (used_bytes + missing) * 100 > capacity_bytes * percent_max {
                self.ledger.violation = Some(format!(
                    "the planner starts replicas of {started:?} on node {node}, \
                     which uses {used_bytes} of {capacity_bytes} bytes and still has to receive {missing}"
                ));
                return;
            }
        }
    }

    /// Checks that writes to all blocks succeed once replicas have moved to stores with free space.
    pub fn check_writes_accepted(&mut self) -> Result<(), String> {
        if !self.plan.tight && self.plan.crowded.is_none() {
            return Ok(());
        }
        for _ in 0..ATTEMPTS_MAX {
            self.ledger.settle();
            let failed = self.ledger.failed;
            for block in 0..self.plan.blocks {
                let host = self.random_host();
                let write = self.page_write(host, block, PageRange::new(0, 1), false);
                let write = write.ok_or("a client gets no buffer on an idle cluster")?;
                self.submit_operation(None, host, write);
                self.run_until(60 * SECOND, |world| world.gateways.oldest().is_none())?;
            }
            if self.ledger.failed == failed {
                return self.run_until(crate::world::SETTLE_MAX, Self::is_quiet);
            }
            self.run_for(self.now + RETRY_INTERVAL)?;
        }
        let spaces: Vec<StoreSpace> =
            self.present().filter_map(|host| self.space_of(self.hosts[host].node)).collect();
        Err(format!("writes are refused although the hosts together have enough space: {spaces:?}"))
    }
}
