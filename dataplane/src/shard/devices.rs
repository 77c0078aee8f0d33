//! The devices of a node: which stores they hold, how cache devices are shared, and their keys.
//!
//! At the start, `identify` recognises them and `survey` opens them.
//! A thread of its own then carries out `changes` and watches for `returns`, because all calls block.
//!
//! Invariant: only this module rewrites the superblocks of an open store, so no change undoes another.

mod caches;
mod changes;
mod erasures;
mod identify;
mod keys;
mod look;
mod parts;
mod rekey;
mod replace;
mod returns;
mod survey;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use xsan_common::config::{self, Device as Listed, DeviceChanges, Identities, KnownDevice, NodeConfig};
use xsan_formats::disk::superblock::Extent;
use xsan_formats::error::Code;
use xsan_formats::ids::{ClusterId, NodeId, ShardIndex, StoreId};
use xsan_formats::{map, proto};

use super::boot::BootError;
use super::cores::Cores;
use super::failures::Failures;
use super::memory::{self, Needs};
use crate::disk::buffers::BufferPool;
use crate::disk::cipher::{self, Cipher};
use crate::disk::device::FileDevice;
use crate::disk::region::Region;
use crate::io::Device;
use crate::store::StoreMemory;
use caches::Cache;
pub use changes::{DeviceCommand, DeviceManager, DeviceNews};
pub use erasures::erase_all;
pub use keys::{KeyError, NodeKeys};
use look::HostDisks;
pub use look::check_named;

/// The cluster and the node to which the stores must belong.
#[derive(Clone, Debug)]
struct Owner {
    cluster: ClusterId,
    node: NodeId,
}

#[derive(Debug)]
struct Capacity {
    listed: Listed,
    /// The shard of each store.
    shards: Vec<ShardIndex>,
    /// That of the first store. `None` if the device is missing or blank.
    id: Option<StoreId>,
    /// The capacity of each store, and then the journal if it is on a cache device. Empty if they cannot be used.
    regions: Vec<(StoreId, Region)>,
    read_cache: Option<(Arc<FileDevice>, Extent)>,
    /// The stores that have failed in this process, and that `returns` has closed.
    released: Vec<map::Store>,
}

impl Capacity {
    const fn new(listed: Listed, shards: Vec<ShardIndex>, id: Option<StoreId>) -> Self {
        Self { listed, shards, id, regions: Vec::new(), read_cache: None, released: Vec::new() }
    }

    fn shard_of(&self, store: StoreId) -> Option<ShardIndex> {
        let index = self.id?.of_device(self.shards.len()).position(|own| own == store)?;
        Some(self.shards[index])
    }

    fn has(&self, store: StoreId) -> bool {
        self.shard_of(store).is_some()
    }

    fn file(&self) -> Option<&Arc<FileDevice>> {
        self.regions.first().map(|(_, region)| region.file())
    }
}

pub struct DeviceSet {
    config: Arc<NodeConfig>,
    owner: Owner,
    cores: Arc<Cores>,
    failures: Failures,
    /// Buffers for blocking calls.
    pool: &'static BufferPool,
    memory: Arc<StoreMemory>,
    changes: DeviceChanges,
    identities: Identities,
    host: HostDisks,
    /// The entries whose disks are left alone.
    unused: Vec<PathBuf>,
    capacities: Vec<Capacity>,
    caches: Vec<Cache>,
    /// No capacity device is missing, so the node knows all its stores.
    is_complete: bool,
}

impl DeviceSet {
    /// Reads the list of the node's devices, and opens none.
    ///
    /// # Errors
    /// The file of added and removed devices is unusable, or that of their identities.
    pub fn new(
        config: Arc<NodeConfig>,
        cores: Arc<Cores>,
        failures: Failures,
        pool: &'static BufferPool,
    ) -> Result<Self, BootError> {
        let (changes, is_changed) = DeviceChanges::load(&config)?;
        if is_changed {
            changes.save(&config.cluster.data_dir)?;
        }
        for path in &changes.removed {
            tracing::info!(device = %path.display(), "the device was removed, and is not used although the configuration has it");
        }
        // The first status of the process must not show them as ended.
        failures.erasures().into_iter().for_each(|(id, path)| failures.report_erasure(id, &path, Ok(0)));
        let owner = Owner { cluster: config.cluster_id_of_stores(), node: config.numeric_id };
        Ok(Self {
            identities: Identities::load(&config.cluster.data_dir)?.unwrap_or_default(),
            host: HostDisks::default(),
            unused: Vec::new(),
            memory: memory::of_stores(&config.dataplane, cores.shards().len()),
            config,
            owner,
            cores,
            failures,
            pool,
            changes,
            capacities: Vec::new(),
            caches: Vec::new(),
            is_complete: false,
        })
    }

    /// Changes the identities in the data directory. After an error, they are unchanged.
    fn change_identities(&mut self, change: impl FnOnce(&mut Identities)) -> Result<(), BootError> {
        let mut identities = self.identities.clone();
        change(&mut identities);
        identities.entries = self.changes.entries(&self.config);
        for known in &mut identities.known {
            known.is_spared |= identities.spent.contains(&known.device.path);
        }
        if identities != self.identities {
            identities.save(&self.config.cluster.data_dir)?;
            self.identities = identities;
        }
        Ok(())
    }

    /// Records the identities of new cache devices, and of the new stores among `opened`, before the cluster uses them.
    ///
    /// # Errors
    /// The data directory is not writable.
    pub fn record_new(&mut self, opened: &[StoreId]) -> Result<(), BootError> {
        let stores = self.capacities.iter().filter(|one| opened.iter().any(|store| one.has(*store)));
        let stores = stores.map(|one| (one.id, &one.listed, one.shards.len() as u8));
        let all = stores.chain(self.caches.iter().map(|cache| (cache.device_id(), &cache.listed, 1)));
        let all = all.filter(|(id, ..)| id.is_some());
        let all = all.map(|(id, device, stores)| KnownDevice {
            id,
            device: device.clone(),
            is_spared: false,
            stores,
        });
        let all = Vec::from_iter(all);
        self.change_identities(|identities| {
            for found in all {
                if let Some(known) = identities.known.iter_mut().find(|known| known.id == found.id) {
                    known.stores = found.stores;
                } else {
                    identities.retire(&found.device.path);
                    identities.known.push(found);
                }
            }
        })
    }

    /// Records an earlier failure of a device for all its stores. The process may have ended before idle ones noticed it.
    ///
    /// # Errors
    /// The data directory is not usable.
    fn spread_failures(&self) -> Result<(), BootError> {
        let spread = || {
            let (recorded, with_cache) = (self.failures.failed_before()?, self.failures.failed_with_cache()?);
            let devices = self
                .identities
                .known
                .iter()
                .filter(|known| known.store_ids().any(|id| recorded.contains(&id)));
            let caches =
                self.caches.iter().filter(|cache| cache.journals().any(|id| with_cache.contains_key(&id)));
            let journals = Vec::from_iter(caches.flat_map(Cache::journals));
            let stores = devices.flat_map(KnownDevice::store_ids).chain(journals.iter().copied());
            stores.filter(|id| !recorded.contains(id)).try_for_each(|id| self.failures.record_earlier(id))?;
            // The record of a removed store stays, and must not put the later stores of its cache in doubt.
            journals
                .iter()
                .filter_map(|id| with_cache.get(id))
                .try_for_each(|file| config::replace(file, b""))
        };
        spread().map_err(|source| BootError::Path { path: self.config.cluster.data_dir.clone(), source })
    }

    /// Gives up the device at this path, which has left the list.
    /// The next start does the same, so an error is only logged.
    fn retire(&mut self, path: &Path) {
        self.unused.retain(|other| other != path);
        if let Err(error) = self.change_identities(|identities| identities.retire(path)) {
            tracing::error!(code = error.code().number(), "{error}");
        }
    }

    /// Whether a device of the node has appeared at an entry that is not used.
    fn is_device_back(&self) -> bool {
        let mut found = self.unused.iter().filter_map(|path| self.look(path).ok()?.id());
        found.any(|id| !self.identities.retired.contains(&id) && !self.store_ids().contains(&id))
    }

    /// The memory that the node needs with further capacity of this size.
    fn needs(&self, more_bytes: u64) -> Needs {
        let files = self.capacities.iter().filter_map(Capacity::file);
        Needs::of(
            &self.config.dataplane,
            self.cores.shards().len(),
            files.map(|file| file.size_bytes()).sum::<u64>() + more_bytes,
        )
    }

    /// Refuses a new store if the node would run out of memory before all its stores are full.
    fn check_memory(&self, new: &FileDevice) -> Result<(), BootError> {
        let needs = self.needs(new.size_bytes());
        let content = format!("is not used, because with it {needs}");
        if needs.fit() {
            Ok(())
        } else {
            Err(BootError::Foreign { path: new.path().to_owned(), content, code: Code::MemoryShort })
        }
    }

    /// Returns the shards for further devices, each with its number of stores.
    /// Those that are `leaving` count for no shard, and choose last.
    fn shards_for(&self, new: &[(&Listed, u8)], leaving: &[PathBuf]) -> Vec<Vec<ShardIndex>> {
        let mut loads = vec![0; self.cores.shards().len()];
        let stays = |listed: &Listed| !leaving.contains(&listed.path);
        let staying = self.capacities.iter().filter(|capacity| stays(&capacity.listed));
        staying.flat_map(|capacity| &capacity.shards).for_each(|shard| loads[usize::from(shard.0)] += 1);
        let mut shards = [true, false].map(|is_staying| {
            let devices = new.iter().copied().filter(|(listed, _)| stays(listed) == is_staying);
            self.cores.assign(&mut loads, devices).into_iter()
        });
        new.iter().filter_map(|(listed, _)| shards[usize::from(!stays(listed))].next()).collect()
    }

    /// The first store of each device. Only that can have its journal on a cache device.
    fn store_ids(&self) -> Vec<StoreId> {
        self.capacities.iter().filter_map(|capacity| capacity.id).collect()
    }

    fn cache_statuses(&self) -> Vec<proto::CacheStatus> {
        let stores = self.store_ids();
        self.caches.iter().map(|cache| cache.status(&stores)).collect()
    }

    /// Divides the read caches again. Returns the stores whose part has changed, with their shards.
    ///
    /// The read cache of an encrypted store or cache device has a key that exists only in memory.
    fn divide_read_caches(&mut self) -> Vec<(ShardIndex, StoreId, Option<Region>)> {
        let is_user = |capacity: &Capacity| !capacity.regions.is_empty() && self.uses_cache(capacity);
        let users = Vec::from_iter(self.capacities.iter().map(is_user));
        let mut parts =
            caches::divide(&self.caches, users.iter().filter(|is_user| **is_user).count()).into_iter();
        let mut changed = Vec::new();
        for (capacity, is_user) in self.capacities.iter_mut().zip(users) {
            let part = if is_user { parts.next().flatten() } else { None };
            let place = part.as_ref().map(|part| (part.file().clone(), part.extent()));
            let name = |place: &Option<(Arc<FileDevice>, Extent)>| {
                place.as_ref().map(|(file, extent)| (Arc::as_ptr(file), *extent))
            };
            let Some(id) = capacity.id.filter(|_| name(&place) != name(&capacity.read_cache)) else {
                continue;
            };
            capacity.read_cache = place;
            let is_encrypted = capacity.regions.first().is_some_and(|(_, region)| region.cipher().is_some())
                || self.caches.iter().any(|cache| cache.is_encrypted);
            let encrypt = |part: Region| {
                if is_encrypted { part.encrypted(Cipher::new(cipher::random()), 0) } else { part }
            };
            changed.push((capacity.shards[0], id, part.map(encrypt)));
        }
        changed
    }
}

#[cfg(test)]
mod tests;
