//! The actions on nodes, their devices, and tasks.

use serde_json::json;
use xsan_client::view::node::PlanView;
use xsan_client::view::policy::media;
use xsan_client::view::task::CancelledView;
use xsan_client::view::value;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::change_device_request::Change;
use xsan_protocol::proto::{self, ChangeDeviceRequest, NodePlan};

use super::fields::{Fields, invalid};
use super::{Action, Outcome, change};
use crate::caller::Failure;

const TOKEN_LIFETIME_MS: u64 = 3_600_000;

pub(super) async fn set_maintenance(mut action: Action) -> Outcome {
    let (node, dry_run) = (action.fields.text("node")?, action.is_trial());
    let on = action.fields.optional("on")?.ok_or_else(|| invalid("on", &"is missing"))?;
    let request = proto::SetMaintenanceRequest { node, on, dry_run, force: false };
    Ok(value(PlanView::of(&change!(action, SetMaintenance, request), dry_run)))
}

pub(super) async fn remove(mut action: Action) -> Outcome {
    let (node, cancel, dry_run) =
        (action.fields.text("node")?, action.fields.flag("cancel")?, action.is_trial());
    let request = proto::RemoveNodeRequest { node, cancel, dry_run, force: false, agreed: None };
    Ok(value(PlanView::of(&change!(action, RemoveNode, request), dry_run)))
}

pub(super) async fn create_token(mut action: Action) -> Outcome {
    let lifetime_ms = action.fields.optional("expires_ms")?.unwrap_or(TOKEN_LIFETIME_MS);
    let proto::CreateTokenReply { token, expires_unix_ms, cluster_id, join_address } =
        change!(action, CreateToken, proto::CreateTokenRequest { lifetime_ms });
    let token = format!("{token}@{cluster_id}@{join_address}");
    Ok(json!({ "token": token, "expires_unix_ms": expires_unix_ms, "join_address": join_address }))
}

/// The page never formats a device that has content. That takes the command, which shows the content and asks.
fn new_device(fields: &mut Fields) -> Result<proto::AddDevice, Failure> {
    let (path, media) = (fields.text("path")?, fields.word("media", media)?.unwrap_or_default());
    Ok(proto::AddDevice { path, media, ..Default::default() })
}

pub(super) async fn add_device(mut action: Action) -> Outcome {
    let (node, is_cache) = (action.fields.text("node")?, action.fields.flag("is_cache")?);
    let add = proto::AddDevice { is_cache, ..new_device(&mut action.fields)? };
    // A node of an earlier release cannot examine a device without adding it.
    if action.is_trial() && action.caller.context.handle.state().feature_level() < FeatureLevel::REPLACEMENTS
    {
        return Ok(json!({ "is_unchecked": true }));
    }
    let change = Some(if action.is_trial() { Change::TryAdd(add) } else { Change::Add(add) });
    let reply = change!(action, ChangeDevice, ChangeDeviceRequest { node: node.clone(), change });
    Ok(
        json!({ "node": node, "device": reply.path, "was_leaving": reply.was_leaving, "memory": reply.memory }),
    )
}

async fn drain(mut action: Action, change: Change) -> Outcome {
    let node = action.fields.text("node")?;
    let request = ChangeDeviceRequest { node: node.clone(), change: Some(change) };
    let reply = change!(action, ChangeDevice, request);
    let mut view =
        value(PlanView::of(&NodePlan { name: node, ..reply.plan.unwrap_or_default() }, action.is_trial()));
    if let Some(successor) = reply.successor {
        view["media"] = successor.media.into();
    }
    Ok(view)
}

pub(super) async fn remove_device(mut action: Action) -> Outcome {
    let remove = proto::RemoveDevice { path: action.fields.text("path")?, dry_run: action.is_trial() };
    drain(action, Change::Remove(remove)).await
}

pub(super) async fn replace_device(mut action: Action) -> Outcome {
    let (old, new) = (action.fields.text("old")?, Some(new_device(&mut action.fields)?));
    let replace = proto::ReplaceDevice { old, new, dry_run: action.is_trial() };
    drain(action, Change::Replace(replace)).await
}

pub(super) async fn cancel_task(mut action: Action) -> Outcome {
    let id = action.fields.text("id")?;
    let reply = change!(action, CancelTask, proto::CancelTaskRequest { id: id.clone(), keep: false });
    Ok(value(CancelledView::of(&id, reply.outcome())))
}
