//! Questions about the record of a guest. `guests.proto` declares it. Also the names of its disks' files and sockets.

use std::fmt;
use std::path::Path;
use std::sync::LazyLock;

use crate::ids::{ClusterId, VolumeId};
use crate::proto::{GuestMigration, GuestPriority, GuestRecord, GuestSeen, GuestState, GuestTransport};

/// A guest is started on at most this many hosts, until an operator starts it again.
const HOSTS_TRIED_MAX: usize = 3;

/// Whether a volume is a file of a pool, and its name allows an image. `.raw`, `.iso` and the disks of Proxmox are always raw.
pub fn may_be_image(volume: &str) -> bool {
    let Some((_, file)) = volume.split_once('/').filter(|(_, file)| !file.is_empty()) else { return false };
    let live_name = file.split('+').next().unwrap_or(file);
    if Path::new(live_name).extension().is_some_and(|ending| ending == "raw" || ending == "iso") {
        return false;
    }
    let rest =
        file.strip_prefix("vm-").or(file.strip_prefix("base-")).and_then(|rest| rest.split_once("-disk-"));
    !rest.is_some_and(|(guest, disk)| guest.parse::<u32>().is_ok() && disk.parse::<u32>().is_ok())
}

impl GuestRecord {
    /// The entry of `lasting_local` for a guest that libvirt forgets when it stops.
    pub const TRANSIENT: &str = "its transient definition";
    /// The reason and the remedy, if `has_snapshots` keeps a guest on its host.
    pub const SNAPSHOTS: &str = "only its host knows its snapshots of libvirt; drop them with virsh snapshot-delete, or with --metadata only their list";
    /// The name of the image with the UEFI variables.
    pub const VARIABLES: &str = "nvram";
    /// The name of the image with the state of an emulated TPM.
    pub const TPM: &str = "tpm";

    pub fn seen(&self) -> &GuestSeen {
        static NOTHING: LazyLock<GuestSeen> = LazyLock::new(GuestSeen::default);
        self.seen.as_ref().unwrap_or(&NOTHING)
    }

    pub fn name(&self) -> &str {
        &self.seen().name
    }

    /// A volume may occur twice.
    pub fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.seen().images.iter().map(|image| VolumeId(image.volume))
    }

    /// Whether it had a QEMU at its last report.
    pub fn is_active(&self) -> bool {
        matches!(self.seen().state(), GuestState::Running | GuestState::Paused)
    }

    pub const fn is_protected(&self) -> bool {
        self.protection.is_some()
    }

    /// `None`: the cluster does not have it.
    pub fn definition(&self) -> Option<&str> {
        Some(self.protection.as_ref()?.definition.as_str()).filter(|xml| !xml.is_empty())
    }

    /// The local things that its host can move to a pool, while it is shut off.
    pub fn movable_things(&self) -> Vec<String> {
        let seen = self.seen();
        let all =
            [(seen.has_local_variables, "its UEFI variables"), (seen.has_local_tpm, "the state of its TPM")];
        all.into_iter().filter(|(is_local, _)| *is_local).map(|(_, thing)| thing.to_owned()).collect()
    }

    /// The things that another host would lack after the death of this one.
    pub fn local_things(&self) -> Vec<String> {
        [&self.seen().local[..], &self.seen().lasting_local, &self.movable_things()].concat()
    }

    /// Whether the cluster has everything to start it on another host.
    pub fn is_portable(&self) -> bool {
        self.definition().is_some() && self.local_things().is_empty()
    }

    /// Lower ranks start first.
    pub fn rank(&self) -> u8 {
        match self.protection.as_ref().map(|protection| protection.priority()) {
            Some(GuestPriority::High) => 0,
            Some(GuestPriority::Normal) | None => 1,
            Some(GuestPriority::Low) => 2,
        }
    }

    /// Whether its present host has given up its start.
    pub fn has_failed_here(&self) -> bool {
        self.failures.iter().any(|failure| failure.node == self.node)
    }

    /// Why its restart has not started it, and the remedy.
    pub fn doubt(&self) -> Option<String> {
        let files = Some(self.unrecorded_files.join(", ")).filter(|files| !files.is_empty())?;
        Some(format!(
            "its old host died during a snapshot or block job that wrote to {files}; \
             give it its newest files with virsh edit, and run xsan-cli vm start"
        ))
    }

    pub const fn has_attempts_left(&self) -> bool {
        self.failures.len() < HOSTS_TRIED_MAX
    }

    /// The migration that is ordered or in progress.
    pub fn moving(&self) -> Option<&GuestMigration> {
        self.migration.as_ref().filter(|migration| migration.error.is_empty())
    }
}

fn host(address: &str) -> String {
    if address.contains(':') { format!("[{address}]") } else { address.to_owned() }
}

impl GuestTransport {
    /// The libvirtd of the host with this IP address.
    pub fn uri(self, address: &str) -> String {
        match self {
            Self::Ssh => format!("qemu+ssh://{}/system?no_tty=1", host(address)),
            Self::Tls => format!("qemu+tls://{}/system", host(address)),
            Self::Tcp => format!("qemu+tcp://{}/system", host(address)),
        }
    }

    /// Where a guest's memory goes in plain. `None`: it goes through the encrypted connection to `uri`.
    pub fn memory_uri(self, address: &str) -> Option<String> {
        (self == Self::Tcp).then(|| format!("tcp://{}", host(address)))
    }
}

/// The name of a vhost-user socket, such as `7-5c1e09a4b2d3.sock`. It has no volume's name, which may change.
///
/// Each cluster counts its volumes from 1. So a name without the cluster leads to another volume at another site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketName {
    pub volume: VolumeId,
    /// `None`: `7.sock`, as in the guests that were defined below feature level 8.
    pub cluster: Option<ClusterTag>,
}

/// A cluster in the names of its sockets. It is short, because the path of a socket has at most 107 bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterTag(u64);

impl ClusterTag {
    /// Takes the id that the stores have, which no recovery changes.
    pub fn of(cluster: &ClusterId) -> Self {
        Self(cluster.digest() >> 16)
    }
}

impl SocketName {
    /// Reads the last part of a path.
    pub fn of(path: &Path) -> Option<Self> {
        let stem = path.file_name()?.to_str()?.strip_suffix(".sock")?;
        let (volume, cluster) = match stem.split_once('-') {
            Some((volume, tag)) => (volume, Some(ClusterTag(u64::from_str_radix(tag, 16).ok()?))),
            None => (stem, None),
        };
        Some(Self { volume: VolumeId(volume.parse().ok()?), cluster })
    }
}

impl fmt::Display for SocketName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cluster {
            Some(ClusterTag(tag)) => write!(f, "{}-{tag:012x}.sock", self.volume.0),
            None => write!(f, "{}.sock", self.volume.0),
        }
    }
}

impl GuestState {
    /// The word in the API.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Off | Self::Saved => "shut off",
            Self::Running => "running",
            Self::Paused => "paused",
        }
    }
}
