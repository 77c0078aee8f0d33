//! Reads the identity of a disk, and searches the host for a store whose disk has got a name that is not listed.
//!
//! Invariant: a disk is opened only for reading, and is not locked. It may belong to another program.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use xsan_common::config::{Device as Listed, Media, Role};
use xsan_formats::disk::superblock;
use xsan_formats::error::Code;
use xsan_formats::ids::StoreId;
use xsan_formats::proto;

use super::DeviceSet;
use super::survey::stranger;
use crate::disk::buffers::BufferPool;
use crate::disk::device::{DeviceError, FileDevice};
use crate::io::Device;
use crate::shard::boot::BootError;
use crate::shard::stores::STORE_BYTES_MIN;
use crate::store::{Content, Store, claimed_id, read_superblock};

/// The kinds of disks that the kernel names in the order in which it finds them.
/// Loop devices, LVM and md are not among them: such a device may be a snapshot of a store.
const FAMILIES: [&str; 5] = ["sd", "vd", "xvd", "nvme", "mmcblk"];

/// The content at a path. Each text continues a sentence that begins with the path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Seen {
    /// A store or cache device of this node.
    Own {
        id: StoreId,
        role: Role,
    },
    Blank,
    /// A store of another node or cluster.
    Stranger(String),
    /// A store of a later release.
    Newer,
    Foreign(String),
    Absent,
    Unreadable(String),
}

impl Seen {
    pub const fn id(&self) -> Option<StoreId> {
        if let Self::Own { id, .. } = self { Some(*id) } else { None }
    }

    pub fn describe(&self) -> String {
        match self {
            Self::Own { id, .. } => format!("holds store {id}, which the node has given up"),
            Self::Blank => "is empty or has lost its first blocks".to_owned(),
            Self::Newer => "holds a store of a newer release".to_owned(),
            Self::Absent => "does not exist".to_owned(),
            Self::Stranger(text) | Self::Foreign(text) | Self::Unreadable(text) => text.clone(),
        }
    }
}

/// The identity of a device with this superblock. A cache device of release 0.2.0 has the id of its store.
pub(super) fn device_id(store: StoreId, role: superblock::Role) -> StoreId {
    if role == superblock::Role::Cache { StoreId(!store.0) } else { store }
}

/// Refuses to format devices with an XSAN store that is not among `given_up`. The error has the options for all of them.
///
/// A format draws a new id. So a command that is repeated cannot erase the store of its first run.
pub fn check_named(
    paths: &[PathBuf],
    given_up: &[StoreId],
    pool: &'static BufferPool,
) -> Result<(), BootError> {
    let mut unnamed = Vec::new();
    // The node creates a missing file of its own.
    for path in paths.iter().filter(|path| path.exists()) {
        let id = claimed_id(&FileDevice::open_read_only(path, STORE_BYTES_MIN)?, pool);
        let id = id.map_err(|source| BootError::Format { path: path.clone(), source })?;
        unnamed.extend(id.filter(|id| !given_up.contains(id)).map(|id| (path, id)));
    }
    let Some(&(path, id)) = unnamed.first() else { return Ok(()) };
    let others = unnamed[1..].iter().map(|(path, id)| format!(", and {} holds store {id}", path.display()));
    let options = unnamed.iter().map(|(_, id)| format!(" --give-up-store {id}"));
    let (others, options) = (String::from_iter(others), String::from_iter(options));
    let content =
        format!("holds store {id} of XSAN{others}; nothing was formatted; to lose that data, add{options}");
    Err(BootError::Foreign { path: path.clone(), content, code: Code::StoreNotNamed })
}

/// The directories in which the kernel lists the block devices of the host.
#[derive(Debug)]
pub(super) struct HostDisks {
    pub sysfs: PathBuf,
    pub nodes: PathBuf,
}

impl Default for HostDisks {
    fn default() -> Self {
        Self { sysfs: "/sys/class/block".into(), nodes: "/dev".into() }
    }
}

impl HostDisks {
    /// The names that the disk at `last` may have now. Only a name of the kernel changes by itself.
    pub fn siblings(&self, last: &Path) -> Vec<PathBuf> {
        let name = last.strip_prefix(&self.nodes).ok().and_then(Path::to_str).unwrap_or_default();
        let family = FAMILIES.iter().find(|family| name.starts_with(**family) && !name.contains('/'));
        let Some(family) = family else { return Vec::new() };
        let names = fs::read_dir(&self.sysfs).into_iter().flatten().flatten().map(|entry| entry.file_name());
        let names = names.filter(|name| name.to_string_lossy().starts_with(family));
        let mut paths = Vec::from_iter(names.map(|name| self.nodes.join(name)));
        paths.sort();
        paths
    }

    /// Whether a layer such as md or multipath uses the disk.
    fn is_held(&self, path: &Path) -> bool {
        let holders = self.sysfs.join(path.file_name().unwrap_or_default()).join("holders");
        fs::read_dir(holders).is_ok_and(|mut holders| holders.next().is_some())
    }
}

impl DeviceSet {
    /// # Errors
    /// The host is short of a resource, so the content is unknown.
    pub(super) fn look(&self, path: &Path) -> Result<Seen, BootError> {
        let content =
            FileDevice::open_read_only(path, STORE_BYTES_MIN).map_err(BootError::from).and_then(|file| {
                Store::probe(&file, self.pool)
                    .map_err(|source| BootError::Format { path: path.to_owned(), source })
            });
        Ok(match content {
            Ok(Content::Blank | Content::Unfinished { .. }) => Seen::Blank,
            Ok(Content::Ours { cluster, node, store, role }) => {
                let id = device_id(store, role);
                let role = if role == superblock::Role::Capacity { Role::Capacity } else { Role::Cache };
                stranger(&self.owner, &cluster, node).map_or(Seen::Own { id, role }, Seen::Stranger)
            }
            Ok(Content::OtherVersion { .. }) => Seen::Newer,
            Ok(Content::Foreign(kind)) => Seen::Foreign(format!("holds {}", kind.name())),
            Err(error) if matches!(error.code(), Code::HostShort | Code::MemoryShort) => return Err(error),
            Err(BootError::Device(DeviceError::Open { source, .. }))
                if source.kind() == ErrorKind::NotFound =>
            {
                Seen::Absent
            }
            Err(error) => Seen::Unreadable(format!("cannot be read ({error})")),
        })
    }

    /// For a restore: lists the stores of a saved state that are on this host, and at no listed path.
    /// The lost data directory had them from `device add`.
    ///
    /// # Errors
    /// The data directory is not writable, or the host is short of a resource.
    pub fn add_saved<'a>(&mut self, stores: impl Iterator<Item = &'a proto::Store>) -> Result<(), BootError> {
        let listed = self.changes.devices(&self.config).into_iter().map(|device| self.look(&device.path));
        let listed = listed.collect::<Result<Vec<_>, _>>()?;
        for store in stores {
            let (id, saved) = (StoreId(store.id), PathBuf::from(&store.device));
            if listed.iter().any(|seen| seen.id() == Some(id)) {
                continue;
            }
            let found = if self.look(&saved)?.id() == Some(id) { Ok(saved) } else { self.search(id, &saved) };
            if let Ok(path) = found {
                let media = if store.media == Media::Hdd.word() { Media::Hdd } else { Media::Ssd };
                self.changes.bring_back(&self.config, Listed::new(path, media));
                self.changes.save(&self.config.cluster.data_dir)?;
            }
        }
        Ok(())
    }

    pub fn is_blank(&self, path: &Path) -> bool {
        self.look(path).is_ok_and(|seen| seen == Seen::Blank)
    }

    /// Searches the host for the store `id`, which was last at `last`.
    ///
    /// Returns its path if it is safe to use. Otherwise returns the paths that have this id, usually none.
    /// Of several paths, each may be a copy or one leg of a multipath device.
    /// A device of another size may be a member of a RAID 1, with the array's own records at its end.
    pub(super) fn search(&self, id: StoreId, last: &Path) -> Result<PathBuf, Vec<PathBuf>> {
        let mut paths = self.host.siblings(last);
        paths.retain(|path| self.look(path).is_ok_and(|seen| seen.id() == Some(id)));
        let has_its_size = |path: &Path| {
            let file = Arc::new(FileDevice::open_read_only(path, STORE_BYTES_MIN).ok()?);
            let (_, last) =
                self.read_parts(&file, &read_superblock(&*file, self.pool).ok()?.ok()?).ok()?.0.pop()?;
            Some(read_superblock(&last, self.pool).ok()?.ok()?.device_bytes == last.size_bytes())
        };
        match &paths[..] {
            [only] if !self.host.is_held(only) && has_its_size(only) == Some(true) => Ok(only.clone()),
            _ => Err(paths),
        }
    }
}
