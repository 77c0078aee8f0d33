//! The replica count of volumes whose request and policy name none. It begins at feature level `SAFE_DEFAULTS`.
//!
//! - A count in the configuration of a node holds for the whole cluster. Among several, the highest one does.
//! - Otherwise a volume has three replicas if three failure domains have stores for it.
//! - Otherwise it has two, and grows once a third failure domain has stores (`xsan_control_api::growth`).

use std::collections::BTreeSet;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::limits::REPLICAS_MAX;
use xsan_formats::map::Volume;
use xsan_formats::placement::Domain;
use xsan_formats::policy::{Policy, Spread};

use super::command::{CommandError, GrowVolume, Reply, SetWrittenCount};
use super::error::StateError;
use super::policy::pool_of;
use super::{ClusterState, Touched};

/// With fewer replicas, the failure of one disk during the restart of one node loses flushed writes.
pub const REPLICAS_SAFE: u8 = 3;

impl ClusterState {
    /// The default that operators have written into the configurations of nodes. 0: none.
    pub fn written_replica_count(&self) -> u8 {
        let counts = self.map.nodes.keys().map(|node| self.nodes.written_replica_count(*node));
        counts.max().unwrap_or_default() as u8
    }

    pub(super) fn set_written_count(
        &mut self,
        command: &SetWrittenCount,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let node = NodeId(command.node);
        self.map.nodes.get(&node).ok_or(StateError::NodeNotFound { node })?;
        if command.replica_count as usize > REPLICAS_MAX || self.feature_level() < FeatureLevel::SAFE_DEFAULTS
        {
            return Err(CommandError::Field { field: "replica_count" }.into());
        }
        self.nodes.set_written_replica_count(node, command.replica_count, touched);
        Ok(Reply::Done)
    }

    /// Three replicas if they can be in three failure domains, else two.
    pub(super) fn fitting_count(&self, policy: &Policy) -> u8 {
        let pool = pool_of(policy, REPLICAS_SAFE);
        let candidates = self.candidates_of(&pool, &BTreeSet::new());
        let domains = BTreeSet::from_iter(candidates.iter().map(|one| match policy.spread {
            Spread::Nodes => Domain::Node(one.node),
            Spread::Domains => Domain::of(one.node, &one.failure_domain),
        }));
        if domains.len() >= usize::from(REPLICAS_SAFE) { REPLICAS_SAFE } else { REPLICAS_SAFE - 1 }
    }

    /// The volumes with two replicas that would get three if they were made now.
    pub fn short_of_replicas(&self) -> impl Iterator<Item = &Volume> {
        let has_rule = self.feature_level() >= FeatureLevel::SAFE_DEFAULTS
            && self.written_replica_count() == 0
            && self.map.pools.values().any(|pool| pool.replica_count == REPLICAS_SAFE - 1);
        let policies = if has_rule { self.policies.all() } else { Vec::new() };
        let has_room =
            |policy: &Policy| policy.replica_count == 0 && self.fitting_count(policy) == REPLICAS_SAFE;
        let names = BTreeSet::from_iter(policies.into_iter().filter(has_room).map(|policy| policy.name));
        let volumes = (!names.is_empty()).then(|| self.map.volumes.writable()).into_iter().flatten();
        volumes.filter(move |volume| {
            let own = self.volumes.get(volume.id);
            own.follows_policy
                && !own.own_replica_count
                && !self.volumes.is_retired(volume.id)
                && names.contains(&volume.policy)
                && self.map.pools[&self.destination(volume)].replica_count == REPLICAS_SAFE - 1
        })
    }

    /// Whether a volume gets its third replica by itself. Volumes of earlier releases keep their count.
    pub fn awaits_third_replica(&self, volume: VolumeId) -> bool {
        self.volumes.get(volume).awaits_third_replica
    }

    /// Begins the move of a volume and its family to three replicas. A move that an operator cancels does not begin again.
    pub(super) fn grow_volume(
        &mut self,
        command: &GrowVolume,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = VolumeId(command.volume);
        let is_meant = |volume: &&Volume| volume.id == id && self.awaits_third_replica(id);
        let Some(volume) = self.short_of_replicas().find(is_meant).cloned() else { return Ok(Reply::Done) };
        let policy = Policy { replica_count: REPLICAS_SAFE, ..self.policy_named(&volume.policy)? };
        if let Some(wanted) = self.other_pool(&volume, &policy, false) {
            self.move_to(&volume, &self.with_first_group_count(wanted, volume.size_bytes), true, touched)?;
        }
        for id in Vec::from_iter(self.volumes_of(volume.lineage).map(|one| one.id)) {
            self.volumes.edit(id).awaits_third_replica = false;
            touched.volumes.insert(id);
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests;
