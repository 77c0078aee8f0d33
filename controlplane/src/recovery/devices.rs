//! Checks of xsan-node before it gives up a store: by a format, by its configuration, or because it has left.
//!
//! The node's own log decides, because the cluster may not answer. A group cannot go on without its only copy, so that
//! log is still right about such a group.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use xsan_common::config::{self, DeviceChanges, Identities, LEFT_FILE, NodeConfig, is_same};
use xsan_control_api::observe::plans::{shortened, volumes_of};
use xsan_control_core::state::{ClusterState, Departure};
use xsan_control_raft::offline;
use xsan_protocol::disk::superblock::{self, Superblock};
use xsan_protocol::ids::StoreId;
use xsan_protocol::map::Store;

use super::RecoveryError;
use crate::node::{NodeError, Settings, open_stores};

/// Refuses a start that drops a store with replicas, or that formats the only copy of some data.
///
/// `may_lose`: the operator accepts the latter for the stores that the start gives up.
pub fn check(config: &NodeConfig, may_lose: bool) -> Result<(), RecoveryError> {
    let identities = Identities::load(&config.cluster.data_dir)?.unwrap_or_default();
    let state = replay(config, |_| ())?;
    let own = state.map().nodes.get(&config.numeric_id).and_then(|node| node.data.as_ref());
    let stores = own.map_or(&[][..], |data| &data.stores);
    check_dropped(config, &identities, &state, stores)?;
    // The data process ignores the option for a device that it has named before.
    let forced = config.force_format.iter().filter_map(|path| identities.at(path));
    for known in forced.filter(|known| !known.is_spared) {
        let device = known.device.path.display().to_string();
        let by_path = || stores.iter().find(|store| store.device == device).map(|store| store.id);
        let is_accepted = |id: &StoreId| may_lose && config.given_up.contains(id);
        let Some(store) = known.id.or_else(by_path).filter(|id| !is_accepted(id)) else { continue };
        let volumes =
            volumes_of(&state, &state.groups_only_on(&store.of_device(known.stores.into()).collect()));
        if !volumes.is_empty() {
            return Err(RecoveryError::OnlyCopy { device, store, volumes: shortened(volumes) });
        }
    }
    Ok(())
}

/// Refuses to drop a working store with replicas. The operator may always drop a missing or failed disk.
fn check_dropped(
    config: &NodeConfig,
    identities: &Identities,
    state: &ClusterState,
    stores: &[Store],
) -> Result<(), RecoveryError> {
    let listed = DeviceChanges::load(config)?.0.devices(config);
    let is_listed = |path: &Path| listed.iter().any(|device| is_same(&device.path, path));
    let kept = BTreeSet::from_iter(listed.iter().filter_map(|device| store_at(&device.path)));
    for known in identities.known.iter().filter(|known| !is_listed(&known.device.path)) {
        let is_dropped = |id: &StoreId| known.id.is_none_or(|own| own == *id) && !kept.contains(id);
        let Some(store) = store_at(&known.device.path).filter(is_dropped) else { continue };
        let works = |id: &StoreId| stores.iter().all(|store| store.id != *id || !store.failed);
        let groups = state.groups_on(&store.of_device(known.stores.into()).filter(works).collect());
        let volumes = volumes_of(state, &groups);
        if !volumes.is_empty() {
            let device = known.device.path.display().to_string();
            return Err(RecoveryError::Dropped { device, store, volumes: shortened(volumes) });
        }
    }
    Ok(())
}

/// `None` if the disk is missing, cannot be read, or has no valid superblock.
fn store_at(path: &Path) -> Option<StoreId> {
    let (file, mut page) = (File::open(path).ok()?, [0; Superblock::SIZE]);
    superblock::OFFSETS.into_iter().find_map(|offset| {
        file.read_exact_at(&mut page, offset).ok()?;
        Some(Superblock::decode(&page).ok()?.store)
    })
}

/// Marks the data directory of a removed node for erasure, if its own log shows that all its replicas have moved away.
///
/// The report of the removal is no such proof. A node that was given up may have the only copy of lost data.
pub fn note_departure(config: &NodeConfig) -> Result<(), RecoveryError> {
    let (own, mut is_drained) = (config.numeric_id, false);
    replay(config, |state| {
        if state.map().nodes.contains_key(&own) {
            is_drained = state.nodes().departure(own) == Departure::Leaving && !state.has_replicas(own);
        }
    })?;
    if is_drained {
        let path = config.cluster.data_dir.join(LEFT_FILE);
        config::replace(&path, b"").map_err(|source| NodeError::Storage { path, source })?;
    }
    Ok(())
}

fn replay(config: &NodeConfig, on_state: impl FnMut(&ClusterState)) -> Result<ClusterState, NodeError> {
    let settings = Settings::new(config.clone());
    let replayed = offline::replay_each(&open_stores(&settings)?.0, on_state);
    let path = settings.data_dir.join("control/raft.redb");
    Ok(replayed.map_err(|source| NodeError::Storage { path, source })?.state)
}
