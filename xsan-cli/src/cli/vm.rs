//! `xsan-cli vm`: the guests of libvirt, and their volumes.

use clap::{Subcommand, ValueEnum};
use serde_json::json;
use xsan_client::ControlClient;
use xsan_client::view::json;
use xsan_client::view::vm::{VmSnapshotView, VmView, mode_name};
use xsan_common::logging::output::escape;
use xsan_protocol::proto::{AttachDiskRequest, HoldStatus, ListGuestsReply};

use super::snapshot;
use crate::failure::{About, Failure};
use crate::text::{Text, join, table};

#[derive(Clone, Debug, Subcommand)]
pub enum VmCommand {
    /// List the virtual machines of all hosts that use volumes
    #[command(after_help = "Example:\n  xsan-cli vm list")]
    List,
    /// Attach a volume to a virtual machine on this host, also while it runs
    #[command(after_help = "Examples:\n  xsan-cli vm attach web-7 vm-1\n  \
        xsan-cli vm attach web-7 vm-1 --bus vhost-user\n\n\
        The volume becomes exclusive: a second virtual machine cannot use it.\n\
        If storage fails, the virtual machine pauses, and continues once storage is back.\n\
        A snapshot becomes a read-only disk. With --bus vhost-user, the virtual machine must be shut off.\n\
        The fastest disk has --bus vhost-user, and a volume with a home, which xsan-cli volume info shows.")]
    Attach {
        /// Name of the virtual machine in libvirt
        vm: String,
        /// Name of the volume or snapshot
        volume: String,
        /// How the virtual machine reaches the volume
        #[arg(long, value_enum, ignore_case = true, default_value = "nbd")]
        bus: Bus,
        /// Name of the disk in libvirt, for example vdb. Default: the next free one
        #[arg(long, value_name = "NAME")]
        target: Option<String>,
        /// Let other virtual machines use the volume too. They need a cluster file system
        #[arg(long)]
        shared: bool,
    },
    /// Detach a volume from a virtual machine on this host, also while it runs
    #[command(after_help = "Example:\n  xsan-cli vm detach web-7 vm-1\n\nUnmount its file systems first.")]
    Detach {
        /// Name of the virtual machine in libvirt
        vm: String,
        /// Name of the volume
        volume: String,
    },
    /// Open the socket on which QEMU on this host reaches a volume through shared memory. Prints its path
    #[command(after_help = "Examples:\n  xsan-cli vm socket vm-1\n  xsan-cli vm socket vm-1 --close\n\n\
        The socket stays open when the node restarts. QEMU's options: docs/operations/vhost.md")]
    Socket {
        /// Name of the volume or snapshot
        volume: String,
        /// Close the socket. No virtual machine may use it
        #[arg(long)]
        close: bool,
    },
    /// Take snapshots of all writable disks of a virtual machine on this host, at one point in time
    #[command(after_help = "Example:\n  xsan-cli vm snapshot web-7 before-upgrade\n\n\
        The file systems are frozen meanwhile if QEMU's guest agent answers.\n\
        Each snapshot is named VOLUME@NAME. Backing files of the disks get one too.")]
    Snapshot {
        /// Name of the virtual machine in libvirt
        vm: String,
        /// Name of the snapshots
        name: String,
    },
}

/// How a virtual machine reaches a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Bus {
    /// NBD over a Unix socket
    Nbd,
    /// Shared memory. The virtual machine needs a memoryBacking with access mode shared
    VhostUser,
}

impl Bus {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Nbd => "nbd",
            Self::VhostUser => "vhost-user",
        }
    }
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: VmCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        VmCommand::List => {
            let found = client.list_guests().await?;
            Ok(if as_json { json(Vec::from_iter(found.guests.iter().map(VmView::of))) } else { list(&found) })
        }
        VmCommand::Attach { vm, volume, bus, target, shared } => {
            let request = AttachDiskRequest {
                guest: vm.clone(),
                volume: volume.clone(),
                bus: bus.name().to_owned(),
                target: target.unwrap_or_default(),
                shared,
            };
            let disk = client.attach_disk(request).await.about("guest", &vm)?;
            let attached = json!({ "vm": vm, "volume": volume, "target": disk.target, "bus": disk.bus });
            let text = format!("volume {volume} is disk {} of {vm}", disk.target);
            Ok(if as_json { format!("{attached:#}") } else { text })
        }
        VmCommand::Detach { vm, volume } => {
            client.detach_disk(&vm, &volume).await.about("guest", &vm)?;
            let detached = json!({ "vm": vm, "detached": volume });
            let text = format!("volume {volume} detached from {vm}");
            Ok(if as_json { format!("{detached:#}") } else { text })
        }
        VmCommand::Socket { volume, close: true } => {
            let path = client.close_vhost(&volume).await.about("volume", &volume)?;
            let closed = json!({ "volume": volume, "closed": path });
            Ok(if as_json { format!("{closed:#}") } else { format!("{path} closed") })
        }
        VmCommand::Socket { volume, close: false } => {
            let path = client.open_vhost(&volume).await.about("volume", &volume)?;
            let opened = json!({ "volume": volume, "path": path });
            Ok(if as_json { format!("{opened:#}") } else { path })
        }
        VmCommand::Snapshot { vm, name } => {
            let taken = client.snapshot_guest(&vm, &name).await.about("guest", &vm)?;
            let is_frozen = taken.not_frozen.is_empty();
            if as_json {
                return Ok(json(VmSnapshotView::of(&vm, &taken)));
            }
            let mut list = snapshot::list(&taken.snapshots);
            if !taken.left_out.is_empty() {
                list += &format!(
                    "\nThe snapshots lack data of {}: it is not on volumes.",
                    escape(&taken.left_out.join(", "))
                );
            }
            Ok(match is_frozen {
                true => list,
                false => format!(
                    "{list}\nThe file systems were not frozen: {}\nThe snapshots are as after a power failure.",
                    escape(&taken.not_frozen)
                ),
            })
        }
    }
}

/// Returns a text such as `web-7 at node-001 (exclusive)`.
pub(super) fn hold_text(status: &HoldStatus) -> String {
    let hold = status.hold.clone().unwrap_or_default();
    let mode = match (hold.is_lost, hold.has_left) {
        (true, true) => "lost; it has migrated",
        (true, false) => "lost; end this guest",
        (false, _) => mode_name(hold.mode()),
    };
    format!("{} at {} ({mode})", hold.guest, status.node)
}

fn list(found: &ListGuestsReply) -> String {
    let rows = found.guests.iter().flat_map(|guest| {
        guest.disks.iter().map(|disk| {
            vec![
                guest.name.clone(),
                guest.node.clone(),
                guest.state.clone(),
                disk.target.clone(),
                disk.volume.clone(),
                disk.bus.clone(),
                disk.format.clone(),
                join(&disk.backing),
            ]
        })
    });
    let columns = [
        Text("VM"),
        Text("NODE"),
        Text("STATE"),
        Text("DISK"),
        Text("VOLUME"),
        Text("BUS"),
        Text("FORMAT"),
        Text("BACKING"),
    ];
    let mut text = table(&columns, rows);
    for silent in &found.silent {
        text.push_str(&format!(
            "\nVirtual machines on {} are unknown: {}",
            silent.node,
            escape(&silent.reason)
        ));
    }
    text
}
