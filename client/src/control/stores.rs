//! Calls about object stores and file systems. All of them need feature level 5.

use xsan_protocol::error::Code;
use xsan_protocol::proto::{self, ObjectStoreStatus, StoreKind};

use super::{ControlClient, Effect, cluster};
use crate::error::ClientError;

fn snapshot_name(name: &str, force: bool) -> proto::FileSnapshotName {
    proto::FileSnapshotName { name: name.to_owned(), force }
}

impl ControlClient {
    /// Lists the object stores and the file systems, sorted by name.
    pub async fn list_object_stores(&self) -> Result<Vec<ObjectStoreStatus>, ClientError> {
        let reply =
            self.call(Effect::Read, proto::ListObjectStoresRequest {}, |channel, request| async move {
                cluster(channel).list_object_stores(request).await
            });
        Ok(reply.await?.stores)
    }

    /// Gives the store of a bucket, or a file system, another policy. The call does not wait for the move of its data.
    pub async fn set_store_policy(
        &self,
        request: proto::SetStorePolicyRequest,
    ) -> Result<proto::SetStorePolicyReply, ClientError> {
        self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).set_store_policy(request).await
        })
        .await
    }

    /// Counts the hot and cold data of a file system, or of the whole store of a bucket.
    pub async fn measure_store(&self, kind: StoreKind, name: &str) -> Result<proto::Footprint, ClientError> {
        let request = proto::MeasureStoreRequest { kind: kind.into(), name: name.to_owned() };
        self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).measure_store(request).await
        })
        .await
    }

    /// Creates a file system. An empty `policy` means `default`.
    pub async fn create_file_system(
        &self,
        name: &str,
        policy: &str,
    ) -> Result<ObjectStoreStatus, ClientError> {
        let request = proto::CreateFileSystemRequest {
            name: name.to_owned(),
            policy: policy.to_owned(),
            ..Default::default()
        };
        self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).create_file_system(request).await
        })
        .await
    }

    /// Lists the file systems, sorted by name.
    pub async fn list_file_systems(&self) -> Result<Vec<ObjectStoreStatus>, ClientError> {
        let mut stores = self.list_object_stores().await?;
        stores.retain(|store| store.kind() == StoreKind::Files);
        Ok(stores)
    }

    /// Returns one file system.
    pub async fn get_file_system(&self, name: &str) -> Result<ObjectStoreStatus, ClientError> {
        let found = self.list_file_systems().await?.into_iter().find(|store| store.name == name);
        found.ok_or_else(|| ClientError::refused(Code::FileSystemNotFound, format!("file system {name}"), ""))
    }

    /// Takes a snapshot of a file system, such as `home@monday`.
    pub async fn create_file_snapshot(&self, name: &str) -> Result<proto::FileSnapshot, ClientError> {
        self.call(Effect::Once, snapshot_name(name, false), |channel, request| async move {
            cluster(channel).create_file_snapshot(request).await
        })
        .await
    }

    /// Lists the snapshots of one file system, or of all.
    pub async fn list_file_snapshots(
        &self,
        file_system: Option<&str>,
    ) -> Result<Vec<proto::FileSnapshot>, ClientError> {
        self.file_snapshots(file_system.unwrap_or_default(), false).await
    }

    /// Like [`ControlClient::list_file_snapshots`], without the sizes, for which all nodes would be asked.
    pub async fn name_file_snapshots(
        &self,
        file_system: Option<&str>,
    ) -> Result<Vec<proto::FileSnapshot>, ClientError> {
        self.file_snapshots(file_system.unwrap_or_default(), true).await
    }

    async fn file_snapshots(
        &self,
        file_system: &str,
        skips_sizes: bool,
    ) -> Result<Vec<proto::FileSnapshot>, ClientError> {
        let request = proto::ListFileSnapshotsRequest { file_system: file_system.to_owned(), skips_sizes };
        let reply = self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).list_file_snapshots(request).await
        });
        Ok(reply.await?.snapshots)
    }

    /// Puts a snapshot of a volume or file system on stable media, after its creation has had no clear result.
    pub async fn flush_snapshot(&self, name: &str, is_of_file_system: bool) -> Result<(), ClientError> {
        let request = proto::FlushSnapshotRequest { name: name.to_owned(), is_of_file_system };
        let reply = self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).flush_snapshot(request).await
        });
        reply.await.map(drop)
    }

    /// Deletes a snapshot. With `force`, also if it is mounted.
    pub(crate) async fn delete_file_snapshot(&self, name: &str, force: bool) -> Result<(), ClientError> {
        let reply = self.call(Effect::Once, snapshot_name(name, force), |channel, request| async move {
            cluster(channel).delete_file_snapshot(request).await
        });
        reply.await.map(drop)
    }

    /// Rolls a file system back. With `force`, also if it is mounted.
    pub(crate) async fn roll_back_file_system(
        &self,
        name: &str,
        force: bool,
    ) -> Result<ObjectStoreStatus, ClientError> {
        self.call(Effect::Once, snapshot_name(name, force), |channel, request| async move {
            cluster(channel).roll_back_file_system(request).await
        })
        .await
    }

    /// Deletes the file system with this id. With `force`, also if it is mounted.
    pub(crate) async fn delete_file_system(&self, store: u64, force: bool) -> Result<(), ClientError> {
        let request = proto::DeleteFileSystemRequest { store, force };
        let reply = self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).delete_file_system(request).await
        });
        reply.await.map(|proto::DeleteFileSystemReply {}| ())
    }
}
