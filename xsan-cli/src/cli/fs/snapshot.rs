//! `xsan-cli fs snapshot`: its arguments, their execution and their text.

use clap::Subcommand;
use xsan_client::view::file_system::{FileSnapshotView, FileSystemView};
use xsan_client::view::json;
use xsan_client::{ControlClient, ObjectClient};
use xsan_protocol::proto::FileSnapshot;

use super::hint_at_force;
use crate::cli::confirm;
use crate::failure::{About, Failure};
use crate::text::{Number, Text, size_if_known, table, time};

const NOUN: &str = "snapshot";

#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Take a snapshot. It has all files that were closed or synced before
    #[command(after_help = "Example:\n  xsan-cli fs snapshot create home@monday\n\n\
        Clients may have the file system mounted. Their writes wait for some milliseconds.")]
    Create {
        /// Name of the file system, @ and the name of the snapshot
        #[arg(value_name = "FILE_SYSTEM@SNAPSHOT", value_parser = Name::parse)]
        name: Name,
    },
    /// List the snapshots of a file system, or of all
    #[command(after_help = "Example:\n  xsan-cli fs snapshot list home\n\n\
        Read a snapshot with xsan-mount home@monday DIRECTORY, or with xsan-cli file get home@monday:PATH TARGET.")]
    List {
        /// Name of the file system
        file_system: Option<String>,
    },
    /// Delete a snapshot
    #[command(after_help = "Example:\n  xsan-cli fs snapshot delete home@monday")]
    Delete {
        #[arg(value_name = "FILE_SYSTEM@SNAPSHOT", value_parser = Name::parse)]
        name: Name,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        /// Delete it even if it is mounted, or if its service does not answer. Its mounts end
        #[arg(long)]
        force: bool,
    },
    /// Give a file system the content of one of its snapshots. All changes since then are LOST
    #[command(after_help = "Example:\n  xsan-cli fs snapshot rollback home@monday\n\n\
        All snapshots stay. To keep the present state, take another one first.")]
    Rollback {
        #[arg(value_name = "FILE_SYSTEM@SNAPSHOT", value_parser = Name::parse)]
        name: Name,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        /// Roll it back even if it is mounted, or if its service does not answer. Its mounts end
        #[arg(long)]
        force: bool,
    },
}

/// The name of a snapshot. A name without `@` would mean the whole file system to the SDK.
#[derive(Clone, Debug)]
pub struct Name(String);

impl Name {
    fn parse(text: &str) -> Result<Self, &'static str> {
        let is_complete = text.split_once('@').is_some_and(|(of, own)| !of.is_empty() && !own.is_empty());
        if is_complete {
            Ok(Self(text.to_owned()))
        } else {
            Err("is not FILE_SYSTEM@SNAPSHOT, for example home@monday")
        }
    }
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: Command, as_json: bool) -> Result<String, Failure> {
    match command {
        Command::Create { name: Name(name) } => {
            let snapshot = client.create_file_snapshot(&name).await.about(NOUN, &name)?;
            Ok(if as_json { json(FileSnapshotView::of(&snapshot)) } else { format!("snapshot {name} taken") })
        }
        Command::List { file_system } => {
            let snapshots = client.list_file_snapshots(file_system.as_deref()).await?;
            Ok(match as_json {
                true => json(Vec::from_iter(snapshots.iter().map(FileSnapshotView::of))),
                false if snapshots.is_empty() => String::from("no snapshots"),
                false => list(&snapshots),
            })
        }
        Command::Delete { name: Name(name), yes, force } => {
            if !yes && !confirm(&format!("Delete snapshot {name}?"))? {
                return Err(Failure::NotConfirmed);
            }
            let deleted = ObjectClient::new(client).file_system(&name).delete(force).await;
            hint_at_force(deleted, force || as_json).about(NOUN, &name)?;
            let deleted = serde_json::json!({ "deleted": name });
            Ok(if as_json { json(deleted) } else { format!("snapshot {name} deleted") })
        }
        Command::Rollback { name: Name(name), yes, force } => {
            let (of, own) = name.split_once('@').expect("`Name::parse` has checked it");
            if !yes && !confirm(&format!("Delete all changes to file system {of} since {name}?"))? {
                return Err(Failure::NotConfirmed);
            }
            let store = ObjectClient::new(client).file_system(of).roll_back(own, force).await;
            let store = hint_at_force(store, force || as_json).about(NOUN, &name)?;
            Ok(if as_json {
                json(FileSystemView::of(&store))
            } else {
                format!("file system {of} rolled back to {name}")
            })
        }
    }
}

fn list(snapshots: &[FileSnapshot]) -> String {
    let rows = snapshots.iter().map(|snapshot| {
        vec![
            snapshot.name.clone(),
            time(snapshot.created_unix_ms),
            if snapshot.is_open { "yes" } else { "no" }.to_owned(),
            size_if_known(snapshot.used_bytes),
            size_if_known(snapshot.freed_bytes),
        ]
    });
    table(&[Text("SNAPSHOT"), Text("TAKEN"), Text("OPEN"), Number("USED"), Number("DELETE FREES")], rows)
}
