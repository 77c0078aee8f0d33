//! The changes that the page makes. Each is one call of the API, and a dry run returns the view of the CLI's.

use axum::Json;
use axum::extract::rejection::JsonRejection;
use serde::Deserialize;
use serde_json::{Value, json};
use xsan_client::view::snapshot::RescheduledView;
use xsan_client::view::task::CancelledView;
use xsan_client::view::volume::InfoView;
use xsan_client::view::{node, value, volume};
use xsan_nodekit::size;
use xsan_protocol::error::Code;
use xsan_protocol::proto;
use xsan_protocol::units::SECTOR_SIZE;

use super::caller::{Caller, Failure, call};

#[derive(Deserialize)]
#[serde(tag = "action", rename_all = "snake_case", deny_unknown_fields)]
pub enum Action {
    CreateVolume { name: String, size: String, policy: String, replica_count: Option<u32> },
    GrowVolume { name: String, size: String },
    SetPolicy { name: String, policy: String, dry_run: bool },
    DeleteVolume { name: String },
    CreateSnapshot { name: String },
    DeleteSnapshot { name: String },
    SetMaintenance { node: String, on: bool, dry_run: bool },
    RemoveNode { node: String, cancel: bool, dry_run: bool },
    CancelTask { id: String },
}

fn size_bytes(text: &str) -> Result<u64, Failure> {
    let wrong = |problem: &dyn std::fmt::Display| {
        Failure::new(Code::InvalidArgument, format!("size {text:?} {problem}"))
    };
    // A size of 100 probably means 100 GB, and not a disk of one sector.
    if !text.contains(char::is_alphabetic) {
        return Err(wrong(&"has no unit; write 100GB or 100GiB"));
    }
    let bytes = size::parse(text).map_err(|error| wrong(&error))?;
    bytes.checked_next_multiple_of(SECTOR_SIZE.into()).ok_or_else(|| wrong(&"is too large"))
}

pub async fn run(
    caller: Caller,
    action: Result<Json<Action>, JsonRejection>,
) -> Result<Json<Value>, Failure> {
    caller.check_ticket().await?;
    let Json(action) =
        action.map_err(|rejection| Failure::new(Code::InvalidArgument, rejection.body_text()))?;
    Ok(Json(match action {
        Action::CreateVolume { name, size, policy, replica_count } => {
            let (size_bytes, replica_count) = (size_bytes(&size)?, replica_count.unwrap_or(0));
            let request =
                proto::CreateVolumeRequest { name, size_bytes, policy, replica_count, ..Default::default() };
            value(InfoView::of_changed(&call!(caller, CreateVolume, create_volume, request)))
        }
        Action::GrowVolume { name, size } => {
            let request =
                proto::ResizeVolumeRequest { name, size_bytes: size_bytes(&size)?, allow_shrink: false };
            value(InfoView::of_changed(&call!(caller, ResizeVolume, resize_volume, request)))
        }
        Action::SetPolicy { name, policy, dry_run } => {
            let request = proto::SetVolumePolicyRequest { name, policy, dry_run, ..Default::default() };
            let reply = call!(caller, SetVolumePolicy, set_volume_policy, request);
            let plan = volume::PlanView::of(&reply.volume.unwrap_or_default(), reply.moves.as_ref());
            value(RescheduledView::of(plan, &reply.snapshots))
        }
        Action::DeleteVolume { name } => {
            let request = proto::DeleteVolumeRequest { name: name.clone() };
            let reply = call!(caller, DeleteVolume, delete_volume, request);
            json!({ "deleted": name, "snapshots": reply.snapshots })
        }
        Action::CreateSnapshot { name } => {
            let request = proto::CreateSnapshotsRequest { names: vec![name.clone()], content_id: 0 };
            call!(caller, CreateSnapshots, create_snapshots, request);
            json!({ "created": name })
        }
        Action::DeleteSnapshot { name } => {
            call!(
                caller,
                DeleteSnapshot,
                delete_snapshot,
                proto::DeleteSnapshotRequest { name: name.clone() }
            );
            json!({ "deleted": name })
        }
        Action::SetMaintenance { node, on, dry_run } => {
            let request = proto::SetMaintenanceRequest { node, on, dry_run, force: false };
            value(node::PlanView::of(&call!(caller, SetMaintenance, set_maintenance, request), dry_run))
        }
        Action::RemoveNode { node, cancel, dry_run } => {
            let request = proto::RemoveNodeRequest { node, cancel, dry_run, force: false, agreed: None };
            value(node::PlanView::of(&call!(caller, RemoveNode, remove_node, request), dry_run))
        }
        Action::CancelTask { id } => {
            let reply = call!(
                caller,
                CancelTask,
                cancel_task,
                proto::CancelTaskRequest { id: id.clone(), keep: false }
            );
            value(CancelledView::of(&id, reply.outcome()))
        }
    }))
}
