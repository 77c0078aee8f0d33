//! Views of file systems.

use serde::Serialize;
use xsan_protocol::files::escape;
use xsan_protocol::proto::{
    FileSnapshot, FileSystemClient, FileSystemUsage, Footprint, Node, ObjectStoreStatus, RangeLock,
};

use super::cold::FootprintView;
use super::unless_empty;

fn node_name(nodes: &[Node], id: u32) -> String {
    nodes.iter().find(|node| node.id == id).map_or_else(|| id.to_string(), |node| node.name.clone())
}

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
    /// The directory that a mount shows, unless that is the root.
    pub mounted_path: Option<&'a str>,
    /// 0: its service runs release 0.3.0.
    pub session: u64,
}

impl<'a> FileSystemInfoView<'a> {
    /// Creates the view.
    pub fn of(
        store: &'a ObjectStoreStatus,
        usage: Option<&'a FileSystemUsage>,
        footprint: Option<&Footprint>,
        nodes: &[Node],
    ) -> Self {
        let client = |client: &'a FileSystemClient| ClientView {
            node: node_name(nodes, client.node),
            mount_point: unless_empty(&client.mount_point),
            open_files: client.open_files,
            locks: client.locks,
            mounted_path: unless_empty(&client.mounted_path),
            session: client.session,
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
    /// The schedule of its policy deletes it.
    pub is_scheduled: bool,
}

impl<'a> FileSnapshotView<'a> {
    /// Creates the view.
    pub fn of(snapshot: &'a FileSnapshot) -> Self {
        let &FileSnapshot {
            ref name, created_unix_ms, used_bytes, freed_bytes, is_open, is_scheduled, ..
        } = snapshot;
        Self { name, created_unix_ms, used_bytes, freed_bytes, is_open, is_scheduled }
    }
}

/// A lock of a file, or a request that waits for one.
#[derive(Clone, Debug, Serialize)]
pub struct LockView<'a> {
    pub inode: u64,
    /// Unknown if the file has no name, or if none was found in time.
    pub path: Option<String>,
    pub node: String,
    pub mount_point: Option<&'a str>,
    pub session: u64,
    pub pid: u32,
    pub is_exclusive: bool,
    pub first_byte: u64,
    /// `None`: up to the end of the file, however far that is.
    pub last_byte: Option<u64>,
    pub is_waiting: bool,
    /// The indexes of the locks in its way, in the same list.
    pub blockers: &'a [u32],
}

impl<'a> LockView<'a> {
    /// Creates the view.
    pub fn of(lock: &'a RangeLock, nodes: &[Node]) -> Self {
        Self {
            inode: lock.inode,
            path: (!lock.path.is_empty()).then(|| escape(&lock.path)),
            node: node_name(nodes, lock.node),
            mount_point: unless_empty(&lock.mount_point),
            session: lock.session,
            pid: lock.pid,
            is_exclusive: lock.is_exclusive,
            first_byte: lock.first,
            last_byte: Some(lock.last).filter(|last| *last < i64::MAX.cast_unsigned()),
            is_waiting: lock.is_waiting,
            blockers: &lock.blockers,
        }
    }
}
