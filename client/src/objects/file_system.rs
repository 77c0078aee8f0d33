//! The handle of a file system: its content in figures, its clients, and its deletion.
//!
//! `crate::files` has its calls about files.

use std::fmt;

use xsan_protocol::error::Code;
use xsan_protocol::proto::{DescribeFileSystemRequest, FileSystemClient, FileSystemUsage};

use super::ObjectClient;
use super::gateways::Target;
use crate::error::ClientError;

/// Number of mounts that an error names.
const MOUNTS_NAMED: usize = 10;

/// The handle of a file system. Any number of calls may run at a time.
#[derive(Clone)]
pub struct FileSystem {
    pub(crate) client: ObjectClient,
    pub(crate) name: String,
}

impl fmt::Debug for FileSystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileSystem").field("name", &self.name).finish_non_exhaustive()
    }
}

impl ObjectClient {
    /// Returns the handle of a file system, without asking the cluster.
    pub fn file_system(&self, name: &str) -> FileSystem {
        FileSystem { client: self.clone(), name: name.to_owned() }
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

    /// Deletes the file system with all its files. With `force`, it does not ask the service for mounts first.
    ///
    /// # Errors
    /// 384 `FileSystemMounted`: a client has mounted it. The errors of `usage`: its mounts are unknown.
    pub async fn delete(&self, force: bool) -> Result<(), ClientError> {
        let control = &self.client.gateways.control;
        let store = control.get_file_system(&self.name).await?;
        let mut mounts = if force { Vec::new() } else { self.usage().await?.clients };
        mounts.retain(|client| !client.mount_point.is_empty());
        if mounts.is_empty() {
            return control.delete_file_system(store.id()).await;
        }
        let nodes = control.get_map_of_nodes().await.map(|map| map.nodes).unwrap_or_default();
        let place = |mount: &FileSystemClient| {
            let node = nodes.iter().find(|node| node.id == mount.node);
            let node = node.map_or_else(|| format!("node {}", mount.node), |node| node.name.clone());
            format!("{} on {node}", mount.mount_point)
        };
        let places = mounts.iter().take(MOUNTS_NAMED).map(place).collect::<Vec<_>>().join(", ");
        let more = if mounts.len() > MOUNTS_NAMED { ", and more" } else { "" };
        let message = format!("{} is mounted at {places}{more}", store.describe());
        Err(ClientError::refused(Code::FileSystemMounted, store.describe(), &message))
    }
}
