//! Buckets and file systems with their sizes and states, and the largest users of the space.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;
use xsan_client::ObjectClient;
use xsan_client::view::bucket::BucketInfoView;
use xsan_client::view::file_system::{FileSnapshotView, FileSystemInfoView};
use xsan_client::view::value;
use xsan_control_api::observe::footprint::Footprints;
use xsan_control_api::observe::survey::Survey;
use xsan_control_api::observe::usage::Usage;
use xsan_protocol::health::{Check, fill_check};
use xsan_protocol::ids::VolumeId;
use xsan_protocol::objects::is_internal;
use xsan_protocol::proto::{
    self, BucketStatus, BucketUsage, FileSystemUsage, Footprint, ObjectStore, ObjectStoreStatus, StoreKind,
};

use super::{Answer, Named, Selection};
use crate::caller::{Caller, Query, call};

/// After this time, the sizes of a bucket or file system are unknown.
const SERVICE_WAIT: Duration = Duration::from_secs(3);
const LARGEST_MAX: usize = 8;

fn footprint(survey: &Survey, footprints: &Footprints, store: &ObjectStore) -> Option<Footprint> {
    let [data, metadata] =
        [store.data_volume, store.metadata_volume].map(|id| survey.state.map().volumes.get(&VolumeId(id)));
    Some(footprints.of(data?, metadata))
}

/// Adds the field `state` to each view. A row also has its store, and whether the service has answered.
fn with_states(survey: &Survey, rows: Vec<(Value, Option<&ObjectStoreStatus>, bool)>) -> Vec<Value> {
    let usage = Usage::default();
    let footprints = Footprints::new(survey, &usage);
    let rows = rows.into_iter().map(|(mut view, store, has_answered)| {
        let store = store.and_then(|store| store.entry.clone()).unwrap_or_default();
        let spare = footprint(survey, &footprints, &store)
            .map(|one| (one.failures_survived, one.failures_survived_max));
        let bytes = |field: &str| view[field].as_u64().unwrap_or_default();
        let used = bytes("size_bytes") + bytes("earlier_bytes") + bytes("upload_bytes");
        let is_full =
            bytes("quota_bytes") > 0 && fill_check(used, bytes("quota_bytes")) == Some(Check::StoreFull);
        view["state"] = Value::from(match spare {
            _ if store.has_lost_data => "damaged",
            _ if survey.health.is_empty() => "unknown",
            Some((None, _)) => "inactive",
            _ if store.is_standby => "standby",
            _ if is_full => "full",
            Some((Some(now), most)) if has_answered && now < most => "degraded",
            Some(_) if has_answered => "healthy",
            _ => "unknown",
        });
        view
    });
    rows.collect()
}

fn bucket_name(status: &BucketStatus) -> &str {
    status.bucket.as_ref().map_or("", |bucket| &bucket.name)
}

async fn bucket_usage(client: &ObjectClient, status: &BucketStatus) -> Option<BucketUsage> {
    timeout(SERVICE_WAIT, client.bucket(bucket_name(status)).usage()).await.ok()?.ok()
}

async fn files_usage(client: &ObjectClient, store: &ObjectStoreStatus) -> Option<FileSystemUsage> {
    timeout(SERVICE_WAIT, client.file_system(&store.name).usage()).await.ok()?.ok()
}

pub async fn buckets(caller: Caller, Query(selection): Query<Selection>) -> Answer {
    let mut all = call!(caller, ListBuckets, proto::ListBucketsRequest::default()).buckets;
    selection.filter(&mut all, bucket_name);
    let (shown, client) = (selection.shown(&all), caller.node_client()?);
    let usages = Vec::from_iter(shown.iter().map(|status| bucket_usage(&client, status)));
    let (usages, survey) = tokio::join!(join_all(usages), Survey::of_serving(&caller.context));
    let rows = shown.iter().zip(&usages).map(|(status, usage)| {
        (value(BucketInfoView::of(status, usage.as_ref(), None)), status.store.as_ref(), usage.is_some())
    });
    Ok(selection.page(all.len(), &with_states(&survey, rows.collect())))
}

pub async fn file_systems(caller: Caller, Query(selection): Query<Selection>) -> Answer {
    let mut all = call!(caller, ListObjectStores, proto::ListObjectStoresRequest {}).stores;
    let nodes = call!(caller, GetMap, proto::GetMapRequest { only_nodes: true, ..Default::default() }).nodes;
    all.retain(|store| store.kind() == StoreKind::Files);
    selection.filter(&mut all, |store| &store.name);
    let (shown, client) = (selection.shown(&all), caller.node_client()?);
    let usages = Vec::from_iter(shown.iter().map(|store| files_usage(&client, store)));
    let (usages, survey) = tokio::join!(join_all(usages), Survey::of_serving(&caller.context));
    let rows = shown.iter().zip(&usages).map(|(store, usage)| {
        (value(FileSystemInfoView::of(store, usage.as_ref(), None, &nodes)), Some(store), usage.is_some())
    });
    Ok(selection.page(all.len(), &with_states(&survey, rows.collect())))
}

pub async fn file_snapshots(caller: Caller, Query(Named { name }): Query<Named>) -> Answer {
    let request = proto::ListFileSnapshotsRequest { file_system: name, skips_sizes: false };
    let reply = call!(caller, ListFileSnapshots, request);
    Ok(Json(reply.snapshots.iter().map(FileSnapshotView::of).map(value).collect()))
}

/// Counts all replicas and fragments. Snapshots and clones count for the oldest volume of their family.
pub async fn space(caller: Caller) -> Answer {
    caller.admit("Health")?;
    let (survey, usage) = tokio::join!(Survey::of_leader(&caller.context), Usage::count(&caller.context));
    let (footprints, mut families) = (Footprints::new(&survey, &usage), BTreeSet::new());
    let volumes = survey.state.map().volumes.values();
    let volumes = volumes
        .filter(|one| one.snapshot_of.is_none() && !is_internal(&one.name) && families.insert(one.lineage));
    let mut users =
        Vec::from_iter(volumes.map(|one| ("volume", &one.name, footprints.of(one, None).raw_bytes)));
    for store in survey.state.catalog().stores.iter().filter(|store| !store.is_snapshot()) {
        let raw_bytes = footprint(&survey, &footprints, store).and_then(|one| one.raw_bytes);
        users.push((store.kind().noun(), &store.name, raw_bytes));
    }
    users.sort_by_key(|(_, _, raw_bytes)| Reverse(*raw_bytes));
    let (largest, others) = users.split_at(users.len().min(LARGEST_MAX));
    let largest = largest
        .iter()
        .map(|(kind, name, raw_bytes)| json!({ "kind": kind, "name": name, "raw_bytes": raw_bytes }));
    let other_bytes: Option<u64> = others.iter().map(|(_, _, raw_bytes)| *raw_bytes).sum();
    Ok(Json(
        json!({ "largest": Vec::from_iter(largest), "other_count": others.len(), "other_bytes": other_bytes }),
    ))
}
