//! Answers requests about the records of guests. Their hosts carry out the orders (`xsan_control_guests`).

use std::sync::Arc;

use tokio::time::timeout;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::Command;
use xsan_control_core::state::error::StateError;
use xsan_control_core::state::guests::Choice;
use xsan_control_core::timing::LEADER_WAIT;
use xsan_protocol::ids::{NodeId, VolumeId};
use xsan_protocol::proto::guest_command::{Migrate, Nothing, RollBack, Step};
use xsan_protocol::proto::move_guests_request::Guests;
use xsan_protocol::proto::{self, GuestCommand, GuestProtection, GuestRecord, HostPhase};

use crate::dispatch::handlers;
use crate::error::ApiError;
use crate::observe::guests::describe;
use crate::observe::plans::shortened;
use crate::observe::survey::Survey;
use crate::{Context, find_node};

/// The host of a guest that was just defined or started reports it within this time.
const RECORD_WAIT: std::time::Duration = std::time::Duration::from_secs(2);

handlers! {
    GetGuest => |node, r| get(node, &r.guest).await;
    ProtectGuest => |node, r| protect(node, r).await;
    StartGuest => |node, r| start(node, r).await;
    RollBackGuest => |node, r, by| roll_back(node, &by.caller, r).await;
    MoveGuests => |node, r| move_guests(node, r).await;
}

fn refuse<T>(guest: &GuestRecord, problem: String) -> Result<T, ApiError> {
    Err(StateError::GuestRefused { name: guest.name().to_owned(), problem }.into())
}

async fn find(context: &Context, name: &str) -> Result<GuestRecord, ApiError> {
    let mut states = context.handle.watch_state();
    let is_known = |state: &Arc<ClusterState>| {
        !matches!(state.guests().named(name), Err(StateError::GuestNotFound { .. }))
    };
    let _ = timeout(RECORD_WAIT, states.wait_for(is_known)).await;
    Ok(context.handle.state().guests().named(name)?.clone())
}

async fn get(context: &Context, name: &str) -> Result<proto::Guest, ApiError> {
    let uuid = find(context, name).await?.uuid;
    let survey = Survey::of_leader(context).await;
    let choice = Choice::new(&survey.state, |node| survey.serves(node));
    Ok(describe(&survey, &choice, survey.state.guests().named(&uuid)?))
}

fn command(guest: &GuestRecord, node: NodeId, step: Step) -> Command {
    let command = GuestCommand { uuid: guest.uuid.clone(), turn: guest.turn, node: node.0, step: Some(step) };
    Command::ChangeGuest(command.into())
}

async fn commit(context: &Context, guest: &GuestRecord, node: NodeId, step: Step) -> Result<(), ApiError> {
    Ok(context.handle.propose_and_apply(command(guest, node, step)).await.map(drop)?)
}

/// The record with everything that this host's libvirt has done before the call.
pub(super) async fn current(context: &Context, name: &str) -> Result<GuestRecord, ApiError> {
    context.guests.await_records().await;
    context.catch_up().await?;
    find(context, name).await
}

async fn protect(context: &Context, request: proto::ProtectGuestRequest) -> Result<proto::Guest, ApiError> {
    let (guest, own) = (current(context, &request.guest).await?, context.handle.node());
    if !request.is_protected {
        let shown = get(context, &guest.uuid).await?;
        commit(context, &guest, own, Step::Unprotect(Nothing {})).await?;
        // A guest without a host has no record any more.
        return if guest.node == 0 {
            Ok(proto::Guest { status: None, ..shown })
        } else {
            get(context, &guest.uuid).await
        };
    }
    let priority =
        request.priority.or(guest.protection.as_ref().map(|earlier| earlier.priority)).unwrap_or_default();
    let mut wanted = GuestProtection { priority, ..GuestProtection::default() };
    for other in &request.apart_from {
        wanted.apart_from.push(find(context, other).await?.uuid);
    }
    commit(context, &guest, own, Step::Protect(wanted)).await?;
    let mut states = context.handle.watch_state();
    let has_ended = |guest: &GuestRecord| guest.is_portable() || guest.has_failed_here();
    let _ = timeout(
        LEADER_WAIT / 2,
        states.wait_for(|state| state.guests().get(&guest.uuid).is_none_or(has_ended)),
    )
    .await;
    let now = find(context, &guest.uuid).await?;
    if now.is_portable() {
        return get(context, &guest.uuid).await;
    } else if !guest.is_protected() {
        commit(context, &now, own, Step::Unprotect(Nothing {})).await?;
    }
    let host = context.handle.state().node_name(NodeId(now.node));
    let silent = || format!("its definition does not arrive; node and libvirtd must run at {host}");
    refuse(&now, now.failures.last().map_or_else(silent, |failure| failure.reason.clone()))
}

async fn start(context: &Context, request: proto::StartGuestRequest) -> Result<proto::Guest, ApiError> {
    let guest = current(context, &request.guest).await?;
    let survey = Survey::of_leader(context).await;
    let (state, own) = (&survey.state, NodeId(guest.node));
    let mut choice = Choice::new(state, |node| survey.serves(node));
    let is_up = |node| survey.serves(node) && state.host_phase(node) == HostPhase::Up;
    let fresh = GuestRecord { failures: Vec::new(), ..guest.clone() };
    let node = match request.node.as_str() {
        "" if is_up(own) || !guest.is_portable() => own,
        "" => choice
            .choose(&fresh)
            .or_else(|reasons| refuse(&guest, format!("no host can take it: {reasons}")))?,
        name => find_node(state, name)?.id,
    };
    let is_possible = node == own || guest.is_portable();
    if !is_up(node) || state.guests().host(node).is_none_or(|host| host.memory_bytes == 0) {
        return refuse(&guest, format!("{} is down, stops, or runs no libvirtd", state.node_name(node)));
    } else if let Some(objection) = choice.objection(&guest, node).filter(|_| node != own && is_possible) {
        return refuse(&guest, objection);
    }
    // After a clean stop of its node, nothing pauses the old run.
    let is_left_behind =
        is_possible && !survey.serves(own) && state.holds_of(&guest).any(|hold| hold.node == own.0);
    if is_left_behind && !request.force {
        let host = state.node_name(own);
        return refuse(
            &guest,
            format!("it may still run at {host}, or is saved there; if that host is off, give --force"),
        );
    }
    let step = if is_left_behind { Step::ForceStart(Nothing {}) } else { Step::Start(Nothing {}) };
    commit(context, &guest, node, step).await?;
    get(context, &guest.uuid).await
}

async fn roll_back(
    context: &Context,
    caller: &xsan_trust::Caller,
    request: proto::RollBackGuestRequest,
) -> Result<proto::RollBackGuestReply, ApiError> {
    let (guest, state) = (current(context, &request.guest).await?, context.handle.state());
    let (mut snapshots, mut reply) = (Vec::new(), proto::RollBackGuestReply::default());
    let mut first = None;
    for image in guest.seen().images.iter().filter(|image| !image.is_read_only) {
        let Some(volume) = state.map().volumes.get(&VolumeId(image.volume)) else { continue };
        let name = format!("{}@{}", volume.name, request.snapshot);
        match (
            state.guests().of(volume.id).find(|other| other.uuid != guest.uuid),
            state.map().volume_named(&name),
        ) {
            (Some(other), _) => {
                reply.left_out.push(format!("{}, which guest {} has too", volume.name, other.name()))
            }
            (None, None) if snapshots.is_empty() => return Err(ApiError::SnapshotNotFound { name }),
            (None, None) => {
                return refuse(
                    &guest,
                    format!("{name} does not exist; xsan-cli snapshot rollback changes single disks"),
                );
            }
            (None, Some(named)) => {
                let snapshot = state.of_same_point(first.get_or_insert(named), named)?;
                if !image.is_backing && guest.partial_snapshots.contains(&snapshot.id.0) {
                    let name = &snapshot.name;
                    let remedy = "roll back both files with xsan-cli snapshot rollback --alone, and make the overlay its disk again";
                    return refuse(
                        &guest,
                        format!("{name} lacks the data of an overlay that was merged since; {remedy}"),
                    );
                } else if !snapshots.contains(&snapshot.id.0) {
                    snapshots.push(snapshot.id.0);
                    reply.snapshots.push(snapshot.name.clone());
                }
            }
        }
    }
    reply.left_out.extend(guest.local_things().into_iter().map(|thing| format!("{thing}, which is local")));
    if snapshots.is_empty() {
        return refuse(&guest, "it has no writable volume of its own".to_owned());
    }
    let together = Vec::from_iter(snapshots.iter().copied().map(VolumeId));
    let (node, step) = (context.handle.node(), Step::RollBack(RollBack { snapshots }));
    // The guest, or a program that has read its file, may just have ended.
    let is_closed = |state: &Arc<ClusterState>| {
        let volumes = guest.volumes().filter_map(|id| state.map().volumes.get(&id));
        volumes.filter(|one| state.guests().of(one.id).count() == 1).all(|one| one.attached_nodes.is_empty())
    };
    if !guest.is_active() {
        let _ = timeout(super::CLOSE_WAIT, context.handle.watch_state().wait_for(is_closed)).await;
    }
    // The record can say "running" after the guest has ended, so a trial of the command decides whether the disks are in use.
    context.handle.state().tried(&command(&guest, node, step.clone())).map_err(ApiError::Refused)?;
    crate::overlays::check_roll_back(context, caller, &together).await?;
    if !request.dry_run {
        commit(context, &guest, node, step).await?;
    }
    Ok(reply)
}

async fn move_guests(
    context: &Context,
    request: proto::MoveGuestsRequest,
) -> Result<proto::MoveGuestsReply, ApiError> {
    context.guests.await_records().await;
    context.catch_up().await?;
    let survey = Survey::of_leader(context).await;
    let (state, is_evacuation) = (&survey.state, matches!(request.guests, Some(Guests::FromNode(_))));
    let node = |name: &str| find_node(state, name).map(|node| node.id);
    let running = || state.guests().iter().filter(|guest| guest.is_active());
    let (mut guests, to): (Vec<_>, _) = match &request.guests {
        Some(Guests::Guest(name)) if request.to.is_empty() => (vec![state.guests().named(name)?], None),
        Some(Guests::Guest(name)) => (vec![state.guests().named(name)?], Some(node(&request.to)?)),
        Some(Guests::FromNode(name)) => {
            (state.guests().at(node(name)?).filter(|guest| guest.is_active()).collect(), None)
        }
        Some(Guests::BackToNode(name)) => {
            let back = node(name)?;
            (
                running().filter(|guest| guest.evacuated_from == back.0 && guest.node != back.0).collect(),
                Some(back),
            )
        }
        None => return Err(ApiError::Invalid { field: "guests", object: "guests".to_owned() }),
    };
    guests.sort_by_key(|guest| (guest.rank(), std::cmp::Reverse(guest.seen().memory_bytes)));
    let mut choice = Choice::new(state, |node| survey.serves(node));
    let plan =
        Vec::from_iter(guests.into_iter().map(|guest| (guest, target_of(&survey, &mut choice, guest, to))));
    let stuck = plan.iter().filter_map(|(guest, target)| Some((guest, target.as_ref().err()?)));
    match &Vec::from_iter(stuck)[..] {
        _ if request.dry_run || request.force => {}
        [] => {}
        [(guest, problem)] if plan.len() == 1 => return refuse(guest, (*problem).clone()),
        all @ [(first, _), ..] => {
            let all = shortened(
                all.iter().map(|(guest, problem)| format!("{} ({problem})", guest.name())).collect(),
            );
            return refuse(
                first,
                format!("no guest was moved, because these cannot move: {all}; --force moves the others"),
            );
        }
    }
    let mut moves = Vec::new();
    for (guest, target) in plan {
        if let Some(node) = target.as_ref().ok().filter(|_| !request.dry_run) {
            commit(
                context,
                guest,
                *node,
                Step::Migrate(Migrate { transport: request.transport, is_evacuation }),
            )
            .await?;
        }
        moves.push(proto::GuestMove {
            guest: guest.name().to_owned(),
            uuid: guest.uuid.clone(),
            from: state.node_name(NodeId(guest.node)),
            to: target.as_ref().map(|node| state.node_name(*node)).unwrap_or_default(),
            problem: target.err().unwrap_or_default(),
        });
    }
    Ok(proto::MoveGuestsReply { moves })
}

/// # Errors
/// The reason why the guest must stay.
fn target_of<'a>(
    survey: &Survey,
    choice: &mut Choice<'a>,
    guest: &'a GuestRecord,
    wanted: Option<NodeId>,
) -> Result<NodeId, String> {
    let moving_to = guest.moving().map(|migration| NodeId(migration.to));
    match wanted.or(moving_to) {
        _ if !guest.is_active() => {
            Err("it does not run; xsan-cli vm start --on starts a protected guest elsewhere".to_owned())
        }
        _ if !survey.serves(NodeId(guest.node)) => Err("its node is down".to_owned()),
        _ if !guest.seen().local.is_empty() => {
            Err(format!("only its host has {}", guest.seen().local.join(", ")))
        }
        _ if guest.seen().has_snapshots => Err(GuestRecord::SNAPSHOTS.to_owned()),
        Some(node) if node.0 == guest.node => Err("it runs there already".to_owned()),
        Some(node) => choice.objection(guest, node).map_or(Ok(node), Err),
        None => choice.choose(guest),
    }
}
