//! The actions on guests, and the shutdown of the cluster. A start or a move returns with its order.

use serde_json::json;
use xsan_client::view::value;
use xsan_client::view::vm::{VmSnapshotView, VmView, priority_name};
use xsan_protocol::error::Code;
use xsan_protocol::proto::move_guests_request::Guests;
use xsan_protocol::proto::{self, GuestMove, GuestPriority, GuestTransport};

use super::fields::invalid;
use super::{Action, Outcome, change};
use crate::caller::Failure;

fn priority(number: i32) -> &'static str {
    GuestPriority::try_from(number).map_or("", priority_name)
}

fn transport(number: i32) -> &'static str {
    match GuestTransport::try_from(number) {
        Ok(GuestTransport::Ssh) => "ssh",
        Ok(GuestTransport::Tls) => "tls",
        Ok(GuestTransport::Tcp) => "tcp",
        Err(_) => "",
    }
}

pub(super) async fn protect(mut action: Action) -> Outcome {
    let request = proto::ProtectGuestRequest {
        guest: action.fields.text("guest")?,
        is_protected: true,
        priority: action.fields.word("priority", priority)?,
        apart_from: action.fields.or_default("apart_from")?,
    };
    Ok(value(VmView::of(&change!(action, ProtectGuest, request))))
}

pub(super) async fn unprotect(mut action: Action) -> Outcome {
    let request = proto::ProtectGuestRequest { guest: action.fields.text("guest")?, ..Default::default() };
    Ok(value(VmView::of(&change!(action, ProtectGuest, request))))
}

pub(super) async fn start(mut action: Action) -> Outcome {
    let request = proto::StartGuestRequest {
        guest: action.fields.text("guest")?,
        node: action.fields.or_default("on")?,
        force: action.fields.flag("force")?,
    };
    Ok(value(VmView::of(&change!(action, StartGuest, request))))
}

async fn migrate(mut action: Action, guests: Guests, to: String, force: bool) -> Outcome {
    let transport = action.fields.word("transport", transport)?.unwrap_or_default();
    let request = proto::MoveGuestsRequest { guests: Some(guests), to, transport, force, dry_run: false };
    let dry_run = action.is_trial();
    let moves = change!(action, MoveGuests, proto::MoveGuestsRequest { dry_run, ..request.clone() }).moves;
    if dry_run && !force && moves.iter().any(|one| !one.problem.is_empty()) {
        // A plan is never refused. The trial of the change itself returns its refusal.
        change!(action, MoveGuests, request);
    }
    let view = |one: &GuestMove| {
        let problem = Some(&one.problem).filter(|problem| !problem.is_empty());
        json!({ "vm": one.guest, "from": one.from, "to": one.to, "problem": problem })
    };
    Ok(json!({ "moves": Vec::from_iter(moves.iter().map(view)) }))
}

pub(super) async fn move_one(mut action: Action) -> Outcome {
    let (guest, to) = (action.fields.text("guest")?, action.fields.or_default("to")?);
    migrate(action, Guests::Guest(guest), to, false).await
}

pub(super) async fn evacuate(mut action: Action) -> Outcome {
    let (node, force) = (action.fields.text("node")?, action.fields.flag("force")?);
    let guests = if action.fields.flag("back")? { Guests::BackToNode(node) } else { Guests::FromNode(node) };
    migrate(action, guests, String::new(), force).await
}

pub(super) async fn snapshot(mut action: Action) -> Outcome {
    let (guest, snapshot) = (action.fields.text("guest")?, action.fields.text("name")?);
    let (state, own) = (action.caller.context.handle.state(), action.caller.context.handle.node());
    // The guest may have moved under an open dialog. A definition that it has left here would freeze nothing.
    if let Some(record) = state.guests().named(&guest).ok().filter(|record| record.node != own.0) {
        let guest = state.describe_guest(record);
        let message = format!("guest {guest} is not on this host; take its snapshot on the page of its node");
        return Err(Failure::new(Code::GuestRefused, message));
    }
    let taken =
        change!(action, SnapshotGuest, proto::SnapshotGuestRequest { guest: guest.clone(), snapshot });
    let mut view = value(VmSnapshotView::of(&guest, &taken));
    view["not_frozen"] = taken.not_frozen.into();
    Ok(view)
}

/// The field `snapshot` is that of one disk, with its volume. So `identities` notices a later one of this name.
pub(super) async fn roll_back(mut action: Action) -> Outcome {
    let (guest, of_disk) = (action.fields.text("guest")?, action.fields.text("snapshot")?);
    let (_, name) = of_disk.split_once('@').ok_or_else(|| invalid("snapshot", &"is not VOLUME@NAME"))?;
    let request =
        proto::RollBackGuestRequest { guest, snapshot: name.to_owned(), dry_run: action.is_trial() };
    let reply = change!(action, RollBackGuest, request);
    Ok(json!({ "snapshots": reply.snapshots, "left_out": reply.left_out }))
}

/// The page never stops the nodes under other clients. They would lose writes.
pub(super) async fn shut_down(action: Action) -> Outcome {
    let request = |dry_run| proto::ShutDownRequest { whole_cluster: true, force: false, dry_run };
    let reply = change!(action, ShutDown, request(action.is_trial()));
    if action.is_trial() && !reply.other_clients.is_empty() {
        change!(action, ShutDown, request(false));
    }
    Ok(json!({ "guests": reply.guests }))
}
