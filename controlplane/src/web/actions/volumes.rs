//! The actions on volumes, snapshots and clones.

use serde_json::json;
use xsan_client::view::snapshot::RescheduledView;
use xsan_client::view::value;
use xsan_client::view::volume::{InfoView, PlanView};
use xsan_control_core::state::command::{
    CloneSnapshot, Command, DeleteVolume, Flatten, LimitVolume, NewSnapshots, NewVolume, RenameVolume,
    ResizeVolume, RollBack,
};
use xsan_control_core::state::error::StateError;
use xsan_nodekit::random;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::limits::GROUPS_PER_POOL;
use xsan_protocol::map::{Access, Durability};
use xsan_protocol::proto;

use super::trial::id_of;
use super::{Action, Outcome, change, plan, policies};
use crate::clock::unix_ms;

fn changed(volume: &proto::Volume) -> Outcome {
    Ok(value(InfoView::of_changed(volume)))
}

pub(super) async fn create(mut action: Action) -> Outcome {
    let (name, size_bytes) = (action.own("name", "volume")?, action.fields.volume_bytes("size")?);
    let policy: String = action.fields.or_default("policy")?;
    let replica_count: u8 = action.fields.or_default("replica_count")?;
    let default_replica_count = action.caller.context.default_replica_count;
    action.try_out(&|_| {
        let new = NewVolume {
            name: name.clone(),
            size_bytes,
            replica_count,
            default_replica_count,
            policy: policy.clone(),
            durability: Durability::OnFlush,
            access: Access::default(),
            durability_is_given: false,
            created_unix_ms: unix_ms(),
            request: random::number(),
            group_count: GROUPS_PER_POOL,
        };
        Ok(Command::CreateVolume(new.into()))
    })?;
    let replica_count = replica_count.into();
    let request =
        proto::CreateVolumeRequest { name, size_bytes, policy, replica_count, ..Default::default() };
    changed(&change!(action, CreateVolume, create_volume, request))
}

pub(super) async fn grow(mut action: Action) -> Outcome {
    let (name, size_bytes) = (action.own("name", "volume")?, action.fields.volume_bytes("size")?);
    action.try_out(&|_| {
        Ok(Command::ResizeVolume(ResizeVolume { name: name.clone(), size_bytes, allow_shrink: false }))
    })?;
    let request = proto::ResizeVolumeRequest { name, size_bytes, allow_shrink: false };
    changed(&change!(action, ResizeVolume, resize_volume, request))
}

pub(super) async fn rename(mut action: Action) -> Outcome {
    let (name, new_name) = (action.own("name", "volume")?, action.own("new_name", "volume")?);
    action.try_out(&|state| {
        Ok(Command::RenameVolume(RenameVolume { volume: id_of(state, &name)?, name: new_name.clone() }))
    })?;
    changed(&change!(action, RenameVolume, rename_volume, proto::RenameVolumeRequest { name, new_name }))
}

pub(super) async fn limit(mut action: Action) -> Outcome {
    let (name, change) = (action.own("name", "volume")?, Some(policies::limits(&mut action.fields)?));
    action
        .try_out(&|state| Ok(Command::LimitVolume(LimitVolume { volume: id_of(state, &name)?, change })))?;
    changed(&change!(action, LimitVolume, limit_volume, proto::LimitVolumeRequest { name, change }))
}

pub(super) async fn set_policy(mut action: Action) -> Outcome {
    let request = proto::SetVolumePolicyRequest {
        name: action.own("name", "volume")?,
        policy: action.fields.or_default("policy")?,
        related: action.fields.flag("related")?,
        dry_run: action.dry_run,
        delete_snapshots: Vec::new(),
    };
    let reply = plan!(action, SetVolumePolicy, set_volume_policy, request);
    let plan = PlanView::of(&reply.volume.unwrap_or_default(), reply.moves.as_ref());
    Ok(value(RescheduledView::of(plan, &reply.snapshots)))
}

pub(super) async fn delete(mut action: Action) -> Outcome {
    let name = action.own("name", "volume")?;
    action.try_out(&|state| Ok(Command::DeleteVolume(DeleteVolume { volume: id_of(state, &name)? })))?;
    let reply =
        change!(action, DeleteVolume, delete_volume, proto::DeleteVolumeRequest { name: name.clone() });
    Ok(json!({ "deleted": name, "snapshots": reply.snapshots }))
}

pub(super) async fn create_snapshot(mut action: Action) -> Outcome {
    let name = action.own("name", "snapshot")?;
    action.try_out(&|state| {
        let (volume, own) =
            name.split_once('@').ok_or_else(|| StateError::SnapshotNameInvalid { name: name.clone() })?;
        let snapshots = vec![(VolumeId(id_of(state, volume)?), own.to_owned())];
        let new =
            NewSnapshots { snapshots, created_unix_ms: unix_ms(), request: random::number(), content_id: 0 };
        Ok(Command::BeginSnapshot(new.into()))
    })?;
    let request = proto::CreateSnapshotsRequest { names: vec![name.clone()], content_id: 0 };
    change!(action, CreateSnapshots, create_snapshots, request);
    Ok(json!({ "created": name }))
}

pub(super) async fn delete_snapshot(mut action: Action) -> Outcome {
    let name = action.own("name", "snapshot")?;
    action.try_out(&|state| Ok(Command::DeleteVolume(DeleteVolume { volume: id_of(state, &name)? })))?;
    change!(action, DeleteSnapshot, delete_snapshot, proto::DeleteSnapshotRequest { name: name.clone() });
    Ok(json!({ "deleted": name }))
}

pub(super) async fn clone_snapshot(mut action: Action) -> Outcome {
    let (snapshot, name) = (action.own("snapshot", "snapshot")?, action.own("name", "volume")?);
    action.try_out(&|state| {
        let (snapshot, name) = (id_of(state, &snapshot)?, name.clone());
        Ok(Command::CloneSnapshot(CloneSnapshot {
            snapshot,
            name,
            created_unix_ms: unix_ms(),
            request: random::number(),
        }))
    })?;
    changed(&change!(action, CloneSnapshot, clone_snapshot, proto::CloneSnapshotRequest { snapshot, name }))
}

pub(super) async fn roll_back(mut action: Action) -> Outcome {
    let snapshot = action.own("snapshot", "snapshot")?;
    action.try_out(&|state| Ok(Command::RollBack(RollBack { snapshot: id_of(state, &snapshot)? })))?;
    changed(&change!(action, RollBackVolume, roll_back_volume, proto::RollBackVolumeRequest { snapshot }))
}

pub(super) async fn flatten(mut action: Action) -> Outcome {
    let name = action.own("name", "volume")?;
    action.try_out(&|state| Ok(Command::Flatten(Flatten { volume: id_of(state, &name)? })))?;
    changed(&change!(action, FlattenVolume, flatten_volume, proto::FlattenVolumeRequest { name }))
}
