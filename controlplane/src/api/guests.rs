//! Answers requests about guests of libvirt, and the volumes that they use.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::sync::mpsc;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::Access;
use xsan_protocol::proto;

use super::error::ApiError;
use super::{Context, access, find_volume, snapshot, vhost};
use crate::clock::BootTime;
use crate::libvirt::{self, LibvirtError, OWNER};
use crate::state::ClusterState;

/// The attachment of a client that has ended is gone after this time.
const CLOSE_WAIT: Duration = Duration::from_secs(2);
/// QEMU has reconnected its vhost-user disks this long after the start of a data process. It tries once a second.
const RECONNECT_WAIT: Duration = Duration::from_secs(2);

fn failed(guest: &str) -> impl FnOnce(LibvirtError) -> ApiError {
    let object = format!("guest {guest}");
    move |error| ApiError::Libvirt { object, message: error.to_string() }
}

/// Lists the guests on this host that use volumes.
pub async fn local(context: &Context) -> proto::ListGuestsReply {
    let state = context.handle.state();
    let own = state.map().nodes.get(&context.handle.node());
    let node = own.map(|node| node.name.clone()).unwrap_or_default();
    let guests = match libvirt::run(&["guests"]).await {
        Ok(guests) => guests,
        Err(error) => {
            let silent = vec![proto::SilentHost { node, reason: error.to_string() }];
            return proto::ListGuestsReply { guests: Vec::new(), silent };
        }
    };
    let guests = guests.as_array().into_iter().flatten().map(|guest| proto::Guest {
        name: text(guest, "name"),
        node: node.clone(),
        state: text(guest, "state"),
        disks: disks(&state, context.directories.data(), guest),
    });
    let guests = guests.filter(|guest| !guest.disks.is_empty()).collect();
    proto::ListGuestsReply { guests, silent: Vec::new() }
}

fn text(value: &Value, name: &str) -> String {
    value[name].as_str().unwrap_or_default().to_owned()
}

fn disks(state: &ClusterState, data_dir: &Path, guest: &Value) -> Vec<proto::GuestDisk> {
    let disks = guest["disks"].as_array().into_iter().flatten();
    let named = disks.filter_map(|disk| {
        let volume = volume_of(state, data_dir, disk)?;
        let (target, bus) = (text(disk, "target"), text(disk, "bus"));
        Some(proto::GuestDisk { target, volume, bus, pauses: disk["pauses"] == true })
    });
    named.collect()
}

/// Returns the name of the volume behind a disk, or `None` if the disk is not XSAN's.
fn volume_of(state: &ClusterState, data_dir: &Path, disk: &Value) -> Option<String> {
    let path = Path::new(disk["path"].as_str().unwrap_or_default());
    match disk["bus"].as_str()? {
        "file" => disk["volume"].as_str().map(str::to_owned),
        "nbd" => {
            let host = disk["host"].as_str().and_then(|host| host.parse().ok());
            let is_node = |node: &xsan_protocol::map::Node| Some(node.address) == host;
            if !path.starts_with(data_dir) && !state.map().nodes.values().any(is_node) {
                return None;
            }
            Some(disk["export"].as_str()?.split(OWNER).next()?.to_owned())
        }
        _ => {
            let id = path.starts_with(data_dir).then(|| path.file_stem()?.to_str()?.parse().ok())??;
            Some(state.map().volumes.get(&VolumeId(id))?.name.clone())
        }
    }
}

/// Continues guests of this host that were paused because their storage had failed, for ever.
pub async fn continue_paused(context: Context) {
    let (sender, mut paused) = mpsc::channel(1);
    tokio::spawn(libvirt::watch_guests(context.directories.data().to_owned(), sender));
    while let Some(name) = paused.recv().await {
        let Ok(guest) = find_guest(&context, &name).await else { continue };
        // While this host was cut off, the guest may have been started on another one.
        if let Some((volume, node)) = elsewhere(&context, &guest) {
            tracing::warn!(
                guest = name,
                volume,
                node,
                "a paused guest stays paused: another host has used its volume; end it with virsh destroy"
            );
            continue;
        }
        // QEMU 7.2 starts such a disk only if it is connected when the guest continues. The guest is reported again.
        let has_vhost = guest.disks.iter().any(|disk| disk.bus == "vhost-user");
        if has_vhost && context.link.age(BootTime::now()) < RECONNECT_WAIT {
            continue;
        }
        match libvirt::run(&["resume", &name]).await {
            Ok(_) => tracing::warn!(guest = name, "continued a guest that had paused because of its storage"),
            Err(error) => tracing::warn!(guest = name, %error, "a paused guest does not continue"),
        }
    }
}

/// Returns a volume of the guest that another host has taken, and the node there.
fn elsewhere(context: &Context, guest: &proto::Guest) -> Option<(String, String)> {
    let (state, own) = (context.handle.state(), context.handle.node());
    guest.disks.iter().find_map(|disk| {
        let volume = state.map().volume_named(&disk.volume)?;
        let users = match volume.access {
            Access::Exclusive => volume.successor_of(own).into_iter().collect(),
            Access::Any | Access::Shared => state.locking_nodes(volume.id),
        };
        let other = users.iter().find(|node| **node != own).filter(|_| !users.contains(&own))?;
        Some((disk.volume.clone(), state.node_name(*other)))
    })
}

async fn find_guest(context: &Context, name: &str) -> Result<proto::Guest, ApiError> {
    let here = local(context).await;
    if let Some(silent) = here.silent.into_iter().next() {
        return Err(ApiError::Libvirt { object: format!("guest {name}"), message: silent.reason });
    }
    here.guests.into_iter().find(|guest| guest.name == name).ok_or_else(|| {
        let message = "libvirt on this host knows no such guest with a volume".to_owned();
        ApiError::Libvirt { object: format!("guest {name}"), message }
    })
}

/// Attaches a volume to a guest of this host.
pub async fn attach(
    context: &Context,
    request: proto::AttachDiskRequest,
) -> Result<proto::GuestDisk, ApiError> {
    let proto::AttachDiskRequest { guest, volume, bus, target, shared } = request;
    let is_vhost = match bus.as_str() {
        "" | "nbd" => false,
        "vhost-user" => true,
        _ => return Err(ApiError::Invalid { field: "bus", object: format!("guest {guest}") }),
    };
    context.volume_id(&volume).await?;
    let known = find_volume(&context.handle.state(), &volume)?.clone();
    // The name of the guest owns the volume: libvirt keeps it when the guest moves to another host.
    let is_valid = guest.chars().all(|c| c.is_ascii_graphic() && c != OWNER);
    if !is_valid {
        return Err(ApiError::Invalid { field: "guest", object: format!("guest {guest}") });
    }
    let export = format!("{volume}{OWNER}{guest}");
    // The guests of a host share its right to use a socket. So a second one is refused here.
    if is_vhost && !shared {
        let is_same = |disk: &proto::GuestDisk| disk.volume == volume && disk.bus == "vhost-user";
        let uses = |other: &proto::Guest| other.disks.iter().any(is_same);
        let guests = local(context).await.guests;
        if let Some(other) = guests.iter().find(|other| other.name != guest && uses(other)) {
            let message = format!("volume {volume} is a disk of guest {}", other.name);
            return Err(ApiError::Libvirt { object: format!("guest {guest}"), message });
        }
    }
    let (bus, socket) = match is_vhost {
        true => ("vhost-user", vhost::open(context, volume.clone()).await?.path),
        false => ("nbd", context.directories.data().join("nbd.sock").display().to_string()),
    };
    let mut arguments = vec!["attach", &guest, "--bus", bus, "--socket", &socket, "--export", &export];
    arguments.extend(["--serial", &volume]);
    if !target.is_empty() {
        arguments.extend(["--target", &target]);
    }
    let set_access = async |access| {
        let request = proto::SetVolumeAccessRequest { name: volume.clone(), access };
        access::set(context, request).await
    };
    let wanted = match known.access {
        _ if shared => Access::Shared,
        Access::Any => Access::Exclusive,
        access => access,
    };
    let is_changed = known.snapshot_of.is_none() && known.access != wanted;
    if is_changed {
        // An import or another client may just have ended. Only a closed volume can become exclusive.
        let is_closed = |state: &Arc<ClusterState>| {
            shared || state.map().volumes.get(&known.id).is_none_or(|volume| volume.attached_nodes.is_empty())
        };
        let _ = tokio::time::timeout(CLOSE_WAIT, context.handle.watch_state().wait_for(is_closed)).await;
        set_access(wanted.to_message()).await?;
    }
    let attached = match libvirt::run(&arguments).await {
        Ok(attached) => attached,
        Err(error) => {
            if is_changed {
                set_access(known.access.to_message()).await?;
            }
            return Err(failed(&guest)(error));
        }
    };
    Ok(proto::GuestDisk { target: text(&attached, "target"), volume, bus: bus.to_owned(), pauses: !is_vhost })
}

pub async fn detach(
    context: &Context,
    request: proto::DetachDiskRequest,
) -> Result<proto::DetachDiskReply, ApiError> {
    let proto::DetachDiskRequest { guest, volume } = request;
    let found = find_guest(context, &guest).await?;
    let disk = found.disks.iter().find(|disk| disk.volume == volume).ok_or_else(|| {
        let message = format!("it does not use volume {volume}");
        ApiError::Libvirt { object: format!("guest {guest}"), message }
    })?;
    libvirt::run(&["detach", &guest, &disk.target]).await.map_err(failed(&guest))?;
    if disk.bus == "vhost-user" {
        // Another guest may still use the socket.
        let _ = vhost::close(context, volume).await;
    }
    Ok(proto::DetachDiskReply {})
}

/// Takes snapshots of all volumes of a guest at one point, with its file systems frozen if that is possible.
pub async fn take_snapshots(
    context: &Context,
    request: proto::SnapshotGuestRequest,
) -> Result<proto::SnapshotGuestReply, ApiError> {
    let proto::SnapshotGuestRequest { guest, snapshot: name } = request;
    let found = find_guest(context, &guest).await?;
    let state = context.handle.state();
    let is_writable =
        |volume: &str| state.map().volume_named(volume).is_some_and(|volume| volume.snapshot_of.is_none());
    let volumes = found.disks.iter().map(|disk| &disk.volume).filter(|volume| is_writable(volume));
    let names: Vec<String> = volumes.map(|volume| format!("{volume}@{name}")).collect();
    let (frozen, not_frozen) = match found.state.as_str() {
        "running" => match libvirt::freeze(&guest).await {
            Ok(frozen) => (Some(frozen), String::new()),
            Err(error) => (None, error.to_string()),
        },
        // Nothing writes, and the guest has no data that only its memory has.
        "shut off" => (None, String::new()),
        other => (None, format!("the guest is {other}")),
    };
    let taken = snapshot::take(context, proto::CreateSnapshotsRequest { names, content_id: 0 }).await;
    drop(frozen);
    let snapshots = taken?;
    snapshot::flush(context, &snapshots).await?;
    Ok(proto::SnapshotGuestReply { snapshots, not_frozen })
}
