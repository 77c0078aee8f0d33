//! The output of `xsan-cli backup`, as text and as JSON.

use serde_json::{Value, json};
use xsan_common::config::size::{Amount, Size};
use xsan_protocol::error::Code;
use xsan_transfer::backup::{
    Listing, Plan, Planned, PointInfo, PointState, Restored, RestoredGuest, RestoredImage, Saved, SourceKind,
};

use crate::text::{Number, Text, count, table, time};

fn view(point: &PointInfo) -> Value {
    json!({
        "volume": point.volume, "point": point.id, "base": point.base, "created_unix_ms": point.created_unix_ms,
        "size_bytes": point.size_bytes, "stored_bytes": point.stored_bytes, "cluster": point.cluster,
        "volume_created_unix_ms": point.volume_created_unix_ms, "is_encrypted": point.is_encrypted,
        "schedule": point.schedule, "backing": point.backing, "missing": point.missing,
        "not_frozen": point.not_frozen,
    })
}

pub fn deleted(points: &[PointInfo], is_dry: bool, as_json: bool) -> String {
    if as_json {
        return format!("{:#}", Value::from_iter(points.iter().map(view)));
    }
    let verb = if is_dry { "would be deleted" } else { "deleted" };
    let line =
        |point: &PointInfo| format!("{}@{} {verb}, {}", point.volume, point.id, Amount(point.stored_bytes));
    Vec::from_iter(points.iter().map(line)).join("\n")
}

fn kind(base: Option<&str>) -> String {
    base.map_or_else(|| "all data".to_owned(), |base| format!("the changes since {base}"))
}

pub fn summary(point: &PointInfo) -> String {
    let needs = match (&point.missing, &point.backing) {
        (Some(missing), _) => format!(", but lacks {missing}"),
        (_, Some(base)) => format!(", on top of {base}"),
        _ => String::new(),
    };
    format!(
        "{}@{} has {}, {}{needs}",
        point.volume,
        point.id,
        if point.kind == SourceKind::Guest {
            "its definition".to_owned()
        } else {
            kind(point.base.as_deref())
        },
        Amount(point.stored_bytes)
    )
}

pub fn saved(saved: &[Saved], as_json: bool) -> String {
    if as_json {
        let views = saved.iter().map(|Saved { point, deleted, problem }| {
            let mut view = view(point);
            (view["deleted"], view["deleted_snapshots"]) = (json!(deleted.points), json!(deleted.snapshots));
            view["warning"] = problem.as_ref().map(ToString::to_string).into();
            view
        });
        return format!("{:#}", views.collect::<Value>());
    }
    let lines = saved.iter().map(|Saved { point, deleted, .. }| match deleted.points.len() {
        0 => summary(point),
        number => format!("{}; {} deleted", summary(point), count(number as u64, "older point")),
    });
    Vec::from_iter(lines).join("\n")
}

pub fn plan(plan: &Plan, as_json: bool) -> String {
    if as_json {
        let views = plan.volumes.iter().map(|Planned { volume, base, deletions }| {
            json!({
                "volume": volume, "base": base, "dry_run": true,
                "deleted": deletions.points, "deleted_snapshots": deletions.snapshots,
            })
        });
        return format!("{:#}", views.collect::<Value>());
    }
    let mut lines = Vec::new();
    if plan.writes_identity {
        lines.push(format!("{} would get its identity", plan.repository));
    }
    for Planned { volume, base, deletions } in &plan.volumes {
        lines.push(format!("the new point of {volume} would have {}", kind(base.as_deref())));
        lines.extend(deletions.points.iter().map(|id| format!("  would delete point {volume}@{id}")));
        lines.extend(
            deletions.unfinished.iter().map(|id| format!("  would delete unfinished point {volume}@{id}")),
        );
        lines.extend(deletions.snapshots.iter().map(|name| format!("  would delete snapshot {name}")));
    }
    lines.join("\n")
}

pub fn restored(Restored { name, point, lacks }: &Restored, as_json: bool) -> String {
    let origin = format!("{}@{}", point.volume, point.id);
    if as_json {
        let fields =
            json!({ "volume": name, "restored": origin, "size_bytes": point.size_bytes, "lacks": lacks });
        return format!("{fields:#}");
    }
    let size = match point.kind {
        SourceKind::Volume => Size(point.size_bytes).to_string(),
        _ => Amount(point.size_bytes).to_string(),
    };
    let noun = point.kind.noun();
    format!("{noun} {name} ({size}) has the content of {origin}, from {}", time(point.created_unix_ms))
}

pub fn restored_guest(
    RestoredGuest { name, uuid, node, point, images }: &RestoredGuest,
    as_json: bool,
) -> String {
    let origin = format!("{}@{}", point.volume, point.id);
    if as_json {
        let view = |one: &RestoredImage| json!({ "volume": one.volume, "saved_as": one.saved_as, "is_new": one.is_new });
        let fields = json!({
            "vm": name, "uuid": uuid, "node": node, "restored": origin, "missing": point.missing,
            "not_frozen": point.not_frozen, "volumes": Value::from_iter(images.iter().map(view)),
        });
        return format!("{fields:#}");
    }
    let line = |RestoredImage { volume, saved_as, is_new }: &RestoredImage| {
        format!("volume {volume} {} the content of {saved_as}\n", if *is_new { "has" } else { "already had" })
    };
    let lacks = point.missing.as_ref().map(|missing| format!(", but lacks {missing}")).unwrap_or_default();
    format!(
        "{}guest {name} is defined at {node} as in {origin}, from {}{lacks}\nIt is shut off, and not protected.",
        String::from_iter(images.iter().map(line)),
        time(point.created_unix_ms)
    )
}

pub fn listing_json(listing: &Listing) -> String {
    let points = listing.points.iter().map(|state| {
        let mut view = view(&state.point);
        (view["restorable"], view["lacks"]) = (state.is_restorable.into(), json!(state.lacks));
        view["before_losses"] = json!(state.point.before_losses);
        view
    });
    let problems = Vec::from_iter(listing.problems.iter().map(ToString::to_string));
    format!("{:#}", json!({ "points": points.collect::<Value>(), "problems": problems }))
}

pub fn listing(listing: &Listing, source: Option<&str>, is_verified: bool) -> String {
    let of = source.map(|source| format!(" of {source}")).unwrap_or_default();
    let mut text = match &listing.points[..] {
        [] if listing.lost_count > 0 => format!("{} has no readable points{of}\n", listing.repository),
        [] => format!("{} has no points{of}\n", listing.repository),
        states => points(states, is_verified),
    };
    if listing.lost_count > 0 {
        text += &format!(
            "\n{} cannot be restored; xsan-cli backup create --full makes one that needs no other",
            count(listing.lost_count as u64, "point")
        );
    }
    if listing.problems.iter().any(|problem| problem.code() == Code::PointPartial) {
        text += &format!("\n{}", Code::PointPartial.remedy());
    }
    text
}

fn points(states: &[PointState], is_verified: bool) -> String {
    let mut columns =
        vec![Text("POINT"), Text("TIME"), Text("KIND"), Number("SIZE"), Number("STORED"), Text("STATE")];
    let has_schedules = states.iter().any(|state| state.point.schedule.is_some());
    columns.extend(has_schedules.then_some(Text("SCHEDULE")));
    let rows = states.iter().map(|PointState { point, is_restorable, lacks }| {
        let state = match (is_restorable, is_verified) {
            (false, _) => "broken".to_owned(),
            _ if !lacks.is_empty() => format!("lacks {}", lacks.join(", ")),
            _ if point.missing.is_some() => format!("lacks {}", point.missing.as_deref().unwrap_or_default()),
            (true, true) => "verified".to_owned(),
            (true, false) => "complete".to_owned(),
        };
        let state = if point.not_frozen.is_some() { state + ", not frozen" } else { state };
        let kind = if point.base.is_some() { "changes" } else { "full" };
        let mut row = vec![
            format!("{}@{}", point.volume, point.id),
            time(point.created_unix_ms),
            if point.kind == SourceKind::Guest { "guest" } else { kind }.to_owned(),
            Amount(point.size_bytes).to_string(),
            Amount(point.stored_bytes).to_string(),
            if point.before_losses.is_empty() { state } else { state + ", after a loss" },
        ];
        row.extend(has_schedules.then(|| point.schedule.as_deref().unwrap_or("-").to_owned()));
        row
    });
    table(&columns, rows)
}
