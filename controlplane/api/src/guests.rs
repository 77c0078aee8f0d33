//! Answers requests about guests of libvirt, and the volumes that they use (see `xsan_control_guests`).

mod backups;
mod bus;
mod orders;
mod shutdown;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::guests::Choice;
use xsan_control_guests::disks::Use;
use xsan_control_guests::libvirt::{self, LibvirtError};
use xsan_control_guests::messages::{Guest, NewDisk, RAW, Request, Source, State};
use xsan_protocol::limits::SNAPSHOT_NAME_BYTES_MAX;
use xsan_protocol::map::{Access, Volume};
use xsan_protocol::proto::{self, HoldMode};

use super::error::ApiError;
use super::{Context, access, find_volume, snapshot, vhost};
use crate::dispatch::handlers;
use crate::observe::survey::Survey;
use crate::observe::{self, fan_out};

/// The attachment and the hold of a guest that has given up a disk are gone after this time.
const CLOSE_WAIT: Duration = Duration::from_secs(2);
/// Files of pools with these endings are no raw disks.
const IMAGE_ENDINGS: [&str; 4] = ["qcow2", "vmdk", "vdi", "vhdx"];

handlers! {
    ListGuests => |node, _| Ok(list(node).await);
    AttachDisk => |node, r| attach(node, r).await;
    SetGuestBus => |node, r| bus::set(node, r).await;
    DetachDisk => |node, r| detach(node, r).await;
    SnapshotGuest => |node, r| take_snapshots(node, r).await;
}

/// Lists the guests as their hosts describe them. For a silent host, or one that awaits a definition, it lists the records.
async fn list(context: &Context) -> proto::ListGuestsReply {
    let (mut all, survey) = tokio::join!(fan_out::guests(context, Duration::MAX), Survey::of_leader(context));
    let (state, choice) = (&survey.state, Choice::new(&survey.state, |node| survey.serves(node)));
    for guest in state.guests().iter() {
        let mut recorded = observe::guests::describe(&survey, &choice, guest);
        if let Some(listed) =
            all.guests.iter_mut().find(|one| (&one.name, &one.node) == (&recorded.name, &recorded.node))
        {
            listed.status = recorded.status;
        } else if guest.node == 0
            || guest.is_protected() && !guest.is_defined
            || all.silent.iter().any(|host| host.node == recorded.node)
        {
            if guest.is_active() {
                "unknown".clone_into(&mut recorded.state);
            }
            all.guests.push(recorded);
        }
    }
    all.guests.sort_by(|one, other| (&one.name, &one.node).cmp(&(&other.name, &other.node)));
    all
}

fn refusal(guest: &str, message: String) -> ApiError {
    ApiError::Libvirt { object: format!("guest {guest}"), message }
}

pub(super) fn failed(guest: &str) -> impl FnOnce(LibvirtError) -> ApiError {
    move |error| refusal(guest, error.to_string())
}

pub(super) async fn find_guest(name: &str, with_backing: bool) -> Result<Guest, ApiError> {
    let found = libvirt::describe(name, with_backing).await;
    let unknown =
        || refusal(name, "libvirt on this host knows no such guest; see virsh list --all".to_owned());
    found.map_err(failed(name))?.ok_or_else(unknown)
}

/// Attaches a volume or snapshot to a guest of this host.
pub async fn attach(
    context: &Context,
    request: proto::AttachDiskRequest,
) -> Result<proto::GuestDisk, ApiError> {
    let proto::AttachDiskRequest { guest: name, volume, bus, target, shared } = request;
    if !["", "nbd", "vhost-user"].contains(&bus.as_str()) {
        return Err(ApiError::Invalid { field: "bus", object: format!("guest {name}") });
    }
    context.named(&volume).await?;
    let known = find_volume(&context.handle.state(), &volume)?.clone();
    let guest = find_guest(&name, false).await?;
    let is_vhost = bus == "vhost-user" || bus.is_empty() && bus::suits_vhost(context, &guest, &known).await?;
    check_attach(context, &guest, &known, is_vhost, shared).await?;
    let source = match is_vhost {
        true => bus::vhost_source(context, &known).await?,
        false => bus::nbd_source(context, &guest, &known),
    };
    let disk = NewDisk {
        source,
        serial: bus::serial(&Volume { has_id_serial: true, ..known.clone() }),
        is_read_only: known.snapshot_of.is_some(),
        target: Some(target).filter(|target| !target.is_empty()),
    };
    let set_access = async |access: Access| {
        let request = proto::SetVolumeAccessRequest { name: volume.clone(), access: access.to_message() };
        access::set(context, request).await
    };
    let wanted = match known.access {
        _ if shared => Access::Shared,
        Access::Any | Access::OneWriter => Access::Exclusive,
        access => access,
    };
    let is_changed = known.snapshot_of.is_none() && known.access != wanted;
    if is_changed {
        // An import or another client may just have ended. Only a closed volume can become exclusive.
        let is_closed = |state: &Arc<ClusterState>| {
            shared || state.map().volumes.get(&known.id).is_none_or(|volume| volume.attached_nodes.is_empty())
        };
        let _ = tokio::time::timeout(CLOSE_WAIT, context.handle.watch_state().wait_for(is_closed)).await;
        set_access(wanted).await?;
    }
    let _given = context.guests.give(&guest.uuid, known.id);
    let attach = Request::Attach { guest: guest.uuid.clone(), disk };
    let attached = libvirt::change::<String>(context.handle.for_real().await, attach).await;
    if attached.is_err() && is_changed {
        set_access(known.access).await?;
    }
    let bus = if is_vhost { "vhost-user" } else { "nbd" }.to_owned();
    let target = attached.map_err(failed(&name))?;
    Ok(proto::GuestDisk {
        target,
        volume,
        bus,
        pauses: !is_vhost,
        format: RAW.to_owned(),
        backing: Vec::new(),
    })
}

/// Refuses disks that would harm the guest, or another one.
async fn check_attach(
    context: &Context,
    guest: &Guest,
    volume: &Volume,
    is_vhost: bool,
    is_shared: bool,
) -> Result<(), ApiError> {
    let (state, paths) = (context.handle.state(), context.guests.paths());
    let refuse = |message| Err(refusal(&guest.name, message));
    if let Some(one) = paths.uses(state.map(), guest).iter().find(|one| one.volume.id == volume.id) {
        return refuse(format!("volume {} belongs to its disk {} already", volume.name, one.disk.target));
    }
    let ending = volume.name.split('@').next().and_then(|name| name.split_once('/')?.1.rsplit_once('.'));
    if let Some((_, format)) = ending.filter(|(_, ending)| IMAGE_ENDINGS.contains(ending)) {
        return refuse(format!(
            "the guest would get the {format} image {} as a raw disk; use virsh attach-disk with --subdriver {format}",
            volume.name
        ));
    }
    if !is_vhost {
        return Ok(());
    }
    if guest.state != State::ShutOff {
        // libvirt 9.0 gives QEMU `reconnect: 0` on hot plug, whatever the description says.
        return refuse(
            "a vhost-user disk that is added to a running guest would be lost at the next restart of the node; \
             attach it with --bus nbd, or shut the guest down first"
                .to_owned(),
        );
    }
    if volume.snapshot_of.is_some() {
        return refuse(
            "libvirt has no read-only vhost-user disks; attach the snapshot with --bus nbd".to_owned(),
        );
    }
    match bus::other_vhost_guest(context, volume).await.filter(|_| !is_shared) {
        Some(other) => refuse(format!("volume {} is a disk of guest {other}", volume.name)),
        None => Ok(()),
    }
}

/// Detaches a volume from a guest of this host, and waits for the end of its hold.
pub async fn detach(
    context: &Context,
    request: proto::DetachDiskRequest,
) -> Result<proto::DetachDiskReply, ApiError> {
    let proto::DetachDiskRequest { guest: name, volume } = request;
    let guest = find_guest(&name, false).await?;
    let state = context.handle.state();
    let uses = context.guests.paths().uses(state.map(), &guest);
    let found = uses.iter().find(|one| one.is_top && one.volume.name == volume);
    let found = found.ok_or_else(|| refusal(&name, format!("it has no disk that is volume {volume}")))?;
    let detach = Request::Detach { guest: guest.uuid.clone(), target: found.disk.target.clone() };
    libvirt::change::<()>(context.handle.for_real().await, detach).await.map_err(failed(&name))?;
    if matches!(found.source, Source::VhostUser(_)) {
        // Another guest may still use the socket.
        let _ = vhost::close(context, volume).await;
    }
    let is_released = |state: &Arc<ClusterState>| {
        state.holds().of(found.volume.id).iter().all(|hold| hold.uuid != guest.uuid)
    };
    let _ = tokio::time::timeout(CLOSE_WAIT, context.handle.watch_state().wait_for(is_released)).await;
    context.guests.await_records().await;
    Ok(proto::DetachDiskReply {})
}

/// Takes snapshots of all writable disks of a guest at one point, with its file systems frozen if that is possible.
pub async fn take_snapshots(
    context: &Context,
    request: proto::SnapshotGuestRequest,
) -> Result<proto::SnapshotGuestReply, ApiError> {
    let proto::SnapshotGuestRequest { guest: guest_name, snapshot: name } = request;
    let guest = find_guest(&guest_name, true).await?;
    // A wait for the leader must not keep the guest frozen.
    let state = context.current().await?;
    let uses = context.guests.paths().uses(state.map(), &guest);
    let names = snapshot_names(&state, &guest, &uses, &name);
    if names.is_empty() {
        return Err(refusal(&guest_name, "it has no writable disk that is a volume".to_owned()));
    }
    let images = uses.iter().filter(|one| !one.disk.is_read_only).map(|one| one.volume);
    crate::overlays::check_guest_images(&state, &Vec::from_iter(images))?;
    let paths = context.guests.paths();
    let left_out = guest.disks.iter().filter(|disk| !disk.is_read_only && !paths.is_whole(state.map(), disk));
    let left_out = left_out.map(|disk| disk.target.clone()).collect();
    let frozen = match guest.state {
        // A dry run goes on to the checks of the snapshots.
        _ if context.handle.is_trial() => Ok(None),
        State::Running => context
            .guests
            .freeze(context.handle.for_real().await, &guest.uuid)
            .await
            .map(Some)
            .map_err(|error| error.to_string()),
        // Nothing writes, and the guest has no data that only its memory has.
        State::ShutOff => Ok(None),
        other => Err(format!("the guest is {}", other.name())),
    };
    let snapshots = snapshot::take(
        context,
        proto::CreateSnapshotsRequest { names, content_id: 0 },
        snapshot::Taker::User,
    )
    .await?;
    let not_frozen = match frozen {
        Ok(Some(frozen)) => frozen.thaw().await.err().map(|error| error.to_string()).unwrap_or_default(),
        Ok(None) => String::new(),
        Err(reason) => reason,
    };
    snapshot::flush(context, &snapshots).await?;
    Ok(proto::SnapshotGuestReply { snapshots, not_frozen, left_out })
}

/// Names a snapshot for each image of the writable disks. An overlay is useless without its backing files.
fn snapshot_names(state: &ClusterState, guest: &Guest, uses: &[Use<'_>], name: &str) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let wanted = uses.iter().filter(|one| !one.disk.is_read_only && one.volume.snapshot_of.is_none());
    let name_of = |one: &Use<'_>| {
        let plain = format!("{}@{name}", one.volume.name);
        if one.mode == HoldMode::Exclusive || state.map().volume_named(&plain).is_none() {
            return plain;
        }
        // Another guest shares the volume, and has taken a snapshot of this name.
        let simple = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
        let own = format!("{name}.{}", guest.name.chars().map(simple).collect::<String>());
        format!("{}@{}", one.volume.name, own.chars().take(SNAPSHOT_NAME_BYTES_MAX).collect::<String>())
    };
    wanted.filter(|one| seen.insert(one.volume.id)).map(name_of).collect()
}
