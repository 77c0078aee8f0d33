//! Lists what the stores of a stopped node contain, for `xsan-node --restore`. It formats no device.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use prost::Message;
use xsan_common::config::{self, NodeConfig};
use xsan_formats::backup::INVENTORY_FILE;
use xsan_formats::ids::{BlockKey, Incarnation, Version};
use xsan_formats::proto::{Inventory, LayerEnd, StateBackup, StoreInventory};
use xsan_formats::units::{BLOCK_SIZE, PAGE_SIZE, PAGES_PER_BLOCK, PageRange};

use super::boot::BootError;
use super::cores::Cores;
use super::devices::DeviceSet;
use super::failures::Failures;
use super::incarnation;
use super::stores::{self, OpenStore};
use crate::disk::buffers::BufferPool;
use crate::store::StoreView;

/// Buffers for opening a store, and for its entries that are not acknowledged.
const BUFFER_BYTES: usize = 256 << 20;

/// Writes the inventory into the data directory. `backup` names devices that the configuration may lack.
///
/// # Errors
/// A device cannot be used, or belongs to another node.
pub fn write(config: &NodeConfig, backup: &Path) -> Result<(), BootError> {
    let directory = config.cluster.data_dir.join("data");
    let failed = |source| BootError::Path { path: directory.clone(), source };
    incarnation::lock(&directory).map_err(failed)?;
    let pool = BufferPool::mapped(BUFFER_BYTES)
        .map_err(|source| BootError::System { what: "memory for opening the stores", source })?;
    let (failures, mut inventory) = (Failures::new(directory.clone(), Incarnation(0)), Inventory::default());
    let mut set =
        DeviceSet::new(Arc::new(config.clone()), Arc::new(Cores::single()?), failures.clone(), pool)?;
    let saved = std::fs::read(backup)
        .and_then(|content| StateBackup::from_file(&content).map_err(std::io::Error::other));
    let saved = saved.map_err(|source| BootError::Path { path: backup.to_owned(), source })?;
    let own =
        saved.nodes().filter_map(|record| record.node.as_ref()).filter(|node| node.id == config.numeric_id.0);
    let saved = Vec::from_iter(own.flat_map(|node| &node.data).flat_map(|data| &data.stores));
    set.add_saved(saved.iter().copied())?;
    let survey = set.survey(false)?;
    // A store that only lacks its key must not count as lost.
    if let Some(error @ BootError::Key { .. }) = survey.lost_device {
        return Err(error);
    }
    for (_, plan) in survey.plans {
        let opened = stores::open(vec![plan], &failures, pool)?;
        inventory.stores.extend(opened.stores.iter().map(of_store));
        inventory
            .dead_devices
            .extend(opened.broken.into_iter().map(|broken| (broken.device, broken.problem)));
    }
    // An empty disk at another path was probably removed before. It must not explain a store that is not listed.
    inventory
        .dead_devices
        .retain(|path, _| saved.iter().any(|store| store.device == *path) || !set.is_blank(Path::new(path)));
    // Without any file, the configuration with the devices was probably left out.
    if config.storage.devices.is_empty() && !config.store_files().iter().any(|file| file.exists()) {
        inventory.dead_devices.clear();
    }
    config::replace(&config.cluster.data_dir.join(INVENTORY_FILE), &inventory.encode_to_vec()).map_err(failed)
}

fn of_store(OpenStore { store, recovered, .. }: &OpenStore) -> StoreInventory {
    let mut ends = BTreeMap::new();
    let mut note = |key: BlockKey, last_page: &dyn Fn() -> Option<usize>| {
        let (end, start) = (
            ends.entry((key.lineage.0, key.layer.0)).or_insert(0),
            u64::from(key.index.0) * BLOCK_SIZE as u64,
        );
        if start + BLOCK_SIZE as u64 > *end
            && let Some(page) = last_page()
        {
            *end = u64::max(*end, start + (page * PAGE_SIZE) as u64);
        }
    };
    for group in &recovered.groups {
        for (key, _) in store.blocks_after(group.group, None, usize::MAX).into_iter().rev() {
            let pages = PageRange::new(0, PAGES_PER_BLOCK as u16);
            note(key, &|| store.allocated(group.group, key, pages).iter().rposition(|is_data| *is_data));
        }
        for entry in &group.pending {
            note(entry.key, &|| {
                entry.data.as_ref().map(|_| usize::from(entry.pages.first + entry.pages.count - 1))
            });
        }
    }
    let written = recovered.groups.iter().filter(|group| group.tail.last != Version::ZERO);
    let kept = store.fragment_groups().into_iter().filter_map(|group| {
        let blocks = store.blocks_after(group, None, usize::MAX).into_iter();
        Some((group.0, blocks.flat_map(|(key, _)| store.unit_versions(group, key)).max()?.epoch.0))
    });
    StoreInventory {
        store: store.id().0,
        last_departure: store.last_departure().0,
        epochs: written.map(|group| (group.group.0, group.tail.last.epoch.0)).chain(kept).collect(),
        layers: ends
            .into_iter()
            .map(|((lineage, layer), last_page)| LayerEnd { lineage, layer, last_page })
            .collect(),
    }
}
