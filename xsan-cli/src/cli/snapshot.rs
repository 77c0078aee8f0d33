//! `xsan-cli snapshot`: take, show and delete snapshots, and roll volumes back to them.

use clap::Subcommand;
use serde_json::json;
use xsan_client::view::snapshot::SnapshotView;
use xsan_client::view::{json, value};
use xsan_client::{ControlClient, once_closed};
use xsan_common::config::size::Size;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{ListSnapshotsRequest, SnapshotStatus};
use xsan_transfer::backup::{Outcome, take_snapshots};
use xsan_transfer::disk;

use super::backup::{Patterns, with_failures};
use super::confirm;
use super::transfer::monitor;
use super::volume::describe_changed;
use crate::failure::{About, Failure, Shown};
use crate::text::{Number, Text, join, size_if_known, some_of, table, time};

#[derive(Clone, Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Take snapshots. Those that you list show the same point in time, also for different volumes
    #[command(after_help = "Examples:\n  xsan-cli snapshot create vm-1@before-upgrade\n  \
        xsan-cli snapshot create db-data@monday db-log@monday\n  \
        xsan-cli snapshot create --pool vms --name monday\n\n\
        With --name, each guest and each other volume or file system has a point in time of its own.\n\
        An overlay in a pool takes its backing files along.\n\
        Clients may have the volume open. Their writes wait for some milliseconds.")]
    Create {
        /// Name of the volume, @ and the name of the snapshot
        #[arg(required_unless_present = "name", conflicts_with_all = ["name", "Patterns"], value_name = "VOLUME@SNAPSHOT")]
        names: Vec<String>,
        /// The name of the snapshots of the volumes that --pool, --prefix or --all select
        #[arg(long, value_name = "SNAPSHOT", requires = "Patterns")]
        name: Option<String>,
        #[command(flatten)]
        patterns: Patterns,
        /// Succeed without a change if they exist already. Fail if only some of one point in time exist
        #[arg(long)]
        if_absent: bool,
        /// Take no snapshots of backing files. That of an overlay is then useless once they change
        #[arg(long, conflicts_with = "name")]
        alone: bool,
    },
    /// List the snapshots of a volume, or of all volumes
    #[command(after_help = "Example:\n  xsan-cli snapshot list vm-1\n\n\
        Clients open a snapshot by its name like a volume, but cannot write to it.\n\
        The scheduled snapshots of a deleted volume stay for their period, as vm-1+deleted-7@SNAPSHOT.")]
    List {
        /// Name of the volume
        volume: Option<String>,
    },
    /// Delete a snapshot
    #[command(after_help = "Example:\n  xsan-cli snapshot delete vm-1@before-upgrade")]
    Delete {
        #[arg(value_name = "VOLUME@SNAPSHOT")]
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Give a volume the content of one of its snapshots, while no client has it open.
    /// All data written since then is LOST
    #[command(after_help = "Example:\n  xsan-cli snapshot rollback vm-1@before-upgrade\n\n\
        To keep the present state, take another snapshot first.")]
    Rollback {
        #[arg(value_name = "VOLUME@SNAPSHOT")]
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        /// Roll a pool's file back without a check of its backing files and overlays. Their disks are CORRUPT unless all files then fit together
        #[arg(long)]
        alone: bool,
    },
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: SnapshotCommand, as_json: bool) -> Result<Shown, Failure> {
    let text = match command {
        SnapshotCommand::Create { name: Some(name), patterns, if_absent, .. } => {
            return create_selected(client, &name, patterns, if_absent, as_json).await;
        }
        SnapshotCommand::Create { names, alone, .. } => {
            let snapshots = if alone {
                client.create_snapshots(&names).await.about("snapshot", &names.join(" "))?
            } else {
                disk::take_snapshots(client, &monitor(), &names).await?
            };
            if as_json { list_json(&snapshots) } else { list(&snapshots) }
        }
        SnapshotCommand::List { volume } => {
            let volume = volume.unwrap_or_default();
            let request = ListSnapshotsRequest { volume, or_deleted: true, ..Default::default() };
            let snapshots = client.find_snapshots(request).await?;
            if as_json { list_json(&snapshots) } else { list(&snapshots) }
        }
        SnapshotCommand::Delete { name, yes } => {
            if !yes && !confirm(&format!("Delete snapshot {name}?"))? {
                return Err(Failure::NotConfirmed);
            }
            once_closed(|| client.delete_snapshot(&name)).await.about("snapshot", &name)?;
            let deleted = json!({ "deleted": name });
            if as_json { format!("{deleted:#}") } else { format!("snapshot {name} deleted") }
        }
        SnapshotCommand::Rollback { name, yes, alone } => {
            let volume = name.split('@').next().unwrap_or_default();
            if !yes && !confirm(&format!("Delete all data written to volume {volume} since {name}?"))? {
                return Err(Failure::NotConfirmed);
            }
            let volume = once_closed(|| async {
                if alone {
                    client.roll_back_file(&name, true).await
                } else {
                    client.roll_back_volume(&name).await
                }
            })
            .await
            .about("snapshot", &name)?;
            describe_changed(client, &volume, as_json, "rolled back").await
        }
    };
    Ok(text.into())
}

async fn create_selected(
    client: &ControlClient,
    name: &str,
    patterns: Patterns,
    if_absent: bool,
    as_json: bool,
) -> Result<Shown, Failure> {
    let Outcome { done, unsaved } = take_snapshots(client, &monitor(), &patterns.into(), name).await?;
    let (mut kept, mut failed) = (Vec::new(), Vec::new());
    for set in unsaved {
        let names = Vec::from_iter(set.sources.iter().map(|source| format!("{source}@{name}")));
        let mut exists = if_absent && set.cause.code() == Code::AlreadyExists;
        // One snapshot that exists refuses its whole set.
        for name in names.iter().filter(|_| names.len() > 1) {
            exists = exists && find(client, name).await?.is_some();
        }
        if exists { kept.extend(names) } else { failed.push(set) }
    }
    let text = if as_json {
        let kept = kept.iter().map(|name| json!({ "name": name, "changed": false }));
        json(Vec::from_iter(done.iter().map(|one| value(SnapshotView::of(one))).chain(kept)))
    } else {
        let kept = kept.iter().map(|name| format!("snapshot {name} exists already; nothing changed\n"));
        (!done.is_empty()).then(|| list(&done)).into_iter().chain(kept).collect()
    };
    with_failures("snapshot", (done.len() + kept.len() > 0).then_some(text), failed)
}

/// Finds `VOLUME@SNAPSHOT`, without its sizes.
pub async fn find(client: &ControlClient, name: &str) -> Result<Option<SnapshotStatus>, Failure> {
    let Some((volume, own)) = name.split_once('@') else { return Ok(None) };
    let (volume, name_prefix) = (volume.to_owned(), own.to_owned());
    let request = ListSnapshotsRequest { volume, name_prefix, skips_sizes: true, ..Default::default() };
    let all = client.find_snapshots(request).await.about("snapshot", name)?;
    Ok(all.into_iter().find(|status| status.snapshot.as_ref().is_some_and(|one| one.name == name)))
}

fn list_json(snapshots: &[SnapshotStatus]) -> String {
    json(Vec::from_iter(snapshots.iter().map(SnapshotView::of)))
}

pub(super) fn list(snapshots: &[SnapshotStatus]) -> String {
    let rows = snapshots.iter().map(|status| {
        let snapshot = status.snapshot.clone().unwrap_or_default();
        vec![
            snapshot.name,
            Size(snapshot.size_bytes).to_string(),
            time(snapshot.created_unix_ms),
            some_of(&status.clones),
            join(&status.attached),
            size_if_known(status.used_bytes),
            size_if_known(status.freed_bytes),
            status.kept_until_unix_ms.map(time).unwrap_or_default(),
        ]
    });
    let columns = [
        Text("SNAPSHOT"),
        Number("SIZE"),
        Text("TAKEN"),
        Text("CLONES"),
        Text("OPEN ON"),
        Number("USED"),
        Number("DELETE FREES"),
        Text("KEPT UNTIL"),
    ];
    // The space of new snapshots is not counted.
    let has_sizes = snapshots.iter().any(|status| status.used_bytes.is_some());
    let has_ends = snapshots.iter().any(|status| status.kept_until_unix_ms.is_some());
    let count = columns.len()
        - if has_ends {
            0
        } else if has_sizes {
            1
        } else {
            3
        };
    table(&columns[..count], rows.map(|row| row[..count].to_vec()))
}
