//! Cold data, for tests, soak and benchmark: its amount, its space, and nodes with two tiers.

use std::fs::File;
use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use xsan_protocol::disk::block_record::SLOT_SIZE;
use xsan_protocol::proto::{ClusterStatusReply, Footprint};
use xsan_protocol::units::UNIT_SIZE;

use crate::cluster::{Cluster, RESYNC_DEADLINE};
use crate::support::wait::{Look, until};

/// A store sets aside one slot for block records for this many units: see docs/format/store.md.
const UNITS_PER_SLOT: usize = 8;

impl Cluster {
    /// Waits until a volume does not move, and its footprint meets a condition.
    pub fn wait_footprint(&self, volume: &str, holds: impl Fn(&Footprint) -> bool) -> Result<Footprint> {
        until(&format!("the footprint of {volume}"), RESYNC_DEADLINE, || {
            let status = self.control().volume(volume)?;
            ensure!(status.state != "damaged", "{volume} is damaged");
            Ok(match status.footprint {
                Some(footprint) if status.moving_to.is_empty() && holds(&footprint) => Look::Done(footprint),
                other => {
                    Look::NotYet(format!("{}, moving to {:?}, {other:?}", status.state, status.moving_to))
                }
            })
        })
    }

    /// Waits until all data of a volume, its snapshots and its clones is cold.
    pub fn wait_cold(&self, volume: &str) -> Result<Footprint> {
        self.wait_footprint(volume, |footprint| {
            footprint.hot_bytes == Some(0) && footprint.cold_bytes > Some(0)
        })
    }
}

/// The used capacity of all stores, with the share of the space for records that belongs to it.
pub const fn bytes_with_records(status: &ClusterStatusReply) -> u64 {
    status.used_bytes + status.used_bytes / (UNITS_PER_SLOT * UNIT_SIZE / SLOT_SIZE) as u64
}

/// The used bytes and the capacity of all stores on `ssd` or `hdd`.
pub fn tier_bytes(status: &ClusterStatusReply, media: &str) -> (u64, u64) {
    let stores = status.nodes.iter().flat_map(|node| &node.stores).filter(|store| store.media == media);
    stores.fold((0, 0), |(used, capacity), store| (used + store.used_bytes, capacity + store.capacity_bytes))
}

/// For `NodeOptions::configure`: gives a node two files, declared as an SSD and a hard disk.
pub fn two_tiers<const SSD_MIB: u64, const HDD_MIB: u64>(config: &mut Value, data_dir: &Path) {
    let device = |(media, mib): (&str, u64)| {
        let path = data_dir.with_extension(media);
        File::create(&path).and_then(|file| file.set_len(mib << 20)).expect("the directory has room");
        json!({ "path": path, "type": media })
    };
    config["storage"]["devices"] = json!([("ssd", SSD_MIB), ("hdd", HDD_MIB)].map(device));
}
