//! Replaces a capacity device: adds its successor, and then lets the old one leave.
//!
//! Invariant: the old device leaves only beside a working successor. After a crash between both steps, the request is repeated.

use std::path::Path;

use xsan_common::config::Media;
use xsan_formats::error::Code;
use xsan_formats::proto::{self, AddDevice, ChangeDeviceReply, RemoveDevice, ReplaceDevice};

use super::changes::{DeviceManager, refused};
use crate::shard::boot::BootError;

/// Journal and records take about this part of a device, as a divisor. Only the format knows the exact capacity.
const OVERHEAD_PART: u64 = 10;

impl DeviceManager {
    pub(super) fn replace(&mut self, replace: ReplaceDevice) -> Result<ChangeDeviceReply, BootError> {
        let (new, mut remove) =
            (replace.new.unwrap_or_default(), RemoveDevice { path: replace.old, dry_run: true });
        let old = self.listed_as(&remove.path);
        if new.is_cache || self.set.caches.iter().any(|cache| Some(cache.path()) == old.as_deref()) {
            return refused(
                Path::new(&remove.path),
                Code::InvalidArgument,
                "is a cache device; use device add and device remove",
            );
        }
        let trial = self.remove(&remove)?;
        if self.listed_as(&new.path) == old {
            let problem = "is also the path of the old device; run device remove, and then device add";
            return refused(Path::new(&new.path), Code::InvalidArgument, problem);
        } else if replace.dry_run {
            return Ok(ChangeDeviceReply { successor: Some(self.successor(&new)?), ..trial });
        }
        let memory =
            if self.listed_as(&new.path).is_none() { self.add(&new, old)?.memory } else { String::new() };
        let successor = Some(self.successor(&new)?);
        remove.dry_run = false;
        Ok(ChangeDeviceReply { successor, memory, ..self.remove(&remove)? })
    }

    /// The store that a device has, or would get.
    fn successor(&self, new: &AddDevice) -> Result<proto::Store, BootError> {
        if let Some(path) = self.listed_as(&new.path) {
            let mut stores = proto::DataProcess::from(&self.process).stores;
            stores.retain(|store| Path::new(&store.device) == path);
            let works = stores.iter().all(|store| !store.failed && !store.leaving);
            return match stores.pop().filter(|_| works) {
                Some(store) => Ok(store),
                None => refused(
                    &path,
                    Code::InvalidArgument,
                    "has failed, is leaving, or is a cache; name another device",
                ),
            };
        }
        let (path, media, size_bytes) = self.check_new(new)?;
        Ok(proto::Store {
            capacity_bytes: size_bytes - size_bytes / OVERHEAD_PART,
            device: path.display().to_string(),
            media: if media == Media::Hdd { "hdd" } else { "ssd" }.to_owned(),
            encrypted: self.set.config.storage.key_command.is_some(),
            ..proto::Store::default()
        })
    }
}
