//! Commands for virtual machines: the guests of libvirt, and their volumes.

use serde_json::{Value, json};
use xsan_client::ControlClient;
use xsan_protocol::proto::{AttachDiskRequest, Guest, GuestDisk, HoldMode, HoldStatus, ListGuestsReply};

use super::args::VmCommand;
use super::snapshot;
use crate::failure::{About, Failure};
use crate::text::{Text, join, table};

pub async fn run(client: &ControlClient, command: VmCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        VmCommand::List => {
            let found = client.list_guests().await?;
            Ok(if as_json { format!("{:#}", fields(&found)) } else { list(&found) })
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
                let snapshots = snapshot::fields(&taken.snapshots);
                let taken = json!({ "vm": vm, "frozen": is_frozen, "snapshots": snapshots, "left_out": taken.left_out });
                return Ok(format!("{taken:#}"));
            }
            let mut list = snapshot::list(&taken.snapshots);
            if !taken.left_out.is_empty() {
                list += &format!(
                    "\nThe snapshots lack data of {}: it is not on volumes.",
                    taken.left_out.join(", ")
                );
            }
            Ok(match is_frozen {
                true => list,
                false => format!(
                    "{list}\nThe file systems were not frozen: {}\nThe snapshots are as after a power failure.",
                    taken.not_frozen
                ),
            })
        }
    }
}

const fn mode_name(mode: HoldMode) -> &'static str {
    match mode {
        HoldMode::Read => "read-only",
        HoldMode::Shared => "shared",
        HoldMode::Exclusive => "exclusive",
    }
}

/// Returns a text such as `web-7 at node-001 (exclusive)`.
pub(super) fn hold_text(status: &HoldStatus) -> String {
    let hold = status.hold.clone().unwrap_or_default();
    let mode = if hold.is_lost { "lost; end this guest" } else { mode_name(hold.mode()) };
    format!("{} at {} ({mode})", hold.guest, status.node)
}

pub(super) fn hold_fields(status: &HoldStatus) -> Value {
    let hold = status.hold.clone().unwrap_or_default();
    let mode = mode_name(hold.mode());
    json!({ "vm": hold.guest, "uuid": hold.uuid, "node": status.node, "mode": mode, "lost": hold.is_lost })
}

fn fields(found: &ListGuestsReply) -> Value {
    let disks = |guest: &Guest| {
        let disks = guest.disks.iter();
        Value::from_iter(disks.map(|disk| {
            let GuestDisk { target, volume, bus, format, backing, .. } = disk;
            json!({ "target": target, "volume": volume, "bus": bus, "format": format, "backing": backing })
        }))
    };
    let guest = |guest: &Guest| json!({ "vm": guest.name, "node": guest.node, "state": guest.state, "disks": disks(guest) });
    Value::from_iter(found.guests.iter().map(guest))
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
        text.push_str(&format!("\nVirtual machines on {} are unknown: {}", silent.node, silent.reason));
    }
    text
}
