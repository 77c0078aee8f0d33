//! The actions on schedules of backups, peers and mirrors. A forced failover takes the command.

use serde_json::json;
use xsan_client::view::mirror::{MirrorView, PeerView, ScheduleView};
use xsan_client::view::value;
use xsan_protocol::proto::change_mirror_request::Change;
use xsan_protocol::proto::{self, BackupScheduleName, ListBackupSchedulesReply};

use super::fields::Fields;
use super::{Action, Outcome, change};
use crate::caller::Failure;

/// The defaults of `xsan-cli backup schedule create`.
const EVERY_MS: u64 = 86_400_000;
const LATE_MARGIN_MS: u64 = 600_000;
const CHAIN_MAX: u32 = 30;

fn schedule(reply: &ListBackupSchedulesReply) -> Outcome {
    Ok(value(reply.schedules.first().map(|one| ScheduleView::of(one, reply.unix_ms))))
}

pub(super) async fn create_schedule(mut action: Action) -> Outcome {
    let fields = &mut action.fields;
    let (name, every_ms) = (fields.text("name")?, fields.optional::<u64>("every_ms")?.unwrap_or(EVERY_MS));
    let plan = proto::BackupPlan {
        name,
        volumes: fields.or_default("volumes")?,
        repository: fields.text("repository")?,
        node: fields.or_default("node")?,
        every_ms,
        phase_ms: fields.or_default("at_ms")?,
        late_after_ms: every_ms.saturating_add(every_ms / 2 + LATE_MARGIN_MS),
        keep: fields.or_default("keep")?,
        chain_max: CHAIN_MAX,
        new_repository: fields.flag("new_repository")?,
        endpoint: fields.or_default("endpoint")?,
        region: fields.or_default("region")?,
        ca_bundle: fields.or_default("ca_bundle")?,
        access_key: fields.or_default("access_key")?,
        secret_key: fields.or_default("secret_key")?,
        passphrase: fields.or_default("passphrase")?,
        ..proto::BackupPlan::default()
    };
    let request = proto::SetBackupScheduleRequest { plan: Some(plan), replaces: false };
    schedule(&change!(action, SetBackupSchedule, request))
}

pub(super) async fn run_schedule(mut action: Action) -> Outcome {
    let name = action.fields.text("name")?;
    schedule(&change!(action, RunBackupSchedule, BackupScheduleName { name }))
}

pub(super) async fn delete_schedule(mut action: Action) -> Outcome {
    let name = action.fields.text("name")?;
    change!(action, DeleteBackupSchedule, BackupScheduleName { name: name.clone() });
    Ok(json!({ "deleted": name }))
}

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
