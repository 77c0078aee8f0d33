//! The values of policies that concern a store: the codec of each lineage, and the priority of each volume.
//!
//! The driver derives them from the cluster map. A store has no entry for a lineage with the default values.

use std::collections::BTreeMap;

use xsan_formats::ids::{BlockKey, Layer, Lineage, VolumeHandle};
use xsan_formats::map::{ClusterMap, Volume};
use xsan_formats::policy::{Compression, Priority};

use super::engine::Store;
use super::interleave::ClosedLayers;
use crate::hash::DeterministicMap;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LineagePolicy {
    pub compression: Compression,
    /// Stores may still have units that were packed under an earlier policy.
    pub was_compressed: bool,
    /// The volumes and snapshots whose priority is not normal, by their handles and by their top layers.
    pub reads: BTreeMap<VolumeHandle, Priority>,
    pub writes: BTreeMap<Layer, Priority>,
}

impl LineagePolicy {
    /// Clones share data, so the lineage gets the best codec that any of its volumes asks for.
    pub fn of(map: &ClusterMap, lineage: Lineage) -> Self {
        let (mut policy, source) = (Self::default(), map.copied_from(lineage));
        let family = map.volumes.writable_of(source.unwrap_or(lineage));
        for volume in family.filter(|volume| source.is_none() || map.move_of(volume).is_some()) {
            policy.compression = policy.compression.max(volume.compression);
            policy.was_compressed |= volume.was_compressed;
            if volume.priority != Priority::Normal {
                for one in map.volumes.made_from(volume.id).chain([volume]) {
                    policy.reads.insert(one.handle, volume.priority);
                    policy.writes.insert(one.top, volume.priority);
                }
            }
        }
        policy
    }

    /// Whether this change of a volume or snapshot may change the policy of its lineage. Most snapshots do not.
    pub fn may_change(map: &ClusterMap, old: Option<&Volume>, new: Option<&Volume>) -> bool {
        let share = |one: &Volume| {
            let origin = one.snapshot_of.and_then(|id| map.volumes.get(&id)).unwrap_or(one);
            let priority =
                (origin.priority != Priority::Normal).then_some((one.handle, one.top, origin.priority));
            let own =
                one.snapshot_of.is_none().then_some((one.compression, one.was_compressed, one.is_leaving));
            (priority.is_some() || own.is_some()).then_some((one.lineage, priority, own))
        };
        old.and_then(share) != new.and_then(share)
    }
}

#[derive(Debug, Default)]
pub struct Policies {
    lineages: DeterministicMap<Lineage, LineagePolicy>,
    /// Number of lineages with a codec, and of those with priorities.
    compressed: usize,
    prioritised: usize,
    /// Some pool has a code, so the store may get stubs or fragments.
    pub has_codes: bool,
    /// The cluster's feature level allows partial units.
    pub has_partial_units: bool,
    pub closed: ClosedLayers,
}

impl Policies {
    pub const fn has_priorities(&self) -> bool {
        self.prioritised > 0
    }

    pub const fn has_compression(&self) -> bool {
        self.compressed > 0
    }

    pub fn compression(&self, lineage: Lineage) -> Compression {
        self.lineages.get(&lineage).map_or(Compression::None, |policy| policy.compression)
    }

    /// Whether any store may have packed units of the lineage.
    pub fn may_be_packed(&self, lineage: Lineage) -> bool {
        self.lineages
            .get(&lineage)
            .is_some_and(|policy| policy.was_compressed || policy.compression != Compression::None)
    }

    /// Whether the sparse units of a block are interleaved. Compression shrinks them anyway.
    pub fn interleaves(&self, key: BlockKey) -> bool {
        self.closed.has(key) && !self.may_be_packed(key.lineage)
    }

    pub fn priority_of_read(&self, lineage: Lineage, handle: VolumeHandle) -> Priority {
        let found = self.lineages.get(&lineage).and_then(|policy| policy.reads.get(&handle));
        found.copied().unwrap_or(Priority::Normal)
    }

    /// A volume writes only to its top layer.
    pub fn priority_of_write(&self, key: BlockKey) -> Priority {
        let found = self.lineages.get(&key.lineage).and_then(|policy| policy.writes.get(&key.layer));
        found.copied().unwrap_or(Priority::Normal)
    }
}

impl Store {
    pub fn set_policy(&mut self, lineage: Lineage, policy: LineagePolicy) {
        let policies = &mut self.policies;
        let before = policies.lineages.remove(&lineage).unwrap_or_default();
        let is_compressed = |policy: &LineagePolicy| policy.compression != Compression::None;
        policies.compressed += usize::from(is_compressed(&policy));
        policies.compressed -= usize::from(is_compressed(&before));
        policies.prioritised += usize::from(!policy.reads.is_empty());
        policies.prioritised -= usize::from(!before.reads.is_empty());
        if is_compressed(&policy) && policy.compression != before.compression {
            self.packer.visit_all();
        }
        if policy != LineagePolicy::default() {
            policies.lineages.insert(lineage, policy);
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl Policies {
    pub fn check_invariants(&self) {
        let compressed = self.lineages.values().filter(|policy| policy.compression != Compression::None);
        assert!(compressed.count() == self.compressed, "the policies count the lineages with a codec");
        let prioritised = self.lineages.values().filter(|policy| !policy.reads.is_empty());
        assert!(prioritised.count() == self.prioritised, "the policies count the lineages with priorities");
    }
}
