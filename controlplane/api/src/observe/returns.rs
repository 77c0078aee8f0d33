//! Records the return of a node that an earlier leader has seen go down. `events::Observer` knows only its own term.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use xsan_control_raft::clock::now;
use xsan_protocol::ids::NodeId;
use xsan_protocol::proto::Event;

use super::{Context, fan_out};

/// Within this time, the observer records the returns that it knows itself.
const INTERVAL: Duration = Duration::from_secs(2);

/// The objects whose last word in these events is that they are down.
fn left_down(events: &[Event]) -> impl Iterator<Item = &String> {
    let changes =
        events.iter().filter(|event| matches!(&*event.kind, "node-down" | "node-up" | "node-removed"));
    let mut last = BTreeMap::new();
    last.extend(changes.map(|event| (&event.object, event.kind == "node-down")));
    last.into_iter().filter_map(|(object, is_down)| is_down.then_some(object))
}

/// Reads the events whenever this leader sees a further node, which may bring some. Never returns.
pub async fn record(context: Context) {
    let up = || {
        let (state, health) = (context.handle.state(), context.leader.health(now()));
        BTreeSet::from_iter(
            health
                .iter()
                .filter(|one| one.up)
                .map(|one| format!("node {}", state.node_name(NodeId(one.node)))),
        )
    };
    let (mut role, mut known) = (context.handle.watch_role(), BTreeSet::new());
    loop {
        if !role.leads() {
            known.clear();
            context.handle.wait_until_leader(&mut role).await;
        }
        let mut present = up();
        tokio::time::sleep(INTERVAL).await;
        if !present.is_subset(&known) {
            let listed = fan_out::events(&context).await;
            present = &present & &up();
            if listed.silent_nodes.iter().any(|name| present.contains(&format!("node {name}"))) {
                continue;
            }
            for object in left_down(&listed.events).filter(|object| present.contains(*object)) {
                context.leader.add_event("node-up", object.clone(), format!("{object} is up"));
            }
        }
        known = present;
    }
}
