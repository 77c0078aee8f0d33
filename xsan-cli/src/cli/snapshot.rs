//! Snapshot commands: take, show and delete snapshots, and roll volumes back to them.

use serde_json::{Value, json};
use xsan_client::ControlClient;
use xsan_nodekit::size::Size;
use xsan_protocol::proto::SnapshotStatus;

use super::args::SnapshotCommand;
use super::show::size_if_known;
use super::{confirm, describe_changed};
use crate::closing::once_closed;
use crate::failure::{About, Failure};
use crate::text::{Number, Text, join, table, time};

pub async fn run(client: &ControlClient, command: SnapshotCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        SnapshotCommand::Create { names } => {
            let snapshots = client.create_snapshots(&names).await.about("snapshot", &names.join(" "))?;
            Ok(if as_json { format!("{:#}", fields(&snapshots)) } else { list(&snapshots) })
        }
        SnapshotCommand::List { volume } => {
            let snapshots = client.list_snapshots(volume.as_deref()).await?;
            Ok(if as_json { format!("{:#}", fields(&snapshots)) } else { list(&snapshots) })
        }
        SnapshotCommand::Delete { name, yes } => {
            if !yes && !confirm(&format!("Delete snapshot {name}?"))? {
                return Err(Failure::NotConfirmed);
            }
            once_closed(|| client.delete_snapshot(&name)).await.about("snapshot", &name)?;
            let deleted = json!({ "deleted": name });
            Ok(if as_json { format!("{deleted:#}") } else { format!("snapshot {name} deleted") })
        }
        SnapshotCommand::Rollback { name, yes } => {
            let volume = name.split('@').next().unwrap_or_default();
            if !yes && !confirm(&format!("Delete all data written to volume {volume} since {name}?"))? {
                return Err(Failure::NotConfirmed);
            }
            let volume = once_closed(|| client.roll_back_volume(&name)).await.about("snapshot", &name)?;
            Ok(describe_changed(client, &volume, as_json, "rolled back").await)
        }
    }
}

pub(super) fn fields(snapshots: &[SnapshotStatus]) -> Value {
    let fields = |status: &SnapshotStatus| {
        let snapshot = status.snapshot.clone().unwrap_or_default();
        json!({
            "name": snapshot.name,
            "volume": snapshot.name.split('@').next(),
            "size_bytes": snapshot.size_bytes,
            "created_unix_ms": snapshot.created_unix_ms,
            "content_id": super::json::id(status.content_id),
            "clones": status.clones,
            "attached": status.attached,
            "holds": Value::from_iter(status.holds.iter().map(super::vm::hold_fields)),
            "used_bytes": status.used_bytes,
            "freed_bytes": status.freed_bytes,
        })
    };
    Value::from_iter(snapshots.iter().map(fields))
}

pub(super) fn list(snapshots: &[SnapshotStatus]) -> String {
    let rows = snapshots.iter().map(|status| {
        let snapshot = status.snapshot.clone().unwrap_or_default();
        vec![
            snapshot.name,
            Size(snapshot.size_bytes).to_string(),
            time(snapshot.created_unix_ms),
            join(&status.clones),
            join(&status.attached),
            size_if_known(status.used_bytes),
            size_if_known(status.freed_bytes),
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
    ];
    // The space of new snapshots is not counted.
    let count =
        columns.len() - if snapshots.iter().any(|status| status.used_bytes.is_some()) { 0 } else { 2 };
    table(&columns[..count], rows.map(|row| row[..count].to_vec()))
}
