//! The actions on peers and mirrors. A forced failover takes the command.

use serde_json::json;
use xsan_client::view::mirror::{MirrorView, PeerView};
use xsan_client::view::value;
use xsan_protocol::proto;
use xsan_protocol::proto::change_mirror_request::Change;

use super::fields::Fields;
use super::{Action, Outcome, change};
use crate::caller::Failure;

pub(super) async fn create_peer_token(mut action: Action) -> Outcome {
    let request = proto::CreatePeerTokenRequest { name: action.fields.or_default("name")? };
    let reply = change!(action, CreatePeerToken, request);
    Ok(json!({ "token": reply.token, "expires_unix_ms": reply.expires_unix_ms }))
}

pub(super) async fn add_peer(mut action: Action) -> Outcome {
    let (name, token) = (action.fields.text("name")?, action.fields.text("token")?);
    let request = proto::AddPeerRequest { name, token, ..Default::default() };
    Ok(value(PeerView::of(&change!(action, AddPeer, request))))
}

pub(super) async fn delete_peer(mut action: Action) -> Outcome {
    let name = action.fields.text("name")?;
    change!(action, DeletePeer, proto::DeletePeerRequest { name: name.clone(), only_rights: false });
    Ok(json!({ "deleted": name }))
}

fn settings(fields: &mut Fields) -> Result<proto::MirrorSettingsChange, Failure> {
    Ok(proto::MirrorSettingsChange {
        every_ms: fields.optional("every_ms")?,
        bytes_per_second: fields.limit_bytes("rate")?,
        keep: fields.optional("keep")?,
        is_paused: fields.optional("is_paused")?,
        ..Default::default()
    })
}

pub(super) async fn create_mirror(mut action: Action) -> Outcome {
    let fields = &mut action.fields;
    let selection = proto::MirrorSelection {
        volumes: fields.or_default("volumes")?,
        file_systems: fields.or_default("file_systems")?,
        object_stores: fields.or_default("object_stores")?,
        ..Default::default()
    };
    let request = proto::CreateMirrorRequest {
        name: fields.text("name")?,
        peer: fields.text("peer")?,
        selection: Some(selection),
        settings: Some(settings(fields)?),
    };
    Ok(value(MirrorView::of(&change!(action, CreateMirror, request))))
}

async fn apply(mut action: Action, change: Change) -> Outcome {
    let request = proto::ChangeMirrorRequest { name: action.fields.text("name")?, change: Some(change) };
    Ok(value(MirrorView::of(&change!(action, ChangeMirror, request))))
}

pub(super) async fn change_mirror(mut action: Action) -> Outcome {
    let settings = settings(&mut action.fields)?;
    apply(action, Change::Set(settings)).await
}

pub(super) async fn sync_mirror(action: Action) -> Outcome {
    apply(action, Change::Sync(true)).await
}

pub(super) async fn promote_mirror(mut action: Action) -> Outcome {
    let (name, dry_run) = (action.fields.text("name")?, action.is_trial());
    let request = proto::PromoteMirrorRequest { name, dry_run, ..Default::default() };
    let reply = change!(action, PromoteMirror, request);
    Ok(json!({
        "mirror": reply.mirror.as_ref().map(MirrorView::of),
        "peer_problem": Some(&reply.peer_problem).filter(|problem| !problem.is_empty()),
    }))
}

pub(super) async fn delete_mirror(mut action: Action) -> Outcome {
    let name = action.fields.text("name")?;
    change!(action, DeleteMirror, proto::DeleteMirrorRequest { name: name.clone(), force: false });
    Ok(json!({ "deleted": name }))
}
