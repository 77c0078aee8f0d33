//! `xsan-cli fs`: its arguments, their execution and their text.

mod locks;
mod snapshot;

use clap::Subcommand;
use xsan_client::view::bucket::PlanView;
use xsan_client::view::file_system::{FileSystemInfoView, FileSystemView};
use xsan_client::view::json;
use xsan_client::view::snapshot::RescheduledView;
use xsan_client::{ClientError, ControlClient, ObjectClient};
use xsan_common::config::size::Amount;
use xsan_common::logging::output::note;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{Footprint, ObjectStoreStatus, StoreKind};

use super::schedule::{ScheduleOptions, with_snapshots};
use super::store::{self, PolicyOptions};
use super::{cold, confirm};
use crate::failure::{About, Failure};
use crate::text::{Number, Text, facts, table, time};

const NOUN: &str = "file system";

#[derive(Clone, Debug, Subcommand)]
pub enum FsCommand {
    /// Create a file system
    #[command(
        after_help = "Examples:\n  xsan-cli fs create home\n  xsan-cli fs create projects --policy gold"
    )]
    Create {
        /// Name: up to 63 letters, digits, '.', '_' and '-'
        name: String,
        /// Policy of its data [default: default]
        #[arg(long, value_name = "NAME")]
        policy: Option<String>,
    },
    /// List file systems
    #[command(after_help = "Example:\n  xsan-cli fs list")]
    List,
    /// Show one file system, with the number and size of its files, its clients and their locks
    #[command(after_help = "Example:\n  xsan-cli fs info home")]
    Info {
        /// Name of the file system
        name: String,
    },
    /// List the locks of all hosts, and the programs that wait for one
    #[command(after_help = "Example:\n  xsan-cli fs locks home")]
    Locks {
        /// Name of the file system
        name: String,
    },
    /// End the session of a mount. Its locks end, and its unsynced writes are LOST
    #[command(after_help = "Example:\n  xsan-cli fs evict home 7169\n\n\
        Its open files fail with EIO. The mount stays, and new opens work.")]
    Evict {
        /// Name of the file system
        name: String,
        /// Number of the session, from fs locks or fs info
        session: u64,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Let a file system go on after all replicas of some of its groups were damaged
    #[command(
        after_help = "Example:\n  xsan-cli fs accept-loss home\n\nSome content may then be missing, older, or zeroes."
    )]
    AcceptLoss {
        /// Name of the file system
        name: String,
        #[command(flatten)]
        options: super::loss::AcceptOptions,
    },
    /// Give a file system another policy
    #[command(after_help = "Examples:\n  xsan-cli fs set home --policy gold --dry-run\n  \
        xsan-cli fs set home --policy gold\n\n\
        If the policy asks for other replicas or devices, the data moves there while clients use it.")]
    Set {
        /// Name of the file system
        name: String,
        #[command(flatten)]
        options: PolicyOptions,
        #[command(flatten)]
        schedule: ScheduleOptions,
    },
    /// Delete a file system and all its files
    #[command(after_help = "Example:\n  xsan-cli fs delete home")]
    Delete {
        /// Name of the file system
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        /// Delete it even if it is mounted, or if its service does not answer. Programs that use it get errors
        #[arg(long)]
        force: bool,
        /// Also delete its scheduled snapshots. They cannot outlast it, so the command is otherwise refused
        #[arg(long)]
        now: bool,
    },
    /// Take, list and delete snapshots, and roll a file system back to one
    #[command(subcommand)]
    Snapshot(snapshot::Command),
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: FsCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        FsCommand::Create { name, policy } => {
            let store =
                client.create_file_system(&name, &policy.unwrap_or_default()).await.about(NOUN, &name)?;
            Ok(if as_json { json(FileSystemView::of(&store)) } else { format!("file system {name} created") })
        }
        FsCommand::List => {
            let stores = client.list_file_systems().await?;
            Ok(match as_json {
                true => json(Vec::from_iter(stores.iter().map(FileSystemView::of))),
                false if stores.is_empty() => String::from("no file systems"),
                false => list(&stores),
            })
        }
        FsCommand::AcceptLoss { name, options } => {
            super::loss::accept(client, Some(StoreKind::Files), &name, &options, as_json).await
        }
        FsCommand::Info { name } => describe(client, &name, as_json).await,
        FsCommand::Locks { name } => locks::list(client, &name, as_json).await,
        FsCommand::Evict { name, session, yes } => locks::evict(client, &name, session, yes, as_json).await,
        FsCommand::Set { name, options, schedule } => {
            let (before, is_dry_run) =
                (client.get_file_system(&name).await.about(NOUN, &name)?, options.dry_run);
            let change = store::set_policy(client, before, &name, options, false, Some(schedule)).await?;
            let view = FileSystemView::of(&change.after);
            Ok(match (as_json, is_dry_run) {
                (true, true) => {
                    json(RescheduledView::of(PlanView::of(view, &change.moves), &change.snapshots))
                }
                (true, false) => json(RescheduledView::of(view, &change.snapshots)),
                (false, _) => with_snapshots(change.text(), &change.snapshots),
            })
        }
        FsCommand::Delete { name, yes, force, now } => {
            // The handle of a snapshot would delete that.
            client.get_file_system(&name).await.about(NOUN, &name)?;
            if !yes && !confirm(&format!("Delete file system {name} and all its files?"))? {
                return Err(Failure::NotConfirmed);
            }
            let deleted = ObjectClient::new(client).file_system(&name).delete_with(force, now).await;
            hint_at_force(deleted, force || as_json).about(NOUN, &name)?;
            let deleted = serde_json::json!({ "deleted": name });
            Ok(if as_json { json(deleted) } else { format!("file system {name} deleted") })
        }
        FsCommand::Snapshot(command) => snapshot::run(client, command, as_json).await,
    }
}

/// Names the remedy if the service has not said whether the file system is mounted.
fn hint_at_force<T>(result: Result<T, ClientError>, is_quiet: bool) -> Result<T, ClientError> {
    let is_unanswered = |code| [Code::ServiceAbsent, Code::Timeout, Code::Unreachable].contains(&code);
    if !is_quiet && result.as_ref().is_err_and(|error| is_unanswered(error.code())) {
        note("note: with --force, the command does not ask the service for mounts");
    }
    result
}

async fn describe(client: &ControlClient, name: &str, as_json: bool) -> Result<String, Failure> {
    let store = client.get_file_system(name).await.about(NOUN, name)?;
    let usage = ObjectClient::new(client).file_system(name).usage().await;
    // The policy and the node help to find the cause.
    let usage = usage
        .inspect_err(|error| {
            note(format_args!("note: the content is unknown: error {}: {error}", error.code().number()))
        })
        .ok();
    // The service of a new file system may have been appointed meanwhile.
    let store = client.get_file_system(name).await.unwrap_or(store);
    let footprint = store::footprint(client, StoreKind::Files, name).await;
    let view = FileSystemInfoView::of(
        &store,
        usage.as_ref(),
        footprint.as_ref(),
        &client.get_map_of_nodes().await?.nodes,
    );
    Ok(if as_json { json(view) } else { info(&store, &view, footprint.as_ref()) })
}

fn info(store: &ObjectStoreStatus, view: &FileSystemInfoView, footprint: Option<&Footprint>) -> String {
    let mut lines = vec![
        ("File system", store.name.clone()),
        ("Policy", store::policy(store)),
        ("Service", view.file_system.node.unwrap_or("none").to_owned()),
        ("Created", time(view.file_system.created_unix_ms)),
    ];
    lines.extend(view.file_count.map(|count| ("Files", count.to_string())));
    lines.extend(view.used_bytes.map(|bytes| ("Used", Amount(bytes).to_string())));
    lines.extend(cold::facts(footprint, "with snapshots; metadata and its reserved space are always hot"));
    lines.extend(view.lock_count.map(|count| ("Locks", count.to_string())));
    lines.extend(view.clients.as_ref().map(|clients| ("Clients", clients.len().to_string())));
    let Some(clients) = view.clients.as_ref().filter(|clients| !clients.is_empty()) else {
        return facts(&lines);
    };
    let rows = clients.iter().map(|client| {
        let place = client.mount_point.unwrap_or_default().to_owned();
        vec![
            client.node.clone(),
            place,
            client.open_files.to_string(),
            client.locks.to_string(),
            client.session.to_string(),
        ]
    });
    let columns =
        [Text("NODE"), Text("MOUNT POINT"), Number("OPEN FILES"), Number("LOCKS"), Number("SESSION")];
    format!("{}\n{}", facts(&lines), table(&columns, rows))
}

fn list(stores: &[ObjectStoreStatus]) -> String {
    let rows = stores.iter().map(|store| {
        let created = time(FileSystemView::of(store).created_unix_ms);
        vec![
            store.name.clone(),
            store.policy.clone(),
            store.replica_count.to_string(),
            store.node.clone(),
            created,
        ]
    });
    table(&[Text("FILE SYSTEM"), Text("POLICY"), Number("REPLICAS"), Text("SERVICE"), Text("CREATED")], rows)
}

/// Returns the table of file systems behind an empty line, or nothing if there is none.
pub fn file_systems(stores: &[ObjectStoreStatus]) -> String {
    if stores.is_empty() { String::new() } else { format!("\n{}", list(stores)) }
}

#[cfg(test)]
mod tests {
    use xsan_protocol::proto::{FileSystemClient, FileSystemUsage, Node};

    use super::*;

    #[test]
    fn info_shows_the_clients_that_the_service_knows() {
        let store = ObjectStoreStatus {
            name: "home".into(),
            policy: "gold".into(),
            replica_count: 3,
            ..Default::default()
        };
        let clients = vec![FileSystemClient {
            node: 2,
            mount_point: "/mnt/home".into(),
            open_files: 4,
            locks: 1,
            session: 7169,
            mounted_path: String::new(),
        }];
        let usage = FileSystemUsage { file_count: 12, used_bytes: 2048, lock_count: 1, clients };
        let nodes = [Node { id: 2, name: "node-002".into(), ..Node::default() }];
        let text = |usage| info(&store, &FileSystemInfoView::of(&store, usage, None, &nodes), None);
        let known = text(Some(&usage));
        assert!(known.contains("Files        12\n"), "{known}");
        assert!(known.ends_with("node-002  /mnt/home             4      1     7169\n"), "{known}");
        assert_eq!(text(None).lines().count(), 4);
    }
}
