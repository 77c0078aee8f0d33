//! Opens the devices of a node when its data process starts, and plans the stores of each capacity device.
//!
//! Invariants
//! - A device is formatted only if `identify` allows it. A missing key never causes a format.
//! - A format erases a store only if the operator has named its id.
//! - All devices are checked before any of them is written to.
//! - A store with a missing or unreadable device, or without its key, is reported as failed. The other stores serve.
//!   The same holds for a new device whose index would not fit the memory.
//! - A store is opened only on the node that formatted it.
//!   Another node would treat its replicas as obsolete and delete them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use xsan_common::config::{Device as Listed, Media, Role, WriteCache};
use xsan_formats::disk::StoreFormat;
use xsan_formats::disk::superblock::{self, Superblock};
use xsan_formats::error::Code;
use xsan_formats::ids::{ClusterId, NodeId, ShardIndex, StoreId};

use super::caches::{self, Cache};
use super::identify::{Identified, Use};
use super::keys::{KeyError, NodeKeys};
use super::look::{check_named, device_id};
use super::{Capacity, DeviceSet, Owner};
use crate::disk::cipher::{self, Cipher};
use crate::disk::device::{DeviceOptions, FileDevice};
use crate::disk::region::Region;
use crate::io::Device;
use crate::shard::boot::BootError;
use crate::shard::stores::{BrokenStore, STORE_BYTES_MIN, StorePlan, is_lost, wall_clock_ns};
use crate::store::{
    Content, FormatParameters, PLAIN_BYTES, Store, erase, plan_journal_slots, read_superblock,
};

/// An open device.
pub(super) struct Found {
    pub file: Arc<FileDevice>,
    /// `None`: the device must be formatted.
    pub superblock: Option<Box<Superblock>>,
    /// The store that a format of the device ends.
    pub ends: Option<StoreId>,
}

impl Found {
    /// The id that the device has now.
    pub fn id(&self) -> Option<StoreId> {
        self.superblock.as_ref().map(|known| known.store).or(self.ends)
    }
}

/// The error for a device with the id of `other`. Two stores would write to one place.
pub(super) fn twin_of(path: &Path, other: &Path, code: Code) -> BootError {
    let content = format!(
        "is a second path to {}, or a copy of it; use only one of them, or overwrite the first and the last MiB of a copy with zeroes",
        other.display()
    );
    BootError::Foreign { path: path.to_owned(), content, code }
}

/// Describes a store of `cluster` and `node`, unless it belongs to `owner`.
pub(super) fn stranger(owner: &Owner, cluster: &ClusterId, node: NodeId) -> Option<String> {
    if cluster.name != owner.cluster.name {
        Some(format!("holds a store of cluster {}", cluster.name))
    } else if *cluster != owner.cluster {
        Some(format!("holds a store of an earlier cluster with the same name, {}", cluster.name))
    } else {
        let (own, content) = (owner.node, "holds a store of another node of this cluster");
        (node != own).then(|| format!("{content}: it was made on node {node}, this is node {own}"))
    }
}

fn ends_process(lost: &BootError) -> bool {
    lost.code() != Code::StoreMissing
}

/// The result of `DeviceSet::survey`.
#[derive(Default)]
pub struct Survey {
    pub plans: Vec<(ShardIndex, Result<StorePlan, BrokenStore>)>,
    /// The error of the first store that lacks its key, or whose device fails while it is opened.
    /// The process exits with it if no store is open. After 222 it runs, so that the device can be replaced.
    pub lost_device: Option<BootError>,
}

/// Runs the key command when a key is first needed.
pub(super) type LazyKeys = Option<Result<NodeKeys, KeyError>>;

impl DeviceSet {
    /// Opens all devices. Unless it `may_create`, it leaves empty devices as they are.
    ///
    /// # Errors
    /// A device exists but cannot be used, or holds data that the operator has not allowed to delete.
    pub fn survey(&mut self, may_create: bool) -> Result<Survey, BootError> {
        let Identified { devices, changes, identities } = self.identify(may_create)?;
        let forced = devices.iter().filter(|(_, usage)| matches!(usage, Use::Format));
        let forced = Vec::from_iter(forced.map(|(device, _)| device.path.clone()));
        check_named(&forced, &self.config.given_up, self.pool)?;
        let (mut survey, mut capacities, mut caches) = (Survey::default(), Vec::new(), Vec::new());
        for (device, usage) in devices {
            match (self.open_for(&device, usage), device.role) {
                (found, Role::Cache) => caches.push((device, found)),
                (Err(error), Role::Capacity) if !is_lost(&error) => return Err(error),
                (found, Role::Capacity) => capacities.push((device, found)),
            }
        }
        let (listed, mut counts) = (changes.devices(&self.config), Vec::new());
        for (device, found) in &capacities {
            let count = match found {
                Ok(Found { superblock: Some(known), .. }) => known.store_count(),
                Ok(Found { file, .. }) if may_create => self.stores_of_new(device, file, &listed)?,
                _ => identities.at(&device.path).map_or(1, |known| known.stores),
            };
            counts.push((device, count));
        }
        for ((listed, found), shards) in capacities.iter().zip(self.shards_for(&counts, &changes.leaving)) {
            let id = found.as_ref().ok().and_then(|found| found.superblock.as_ref()).map(|known| known.store);
            self.capacities.push(Capacity::new(listed.clone(), shards, id));
        }
        let found = Vec::from_iter(capacities.iter().filter_map(|(_, found)| found.as_ref().ok()));
        let mut keys = None;
        if may_create {
            self.check_key_for_formats(&found, &forced, &mut keys)?;
        }
        let lost_cache = self.take_caches(caches, &found, may_create)?;
        if may_create {
            // An interrupted start then finds an empty device at a new entry, and needs no option to format it.
            for Found { file, .. } in
                found.iter().filter(|found| forced.iter().any(|path| path == found.file.path()))
            {
                let failed = |source| BootError::Format { path: file.path().to_owned(), source };
                erase(&**file, self.pool).map_err(failed)?;
            }
            if changes != self.changes {
                changes.save(&self.config.cluster.data_dir)?;
                self.changes = changes;
            }
            self.change_identities(|stored| *stored = identities)?;
            self.spread_failures()?;
            self.finish_erasures();
        }
        for (index, (listed, found)) in capacities.into_iter().enumerate() {
            let planned = found.and_then(|found| match &found.superblock {
                Some(superblock) => self.plan_existing(index, &found.file, superblock, &mut keys),
                None if !may_create => Ok(None),
                None if lost_cache.is_some() && self.uses_cache(&self.capacities[index]) => Ok(None),
                None => self.plan_new(index, &found.file, &mut keys).map(Some),
            });
            let broken = |problem| BrokenStore::without_id(&listed, problem);
            let plans = match planned {
                Ok(Some(plans)) => plans.into_iter().map(Ok).collect(),
                Ok(None) => vec![Err(broken(
                    lost_cache
                        .as_ref()
                        .map_or("is empty".to_owned(), |error| format!("cannot be opened: {error}")),
                ))],
                Err(error) if is_lost(&error) || error.code() == Code::MemoryShort => {
                    let broken = BrokenStore::lost(&listed.path, listed.media, &error);
                    survey.lost_device = survey.lost_device.or(Some(error).filter(ends_process));
                    vec![Err(broken)]
                }
                Err(error) => return Err(error),
            };
            survey.plans.extend(self.capacities[index].shards.iter().copied().zip(plans));
        }
        survey.lost_device = survey.lost_device.or(lost_cache.filter(ends_process));
        Ok(survey)
    }

    /// Lets the stores that stay prove the key, and refuses to erase a device whose new store would get none.
    fn check_key_for_formats(
        &self,
        found: &[&Found],
        forced: &[PathBuf],
        keys: &mut LazyKeys,
    ) -> Result<(), BootError> {
        for Found { file, superblock, .. } in found {
            if let Some(Superblock { store, wrapped_key: Some(wrapped), .. }) = superblock.as_deref()
                && let Ok(keys) = self.keys(keys, file.path())
            {
                // The plan of that store reports an error.
                let _ = keys.unwrap_key(*store, wrapped);
            }
        }
        forced.first().map_or(Ok(()), |path| self.key_for_format(keys, path).map(drop))
    }

    pub(super) fn open_for(&mut self, device: &Listed, usage: Use) -> Result<Found, BootError> {
        let refused = |content, code| Err(BootError::Foreign { path: device.path.clone(), content, code });
        match usage {
            Use::New => self.find(device, false),
            Use::Format => self.find(device, true),
            Use::Open(id) => match self.find(device, false)? {
                found
                    if found
                        .superblock
                        .as_ref()
                        .is_some_and(|known| device_id(known.store, known.role) == id) =>
                {
                    Ok(found)
                }
                _ => refused("has changed while the node opened it".to_owned(), Code::DeviceUnusable),
            },
            Use::Unused(problem) => {
                self.unused.push(device.path.clone());
                refused(problem, Code::StoreMissing)
            }
        }
    }

    /// Whether the node creates this file itself.
    pub(super) fn is_own_file(&self, path: &Path) -> bool {
        self.config.storage.devices.is_empty() && self.config.store_files().iter().any(|file| file == path)
    }

    /// Cache devices serve the hard disks of a node, or all its devices if it has none. They serve no divided device.
    pub(super) fn uses_cache(&self, device: &Capacity) -> bool {
        let is_hard_disk = |one: &Capacity| one.listed.media == Media::Hdd;
        device.shards.len() == 1 && (is_hard_disk(device) || !self.capacities.iter().any(is_hard_disk))
    }

    /// Opens and locks a device, and identifies its content.
    pub(super) fn find(&self, device: &Listed, is_forced: bool) -> Result<Found, BootError> {
        let path = &device.path;
        let mut options = DeviceOptions::new(path).minimum(STORE_BYTES_MIN);
        options.create_bytes = self.is_own_file(path).then_some(self.config.dataplane.file_size);
        let file = Arc::new(FileDevice::open(&options)?);
        let unreadable = |source| BootError::Format { path: path.clone(), source };
        let foreign =
            |content| Err(BootError::Foreign { path: path.clone(), content, code: Code::DeviceInUse });
        let ends = match Store::probe(&*file, self.pool).map_err(unreadable)? {
            Content::Blank => None,
            Content::Unfinished { store } => Some(store),
            content if is_forced => {
                tracing::warn!(device = %path.display(), ?content, "--force-format names this device: its present content is lost");
                match content {
                    Content::Ours { store, .. } => Some(store),
                    _ => None,
                }
            }
            Content::Ours { cluster, node, role, .. } => {
                if let Some(content) = stranger(&self.owner, &cluster, node) {
                    return foreign(content);
                } else if (role == superblock::Role::Capacity) != (device.role == Role::Capacity) {
                    return foreign("was formatted for the other role, cache or capacity".to_owned());
                }
                let superblock = read_superblock(&*file, self.pool).map_err(unreadable)?;
                let superblock =
                    superblock.map_err(|error| unreadable(std::io::Error::other(error).into()))?;
                return Ok(Found { file, superblock: Some(Box::new(superblock)), ends: None });
            }
            Content::OtherVersion { found } => {
                let content = format!(
                    "holds a store of format {found}, this release reads up to {}",
                    StoreFormat::HIGHEST.number()
                );
                return Err(BootError::Foreign {
                    path: path.clone(),
                    content,
                    code: Code::FormatUnsupported,
                });
            }
            Content::Foreign(kind) => return foreign(format!("holds {}", kind.name())),
        };
        Ok(Found { file, superblock: None, ends })
    }

    /// Checks the cache devices against the capacity devices, and then formats the empty ones.
    /// Returns the error of the first one that is missing.
    fn take_caches(
        &mut self,
        caches: Vec<(Listed, Result<Found, BootError>)>,
        capacities: &[&Found],
        may_create: bool,
    ) -> Result<Option<BootError>, BootError> {
        let (mut lost, mut refused, mut blank) = (None, None, Vec::new());
        for (listed, found) in caches {
            let cache = found.and_then(|Found { file, superblock, .. }| match superblock {
                Some(superblock) => self.read_cache(&listed, file, &superblock).map(Some),
                None => {
                    blank.push((listed.clone(), file));
                    Ok(None)
                }
            });
            match cache {
                Ok(cache) => self.caches.extend(cache),
                Err(error) => {
                    tracing::error!(code = error.code().number(), "a cache device is not used: {error}");
                    self.caches.push(Cache::unused(listed, error.to_string()));
                    if is_lost(&error) { &mut lost } else { &mut refused }.get_or_insert(error);
                }
            }
        }
        for store in capacities.iter().filter_map(|found| found.ends) {
            self.caches.iter_mut().for_each(|cache| cache.free_journal(store));
        }
        let formats = may_create && capacities.iter().any(|found| found.superblock.is_none());
        let has_journal = |store| self.caches.iter().any(|cache| cache.journal_of(store).is_some());
        let halved = capacities.iter().find_map(|found| {
            let superblock =
                found.superblock.as_ref().filter(|known| known.cached && !has_journal(known.store))?;
            Some((found.file.path().to_owned(), superblock.store))
        });
        // Earlier releases did not open cache devices that no store needs.
        if let Some(error) = refused.filter(|_| formats || halved.is_some()) {
            return Err(error);
        }
        if let Some((path, store)) = halved.filter(|_| lost.is_none()) {
            let content = format!("holds store {store}, whose journal is on none of the cache devices");
            return Err(BootError::Foreign { path, content, code: Code::DeviceInUse });
        }
        let stores = self.store_ids();
        let is_alone =
            |cache: &&Cache| cache.is_single && cache.journals().any(|store| !stores.contains(&store));
        if let Some(cache) =
            self.caches.iter().find(is_alone).filter(|_| formats && capacities.len() == self.capacities.len())
        {
            let content = "holds the journal of a store that is on none of the capacity devices".to_owned();
            return Err(BootError::Foreign {
                path: cache.path().to_owned(),
                content,
                code: Code::DeviceInUse,
            });
        }
        self.is_complete = capacities.len() == self.capacities.len();
        let count = self.caches.len() + blank.len();
        for (listed, file) in blank.into_iter().filter(|_| may_create) {
            let cache = self.format_cache(&listed, file, count)?;
            self.caches.push(cache);
        }
        Ok(lost)
    }

    pub(super) fn read_cache(
        &self,
        listed: &Listed,
        file: Arc<FileDevice>,
        superblock: &Superblock,
    ) -> Result<Cache, BootError> {
        file.make_private();
        let path = || listed.path.clone();
        let cache = Cache::read(listed.clone(), file.clone(), superblock, self.pool);
        let cache = cache.map_err(|source| BootError::Format { path: path(), source })?.ok_or_else(|| {
            BootError::Foreign {
                path: path(),
                content: "is smaller than it was at its format".to_owned(),
                code: Code::DeviceInUse,
            }
        })?;
        if self.write_cache(listed) == WriteCache::None {
            let declared = file.declare_write_through().map_err(BootError::Device);
            if declared.as_ref().is_err_and(is_lost) {
                cache.journals().for_each(|store| self.failures.record_doubt(store));
            }
            declared?;
        }
        Ok(cache)
    }

    /// Formats one of `count` cache devices.
    pub(super) fn format_cache(
        &self,
        listed: &Listed,
        file: Arc<FileDevice>,
        count: usize,
    ) -> Result<Cache, BootError> {
        let stores = self.capacities.iter().filter(|capacity| self.uses_cache(capacity)).count();
        let slots = plan_journal_slots(file.size_bytes(), stores.div_ceil(count));
        tracing::info!(device = %listed.path.display(), journals = slots.1, "formatting a cache device");
        // Slots and read caches have keys of their own, so this one only marks the device.
        let mark = self.config.storage.key_command.as_ref().map(|_| [0; _]);
        let parameters = FormatParameters { wrapped_keys: [None, mark], ..self.parameters() };
        let superblock = Store::format_shared_cache(&*file, slots, &parameters, self.pool);
        let superblock =
            superblock.map_err(|source| BootError::Format { path: listed.path.clone(), source })?;
        self.read_cache(listed, file, &superblock)
    }

    fn write_cache(&self, listed: &Listed) -> WriteCache {
        listed.write_cache.unwrap_or(self.config.storage.write_cache)
    }

    pub(super) fn parameters(&self) -> FormatParameters {
        FormatParameters {
            cluster: self.owner.cluster.clone(),
            node: self.owner.node,
            store: StoreId(u64::from_le_bytes(cipher::random()).max(1)),
            created_ns: wall_clock_ns(),
            ..FormatParameters::default()
        }
    }

    pub(super) fn keys<'a>(&self, keys: &'a mut LazyKeys, path: &Path) -> Result<&'a NodeKeys, BootError> {
        let keys = keys.get_or_insert_with(|| NodeKeys::fetch(self.config.storage.key_command.as_deref()));
        keys.as_ref().map_err(|source| BootError::Key { path: path.to_owned(), source: source.clone() })
    }

    /// Plans the stores on a formatted device. `None`: its cache device is missing.
    pub(super) fn plan_existing(
        &mut self,
        index: usize,
        file: &Arc<FileDevice>,
        superblock: &Superblock,
        keys: &mut LazyKeys,
    ) -> Result<Option<Vec<StorePlan>>, BootError> {
        file.make_private();
        let (mut regions, lost) = self.read_parts(file, superblock)?;
        // A device that was missing may have other stores than the node remembers.
        let shards = &mut self.capacities[index].shards;
        *shards = shards.iter().copied().cycle().take(regions.len()).collect();
        if superblock.cached {
            let Some(journal) = self.caches.iter().find_map(|cache| cache.journal_of(superblock.store))
            else {
                return Ok(None);
            };
            regions.push((superblock.store, journal));
        }
        for (store, region) in
            regions.iter_mut().filter(|(store, _)| superblock.wrapped_key.is_some() && !lost.contains(store))
        {
            let path = region.file().path().to_owned();
            let found = read_superblock(region, self.pool)
                .map_err(|source| BootError::Format { path: path.clone(), source })?;
            let wrapped = found.ok().and_then(|found| found.wrapped_key).ok_or(KeyError::Wrong);
            let keys = self.keys(keys, &path)?;
            let key = wrapped
                .and_then(|wrapped| keys.unwrap_key(*store, &wrapped))
                .map_err(|source| BootError::Key { path, source })?;
            *region = region.clone().encrypted(Cipher::new(key), PLAIN_BYTES);
        }
        let plans = self.plan(index, regions, None).into_iter();
        Ok(Some(plans.map(|plan| StorePlan { is_lost: lost.contains(&plan.id), ..plan }).collect()))
    }

    /// Plans the stores of a blank device. They are encrypted if the node has a key command.
    /// A single one takes a journal slot if it can.
    pub(super) fn plan_new(
        &mut self,
        index: usize,
        file: &Arc<FileDevice>,
        keys: &mut LazyKeys,
    ) -> Result<Vec<StorePlan>, BootError> {
        self.check_memory(file)?;
        let keys = self.key_for_format(keys, file.path())?;
        file.make_private();
        if let count @ 2.. = self.capacities[index].shards.len() {
            let regions = self.format_parts(file, count as u8, keys)?;
            return Ok(self.plan(index, regions, None));
        }
        let (mut format, mut regions) = (self.parameters(), vec![Region::whole(file)]);
        if self.uses_cache(&self.capacities[index]) && !self.caches.is_empty() {
            let listed = self.is_complete.then(|| self.store_ids());
            regions.extend(caches::take_slot(
                &mut self.caches,
                format.store,
                keys.is_some(),
                listed.as_deref(),
            ));
            if regions.len() == 1 {
                tracing::warn!(device = %file.path().display(), "no cache device has a free journal, so the store keeps its journal on its own device");
            }
        }
        format.journal_bytes = regions.get(1).map(|journal| journal.size_bytes() - PLAIN_BYTES);
        format.is_extended = keys.is_some() || regions.len() > 1;
        for (region, wrapped) in regions.iter_mut().zip(&mut format.wrapped_keys) {
            let Some(keys) = keys else { break };
            let key = cipher::random();
            *wrapped = Some(keys.wrap(format.store, &key));
            *region = region.clone().encrypted(Cipher::new(key), PLAIN_BYTES);
        }
        let regions = regions.into_iter().map(|region| (format.store, region)).collect();
        Ok(self.plan(index, regions, Some(format)))
    }

    fn plan(
        &mut self,
        index: usize,
        regions: Vec<(StoreId, Region)>,
        format: Option<FormatParameters>,
    ) -> Vec<StorePlan> {
        (self.capacities[index].id, self.capacities[index].regions) = (Some(regions[0].0), regions);
        let Capacity { listed, regions, shards, .. } = &self.capacities[index];
        let (count, wanted) =
            (shards.len(), listed.stores.filter(|wanted| usize::from(*wanted) != shards.len()));
        let plan = |own: &[(StoreId, Region)]| StorePlan {
            id: own[0].0,
            capacity: own[0].1.clone(),
            journal: own.get(1).map(|(_, journal)| journal.clone()),
            media: listed.media,
            write_cache: self.write_cache(listed),
            discards: self.config.storage.discard
                && listed.media == Media::Ssd
                && own[0].1.file().can_discard(),
            compress_after: self.config.storage.compress_after,
            memory: self.memory.clone(),
            format: format.clone(),
            is_lost: false,
            underuse: wanted.filter(|_| own[0].0 == regions[0].0).map(|wanted| {
                format!("was formatted with \"stores\": {count}, and ignores the configured {wanted}")
            }),
        };
        regions.chunk_by(|a, b| a.0 == b.0).map(plan).collect()
    }
}
