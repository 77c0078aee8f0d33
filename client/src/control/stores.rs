//! Calls about object stores and file systems. All of them need feature level 5.

use xsan_protocol::calls;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{self, ObjectStoreStatus, StoreKind};

use super::ControlClient;
use crate::error::ClientError;

fn snapshot_name(name: &str, force: bool) -> proto::FileSnapshotName {
    proto::FileSnapshotName { name: name.to_owned(), force }
}

impl ControlClient {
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
        self.create_file_system_with(request).await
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
        self.call::<calls::CreateFileSnapshot>(snapshot_name(name, false)).await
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
        Ok(self.call::<calls::ListFileSnapshots>(request).await?.snapshots)
    }

    /// Deletes a snapshot. With `force`, also if it is mounted.
    pub(crate) async fn delete_file_snapshot(&self, name: &str, force: bool) -> Result<(), ClientError> {
        self.call::<calls::DeleteFileSnapshot>(snapshot_name(name, force)).await.map(drop)
    }

    /// Rolls a file system back. With `force`, also if it is mounted.
    pub(crate) async fn roll_back_file_system(
        &self,
        name: &str,
        force: bool,
    ) -> Result<ObjectStoreStatus, ClientError> {
        self.call::<calls::RollBackFileSystem>(snapshot_name(name, force)).await
    }

    /// Deletes the file system with this id. With `force`, also if it is mounted.
    pub(crate) async fn delete_file_system(
        &self,
        store: u64,
        force: bool,
        now: bool,
    ) -> Result<(), ClientError> {
        let request = proto::DeleteFileSystemRequest { store, force, now };
        self.call::<calls::DeleteFileSystem>(request).await.map(|proto::DeleteFileSystemReply {}| ())
    }
}
