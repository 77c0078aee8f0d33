//! The part of a policy that concerns cold data: its checks, and the time after which each volume's data cools.
//!
//! Invariants
//! - Hot data survives at least as many failures as cold data: a pool has more replicas than parity fragments.
//! - A volume has a time exactly if its data is in a pool with a code, or moves to one. Snapshots have their volume's.
//! - Exception: the metadata of object stores and file systems has none. Its writes must succeed in a full store.

use std::collections::BTreeSet;

use xsan_formats::cold::{COLD_AFTER_MS, ErasureCode};
use xsan_formats::ids::{Lineage, VolumeId};
use xsan_formats::map::Volume;
use xsan_formats::policy::{Media, Policy};
use xsan_formats::proto::{self, PolicyChange};

use super::error::StateError;
use super::policy::DEFAULT;
use super::{ClusterState, Touched};

/// Applies the fields about cold data to a policy that has all other fields of the change already.
pub(super) fn with_cold_fields(mut policy: Policy, change: &PolicyChange) -> Result<Policy, StateError> {
    let (name, object) = (policy.name.clone(), format!("policy {}", policy.name));
    if let Some(code @ proto::ErasureCode { data, parity }) = change.erasure {
        policy.erasure = ErasureCode::ALL.into_iter().find(|known| known.to_message() == code);
        if policy.erasure.is_none() && (data, parity) != (0, 0) {
            return Err(StateError::CodeUnknown { name, data, parity });
        }
    }
    if let Some(number) = change.cold_media {
        let unknown = || StateError::PolicyField { name: name.clone(), field: "cold-media" };
        policy.cold_media = Media::from_message(number).ok_or_else(unknown)?;
    }
    if !matches!((policy.media, policy.cold_media), (_, Media::Any) | (Media::Ssd, Media::Hdd)) {
        return Err(StateError::TiersInvalid { name, media: policy.media, cold_media: policy.cold_media });
    }
    let field = "cold-after";
    policy.cold_after_ms = match change.cold_after_ms {
        None if policy.cools() => policy.cold_after_ms,
        None | Some(0) => 0,
        Some(_) if !policy.cools() => {
            return Err(StateError::FieldAlone { object, field, missing: "erasure or cold-media" });
        }
        Some(value) if COLD_AFTER_MS.contains(&value) => value,
        Some(value) => {
            let (min, max) = COLD_AFTER_MS.into_inner();
            return Err(StateError::FieldInvalid { object, field, value, unit: "ms", min, max });
        }
    };
    if policy.replica_count != 0 {
        check_replica_count(&object, policy.erasure, policy.replica_count)?;
    }
    Ok(policy)
}

/// The fewest replicas that go with a code.
pub(super) fn replicas_min(code: Option<ErasureCode>) -> u8 {
    code.map_or(0, |code| code.parity + 1)
}

pub(super) fn check_replica_count(
    object: &str,
    code: Option<ErasureCode>,
    replica_count: u8,
) -> Result<(), StateError> {
    match code.filter(|_| replica_count < replicas_min(code)) {
        Some(code) => Err(StateError::ReplicasBelowCode { object: object.to_owned(), code, replica_count }),
        None => Ok(()),
    }
}

impl ClusterState {
    /// Updates `Volume::cold_after_ms` after a command.
    pub(super) fn publish_cold_after(&mut self, touched: &mut Touched) {
        if self.map.pools.values().all(|pool| pool.code.is_none()) {
            return;
        }
        let volumes = &self.map.volumes;
        let mut concerned = touched.volumes.clone();
        let related = touched.lineages.iter().flat_map(|lineage| volumes.of_lineage(*lineage));
        concerned.extend(related.map(|volume| volume.id));
        if !touched.policies.is_empty() {
            concerned.extend(volumes.keys());
        }
        let metadata = self.catalog.stores.iter().map(|store| VolumeId(store.metadata_volume));
        let metadata = metadata.filter_map(|id| Some(volumes.get(&id)?.lineage)).collect();
        let mut wanted = Vec::new();
        for one in concerned.iter().filter_map(|id| volumes.get(id)) {
            let time = self.cold_after_ms(&volumes[&one.snapshot_of.unwrap_or(one.id)], &metadata);
            if time != one.cold_after_ms {
                let snapshots = one.snapshot_of.is_none().then(|| self.snapshots_of(one.id));
                wanted.extend(snapshots.into_iter().flatten().chain([one]).map(|one| (one.id, time)));
            }
        }
        for (id, time) in wanted {
            self.map.volumes[&id].cold_after_ms = time;
            touched.volumes.insert(id);
        }
    }

    fn cold_after_ms(&self, volume: &Volume, metadata: &BTreeSet<Lineage>) -> u64 {
        if self.map.pools[&self.destination(volume)].code.is_none() || metadata.contains(&volume.lineage) {
            return 0;
        }
        let follows = self.volumes.get(volume.id).follows_policy;
        if !follows && volume.cold_after_ms != 0 {
            return volume.cold_after_ms;
        }
        let policy = self.policies.get(&volume.policy).or_else(|| self.policies.get(DEFAULT));
        policy.unwrap_or_default().effective_cold_after_ms()
    }
}

#[cfg(test)]
mod tests;
