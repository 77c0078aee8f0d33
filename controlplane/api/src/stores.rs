//! Answers requests about object stores and file systems.

use std::sync::Arc;

use tokio::time::timeout;
use xsan_common::host::random;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{AddFileSystem, Command, SetStorePolicy};
use xsan_control_core::state::error::{Refusal, StateError};
use xsan_control_core::timing::LEADER_WAIT;
use xsan_control_raft::clock::unix_ms;
use xsan_control_raft::handle::ProposeError;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::health::with_remedy;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::proto::{self, ObjectStore, ObjectStoreStatus, StoreKind};
use xsan_trust::Caller;

use super::buckets::newest;
use super::error::ApiError;
use super::{Context, mounts, placing, policy};
use crate::dispatch::handlers;
use crate::observe::fit::refuse_new_store;
use crate::observe::footprint::Footprints;
use crate::observe::status::object_store;
use crate::observe::survey::Survey;
use crate::observe::usage::Usage;

handlers! {
    ListObjectStores => |node, _| Ok(list(node).await);
    MeasureStore => |node, r, by| measure(node, &by.caller, r).await;
    SetStorePolicy => |node, r| set_policy(node, r).await;
    CreateFileSystem => |node, r, by| {
        let (root_uid, root_gid) = (by.caller.rights.uid, by.caller.rights.gid);
        create_file_system(node, proto::CreateFileSystemRequest { root_uid, root_gid, ..r }).await
    };
    DeleteFileSystem => |node, r| delete_file_system(node, r).await;
}

/// Finds the store of a bucket or file system.
pub(super) fn find<'a>(
    state: &'a ClusterState,
    kind: StoreKind,
    name: &str,
) -> Result<&'a ObjectStore, ApiError> {
    let catalog = state.catalog();
    let (found, code, noun) = match kind {
        StoreKind::Objects => (
            catalog.bucket(name).and_then(|bucket| catalog.store(bucket.store)),
            Code::BucketNotFound,
            "bucket",
        ),
        StoreKind::Files => (
            catalog.file_system(name).filter(|store| !store.is_snapshot()),
            Code::FileSystemNotFound,
            kind.noun(),
        ),
    };
    found.ok_or_else(|| ApiError::Catalog { code, object: format!("{noun} {name}") })
}

fn status(state: &ClusterState, kind: StoreKind, name: &str) -> Result<ObjectStoreStatus, ApiError> {
    Ok(object_store(state, find(state, kind, name)?))
}

/// Commits a command that may create this store. `command` gets the result of `quotas::stores_max`.
pub async fn propose_within_quotas(
    context: &Context,
    store: (StoreKind, &str),
    command: impl Fn(u32) -> Command,
) -> Result<(), ApiError> {
    /// A node whose state lags behind would count in vain for ever.
    const COUNTS_MAX: u32 = 16;
    let mut counts = 0;
    loop {
        counts += 1;
        let command = command(super::quotas::stores_max(context, store).await?);
        match propose_if_room(context, placing::on_live_nodes(context, command).await?).await {
            Err(ApiError::Refused(refusal))
                if refusal == StateError::CountOutdated.into() && counts < COUNTS_MAX => {}
            result => return result,
        }
    }
}

/// Commits a command, unless it creates a store whose service would find no space.
pub async fn propose_if_room(context: &Context, command: Command) -> Result<(), ApiError> {
    let before = context.handle.state();
    let mut after = ClusterState::clone(&before);
    after.apply(&command);
    if let Some(new) = after.catalog().stores.get(before.catalog().stores.len())
        && let Some(refusal) = refuse_new_store(&Survey::of_serving(context).await, &after, new)
    {
        return Err(ApiError::Refused(refusal));
    }
    context.handle.propose_and_apply(command).await?;
    Ok(())
}

/// Waits until all data processes refuse the requests of the attachments of a store's volumes that have ended.
pub async fn wait_fenced(context: &Context, store: u64) -> Result<(), ApiError> {
    let is_known = |state: &Arc<ClusterState>| {
        let volumes = state.catalog().store(store).map(|store| [store.metadata_volume, store.data_volume]);
        let mut fences = state.claims().iter().filter(|claim| claim.node.is_none());
        !fences.any(|claim| volumes.is_some_and(|volumes| volumes.contains(&claim.volume.0)))
    };
    match timeout(LEADER_WAIT, context.handle.watch_state().wait_for(is_known)).await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(ApiError::Raft(ProposeError::NoQuorum)),
    }
}

pub async fn list(context: &Context) -> proto::ListObjectStoresReply {
    let state = newest(context).await;
    let stores = state.catalog().stores.iter().filter(|store| !store.is_snapshot());
    let mut stores: Vec<_> = stores.map(|store| object_store(&state, store)).collect();
    stores.sort_by(|a, b| a.name.cmp(&b.name));
    proto::ListObjectStoresReply { stores }
}

/// A tenant gets no sizes of a store that also has the buckets of others.
pub async fn measure(
    context: &Context,
    caller: &Caller,
    request: proto::MeasureStoreRequest,
) -> Result<proto::Footprint, ApiError> {
    let proto::MeasureStoreRequest { kind, name } = request;
    let kind =
        StoreKind::try_from(kind).map_err(|_| ApiError::Invalid { field: "kind", object: name.clone() })?;
    newest(context).await;
    let (survey, usage) = tokio::join!(Survey::of_serving(context), Usage::count(context));
    let store = find(&survey.state, kind, &name)?;
    let [data, metadata] =
        [store.data_volume, store.metadata_volume].map(|id| &survey.state.map().volumes[&VolumeId(id)]);
    let is_own = survey.state.catalog().buckets_in(store.id).all(|bucket| caller.rights.covers(&bucket.name));
    let usage = if is_own { usage } else { Usage::default() };
    Ok(Footprints::new(&survey, &usage).of(data, Some(metadata)))
}

pub async fn create_file_system(
    context: &Context,
    request: proto::CreateFileSystemRequest,
) -> Result<ObjectStoreStatus, ApiError> {
    let name = request.name.clone();
    let command = |stores_max| {
        Command::AddFileSystem(AddFileSystem {
            file_system: Some(request.clone()),
            created_unix_ms: unix_ms(),
            request: random::number(),
            default_replica_count: context.default_replica_count().into(),
            stores_max,
        })
    };
    propose_within_quotas(context, (StoreKind::Files, &name), command).await?;
    status(&context.handle.state(), StoreKind::Files, &name)
}

pub async fn delete_file_system(
    context: &Context,
    proto::DeleteFileSystemRequest { store, force, now }: proto::DeleteFileSystemRequest,
) -> Result<proto::DeleteFileSystemReply, ApiError> {
    let state = context.current().await?;
    // Until the upgrade is finished, a CSI driver that does not know `now` may ask.
    let is_careful = !now && state.feature_level() >= FeatureLevel::SAFE_DEFAULTS;
    if let Some(known) = state.catalog().store(store).filter(|_| is_careful)
        && let Some(scheduled) = state.file_snapshots(known).find(|one| state.is_scheduled(one.data))
    {
        let object = known.describe();
        let message = with_remedy(
            &format!("{object}: its scheduled snapshots, such as {}, would be deleted too", scheduled.name),
            "if you need none of them, run xsan-cli fs delete with --now",
        );
        return Err(ApiError::Refused(Refusal { code: Code::FileSnapshotsLeft, object, message }));
    }
    if !force {
        match state.catalog().store(store) {
            Some(known) if known.kind() == StoreKind::Files => {
                mounts::check_unmounted(context, &known.name).await?;
                for snapshot in
                    Vec::from_iter(state.file_snapshots(known).filter(|one| state.goes_with_file_system(one)))
                {
                    mounts::check_unmounted(context, &snapshot.name).await?;
                }
            }
            // Ids are map versions. This node may not have seen the store yet, so it cannot ask for its mounts.
            None if store > state.version().0 => {
                return Err(ApiError::Catalog {
                    code: Code::FileSystemNotFound,
                    object: format!("file system {store}"),
                });
            }
            _ => {}
        }
    }
    let remove = proto::DeleteFileSystemRequest { store, ..Default::default() };
    context.handle.propose_and_apply(Command::RemoveFileSystem(remove)).await?;
    Ok(proto::DeleteFileSystemReply {})
}

pub async fn set_policy(
    context: &Context,
    request: proto::SetStorePolicyRequest,
) -> Result<proto::SetStorePolicyReply, ApiError> {
    let proto::SetStorePolicyRequest { kind, name, policy, related, delete_snapshots, .. } = request;
    let kind =
        StoreKind::try_from(kind).map_err(|_| ApiError::Invalid { field: "kind", object: name.clone() })?;
    let state = context.current().await?;
    let store = find(&state, kind, &name)?.id;
    // The present policy changes nothing for the other buckets.
    let related = related || status(&state, kind, &name)?.policy == policy;
    let command = Command::SetStorePolicy(SetStorePolicy { store, policy, related });
    if !request.lowers_protection {
        policy::check_protection(&state, &command, false)?;
    }
    let snapshots = policy::expiring(&state, &command, &delete_snapshots);
    if context.handle.is_trial() {
        let (_, moves) = policy::plan_moves(context, &state, &command).await?;
        let (after, _) = state.tried(&command).map_err(ApiError::Refused)?;
        return Ok(proto::SetStorePolicyReply {
            store: Some(status(&after, kind, &name)?),
            moves,
            snapshots,
        });
    }
    policy::check_fit(context, &command).await?;
    context.handle.propose_and_apply(policy::sparing(&state, command, delete_snapshots)).await?;
    let store = Some(status(&context.handle.state(), kind, &name)?);
    Ok(proto::SetStorePolicyReply { store, moves: Vec::new(), snapshots })
}
