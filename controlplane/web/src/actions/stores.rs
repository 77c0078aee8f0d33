//! The actions on the catalog: new buckets, file systems with their snapshots, and the policies of both.

use serde_json::json;
use xsan_client::view::bucket::{BucketView, ObjectStoreView, PlanView};
use xsan_client::view::file_system::{FileSnapshotView, FileSystemView};
use xsan_client::view::snapshot::RescheduledView;
use xsan_client::view::value;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{self, FileSnapshotName, StoreKind};

use super::{Action, Outcome, change};
use crate::caller::Failure;

pub(super) async fn create_bucket(mut action: Action) -> Outcome {
    let (name, policy) = (action.own("name", "bucket")?, action.fields.or_default("policy")?);
    let request = proto::CreateBucketRequest { name, policy, ..Default::default() };
    Ok(value(BucketView::of(&change!(action, CreateBucket, request))))
}

pub(super) async fn set_policy(mut action: Action) -> Outcome {
    let kind = if action.fields.flag("is_file_system")? { StoreKind::Files } else { StoreKind::Objects };
    let request = proto::SetStorePolicyRequest {
        kind: kind.into(),
        name: action.fields.text("name")?,
        policy: action.fields.text("policy")?,
        related: action.fields.flag("related")?,
        lowers_protection: action.fields.flag("lower_protection")?,
        dry_run: action.is_trial(),
        delete_snapshots: Vec::new(),
    };
    let reply = change!(action, SetStorePolicy, request);
    let store = reply.store.unwrap_or_default();
    Ok(value(RescheduledView::of(PlanView::of(ObjectStoreView::of(&store), &reply.moves), &reply.snapshots)))
}

pub(super) async fn create_file_system(mut action: Action) -> Outcome {
    let (name, policy) = (action.own("name", "file system")?, action.fields.or_default("policy")?);
    let request = proto::CreateFileSystemRequest { name, policy, ..Default::default() };
    Ok(value(FileSystemView::of(&change!(action, CreateFileSystem, request))))
}

pub(super) async fn delete_file_system(mut action: Action) -> Outcome {
    let (name, state) = (action.own("name", "file system")?, action.caller.context.handle.state());
    let missing = || Failure::new(Code::FileSystemNotFound, format!("file system {name} does not exist"));
    let store =
        state.catalog().file_system(&name).filter(|store| !store.is_snapshot()).ok_or_else(missing)?.id;
    let request = proto::DeleteFileSystemRequest { store, ..Default::default() };
    change!(action, DeleteFileSystem, request);
    Ok(json!({ "deleted": name }))
}

pub(super) async fn create_snapshot(mut action: Action) -> Outcome {
    let name = action.own("name", "file system")?;
    let request = FileSnapshotName { name, force: false };
    Ok(value(FileSnapshotView::of(&change!(action, CreateFileSnapshot, request))))
}

pub(super) async fn delete_snapshot(mut action: Action) -> Outcome {
    let name = action.own("name", "file system")?;
    let request = FileSnapshotName { name: name.clone(), force: false };
    change!(action, DeleteFileSnapshot, request);
    Ok(json!({ "deleted": name }))
}

pub(super) async fn roll_back(mut action: Action) -> Outcome {
    let name = action.own("snapshot", "file system")?;
    let request = FileSnapshotName { name, force: false };
    Ok(value(FileSystemView::of(&change!(action, RollBackFileSystem, request))))
}
