//! Chooses how a guest of this host reaches a volume, and changes that for the disks of a guest that is shut off.

use xsan_control_guests::disks::{OWNER, Use};
use xsan_control_guests::libvirt;
use xsan_control_guests::messages::{
    Disk, Guest, NewDisk, RAW, Request, Source, State, TPM, VARIABLES, VhostFit,
};
use xsan_protocol::health::with_remedy;
use xsan_protocol::limits::NAME_BYTES_MAX;
use xsan_protocol::map::{Access, Volume};
use xsan_protocol::proto::{self, GuestBus};

use super::{failed, find_guest, refusal};
use crate::error::ApiError;
use crate::observe::fan_out;
use crate::{Context, vhost};

pub(super) fn serial(volume: &Volume) -> String {
    String::from_utf8_lossy(&volume.serial()).into_owned()
}

pub(super) async fn vhost_source(context: &Context, volume: &Volume) -> Result<Source, ApiError> {
    Ok(Source::VhostUser(vhost::open(context, volume.name.clone()).await?.path.into()))
}

/// The name of the guest owns the volume: libvirt keeps it when the guest moves to another host.
pub(super) fn nbd_source(context: &Context, guest: &Guest, volume: &Volume) -> Source {
    let is_valid =
        guest.name.len() <= NAME_BYTES_MAX && guest.name.chars().all(|c| c.is_ascii_graphic() && c != OWNER);
    let owner = if is_valid { &guest.name } else { &guest.uuid };
    let (socket, export) =
        (context.directories.data().join("nbd.sock"), format!("{}{OWNER}{owner}", volume.name));
    Source::NbdSocket { socket, export }
}

/// A guest of this host that has the volume through vhost-user. A second one would wait for it without a message.
pub(super) async fn other_vhost_guest(context: &Context, volume: &Volume) -> Option<String> {
    let is_same = |disk: &proto::GuestDisk| disk.volume == volume.name && disk.bus == "vhost-user";
    let mut guests = fan_out::local_guests(context).await.guests.into_iter();
    guests.find(|other| other.disks.iter().any(is_same)).map(|other| other.name)
}

/// Whether a new disk gets vhost-user when the request names no bus.
pub(super) async fn suits_vhost(context: &Context, guest: &Guest, volume: &Volume) -> Result<bool, ApiError> {
    if guest.state != State::ShutOff || guest.has_saved_memory || volume.snapshot_of.is_some() {
        return Ok(false);
    }
    let fit = libvirt::vhost_fit(&guest.uuid).await.map_err(failed(&guest.name))?;
    Ok(fit.has_shared_memory && fit.is_qemu_new && other_vhost_guest(context, volume).await.is_none())
}

/// Why a disk cannot get vhost-user.
async fn obstacle(context: &Context, fit: &VhostFit, Use { disk, volume, .. }: &Use<'_>) -> Option<String> {
    if disk.format != RAW {
        return Some(format!("its format is {}, and vhost-user needs raw", disk.format));
    } else if let Some(setting) = fit.obstacles.get(&disk.target) {
        return Some(format!("it has the setting {setting}, which vhost-user lacks"));
    } else if fit.serials.get(&disk.target).is_some_and(|own| *own != serial(volume)) {
        return Some(format!("its serial number would become {}; remove its own first", serial(volume)));
    }
    let other = other_vhost_guest(context, volume).await.filter(|_| volume.access != Access::Shared)?;
    Some(format!("guest {other} has the volume through vhost-user"))
}

/// The source of a disk that leaves vhost-user: its file if this host has the pool, or else NBD.
fn plain_source(context: &Context, guest: &Guest, volume: &Volume) -> Source {
    let file = context.guests.pool_root().filter(|_| volume.name.contains('/'));
    file.map_or_else(|| nbd_source(context, guest, volume), |root| Source::File(root.join(&volume.name)))
}

pub(super) async fn set(
    context: &Context,
    request: proto::SetGuestBusRequest,
) -> Result<proto::SetGuestBusReply, ApiError> {
    let name = request.guest.as_str();
    let is_vhost = match request.bus() {
        GuestBus::VhostUser => true,
        GuestBus::File => false,
        GuestBus::Unspecified => {
            return Err(ApiError::Invalid { field: "bus", object: format!("guest {name}") });
        }
    };
    let guest = find_guest(name, false).await?;
    if !request.dry_run && (guest.state != State::ShutOff || guest.has_saved_memory) {
        let (state, remedy) = match guest.has_saved_memory {
            true => ("saved", "start it, and then run virsh shutdown"),
            false => (guest.state.name(), "run virsh shutdown first"),
        };
        let problem = format!("it is {state}, and its disks change only while it is shut off");
        return Err(refusal(name, with_remedy(&problem, remedy)));
    }
    let fit = libvirt::vhost_fit(&guest.uuid).await.map_err(failed(name))?;
    let (state, mut disks, mut changed) = (context.current().await?, Vec::new(), Vec::new());
    let uses = context.guests.paths().uses(state.map(), &guest);
    for one in uses.iter().filter(|one| one.is_top && ![VARIABLES, TPM].contains(&one.disk.target.as_str())) {
        let (target, earlier_bus) = (one.disk.target.clone(), one.source.bus());
        let is_due = is_vhost != matches!(one.source, Source::VhostUser(_));
        let obstacle = if is_due && is_vhost { obstacle(context, &fit, one).await } else { None };
        let bus = match is_vhost {
            _ if !is_due || obstacle.is_some() => earlier_bus,
            true => "vhost-user",
            false => plain_source(context, &guest, one.volume).bus(),
        };
        changed.extend((bus != earlier_bus).then_some(one));
        disks.push(proto::DiskBusChange {
            target,
            volume: one.volume.name.clone(),
            earlier_bus: earlier_bus.to_owned(),
            bus: bus.to_owned(),
            obstacle: obstacle.unwrap_or_default(),
        });
    }
    let is_dead = |disk: &&Disk| {
        matches!(disk.source, Source::VhostUser(_)) && uses.iter().all(|one| one.disk.target != disk.target)
    };
    // The guest's start would wait for such a socket without an end.
    disks.extend(guest.disks.iter().filter(is_dead).map(|disk| {
        proto::DiskBusChange {
            target: disk.target.clone(),
            earlier_bus: disk.source.bus().to_owned(),
            bus: disk.source.bus().to_owned(),
            obstacle:
                "its socket is no volume of this node; if that was deleted, run virsh detach-disk --config"
                    .to_owned(),
            ..Default::default()
        }
    }));
    if disks.is_empty() {
        return Err(refusal(name, "it has no disk that is a volume".to_owned()));
    } else if is_vhost && disks.iter().all(|disk| disk.bus != "vhost-user") {
        let reasons = Vec::from_iter(disks.iter().map(|disk| format!("{}: {}", disk.target, disk.obstacle)));
        return Err(refusal(name, format!("none of its disks can get vhost-user ({})", reasons.join("; "))));
    } else if !request.dry_run && !changed.is_empty() {
        replace(context, &guest, &changed, is_vhost).await?;
    }
    Ok(proto::SetGuestBusReply {
        disks,
        adds_shared_memory: is_vhost && !changed.is_empty() && !fit.has_shared_memory,
        lacks_huge_pages: is_vhost && !fit.gets_huge_pages,
        has_old_qemu: is_vhost && !fit.is_qemu_new,
    })
}

async fn replace(
    context: &Context,
    guest: &Guest,
    uses: &[&Use<'_>],
    is_vhost: bool,
) -> Result<(), ApiError> {
    let (real, mut disks) = (context.handle.for_real().await, Vec::new());
    for Use { disk, volume, .. } in uses {
        let source = match is_vhost {
            true => vhost_source(context, volume).await?,
            false => plain_source(context, guest, volume),
        };
        let target = Some(disk.target.clone());
        disks.push(NewDisk { source, serial: serial(volume), is_read_only: false, target });
    }
    let request = Request::Replace { guest: guest.uuid.clone(), disks };
    libvirt::change::<()>(real, request).await.map_err(failed(&guest.name))?;
    for one in uses.iter().filter(|one| !is_vhost && one.volume.access != Access::Shared) {
        // A socket that stays open does no harm.
        let _ = vhost::close(context, one.volume.name.clone()).await;
    }
    // A start on another host must find the new definition.
    context.guests.await_records().await;
    Ok(())
}
