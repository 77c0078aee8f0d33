//! The guests of all hosts, and their snapshots.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use axum::Json;
use serde_json::{Value, json};
use xsan_client::view::value;
use xsan_client::view::vm::VmView;
use xsan_control_core::state::ClusterState;
use xsan_protocol::proto::{self, Guest};

use super::{Answer, Named, Selection};
use crate::caller::{Caller, Failure, Query, call};

/// Adds the field `host_exemption`: why the cluster does not restart the guests of its host.
fn row(state: &ClusterState, guest: &Guest) -> Value {
    let mut row = value(VmView::of(guest));
    row["host_exemption"] = json!(state.map().node_named(&guest.node).and_then(|node| {
        let maintenance = state.nodes().is_in_maintenance(node.id).then_some("is in maintenance");
        maintenance.or_else(|| state.has_stopped(node.id).then_some("was stopped cleanly"))
    }));
    row
}

fn has_problem(guest: &Guest) -> bool {
    let has_failed = |status: &proto::GuestStatus| {
        status.is_protected && !status.obstacles.is_empty()
            || !status.failures.is_empty()
            || !status.move_error.is_empty()
    };
    ["unknown", "crashed"].contains(&guest.state.as_str()) || guest.status.as_ref().is_some_and(has_failed)
}

/// One page of the guests, and the sums of each host.
pub async fn list(caller: Caller, Query(selection): Query<Selection>) -> Answer {
    let all = call!(caller, ListGuests, proto::ListGuestsRequest {});
    let state = caller.context.handle.state();
    let hosts = state.map().nodes.values().map(|node| {
        let own = || all.guests.iter().filter(|guest| guest.node == node.name);
        let evacuated =
            state.guests().iter().filter(|guest| guest.is_active() && guest.evacuated_from == node.id.0);
        json!({
            "node": node.name,
            "guests": own().count(),
            "running": own().filter(|guest| ["running", "paused"].contains(&guest.state.as_str())).count(),
            "evacuated": evacuated.count(),
            "silence": all.silent.iter().find(|host| host.node == node.name).map(|host| &host.reason),
        })
    });
    let mut rows = Vec::from_iter(all.guests.iter().map(|guest| {
        let volumes = guest.disks.iter().map(|disk| disk.volume.as_str());
        (Vec::from_iter([guest.name.as_str(), &guest.node].into_iter().chain(volumes)).join(" "), guest)
    }));
    selection.filter(&mut rows, |(text, _)| text);
    rows.sort_by_key(|(_, guest)| !has_problem(guest));
    let shown = Vec::from_iter(selection.shown(&rows).iter().map(|(_, guest)| row(&state, guest)));
    let mut page = selection.page(rows.len(), &shown);
    page["hosts"] = hosts.collect();
    Ok(page)
}

/// The snapshots of a guest's disks, by their name behind the `@`. The newest come first.
async fn snapshots(caller: &Caller, guest: &Guest) -> Result<Value, Failure> {
    let mut by_name = BTreeMap::<String, Vec<proto::Volume>>::new();
    for disk in guest.disks.iter().filter(|disk| !disk.volume.is_empty() && !disk.volume.contains('@')) {
        let request = proto::ListSnapshotsRequest {
            volume: disk.volume.clone(),
            skips_sizes: true,
            ..Default::default()
        };
        for snapshot in
            call!(caller, ListSnapshots, request).snapshots.into_iter().filter_map(|one| one.snapshot)
        {
            let name = snapshot.name.rsplit('@').next().unwrap_or_default().to_owned();
            by_name.entry(name).or_default().push(snapshot);
        }
    }
    let mut all = Vec::from_iter(by_name);
    all.sort_by_key(|(_, parts)| Reverse(parts[0].created_unix_ms));
    let view = |(name, parts): &(String, Vec<proto::Volume>)| {
        let names = Vec::from_iter(parts.iter().map(|part| &part.name));
        json!({ "name": name, "created_unix_ms": parts[0].created_unix_ms, "parts": names })
    };
    Ok(all.iter().map(view).collect())
}

/// The guests with one name. Several hosts can have such a definition.
pub async fn named(caller: Caller, Query(Named { name }): Query<Named>) -> Answer {
    let mut guests = call!(caller, ListGuests, proto::ListGuestsRequest {}).guests;
    guests.retain(|guest| guest.name == name);
    guests.sort_by_key(|guest| guest.status.is_none());
    let mut rows = Vec::new();
    for guest in &guests {
        let mut row = row(&caller.context.handle.state(), guest);
        row["snapshots"] = snapshots(&caller, guest).await?;
        rows.push(row);
    }
    Ok(Json(rows.into()))
}
