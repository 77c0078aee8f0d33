//! The recorded guests for `vm info`, `vm list` and `health`.

use std::collections::BTreeSet;

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::guests::Choice;
use xsan_protocol::health::Check;
use xsan_protocol::ids::{NodeId, VolumeId};
use xsan_protocol::proto::{self, GuestImage, GuestRecord, GuestState};

use super::plans::shortened;
use super::survey::Survey;

/// Empty for a node that has left the cluster.
fn name_of(state: &ClusterState, node: u32) -> String {
    state.map().nodes.get(&NodeId(node)).map(|node| node.name.clone()).unwrap_or_default()
}

fn failures(state: &ClusterState, guest: &GuestRecord) -> Vec<String> {
    let all = guest.failures.iter().map(|failure| (failure.node, failure.reason.clone()));
    let all = all.chain(guest.doubt().map(|doubt| (guest.node, doubt)));
    all.map(|(node, reason)| format!("at {}: {reason}", name_of(state, node))).collect()
}

/// The reasons why no other host could restart a guest now. Otherwise `choice` gives it a host.
fn obstacles<'a>(choice: &mut Choice<'a>, guest: &'a GuestRecord) -> Vec<String> {
    match guest.local_things() {
        local if !local.is_empty() => vec![format!("only its host has {}", local.join(", "))],
        _ if guest.is_protected() && guest.definition().is_none() => {
            vec!["its definition has not arrived".to_owned()]
        }
        _ if !guest.has_attempts_left() => vec!["too many of its starts have failed".to_owned()],
        _ => Vec::from_iter(choice.choose(guest).err()),
    }
}

/// The part of a guest's description that only its record has.
pub fn status<'a>(
    state: &'a ClusterState,
    choice: &Choice<'a>,
    guest: &'a GuestRecord,
) -> proto::GuestStatus {
    let (protection, obstacles) = (guest.protection.as_ref(), obstacles(&mut choice.clone(), guest));
    let others =
        protection.iter().flat_map(|one| &one.apart_from).filter_map(|uuid| state.guests().get(uuid));
    proto::GuestStatus {
        uuid: guest.uuid.clone(),
        memory_bytes: guest.seen().memory_bytes,
        is_protected: guest.is_protected(),
        priority: protection.map_or(0, |protection| protection.priority),
        apart_from: others.map(|other| other.name().to_owned()).collect(),
        is_wanted: guest.is_wanted,
        is_starting: match guest.has_failed_here() {
            true => guest.is_wanted && obstacles.is_empty(),
            false => guest.is_ordered && !guest.is_active(),
        },
        failures: failures(state, guest),
        moving_to: guest.moving().map(|migration| name_of(state, migration.to)).unwrap_or_default(),
        move_error: guest.migration.as_ref().map(|migration| migration.error.clone()).unwrap_or_default(),
        evacuated_from: name_of(state, guest.evacuated_from),
        obstacles,
    }
}

/// Describes a guest from its record.
pub fn describe<'a>(survey: &'a Survey, choice: &Choice<'a>, guest: &'a GuestRecord) -> proto::Guest {
    let (state, seen) = (&survey.state, guest.seen());
    let name = |image: &GuestImage| state.map().volumes[&VolumeId(image.volume)].name.clone();
    let disk = |images: &[GuestImage]| proto::GuestDisk {
        target: images[0].target.clone(),
        volume: images.iter().find(|image| !image.is_backing).map(name).unwrap_or_default(),
        bus: images[0].bus.clone(),
        format: images[0].format.clone(),
        backing: images.iter().filter(|image| image.is_backing).map(name).collect(),
        pauses: false,
    };
    let has_libvirt = state.guests().host(NodeId(guest.node)).is_none_or(|host| host.memory_bytes > 0);
    let is_known = !guest.is_active() || survey.serves(NodeId(guest.node)) && has_libvirt;
    proto::Guest {
        name: seen.name.clone(),
        node: name_of(state, guest.node),
        state: if is_known { seen.state().name() } else { "unknown" }.to_owned(),
        disks: seen.images.chunk_by(|one, next| one.target == next.target).map(disk).collect(),
        has_saved_memory: seen.state() == GuestState::Saved,
        status: Some(status(state, choice, guest)),
    }
}

/// The guests that run on a host, as far as the cluster knows.
pub fn running_at(state: &ClusterState, node: NodeId) -> Vec<String> {
    state.guests().at(node).filter(|guest| guest.is_active()).map(|guest| guest.name().to_owned()).collect()
}

/// Returns the check, the object and the message of each finding.
pub fn findings(survey: &Survey) -> Vec<(Check, String, String)> {
    let (state, mut found) = (&*survey.state, Vec::new());
    if survey.health.is_empty() || state.guests().count() == 0 {
        return found;
    }
    let (choice, mut restartable) = (Choice::new(state, |node| survey.serves(node)), Vec::new());
    for node in state.map().nodes.keys().copied().chain([NodeId(0)]) {
        let (is_up, mut choice) = (node.0 != 0 && survey.serves(node), choice.clone());
        let mut guests = Vec::from_iter(state.guests().at(node).filter(|guest| {
            guest.is_active() || guest.is_wanted || guest.is_ordered || guest.doubt().is_some()
        }));
        guests.sort_by_key(|guest| guest.rank());
        let is_spared = node.0 != 0 && (state.has_stopped(node) || state.nodes().is_in_maintenance(node));
        let (mut restarting, mut staying) = (Vec::new(), Vec::new());
        for guest in guests {
            let object = format!("guest {}", guest.name());
            let obstacles =
                if guest.is_protected() { obstacles(&mut choice, guest).join(", ") } else { String::new() };
            if guest.has_failed_here() && !guest.is_active() || guest.doubt().is_some() {
                found.push((
                    Check::GuestDown,
                    object,
                    format!("it does not start {}", failures(state, guest).join("; ")),
                ));
            } else if !obstacles.is_empty() {
                let (check, when) =
                    if is_up { (Check::GuestUnprotected, "would") } else { (Check::GuestDown, "does") };
                found.push((check, object, format!("it {when} not restart on another host: {obstacles}")));
            } else if !is_up {
                if guest.is_protected() && !is_spared { &mut restarting } else { &mut staying }
                    .push(guest.name().to_owned());
            } else if guest.is_protected() {
                restartable.push(guest);
            }
        }
        let delay = state.settings().guest_restart_delay.as_secs();
        let ends = [
            format!("restart on other hosts once it has been down for {delay} s"),
            "do not restart elsewhere".to_owned(),
        ];
        for (names, end) in [restarting, staying].into_iter().zip(ends).filter(|(names, _)| !names.is_empty())
        {
            found.push((
                Check::GuestDown,
                format!("node {}", state.node_name(node)),
                format!("its guests {} {end}", shortened(names)),
            ));
        }
    }
    found.extend(crowded_rooms(survey, restartable));
    found
}

/// Finds the rooms whose guests outlast the loss of their host, but not that of the whole room.
fn crowded_rooms<'a>(survey: &'a Survey, mut guests: Vec<&'a GuestRecord>) -> Vec<(Check, String, String)> {
    let (state, map, mut found) = (&*survey.state, survey.state.map(), Vec::new());
    guests.retain(|guest| guest.volumes().any(|id| !map.pools[&map.volumes[&id].pool].rooms.is_empty()));
    guests.sort_by_key(|guest| guest.rank());
    // `ROOM_MISSING` reports the other pairs.
    let is_up = |room: &&str| state.nodes_in(room).into_iter().any(|node| survey.serves(node));
    for room in
        BTreeSet::from_iter(state.room_pairs().into_iter().filter(|pair| pair.iter().all(is_up)).flatten())
    {
        let nodes = state.nodes_in(room);
        let mut choice = Choice::new(state, |node| survey.serves(node) && !nodes.contains(&node));
        let inside = guests.iter().filter(|guest| nodes.contains(&NodeId(guest.node)));
        let (names, reasons): (Vec<_>, Vec<_>) =
            inside.filter_map(|guest| Some((guest.name().to_owned(), choice.choose(guest).err()?))).unzip();
        if let Some(reason) = reasons.first() {
            let message = format!("its guests {} would not restart outside it: {reason}", shortened(names));
            found.push((Check::GuestUnprotected, format!("room {room}"), message));
        }
    }
    found
}
