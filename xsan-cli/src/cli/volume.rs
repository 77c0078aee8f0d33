//! `xsan-cli volume`: its arguments and their execution. `image` and `diff` have the commands that copy data.

use std::path::PathBuf;

use clap::{ArgGroup, Subcommand};
use xsan_client::view::json;
use xsan_client::view::volume::{InfoView, list_json};
use xsan_client::{ControlClient, once_closed};
use xsan_common::config::size::Size;
use xsan_common::logging::output::note;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::limits::REPLICAS_MAX;
use xsan_protocol::proto::{ResizeVolumeRequest, SeparateVolumeRequest, SetVolumePolicyRequest, Volume};
use xsan_transfer::VolumeProperties;
use xsan_transfer::diff::{ExportOptions, ImportOptions};

use super::properties::{
    Access, LimitOptions, NewSize, PropertyOptions, limits_change, new_size, volume_size,
};
use super::schedule::ScheduleOptions;
use super::{health, policy_name};
use crate::failure::{About, Failure};
use crate::text::join;

mod diff;
mod image;
mod map;
mod questions;
mod set;
pub mod show;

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
    #[command(
        after_help = "Examples:\n  xsan-cli volume resize vm-1 --size 200GB\n  xsan-cli volume resize vm-1 --size +10G\n\n\
        Clients that have the volume open see the new size when they connect again."
    )]
    Resize {
        #[command(flatten)]
        name: VolumeName,
        /// New size, for example 200GB, 200GiB or 200G. +10G adds to the present size, again in each run
        #[arg(long, value_parser = new_size, allow_hyphen_values = true)]
        size: NewSize,
        /// Allow a smaller size. All data beyond the new end is LOST.
        /// Its space is freed, and it reads as zeroes if the volume grows again
        #[arg(long)]
        allow_shrink: bool,
        /// Do not ask for confirmation on a terminal
        #[arg(long, short)]
        yes: bool,
    },
    /// Give a volume another name, while no client has it open
    #[command(after_help = "Example:\n  xsan-cli volume rename vm-1 db-1")]
    Rename {
        /// Present name of the volume
        name: String,
        /// New name
        new_name: String,
    },
    /// Give a volume another policy with all its values, or another replica count, or decide which clients may open it
    #[command(
        after_help = "Examples:\n  xsan-cli volume set vm-1 --policy gold --dry-run\n  \
        xsan-cli volume set vm-1 --policy gold\n  xsan-cli volume set vm-1 --replica-count 3\n  xsan-cli volume set vm-1 --access exclusive\n\n\
        Limits and durability change at once. If the policy asks for other replicas or devices,\n\
        the data moves there while clients use it. volume info shows where it moves.",
        group(ArgGroup::new("any property").required(true).multiple(true).args(["policy", "access", "replica_count"])),
        group(ArgGroup::new("place").multiple(true).args(["policy", "replica_count"]))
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
        /// Number of replicas, in place of that of its policy
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=REPLICAS_MAX as i64))]
        replica_count: Option<u8>,
        /// Also give the policy or the count to all volumes that share data with the volume, such as clones
        #[arg(long, requires = "place")]
        related: bool,
        /// Go on although the policy takes replicas or the encryption away
        #[arg(long, requires = "policy")]
        lower_protection: bool,
        /// Change nothing. Only show the volume as it would be, what would move, and the snapshots that would end early
        #[arg(long, conflicts_with = "access")]
        dry_run: bool,
        #[command(flatten)]
        schedule: ScheduleOptions,
    },
    /// End the right of all clients to use an exclusive volume, or close a volume at nodes that are down
    #[command(after_help = "Examples:\n  xsan-cli volume takeover vm-1\n  \
        xsan-cli volume takeover vm-1 --owner web-7    # only web-7 may open it next\n\n\
        When the command returns, no write of the earlier clients is carried out any more,\n\
        even if their host was paused or cut off.\n\n\
        Snapshots, and volumes that are not exclusive, are closed only at nodes that are down.\n\
        Do this to delete or roll back one whose host has died.\n\n\
        Clients that have lost their connection with their node no longer protect the volume afterwards.\n\
        If it then gets another content, they are refused until the next takeover.")]
    Takeover {
        #[command(flatten)]
        name: VolumeName,
        /// Only this owner may open the volume next
        #[arg(long, default_value = "")]
        owner: String,
        /// Do not ask for confirmation on a terminal
        #[arg(long, short)]
        yes: bool,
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
        /// Clone an overlay without its backing files. It then builds on the present ones, and is CORRUPT if they have changed
        #[arg(long)]
        alone: bool,
    },
    /// Detach a clone from its snapshot, which can then be deleted
    #[command(after_help = "Examples:\n  xsan-cli volume flatten web-7\n  \
        xsan-cli volume flatten web-7 --copy --policy gold --dry-run\n  xsan-cli volume flatten web-7 --copy --policy gold\n\n\
        Without --copy, no data is copied. So the clone moves to other devices only together with its origin.\n\
        The copy runs while clients use the volume. xsan-cli task list shows it. It cannot be cancelled.")]
    Flatten {
        #[command(flatten)]
        name: VolumeName,
        /// Also copy the data that it shares with other volumes, so that it can have its own policy and home
        #[arg(long)]
        copy: bool,
        /// The policy of the copy. Default: that of the volume
        #[arg(long, requires = "copy", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        policy: Option<String>,
        /// Go on although the policy takes replicas or the encryption away
        #[arg(long, requires = "policy")]
        lower_protection: bool,
        /// Change nothing. Only show what would be copied, and where to
        #[arg(long, requires = "copy")]
        dry_run: bool,
    },
    /// Show which parts of a volume or snapshot may be unreadable, because replicas or fragments are down or damaged
    #[command(after_help = "Example:\n  xsan-cli volume missing vm-1\n\n\
        Groups count with all their blocks of 4 MiB, also those that were never written. Only a deep scrub finds all damage.")]
    Missing {
        #[command(flatten)]
        name: VolumeName,
    },
    /// Go on without the data that a volume has lost. Its ranges then read as zeroes, or as older data
    #[command(
        after_help = "Examples:\n  xsan-cli volume accept-loss vm-1 --dry-run\n  xsan-cli volume accept-loss vm-1\n\n\
        It also holds for the snapshots of the volume, but not for its clones. Check the file systems in it afterwards."
    )]
    AcceptLoss {
        #[command(flatten)]
        name: VolumeName,
        #[command(flatten)]
        options: super::loss::AcceptOptions,
    },
    /// Show which parts of a volume have changed since a snapshot
    #[command(after_help = "Examples:\n  xsan-cli volume diff vm-1 --from monday --to tuesday\n  \
        xsan-cli volume diff vm-1 --from monday\n\n\
        Changes are shown in steps of 64 KiB.")]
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
        curl -fL https://example.com/disk.raw.xz | xsan-cli volume import vm-1 - --detect\n  \
        xsan-cli volume import vm-1 https://example.com/disk.qcow2\n\n\
        This needs qemu-img on this host, from the package qemu-utils. If the import into a new volume fails,\n\
        the volume is deleted again. An existing volume must be closed and at least as large as the image.\n\
        The volume refuses other clients until the import is complete. If the command is killed, repeat it.")]
    Import(image::ImportOptions),
    /// Copy a closed volume, or a snapshot, to a disk image
    #[command(after_help = "Examples:\n  xsan-cli volume export vm-1 disk.qcow2\n  \
        xsan-cli volume export vm-1@monday monday.vmdk\n  \
        xsan-cli volume export xsan-pool/base.qcow2 base.raw --content-format qcow2\n\n\
        This needs qemu-img on this host, from the package qemu-utils. The file appears once it is complete.")]
    Export(image::ExportOptions),
    /// Give this host a volume or snapshot as a block device, by NVMe over TCP, and print the device
    #[command(after_help = "Example:\n  xsan-cli volume map vm-1\n\n\
        It needs root. It adds this host to the cluster's NVMe hosts, exports the volume to it, and connects it.\n\
        Repeat the command after a boot.")]
    Map(map::MapOptions),
    /// Flush and remove the block device that volume map has made
    #[command(after_help = "Example:\n  xsan-cli volume unmap vm-1")]
    Unmap(map::UnmapOptions),
    /// Delete a volume. Its scheduled snapshots stay for their period
    #[command(
        after_help = "Examples:\n  xsan-cli volume delete vm-1\n  xsan-cli volume delete vm-1+deleted-7 --now\n\n\
        Its name is free at once. xsan-cli snapshot list shows the snapshots that stay, and volume clone restores one."
    )]
    Delete {
        #[command(flatten)]
        name: VolumeName,
        /// Also delete its scheduled snapshots, which frees all its space
        #[arg(long)]
        now: bool,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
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
    /// Has no effect: the command asks nothing
    #[arg(long, short)]
    pub yes: bool,
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: VolumeCommand, as_json: bool) -> Result<String, Failure> {
    match execute(client, command, as_json).await {
        Err(failure) => Err(health::find_cause(client, failure).await),
        shown => shown,
    }
}

async fn execute(client: &ControlClient, command: VolumeCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        VolumeCommand::Create(options) => {
            let (name, properties) = (options.name.get(), options.properties);
            policy_name::check(client, name, properties.policy.as_deref()).await?;
            let request = VolumeProperties::from(properties).request(name, options.size.0);
            let volume = client.create_volume(request).await.about("volume", name)?;
            Ok(describe_changed(client, &volume, as_json, "created").await)
        }
        VolumeCommand::List { prefix } => {
            let prefix = prefix.unwrap_or_default();
            let volumes = client.list_volumes_with_prefix(&prefix).await?;
            Ok(if as_json {
                list_json(&volumes)
            } else if volumes.is_empty() && !prefix.is_empty() {
                format!("no name of a volume begins with {prefix:?}")
            } else {
                show::volumes(&volumes)
            })
        }
        VolumeCommand::Info { name } => describe(client, name.get(), as_json, usize::MAX).await,
        VolumeCommand::Resize { name, size, allow_shrink, yes } => {
            let (size, allow_shrink) = match size {
                NewSize::To(size) => (size, allow_shrink),
                // Another command may enlarge the volume meanwhile. This one must not cut that off.
                NewSize::By(growth) => {
                    let status = client.get_volume(name.get()).await.about("volume", name.get())?;
                    (Size(status.volume.unwrap_or_default().size_bytes + growth.0), false)
                }
            };
            if allow_shrink {
                questions::before_shrink(client, name.get(), size, yes).await?;
            }
            let request =
                ResizeVolumeRequest { name: name.get().to_owned(), size_bytes: size.0, allow_shrink };
            let volume =
                once_closed(|| client.resize_volume(request.clone())).await.about("volume", name.get())?;
            let shown = describe_changed(client, &volume, as_json, "resized").await;
            if as_json || volume.attached_nodes.is_empty() {
                return Ok(shown);
            }
            // The resize has succeeded, even if the names of the nodes are unknown.
            let nodes = client.get_map_of_nodes().await.map(|map| map.nodes).unwrap_or_default();
            Ok(format!("{shown}\n{}", show::new_size_note(&volume, &nodes)))
        }
        VolumeCommand::Rename { name, new_name } => {
            let volume =
                once_closed(|| client.rename_volume(&name, &new_name)).await.about("volume", &name)?;
            Ok(describe_changed(client, &volume, as_json, "renamed").await)
        }
        VolumeCommand::Set { name, policy: None, replica_count: None, access, .. } => {
            let access = access.map_or(0, Access::number);
            let volume = once_closed(|| client.set_volume_access(name.get(), access))
                .await
                .about("volume", name.get())?;
            Ok(describe_changed(client, &volume, as_json, "changed").await)
        }
        VolumeCommand::Takeover { name, owner, yes } => {
            let name = name.get();
            questions::before_takeover(client, name, &owner, yes).await?;
            let volume = once_closed(|| client.take_over_volume(name, &owner)).await.about("volume", name)?;
            if volume.snapshot_of != 0 {
                let closed = serde_json::json!({ "closed": name });
                return Ok(if as_json {
                    format!("{closed:#}")
                } else {
                    format!("snapshot {name} is closed")
                });
            }
            Ok(describe_changed(client, &volume, as_json, "taken over").await)
        }
        VolumeCommand::Set {
            name,
            policy,
            replica_count,
            access,
            related,
            lower_protection,
            dry_run,
            schedule,
        } => {
            let (name, policy) = (name.get().to_owned(), policy.unwrap_or_default());
            // A node of release 0.4.0 would ignore the count.
            if replica_count.is_some() {
                client.require_level(FeatureLevel::OWN_COUNTS, "--replica-count").await?;
            }
            let replica_count = replica_count.map_or(0, u32::from);
            let request = SetVolumePolicyRequest {
                name,
                policy,
                dry_run,
                related,
                replica_count,
                lowers_protection: lower_protection,
                ..Default::default()
            };
            match dry_run {
                true => set::plan(client, request, schedule, as_json).await,
                false => set::change(client, request, access, schedule, as_json).await,
            }
        }
        VolumeCommand::Qos { name, limits } => {
            let volume =
                client.limit_volume(name.get(), limits_change(limits)).await.about("volume", name.get())?;
            Ok(describe_changed(client, &volume, as_json, "changed").await)
        }
        VolumeCommand::Clone { snapshot, name, alone } => {
            let volume = if alone {
                client.clone_file(&snapshot, &name, true).await.about("snapshot", &snapshot)?
            } else {
                xsan_transfer::disk::clone(client, &super::transfer::monitor(), &snapshot, &name).await?
            };
            Ok(describe_changed(client, &volume, as_json, "created").await)
        }
        VolumeCommand::Flatten { name, copy: true, policy, lower_protection, dry_run } => {
            let (name, policy) = (name.get().to_owned(), policy.unwrap_or_default());
            set::separate(
                client,
                SeparateVolumeRequest { name, policy, dry_run, lowers_protection: lower_protection },
                as_json,
            )
            .await
        }
        VolumeCommand::Flatten { name, .. } => {
            let volume = client.flatten_volume(name.get()).await.about("volume", name.get())?;
            Ok(describe_changed(client, &volume, as_json, "detached from its snapshot").await)
        }
        VolumeCommand::AcceptLoss { name, options } => {
            super::loss::accept(client, None, name.get(), &options, as_json).await
        }
        VolumeCommand::Missing { name } => super::missing::run(client, name.get(), as_json).await,
        VolumeCommand::Diff { name, from, to } => {
            diff::show(client, name.get(), &from, to.as_deref(), as_json).await
        }
        VolumeCommand::ExportDiff { name, from, to, file } => {
            diff::export(client, ExportOptions { volume: name, from, to }, file, as_json).await
        }
        VolumeCommand::ImportDiff { name, file, trust_base } => {
            diff::import(client, ImportOptions { volume: name, trust_base }, file, as_json).await
        }
        VolumeCommand::Import(options) => image::import(client, options, as_json).await,
        VolumeCommand::Export(options) => image::export(client, options, as_json).await,
        VolumeCommand::Map(options) => map::map(client, options, as_json).await,
        VolumeCommand::Unmap(options) => map::unmap(client, options, as_json).await,
        VolumeCommand::Delete { name, now, yes } => delete(client, name.get(), (now, yes), as_json).await,
    }
}

async fn delete(
    client: &ControlClient,
    name: &str,
    (now, yes): (bool, bool),
    as_json: bool,
) -> Result<String, Failure> {
    questions::before_delete(client, name, now, yes).await?;
    let deleted = once_closed(|| client.delete_volume_with(name, now)).await;
    let xsan_protocol::proto::DeleteVolumeReply { snapshots, guests, kept_snapshots } =
        deleted.about("volume", name)?;
    for guest in &guests {
        let guest = xsan_common::logging::output::escape(guest);
        note(format_args!("note: volume {name} was a disk of guest {guest}, which no longer starts with it"));
    }
    if as_json {
        return Ok(json(
            serde_json::json!({ "deleted": name, "snapshots": snapshots, "kept_snapshots": kept_snapshots, "guests": guests }),
        ));
    }
    let mut text = format!("volume {name} deleted");
    if !snapshots.is_empty() {
        text += &format!(", with the snapshots of its schedules and backups: {}", join(snapshots));
    }
    if let Some((retired, _)) = kept_snapshots.first().and_then(|first| first.split_once('@')) {
        text += &format!(
            "\nIts scheduled snapshots stay for their period: {}\nTo free their space: xsan-cli volume delete {retired} --now",
            join(&kept_snapshots)
        );
    }
    Ok(text)
}

/// Describes the current state of a volume. The text has at most `addresses_max` addresses.
async fn describe(
    client: &ControlClient,
    name: &str,
    as_json: bool,
    addresses_max: usize,
) -> Result<String, Failure> {
    let volume = client.get_volume(name).await.about("volume", name)?;
    let map = client.get_map_of_nodes().await?;
    Ok(if as_json { json(InfoView::of(&volume, &map)) } else { show::volume(&volume, &map, addresses_max) })
}

/// Describes a volume after a change. `done` names the change.
///
/// It succeeds even if the cluster does not answer any more.
/// After an error, the user would repeat a change that has succeeded.
pub async fn describe_changed(client: &ControlClient, volume: &Volume, as_json: bool, done: &str) -> String {
    let name = &volume.name;
    let shown = describe(client, name, as_json, 1).await.unwrap_or_else(|failure| {
        note(format_args!("note: volume {name} is {done}, but its state cannot be shown: {failure}"));
        if as_json { json(InfoView::of_changed(volume)) } else { show::changed_volume(volume) }
    });
    if as_json { shown } else { format!("volume {name} {done}\n\n{shown}") }
}
