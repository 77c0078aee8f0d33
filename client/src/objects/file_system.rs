//! The handle of a file system: its content in figures, its clients, its deletion and its rollback.
//!
//! `crate::files` has its calls about files.

use std::fmt;
use std::sync::Arc;

use tokio::sync::OnceCell;
use xsan_protocol::error::Code;
use xsan_protocol::objects::is_file_snapshot;
use xsan_protocol::proto::ObjectStoreStatus;
use xsan_protocol::proto::{DescribeFileSystemRequest, FileSystemClient, FileSystemUsage};

use super::ObjectClient;
use super::gateways::Target;
use crate::closing::once_closed;
use crate::error::ClientError;

/// Number of mounts that an error names.
const MOUNTS_NAMED: usize = 10;

/// The handle of a file system. Any number of calls may run at a time.
///
/// Its calls about paths stay with the file system that the first one has found.
/// After a rollback, or when the name is used again, they fail with 370 `FileSystemNotFound`.
#[derive(Clone)]
pub struct FileSystem {
    pub(crate) client: ObjectClient,
    pub(crate) name: String,
    pub(crate) identity: Arc<OnceCell<u64>>,
}

impl fmt::Debug for FileSystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileSystem").field("name", &self.name).finish_non_exhaustive()
    }
}

impl ObjectClient {
    /// Returns the handle of a file system, without asking the cluster.
    pub fn file_system(&self, name: &str) -> FileSystem {
        FileSystem { client: self.clone(), name: name.to_owned(), identity: Arc::default() }
    }
}

impl FileSystem {
    /// Returns the number and size of the files, and the clients.
    pub async fn usage(&self) -> Result<FileSystemUsage, ClientError> {
        let (target, request) =
            (Target::FileSystem(&self.name), DescribeFileSystemRequest { name: self.name.clone() });
        let reply = self.client.gateways.call(target, false, request, |mut service, request| async move {
            service.describe_file_system(request).await
        });
        reply.await
    }

    /// Deletes the file system with all its files, or the snapshot if this handle is that of one.
    /// With `force`, it does not ask the service for mounts first.
    ///
    /// # Errors
    /// 384 `FileSystemMounted`: a client has mounted it. The errors of `usage`: its mounts are unknown.
    pub async fn delete(&self, force: bool) -> Result<(), ClientError> {
        let control = &self.client.gateways.control;
        if !is_file_snapshot(&self.name) {
            let store = control.get_file_system(&self.name).await?;
            self.check_unmounted(force).await?;
            return control.delete_file_system(store.id()).await;
        }
        // The question for its mounts would open a snapshot, which needs space.
        let snapshots = control.list_file_snapshots(Some(&self.name)).await?;
        let is_open = snapshots.iter().any(|snapshot| snapshot.name == self.name && snapshot.is_open);
        self.check_unmounted(force || !is_open).await?;
        control.delete_file_snapshot(&self.name).await
    }

    /// Gives the file system the content of its snapshot `NAME@snapshot`. All later changes are lost.
    /// With `force`, it does not ask the service for mounts first, and these end.
    ///
    /// # Errors
    /// As for [`FileSystem::delete`].
    pub async fn roll_back(&self, snapshot: &str, force: bool) -> Result<ObjectStoreStatus, ClientError> {
        let (control, name) = (&self.client.gateways.control, format!("{}@{snapshot}", self.name));
        // A mistyped name must not send the operator to unmount everything.
        let exists = control.list_file_snapshots(Some(&self.name)).await?.iter().any(|one| one.name == name);
        if !exists {
            let object = format!("snapshot {name}");
            return Err(ClientError::refused(
                Code::FileSystemNotFound,
                object,
                &format!("no snapshot is named {name}"),
            ));
        }
        self.check_unmounted(force).await?;
        control.roll_back_file_system(&name).await
    }

    /// `umount` returns before the session of its mount has ended, so this waits a moment.
    async fn check_unmounted(&self, is_skipped: bool) -> Result<(), ClientError> {
        if is_skipped { Ok(()) } else { once_closed(|| self.refuse_mounts()).await }
    }

    async fn refuse_mounts(&self) -> Result<(), ClientError> {
        let mut mounts = self.usage().await?.clients;
        mounts.retain(|client| !client.mount_point.is_empty());
        if mounts.is_empty() {
            return Ok(());
        }
        let (control, object) = (&self.client.gateways.control, format!("file system {}", self.name));
        let nodes = control.get_map_of_nodes().await.map(|map| map.nodes).unwrap_or_default();
        let place = |mount: &FileSystemClient| {
            let node = nodes.iter().find(|node| node.id == mount.node);
            let node = node.map_or_else(|| format!("node {}", mount.node), |node| node.name.clone());
            format!("{} on {node}", mount.mount_point)
        };
        let places = mounts.iter().take(MOUNTS_NAMED).map(place).collect::<Vec<_>>().join(", ");
        let more = if mounts.len() > MOUNTS_NAMED { ", and more" } else { "" };
        let message = format!("{object} is mounted at {places}{more}");
        Err(ClientError::refused(Code::FileSystemMounted, object, &message))
    }
}
