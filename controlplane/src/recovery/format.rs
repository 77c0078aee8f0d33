//! `xsan-node --force-format`: refuses to format a store that has the only complete copy of some data.
//!
//! The node's own log decides, because the cluster may not answer. A group cannot go on without its only copy, so that
//! log is still right about such a group.

use xsan_common::config::{Identities, NodeConfig};
use xsan_control_api::observe::plans::{shortened, volumes_of};
use xsan_control_raft::offline;
use xsan_protocol::ids::StoreId;

use super::RecoveryError;
use crate::node::{NodeError, Settings, open_stores};

/// Checks the devices that this start would format. `given_up`: stores that the operator wants to lose.
pub fn check(config: NodeConfig, given_up: &[StoreId]) -> Result<(), RecoveryError> {
    let identities = Identities::load(&config.cluster.data_dir)?.unwrap_or_default();
    let (own, forced, settings) = (config.numeric_id, config.force_format.clone(), Settings::new(config));
    let path = settings.data_dir.join("control/raft.redb");
    let replayed = offline::replay(&open_stores(&settings)?.0);
    let state = replayed.map_err(|source| NodeError::Storage { path, source })?.state;
    let stores =
        state.map().nodes.get(&own).into_iter().flat_map(|node| &node.data).flat_map(|data| &data.stores);
    // The data process ignores the option for a device that it has named before.
    for known in forced.iter().filter_map(|path| identities.at(path)).filter(|known| !known.is_spared) {
        let device = known.device.path.display().to_string();
        let by_path = || stores.clone().find(|store| store.device == device).map(|store| store.id);
        let Some(store) = known.id.or_else(by_path).filter(|id| !given_up.contains(id)) else { continue };
        let volumes =
            volumes_of(&state, &state.groups_only_on(&store.of_device(known.stores.into()).collect()));
        if !volumes.is_empty() {
            return Err(RecoveryError::OnlyCopy { device, store, volumes: shortened(volumes) });
        }
    }
    Ok(())
}
