//! The values of policies that concern a store: the codec of each lineage, and the priority of each volume.
//!
//! The driver derives them from the cluster map. A store has no entry for a lineage with the default values.

use xsan_formats::ids::{BlockKey, Layer, Lineage, VolumeHandle};
use xsan_formats::map::ClusterMap;
use xsan_formats::policy::{Compression, Priority};

use super::engine::Store;
use crate::hash::DeterministicMap;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LineagePolicy {
    pub compression: Compression,
    /// Stores may still have units that were packed under an earlier policy.
    pub was_compressed: bool,
    /// The volumes and snapshots whose priority is not normal, each with its top layer. In the order of the handles.
    pub priorities: Vec<(VolumeHandle, Layer, Priority)>,
}

impl LineagePolicy {
    /// Clones share data, so the lineage gets the best codec that any of its volumes asks for.
    pub fn of(map: &ClusterMap, lineage: Lineage) -> Self {
        let mut policy = Self::default();
        for volume in map.readers(lineage) {
            let origin = volume.snapshot_of.and_then(|id| map.volumes.get(&id)).unwrap_or(volume);
            policy.compression = policy.compression.max(origin.compression);
            policy.was_compressed |= origin.was_compressed;
            if origin.priority != Priority::Normal {
                policy.priorities.push((volume.handle, volume.top, origin.priority));
            }
        }
        policy.priorities.sort_unstable_by_key(|(handle, ..)| *handle);
        policy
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

    pub fn priority_of_read(&self, lineage: Lineage, handle: VolumeHandle) -> Priority {
        let priorities = self.priorities(lineage);
        let found = priorities.binary_search_by_key(&handle, |(handle, ..)| *handle);
        found.map_or(Priority::Normal, |index| priorities[index].2)
    }

    /// A volume writes only to its top layer.
    pub fn priority_of_write(&self, key: BlockKey) -> Priority {
        let found = self.priorities(key.lineage).iter().find(|(_, top, _)| *top == key.layer);
        found.map_or(Priority::Normal, |(.., priority)| *priority)
    }

    fn priorities(&self, lineage: Lineage) -> &[(VolumeHandle, Layer, Priority)] {
        self.lineages.get(&lineage).map_or(&[], |policy| &policy.priorities)
    }
}

impl Store {
    pub fn set_policy(&mut self, lineage: Lineage, policy: LineagePolicy) {
        let policies = &mut self.policies;
        let before = policies.lineages.remove(&lineage).unwrap_or_default();
        let is_compressed = |policy: &LineagePolicy| policy.compression != Compression::None;
        policies.compressed += usize::from(is_compressed(&policy));
        policies.compressed -= usize::from(is_compressed(&before));
        policies.prioritised += usize::from(!policy.priorities.is_empty());
        policies.prioritised -= usize::from(!before.priorities.is_empty());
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
        let prioritised = self.lineages.values().filter(|policy| !policy.priorities.is_empty());
        assert!(prioritised.count() == self.prioritised, "the policies count the lineages with priorities");
    }
}
