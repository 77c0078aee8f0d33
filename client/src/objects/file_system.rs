//! The handle of a file system: its content in figures, its clients, its deletion and its rollback.
//!
//! `crate::files` has its calls about files.

use std::fmt;
use std::sync::Arc;

use tokio::sync::OnceCell;
use xsan_protocol::calls;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::objects::is_file_snapshot;
use xsan_protocol::proto::{DescribeFileSystemRequest, FileSystemUsage, Node, ObjectStoreStatus};

use super::ObjectClient;
use super::gateways::Target;
use crate::closing::once_closed;
use crate::error::ClientError;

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

    /// Like [`ObjectClient::file_system`], but its calls about files never reach a later one with the same name.
    pub fn file_system_of(&self, status: &ObjectStoreStatus) -> FileSystem {
        FileSystem { identity: Arc::new(status.id().into()), ..self.file_system(&status.name) }
    }
}

impl FileSystem {
    /// Returns the number and size of the files, and the clients.
    pub async fn usage(&self) -> Result<FileSystemUsage, ClientError> {
        let (target, request) =
            (Target::FileSystem(&self.name), DescribeFileSystemRequest { name: self.name.clone() });
        let reply = self.client.gateways.call::<calls::DescribeFileSystem>(target, false, request);
        reply.await
    }

    /// Deletes the file system with all its files, or the snapshot if this handle is that of one.
    /// With `force`, the cluster does not ask the service for mounts first.
    ///
    /// # Errors
    /// 384 `FileSystemMounted`: a client has mounted it. The errors of `usage`: its mounts are unknown.
    /// 389 `FileSnapshotsLeft`: it has snapshots, if only those of a schedule.
    pub async fn delete(&self, force: bool) -> Result<(), ClientError> {
        self.delete_with(force, false).await
    }

    /// Like [`FileSystem::delete`]. With `now`, the scheduled snapshots are deleted too.
    pub async fn delete_with(&self, force: bool, now: bool) -> Result<(), ClientError> {
        let control = &self.client.gateways.control;
        if is_file_snapshot(&self.name) {
            return self.once_unmounted(force, || control.delete_file_snapshot(&self.name, force)).await;
        }
        let store = control.get_file_system(&self.name).await?.id();
        self.once_unmounted(force, || control.delete_file_system(store, force, now)).await
    }

    /// Like [`FileSystem::delete`], for a handle of [`ObjectClient::file_system_of`].
    ///
    /// # Errors
    /// Also 370 `FileSystemNotFound`: it was deleted or rolled back meanwhile.
    pub async fn delete_unless_replaced(&self, force: bool) -> Result<(), ClientError> {
        let control = &self.client.gateways.control;
        let store = control.get_file_system(&self.name).await?.id();
        if self.identity.get() != Some(&store) {
            let (object, reason) = (format!("file system {}", self.name), "another one has its name");
            return Err(ClientError::refused(Code::FileSystemNotFound, object, reason));
        }
        self.once_unmounted(force, || control.delete_file_system(store, force, true)).await
    }

    /// Gives the file system the content of its snapshot `NAME@snapshot`. All later changes are lost.
    /// With `force`, the cluster does not ask the service for mounts first, and these end.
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
        self.once_unmounted(force, || control.roll_back_file_system(&name, force)).await
    }

    /// Makes a change that mounts refuse. `umount` returns before the session of its mount has ended, so this waits a moment.
    async fn once_unmounted<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        force: bool,
        change: impl Fn() -> F,
    ) -> Result<T, ClientError> {
        if !force {
            let map = self.client.gateways.control.get_map_of_nodes().await.unwrap_or_default();
            // Below this level, the node that answers may run a release that does not check for mounts.
            if FeatureLevel::from_message(map.feature_level) < FeatureLevel::GUARDS {
                once_closed(|| self.refuse_mounts(&map.nodes)).await?;
            }
        }
        once_closed(change).await
    }

    async fn refuse_mounts(&self, nodes: &[Node]) -> Result<(), ClientError> {
        if is_file_snapshot(&self.name) {
            // The question for its mounts would open a snapshot, which needs space.
            let snapshots = self.client.gateways.control.list_file_snapshots(Some(&self.name)).await?;
            if !snapshots.iter().any(|snapshot| snapshot.name == self.name && snapshot.is_open) {
                return Ok(());
            }
        }
        let name = |id: u32| {
            nodes
                .iter()
                .find(|node| node.id == id)
                .map_or_else(|| format!("node {id}"), |node| node.name.clone())
        };
        let Some(places) = self.usage().await?.describe_mounts(name) else { return Ok(()) };
        let object = format!("file system {}", self.name);
        let message = format!("{object} is mounted at {places}");
        Err(ClientError::refused(Code::FileSystemMounted, object, &message))
    }
}
