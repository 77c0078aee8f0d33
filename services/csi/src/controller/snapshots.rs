//! Snapshots of block volumes and of file systems.

use tonic::Status;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{FileSnapshot, SnapshotStatus};

use super::Controller;
use super::blocks::{FOR_CLONE, deleted_name, original_name};
use crate::error::{Error, Result, if_found};
use crate::ids::{SnapshotId, VolumeId};
use crate::proto::{ListSnapshotsReply, ListSnapshotsRequest, Snapshot, SnapshotEntry, Timestamp};

/// A snapshot that Kubernetes can name.
#[derive(Clone)]
pub struct Found {
    pub id: SnapshotId,
    /// The present name in the cluster.
    pub name: String,
    pub size_bytes: u64,
    pub created_unix_ms: u64,
}

impl Found {
    fn of_block(status: SnapshotStatus) -> Option<Self> {
        let snapshot = status.snapshot?;
        let id =
            SnapshotId::parse(&original_name(&snapshot.name)).filter(|id| !id.name.starts_with(FOR_CLONE))?;
        let (size_bytes, created_unix_ms) = (snapshot.size_bytes, snapshot.created_unix_ms);
        Some(Self { id, name: snapshot.name, size_bytes, created_unix_ms })
    }

    fn of_files(snapshot: FileSnapshot) -> Option<Self> {
        let id = SnapshotId::parse(&VolumeId::Files(snapshot.name.clone()).to_string())?;
        Some(Self { id, name: snapshot.name, size_bytes: 0, created_unix_ms: snapshot.created_unix_ms })
    }

    fn entry(&self) -> SnapshotEntry {
        let (seconds, milliseconds) = (self.created_unix_ms / 1000, self.created_unix_ms % 1000);
        let snapshot = Snapshot {
            size_bytes: self.size_bytes.cast_signed(),
            snapshot_id: self.id.to_string(),
            source_volume_id: self.id.volume.to_string(),
            creation_time: Some(Timestamp {
                seconds: seconds.cast_signed(),
                nanos: milliseconds as i32 * 1_000_000,
            }),
            ready_to_use: true,
        };
        SnapshotEntry { snapshot: Some(snapshot) }
    }
}

impl Controller {
    /// Returns them with the oldest first.
    pub(super) async fn snapshots_of(&self, volume: &VolumeId) -> Result<Vec<Found>> {
        let mut found = Vec::new();
        match volume {
            VolumeId::Block(name) => {
                for name in [name.clone(), deleted_name(name)] {
                    let listed = if_found(self.client.list_snapshots(Some(&name)).await)?;
                    found.extend(listed.into_iter().flatten().filter_map(Found::of_block));
                }
            }
            VolumeId::Files(name) => {
                let listed = if_found(self.client.list_file_snapshots(Some(name)).await)?;
                found.extend(listed.into_iter().flatten().filter_map(Found::of_files));
            }
        }
        Ok(found)
    }

    /// The snapshots of all volumes that this driver has created. It may leave out names that begin otherwise.
    async fn own_snapshots(&self, name_prefix: &str) -> Result<Vec<Found>> {
        let request = xsan_protocol::proto::ListSnapshotsRequest {
            name_prefix: name_prefix.to_owned(),
            skips_sizes: true,
            ..Default::default()
        };
        let blocks = self.client.find_snapshots(request).await?.into_iter().filter_map(Found::of_block);
        let files = self.client.list_file_snapshots(None).await?.into_iter().filter_map(Found::of_files);
        let is_own = |found: &Found| {
            found.name.strip_prefix(&self.pool).is_some_and(|rest| rest.starts_with(['/', '.']))
        };
        Ok(blocks.chain(files).filter(is_own).collect())
    }

    pub(super) async fn find_snapshot(&self, id: &SnapshotId) -> Result<Option<Found>> {
        Ok(self.snapshots_of(&id.volume).await?.into_iter().find(|found| found.id == *id))
    }

    pub(super) async fn take_snapshot(&self, id: &SnapshotId) -> Result<SnapshotEntry> {
        if id.name.starts_with(FOR_CLONE) {
            return Err(Error::Invalid(format!("names that begin with {FOR_CLONE} are the driver's own")));
        }
        match self.take_or_find(id).await {
            Err(Error::Cluster(error)) if error.code() == Code::SnapshotUnflushed => {
                // A power failure may change it before the next attempt. If it stays, that one flushes it.
                let _ = self.remove_snapshot(id).await;
                Err(Error::Unflushed(id.to_string()))
            }
            result => result,
        }
    }

    async fn take_or_find(&self, id: &SnapshotId) -> Result<SnapshotEntry> {
        let _alone = self.lineages.lock().await;
        if let Some(found) = self.find_snapshot(id).await? {
            // The call that has taken it may have failed or ended before its flush.
            return match self
                .client
                .flush_snapshot(&found.name, matches!(id.volume, VolumeId::Files(_)))
                .await
            {
                Err(error) if error.code() == Code::SnapshotUnflushed => Err(Error::Unflushed(found.name)),
                Err(error) if !matches!(error.code(), Code::Unsupported | Code::UpgradeUnfinished) => {
                    Err(error.into())
                }
                _ => Ok(found.entry()),
            };
        }
        if let Some(other) = self.own_snapshots(&id.name).await?.iter().find(|found| found.id.name == id.name)
        {
            let difference = format!("the source {}", other.id.volume);
            return Err(Error::Differs { object: format!("snapshot {}", id.name), difference });
        }
        let name = format!("{}@{}", id.volume.name(), id.name);
        let taken = match id.volume {
            VolumeId::Block(_) => {
                self.client.create_snapshots(&[name]).await?.pop().and_then(Found::of_block)
            }
            VolumeId::Files(_) => Found::of_files(self.client.create_file_snapshot(&name).await?),
        };
        taken.map(|taken| taken.entry()).ok_or_else(|| Error::NotFound(format!("snapshot {id}")))
    }

    pub(super) async fn remove_snapshot(&self, id: &SnapshotId) -> Result<()> {
        let VolumeId::Block(volume) = &id.volume else {
            return self.delete_files(&format!("{}@{}", id.volume.name(), id.name)).await;
        };
        let _alone = self.lineages.lock().await;
        for volume in [volume.clone(), deleted_name(volume)] {
            self.delete_block_snapshot(&format!("{volume}@{}", id.name)).await?;
        }
        self.reduce_deleted(volume).await
    }

    /// The token of a page is its first id. So snapshots that come and go meanwhile move no other.
    pub(super) async fn page_of_snapshots(
        &self,
        request: ListSnapshotsRequest,
    ) -> std::result::Result<ListSnapshotsReply, Status> {
        let ListSnapshotsRequest { max_entries, starting_token, source_volume_id, snapshot_id } = request;
        let count =
            usize::try_from(max_entries).map_err(|_| Error::Invalid("max_entries is negative".into()))?;
        if !starting_token.is_empty() && SnapshotId::parse(&starting_token).is_none() {
            return Err(Status::aborted("the starting token is none of this driver"));
        }
        let source =
            SnapshotId::parse(&snapshot_id).map(|id| id.volume).or(VolumeId::parse(&source_volume_id));
        let mut found = match source {
            Some(source) => self.snapshots_of(&source).await?,
            None => self.own_snapshots("").await?,
        };
        let matches = |filter: &str, id: String| filter.is_empty() || filter == id;
        found.retain(|one| {
            matches(&snapshot_id, one.id.to_string())
                && matches(&source_volume_id, one.id.volume.to_string())
                && one.id.to_string() >= starting_token
        });
        found.sort_by_cached_key(|one| one.id.to_string());
        let rest = found.split_off(if count == 0 { found.len() } else { count.min(found.len()) });
        let next_token = rest.first().map(|next| next.id.to_string()).unwrap_or_default();
        Ok(ListSnapshotsReply { entries: found.iter().map(Found::entry).collect(), next_token })
    }
}
