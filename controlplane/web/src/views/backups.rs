//! The settings of one schedule, and the points in its repository. Only operators see those, as only they can restore.

use std::time::Duration;

use axum::Json;
use serde::Deserialize;
use serde_json::{Value, json};
use xsan_client::view::mirror::ScheduleView;
use xsan_client::view::value;
use xsan_protocol::proto::{self, SavedPoint, SavedSource};

use super::{Answer, Named};
use crate::caller::{Caller, Query, call};
use crate::repositories::Repository;

/// The page waits a little longer.
const LIST_WAIT: Duration = Duration::from_secs(120);

/// Returns null if the schedule does not exist.
pub async fn schedule(caller: Caller, Query(Named { name }): Query<Named>) -> Answer {
    let reply = call!(caller, ListBackupSchedules, proto::ListBackupSchedulesRequest {});
    let view = reply.schedules.iter().find(|one| one.name() == name).map(|one| {
        let (mut view, plan) =
            (value(ScheduleView::of(one, reply.unix_ms)), one.plan.clone().unwrap_or_default());
        (view["at_ms"], view["chain_max"]) = (plan.phase_ms.into(), plan.chain_max.into());
        (view["endpoint"], view["region"]) = (plan.endpoint.into(), plan.region.into());
        (view["access_key"], view["ca_bundle"]) = (plan.access_key.into(), plan.ca_bundle.into());
        view["allow_unencrypted"] = (plan.allow_unencrypted != Some(false)).into();
        view["unsaved"] = Value::from_iter(caller.context.handle.state().unsaved_namesakes(one));
        view
    });
    Ok(Json(view.into()))
}

#[derive(Deserialize)]
pub struct Wanted {
    schedule: String,
    /// Absent: the sources are listed instead.
    source: Option<String>,
}

pub async fn points(caller: Caller, Query(Wanted { schedule, source }): Query<Wanted>) -> Answer {
    caller.check_ticket().await?;
    caller.admit("SetBackupSchedule")?;
    let mut repository = Repository::open(&caller, &schedule, "", LIST_WAIT).await?;
    let request =
        proto::ListPointsRequest { plan: Some(repository.plan.clone()), source: source.unwrap_or_default() };
    let reply = repository.service.list_points(request).await;
    let remedy = "check that the node reaches the repository, and open this view again";
    let reply = reply.map_err(|status| repository.failure(status, remedy))?.into_inner();
    let source =
        |one: &SavedSource| json!({ "name": one.name, "kind": one.kind, "point_count": one.point_count });
    let point = |one: &SavedPoint| {
        json!({
            "point": one.id, "kind": one.kind, "created_unix_ms": one.created_unix_ms, "size_bytes": one.size_bytes,
            "stored_bytes": one.stored_bytes, "schedule": one.schedule, "is_encrypted": one.is_encrypted,
            "is_restorable": one.is_restorable, "lacks": one.lacks, "not_frozen": one.not_frozen,
        })
    };
    Ok(Json(json!({
        "node": repository.node,
        "sources": Vec::from_iter(reply.sources.iter().map(source)),
        "points": Vec::from_iter(reply.points.iter().rev().map(point)),
        "problems": reply.problems,
    })))
}
