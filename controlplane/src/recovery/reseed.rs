//! Reseed: gives a new data directory the keys and the log from a file of `xsan-cli cluster backup`.
//!
//! Operators start it with `xsan-node --restore`, and its messages use that word.
//! xsan-node has written `node.json`, and xsan-data the inventory of the devices.
//!
//! Invariants
//! - The log appears last, and at once. Without it, the node does not start.
//! - The cluster serves only when every node has passed the checks here (`raft::offline::seed`).
//!
//! Source: etcd's command `snapshot restore`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use prost::Message;
use xsan_common::config::NodeConfig;
use xsan_common::logging::output;
use xsan_control_api::observe::plans::{shortened, volumes_of};
use xsan_control_core::state::ClusterState;
use xsan_control_raft::encoding::check_level;
use xsan_control_raft::log_store::LogStore;
use xsan_control_raft::offline;
use xsan_protocol::backup::INVENTORY_FILE;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::NodeId;
use xsan_protocol::objects::volume_label;
use xsan_protocol::proto::{Inventory, StateBackup};
use xsan_trust::{Directory, Key};

use super::{RecoveryError, confirm, names};
use crate::node::{NodeError, Settings};

/// Reseeds this node from the file at `path`. `accepts_missing`: also if data has left the devices since.
pub fn run(config: NodeConfig, path: &Path, yes: bool, accepts_missing: bool) -> Result<(), RecoveryError> {
    let (own, settings) = (config.numeric_id, Settings::new(config));
    let unusable = |problem: &dyn std::fmt::Display| RecoveryError::Backup {
        path: path.into(),
        problem: problem.to_string(),
    };
    let backup = StateBackup::from_file(&fs::read(path).map_err(|error| unusable(&error))?)
        .map_err(|error| unusable(&error))?;
    if backup.founding != settings.cluster.founding {
        return Err(unusable(&"was replaced during the restore; stop the command that writes it"));
    }
    let state = ClusterState::from_image(backup.image.clone().unwrap_or_default())
        .map_err(|error| unusable(&error))?;
    check_level(state.feature_level()).map_err(|error| unusable(&error))?;
    let failed = |source| NodeError::Storage { path: settings.data_dir.clone(), source };
    let inventory = take_inventory(&settings.data_dir.join(INVENTORY_FILE)).map_err(failed)?;
    let missing = state.unlisted_devices(own, &inventory);
    if !missing.is_empty() {
        return Err(RecoveryError::DevicesMissing { name: settings.name, devices: missing.join(", ") });
    } else if let Some(change) = state.first_later_change(own, &inventory) {
        return Err(RecoveryError::BackupOutdated { path: path.into(), change });
    }
    let has_data_left = state.has_data_left(&inventory);
    if has_data_left && !accepts_missing {
        let change = "data was deleted, or has moved to other devices (without a newer file, --accept-missing-data takes this one)";
        return Err(RecoveryError::BackupOutdated { path: path.into(), change: change.to_owned() });
    }
    let nodes =
        BTreeSet::from_iter(backup.nodes().filter_map(|record| Some(NodeId(record.node.as_ref()?.id))));
    let key = backup.node_keys.get(&own.0);
    let key = key.map(|key| Key::from_pem(key).ok_or_else(|| unusable(&"has a damaged key"))).transpose()?;
    output::notes(describe(&backup, &state, &nodes, has_data_left) + &describe_dead(&state, own, &inventory));
    if !yes && !confirm("Restore this node? [y/N] ") {
        return Err(RecoveryError::NotConfirmed);
    }
    let keys = Directory::of(&settings.data_dir);
    keys.remove().map_err(failed)?;
    if let Some(key) = key {
        keys.create(&key, state.roster(), Key::from_pem(&backup.authority_key).as_ref()).map_err(failed)?;
    }
    let write_log = || {
        let directory = settings.data_dir.join("control");
        let aside = directory.join("raft.new");
        fs::read_dir(&directory)?.try_for_each(|entry| {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())
            } else {
                fs::remove_file(entry.path())
            }
        })?;
        offline::seed(&LogStore::open(&aside)?, settings.identity, state, &nodes)?;
        fs::rename(aside, directory.join("raft.redb"))?;
        File::open(directory)?.sync_all()
    };
    Ok(write_log().map_err(failed)?)
}

fn take_inventory(file: &Path) -> io::Result<Inventory> {
    let content = fs::read(file)?;
    fs::remove_file(file)?;
    Ok(Inventory::decode(&*content)?)
}

/// Names the devices without which the node is reseeded, each on a further line.
fn describe_dead(state: &ClusterState, own: NodeId, inventory: &Inventory) -> String {
    let dead = inventory.dead_devices.iter().map(|(device, problem)| format!("\nDevice {device} {problem}."));
    let mut text = String::from_iter(BTreeSet::from_iter(dead));
    if text.is_empty() {
        return text;
    }
    let saved =
        state.map().nodes.get(&own).into_iter().flat_map(|node| &node.data).flat_map(|data| &data.stores);
    for store in saved.filter(|store| inventory.stores.iter().all(|found| found.store != store.id.0)) {
        text += &format!("\nStore {} is missing; it was on {}.", store.id, store.device);
    }
    text += "\nThe node is restored without these devices, which cannot be compared with the backup. Their replicas are rebuilt from other nodes.";
    let volumes = volumes_of(state, &state.groups_only_on_missing(own, inventory));
    if !volumes.is_empty() {
        text += &format!("\nThey have the only copy of some data, whose reads fail: {}.", shortened(volumes));
    }
    text
}

fn describe(
    backup: &StateBackup,
    state: &ClusterState,
    nodes: &BTreeSet<NodeId>,
    has_data_left: bool,
) -> String {
    let age = (UNIX_EPOCH + Duration::from_millis(backup.created_unix_ms)).elapsed().unwrap_or_default();
    let verdict = if has_data_left { "LACK DATA of" } else { "agree with" };
    let mut lines = vec![
        format!("The devices {verdict} this backup of cluster {}, which is {} minutes old.", state.map().cluster_id, age.as_secs() / 60),
        format!("The cluster serves when all these nodes run, each restored from this very file: {}.", names(state, nodes.iter().copied())),
        "Users and keys that were deleted after it work again, and later buckets, users and keys are missing.".to_owned(),
    ];
    if has_data_left || state.feature_level() < FeatureLevel::SAFE_DEFAULTS {
        lines.push("Data that was deleted, cut off or moved after the backup may read as zeroes. A deleted snapshot may read as a later one.".to_owned());
    }
    if state.feature_level() >= FeatureLevel::GUARDS {
        let volumes = state.map().volumes.values().filter(|volume| volume.snapshot_of.is_none());
        let lost = volumes.filter(|volume| volume.has_lost_blocks).map(|volume| volume_label(&volume.name));
        let lost = shortened(lost.collect());
        lines.extend((!lost.is_empty()).then(|| {
            format!("These had lost data, or their data was moving, and fail until you accept that: {lost}.")
        }));
        return lines.join("\n");
    }
    let copied = state.map().groups.values().filter(|group| group.learners().next().is_some());
    let copied = volumes_of(state, &Vec::from_iter(copied.map(|group| group.id)));
    if !copied.is_empty() {
        lines.push(format!(
            "Replicas were being copied. Data reads as zeroes if all its replicas have moved after the backup: {}.",
            copied.join(", ")
        ));
    }
    let moving =
        state.map().volumes.values().filter(|volume| state.map().moves.get(&volume.lineage).is_some());
    let moving =
        Vec::from_iter(moving.filter(|volume| volume.snapshot_of.is_none()).map(|volume| &*volume.name));
    if !moving.is_empty() {
        lines.push(format!(
            "These volumes read as zeroes if their move has ended after the backup: {}.",
            moving.join(", ")
        ));
    }
    lines.join("\n")
}
