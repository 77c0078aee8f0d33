//! The devices of a node: which stores they hold, how cache devices are shared, and their keys.
//!
//! `survey` opens them at the start. A thread of its own then carries out `changes`, because all calls block.
//!
//! Invariant: only this module rewrites the superblocks of an open store, so no change undoes another.

mod caches;
mod changes;
mod keys;
mod rekey;
mod survey;

use std::sync::Arc;

use xsan_nodekit::config::{Device as Listed, DeviceChanges, NodeConfig};
use xsan_protocol::disk::superblock::Extent;
use xsan_protocol::ids::{ClusterId, NodeId, ShardIndex, StoreId};
use xsan_protocol::proto;

use super::boot::BootError;
use super::failures::Failures;
use crate::disk::buffers::BufferPool;
use crate::disk::cipher::{self, Cipher};
use crate::disk::device::FileDevice;
use crate::disk::region::Region;
use caches::Cache;
pub use changes::{DeviceCommand, DeviceNews, Keeper};
pub use keys::{KeyError, NodeKeys};

/// The cluster and the node to which the stores must belong.
#[derive(Clone, Debug)]
struct Owner {
    cluster: ClusterId,
    node: NodeId,
}

#[derive(Debug)]
struct Capacity {
    listed: Listed,
    shard: ShardIndex,
    /// `None` if the device is missing or blank.
    id: Option<StoreId>,
    /// The capacity, and then the journal if it is on a cache device. Empty if they cannot be used.
    regions: Vec<Region>,
    read_cache: Option<(Arc<FileDevice>, Extent)>,
}

pub struct DeviceSet {
    config: Arc<NodeConfig>,
    owner: Owner,
    shard_count: usize,
    failures: Failures,
    /// Buffers for blocking calls.
    pool: &'static BufferPool,
    changes: DeviceChanges,
    capacities: Vec<Capacity>,
    caches: Vec<Cache>,
    /// No capacity device is missing, so the node knows all its stores.
    is_complete: bool,
}

impl DeviceSet {
    /// Reads the list of the node's devices, and opens none.
    ///
    /// # Errors
    /// The file of added and removed devices is unusable.
    pub fn new(
        config: Arc<NodeConfig>,
        shard_count: usize,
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
        let owner = Owner { cluster: config.cluster_id_of_stores(), node: config.numeric_id };
        Ok(Self {
            config,
            owner,
            shard_count,
            failures,
            pool,
            changes,
            capacities: Vec::new(),
            caches: Vec::new(),
            is_complete: false,
        })
    }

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
        let is_user = |capacity: &Capacity| !capacity.regions.is_empty() && self.uses_cache(&capacity.listed);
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
            let is_encrypted = capacity.regions.first().is_some_and(|region| region.cipher().is_some())
                || self.caches.iter().any(|cache| cache.is_encrypted);
            let encrypt = |part: Region| {
                if is_encrypted { part.encrypted(Cipher::new(cipher::random()), 0) } else { part }
            };
            changed.push((capacity.shard, id, part.map(encrypt)));
        }
        changed
    }
}

#[cfg(test)]
mod tests;
