//! The JSON that the page reads. Its parts are the views that `xsan-cli --json` prints.

pub mod access;
pub mod backups;
pub mod guests;
pub mod hardware;
pub mod objects;
pub mod stores;

use std::cmp::Reverse;
use std::time::Duration;

use axum::Json;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use xsan_client::view::cluster::StatusView;
use xsan_client::view::health::EventsView;
use xsan_client::view::history::HistoryView;
use xsan_client::view::load::LoadView;
use xsan_client::view::mirror::{MirrorView, PeerView, ScheduleView};
use xsan_client::view::policy::PolicyView;
use xsan_client::view::snapshot::SnapshotView;
use xsan_client::view::task::TaskView;
use xsan_client::view::volume::{InfoView, VolumeView};
use xsan_client::view::{stats, value, why};
use xsan_protocol::proto::{self, NodePerf, VolumeStatus};

use super::caller::{Caller, Failure, Query, call};

type Answer = Result<Json<Value>, Failure>;

/// Rows of one answer.
const ROWS_MAX: usize = 100;
/// Volumes whose latency is explained.
const SLOWEST_MAX: usize = 3;
const MEASURE_FOR: Duration = Duration::from_secs(1);

pub async fn session(caller: Caller) -> Answer {
    let who = caller.admit("ClusterStatus")?.caller;
    let (handle, trust) = (&caller.context.handle, &caller.context.security.trust);
    let is_secure = trust.view().roster.is_secure();
    Ok(Json(json!({
        "node": handle.state().node_name(handle.node()),
        "who": is_secure.then_some(&who.who),
        "role": is_secure.then(|| who.role().name()),
        "may_change": caller.may_change(),
        "prefix": who.rights.prefix,
        "actions": super::actions::allowed(&caller),
    })))
}

pub async fn status(caller: Caller) -> Answer {
    Ok(Json(value(StatusView::of(&call!(caller, ClusterStatus, proto::ClusterStatusRequest {})))))
}

pub async fn history(caller: Caller) -> Answer {
    Ok(Json(value(HistoryView::of(&call!(caller, GetHistory, proto::HistoryRequest {})))))
}

/// Returns two answers of all nodes, and the seconds between them.
async fn measure(caller: &Caller) -> Result<(Vec<NodePerf>, Vec<NodePerf>, f64), Failure> {
    let start = Instant::now();
    let before = call!(caller, PerfStats, proto::PerfStatsRequest::default()).nodes;
    sleep(MEASURE_FOR).await;
    let seconds = start.elapsed().as_secs_f64();
    Ok((before, call!(caller, PerfStats, proto::PerfStatsRequest::default()).nodes, seconds))
}

pub async fn load(caller: Caller) -> Answer {
    let (before, after, seconds) = measure(&caller).await?;
    let mut load = LoadView::measure(&before, &after, seconds);
    let mut slowest = Vec::from_iter(&load.volumes);
    slowest.sort_by_key(|row| Reverse(row.all().us_mean.unwrap_or_default() as u64));
    let slowest = Vec::from_iter(slowest.iter().take(SLOWEST_MAX).map(|row| {
        let volume = proto::Volume { id: row.id, name: row.volume.clone(), ..Default::default() };
        why::explain(&volume, &before, &after, seconds)
    }));
    load.volumes.truncate(ROWS_MAX);
    Ok(Json(json!({ "load": load, "slowest": slowest })))
}

/// A part of a long list.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Selection {
    /// Only rows whose name has this text, in any case.
    search: String,
    /// Only the row with this name.
    name: Option<String>,
    offset: usize,
    order: Order,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Order {
    /// Those that are not healthy first, and then by name.
    #[default]
    State,
    Size,
    Used,
}

impl Selection {
    fn filter<T>(&self, rows: &mut Vec<T>, name: impl Fn(&T) -> &str) {
        let search = self.search.trim().to_lowercase();
        rows.retain(|row| search.is_empty() || name(row).to_lowercase().contains(&search));
        rows.retain(|row| self.name.as_deref().is_none_or(|wanted| name(row) == wanted));
        rows.sort_by(|a, b| name(a).cmp(name(b)));
    }

    fn shown<'a, T>(&self, rows: &'a [T]) -> &'a [T] {
        let rest = rows.get(self.offset..).unwrap_or_default();
        &rest[..rest.len().min(ROWS_MAX)]
    }

    fn page(&self, total: usize, shown: &[Value]) -> Json<Value> {
        Json(json!({ "total": total, "offset": self.offset, "limit": ROWS_MAX, "rows": shown }))
    }
}

pub async fn volumes(caller: Caller, Query(selection): Query<Selection>) -> Answer {
    let mut rows = call!(caller, ListVolumes, proto::ListVolumesRequest::default()).volumes;
    selection.filter(&mut rows, |row: &VolumeStatus| row.volume.as_ref().map_or("", |volume| &volume.name));
    match selection.order {
        Order::State => rows.sort_by_key(|row| row.state == "healthy"),
        Order::Size => rows.sort_by_key(|row| Reverse(row.volume.as_ref().map(|volume| volume.size_bytes))),
        Order::Used => rows.sort_by_key(|row| Reverse(row.used_bytes)),
    }
    Ok(selection
        .page(rows.len(), &Vec::from_iter(selection.shown(&rows).iter().map(VolumeView::of).map(value))))
}

#[derive(Deserialize)]
pub struct Named {
    name: String,
}

pub async fn volume(caller: Caller, Query(Named { name }): Query<Named>) -> Answer {
    let status = call!(caller, GetVolume, proto::GetVolumeRequest { name: name.clone() });
    let map = call!(caller, GetMap, proto::GetMapRequest { only_nodes: true, ..Default::default() });
    let snapshots = call!(
        caller,
        ListSnapshots,
        proto::ListSnapshotsRequest { volume: name.clone(), ..Default::default() }
    );
    let (before, after, seconds) = measure(&caller).await?;
    let mut uses = stats::measure(&before, &after, seconds);
    uses.retain(|row| row.volume == name);
    Ok(Json(json!({
        "volume": InfoView::of(&status, &map),
        "snapshots": Vec::from_iter(snapshots.snapshots.iter().map(SnapshotView::of)),
        "uses": uses,
        "why": why::explain(&status.volume.clone().unwrap_or_default(), &before, &after, seconds),
    })))
}

/// A volume, and the snapshots of all volumes that share its data. Unlike `volume`, it waits for no measurement.
pub async fn family(caller: Caller, Query(Named { name }): Query<Named>) -> Answer {
    let status = call!(caller, GetVolume, proto::GetVolumeRequest { name: name.clone() });
    let map = call!(caller, GetMap, proto::GetMapRequest { only_nodes: true, ..Default::default() });
    let request = proto::ListSnapshotsRequest { volume: name, of_family: true, ..Default::default() };
    let snapshots = call!(caller, ListSnapshots, request).snapshots;
    Ok(Json(json!({
        "volume": InfoView::of(&status, &map),
        "snapshots": Vec::from_iter(snapshots.iter().map(SnapshotView::of)),
    })))
}

pub async fn policies(caller: Caller) -> Answer {
    let reply = call!(caller, ListPolicies, proto::ListPoliciesRequest {});
    Ok(Json(reply.policies.iter().map(PolicyView::of).map(value).collect()))
}

pub async fn peers(caller: Caller) -> Answer {
    let reply = call!(caller, ListPeers, proto::ListPeersRequest {});
    Ok(Json(reply.peers.iter().map(PeerView::of).map(value).collect()))
}

pub async fn mirrors(caller: Caller) -> Answer {
    let mirrors = call!(caller, ListMirrors, proto::ListMirrorsRequest::default()).mirrors;
    let backups = call!(caller, ListBackupSchedules, proto::ListBackupSchedulesRequest {});
    let schedules = backups.schedules.iter().map(|schedule| ScheduleView::of(schedule, backups.unix_ms));
    Ok(Json(json!({
        "mirrors": Vec::from_iter(mirrors.iter().map(MirrorView::of)),
        "backups": Vec::from_iter(schedules),
    })))
}

pub async fn tasks(caller: Caller) -> Answer {
    let reply = call!(caller, ListTasks, proto::ListTasksRequest {});
    Ok(Json(reply.tasks.iter().map(TaskView::of).map(value).collect()))
}

pub async fn events(caller: Caller) -> Answer {
    Ok(Json(value(EventsView::of(&call!(caller, ListEvents, proto::ListEventsRequest {})))))
}
