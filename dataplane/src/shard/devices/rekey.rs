//! Chooses the key for new stores, wraps the keys of open stores again, and checks that they would open again.
//!
//! Invariant: a key is replaced only after the same answer of the key command has opened every open store of the node.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

use xsan_formats::error::Code;
use xsan_formats::ids::StoreId;
use xsan_formats::proto::KeyStatus;

use super::DeviceSet;
use super::keys::{KeyError, NodeKeys, WrappingKey};
use super::survey::LazyKeys;
use crate::disk::cipher::DeviceKey;
use crate::disk::region::Region;
use crate::shard::boot::BootError;
use crate::store::{change_superblock, read_superblock};

/// Time between two checks of the key command, without and with a finding. Each one may be a call to a vault.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

impl DeviceSet {
    /// The capacities and journals of the open, encrypted stores.
    fn encrypted_regions(&self) -> impl Iterator<Item = (StoreId, &Region, &DeviceKey)> {
        self.capacities.iter().flat_map(|capacity| {
            capacity
                .regions
                .iter()
                .filter_map(|(store, region)| Some((*store, region, region.cipher()?.key())))
        })
    }

    /// Checks that these keys would open the region at the next start.
    fn check_opens(
        &self,
        keys: &NodeKeys,
        (store, region, key): (StoreId, &Region, &DeviceKey),
    ) -> Result<(), BootError> {
        let path = || region.file().path().to_owned();
        let found = read_superblock(region, self.pool).and_then(|found| Ok(found.map_err(io::Error::other)?));
        let found = found.map_err(|source| BootError::Format { path: path(), source })?;
        match found.wrapped_key.map(|wrapped| keys.unwrap_key(store, &wrapped)) {
            Some(Ok(opened)) if opened == *key => Ok(()),
            _ => Err(BootError::Key { path: path(), source: KeyError::Wrong }),
        }
    }

    /// Returns the key for a new store on `path`. `None`: the node does not encrypt.
    pub(super) fn key_for_format<'a>(
        &self,
        keys: &'a mut LazyKeys,
        path: &Path,
    ) -> Result<Option<WrappingKey<'a>>, BootError> {
        if self.config.storage.key_command.is_none() {
            return Ok(None);
        }
        let keys = self.keys(keys, path)?;
        // An open store may prove the key. One whose key is lost must not prevent its own replacement.
        self.encrypted_regions().for_each(|region| drop(self.check_opens(keys, region)));
        let key = keys.wrapping_key(&self.config.storage);
        key.map(Some).map_err(|source| BootError::Key { path: path.to_owned(), source })
    }

    /// Tries the present answer of the key command on the open stores. Returns those that its first key does not open.
    pub(super) fn check_keys(&self) -> Result<Vec<String>, BootError> {
        let (mut outdated, mut keys) = (BTreeSet::new(), None);
        for region in self.encrypted_regions() {
            let path = region.1.file().path();
            let keys = self.keys(&mut keys, path)?;
            match self.check_opens(keys, region) {
                Ok(()) if self.check_opens(&keys.only_first(), region).is_err() => {
                    outdated.insert(path.display().to_string());
                }
                Err(error @ BootError::Key { .. }) => return Err(error),
                // A dead device has a finding of its own.
                Ok(()) | Err(_) => {}
            }
        }
        Ok(outdated.into_iter().collect())
    }

    /// The result of `check_keys` for `health`, and the time until the next check.
    pub(super) fn key_status(&self) -> (KeyStatus, Duration) {
        match self.check_keys() {
            Ok(outdated) => (KeyStatus { outdated, ..KeyStatus::default() }, CHECK_INTERVAL),
            Err(error) => {
                (KeyStatus { problem: error.to_string(), ..KeyStatus::default() }, RECHECK_INTERVAL)
            }
        }
    }

    /// Protects all open stores with the first key. Returns their devices.
    pub(super) fn rekey(&self) -> Result<Vec<String>, BootError> {
        let mut rekeyed = Vec::new();
        if let Some((_, first, _)) = self.encrypted_regions().next() {
            let (path, mut keys) = (first.file().path(), None);
            let keys = self.keys(&mut keys, path)?;
            self.encrypted_regions().try_for_each(|region| self.check_opens(keys, region))?;
            let wrapping = keys.wrapping_key(&self.config.storage);
            let wrapping = wrapping.map_err(|source| BootError::Key { path: path.to_owned(), source })?;
            for (store, region, key) in self.encrypted_regions() {
                let (path, wrapped) = (region.file().path(), wrapping.wrap(store, key));
                change_superblock(region, self.pool, |superblock| superblock.wrapped_key = Some(wrapped))
                    .map_err(|source| BootError::Format { path: path.to_owned(), source })?;
                self.check_opens(keys, (store, region, key))?;
                rekeyed.push(path.display().to_string());
            }
        }
        rekeyed.sort();
        rekeyed.dedup();
        tracing::info!(devices = ?rekeyed, "the keys of the devices are wrapped again");
        let closed = self.capacities.iter().find(|capacity| capacity.regions.is_empty());
        if let Some(closed) = closed.filter(|_| self.config.storage.key_command.is_some()) {
            let content =
                "is not open, so it may still need an earlier key; the other devices have the new one"
                    .to_owned();
            return Err(BootError::Foreign {
                path: closed.listed.path.clone(),
                content,
                code: Code::DeviceUnusable,
            });
        }
        Ok(rekeyed)
    }
}
