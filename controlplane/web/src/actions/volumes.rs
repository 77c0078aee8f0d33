//! The actions on volumes, snapshots and clones.

use serde_json::json;
use xsan_client::view::snapshot::RescheduledView;
use xsan_client::view::value;
use xsan_client::view::volume::{InfoView, PlanView};
use xsan_control_api::overlays;
use xsan_protocol::proto;

use super::{Action, Outcome, change, policies};

fn changed(volume: &proto::Volume) -> Outcome {
    Ok(value(InfoView::of_changed(volume)))
}

pub(super) async fn create(mut action: Action) -> Outcome {
    let (name, size_bytes) = (action.own("name", "volume")?, action.fields.volume_bytes("size")?);
    let (policy, replica_count) =
        (action.fields.or_default("policy")?, action.fields.or_default("replica_count")?);
    let request =
        proto::CreateVolumeRequest { name, size_bytes, policy, replica_count, ..Default::default() };
    changed(&change!(action, CreateVolume, request))
}

pub(super) async fn grow(mut action: Action) -> Outcome {
    let (name, size_bytes) = (action.own("name", "volume")?, action.fields.volume_bytes("size")?);
    let request = proto::ResizeVolumeRequest { name, size_bytes, allow_shrink: false };
    changed(&change!(action, ResizeVolume, request))
}

pub(super) async fn rename(mut action: Action) -> Outcome {
    let (name, new_name) = (action.own("name", "volume")?, action.own("new_name", "volume")?);
    changed(&change!(action, RenameVolume, proto::RenameVolumeRequest { name, new_name }))
}

pub(super) async fn limit(mut action: Action) -> Outcome {
    let (name, change) = (action.own("name", "volume")?, Some(policies::limits(&mut action.fields)?));
    changed(&change!(action, LimitVolume, proto::LimitVolumeRequest { name, change }))
}

pub(super) async fn set_policy(mut action: Action) -> Outcome {
    let request = proto::SetVolumePolicyRequest {
        name: action.own("name", "volume")?,
        policy: action.fields.or_default("policy")?,
        related: action.fields.flag("related")?,
        lowers_protection: action.fields.flag("lower_protection")?,
        dry_run: action.is_trial(),
        ..Default::default()
    };
    let reply = change!(action, SetVolumePolicy, request);
    let plan = PlanView::of(&reply.volume.unwrap_or_default(), reply.moves.as_ref());
    Ok(value(RescheduledView::of(plan, &reply.snapshots)))
}

pub(super) async fn delete(mut action: Action) -> Outcome {
    let name = action.own("name", "volume")?;
    let now = action.fields.flag("now")?;
    let reply = change!(action, DeleteVolume, proto::DeleteVolumeRequest { name: name.clone(), now });
    Ok(json!({ "deleted": name, "snapshots": reply.snapshots, "kept_snapshots": reply.kept_snapshots }))
}

pub(super) async fn create_snapshot(mut action: Action) -> Outcome {
    let name = action.own("name", "snapshot")?;
    overlays::check_snapshot(&action.caller.context, &name).await.map_err(tonic::Status::from)?;
    let request = proto::CreateSnapshotsRequest { names: vec![name.clone()], content_id: 0 };
    change!(action, CreateSnapshots, request);
    Ok(json!({ "created": name }))
}

pub(super) async fn delete_snapshot(mut action: Action) -> Outcome {
    let name = action.own("name", "snapshot")?;
    change!(action, DeleteSnapshot, proto::DeleteSnapshotRequest { name: name.clone() });
    Ok(json!({ "deleted": name }))
}

pub(super) async fn clone_snapshot(mut action: Action) -> Outcome {
    let (snapshot, name) = (action.own("snapshot", "snapshot")?, action.own("name", "volume")?);
    changed(&change!(action, CloneSnapshot, proto::CloneSnapshotRequest { snapshot, name, alone: false }))
}

pub(super) async fn roll_back(mut action: Action) -> Outcome {
    let snapshot = action.own("snapshot", "snapshot")?;
    changed(&change!(action, RollBackVolume, proto::RollBackVolumeRequest { snapshot, alone: false }))
}

pub(super) async fn flatten(mut action: Action) -> Outcome {
    let name = action.own("name", "volume")?;
    changed(&change!(action, FlattenVolume, proto::FlattenVolumeRequest { name }))
}
