//! Adds, removes and rekeys devices while the node runs.
//!
//! A removal has these steps:
//! 1. The store is noted as leaving, in the data directory and then in the cluster map. Its replicas move away.
//! 2. Its shard closes it when no group of the map names it, or another store of its device.
//! 3. The device leaves the list in the data directory. Then it is erased, unless its store has failed.
//!
//! Invariant: the list in the data directory has every store that the cluster can know. So a restart finds them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use xsan_common::config::{Device as Listed, DeviceChanges, Media, Role, is_same};
use xsan_common::host::disks;
use xsan_formats::disk::StoreFormat;
use xsan_formats::error::Code;
use xsan_formats::ids::{ShardIndex, StoreId};
use xsan_formats::limits::DEVICE_STORES_MAX;
use xsan_formats::proto::change_device_request::Change;
use xsan_formats::proto::link_message::Body;
use xsan_formats::{map, policy, proto};

use super::caches::Cache;
use super::returns::Returns;
use super::survey::{Found, twin_of};
use super::{Capacity, DeviceSet, check_named};
use crate::disk::device::DeviceError;
use crate::io::Device;
use crate::shard::Message;
use crate::shard::boot::{BootError, hello};
use crate::shard::mailbox::Inbox;
use crate::shard::stores::{self, OpenStore};
use crate::store::{change_superblock, erase};

/// The pause before a change of superblocks is tried again.
const UPGRADE_AGAIN: Duration = Duration::from_secs(5);

/// The pause before a message is offered again to a shard whose inbox is full.
const INBOX_RETRY: Duration = Duration::from_millis(10);
/// The removal of a released store needs one commit. Without a leader it goes on in the background after this time.
const RELEASED_WAIT: Duration = Duration::from_secs(10);

/// A request to the thread of the devices. Shards repeat the last three with each status, until they are done.
#[derive(Debug)]
pub enum DeviceCommand {
    Change {
        request_id: u64,
        change: Change,
    },
    /// The map names the store as leaving, and no group has a replica on it.
    Drained(StoreId),
    /// The store has failed, and its groups go on without it.
    Failed(StoreId),
    /// The store waits until its superblocks have this format. Its shard repeats the command until then.
    Upgrade(StoreId, StoreFormat),
}

/// The devices of the process, for the control process.
#[derive(Debug, Default)]
pub struct DeviceNews {
    pub hello: proto::DataHello,
    pub caches: Vec<proto::CacheStatus>,
}

/// The owner of the devices of a running process.
pub struct DeviceManager {
    pub set: DeviceSet,
    pub inboxes: Vec<Inbox<Message>>,
    /// The process with its stores, and their damage at the start.
    pub process: map::DataProcess,
    pub damaged_stores: Vec<map::DamagedStore>,
}

pub(super) fn refused<T>(path: &Path, code: Code, content: impl Into<String>) -> Result<T, BootError> {
    Err(BootError::Foreign { path: path.to_owned(), content: content.into(), code })
}

fn reply(path: &Path, was_leaving: bool) -> proto::ChangeDeviceReply {
    proto::ChangeDeviceReply { path: path.display().to_string(), was_leaving, ..Default::default() }
}

impl DeviceManager {
    /// Carries out commands until the process ends.
    pub fn run(mut self, commands: &Receiver<DeviceCommand>) {
        // Shards ask four times a second until they have the answer. A change that fails is repeated more slowly.
        let mut upgraded = BTreeMap::new();
        let (mut keys_due, mut returns) = (Instant::now(), Returns::default());
        loop {
            if Instant::now() >= keys_due {
                keys_due = Instant::now() + self.report_keys();
            }
            let due = returns.maybe_look(&mut self).map_or(keys_due, |next| next.min(keys_due));
            self.set.pool.release_free_memory();
            let command = match commands.recv_timeout(due.saturating_duration_since(Instant::now())) {
                Ok(command) => command,
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            let result = match command {
                DeviceCommand::Change { request_id, change } => {
                    if !matches!(change, Change::Remove(_) | Change::TryAdd(_)) {
                        keys_due = Instant::now();
                    }
                    self.answer(request_id, change);
                    Ok(())
                }
                DeviceCommand::Drained(store) => self.on_drained(store),
                DeviceCommand::Failed(store) => {
                    returns.on_failed(store);
                    Ok(())
                }
                DeviceCommand::Upgrade(store, format) => {
                    let tried = upgraded.get(&(store, format));
                    if tried.is_some_and(|tried: &Instant| tried.elapsed() < UPGRADE_AGAIN) {
                        continue;
                    }
                    upgraded.insert((store, format), Instant::now());
                    self.upgrade(store, format)
                }
            };
            if let Err(error) = result {
                tracing::error!(code = error.code().number(), "{error}");
            }
        }
    }

    /// Tells the control process whether the stores would open again. Returns the time until the next check.
    fn report_keys(&self) -> Duration {
        let (status, pause) = self.set.key_status();
        self.send(ShardIndex(0), Message::Keys(Box::new(status)));
        pause
    }

    fn answer(&mut self, request_id: u64, change: Change) {
        let result = match change {
            Change::Add(add) => self.add(&add, None),
            Change::TryAdd(add) => self.try_add(&proto::AddDevice { force_format: false, ..add }),
            Change::Remove(remove) => self.remove(&remove),
            Change::Replace(replace) => self.replace(replace),
            Change::Keep(path) if self.listed_as(&path).is_none() => {
                refused(Path::new(&path), Code::DeviceNotFound, "is removed already")
            }
            Change::Keep(path) => self.add(&proto::AddDevice { path, ..Default::default() }, None),
            Change::CheckKeys(_) => self.set.check_keys().map(|_| proto::ChangeDeviceReply::default()),
            Change::Rekey(_) => {
                self.set.rekey().map(|rekeyed| proto::ChangeDeviceReply { rekeyed, ..Default::default() })
            }
        };
        let failure = |error: BootError| {
            Body::Error(proto::LinkError {
                code: error.code().number().into(),
                object: String::new(),
                message: error.to_string(),
            })
        };
        self.send(
            ShardIndex(0),
            Message::DeviceChanged {
                request_id,
                reply: Box::new(result.map_or_else(failure, Body::DeviceChanged)),
            },
        );
    }

    pub(super) fn send(&self, shard: ShardIndex, mut message: Message) {
        while let Err(back) = self.inboxes[usize::from(shard.0)].send(message) {
            message = back;
            std::thread::sleep(INBOX_RETRY);
        }
    }

    /// Sends a message with a channel for its answer, and waits for that.
    pub(super) fn ask<T>(&self, shard: ShardIndex, message: impl FnOnce(Sender<T>) -> Message) -> T {
        let (answer, answered) = mpsc::channel();
        self.send(shard, message(answer));
        answered.recv().expect("a shard answers, or the process ends")
    }

    /// Gives the stores their read caches, and reports the devices to the control process.
    pub fn publish(&mut self) {
        for (shard, store, region) in self.set.divide_read_caches() {
            self.send(shard, Message::ReadCache(store, region));
        }
        for store in &mut self.process.stores {
            store.leaving = self.set.changes.leaving.iter().any(|path| path == Path::new(&store.device));
        }
        self.set.cores.set_devices(self.set.capacities.iter().map(|one| (&one.shards[..], &one.listed)));
        let news = DeviceNews {
            hello: hello(&self.process, &self.damaged_stores),
            caches: self.set.cache_statuses(),
        };
        self.send(ShardIndex(0), Message::Devices(Box::new(news)));
    }

    /// Changes the list in the data directory. After an error, it is unchanged.
    pub(super) fn change_list(&mut self, change: impl FnOnce(&mut DeviceChanges)) -> Result<(), BootError> {
        let mut changes = self.set.changes.clone();
        change(&mut changes);
        changes.save(&self.set.config.cluster.data_dir)?;
        self.set.changes = changes;
        Ok(())
    }

    /// The name under which the node lists a device.
    pub(super) fn listed_as(&self, path: &str) -> Option<PathBuf> {
        let listed = self.set.changes.devices(&self.set.config).into_iter().map(|device| device.path);
        listed.filter(|known| is_same(known, Path::new(path))).max_by_key(|known| known == Path::new(path))
    }

    /// Opens a device that the node does not list, and refuses one that must not be formatted.
    fn examine(&self, add: &proto::AddDevice) -> Result<(Listed, Found), BootError> {
        let given = Path::new(&add.path);
        if !given.is_absolute() {
            return refused(given, Code::InvalidArgument, "is not an absolute path; begin it with /");
        }
        let (path, detected) = match disks::describe(given) {
            // The node creates this file.
            Err(_) if self.set.is_own_file(given) => (given.to_owned(), Media::Ssd),
            described => described.map_err(|source| DeviceError::Open { path: given.to_owned(), source })?,
        };
        let mut erasures = self.set.failures.erasures_at(&path).into_iter().map(|(_, erasure)| erasure);
        if let Some(running) = erasures.find(|erasure| erasure.problem.is_empty()) {
            let content = format!("is being erased after its removal, {} % so far", running.percent);
            return refused(&path, Code::ErasureUnfinished, content);
        }
        let media = match policy::Media::from_message(add.media) {
            Some(policy::Media::Ssd) => Media::Ssd,
            Some(policy::Media::Hdd) => Media::Hdd,
            _ => detected,
        };
        let role = if add.is_cache { Role::Cache } else { Role::Capacity };
        let stores = u8::try_from(add.stores).ok().filter(|count| *count <= DEVICE_STORES_MAX);
        let Some(stores) = stores else {
            return refused(
                &path,
                Code::InvalidArgument,
                format!("can have at most {DEVICE_STORES_MAX} stores"),
            );
        };
        let listed =
            Listed { role, stores: Some(stores).filter(|count| *count > 0), ..Listed::new(path, media) };
        if let Some(problem) = listed.stores_problem() {
            return refused(
                &listed.path,
                Code::InvalidArgument,
                format!("cannot be divided: {problem}; --stores needs --type ssd and the role capacity"),
            );
        }
        let found = self.set.find(&listed, add.force_format)?;
        if let Some(missing) =
            self.set.look(&listed.path)?.id().and_then(|id| self.set.identities.with_id(id))
            && self.set.unused.contains(&missing.device.path)
        {
            let content = format!(
                "holds the store that the node misses at {}; put this path into storage.devices in its place, and restart the node",
                missing.device.path.display()
            );
            return refused(&listed.path, Code::DeviceNeeded, content);
        }
        let stores = self.set.capacities.iter().map(|capacity| (capacity.id, &*capacity.listed.path));
        let mut own = stores.chain(self.set.caches.iter().map(|cache| (cache.id, cache.path())));
        if let Some((_, other)) = own.find(|(id, _)| id.is_some() && *id == found.id()) {
            return Err(twin_of(&listed.path, other, Code::InvalidArgument));
        }
        if let Some(superblock) = &found.superblock {
            let content = format!(
                "holds data of this node. If health reports no lost or unavailable data, erase it with \
                 device add --force-format --give-up-store {}. To use its data instead, stop the node, and list the \
                 device in devices.json of its data directory under \"added\" and not under \"removed\"",
                superblock.store
            );
            return refused(&listed.path, Code::DeviceInUse, content);
        }
        let given_up = Vec::from_iter(add.give_up_stores.iter().copied().map(StoreId));
        check_named(std::slice::from_ref(&listed.path), &given_up, self.set.pool)?;
        Ok((listed, found))
    }

    /// The listed name of a device whose addition cancels its removal. Refuses any other listed device.
    fn leaving_as(&self, path: &str) -> Result<Option<PathBuf>, BootError> {
        match self.listed_as(path) {
            Some(path) if !self.set.changes.leaving.contains(&path) => refused(
                &path,
                Code::InvalidArgument,
                "the node has this device already; to format it again, remove it first",
            ),
            leaving => Ok(leaving),
        }
    }

    fn try_add(&self, add: &proto::AddDevice) -> Result<proto::ChangeDeviceReply, BootError> {
        Ok(match self.leaving_as(&add.path)? {
            Some(path) => reply(&path, true),
            None => reply(&self.check_new(add)?.0, false),
        })
    }

    /// Makes the checks of `add`, and changes nothing. Returns the path, the media and the size of the device.
    pub(super) fn check_new(&self, add: &proto::AddDevice) -> Result<(PathBuf, Media, u64), BootError> {
        let given = Path::new(&add.path);
        if self.set.is_own_file(given) && !given.exists() {
            // `examine` would create it.
            return Ok((given.to_owned(), Media::Ssd, self.set.config.dataplane.file_size));
        }
        let (listed, found) = self.examine(add)?;
        if !add.is_cache {
            self.set.stores_of_new(&listed, &found.file, &[])?;
            self.set.check_memory(&found.file)?;
            self.set.key_for_format(&mut None, &listed.path)?;
        }
        Ok((listed.path, listed.media, found.file.size_bytes()))
    }

    /// A device that it `replaces` is about to leave.
    pub(super) fn add(
        &mut self,
        add: &proto::AddDevice,
        replaces: Option<PathBuf>,
    ) -> Result<proto::ChangeDeviceReply, BootError> {
        if let Some(path) = self.leaving_as(&add.path)? {
            self.change_list(|changes| changes.leaving.retain(|other| *other != path))?;
            self.publish();
            return Ok(reply(&path, true));
        }
        let (listed, Found { file, ends, .. }) = self.examine(add)?;
        let leaving = Vec::from_iter(self.set.changes.leaving.iter().cloned().chain(replaces));
        let (mut keys, mut stores) = (None, 0);
        if !add.is_cache {
            let mut others = self.set.changes.devices(&self.set.config);
            others.retain(|other| !leaving.contains(&other.path));
            stores = self.set.stores_of_new(&listed, &file, &others)?;
            self.set.check_memory(&file)?;
            self.set.key_for_format(&mut keys, &listed.path)?;
        }
        // A restart formats a listed device only if it is blank.
        erase(&*file, self.set.pool)
            .map_err(|source| BootError::Format { path: listed.path.clone(), source })?;
        ends.into_iter()
            .for_each(|store| self.set.caches.iter_mut().for_each(|cache| cache.free_journal(store)));
        // Earlier releases refuse the field, and may follow until the upgrade is finished.
        let listed = Listed { stores: listed.stores.filter(|count| *count > 1), ..listed };
        self.change_list(|changes| changes.added.push(listed.clone()))?;
        let added = if add.is_cache {
            self.set
                .format_cache(&listed, file, self.set.caches.len() + 1)
                .map(|cache| self.set.caches.push(cache))
        } else {
            let (index, shards) =
                (self.set.capacities.len(), self.set.shards_for(&[(&listed, stores)], &leaving).remove(0));
            self.set.capacities.push(Capacity::new(listed.clone(), shards, None));
            let plans = self.set.plan_new(index, &file, &mut keys);
            plans.and_then(|plans| self.start_stores(index, &plans)).inspect_err(|_| {
                self.close_stores(index);
                self.set.capacities.remove(index).id.into_iter().for_each(|id| self.set.erase_journal(id));
            })
        };
        if let Err(error) = added {
            self.change_list(|changes| changes.remove(&listed.path))?;
            return Err(error);
        }
        tracing::info!(device = %listed.path.display(), "the device is added");
        self.record_new();
        self.publish();
        let memory = if add.is_cache { String::new() } else { self.set.needs(0).to_string() };
        Ok(proto::ChangeDeviceReply { memory, stores: stores.into(), ..reply(&listed.path, false) })
    }

    /// The next start learns an identity that is not recorded, so an error is only logged.
    fn record_new(&mut self) {
        let opened = Vec::from_iter(self.process.stores.iter().map(|store| store.id));
        if let Err(error) = self.set.record_new(&opened) {
            tracing::error!(code = error.code().number(), "{error}");
        }
    }

    fn start_stores(&mut self, index: usize, plans: &[stores::StorePlan]) -> Result<(), BootError> {
        let mut started = Vec::new();
        for (plan, shard) in plans.iter().zip(&self.set.capacities[index].shards) {
            let open: OpenStore = match stores::open_store(plan, &self.set.failures, self.set.pool)? {
                Ok(open) => open,
                Err(broken) => {
                    return refused(plan.capacity.file().path(), Code::StoreCorrupt, broken.problem);
                }
            };
            started.push(open.for_map(*shard, false));
            self.ask(*shard, |answer| Message::AddStore(Box::new(open), answer))?;
        }
        self.process.stores.extend(started);
        Ok(())
    }

    /// The stores of a device that the process has registered.
    pub(super) fn registered(&self, index: usize) -> impl Iterator<Item = &map::Store> {
        self.process.stores.iter().filter(move |store| self.set.capacities[index].has(store.id))
    }

    /// Lets the shards close the stores of a device. Returns whether all have worked until now.
    fn close_stores(&self, index: usize) -> bool {
        let Capacity { listed, shards, .. } = &self.set.capacities[index];
        let close = |shard: &ShardIndex| {
            self.ask(*shard, |answer| Message::CloseDevice(listed.path.display().to_string(), answer))
        };
        BTreeSet::from_iter(shards).into_iter().map(close).sum::<usize>() == shards.len()
    }

    pub(super) fn remove(
        &mut self,
        remove: &proto::RemoveDevice,
    ) -> Result<proto::ChangeDeviceReply, BootError> {
        let Some(path) = self.listed_as(&remove.path) else {
            return self.remove_again(Path::new(&remove.path), remove.dry_run);
        };
        let reply = reply(&path, false);
        if let Some(index) = self.set.caches.iter().position(|cache| cache.path() == path) {
            return self.remove_cache(index, remove.dry_run).map(|()| reply);
        }
        let index = self
            .set
            .capacities
            .iter()
            .position(|capacity| capacity.listed.path == path)
            .expect("it is listed");
        let is_in_map = self.registered(index).next().is_some();
        if remove.dry_run || is_in_map && self.set.changes.leaving.contains(&path) {
            return Ok(reply);
        }
        if is_in_map || !self.set.capacities[index].released.is_empty() {
            let store = self.set.capacities[index].id;
            self.change_list(|changes| {
                changes.leaving.push(path.clone());
                changes.stores.extend(store.map(|store| (path.clone(), store)));
            })?;
            self.maybe_list_as_failed(index);
            tracing::info!(device = %path.display(), "the device is leaving");
            self.publish();
            // The caller sees no store whose end it could wait for, and may add a new disk at this path next.
            let deadline = Instant::now() + RELEASED_WAIT;
            while !is_in_map && self.set.changes.leaving.contains(&path) && Instant::now() < deadline {
                std::thread::sleep(INBOX_RETRY);
                self.close(index)?;
            }
        } else {
            self.close(index)?;
        }
        Ok(reply)
    }

    /// A repeated removal lets a running erasure go on, and gives up one that has stopped.
    fn remove_again(&self, path: &Path, is_dry_run: bool) -> Result<proto::ChangeDeviceReply, BootError> {
        let erasures = self.set.failures.erasures_at(path);
        let Some((_, first)) = erasures.first() else {
            return refused(path, Code::DeviceNotFound, Code::DeviceNotFound.what());
        };
        for (id, _) in erasures.iter().filter(|(_, erasure)| !is_dry_run && !erasure.problem.is_empty()) {
            tracing::warn!(device = %path.display(), "the erasure is given up, so the device may keep its data");
            self.set.failures.end_erasure(*id);
        }
        Ok(reply(Path::new(&first.device), false))
    }

    fn remove_cache(&mut self, index: usize, is_dry_run: bool) -> Result<(), BootError> {
        let (cache, path) = (&self.set.caches[index], self.set.caches[index].path().to_owned());
        let known = self.set.store_ids();
        // The id of a missing capacity device is unknown, and so are the journals on a missing cache device.
        // A store without its journal has no regions.
        let needs_it = |capacity: &&Capacity| match cache.file {
            Ok(_) if capacity.id.is_none() => cache.journals().any(|store| !known.contains(&store)),
            Ok(_) => cache.journals().any(|store| Some(store) == capacity.id),
            Err(_) => capacity.id.is_some() && capacity.regions.is_empty(),
        };
        let users = Vec::from_iter(
            self.set.capacities.iter().filter(needs_it).map(|user| user.listed.path.display().to_string()),
        );
        if !users.is_empty() {
            return refused(
                &path,
                Code::DeviceNeeded,
                format!("holds the journals of {}; remove these devices first", users.join(", ")),
            );
        }
        if is_dry_run {
            return Ok(());
        }
        let erasure = cache.device_id().zip(cache.file.clone().ok()).filter(|_| !cache.is_disconnected);
        if let Some((id, _)) = erasure {
            self.set.begin_erasure(id, &path)?;
        }
        self.change_list(|changes| changes.remove(&path))?;
        self.set.retire(&path);
        drop(self.take_cache(index));
        tracing::info!(device = %path.display(), "the device is removed");
        erasure.into_iter().for_each(|(id, file)| self.set.erase_removed(id, file));
        Ok(())
    }

    /// Takes a cache device out of use, and waits until the shards have ended their read caches on it.
    fn take_cache(&mut self, index: usize) -> Cache {
        let cache = self.set.caches.remove(index);
        self.publish();
        (0..self.inboxes.len() as u16).for_each(|shard| self.ask(ShardIndex(shard), Message::Echo));
        cache
    }

    /// Formats a cache device of an earlier release whose store has left. Its superblock still names that store.
    fn share_idle_cache(&mut self) -> Result<(), BootError> {
        let is_idle = |cache: &Cache| cache.is_single && cache.journals().next().is_none();
        let Some(index) = self.set.caches.iter().position(is_idle) else { return Ok(()) };
        let Cache { listed, file, .. } = self.take_cache(index);
        let shared = self.set.format_cache(&listed, file.expect("it was read"), self.set.caches.len() + 1);
        let (cache, result) = match shared {
            Ok(cache) => (cache, Ok(())),
            Err(error) => (Cache::unused(listed, error.to_string()), Err(error)),
        };
        self.set.caches.push(cache);
        self.record_new();
        result
    }

    fn on_drained(&mut self, store: StoreId) -> Result<(), BootError> {
        let is_it = |capacity: &Capacity| {
            capacity.has(store) && self.set.changes.leaving.contains(&capacity.listed.path)
        };
        self.set.capacities.iter().position(is_it).map_or(Ok(()), |index| self.close(index))
    }

    /// Ends the use of a capacity device, unless a shard still has a replica on it.
    fn close(&mut self, index: usize) -> Result<(), BootError> {
        let is_drained =
            |store: &map::Store| self.ask(store.shard, |answer| Message::IsDrained(store.id, answer));
        if !self.registered(index).all(is_drained) {
            return Ok(());
        }
        let (works, capacity) = (self.close_stores(index), &self.set.capacities[index]);
        let path = capacity.listed.path.clone();
        let erasure = capacity.id.zip(capacity.file().cloned()).filter(|_| works);
        if let Some((id, _)) = erasure {
            self.set.begin_erasure(id, &path)?;
        }
        self.change_list(|changes| changes.remove(&path))?;
        self.set.retire(&path);
        self.process.stores.retain(|store| !self.set.capacities[index].has(store.id));
        self.set.capacities.remove(index);
        tracing::info!(device = %path.display(), is_erased = erasure.is_some(), "the device is removed");
        erasure.into_iter().for_each(|(id, file)| self.set.erase_removed(id, file));
        let shared = self.share_idle_cache();
        self.publish();
        shared
    }

    fn upgrade(&self, store: StoreId, format: StoreFormat) -> Result<(), BootError> {
        let Some(capacity) = self.set.capacities.iter().find(|capacity| capacity.has(store)) else {
            return Ok(());
        };
        let region = capacity.regions.iter().find(|(id, _)| *id == store);
        let Some(((_, region), shard)) = region.zip(capacity.shard_of(store)) else { return Ok(()) };
        let changed = change_superblock(region, self.set.pool, |superblock| {
            superblock.format = superblock.format.max(format)
        });
        changed.map_err(|source| BootError::Format { path: capacity.listed.path.clone(), source })?;
        self.send(shard, Message::Upgraded(store, format));
        Ok(())
    }
}
