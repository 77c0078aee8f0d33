//! The guests of mirrors: their disks become members, and their definitions travel with the points.
//!
//! No site defines a guest by itself. A definition can name any file of its host, so the peer would be root there.

use std::time::Duration;

use tokio::time::sleep;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::error::{Refusal, StateError};
use xsan_control_guests::disks::Use;
use xsan_control_guests::libvirt;
use xsan_protocol::checksum::crc64;
use xsan_protocol::error::Code;
use xsan_protocol::health::Check;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::proto::get_mirror_guest_reply::Image;
use xsan_protocol::proto::mirror_command::{Add, Step};
use xsan_protocol::proto::{
    GetMirrorGuestReply, GetMirrorGuestRequest, GuestDefinition, Mirror, MirrorGuest, MirrorImage,
    MirrorRole, MirrorSelection,
};

use super::{commit, find_point, try_step};
use crate::Context;
use crate::buckets::newest;
use crate::error::ApiError;
use crate::guests::{failed, find_guest};

/// A changed definition, or a new disk, is in the points after this time.
const REFRESH_INTERVAL: Duration = Duration::from_secs(20);

/// Adds the disks of the selected guests of this host to a selection. Also returns the disks that are no volumes.
pub async fn expand(
    context: &Context,
    mut selection: MirrorSelection,
) -> Result<(Add, Vec<String>), ApiError> {
    let (mut add, mut left_out) = (Add::default(), Vec::new());
    // The parent of a pool stands for its files.
    let state = context.handle.state();
    let pool_of = |name: &str| {
        Some(state.map().volume_named(name)?.libvirt_pool.clone()).filter(|pool| !pool.is_empty())
    };
    selection.pools.extend(selection.volumes.iter().filter_map(|name| pool_of(name)));
    let is_empty = |name: &str| {
        state.map().volume_named(name).is_some_and(|parent| state.properties().is_unopened(parent.id))
    };
    selection.volumes.retain(|name| pool_of(name).is_none() || !is_empty(name));
    for name in std::mem::take(&mut selection.guests) {
        let guest = find_guest(&name, true).await?;
        let xml: String = libvirt::definition(&guest.uuid).await.map_err(failed(&name))?;
        let state = context.handle.state();
        let mut uses = context.guests.paths().uses(state.map(), &guest);
        uses.retain(|one| one.volume.snapshot_of.is_none());
        let is_whole =
            |target: &str, below: usize| uses.iter().filter(|one| one.disk.target == target).count() > below;
        let others = guest
            .disks
            .iter()
            .filter(|disk| !disk.is_read_only && !is_whole(&disk.target, disk.backing.len()));
        left_out.extend(others.map(|disk| format!("disk {} of guest {}", disk.target, guest.name)));
        if uses.is_empty() {
            let message = "it has no disk that is a volume".to_owned();
            return Err(ApiError::Libvirt { object: format!("guest {name}"), message });
        }
        selection.volumes.extend(uses.iter().map(|one| one.volume.name.clone()));
        let image =
            |one: &Use<'_>| MirrorImage { volume: one.volume.id.0, name: one.volume.name.clone(), member: 0 };
        let digest = crc64(xml.as_bytes());
        add.guests.push(MirrorGuest {
            name: guest.name.clone(),
            definition: digest,
            node: context.handle.node().0,
            images: uses.iter().map(image).collect(),
        });
        add.definitions.push(GuestDefinition { digest, xml });
    }
    Ok((Add { selection: Some(selection), ..add }, left_out))
}

/// Whether the guest runs on this node's host. For one that runs nowhere: whether it did so last.
fn runs_here(state: &ClusterState, mirror: &Mirror, guest: &MirrorGuest, node: u32) -> Option<bool> {
    let volumes = mirror.members.iter().map(|member| VolumeId(member.volumes[0]));
    let holds =
        volumes.flat_map(|volume| state.holds().valid(volume)).filter(|hold| hold.guest == guest.name);
    match holds.map(|hold| hold.node).max() {
        Some(holder) => (holder == node).then_some(true),
        None => (guest.node == node).then_some(false),
    }
}

/// Keeps the disks and the definitions of this host's guests up to date. Never returns.
pub async fn refresh(context: &Context) {
    loop {
        sleep(REFRESH_INTERVAL).await;
        let (state, mut problems) = (context.handle.state(), Vec::new());
        for mirror in state.mirrors().iter().filter(|mirror| mirror.role() == MirrorRole::Primary) {
            for guest in &mirror.guests {
                let Some(is_running) = runs_here(&state, mirror, guest, context.handle.node().0) else {
                    continue;
                };
                match refresh_one(context, mirror, guest).await {
                    Ok(left_out) => problems.extend(
                        left_out
                            .iter()
                            .map(|disk| format!("mirror {} lacks {disk}, which is no volume", mirror.name)),
                    ),
                    // A guest that is shut off may have been undefined. Its last definition stays.
                    Err(ApiError::Libvirt { .. }) if !is_running => {}
                    Err(error) => problems.push(format!(
                        "mirror {} does not follow guest {}: {error}",
                        mirror.name, guest.name
                    )),
                }
            }
        }
        context.problems.set(Check::MirrorFailing, "guests", problems.into_iter().next());
    }
}

async fn refresh_one(
    context: &Context,
    mirror: &Mirror,
    guest: &MirrorGuest,
) -> Result<Vec<String>, ApiError> {
    let (add, left_out) =
        expand(context, MirrorSelection { guests: vec![guest.name.clone()], ..Default::default() }).await?;
    let step = Step::Add(Add { is_refresh: true, ..add });
    if try_step(context, &context.handle.state(), (mirror.id, mirror.term), step.clone())? {
        commit(context, (mirror.id, mirror.term), step).await?;
    }
    Ok(left_out)
}

/// Returns a definition as it was saved, with the volumes by which the caller translates it.
pub async fn definition(
    context: &Context,
    request: GetMirrorGuestRequest,
) -> Result<GetMirrorGuestReply, ApiError> {
    let state = newest(context).await;
    let mirror = state.mirrors().named(&request.name)?;
    let guests = match request.point.as_str() {
        "" => &mirror.guests,
        point => &find_point(&state, mirror, point)?.content().guests,
    };
    let guest = guests.iter().find(|guest| guest.name == request.guest);
    let found = guest.and_then(|guest| mirror.definitions.iter().find(|one| one.digest == guest.definition));
    let problem = format!("it has no guest {}", request.guest);
    let (guest, found) =
        guest.zip(found).ok_or(StateError::MirrorRefused { name: request.name.clone(), problem })?;
    if !request.translates && found.xml.contains("vhostuser") {
        let object = format!("guest {}", guest.name);
        let message = format!(
            "{object} has sockets that may lead to other volumes here; get it with xsan-cli mirror guest"
        );
        return Err(ApiError::Refused(Refusal { code: Code::DiskUntranslated, object, message }));
    }
    let images = state.images_of(mirror, guest).into_iter();
    let images = images.map(|(image, volume)| Image { name: image.name, id: image.volume, volume }).collect();
    Ok(GetMirrorGuestReply { digest: found.digest, xml: found.xml.clone(), images })
}
