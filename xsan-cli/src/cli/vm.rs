//! `xsan-cli vm`: the guests of libvirt, and their volumes.

mod bus;
pub mod orders;

use clap::{Subcommand, ValueEnum};
use serde_json::json;
use xsan_client::ControlClient;
use xsan_client::view::json;
use xsan_client::view::vm::{VmSnapshotView, VmView, mode_name};
use xsan_common::logging::output::escape;
use xsan_protocol::proto::move_guests_request::Guests;
use xsan_protocol::proto::{
    AttachDiskRequest, GuestPriority, HoldStatus, ListGuestsReply, ProtectGuestRequest,
};

use super::snapshot;
use crate::failure::{About, Failure, Shown};
use crate::text::{Text, join, table, yes_or_no};

#[derive(Clone, Debug, Subcommand)]
pub enum VmCommand {
    /// List the virtual machines of all hosts that use volumes
    #[command(after_help = "Example:\n  xsan-cli vm list")]
    List,
    /// Show what the cluster knows about a virtual machine, also while its host is down
    #[command(after_help = "Example:\n  xsan-cli vm info web-7")]
    Info {
        /// Name or UUID of the virtual machine
        vm: String,
    },
    /// Let a virtual machine restart on another host when its host dies
    #[command(after_help = "Examples:\n  xsan-cli vm protect web-7\n  \
        xsan-cli vm protect web-7 --priority high --apart-from web-8\n\n\
        All its disks must be volumes. The cluster keeps its definition, and replaces its autostart.\n\
        It pauses while its node has no lease. To move UEFI variables and a TPM to a pool, it must be shut off once.")]
    Protect {
        /// Name or UUID of the virtual machine
        vm: String,
        /// Higher priorities restart first. Default: the earlier one, or normal
        #[arg(long, value_enum, ignore_case = true)]
        priority: Option<Priority>,
        /// Restart it on another host than these virtual machines, if one has room. Replaces the earlier ones
        #[arg(long, value_name = "VM", value_delimiter = ',')]
        apart_from: Vec<String>,
    },
    /// End the protection of a virtual machine. It keeps running
    #[command(after_help = "Example:\n  xsan-cli vm unprotect web-7")]
    Unprotect {
        /// Name or UUID of the virtual machine
        vm: String,
    },
    /// Start a virtual machine, from any host. Only a protected one can start on another host than its own
    #[command(after_help = "Examples:\n  xsan-cli vm start web-7\n  xsan-cli vm start web-7 --on node-002")]
    Start {
        /// Name or UUID of the virtual machine
        vm: String,
        /// The node on whose host it starts. Default: its own host, or the best one if that is down
        #[arg(long, value_name = "NODE")]
        on: Option<String>,
        /// Take it from a host whose node is down. Make sure that this host is off, or two runs share their address
        #[arg(long)]
        force: bool,
    },
    /// Move a running virtual machine to another host, by libvirt's live migration
    #[command(after_help = "Example:\n  xsan-cli vm move web-7 --to node-002")]
    Move {
        /// Name or UUID of the virtual machine
        vm: String,
        /// The node of the new host. Default: the best one
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        #[command(flatten)]
        options: orders::MoveOptions,
    },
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
        /// How the virtual machine reaches the volume. Default: vhost-user if it is shut off, has shared memory and a QEMU after 7.2; else nbd
        #[arg(long, value_enum, ignore_case = true)]
        bus: Option<Bus>,
        /// Name of the disk in libvirt, for example vdb. Default: the next free one
        #[arg(long, value_name = "NAME")]
        target: Option<String>,
        /// Let other virtual machines use the volume too. They need a cluster file system
        #[arg(long)]
        shared: bool,
    },
    /// Change how a virtual machine on this host reaches its disks. It must be shut off
    #[command(after_help = "Examples:\n  xsan-cli vm set web-7 --bus vhost-user --dry-run\n  \
        xsan-cli vm set web-7 --bus file\n\n\
        vhost-user is the fastest bus. Only raw virtio disks get it, and the virtual machine gets shared memory.")]
    Set(bus::SetOptions),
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
    /// Give all disks of a virtual machine the content of their snapshots, at once. It must be shut off
    #[command(after_help = "Example:\n  xsan-cli vm rollback web-7 before-upgrade\n\n\
        Volumes that another virtual machine has too stay as they are, and so does its definition.")]
    Rollback {
        /// Name or UUID of the virtual machine
        vm: String,
        /// The name that vm snapshot got, or that of a scheduled snapshot
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Priority {
    High,
    Normal,
    Low,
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
pub async fn run(client: &ControlClient, command: VmCommand, as_json: bool) -> Result<Shown, Failure> {
    let text: Result<String, Failure> = match command {
        VmCommand::Info { vm } => {
            Ok(orders::show(&client.get_guest(&vm).await.about("guest", &vm)?, as_json))
        }
        VmCommand::Protect { vm, priority, apart_from } => {
            let priority = priority.map(|priority| match priority {
                Priority::High => GuestPriority::High.into(),
                Priority::Normal => GuestPriority::Normal.into(),
                Priority::Low => GuestPriority::Low.into(),
            });
            let request = ProtectGuestRequest { guest: vm.clone(), is_protected: true, priority, apart_from };
            Ok(orders::show(&client.protect_guest(request).await.about("guest", &vm)?, as_json))
        }
        VmCommand::Unprotect { vm } => {
            let request = ProtectGuestRequest { guest: vm.clone(), ..ProtectGuestRequest::default() };
            Ok(orders::show(&client.protect_guest(request).await.about("guest", &vm)?, as_json))
        }
        VmCommand::Start { vm, on, force } => {
            orders::start(client, &vm, &on.unwrap_or_default(), force, as_json).await
        }
        VmCommand::Rollback { vm, name, yes } => orders::roll_back(client, &vm, &name, yes, as_json).await,
        VmCommand::Move { vm, to, options } => {
            return orders::move_guests(
                client,
                (Guests::Guest(vm), to.unwrap_or_default(), false),
                options,
                as_json,
            )
            .await;
        }
        VmCommand::List => {
            let found = client.list_guests().await?;
            Ok(if as_json { json(Vec::from_iter(found.guests.iter().map(VmView::of))) } else { list(&found) })
        }
        VmCommand::Attach { vm, volume, bus, target, shared } => {
            let request = AttachDiskRequest {
                guest: vm.clone(),
                volume: volume.clone(),
                bus: bus.map_or("", Bus::name).to_owned(),
                target: target.unwrap_or_default(),
                shared,
            };
            let disk = client.attach_disk(request).await.about("guest", &vm)?;
            let attached = json!({ "vm": vm, "volume": volume, "target": disk.target, "bus": disk.bus });
            let text = format!("volume {volume} is disk {} of {vm}, through {}", disk.target, disk.bus);
            Ok(if as_json { format!("{attached:#}") } else { text })
        }
        VmCommand::Set(options) => bus::set(client, options, as_json).await,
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
                return Ok(json(VmSnapshotView::of(&vm, &taken)).into());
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
    };
    text.map(Shown::from)
}

/// Returns a text such as `web-7 at node-001 (exclusive)`.
pub(super) fn hold_text(status: &HoldStatus) -> String {
    let hold = status.hold.clone().unwrap_or_default();
    let mode = match (hold.is_lost, hold.has_left) {
        (true, _) if hold.is_saved => "lost; remove its managed save",
        (true, true) => "lost; it has migrated",
        (true, false) => "lost; end this guest",
        (false, _) => mode_name(hold.mode()),
    };
    format!(
        "{} at {} ({mode}{})",
        hold.guest,
        status.node,
        if hold.is_saved && !hold.is_lost { ", saved" } else { "" }
    )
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
                yes_or_no(guest.status.as_ref().is_some_and(|status| status.is_protected)).to_owned(),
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
        Text("PROTECTED"),
    ];
    let mut text = table(&columns, rows);
    for silent in &found.silent {
        text.push_str(&format!(
            "\nThe present state of virtual machines on {} is unknown: {}",
            silent.node,
            escape(&silent.reason)
        ));
    }
    text
}
