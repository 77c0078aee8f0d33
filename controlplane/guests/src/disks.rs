//! Finds the volumes behind the disks of a guest.
//!
//! Only the table of mounts is read: a call on a file of a pool would wait for this very process.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use xsan_control_core::state::ClusterState;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::guests::{ClusterTag, SocketName};
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::{Access, ClusterMap, Volume};
use xsan_protocol::proto::{self, HoldMode};

use super::Guests;
use super::messages::{Disk, Guest, Source};

/// Separates the name of a volume from the client that owns it, in the name of an NBD export.
pub const OWNER: char = '~';

/// The paths under which guests of this host reach volumes.
pub struct Paths {
    pub(super) data_dir: PathBuf,
    /// Directories that have a subdirectory for each pool.
    pub(super) pool_roots: Vec<PathBuf>,
    cluster: ClusterTag,
    state: Arc<ClusterState>,
}

/// One image of a disk that is a volume.
pub struct Use<'a> {
    pub disk: &'a Disk,
    pub source: &'a Source,
    pub volume: &'a Volume,
    /// Whether the guest's writes go to it. Backing files are not the top.
    pub is_top: bool,
    pub mode: HoldMode,
    /// Whether the source certainly belongs to this cluster. Another node on this host has other sockets.
    pub is_certain: bool,
}

impl Guests {
    /// Returns the present paths of this host.
    pub fn paths(&self) -> Paths {
        // Several nodes may share a host. The files belong to the one for which xsan-pool has been started.
        let mut pool_roots =
            if self.data_dir.join("pool.lock").exists() { mounted_roots() } else { Vec::new() };
        // Guests keep their files when xsan-pool has ended.
        pool_roots.extend(self.pool_root());
        Paths {
            data_dir: self.data_dir.clone(),
            pool_roots,
            cluster: self.cluster,
            state: self.handle.state(),
        }
    }
}

/// The directories at which a run of xsan-pool is mounted.
pub(super) fn mounted_roots() -> Vec<PathBuf> {
    let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
    // The type of the mount, behind the dash, may name the program too: fuse.xsan.
    let is_pool = |line: &&str| {
        line.split_once(" - fuse").is_some_and(|(_, mount)| mount.split(' ').nth(1) == Some("xsan"))
    };
    // Spaces in a path are written as octal numbers.
    let directory = |line: &str| Some(line.split(' ').nth(4)?.replace("\\040", " ").into());
    String::from_utf8_lossy(&mounts).lines().filter(is_pool).filter_map(directory).collect()
}

impl Paths {
    /// Returns the volume that a source names, and whether that is certain.
    fn volume_of<'a>(&self, map: &'a ClusterMap, source: &Source) -> Option<(&'a Volume, bool)> {
        let exported = |export: &str| map.volume_named(export.split(OWNER).next()?);
        let is_own = |socket: &Path| {
            let real = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
            socket.starts_with(&self.data_dir) || real(socket).starts_with(real(&self.data_dir))
        };
        match source {
            Source::File(path) => {
                let name = self.pool_roots.iter().find_map(|root| path.strip_prefix(root).ok())?;
                Some((map.volume_named(name.to_str().filter(|name| name.contains('/'))?)?, true))
            }
            Source::NbdSocket { socket, export } => Some((exported(export)?, is_own(socket))),
            Source::NbdHost { host, export } => {
                let is_node = map.nodes.values().any(|node| host.parse() == Ok(node.address));
                Some((exported(export)?, is_node))
            }
            Source::VhostUser(socket) => {
                let SocketName { volume, cluster } = SocketName::of(socket)?;
                // A definition from another site must not get the socket of the volume with its number.
                let is_of_cluster = match cluster {
                    Some(tag) => tag == self.cluster,
                    None => {
                        self.state.feature_level() < FeatureLevel::SAFE_DEFAULTS
                            || self.state.guests().has_bare_socket(volume)
                            || is_own(socket) && socket.exists()
                    }
                };
                let is_disk = is_of_cluster && !self.state.properties().is_retired(volume);
                Some((map.volumes.get(&volume).filter(|_| is_disk)?, is_own(socket)))
            }
            Source::Other => None,
        }
    }

    /// Whether all images of a disk are volumes.
    pub fn is_whole(&self, map: &ClusterMap, disk: &Disk) -> bool {
        let is_volume = |source| self.volume_of(map, source).is_some_and(|(_, is_certain)| is_certain);
        is_volume(&disk.source) && disk.backing.iter().all(is_volume)
    }

    /// Returns all images of the guest that may be volumes.
    pub fn possible_uses<'a>(&self, map: &'a ClusterMap, guest: &'a Guest) -> Vec<Use<'a>> {
        let mut uses = Vec::new();
        for disk in &guest.disks {
            let top = std::iter::once((&disk.source, true, true));
            let mirror = disk.mirror.iter().map(|source| (source, false, true));
            let backing = disk.backing.iter().map(|source| (source, false, false));
            for (source, is_top, is_written) in top.chain(mirror).chain(backing) {
                let Some((volume, is_certain)) = self.volume_of(map, source) else { continue };
                let mode = if !is_written || disk.is_read_only || volume.snapshot_of.is_some() {
                    HoldMode::Read
                } else if disk.is_shareable || volume.access == Access::Shared {
                    HoldMode::Shared
                } else {
                    HoldMode::Exclusive
                };
                uses.push(Use { disk, source, volume, is_top, mode, is_certain });
            }
        }
        uses
    }

    /// Returns all images of the guest that are volumes.
    pub fn uses<'a>(&self, map: &'a ClusterMap, guest: &'a Guest) -> Vec<Use<'a>> {
        let mut uses = self.possible_uses(map, guest);
        uses.retain(|one| one.is_certain);
        uses
    }

    /// Describes the disks that have a volume among their images, for the API.
    pub fn describe(&self, map: &ClusterMap, guest: &Guest) -> Vec<proto::GuestDisk> {
        let uses = self.uses(map, guest);
        let describe = |images: &[Use<'_>]| {
            let (disk, top) = (images[0].disk, images.iter().find(|image| image.is_top));
            let below =
                images.iter().filter(|image| disk.backing.iter().any(|one| std::ptr::eq(one, image.source)));
            proto::GuestDisk {
                target: disk.target.clone(),
                volume: top.map(|top| top.volume.name.clone()).unwrap_or_default(),
                bus: disk.source.bus().to_owned(),
                pauses: disk.pauses,
                format: disk.format.clone(),
                backing: below.map(|image| image.volume.name.clone()).collect(),
            }
        };
        uses.chunk_by(|one, next| one.disk.target == next.disk.target).map(describe).collect()
    }
}

/// The strongest mode in which a guest uses a volume. `None`: not at all.
pub fn mode_of(uses: &[Use<'_>], volume: VolumeId) -> Option<HoldMode> {
    uses.iter().filter(|one| one.volume.id == volume).map(|one| one.mode).max()
}
