//! Block volumes: the files of the driver's libvirt pool.
//!
//! Kubernetes deletes volumes and snapshots in any order, but the cluster keeps a volume while it has snapshots. So
//! - a clone is flattened. That is its last step, and shows that it is complete.
//! - a deleted volume with snapshots is renamed to `POOL/deleted:FILE`. It ends with its last snapshot.
//!
//! The sidecars elect their leaders separately, so two drivers may delete a volume and its snapshots at once.
//! A volume is renamed only once, and each deletion ends with `reduce_deleted`. So the last one sees all others.

use tokio::time::{Instant, sleep};
use xsan_client::{CLOSE_WAIT, once_closed};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::{
    Access, CreateVolumeRequest, ResizeVolumeRequest, SetVolumePolicyRequest, Volume,
};

use super::{Controller, Wanted, files};
use crate::error::{Error, Result, if_found};
use crate::ids::{SnapshotId, VolumeId};
use crate::request::{DEFAULT_BYTES, Sizes};

const DELETED: &str = "/deleted:";
/// Begins the name of a snapshot that exists only while a volume is cloned.
pub const FOR_CLONE: &str = "csi-clone.";

/// The name of a volume that stays only for its snapshots.
pub fn deleted_name(name: &str) -> String {
    name.replacen('/', DELETED, 1)
}

/// The name that a volume or snapshot had before the deletion of the volume.
pub fn original_name(name: &str) -> String {
    name.replacen(DELETED, "/", 1)
}

impl Wanted {
    /// In the request for a new volume, `Any` stands for the default of the cluster.
    const fn access(&self) -> Access {
        if self.has_several_writers { Access::Shared } else { Access::Any }
    }
}

impl Controller {
    async fn find_block(&self, name: &str) -> Result<Option<Volume>> {
        Ok(if_found(self.client.get_volume(name).await)?.and_then(|status| status.volume))
    }

    /// Finds the result of an earlier request, and refuses a volume that does not stem from `origin`.
    async fn find_clone(&self, name: &str, origin: &str) -> Result<Option<Volume>> {
        let Some(found) = self.find_block(name).await? else { return Ok(None) };
        let is_clone = match self.find_block(origin).await? {
            Some(origin) => origin.lineage == found.lineage,
            // It may have been deleted since. Only the first volume of a lineage has this handle.
            None => found.layer != 0,
        };
        if is_clone {
            return Ok(Some(found));
        }
        Err(Error::Differs { object: name.to_owned(), difference: format!("another source than {origin}") })
    }

    /// Creates an empty volume, and returns its size.
    pub(super) async fn create_block(&self, name: &str, wanted: &Wanted) -> Result<u64> {
        if let Some(volume) = self.find_block(name).await? {
            return wanted.check(name, volume.size_bytes, &volume.policy).map(|()| volume.size_bytes);
        }
        let request = CreateVolumeRequest {
            name: name.to_owned(),
            size_bytes: wanted.sizes.choose(wanted.bytes_min, DEFAULT_BYTES)?,
            policy: wanted.policy.clone().unwrap_or_default(),
            access: wanted.access().into(),
            ..Default::default()
        };
        self.prepare_pool().await?;
        Ok(self.client.create_volume(request).await?.size_bytes)
    }

    /// Creates a volume with the content of a snapshot, and returns its size.
    pub(super) async fn restore(&self, name: &str, wanted: &Wanted, snapshot: &SnapshotId) -> Result<u64> {
        if let VolumeId::Files(_) = snapshot.volume {
            return Err(files::no_clone());
        }
        let _alone = self.lineages.lock().await;
        let clone = match self.find_clone(name, snapshot.volume.name()).await? {
            Some(clone) => clone,
            None => {
                let found = self.find_snapshot(snapshot).await?;
                let found = found.ok_or_else(|| Error::NotFound(format!("snapshot {snapshot}")))?;
                self.prepare_pool().await?;
                self.client.clone_file(&found.name, name, true).await?
            }
        };
        self.complete_or_delete(clone, wanted).await
    }

    /// Creates a volume with the present content of another one, and returns its size.
    pub(super) async fn clone_block(&self, name: &str, wanted: &Wanted, origin: &str) -> Result<u64> {
        let _alone = self.lineages.lock().await;
        let (_, file) = name.split_once('/').expect("the name has its pool");
        let snapshot = format!("{origin}@{FOR_CLONE}{file}");
        let clone = match self.find_clone(name, origin).await? {
            Some(clone) => clone,
            None => {
                self.prepare_pool().await?;
                // An earlier attempt may have left one, with older content.
                self.delete_block_snapshot(&snapshot).await?;
                self.client.create_snapshots(std::slice::from_ref(&snapshot)).await?;
                self.client.clone_file(&snapshot, name, true).await?
            }
        };
        let result = self.complete_or_delete(clone, wanted).await;
        if !result.as_ref().is_err_and(Error::is_passing) {
            self.delete_block_snapshot(&snapshot).await?;
        }
        result
    }

    /// Kubernetes forgets a volume whose creation has failed for good. So such a clone is deleted here.
    async fn complete_or_delete(&self, clone: Volume, wanted: &Wanted) -> Result<u64> {
        if clone.cloned_from == 0 {
            return wanted.check(&clone.name, clone.size_bytes, &clone.policy).map(|()| clone.size_bytes);
        }
        let result = self.complete(&clone, wanted).await;
        if result.as_ref().is_err_and(|error| !error.is_passing()) {
            self.client.delete_volume_now(&clone.name).await?;
        }
        result
    }

    async fn complete(&self, clone: &Volume, wanted: &Wanted) -> Result<u64> {
        let size_bytes = self.grow(clone, wanted.sizes).await?;
        if let Some(policy) = wanted.policy.as_ref().filter(|policy| **policy != clone.policy) {
            self.set_block_policy(&clone.name, policy).await?;
        }
        if (clone.access() == Access::Shared) != wanted.has_several_writers
            || clone.access() == Access::Exclusive
        {
            let level = FeatureLevel::from_message(self.client.get_map_of_nodes().await?.feature_level);
            let has_rule = level >= FeatureLevel::SAFE_DEFAULTS && !wanted.has_several_writers;
            let access = if has_rule { Access::OneWriter } else { wanted.access() };
            self.client.set_volume_access(&clone.name, access.into()).await?;
        }
        self.client.flatten_volume(&clone.name).await?;
        Ok(size_bytes)
    }

    async fn grow(&self, volume: &Volume, sizes: Sizes) -> Result<u64> {
        if sizes.accepts(volume.size_bytes) {
            return Ok(volume.size_bytes);
        }
        let size_bytes = sizes.choose(volume.size_bytes, 0)?;
        let request = ResizeVolumeRequest { name: volume.name.clone(), size_bytes, allow_shrink: false };
        Ok(self.client.resize_volume(request).await?.size_bytes)
    }

    pub(super) async fn expand_block(&self, name: &str, sizes: Sizes) -> Result<u64> {
        let volume = self.find_block(name).await?.ok_or_else(|| Error::NotFound(format!("volume {name}")))?;
        self.grow(&volume, sizes).await
    }

    pub(super) async fn set_block_policy(&self, name: &str, policy: &str) -> Result<()> {
        // An administrator has written the policy into the class that the claim names.
        let request = SetVolumePolicyRequest {
            name: name.to_owned(),
            policy: policy.to_owned(),
            lowers_protection: true,
            ..Default::default()
        };
        Ok(self.client.set_volume_policy(request).await.map(drop)?)
    }

    pub(super) async fn delete_block(&self, name: &str) -> Result<()> {
        if self.release(name).await? {
            let _alone = self.lineages.lock().await;
            match once_closed(|| self.client.delete_volume_now(name)).await {
                Err(error) if error.code() == Code::HasSnapshots => {
                    for status in if_found(self.client.list_snapshots(Some(name)).await)?.unwrap_or_default()
                    {
                        self.end_absent_exports(&status.snapshot.unwrap_or_default().name).await?;
                    }
                    if_found(self.client.rename_volume(name, &deleted_name(name)).await)?;
                }
                result => return if_found(result).map(drop),
            }
        }
        let _alone = self.lineages.lock().await;
        self.reduce_deleted(name).await
    }

    pub(super) async fn delete_block_snapshot(&self, name: &str) -> Result<()> {
        self.end_absent_exports(name).await?;
        match once_closed(|| self.client.delete_snapshot(name)).await {
            Err(error) if error.code() == Code::NotFound => Ok(()),
            result => if_found(result).map(drop),
        }
    }

    /// A dead host may have staged a snapshot.
    async fn end_absent_exports(&self, snapshot: &str) -> Result<()> {
        match crate::exports::end_absent(&self.client, snapshot, None).await {
            Err(error) if error.code() == Code::UpgradeUnfinished => Ok(()),
            result => result.map(drop),
        }
    }

    /// Closes a volume at dead hosts, and refuses it if a live one has staged it. Returns whether it exists.
    async fn release(&self, name: &str) -> Result<bool> {
        let started = Instant::now();
        while let Some(status) = if_found(self.client.get_volume(name).await)? {
            // The cluster refuses a locked file too. This check keeps the takeover below from a volume that is in use.
            let mut live = match status.nvme_hosts[..] {
                [] => Vec::new(),
                _ => crate::exports::end_absent(&self.client, name, None).await?,
            };
            for node in status.locked_by {
                if self.client.get_node(&node).await?.state != "down" {
                    live.push(node);
                }
            }
            if live.is_empty() {
                // A takeover of an exclusive volume would also fence live clients.
                let is_exclusive = status.volume.is_some_and(|volume| volume.access() == Access::Exclusive);
                if !status.attached.is_empty() && !is_exclusive {
                    once_closed(|| self.client.take_over_volume(name, "")).await?;
                }
                return Ok(true);
            }
            // A lock ends a moment after its device.
            if started.elapsed() >= CLOSE_WAIT {
                return Err(Error::InUse { id: name.to_owned(), nodes: live.join(", ") });
            }
            sleep(CLOSE_WAIT / 20).await;
        }
        Ok(false)
    }

    /// Frees the data of a deleted volume that its snapshots do not need. The caller holds `lineages`.
    pub(super) async fn reduce_deleted(&self, name: &str) -> Result<()> {
        let deleted = deleted_name(name);
        while let Some(snapshots) = if_found(self.client.list_snapshots(Some(&deleted)).await)? {
            let mut newest = None;
            for status in snapshots {
                let Some(snapshot) = status.snapshot else { continue };
                if snapshot.name.contains(&format!("@{FOR_CLONE}")) && status.clones.is_empty() {
                    self.delete_block_snapshot(&snapshot.name).await?;
                } else {
                    newest = Some(snapshot.name);
                }
            }
            let reduced = match newest {
                Some(snapshot) => self.client.roll_back_file(&snapshot, true).await.map(drop),
                None => self.client.delete_volume_now(&deleted).await,
            };
            match reduced {
                // The other driver has deleted it meanwhile.
                Err(error) if matches!(error.code(), Code::NotFound | Code::VolumeNotFound) => {}
                reduced => return Ok(reduced?),
            }
        }
        Ok(())
    }
}
