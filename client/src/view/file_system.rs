//! Views of file systems.

use serde::Serialize;
use xsan_protocol::proto::{
    FileSnapshot, FileSystemClient, FileSystemUsage, Footprint, Node, ObjectStoreStatus,
};

use super::cold::FootprintView;
use super::unless_empty;

/// A file system.
#[derive(Clone, Debug, Serialize)]
pub struct FileSystemView<'a> {
    pub name: &'a str,
    pub policy: &'a str,
    pub replica_count: u32,
    /// The node that runs its service.
    pub node: Option<&'a str>,
    pub created_unix_ms: u64,
    /// The replicas and devices that its data moves to.
    pub moving_to: Option<&'a str>,
}

impl<'a> FileSystemView<'a> {
    /// Creates the view.
    pub fn of(store: &'a ObjectStoreStatus) -> Self {
        Self {
            name: &store.name,
            policy: &store.policy,
            replica_count: store.replica_count,
            node: unless_empty(&store.node),
            created_unix_ms: store.entry.as_ref().map_or(0, |entry| entry.created_unix_ms),
            moving_to: unless_empty(&store.moving_to),
        }
    }
}

/// A file system with its content and its clients. These are unknown if its service does not answer.
#[derive(Clone, Debug, Serialize)]
pub struct FileSystemInfoView<'a> {
    #[serde(flatten)]
    pub file_system: FileSystemView<'a>,
    pub file_count: Option<u64>,
    pub used_bytes: Option<u64>,
    pub lock_count: Option<u64>,
    pub clients: Option<Vec<ClientView<'a>>>,
    pub footprint: Option<FootprintView>,
}

/// A client of a file system.
#[derive(Clone, Debug, Serialize)]
pub struct ClientView<'a> {
    pub node: String,
    pub mount_point: Option<&'a str>,
    pub open_files: u64,
    pub locks: u64,
}

impl<'a> FileSystemInfoView<'a> {
    /// Creates the view.
    pub fn of(
        store: &'a ObjectStoreStatus,
        usage: Option<&'a FileSystemUsage>,
        footprint: Option<&Footprint>,
        nodes: &[Node],
    ) -> Self {
        let client = |client: &'a FileSystemClient| {
            let node = nodes.iter().find(|node| node.id == client.node);
            ClientView {
                node: node.map_or_else(|| client.node.to_string(), |node| node.name.clone()),
                mount_point: unless_empty(&client.mount_point),
                open_files: client.open_files,
                locks: client.locks,
            }
        };
        Self {
            file_system: FileSystemView::of(store),
            file_count: usage.map(|usage| usage.file_count),
            used_bytes: usage.map(|usage| usage.used_bytes),
            lock_count: usage.map(|usage| usage.lock_count),
            clients: usage.map(|usage| usage.clients.iter().map(client).collect()),
            footprint: footprint.map(FootprintView::of),
        }
    }
}

/// A snapshot of a file system. Its sizes are those of one replica.
#[derive(Clone, Debug, Serialize)]
pub struct FileSnapshotView<'a> {
    pub name: &'a str,
    pub created_unix_ms: u64,
    pub used_bytes: Option<u64>,
    /// By its deletion. It is unknown while the snapshot is open.
    pub freed_bytes: Option<u64>,
    pub is_open: bool,
}

impl<'a> FileSnapshotView<'a> {
    /// Creates the view.
    pub fn of(snapshot: &'a FileSnapshot) -> Self {
        let &FileSnapshot { ref name, created_unix_ms, used_bytes, freed_bytes, is_open } = snapshot;
        Self { name, created_unix_ms, used_bytes, freed_bytes, is_open }
    }
}
