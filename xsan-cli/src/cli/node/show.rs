//! Text output of `xsan-cli node`: pure functions of the cluster's replies.

use xsan_client::view::node::{StoreView, endpoint, move_ms, voting};
use xsan_common::config::size::Amount;
use xsan_common::logging::output::escape;
use xsan_protocol::health::{Check, fill_check};
use xsan_protocol::placement::DEFAULT_FAILURE_DOMAIN;
use xsan_protocol::proto::{GroupCounts, NodePlan, NodeStatus, StoreStatus, Voting};

use crate::cli::cluster::show::resync;
use crate::text::{Number, Text, age, count, facts, join, percent, space, table, yes_or_no};

fn state(status: &NodeStatus) -> String {
    let mut text = status.state.clone();
    if status.maintenance {
        text += ", maintenance";
    }
    for word in ["failed", "hanging", "full"] {
        if status.stores.iter().any(|store| store_state(store) == word) {
            text += &format!(", store {word}");
        }
    }
    if status.isolated {
        text += ", isolated";
    }
    if status.fenced {
        text += ", fenced";
    }
    if status.leaving {
        text += if status.lost { ", given up" } else { ", leaving" };
    }
    if status.leader { format!("{text} (leader)") } else { text }
}

/// The first node of a cluster stores a name even if it has no configured domain.
fn configured_domain(stored: String) -> Option<String> {
    Some(stored).filter(|name| !name.is_empty() && name != DEFAULT_FAILURE_DOMAIN)
}

pub fn nodes(nodes: &[NodeStatus]) -> String {
    let has_keepers = nodes.iter().any(|status| status.keeper_groups > 0);
    let rows = nodes.iter().map(|status| {
        let node = status.node.clone().unwrap_or_default();
        let mut row = vec![
            node.name,
            node.id.to_string(),
            state(status),
            endpoint(&node.address, node.control_port),
            configured_domain(node.failure_domain).unwrap_or_default(),
            status.primary_groups.to_string(),
            status.member_groups.to_string(),
            status.learner_groups.to_string(),
            status.used_bytes.map_or_else(|| "?".into(), |used| Amount(used).to_string()),
            Amount(status.capacity_bytes).to_string(),
        ];
        row.extend(has_keepers.then(|| status.keeper_groups.to_string()));
        row
    });
    let mut columns = vec![
        Text("NODE"),
        Number("ID"),
        Text("STATE"),
        Text("ADDRESS"),
        Text("DOMAIN"),
        Number("PRIMARY"),
        Number("REPLICAS"),
        Number("CATCHING UP"),
        Number("RAW USED"),
        Number("CAPACITY"),
    ];
    columns.extend(has_keepers.then_some(Number("KEEPERS")));
    table(&columns, rows)
}

pub fn node(status: &NodeStatus, is_secure: bool) -> String {
    let node = status.node.clone().unwrap_or_default();
    let mut lines = vec![
        ("Node", format!("{} (number {})", node.name, node.id)),
        ("State", state(status)),
        (
            "Last heartbeat",
            status.last_heartbeat_age_ms.map_or_else(|| "unknown".into(), |ms| format!("{} ago", age(ms))),
        ),
        (
            "Voter",
            match status.voting() {
                Voting::Auto => yes_or_no(node.voter).into(),
                choice => format!("{} ({})", yes_or_no(node.voter), voting(choice)),
            },
        ),
        (
            "Failure domain",
            configured_domain(node.failure_domain.clone()).unwrap_or_else(|| "its own".into()),
        ),
        ("Control plane", endpoint(&node.address, node.control_port)),
    ];
    if !node.client_addresses.is_empty() {
        lines.push(("Client addresses", node.client_addresses.join(", ")));
    }
    if let Some(data) = &node.data {
        lines.push(("Data plane", join(data.shard_ports.iter().map(|port| endpoint(&node.address, *port)))));
        let scheme = if is_secure { "nbds" } else { "nbd" };
        lines.push(("NBD", format!("{scheme}://{}", endpoint(&node.address, data.nbd_port))));
    }
    if !status.page.is_empty() {
        lines.push(("Page", status.page.clone()));
    }
    lines.push((
        "Groups",
        format!(
            "primary of {}, replica of {}{}{}",
            status.primary_groups,
            status.member_groups,
            if status.learner_groups == 0 {
                String::new()
            } else {
                format!(", catching up in {}", status.learner_groups)
            },
            keeper_of(status.keeper_groups)
        ),
    ));
    let space = match status.used_bytes {
        Some(used) => space(used, status.capacity_bytes),
        None => format!(
            "{}; the used space is unknown, because the node does not answer",
            Amount(status.capacity_bytes)
        ),
    };
    lines.push(("Space", space));
    if !status.release.is_empty() {
        lines.push(("Release", status.release.clone()));
    }
    let mut text = facts(&lines);
    if !status.stores.is_empty() {
        text.push('\n');
        text += &stores(status);
    }
    for store in status.stores.iter().filter(|store| !store.problem.is_empty()) {
        text += &format!("\nwarning: {} {}\n", escape(&store.device), escape(&store.problem));
    }
    text
}

/// Returns one word for the state of a store, the worst first. `health` reports every state except `ok` and `leaving`.
pub fn store_state(store: &StoreStatus) -> &'static str {
    match fill_check(xsan_protocol::devices::fill_percent(store), 100) {
        _ if store.failed => "failed",
        _ if !store.hanging_device.is_empty() => "hanging",
        _ if store.leaving => "leaving",
        Some(Check::StoreFull) => "full",
        _ if store.checksum_errors > 0 => "errors",
        Some(_) => "nearly full",
        None => "ok",
    }
}

fn stores(status: &NodeStatus) -> String {
    // If a node does not answer, only the values from the cluster map are known.
    let if_known =
        |figure: &dyn Fn() -> String| if status.used_bytes.is_some() { figure() } else { "?".into() };
    let rows = status.stores.iter().map(|store| {
        vec![
            match store.further_ids.len() {
                0 => format!("{:016x}", store.id),
                further => format!("{:016x}+{further}", store.id),
            },
            store.device.clone(),
            if store.cache_device.is_empty() { "-".into() } else { store.cache_device.clone() },
            store.media.clone(),
            if store.failed { "failed".into() } else { if_known(&|| store_state(store).into()) },
            if_known(&|| Amount(store.used_bytes).to_string()),
            Amount(store.capacity_bytes).to_string(),
            if_known(&|| percent(store.journal_used_bytes, store.journal_bytes)),
            store.write_us_p99.map_or_else(|| "-".into(), |us| us.to_string()),
            if_known(&|| store.checksum_errors.to_string()),
            if_known(&|| store.repaired_pages.to_string()),
            StoreView::of(store, status.used_bytes.is_some()).write_cache.unwrap_or("?").into(),
        ]
    });
    let columns = [
        Text("STORE"),
        Text("DEVICE"),
        Text("CACHE"),
        Text("MEDIA"),
        Text("STATE"),
        Number("RAW USED"),
        Number("CAPACITY"),
        Number("JOURNAL"),
        Number("WRITE P99 µs"),
        Number("CHECKSUM ERRORS"),
        Number("REPAIRED PAGES"),
        Text("WRITE CACHE"),
    ];
    table(&columns, rows)
}

fn keeper_of(groups: u32) -> String {
    if groups == 0 { String::new() } else { format!(", keeper of {groups}") }
}

/// Describes the roles of the node or device of a plan.
pub fn roles(plan: &NodePlan) -> String {
    format!("replica of {}, primary of {}{}", plan.groups, plan.primary_groups, keeper_of(plan.keeper_groups))
}

/// Returns a text such as `12 replicas, 3 keepers`.
fn replicas_and_keepers(replicas: u32, keepers: u32) -> String {
    let parts = [(replicas, "replica"), (keepers, "keeper")];
    join(parts.into_iter().filter(|(number, _)| *number > 0).map(|(number, noun)| count(number, noun)))
}

/// Returns a text such as `12 replicas and 1.20 GiB to move, 12.0 s at 100 MiB/s (assumed)`.
pub fn moves(plan: &NodePlan) -> String {
    if plan.moves == 0 && plan.keeper_moves == 0 {
        return "no replica to move".into();
    }
    let how = if plan.rate_is_measured { "measured" } else { "assumed" };
    let moves_others = plan.node != 0 && (plan.moves > plan.groups || plan.keeper_moves > plan.keeper_groups);
    let others = if moves_others { ", including balancing and other rebuilds" } else { "" };
    format!(
        "{} and {} to move, {} at {}/s ({how}){others}",
        replicas_and_keepers(plan.moves, plan.keeper_moves),
        Amount(plan.bytes_to_move),
        age(move_ms(plan)),
        Amount(plan.bytes_per_second)
    )
}

/// Describes the data that is lost when a node is removed with `--force`.
pub fn losses(plan: &NodePlan) -> String {
    let mut parts = Vec::new();
    let volumes = if plan.volumes_lost.is_empty() {
        "no volume".into()
    } else {
        format!("parts of {}", join(&plan.volumes_lost))
    };
    let without_replica = (plan.groups_lost.len() as u32).saturating_sub(plan.cold_groups_lost);
    let coded = if plan.refuses_lost_blocks { 0 } else { plan.coded_groups_lost };
    if coded > 0 {
        let groups = count(coded, "group");
        parts.push(format!(
            "LOST: the only replica of {groups} with a code or tier; reads and writes of {volumes} will fail"
        ));
    }
    if without_replica > coded {
        let effect = match plan.refuses_lost_blocks {
            true if plan.volumes_lost.is_empty() => "has blocks there",
            true => "will fail until you accept the loss with xsan-cli volume accept-loss",
            false => "will read as zeros or as older data",
        };
        parts.push(format!(
            "LOST: the only copy of {}; {volumes} {effect}",
            count(without_replica - coded, "group")
        ));
    }
    if plan.groups_with_older_copy > 0 {
        parts.push(format!(
            "live nodes have an older or incomplete copy of {} of them, which then counts",
            plan.groups_with_older_copy
        ));
    }
    if without_replica > 0 && plan.volumes_lost.iter().any(|label| label.ends_with(" (data)")) {
        parts.push("object stores and file systems return errors instead, and have to be deleted".to_owned());
    }
    if plan.cold_groups_lost > 0 {
        let groups = count(plan.cold_groups_lost, "group");
        parts.push(format!(
            "LOST: the cold data of {groups}, because too few fragments are left; reads of {volumes} will fail"
        ));
    }
    if plan.cold_groups_in_doubt > 0 {
        let groups = count(plan.cold_groups_in_doubt, "group");
        parts.push(format!(
            "AT RISK: the cold data of {groups} needs other keepers that are down or incomplete"
        ));
    }
    if plan.groups_in_doubt > plan.cold_groups_in_doubt {
        let groups = count(plan.groups_in_doubt - plan.cold_groups_in_doubt, "group");
        parts.push(format!(
            "AT RISK: {groups} may lose writes, because no other live node surely has a complete copy"
        ));
    }
    if plan.groups_waiting > 0 {
        parts.push(format!(
            "AT RISK: no live node has a complete copy of {}; they are lost unless one of {} comes back, \
             and this node may have an older copy",
            count(plan.groups_waiting, "group"),
            join(&plan.nodes_awaited)
        ));
    }
    if !plan.volumes_in_doubt.is_empty() {
        parts.push(format!("parts of {} are at risk", join(&plan.volumes_in_doubt)));
    }
    if parts.is_empty() {
        "nothing is lost by the removal: every group has another complete copy on a live node".into()
    } else {
        parts.join("; ")
    }
}

/// Describes the keepers that nothing replaces after a removal. Moves for balance may hide some of them.
pub fn unreplaced_keepers(plan: &NodePlan) -> Option<String> {
    let groups = plan.keeper_groups.saturating_sub(plan.keeper_moves);
    (groups > 0 && plan.refusal.is_none()).then(|| {
        format!(
            "AT RISK: the fragments of {} lack another failure domain with room; until you add one, their cold data \
             survives one failure less, and has no redundancy with one parity fragment",
            count(groups, "group")
        )
    })
}

/// A store that is fuller than this is reported as nearly full, in percent.
const NEARFULL_PERCENT: u32 = 85;

/// Describes the risks of full stores and of wrong media after all moves.
pub fn space_risk(plan: &NodePlan) -> Option<String> {
    let (replicas, bytes) = (plan.replicas_without_room, Amount(plan.bytes_without_room));
    let mut risks = Vec::new();
    if replicas > 0 {
        risks.push(format!(
            "no store has room for {}: {bytes} of space are missing",
            count(replicas, "replica")
        ));
    } else if plan.fullest_percent > NEARFULL_PERCENT {
        risks
            .push(format!("{} will have a store that is {} % full", plan.fullest_node, plan.fullest_percent));
    }
    if plan.misplaced > 0 {
        risks.push(format!(
            "{} replicas or keepers move to other media than their policy names",
            plan.misplaced
        ));
    }
    (!risks.is_empty()).then(|| risks.join("; "))
}

/// Further lines about the volumes and clients of a node that will stop. Empty if it has none.
pub fn open_volumes(plan: &NodePlan) -> String {
    let alone = match join(&plan.volumes_on_one_disk) {
        _ if plan.volumes_on_one_disk.is_empty() => String::new(),
        names => {
            format!("\nwhile it is down, writes to {names} are on one disk, and are lost with that disk")
        }
    };
    if plan.volumes_open.is_empty() {
        return alone;
    }
    let guests = match join(&plan.guests) {
        _ if plan.guests.is_empty() => String::new(),
        names => format!(
            "\nthe guests {} run on its host; xsan-cli node evacuate moves them",
            xsan_common::logging::output::escape(&names)
        ),
    };
    format!(
        "{alone}\nclients of {} use this node, and lose their connection while it is down{guests}",
        join(&plan.volumes_open)
    )
}

/// Answers whether a node is safe to stop.
pub fn stop(plan: &NodePlan) -> String {
    let verdict = match (&plan.refusal, plan.groups_at_risk) {
        (Some(detail), _) => {
            let remedy = "end the maintenance of other nodes and follow xsan-cli health, or give the volumes more replicas if it has no finding";
            return format!("error {}: {}; {remedy}", detail.code, detail.message);
        }
        (None, 0) => String::new(),
        (None, groups) => format!("; while it is down, one more failure stops {}", count(groups, "group")),
    };
    format!("node {} is safe to stop{verdict}{}", plan.name, open_volumes(plan))
}

/// Describes the expected effect of a change.
pub fn plan(plan: &NodePlan) -> String {
    plan_with_warning(plan, None)
}

/// Like `plan`, with one more risk.
pub fn plan_with_warning(plan: &NodePlan, warning: Option<String>) -> String {
    let risk = match (plan.groups_stopped, plan.groups_at_risk) {
        _ if !plan.groups_lost.is_empty() || plan.groups_in_doubt + plan.groups_waiting > 0 => losses(plan),
        (0, 0) => space_risk(plan).unwrap_or_else(|| "none".into()),
        (0, at_risk) => format!("one more failure stops the I/O of {}", count(at_risk, "group")),
        (stopped, _) => format!("the I/O of {} stops while the node is down", count(stopped, "group")),
    };
    let risk = match warning {
        Some(warning) if risk == "none" => warning,
        Some(warning) => format!("{risk}; {warning}"),
        None => risk,
    };
    let verdict = match &plan.refusal {
        None => "would be accepted".into(),
        Some(detail) => format!("would be refused, error {}: {}", detail.code, detail.message),
    };
    let mut rows = vec![("Node", plan.name.clone())];
    // A node that has not joined yet has no groups.
    rows.extend((plan.node != 0).then(|| ("Groups", roles(plan))));
    rows.extend([
        ("Moves", moves(plan)),
        ("Risk", risk),
        ("Result", verdict),
        ("Changed", "nothing: dry run".into()),
    ]);
    facts(&rows)
}

/// Describes the progress of a node's removal.
pub fn progress(node: &NodeStatus, groups: &GroupCounts) -> String {
    match (node.member_groups + node.learner_groups, node.keeper_groups) {
        (0, 0) => {
            "no replica left; the node leaves when it is no voter and no volume is attached there".into()
        }
        (replicas, keepers) => {
            format!("{} left; resync: {}", replicas_and_keepers(replicas, keepers), resync(groups))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: "no volume will fail until you accept the loss".
    #[test]
    fn a_loss_without_volumes_promises_no_failure() {
        let plan = NodePlan { groups_lost: vec![7], refuses_lost_blocks: true, ..NodePlan::default() };
        assert_eq!(losses(&plan), "LOST: the only copy of 1 group; no volume has blocks there");
    }
}
