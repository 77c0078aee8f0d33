//! Erases removed devices, and the journals of their stores.
//!
//! An encrypted store only loses its keys. Any other device is overwritten completely, by a thread of its own.
//! A failed store is not erased by its removal, because an operator may want to rescue its data.
//!
//! Invariant: an erasure is recorded before its device leaves the list. It is reported until it has ended.
//! Each start continues it, unless the operator has given it up.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use xsan_common::config::{LEFT_FILE, NodeConfig};
use xsan_formats::disk::superblock::Role;
use xsan_formats::error::Code;
use xsan_formats::ids::{Incarnation, StoreId};

use super::DeviceSet;
use super::changes::refused;
use super::look::Seen;
use crate::disk::buffers::BufferPool;
use crate::disk::device::{DeviceOptions, FileDevice};
use crate::shard::boot::BootError;
use crate::shard::cores::Cores;
use crate::shard::failures::Failures;
use crate::shard::incarnation;
use crate::store::{FormatError, erase, read_superblock, wipe};

const BUFFER_BYTES: usize = 32 << 20;
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// Erases all devices of a node that has left its cluster, and waits for the end.
///
/// # Errors
/// 225 `ErasureUnfinished`: a device is missing or faulty. The others are erased.
pub fn erase_all(config: &NodeConfig) -> Result<(), BootError> {
    let directory = config.cluster.data_dir.join("data");
    let failed = |source| BootError::Path { path: directory.clone(), source };
    if !config.cluster.data_dir.join(LEFT_FILE).exists() {
        return refused(
            &config.cluster.data_dir,
            Code::DeviceNeeded,
            "its node has not left the cluster; use xsan-cli node remove",
        );
    }
    incarnation::lock(&directory).map_err(failed)?;
    let pool = BufferPool::mapped(BUFFER_BYTES)
        .map_err(|source| BootError::System { what: "memory for the erasure", source })?;
    let failures = Failures::new(directory.clone(), Incarnation(0));
    let mut set =
        DeviceSet::new(Arc::new(config.clone()), Arc::new(Cores::single()?), failures.clone(), pool)?;
    for (id, known) in set.identities.known.iter().filter_map(|known| Some((known.id?, known))) {
        // Disks may have exchanged their names.
        let mut paths = set.identities.known.iter().map(|other| &other.device.path);
        let path = paths.find(|path| set.look(path).is_ok_and(|seen| seen.id() == Some(id)));
        failures.begin_erasure(id, path.unwrap_or(&known.device.path)).map_err(failed)?;
    }
    set.change_identities(|identities| identities.known.clear())?;
    set.finish_erasures();
    while failures.erasure_reports().iter().any(|erasure| erasure.problem.is_empty()) {
        std::thread::sleep(LOOK_INTERVAL);
    }
    let stopped = failures.erasure_reports();
    let Some(first) = stopped.first() else { return Ok(()) };
    let problems = Vec::from_iter(stopped.iter().map(|erasure| &*erasure.problem)).join("; ");
    refused(Path::new(&first.device), Code::ErasureUnfinished, format!("is not erased: {problems}"))
}

fn on_stopped(failures: &Failures, id: StoreId, path: &Path, error: &BootError) {
    tracing::error!(code = Code::ErasureUnfinished.number(), "a removed device may keep its data: {error}");
    failures.report_erasure(id, path, Err(error.to_string()));
}

impl DeviceSet {
    /// Begins an erasure that `Failures` has recorded. That of an encrypted store ends at once.
    pub(super) fn erase_removed(&mut self, id: StoreId, file: Arc<FileDevice>) {
        self.erase_journal(id);
        let (failures, pool, path) = (self.failures.clone(), self.pool, file.path().to_owned());
        let is_own_file = self.is_own_file(&path);
        // The journals on a cache device have keys of their own, all over it.
        let is_encrypted = matches!(read_superblock(&*file, pool), Ok(Ok(found)) if found.role == Role::Capacity && found.wrapped_key.is_some());
        failures.report_erasure(id, &path, Ok(0));
        let run = move || {
            let path = file.path().to_owned();
            let on_progress = |percent| failures.report_erasure(id, &path, Ok(percent));
            let wiped = if is_encrypted { Ok(()) } else { wipe(&*file, pool, on_progress) };
            let erased = wiped.and_then(|()| erase(&*file, pool)).and_then(|()| {
                if is_own_file { std::fs::remove_file(&path).map_err(FormatError::from) } else { Ok(()) }
            });
            // The operator may add the device again as soon as the report ends.
            drop(file);
            match erased {
                Ok(()) => {
                    tracing::info!(device = %path.display(), "the device is erased");
                    failures.end_erasure(id);
                }
                Err(source) => {
                    on_stopped(&failures, id, &path, &BootError::Format { path: path.clone(), source })
                }
            }
        };
        if is_encrypted {
            run();
        } else if let Err(source) = std::thread::Builder::new().name("erasure".to_owned()).spawn(run) {
            on_stopped(&self.failures, id, &path, &BootError::System { what: "starting a thread", source });
        }
    }

    /// Records that a device is erased once it has left the list.
    pub(super) fn begin_erasure(&self, id: StoreId, path: &Path) -> Result<(), BootError> {
        self.failures.report_erasure(id, path, Ok(0));
        let recorded = self.failures.begin_erasure(id, path);
        recorded.map_err(|source| BootError::System { what: "recording an erasure", source })
    }

    /// Erases and frees the slot of a store on a cache device.
    pub(super) fn erase_journal(&mut self, store: StoreId) {
        for cache in &mut self.caches {
            // The superblock of a single journal also identifies its device.
            let slot = cache.journal_of(store).filter(|_| !cache.is_single);
            if let Some(Err(error)) = slot.map(|slot| erase(&slot, self.pool)) {
                tracing::warn!(device = %cache.path().display(), "a journal cannot be erased: {error}");
            }
            cache.free_journal(store);
        }
    }

    /// Continues the erasures of an earlier incarnation. That of a missing disk waits for a later start.
    pub(super) fn finish_erasures(&mut self) {
        for (id, path) in self.failures.erasures() {
            if self.identities.with_id(id).is_some() {
                self.failures.end_erasure(id);
            } else if let Err(error) = self.finish_erasure(id, &path) {
                on_stopped(&self.failures, id, &path, &error);
            }
        }
    }

    fn finish_erasure(&mut self, id: StoreId, last: &Path) -> Result<(), BootError> {
        self.erase_journal(id);
        // The superblock that has the id is erased last.
        let seen = self.look(last)?;
        let path = match if seen.id() == Some(id) { Ok(last.to_owned()) } else { self.search(id, last) } {
            Ok(path) => path,
            // They may be copies.
            Err(suspects) if !suspects.is_empty() => {
                return refused(&suspects[0], Code::StoreMissing, format!("still has store {id}; erase it"));
            }
            // Another disk may have got the name of a missing one.
            Err(_) if seen != Seen::Blank && !self.is_own_file(last) => {
                return refused(last, Code::StoreMissing, seen.describe());
            }
            Err(_) => {
                self.failures.end_erasure(id);
                return Ok(());
            }
        };
        self.erase_removed(id, Arc::new(FileDevice::open(&DeviceOptions::new(path))?));
        Ok(())
    }
}
