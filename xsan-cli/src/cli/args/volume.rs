//! The command line of `xsan-cli volume`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Subcommand, ValueEnum};
use xsan_nodekit::size::{self, Size};
use xsan_protocol::limits::{REPLICAS_MAX, VOLUME_BYTES_MAX};
use xsan_protocol::proto::{Access as AccessMessage, Durability as Message};
use xsan_protocol::units::SECTOR_SIZE;

use super::rate;

/// The name of a volume, given as an argument or with --name.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct VolumeName {
    /// Name of the volume
    #[arg(value_name = "NAME")]
    argument: Option<String>,
    /// Name of the volume
    #[arg(long = "name", value_name = "NAME")]
    option: Option<String>,
}

impl VolumeName {
    pub fn get(&self) -> &str {
        self.argument.as_deref().or(self.option.as_deref()).expect("clap requires one of them")
    }
}

#[derive(Clone, Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create a volume
    #[command(
        after_help = "Example:\n  xsan-cli volume create --name vm-1 --size 100GiB --replica-count 3\n\n\
        Sizes: 100GB is 100 × 10⁹ bytes; 100GiB and 100G are 100 × 2³⁰ bytes. They are rounded up to 512 bytes."
    )]
    Create(CreateOptions),
    /// List volumes
    #[command(after_help = "Examples:\n  xsan-cli volume list\n  xsan-cli volume list --prefix web-")]
    List {
        /// List only the volumes whose name begins with this text; POOL/ selects the files of a libvirt pool
        #[arg(long, value_name = "TEXT")]
        prefix: Option<String>,
    },
    /// Show one volume, and the addresses where clients can open it
    #[command(after_help = "Example:\n  xsan-cli volume info vm-1")]
    Info {
        #[command(flatten)]
        name: VolumeName,
    },
    /// Change the size of a volume. To shrink it, use --allow-shrink while no client has it open
    #[command(after_help = "Example:\n  xsan-cli volume resize vm-1 --size 200GB\n\n\
        Clients that have the volume open see the new size when they connect again.")]
    Resize {
        #[command(flatten)]
        name: VolumeName,
        /// New size, for example 200GB, 200GiB or 200G
        #[arg(long, value_parser = volume_size, allow_hyphen_values = true)]
        size: Size,
        /// Allow a smaller size. All data beyond the new end is LOST.
        /// Its space is freed only when the volume is deleted.
        /// Old data may reappear if the volume grows again
        #[arg(long)]
        allow_shrink: bool,
    },
    /// Give a volume another name, while no client has it open
    #[command(after_help = "Example:\n  xsan-cli volume rename vm-1 db-1")]
    Rename {
        /// Present name of the volume
        name: String,
        /// New name
        new_name: String,
    },
    /// Give a volume another policy, with all its values, or decide which clients may open it
    #[command(
        after_help = "Examples:\n  xsan-cli volume set vm-1 --policy gold --dry-run\n  \
        xsan-cli volume set vm-1 --policy gold\n  xsan-cli volume set vm-1 --access exclusive\n\n\
        Limits and durability change at once. If the policy asks for other replicas or devices,\n\
        the data moves there while clients use it. volume info shows where it moves.",
        group(ArgGroup::new("any property").required(true).multiple(true).args(["policy", "access"]))
    )]
    Set {
        #[command(flatten)]
        name: VolumeName,
        /// Name of the policy
        #[arg(long)]
        policy: Option<String>,
        /// Which clients may open the volume
        #[arg(long, value_enum, ignore_case = true)]
        access: Option<Access>,
        /// Also give the policy to all volumes that share data with the volume, such as clones
        #[arg(long, requires = "policy")]
        related: bool,
        /// Change nothing. Only show the volume as it would be, and what would move
        #[arg(long, conflicts_with = "access")]
        dry_run: bool,
    },
    /// End the right of all clients to use an exclusive volume, or close a volume at nodes that are down
    #[command(after_help = "Examples:\n  xsan-cli volume takeover vm-1\n  \
        xsan-cli volume takeover vm-1 --owner web-7    # only web-7 may open it next\n\n\
        When the command returns, no write of the earlier clients is carried out any more,\n\
        even if their host was paused or cut off.\n\n\
        Snapshots, and volumes that are not exclusive, are closed only at nodes that are down.\n\
        Do this to delete or roll back one whose host has died.")]
    Takeover {
        #[command(flatten)]
        name: VolumeName,
        /// Only this owner may open the volume next
        #[arg(long, default_value = "")]
        owner: String,
    },
    /// Limit the I/O of a volume. The limits apply at once, and to all clients of the volume together
    #[command(
        after_help = "Examples:\n  xsan-cli volume qos vm-1 --iops-max 5000 --iops-burst 10000 --rate-max 200MB\n  \
        xsan-cli volume qos vm-1 --iops-min 500\n  xsan-cli volume qos vm-1 --iops-max off\n\n\
        If several nodes have the volume open, they share the limits by demand.\n\
        volume info shows the limits.",
        group(ArgGroup::new("any limit").required(true).multiple(true)
            .args(["iops_max", "iops_burst", "iops_min", "rate_max", "rate_burst"]))
    )]
    Qos {
        #[command(flatten)]
        name: VolumeName,
        #[command(flatten)]
        limits: LimitOptions,
    },
    /// Create a volume with the content of a snapshot, at once and whatever its size
    #[command(after_help = "Example:\n  xsan-cli volume clone vm-1@golden web-7\n\n\
        Both share the data that neither has changed. The snapshot stays until the clone is flattened or deleted.")]
    Clone {
        /// Name of the snapshot
        #[arg(value_name = "VOLUME@SNAPSHOT")]
        snapshot: String,
        /// Name of the new volume
        name: String,
    },
    /// Detach a clone from its snapshot, which can then be deleted
    #[command(after_help = "Example:\n  xsan-cli volume flatten web-7\n\n\
        No data is copied. So the clone moves to other devices only together with its origin.")]
    Flatten {
        #[command(flatten)]
        name: VolumeName,
    },
    /// Show which parts of a volume have changed since a snapshot
    #[command(after_help = "Examples:\n  xsan-cli volume diff vm-1 --from monday --to tuesday\n  \
        xsan-cli volume diff vm-1 --from monday\n\n\
        Changes are shown in steps of 64 KiB. An exclusive volume in use needs --to.")]
    Diff {
        #[command(flatten)]
        name: VolumeName,
        /// Name of the older snapshot
        #[arg(long, value_name = "SNAPSHOT")]
        from: String,
        /// Name of the newer snapshot [default: the volume as it is now]
        #[arg(long, value_name = "SNAPSHOT")]
        to: Option<String>,
    },
    /// Write the changes between two snapshots to a file, or the whole content of a snapshot
    #[command(after_help = "Examples:\n  xsan-cli volume export-diff vm-1 --to monday monday.diff\n  \
        xsan-cli volume export-diff vm-1 --from monday --to tuesday tuesday.diff\n  \
        xsan-cli volume export-diff vm-1 --to monday - | zstd > monday.zst")]
    ExportDiff {
        /// Name of the volume
        name: String,
        /// Name of the older snapshot [default: all data]
        #[arg(long, value_name = "SNAPSHOT")]
        from: Option<String>,
        /// Name of the newer snapshot
        #[arg(long, value_name = "SNAPSHOT")]
        to: String,
        /// Path of the new file, or - for standard output
        file: PathBuf,
    },
    /// Bring a copy of a volume up to date with the changes in a file, and take the snapshot that they lead to
    #[command(after_help = "Examples:\n  xsan-cli volume create --name copy --size 100GiB\n  \
        xsan-cli volume import-diff copy monday.diff\n  xsan-cli volume import-diff copy tuesday.diff\n\n\
        The copy must have the content of the snapshot that the changes build on.")]
    ImportDiff {
        /// Name of the volume
        name: String,
        /// Path of the file, or - for standard input. It may be compressed, and may join several files
        file: PathBuf,
        /// Accept an older snapshot that import-diff has not made. If its content differs, the copy is WRONG
        #[arg(long)]
        trust_base: bool,
    },
    /// Copy a disk image into a volume, which is created if it does not exist
    #[command(after_help = "Examples:\n  xsan-cli volume import vm-1 disk.qcow2\n  \
        xsan-cli volume import vm-1 disk.img --format raw --policy gold\n  \
        xsan-cli volume import vm-1 appliance.ova --member disk1.vmdk\n  \
        curl -fL https://example.com/disk.raw.xz | xsan-cli volume import vm-1 -\n  \
        xsan-cli volume import vm-1 https://example.com/disk.qcow2\n\n\
        This needs qemu-img on this host, from the package qemu-utils. If the import into a new volume fails,\n\
        the volume is deleted again. An existing volume must be closed and at least as large as the image.")]
    Import(ImportOptions),
    /// Copy a closed volume, or a snapshot, to a disk image
    #[command(after_help = "Examples:\n  xsan-cli volume export vm-1 disk.qcow2\n  \
        xsan-cli volume export vm-1@monday monday.vmdk\n  \
        xsan-cli volume export xsan-pool/base.qcow2 base.raw --content-format qcow2\n\n\
        This needs qemu-img on this host, from the package qemu-utils. The file appears once it is complete.")]
    Export(ExportOptions),
    /// Delete a volume and all its data
    #[command(after_help = "Example:\n  xsan-cli volume delete vm-1")]
    Delete {
        #[command(flatten)]
        name: VolumeName,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct LimitOptions {
    /// Operations per second, or off. Each read, write or trim counts as one
    #[arg(long, value_name = "COUNT", value_parser = count_or_off)]
    pub iops_max: Option<u64>,
    /// Operations that may follow at once after a pause, at least those of 50 ms
    #[arg(long, value_name = "COUNT", value_parser = count_or_off)]
    pub iops_burst: Option<u64>,
    /// Operations per second for which rebuilds, scrubs and moves of data make room, or off
    #[arg(long, value_name = "COUNT", value_parser = count_or_off)]
    pub iops_min: Option<u64>,
    /// Data per second, for example 200MB, or off
    #[arg(long, value_name = "SIZE", value_parser = rate_or_off)]
    pub rate_max: Option<u64>,
    /// Data that may follow at once after a pause, at least that of 50 ms
    #[arg(long, value_name = "SIZE", value_parser = rate_or_off)]
    pub rate_burst: Option<u64>,
}

#[derive(Clone, Debug, clap::Args)]
pub struct CreateOptions {
    #[command(flatten)]
    pub name: VolumeName,
    /// Size, for example 100GB, 100GiB or 100G
    #[arg(long, value_parser = volume_size, allow_hyphen_values = true)]
    pub size: Size,
    #[command(flatten)]
    pub properties: PropertyOptions,
}

/// Properties of a new volume.
#[derive(Clone, Debug, clap::Args)]
pub struct PropertyOptions {
    /// Number of copies of all data, each on another node
    /// [default: that of the policy, else storage.default_replica_count of the node that answers, or 2]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=REPLICAS_MAX as i64))]
    pub replica_count: Option<u8>,
    /// Policy that decides about everything that the other options leave open [default: default]
    #[arg(long)]
    pub policy: Option<String>,
    /// Point at which a write counts as complete [default: that of the policy, or on-flush]
    #[arg(long, value_enum, ignore_case = true)]
    pub durability: Option<Durability>,
    /// Which clients may open the volume [default: any]
    #[arg(long, value_enum, ignore_case = true)]
    pub access: Option<Access>,
}

impl PropertyOptions {
    pub const fn is_any_given(&self) -> bool {
        let Self { replica_count, policy, durability, access } = self;
        replica_count.is_some() || policy.is_some() || durability.is_some() || access.is_some()
    }
}

#[derive(Clone, Debug, clap::Args)]
pub struct ImportOptions {
    /// Name of the volume
    pub name: String,
    /// Path of the image, - for standard input, or a URL that qemu-img can read.
    /// Files and pipes may be packed: gz, xz, zst, bz2, tar, zip, OVA or a Vagrant box
    pub source: OsString,
    /// Name of the disk in an archive that has several
    #[arg(long, value_name = "NAME")]
    pub member: Option<String>,
    /// Format of the image [default: the one that its content shows].
    /// Name it for raw images from others: their content could pass for another format
    #[arg(long, value_enum, ignore_case = true)]
    pub format: Option<ImageFormat>,
    /// Also import images that take data from other files, such as a backing file.
    /// An image from others could name any file of this host
    #[arg(long)]
    pub allow_external_files: bool,
    /// Import into a volume that has data. All its data is LOST
    #[arg(long)]
    pub overwrite: bool,
    #[command(flatten)]
    pub properties: PropertyOptions,
}

#[derive(Clone, Debug, clap::Args)]
pub struct ExportOptions {
    /// Name of the volume, or of a snapshot such as vm-1@monday
    pub name: String,
    /// Path of the new file, or - for standard output
    pub file: PathBuf,
    /// Format of the file [default: that of its ending: .qcow2, .vmdk, .vdi, .vhdx, .raw or .img; raw for -]
    #[arg(long, value_enum, ignore_case = true)]
    pub format: Option<ImageFormat>,
    /// Format in which the volume holds the guest's disk. raw copies the bytes as they are
    /// [default: raw; a file of a libvirt pool that looks like an image is refused]
    #[arg(long, value_enum, ignore_case = true, value_name = "FORMAT")]
    pub content_format: Option<ImageFormat>,
    /// Also export content that takes data from other files, such as a backing file.
    /// The guest of a raw disk could name any file of this host
    #[arg(long, requires = "content_format")]
    pub allow_external_files: bool,
    /// Replace an existing file
    #[arg(long)]
    pub overwrite: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ImageFormat {
    Qcow2,
    Vmdk,
    Vdi,
    Vhdx,
    Raw,
}

impl ImageFormat {
    /// Returns the name that qemu-img uses.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "vmdk",
            Self::Vdi => "vdi",
            Self::Vhdx => "vhdx",
            Self::Raw => "raw",
        }
    }

    /// Returns the format that the ending of a file's name stands for.
    pub fn of_ending(file: &Path) -> Option<Self> {
        let ending = file.extension()?.to_str()?.to_ascii_lowercase();
        let formats = [Self::Qcow2, Self::Vmdk, Self::Vdi, Self::Vhdx, Self::Raw];
        let named = formats.into_iter().find(|format| format.name() == ending);
        named.or((ending == "img").then_some(Self::Raw))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Access {
    /// Any client. If several hosts write, this is most likely a mistake, and health reports it
    Any,
    /// Any client. Several hosts are meant to write, for example with a cluster file system
    Shared,
    /// Only one owner at a time: a host, or the name behind ~ in the name of the export
    Exclusive,
}

impl Access {
    pub fn number(self) -> i32 {
        match self {
            Self::Any => AccessMessage::Any as i32,
            Self::Shared => AccessMessage::Shared as i32,
            Self::Exclusive => AccessMessage::Exclusive as i32,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Durability {
    /// The devices of all replicas have the write. A flush forces it to stable media, as on any disk
    OnFlush,
    /// The write is on stable media of every replica
    EveryWrite,
}

impl Durability {
    pub fn number(self) -> i32 {
        match self {
            Self::OnFlush => Message::OnFlush as i32,
            Self::EveryWrite => Message::EveryWrite as i32,
        }
    }
}

/// Explains why a text is not a valid size of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VolumeSizeError {
    #[error(transparent)]
    Size(#[from] size::SizeError),
    #[error("is not more than 0")]
    Zero,
    #[error("is more than {}, the largest volume", Size(VOLUME_BYTES_MAX))]
    TooLarge,
    #[error("has no unit; write 100GB or 100GiB")]
    NoUnit,
}

/// Parses a size, and rounds it up to whole sectors.
fn volume_size(text: &str) -> Result<Size, VolumeSizeError> {
    if text.trim_start().starts_with('-') {
        return Err(VolumeSizeError::Zero);
    }
    let sector = u64::from(SECTOR_SIZE);
    match size::parse(text)? {
        0 => Err(VolumeSizeError::Zero),
        bytes if bytes > VOLUME_BYTES_MAX => Err(VolumeSizeError::TooLarge),
        // `--size 100` probably means 100 GB, and not a disk of one sector.
        bytes if bytes < sector && !text.contains(char::is_alphabetic) => Err(VolumeSizeError::NoUnit),
        bytes => Ok(Size(bytes.next_multiple_of(sector))),
    }
}

/// Reports a text that is not a valid number of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("is not a whole number, for example 5000, or the word off")]
pub struct CountError;

/// Parses a number, or the word `off`, which means zero.
fn count_or_off(text: &str) -> Result<u64, CountError> {
    if text.eq_ignore_ascii_case("off") { Ok(0) } else { text.trim().parse().map_err(|_| CountError) }
}

/// Parses a rate in bytes per second, or the word `off`, which means zero.
fn rate_or_off(text: &str) -> Result<u64, size::SizeError> {
    if text.eq_ignore_ascii_case("off") { Ok(0) } else { rate(text) }
}
