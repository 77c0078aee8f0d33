//! The command line of `xsan-cli vm`.

use clap::{Subcommand, ValueEnum};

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
        A snapshot becomes a read-only disk. With --bus vhost-user, the virtual machine must be shut off.")]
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
