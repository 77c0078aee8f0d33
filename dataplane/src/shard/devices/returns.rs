//! Lets go of disks that were disconnected, and uses missing ones again when they are back.
//!
//! `replication::absence` decides when that is safe. A disk that fails while it stays readable is never opened again.
//!
//! Invariants
//! - Nothing is formatted, and only a disk with the expected id is opened.
//! - A disk that hangs delays no other change of devices: it is first read on a thread of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use xsan_common::config::{Device as Listed, is_same};
use xsan_common::logging;
use xsan_common::process::exit;
use xsan_formats::disk::superblock::{self, Superblock};
use xsan_formats::error::Code;
use xsan_formats::ids::StoreId;
use xsan_formats::map;

use super::Capacity;
use super::changes::{DeviceManager, refused};
use super::identify::{Use, undeclared};
use super::look::device_id;
use crate::disk::device::FileDevice;
use crate::io::Device;
use crate::shard::Message;
use crate::shard::boot::BootError;
use crate::shard::stores::{self, BrokenStore, STORE_BYTES_MIN, StorePlan};

/// The time between two looks at failed and missing disks.
const INTERVAL: Duration = Duration::from_secs(2);
/// A later look takes the answer of a slower disk.
const READ_WAIT: Duration = Duration::from_millis(200);
/// The pause after a disk that is back could not be used, such as for lack of its key.
const RETRY: Duration = Duration::from_secs(30);
/// Each failure of a store stalls its groups. So a disk with a loose contact stays out after this many returns.
const RETURNS_MAX: u32 = 3;
const LOOKS_IN_VAIN_MAX: u32 = 5;

#[repr(align(4096))]
struct Page([u8; Superblock::SIZE]);

/// The id of a disk. `None`: no superblock can be read.
fn read_id(file: &FileDevice) -> Option<StoreId> {
    let mut page = Page([0; _]);
    superblock::OFFSETS.into_iter().find_map(|offset| {
        file.read_at(offset, &mut page.0).ok()?;
        Superblock::decode(&page.0).ok().map(|found| device_id(found.store, found.role))
    })
}

/// A path may name another disk than the descriptor that was opened with it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Disk {
    At(PathBuf),
    /// The address of its `FileDevice`.
    Open(usize),
}

#[derive(Default)]
pub(super) struct Returns {
    looked: Option<Instant>,
    /// The stores that shards have reported since then.
    failed: BTreeSet<StoreId>,
    /// The looks in a row at which a process without stores has left a disk of the node unused.
    looks_in_vain: u32,
    reads: BTreeMap<Disk, Receiver<Option<StoreId>>>,
    refused: BTreeMap<StoreId, Instant>,
    returns: BTreeMap<StoreId, u32>,
}

impl Returns {
    pub fn on_failed(&mut self, store: StoreId) {
        self.failed.insert(store);
    }

    /// Looks at the failed and missing disks, if that is due. Returns the time for the next call, if there are any.
    pub fn maybe_look(&mut self, manager: &mut DeviceManager) -> Option<Instant> {
        let missing = manager.missing_stores();
        if self.failed.is_empty()
            && missing.is_empty()
            && manager.set.unused.is_empty()
            && manager.set.caches.iter().all(|cache| cache.file.is_ok() && !cache.is_disconnected)
        {
            return None;
        }
        if self.looked.is_none_or(|looked| looked.elapsed() >= INTERVAL) {
            self.refused.retain(|_, since| since.elapsed() < RETRY);
            std::mem::take(&mut self.failed).into_iter().for_each(|store| self.maybe_release(manager, store));
            (0..manager.set.caches.len()).for_each(|index| self.maybe_restore_cache(manager, index));
            missing.into_iter().for_each(|(index, id)| self.maybe_restore_store(manager, index, id));
            self.maybe_exit(manager);
            self.looked = Some(Instant::now());
        }
        self.looked.map(|looked| looked + INTERVAL)
    }

    /// Ends a process without stores whose disks only a start can assign, for example because they have exchanged names.
    fn maybe_exit(&mut self, manager: &DeviceManager) {
        let is_in_vain =
            manager.process.stores.is_empty() && self.reads.is_empty() && manager.set.is_device_back();
        self.looks_in_vain = if is_in_vain { self.looks_in_vain + 1 } else { 0 };
        if self.looks_in_vain == LOOKS_IN_VAIN_MAX {
            tracing::info!("a missing device is back, so the data process starts again");
            logging::flush();
            std::process::exit(exit::REFUSED.into());
        }
    }

    /// Begins to read the id of a disk, unless that is in progress, and waits a moment for it.
    fn ask(
        &mut self,
        disk: Disk,
        read: impl FnOnce() -> Option<StoreId> + Send + 'static,
    ) -> Result<Option<StoreId>, RecvTimeoutError> {
        let answers = self.reads.remove(&disk).unwrap_or_else(|| {
            let (answer, answers) = mpsc::channel();
            // Without a thread there is no answer, and the next look tries again.
            let _ = std::thread::Builder::new().name("disk-id".to_owned()).spawn(move || answer.send(read()));
            answers
        });
        let answer = answers.recv_timeout(READ_WAIT);
        if answer == Err(RecvTimeoutError::Timeout) {
            self.reads.insert(disk, answers);
        }
        answer
    }

    /// `None`: the disk has not answered yet.
    fn is_disconnected(&mut self, file: &Arc<FileDevice>) -> Option<bool> {
        let own = Arc::clone(file);
        self.ask(Disk::Open(Arc::as_ptr(file).addr()), move || read_id(&own)).ok().map(|id| id.is_none())
    }

    fn is_at(&mut self, path: &Path, id: StoreId) -> bool {
        let own = path.to_owned();
        let read = move || read_id(&FileDevice::open_read_only(&own, STORE_BYTES_MIN).ok()?);
        self.ask(Disk::At(path.to_owned()), read) == Ok(Some(id))
    }

    /// Whether the disk is at its last path, or at one that the kernel may have given it instead.
    fn is_back(&mut self, manager: &DeviceManager, last: &Path, id: StoreId) -> bool {
        if self.refused.contains_key(&id) {
            return false;
        }
        self.is_at(last, id) || {
            let siblings = manager.set.host.siblings(last);
            // `follow_name` reads them all again, so none may hang.
            siblings.iter().filter(|path| self.is_at(path, id)).count() > 0
                && siblings.into_iter().all(|path| !self.reads.contains_key(&Disk::At(path)))
        }
    }

    /// Closes a failed store if one of its disks is disconnected. The kernel can then give that disk its name again.
    fn maybe_release(&mut self, manager: &mut DeviceManager, store: StoreId) {
        let Some(index) = manager.set.capacities.iter().position(|one| one.has(store)) else { return };
        let capacity @ Capacity { listed, regions, .. } = &manager.set.capacities[index];
        let own =
            Vec::from_iter(regions.iter().filter(|(id, _)| *id == store).map(|(_, region)| region.file()));
        // The disk may be back before all its stores are closed. It opens again only as a whole.
        let is_half_closed = !capacity.released.is_empty();
        let is_lost = |file: &&Arc<FileDevice>| is_half_closed || self.is_disconnected(file) == Some(true);
        let Some(lost) = own.iter().position(is_lost) else { return };
        let problem = match lost {
            0 => format!("is disconnected or dead, and store {} is missing", regions[0].0),
            _ => format!("has its journal on {}, which is disconnected or dead", own[lost].path().display()),
        };
        let missing = Box::new(BrokenStore::without_id(listed, problem.clone()));
        let shard = capacity.shard_of(store).expect("the device has the store");
        if !manager.ask(shard, |answer| Message::ReleaseStore(store, missing, answer)) {
            return;
        }
        manager.set.failures.on_released(store);
        manager.set.capacities[index]
            .released
            .extend(manager.process.stores.extract_if(.., |own| own.id == store));
        manager.damaged_stores.retain(|own| own.store != store);
        if manager.registered(index).next().is_none() {
            let Capacity { listed, regions, .. } = &mut manager.set.capacities[index];
            tracing::warn!(device = %listed.path.display(), "the device {problem}");
            manager.set.unused.push(listed.path.clone());
            regions.clear();
        }
        manager.publish();
    }

    /// A cache device stays open until it is back, because idle stores may still have their journals on it.
    fn maybe_restore_cache(&mut self, manager: &mut DeviceManager, index: usize) {
        let cache = &mut manager.set.caches[index];
        let is_disconnected =
            cache.file.as_ref().is_ok_and(|file| self.is_disconnected(file).unwrap_or(cache.is_disconnected));
        if std::mem::replace(&mut cache.is_disconnected, is_disconnected) != is_disconnected {
            self.refused.clear();
            manager.publish();
        }
        let cache = &manager.set.caches[index];
        let Some(id) = manager.set.identities.at(cache.path()).and_then(|known| known.id) else { return };
        if cache.file.is_ok() && !is_disconnected || !self.is_back(manager, cache.path(), id) {
            return;
        }
        match manager.restore_cache(index, id) {
            // Its stores need not wait for their next attempt.
            Ok(()) => self.refused.clear(),
            Err(error) => self.on_refused(id, &error),
        }
    }

    fn maybe_restore_store(&mut self, manager: &mut DeviceManager, index: usize, id: StoreId) {
        let (last, shards) =
            (manager.set.capacities[index].listed.path.clone(), manager.set.capacities[index].shards.clone());
        let may_open =
            |(store, shard): (_, &_)| manager.ask(*shard, |answer| Message::MayOpenStore(store, answer));
        if !self.is_back(manager, &last, id) || !id.of_device(shards.len()).zip(&shards).all(may_open) {
            return;
        }
        let restored = manager.plan_return(index, id).and_then(|plans| {
            let was_disconnected = manager.set.caches.iter().any(|cache| cache.is_disconnected);
            if plans[0].journal.as_ref().is_some_and(|journal| self.is_disconnected(journal.file()).unwrap_or(was_disconnected)) {
                return lacks_journal(&last);
            }
            let returns = self.returns.entry(id).or_default();
            if *returns == RETURNS_MAX {
                let content = format!(
                    "has failed again after {RETURNS_MAX} returns; check its cable and restart the node, or replace it"
                );
                return refused(&last, Code::StoreFailed, content);
            }
            manager.restore_stores(index, &plans, &last).inspect(|()| *returns += 1)
        });
        if let Err(error) = restored {
            self.on_refused(id, &error);
            let Capacity { listed, regions, .. } = &mut manager.set.capacities[index];
            regions.clear();
            let missing = Box::new(BrokenStore::without_id(listed, stores::problem_of(&error)));
            for shard in shards {
                manager.send(shard, Message::DescribeMissing(last.display().to_string(), missing.clone()));
            }
        }
    }

    fn on_refused(&mut self, id: StoreId, error: &BootError) {
        tracing::warn!(code = error.code().number(), "a device is present, but cannot be used: {error}");
        self.refused.insert(id, Instant::now());
    }
}

fn lacks_journal<T>(path: &Path) -> Result<T, BootError> {
    refused(
        path,
        Code::StoreMissing,
        "cannot be opened: the cache device with its journal is missing; connect that one, which CACHE_UNUSED names",
    )
}

impl DeviceManager {
    /// The capacity devices whose stores the node knows, and has not registered.
    fn missing_stores(&self) -> Vec<(usize, StoreId)> {
        let known =
            |(index, one): (usize, &Capacity)| Some((index, self.set.identities.at(&one.listed.path)?.id?));
        let all = self.set.capacities.iter().enumerate().filter_map(known);
        all.filter(|(index, _)| self.registered(*index).next().is_none()).collect()
    }

    /// Returns the entry of a disk that is back. If it has another name now, the lists get that, as at a start.
    pub(super) fn follow_name(&mut self, listed: Listed, id: StoreId) -> Result<Listed, BootError> {
        let last = &listed.path;
        if self.set.look(last)?.id() == Some(id) {
            return Ok(listed);
        }
        let entries = self.set.changes.devices(&self.set.config);
        let is_free = |path: &PathBuf| entries.iter().all(|entry| !is_same(&entry.path, path));
        let Some(path) = self.set.search(id, last).ok().filter(is_free) else {
            let content = "is back under the name of another device, or may be a copy; restart the node";
            return refused(last, Code::StoreMissing, content);
        };
        let (config, moved) = (self.set.config.clone(), Listed { path: path.clone(), ..listed.clone() });
        let before = self.set.changes.clone();
        self.change_list(|changes| {
            if changes.leaving.contains(last) {
                changes.leaving.push(path.clone());
                changes.stores.insert(path.clone(), id);
            }
            changes.remove(last);
            changes.bring_back(&config, undeclared(moved.clone()));
        })?;
        let recorded = self.set.change_identities(|identities| {
            let known = identities.known.iter_mut().filter(|known| known.id == Some(id));
            known.for_each(|known| known.device.path.clone_from(&path));
        });
        // A start finds the store with either list.
        recorded.inspect_err(|_| self.set.changes = before)?;
        self.set.unused.iter_mut().filter(|other| *other == last).for_each(|other| other.clone_from(&path));
        Ok(moved)
    }

    fn restore_cache(&mut self, index: usize, id: StoreId) -> Result<(), BootError> {
        let listed = self.follow_name(self.set.caches[index].listed.clone(), id)?;
        self.set.caches[index].listed = listed.clone();
        let found = self.set.open_for(&listed, Use::Open(id))?;
        self.set.caches[index] =
            self.set.read_cache(&listed, found.file, &found.superblock.expect("it has the id"))?;
        self.set.spread_failures()?;
        self.on_restored(&listed.path);
        Ok(())
    }

    fn plan_return(&mut self, index: usize, id: StoreId) -> Result<Vec<StorePlan>, BootError> {
        // A failed opening at the start has left the device locked.
        self.set.capacities[index].regions.clear();
        self.set.capacities[index].read_cache = None;
        let listed = self.follow_name(self.set.capacities[index].listed.clone(), id)?;
        self.set.capacities[index].listed = listed.clone();
        let found = self.set.open_for(&listed, Use::Open(id))?;
        let plan = self.set.plan_existing(
            index,
            &found.file,
            &found.superblock.expect("it has the id"),
            &mut None,
        )?;
        plan.map_or_else(|| lacks_journal(&listed.path), Ok)
    }

    /// Opens the stores of a device that was missing at `last`, and registers them.
    fn restore_stores(&mut self, index: usize, plans: &[StorePlan], last: &Path) -> Result<(), BootError> {
        let (path, mut opened) = (plans[0].capacity.file().path(), Vec::new());
        for plan in plans {
            let open = stores::open_store(plan, &self.set.failures, self.set.pool)?;
            opened.push(open.or_else(|broken| refused(path, Code::StoreCorrupt, broken.problem))?);
        }
        let is_trusted = self.set.capacities[index].released.is_empty()
            && self.set.failures.failed_before().is_ok_and(|stores| !stores.contains(&plans[0].id));
        for (open, shard) in opened.into_iter().zip(self.set.capacities[index].shards.clone()) {
            let store = open.for_map(shard, !is_trusted);
            let damage = map::DamagedStore { store: store.id, intact_groups: open.recovered.intact_groups() };
            let damage = open.recovered.damaged.then_some(damage);
            self.ask(shard, |answer| {
                Message::RestoreStore(Box::new(open), last.display().to_string(), answer)
            })?;
            self.set.capacities[index].released.retain(|other| other.id != store.id);
            self.process.stores.push(store);
            self.damaged_stores.extend(damage);
        }
        self.on_restored(path);
        Ok(())
    }

    /// Lists released stores again, for their removal. Only then does the cluster give up their fragments.
    pub(super) fn maybe_list_as_failed(&mut self, index: usize) {
        for store in std::mem::take(&mut self.set.capacities[index].released) {
            let mut dead = BrokenStore::without_id(
                &self.set.capacities[index].listed,
                "is disconnected or dead".to_owned(),
            );
            dead.id = Some(store.id);
            let device = dead.device.clone();
            self.send(store.shard, Message::DescribeMissing(device.clone(), Box::new(dead)));
            self.process.stores.push(map::Store { failed: true, device, ..store });
        }
    }

    fn on_restored(&mut self, path: &Path) {
        tracing::info!(device = %path.display(), "the device is back");
        self.set.unused.retain(|other| other != path);
        self.publish();
    }
}
