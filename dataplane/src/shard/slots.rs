//! The stores of a running shard, with the slots of their regions in the device ring.
//!
//! `boot` and the thread of the devices add and close stores, and give them read caches.

use xsan_common::config::Media;
use xsan_formats::disk::superblock::Extent;
use xsan_formats::error::Code;
use xsan_formats::ids::StoreId;

use super::Shard;
use super::boot::BootError;
use super::devices::DeviceCommand;
use super::stores::{BrokenStore, OpenStore};
use crate::disk::buffers::BufferPool;
use crate::disk::region::Region;
use crate::disk::write_cache::WriteCache;
use crate::io::{Device, DeviceRole};
use crate::stats::Recent;

/// Memory of a store for readahead and for filling its read cache. Only used pages take memory.
const LOAD_BYTES: usize = 36 << 20;
/// Memory of a shard for copies of payloads that wait for destage. Only used pages take memory.
const PAYLOAD_BYTES: usize = 16 << 20;

/// The pools of a shard's stores, beside its own. None is ever freed, so later stores use those of closed ones.
#[derive(Default)]
pub(super) struct StorePools {
    payloads: Option<&'static BufferPool>,
    spare_loads: Vec<&'static BufferPool>,
}

impl StorePools {
    fn payloads(&mut self) -> Option<&'static BufferPool> {
        let warn = |error: &_| tracing::warn!(%error, "no memory is free for payloads");
        self.payloads = self.payloads.or_else(|| BufferPool::of_pages(PAYLOAD_BYTES).inspect_err(warn).ok());
        self.payloads
    }

    fn loads(&mut self) -> Option<&'static BufferPool> {
        let warn = |error: &_| tracing::warn!(%error, "no memory is free for readahead");
        self.spare_loads.pop().or_else(|| BufferPool::mapped(LOAD_BYTES).inspect_err(warn).ok())
    }
}

/// The devices of one store.
pub(super) struct Devices {
    pub path: String,
    /// The start of the store on that device.
    pub offset: u64,
    pub cache_path: Option<String>,
    pub media: Media,
    /// Of the capacity device, and then of the cache device if there is one.
    pub write_caches: Vec<WriteCache>,
    capacity_slot: usize,
    cache_slot: Option<usize>,
    /// The path and the slot of the read cache.
    pub read_cache: Option<(String, usize)>,
    /// Latencies of writes to the journal's device. Every client write waits for one.
    pub writes: Recent,
    /// How one of them has failed, or empty. The text continues a sentence that begins with `path`.
    pub failure: String,
    /// See `OpenStore::underuse`.
    pub underuse: Vec<String>,
}

impl Devices {
    pub fn slot(&self, role: DeviceRole) -> Option<usize> {
        match role {
            DeviceRole::Capacity => Some(self.capacity_slot),
            DeviceRole::Cache => self.cache_slot,
            DeviceRole::ReadCache => self.read_cache.as_ref().map(|(_, slot)| *slot),
        }
    }

    pub fn path_of(&self, role: DeviceRole) -> Option<&String> {
        match role {
            DeviceRole::Capacity => Some(&self.path),
            DeviceRole::Cache => self.cache_path.as_ref(),
            DeviceRole::ReadCache => self.read_cache.as_ref().map(|(path, _)| path),
        }
    }

    /// Whether the slot has the data or the journal, and not only copies.
    pub fn needs(&self, slot: usize) -> bool {
        slot == self.capacity_slot || Some(slot) == self.cache_slot
    }

    pub fn journal_slot(&self) -> usize {
        self.cache_slot.unwrap_or(self.capacity_slot)
    }
}

fn path_of(region: &Region) -> String {
    region.file().path().display().to_string()
}

impl Shard {
    fn add_slot(&mut self, store: StoreId, region: Region) -> Result<usize, BootError> {
        let slot = self.ring.as_mut().expect("stores come after the ring").add(region)?;
        self.slot_owners.resize(self.slot_owners.len().max(slot + 1), store);
        self.slot_owners[slot] = store;
        Ok(slot)
    }

    fn retire_slots(&mut self, slots: impl IntoIterator<Item = usize>) {
        slots.into_iter().for_each(|slot| self.ring.as_mut().expect("the ring has the slot").retire(slot));
    }

    pub(super) fn add_store(&mut self, open: OpenStore) -> Result<(), BootError> {
        let OpenStore { mut store, recovered, capacity, journal, media, underuse } = open;
        let (id, regions) = (store.id(), std::iter::once(&capacity).chain(&journal));
        let write_caches = regions.map(|region| region.file().write_cache().clone()).collect();
        let (path, cache_path) = (path_of(&capacity), journal.as_ref().map(path_of));
        let offset = capacity.extent().offset;
        let capacity_slot = self.add_slot(id, capacity)?;
        let cache_slot = journal.map(|journal| self.add_slot(id, journal)).transpose();
        let cache_slot = cache_slot.inspect_err(|_| self.retire_slots([capacity_slot]))?;
        let writes = Recent::default();
        self.devices.insert(
            id,
            Devices {
                path,
                offset,
                cache_path,
                media,
                write_caches,
                capacity_slot,
                cache_slot,
                read_cache: None,
                writes,
                failure: String::new(),
                underuse,
            },
        );
        store.use_buffers(self.buffers, self.store_pools.payloads());
        if media == Media::Hdd {
            store.use_loads(|| self.store_pools.loads());
        }
        self.driver.add_store(store, recovered);
        Ok(())
    }

    /// Replaces the read cache of a store.
    pub(super) fn set_read_cache(&mut self, store: StoreId, region: Option<Region>) {
        let Some(devices) = self.devices.get_mut(&store) else { return };
        let before = devices.read_cache.take();
        self.retire_slots(before.map(|(_, slot)| slot));
        let mut extent = Extent::default();
        if let Some(region) = region {
            let (path, bytes) = (path_of(&region), region.size_bytes());
            match self.add_slot(store, region) {
                Ok(slot) => {
                    self.devices.get_mut(&store).expect("it was found above").read_cache = Some((path, slot));
                    extent.bytes = bytes;
                    self.driver.store_mut(store).use_loads(|| self.store_pools.loads());
                }
                Err(error) => {
                    tracing::error!(code = error.code().number(), %store, "the store gets no read cache: {error}")
                }
            }
        }
        self.driver.store_mut(store).set_read_cache(extent);
    }

    /// Whether the map names the store as leaving, and no group has or needs a replica on it.
    pub(super) fn is_drained(&self, store: StoreId) -> bool {
        let own = self.map.nodes.get(&self.identity.node).and_then(|node| node.data.as_ref());
        own.is_some_and(|data| data.stores.iter().any(|own| own.id == store && own.leaving))
            && !self.map.groups.values().any(|group| {
                group.replicas().any(|member| member.store == store)
                    || group.keepers.iter().any(|keeper| keeper.store == store)
            })
            && !self.driver.replication.has_needed_copy(&self.map, store)
    }

    /// Closes this shard's stores on a device. Returns the number of those that have worked until now.
    pub(super) fn close_device(&mut self, device: &str) -> usize {
        self.broken_stores.retain(|broken| broken.device != device);
        let own = self.devices.iter().filter(|(_, devices)| devices.path == device);
        let stores = Vec::from_iter(own.map(|(store, _)| *store));
        let works = |store: &&StoreId| self.driver.store(**store).is_some_and(|open| !open.status().failed);
        let working = stores.iter().filter(works).count();
        stores.into_iter().for_each(|store| self.close(store));
        working
    }

    /// Fails the stores whose device has failed under another store. Busy ones have noticed that at their next write.
    pub(super) fn follow_failed_siblings(&mut self) {
        let Some(ring) = &self.ring else { return };
        for (store, devices) in self.devices.iter_mut().filter(|(_, devices)| devices.failure.is_empty()) {
            if let Some(capacity) = ring.failed_region(devices.capacity_slot) {
                devices.failure = capacity.file().last_failure();
            } else if let Some(journal) = ring.failed_region(devices.journal_slot()) {
                let (path, failure) = (path_of(journal), journal.file().last_failure());
                devices.failure = format!("has its journal on {path}, which {failure}");
            } else {
                continue;
            }
            self.driver.store_mut(*store).on_disconnected();
        }
    }

    /// Whether the cache device with the journal of a store has failed.
    pub(super) fn has_failed_cache(&self, store: StoreId) -> bool {
        let slot = self.devices.get(&store).and_then(|devices| devices.cache_slot);
        self.ring.as_ref().zip(slot).is_some_and(|(ring, slot)| ring.failed_region(slot).is_some())
    }

    fn close(&mut self, store: StoreId) {
        let Some(devices) = self.devices.remove(&store) else { return };
        self.driver.close_store(store);
        self.store_pools.spare_loads.extend(self.driver.store_mut(store).take_loads());
        self.reported_space.changes.remove(&store);
        let roles = [DeviceRole::Capacity, DeviceRole::Cache, DeviceRole::ReadCache];
        self.retire_slots(roles.into_iter().filter_map(|role| devices.slot(role)));
    }

    /// Closes a failed store, and reports it as `missing` from now on. Returns whether the cluster could do without it.
    pub(super) fn release_store(&mut self, store: StoreId, missing: BrokenStore) -> bool {
        let may_release = self.stopping.is_none() && self.driver.replication.may_release(&self.map, store);
        if may_release {
            self.close(store);
            self.describe_missing(&missing.device.clone(), missing);
        }
        may_release
    }

    /// Whether a missing store may be opened. No write of its earlier opening must still be on its way.
    pub(super) fn may_open_store(&self, store: StoreId) -> bool {
        self.ring.as_ref().is_some_and(|ring| !ring.has_retired())
            && self.driver.replication.may_open(&self.map, store)
    }

    /// Adds the store that was missing at `device`.
    pub(super) fn restore_store(&mut self, open: OpenStore, device: &str) -> Result<(), BootError> {
        if self.stopping.is_some() || !self.driver.replication.may_open(&self.map, open.store.id()) {
            let content = "is not expected by the cluster yet".to_owned();
            return Err(BootError::Foreign { path: device.into(), content, code: Code::Busy });
        }
        let id = open.store.id();
        self.add_store(open)?;
        self.broken_stores.retain(|broken| broken.device != device);
        self.returned_stores.push(id);
        Ok(())
    }

    /// Replaces the report of the store that is missing at `device`.
    pub(super) fn describe_missing(&mut self, device: &str, missing: BrokenStore) {
        self.broken_stores.retain(|broken| broken.device != device);
        self.broken_stores.push(missing);
    }

    /// Asks the thread of the devices for the changes that this shard's stores wait for.
    pub(super) fn ask_for_device_changes(&self) {
        let upgrades = self
            .driver
            .stores()
            .filter_map(|store| Some(DeviceCommand::Upgrade(store.id(), store.wanted_format()?)));
        let stores =
            self.devices.keys().copied().chain(self.broken_stores.iter().filter_map(|broken| broken.id));
        let drained = stores.filter(|store| self.is_drained(*store)).map(DeviceCommand::Drained);
        let failed =
            self.devices.keys().filter(|store| self.driver.replication.may_release(&self.map, **store));
        let failed = failed.copied().map(DeviceCommand::Failed);
        // Without the thread, the process is exiting.
        upgrades.chain(drained).chain(failed).for_each(|command| drop(self.device_commands.send(command)));
    }
}
