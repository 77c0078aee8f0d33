//! Labels: names of policies on volumes that follow none.
//!
//! A volume gets one from a name that was unknown at its creation, from the first release, or from a cancelled move.

use xsan_formats::feature::FeatureLevel;
use xsan_formats::map::Volume;
use xsan_formats::policy::Policy;

use super::ClusterState;
use super::homes::at_home;
use super::limits::with_own;
use super::policy::{is_built_in, places_alike, pool_of};

/// The worst difference between a volume and the policy that its label names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mismatch {
    Unencrypted,
    FewerReplicas,
    NoSnapshots,
    /// The difference endangers no data.
    OtherValues,
}

impl ClusterState {
    /// Whether a volume has the name of a policy, but follows none.
    pub fn has_label(&self, volume: &Volume) -> bool {
        self.feature_level() >= FeatureLevel::POLICIES
            && volume.snapshot_of.is_none()
            && !volume.policy.is_empty()
            && !self.volumes.is_retired(volume.id)
            && !self.volumes.get(volume.id).follows_policy
    }

    /// Compares a volume that has a label with the policy of that name.
    pub fn mismatch(&self, volume: &Volume, policy: &Policy) -> Option<Mismatch> {
        let pool = &self.map.pools[&self.destination(volume)];
        let own = self.volumes.get(volume.id);
        let replica_count = if own.own_replica_count || policy.replica_count == 0 {
            pool.replica_count
        } else {
            policy.replica_count
        };
        // Volumes of the first release have the names of the built-in policies, which promised nothing then.
        let is_promise = !is_built_in(&policy.name);
        let is_alike = places_alike(&at_home(pool, None), &pool_of(policy, replica_count))
            && (own.own_durability || volume.durability == policy.durability)
            && volume.limits == with_own(policy.limits, own.own_limits)
            && (volume.compression, volume.priority) == (policy.compression, policy.priority);
        if policy.encrypted && !pool.encrypted {
            Some(Mismatch::Unencrypted)
        } else if is_promise && pool.replica_count < replica_count {
            Some(Mismatch::FewerReplicas)
        } else if is_promise && !policy.snapshots.is_empty() {
            Some(Mismatch::NoSnapshots)
        } else {
            (!is_alike || !policy.snapshots.is_empty()).then_some(Mismatch::OtherValues)
        }
    }
}
