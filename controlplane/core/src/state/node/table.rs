//! The records of nodes beside the map: votes, maintenance, departures, damage and recoveries.
//!
//! Changed by the commands in `node`, `maintenance` and `recovery`. Knows no group's members and no volume.
//!
//! Invariants
//! - Exactly the nodes of the map have a record.
//! - A recovery is never forgotten.

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::ids::{GroupId, Incarnation, NodeId};
use xsan_formats::map::{ClusterMap, Node};
use xsan_formats::proto::{self, LogPosition, NodeRecord, Voting};

use crate::state::Touched;
use crate::state::error::StateError;
use crate::state::image::{ImageError, Key};
use crate::state::invariants::{Checked, rules_of};

/// Whether a node is being removed from the cluster, and how.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Departure {
    #[default]
    Stays,
    /// The node is removed once its replicas have moved to other nodes.
    Leaving,
    /// The node is dead and does not return. Data that only this node held is lost.
    Lost,
}

impl From<Departure> for proto::Departure {
    fn from(departure: Departure) -> Self {
        match departure {
            Departure::Stays => Self::Stays,
            Departure::Leaving => Self::Leaving,
            Departure::Lost => Self::Lost,
        }
    }
}

impl Departure {
    /// The number for a message field.
    pub fn to_message(self) -> i32 {
        proto::Departure::from(self).into()
    }

    /// `None` if a newer release wrote the number.
    pub fn from_number(number: i32) -> Option<Self> {
        Some(match proto::Departure::try_from(number).ok()? {
            proto::Departure::Stays => Self::Stays,
            proto::Departure::Leaving => Self::Leaving,
            proto::Departure::Lost => Self::Lost,
        })
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Record {
    instance: u64,
    /// Groups whose records the registered incarnation of its data process has lost.
    damaged: BTreeSet<GroupId>,
    maintenance: bool,
    departure: Departure,
    pool_server: u64,
    voting: Voting,
    /// The end of the log from which the cluster was recovered without this node.
    fenced_at: Option<LogPosition>,
    /// `fenced_at` before the node rejoined. A node that was interrupted asks again.
    rejoined_at: Option<LogPosition>,
    /// The last incarnation that flushed all stores when it stopped. 0: none.
    flushed: u64,
    /// `storage.default_replica_count` of its configuration. 0: none.
    written_replica_count: u32,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Nodes {
    records: BTreeMap<NodeId, Record>,
    voters: BTreeSet<NodeId>,
    former_clusters: Vec<u64>,
}

impl Nodes {
    fn read<T: Default>(&self, node: NodeId, field: impl FnOnce(&Record) -> T) -> T {
        self.records.get(&node).map(field).unwrap_or_default()
    }

    /// The random number of the node's data directory.
    pub fn instance(&self, node: NodeId) -> u64 {
        self.read(node, |record| record.instance)
    }

    pub fn votes(&self, node: NodeId) -> bool {
        self.voters.contains(&node)
    }

    /// The operator's choice about the vote of a node.
    pub fn voting(&self, node: NodeId) -> Voting {
        self.read(node, |record| record.voting)
    }

    /// `storage.default_replica_count` of its configuration. 0: none.
    pub fn written_replica_count(&self, node: NodeId) -> u32 {
        self.read(node, |record| record.written_replica_count)
    }

    pub fn is_in_maintenance(&self, node: NodeId) -> bool {
        self.read(node, |record| record.maintenance)
    }

    pub fn departure(&self, node: NodeId) -> Departure {
        self.read(node, |record| record.departure)
    }

    /// Whether placement prefers another node as primary.
    pub fn avoids(&self, node: NodeId) -> bool {
        self.is_in_maintenance(node) || self.departure(node) != Departure::Stays
    }

    /// Whether the registered data process of `node` has lost records of `group`.
    pub fn is_damaged(&self, node: NodeId, group: GroupId) -> bool {
        self.read(node, |record| record.damaged.contains(&group))
    }

    /// Whether the registered data process of `node` has lost records of any group.
    pub fn has_damage(&self, node: NodeId) -> bool {
        self.read(node, |record| !record.damaged.is_empty())
    }

    /// Whether this data process is known to have flushed all stores when it stopped.
    pub fn has_flushed(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.read(node, |record| record.flushed != 0 && record.flushed == incarnation.0)
    }

    /// The run of xsan-pool on the host of a node. 0: none.
    pub fn pool_server(&self, node: NodeId) -> u64 {
        self.read(node, |record| record.pool_server)
    }

    /// Whether the cluster was recovered without this node, and the node has not rejoined.
    pub fn is_fenced(&self, node: NodeId) -> bool {
        self.read(node, |record| record.fenced_at.is_some())
    }

    /// Whether the cluster was ever recovered.
    pub const fn is_recovered(&self) -> bool {
        !self.former_clusters.is_empty()
    }

    /// The digests of the ids that the cluster had before its recoveries.
    pub fn former_clusters(&self) -> &[u64] {
        &self.former_clusters
    }

    pub fn was_cluster(&self, digest: u64) -> bool {
        self.former_clusters.contains(&digest)
    }

    fn change(&mut self, node: NodeId, touched: &mut Touched) -> &mut Record {
        touched.nodes.insert(node);
        self.records.get_mut(&node).expect("the caller has found the node in the map")
    }

    pub(in crate::state) fn add(&mut self, node: NodeId, instance: u64, touched: &mut Touched) {
        self.records.insert(node, Record { instance, ..Record::default() });
        touched.nodes.insert(node);
    }

    pub(in crate::state) fn remove(&mut self, node: NodeId, touched: &mut Touched) {
        self.records.remove(&node);
        touched.nodes.insert(node);
    }

    pub(in crate::state) fn set_voters(&mut self, voters: BTreeSet<NodeId>) {
        self.voters = voters;
    }

    pub(in crate::state) fn set_voting(&mut self, node: NodeId, voting: Voting, touched: &mut Touched) {
        if self.voting(node) != voting {
            self.change(node, touched).voting = voting;
        }
    }

    pub(in crate::state) fn set_maintenance(&mut self, node: NodeId, is_on: bool, touched: &mut Touched) {
        self.change(node, touched).maintenance = is_on;
    }

    pub(in crate::state) fn set_departure(
        &mut self,
        node: NodeId,
        departure: Departure,
        touched: &mut Touched,
    ) {
        self.change(node, touched).departure = departure;
    }

    pub(in crate::state) fn set_written_replica_count(
        &mut self,
        node: NodeId,
        count: u32,
        touched: &mut Touched,
    ) {
        self.change(node, touched).written_replica_count = count;
    }

    pub(in crate::state) fn set_flushed(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        touched: &mut Touched,
    ) {
        self.change(node, touched).flushed = incarnation.0;
    }

    pub(in crate::state) fn set_pool_server(&mut self, node: NodeId, server: u64, touched: &mut Touched) {
        self.change(node, touched).pool_server = server;
    }

    pub(in crate::state) fn set_damaged(
        &mut self,
        node: NodeId,
        groups: BTreeSet<GroupId>,
        touched: &mut Touched,
    ) {
        self.change(node, touched).damaged = groups;
    }

    pub(in crate::state) fn clear_damage(&mut self, node: NodeId, group: GroupId, touched: &mut Touched) {
        if self.is_damaged(node, group) {
            self.change(node, touched).damaged.remove(&group);
        }
    }

    pub(in crate::state) fn remove_group(&mut self, group: GroupId, touched: &mut Touched) {
        let damaged =
            self.records.iter_mut().filter_map(|(id, record)| record.damaged.remove(&group).then_some(*id));
        touched.nodes.extend(damaged);
    }

    /// Fences all nodes but the survivor. `clusters`: the digests of the ids that the cluster has had.
    pub(in crate::state) fn recover(
        &mut self,
        survivor: NodeId,
        log_end: LogPosition,
        clusters: &[u64],
        touched: &mut Touched,
    ) {
        for (id, record) in &mut self.records {
            // A node that an earlier recovery has fenced has none of the entries since.
            record.fenced_at = (*id != survivor).then_some(record.fenced_at.unwrap_or(log_end));
            touched.nodes.insert(*id);
        }
        self.former_clusters.extend(clusters);
        self.former_clusters.sort_unstable();
        self.former_clusters.dedup();
    }

    /// Ends the fence of a node whose log has no entry that the recovered one lacks.
    pub(in crate::state) fn rejoin(
        &mut self,
        node: &Node,
        log_end: LogPosition,
        touched: &mut Touched,
    ) -> Result<(), StateError> {
        let record = self.change(node.id, touched);
        let recovered = record.fenced_at.or(record.rejoined_at);
        if recovered.is_none_or(|recovered| log_end.is_after(&recovered)) {
            return Err(StateError::AheadOfRecovery { name: node.name.clone() });
        }
        (record.fenced_at, record.rejoined_at) = (None, recovered);
        Ok(())
    }

    pub(in crate::state) fn voters(&self) -> Vec<u32> {
        self.voters.iter().map(|node| node.0).collect()
    }

    pub(in crate::state) fn record(&self, node: &Node) -> NodeRecord {
        let record = &self.records[&node.id];
        NodeRecord {
            node: Some(node.into()),
            instance: record.instance,
            damaged: record.damaged.iter().map(|group| group.0).collect(),
            maintenance: record.maintenance,
            departure: record.departure.to_message(),
            pool_server: record.pool_server,
            voting: record.voting.into(),
            fenced_at: record.fenced_at,
            rejoined_at: record.rejoined_at,
            flushed: record.flushed,
            guest_host: None,
            written_replica_count: record.written_replica_count,
        }
    }

    pub(in crate::state) fn load_head(&mut self, voters: Vec<u32>, former_clusters: Vec<u64>) {
        (self.voters, self.former_clusters) = (voters.into_iter().map(NodeId).collect(), former_clusters);
    }

    pub(in crate::state) fn load(&mut self, record: NodeRecord) -> Result<Node, ImageError> {
        let node = Node::try_from(record.node.ok_or(ImageError::Field { field: "node" })?)?;
        let own = Record {
            instance: record.instance,
            damaged: record.damaged.into_iter().map(GroupId).collect(),
            maintenance: record.maintenance,
            departure: Departure::from_number(record.departure)
                .ok_or(ImageError::Field { field: "departure" })?,
            pool_server: record.pool_server,
            voting: record.voting.try_into().map_err(|_| ImageError::Field { field: "voting" })?,
            fenced_at: record.fenced_at,
            rejoined_at: record.rejoined_at,
            flushed: record.flushed,
            written_replica_count: record.written_replica_count,
        };
        self.records.insert(node.id, own);
        Ok(node)
    }

    pub(in crate::state) fn check(&self, map: &ClusterMap) -> Checked {
        rules_of(Key::Head)(
            "exactly the nodes of the map have a private part",
            self.records.keys().eq(map.nodes.keys()),
        )?;
        for (node, record) in map.nodes.values().zip(self.records.values()) {
            let rule = rules_of(Key::Node(node.id));
            rule("the map shows whether it votes", node.voter == self.votes(node.id))?;
            rule(
                "its damaged groups exist",
                record.damaged.iter().all(|group| map.groups.contains_key(group)),
            )?;
        }
        Ok(())
    }

    pub(in crate::state) fn check_change_from(&self, before: &Self) -> Checked {
        let is_kept = before.former_clusters.iter().all(|digest| self.was_cluster(*digest));
        rules_of(Key::Head)("a recovery is never forgotten", is_kept)
    }
}
