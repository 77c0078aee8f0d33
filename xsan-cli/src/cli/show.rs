//! Text output of xsan-cli: pure functions of the cluster's replies.

use xsan_nodekit::size::{Amount, Size};
use xsan_protocol::health::{Check, Severity, fill_check};
use xsan_protocol::proto::{
    Access, ClusterMap, ClusterSettings, ClusterStatusReply, Durability, Event, Finding, GroupCounts, Limits,
    ListEventsReply, Node, NodePlan, NodeStatus, StoreStatus, Volume, VolumeStatus,
};

use crate::text::{self, Number, Text, age, count, facts, join, percent, table, time, yes_or_no};

/// Maximum number of findings in `cluster status`. Damage may be found in hundreds of groups.
const FINDINGS_SHOWN: usize = 10;

/// Returns the severity of a finding. An unknown severity of a newer release counts as an error.
fn severity_of(finding: &Finding) -> Severity {
    Severity::named(&finding.severity).unwrap_or(Severity::Error)
}

/// Returns the highest severity of all findings. `health` exits with it.
pub fn severity(findings: &[Finding]) -> Severity {
    findings.iter().map(severity_of).max().unwrap_or(Severity::Info)
}

/// Returns one word for the health of the cluster. It is `healthy` only without warnings and errors.
pub fn health(status: &ClusterStatusReply) -> &'static str {
    let groups = status.groups.unwrap_or_default();
    match severity(&status.findings) {
        _ if groups.inactive > 0 => "inactive",
        _ if groups.degraded > 0 => "degraded",
        Severity::Error => "error",
        Severity::Warning => "warning",
        Severity::Info if groups.resyncing > 0 => "resyncing",
        Severity::Info => "healthy",
    }
}

/// Returns the codes of all findings with this severity, each once.
fn codes(findings: &[Finding], severity: Severity) -> Vec<&str> {
    let mut codes: Vec<&str> = Vec::new();
    for finding in findings.iter().filter(|finding| severity_of(finding) == severity) {
        if !codes.contains(&finding.code.as_str()) {
            codes.push(&finding.code);
        }
    }
    codes
}

fn health_sentence(status: &ClusterStatusReply) -> String {
    let (groups, word) = (status.groups.unwrap_or_default(), health(status));
    let part = |number: u32| format!("{number} of {}", count(groups.total, "group"));
    // The word `inactive` already describes this error.
    let mut errors = codes(&status.findings, Severity::Error);
    errors.retain(|code| *code != Check::GroupsUnavailable.code());
    let what = match word {
        "inactive" => format!("{} without enough replicas, so their I/O has stopped", part(groups.inactive)),
        "degraded" if groups.at_risk > 0 => {
            let at_risk = groups.at_risk;
            format!("{} lack replicas; one more failure stops the I/O of {at_risk}", part(groups.degraded))
        }
        "degraded" if errors.is_empty() => {
            format!("{} lack replicas, but all I/O continues", part(groups.degraded))
        }
        "degraded" => format!("{} lack replicas", part(groups.degraded)),
        "error" => return format!("error: {}", join(errors)),
        "warning" => join(codes(&status.findings, Severity::Warning)),
        "resyncing" => format!("{} bring a replica up to date", part(groups.resyncing)),
        _ if groups.total == 0 => String::from("no volumes yet"),
        _ => String::from("every replica is up to date"),
    };
    let others = if errors.is_empty() { String::new() } else { format!("; error: {}", join(errors)) };
    format!("{word}: {what}{others}")
}

pub fn cluster_status(status: &ClusterStatusReply) -> String {
    let groups = status.groups.unwrap_or_default();
    let voters = status.nodes.iter().filter(|node| node.node.as_ref().is_some_and(|node| node.voter)).count();
    let leader = node_name(&status.nodes, status.leader);
    let mut lines = vec![
        ("Cluster", status.cluster_id.clone()),
        ("Health", health_sentence(status)),
        ("Nodes", format!("{}, {}", nodes_by_state(&status.nodes), count(voters as u64, "voter"))),
        ("Leader", format!("{leader} (term {}, map version {})", status.raft_term, status.map_version)),
        ("Volumes", status.volume_count.to_string()),
        ("Space", space(status.used_bytes, status.capacity_bytes)),
    ];
    if groups.total > 0 {
        let parts = [
            (groups.healthy, "complete"),
            (groups.degraded, "degraded"),
            (groups.inactive, "inactive"),
            (groups.resyncing, "resyncing"),
            (groups.at_risk, "at risk"),
        ];
        let parts = parts
            .into_iter()
            .filter(|(number, _)| *number > 0)
            .map(|(number, what)| format!("{number} {what}"));
        lines.push(("Groups", format!("{}: {}", groups.total, join(parts))));
    }
    if groups.resync_bytes_moved > 0 || groups.resync_bytes_left > 0 {
        lines.push(("Resync", resync(&groups)));
    }
    lines.push(("Rebuild", interval(status.settings.unwrap_or_default())));
    let mut text = facts(&lines);
    text.push('\n');
    text += &nodes(&status.nodes);
    text += &worse_than_info(&status.findings);
    text
}

/// Returns one line for each warning and error.
fn worse_than_info(findings: &[Finding]) -> String {
    let is_worse = |finding: &&Finding| severity_of(finding) != Severity::Info;
    let worse: Vec<_> = findings.iter().filter(is_worse).collect();
    let line = |Finding { severity, code, object, message, .. }: &Finding| {
        format!("{severity} {code}: {object}: {message}\n")
    };
    let mut text = String::from(if worse.is_empty() { "" } else { "\n" });
    text.extend(worse.iter().take(FINDINGS_SHOWN).map(|finding| line(finding)));
    if worse.len() > FINDINGS_SHOWN {
        text += &format!("{} more: xsan-cli health\n", worse.len() - FINDINGS_SHOWN);
    }
    text
}

/// Returns a text such as `2 of 4 up, 1 down, 1 in maintenance`.
fn nodes_by_state(nodes: &[NodeStatus]) -> String {
    let number = |is_so: &dyn Fn(&NodeStatus) -> bool| nodes.iter().filter(|node| is_so(node)).count();
    let up = number(&|node| node.state == "up");
    let others = [
        (number(&|node| node.state == "down"), "down"),
        (number(&|node| node.state == "data-down"), "without a data process"),
        (number(&|node| node.maintenance), "in maintenance"),
        (number(&|node| node.leaving), "leaving"),
    ];
    let others = others.into_iter().filter(|(number, _)| *number > 0);
    let others = others.map(|(number, what)| format!("{number} {what}"));
    join(std::iter::once(format!("{up} of {} up", nodes.len())).chain(others))
}

/// Returns the milliseconds until the resync is complete at its current rate, or `None` if it has stopped.
pub fn resync_ms_left(groups: &GroupCounts) -> Option<u64> {
    groups.resync_bytes_left.saturating_mul(1000).checked_div(groups.resync_bytes_per_second)
}

fn resync(groups: &GroupCounts) -> String {
    let (moved, left) = (Amount(groups.resync_bytes_moved), Amount(groups.resync_bytes_left));
    let mut text = format!("{moved} moved, {left} left");
    if groups.resync_bytes_left > 0
        && let Some(ms) = resync_ms_left(groups)
    {
        text += &format!(", {}/s, {} to go", Amount(groups.resync_bytes_per_second), age(ms));
    }
    text
}

fn interval(settings: ClusterSettings) -> String {
    match settings.down_out_interval_ms {
        0 => "unknown, because the node runs an older release".into(),
        ms => format!("{} s after a node went down (down-out-interval)", ms / 1000),
    }
}

pub fn settings(settings: &ClusterSettings) -> String {
    let slow = if settings.demote_slow_nodes { "demoted (slow-nodes)" } else { "reported (slow-nodes)" };
    let mut lines = vec![("Rebuild", interval(*settings)), ("Slow nodes", slow.to_owned())];
    if settings.fill_limit_percent > 0 {
        let limit = format!("{} % of a store for new replicas (fill-limit)", settings.fill_limit_percent);
        lines.push(("Fill limit", limit));
    }
    if settings.rebuild_weight > 0 {
        let (rebuild, scrub) = (settings.rebuild_weight, settings.scrub_weight);
        lines.push(("Weights", format!("{rebuild} (rebuild-weight), {scrub} (scrub-weight)")));
    }
    lines.extend(scrub_settings(settings));
    facts(&lines)
}

/// Returns the intervals and the rate of scrubs.
pub fn scrub_settings(settings: &ClusterSettings) -> Vec<(&'static str, String)> {
    let every = |ms, name| match ms {
        0 => format!("only on request ({name})"),
        ms => format!("every {} ({name})", text::interval(ms)),
    };
    vec![
        ("Scrub", every(settings.scrub_interval_ms, "scrub-interval")),
        ("Deep scrub", every(settings.deep_scrub_interval_ms, "deep-scrub-interval")),
        ("Scrub rate", format!("{}/s for each shard (scrub-rate)", Amount(settings.scrub_bytes_per_second))),
    ]
}

fn space(used: u64, capacity: u64) -> String {
    format!("{} of {} used ({})", Amount(used), Amount(capacity), percent(used, capacity))
}

/// Returns the name of the node with this number.
pub fn node_name(nodes: &[NodeStatus], id: u32) -> String {
    let named = nodes.iter().filter_map(|status| status.node.as_ref()).find(|node| node.id == id);
    match (named, id) {
        (Some(node), _) => node.name.clone(),
        (None, 0) => String::from("none"),
        (None, id) => format!("node {id}"),
    }
}

fn state(status: &NodeStatus) -> String {
    let mut text = status.state.clone();
    if status.maintenance {
        text += ", maintenance";
    }
    for word in ["failed", "full"] {
        if status.stores.iter().any(|store| store_state(store) == word) {
            text += &format!(", store {word}");
        }
    }
    if status.leaving {
        text += if status.lost { ", given up" } else { ", leaving" };
    }
    if status.leader { format!("{text} (leader)") } else { text }
}

fn endpoint(address: &str, port: u32) -> String {
    if address.contains(':') { format!("[{address}]:{port}") } else { format!("{address}:{port}") }
}

pub fn nodes(nodes: &[NodeStatus]) -> String {
    let rows = nodes.iter().map(|status| {
        let node = status.node.clone().unwrap_or_default();
        vec![
            node.name,
            node.id.to_string(),
            state(status),
            endpoint(&node.address, node.control_port),
            node.failure_domain,
            status.primary_groups.to_string(),
            status.member_groups.to_string(),
            status.learner_groups.to_string(),
            status.used_bytes.map_or_else(|| "?".into(), |used| Amount(used).to_string()),
            Amount(status.capacity_bytes).to_string(),
        ]
    });
    let columns = [
        Text("NODE"),
        Number("ID"),
        Text("STATE"),
        Text("ADDRESS"),
        Text("DOMAIN"),
        Number("PRIMARY"),
        Number("REPLICAS"),
        Number("LEARNERS"),
        Number("USED"),
        Number("CAPACITY"),
    ];
    table(&columns, rows)
}

pub fn node(status: &NodeStatus) -> String {
    let node = status.node.clone().unwrap_or_default();
    let mut lines = vec![
        ("Node", format!("{} (number {})", node.name, node.id)),
        ("State", state(status)),
        (
            "Last heartbeat",
            status.last_heartbeat_age_ms.map_or_else(|| "unknown".into(), |ms| format!("{} ago", age(ms))),
        ),
        ("Voter", yes_or_no(node.voter).into()),
        (
            "Failure domain",
            if node.failure_domain.is_empty() { "its own".into() } else { node.failure_domain.clone() },
        ),
        ("Control plane", endpoint(&node.address, node.control_port)),
    ];
    if let Some(data) = &node.data {
        lines.push(("Data plane", join(data.shard_ports.iter().map(|port| endpoint(&node.address, *port)))));
        lines.push(("NBD", format!("nbd://{}", endpoint(&node.address, data.nbd_port))));
    }
    lines.push((
        "Groups",
        format!(
            "primary of {}, replica of {}, learner of {}",
            status.primary_groups, status.member_groups, status.learner_groups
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
        text += &format!("\nwarning: {} {}\n", store.device, store.problem);
    }
    text
}

/// Returns one word for the state of a store, the worst first. `health` reports every state except `ok`.
fn store_state(store: &StoreStatus) -> &'static str {
    match fill_check(store.used_bytes, store.capacity_bytes) {
        _ if store.failed => "failed",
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
            format!("{:016x}", store.id),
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
        ]
    });
    let columns = [
        Text("STORE"),
        Text("DEVICE"),
        Text("CACHE"),
        Text("MEDIA"),
        Text("STATE"),
        Number("USED"),
        Number("CAPACITY"),
        Number("JOURNAL"),
        Number("WRITE P99 µs"),
        Number("CHECKSUM ERRORS"),
        Number("REPAIRED PAGES"),
    ];
    table(&columns, rows)
}

pub fn volumes(volumes: &[VolumeStatus]) -> String {
    if volumes.is_empty() {
        return String::from(
            "no volumes; create one with: xsan-cli volume create --name vm-1 --size 100GB\n",
        );
    }
    let rows = volumes.iter().map(|status| {
        let volume = status.volume.clone().unwrap_or_default();
        vec![
            volume.name,
            Size(volume.size_bytes).to_string(),
            status.replica_count.to_string(),
            status.state.clone(),
            join(&status.attached),
            volume.policy,
            size_if_known(status.used_bytes),
            join(
                status
                    .holds
                    .iter()
                    .filter_map(|status| Some(&status.hold.as_ref().filter(|hold| !hold.is_lost)?.guest)),
            ),
        ]
    });
    let columns = [
        Text("VOLUME"),
        Number("SIZE"),
        Number("REPLICAS"),
        Text("STATE"),
        Text("ATTACHED"),
        Text("POLICY"),
        Number("USED"),
        Text("GUESTS"),
    ];
    table(&columns, rows)
}

/// Returns a size, or `?` if a node has not reported its part.
pub fn size_if_known(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "?".to_owned(), |bytes| Size(bytes).to_string())
}

/// Returns the addresses where a volume can be opened: all nodes whose data process has registered.
pub fn nbd_addresses(map: &ClusterMap, volume: &str) -> Vec<String> {
    let uri = |node: &Node| {
        let data = node.data.as_ref()?;
        Some(format!("nbd://{}/{volume}", endpoint(&node.address, data.nbd_port)))
    };
    map.nodes.iter().filter_map(uri).collect()
}

pub fn durability(number: i32) -> &'static str {
    match Durability::try_from(number) {
        Ok(Durability::OnFlush) => "on-flush",
        Ok(Durability::EveryWrite) => "every-write",
        Err(_) => "of a newer release",
    }
}

pub fn volume_facts(volume: &Volume) -> Vec<(&'static str, String)> {
    let bytes = volume.size_bytes;
    vec![
        ("Volume", format!("{} (number {})", volume.name, volume.id)),
        ("Size", format!("{} ({bytes} bytes)", Size(bytes))),
        ("Durability", durability(volume.durability).into()),
        ("Policy", if volume.policy.is_empty() { "none".into() } else { volume.policy.clone() }),
        ("Limits", limits(&volume.limits.unwrap_or_default())),
        ("Access", access(volume)),
        ("Created", time(volume.created_unix_ms)),
    ]
}

/// Describes which clients may open a volume.
fn access(volume: &Volume) -> String {
    match (access_name(volume), volume.owner.as_str()) {
        ("any", _) => "any client".into(),
        (name, "") => name.into(),
        (name, owner) => format!("{name}, owned by {owner}"),
    }
}

pub fn access_name(volume: &Volume) -> &'static str {
    match volume.access() {
        Access::Any => "any",
        Access::Shared => "shared",
        Access::Exclusive => "exclusive",
    }
}

/// Describes limits, for example `5000 operations/s (10000 after a pause), 200 MB/s`.
pub fn limits(limits: &Limits) -> String {
    let burst = |burst: u64, shown: String| match burst {
        0 => String::new(),
        _ => format!(" ({shown} after a pause)"),
    };
    let iops = (limits.iops_max != 0).then(|| {
        format!("{} operations/s{}", limits.iops_max, burst(limits.iops_burst, limits.iops_burst.to_string()))
    });
    let rate = (limits.rate_max != 0).then(|| {
        format!(
            "{}/s{}",
            Size(limits.rate_max),
            burst(limits.rate_burst, Size(limits.rate_burst).to_string())
        )
    });
    let min = (limits.iops_min != 0).then(|| format!("at least {} operations/s", limits.iops_min));
    match join(iops.into_iter().chain(rate).chain(min)) {
        none if none.is_empty() => "none".into(),
        limits => limits,
    }
}

/// Explains when clients see the new size of a volume. Empty if no client has the volume open.
pub fn new_size_note(volume: &Volume, nodes: &[Node]) -> String {
    let name = |id: &u32| {
        nodes
            .iter()
            .find(|node| node.id == *id)
            .map_or_else(|| format!("node {id}"), |node| node.name.clone())
    };
    match join(volume.attached_nodes.iter().map(name)) {
        names if names.is_empty() => names,
        names => {
            format!(
                "Clients on {names} see the new size only after they connect again.\n\
                 Guests of libvirt get it now if their disk is raw. Enlarge other formats with virsh blockresize.\n"
            )
        }
    }
}

/// Describes a volume with only the fields that the reply to a change contains.
pub fn changed_volume(volume: &Volume) -> String {
    facts(&volume_facts(volume))
}

pub fn volume(status: &VolumeStatus, map: &ClusterMap) -> String {
    let volume = status.volume.clone().unwrap_or_default();
    let mut lines = volume_facts(&volume);
    lines.insert(1, ("State", status.state.clone()));
    lines.insert(3, ("Replicas", format!("{}, I/O needs {}", status.replica_count, status.min_replicas)));
    if !status.moving_to.is_empty() {
        lines.insert(4, ("Moving to", status.moving_to.clone()));
    }
    lines.push((
        "Attached",
        if status.attached.is_empty() { "nowhere".into() } else { join(&status.attached) },
    ));
    if let Some(used) = status.used_bytes {
        lines.push(("Used", format!("{} in each replica", Size(used))));
    }
    for (index, hold) in status.holds.iter().enumerate() {
        lines.push((if index == 0 { "Held by" } else { "" }, super::vm::hold_text(hold)));
    }
    if !status.locked_by.is_empty() {
        lines.push(("Locked by", join(&status.locked_by)));
    }
    for (index, address) in nbd_addresses(map, &volume.name).into_iter().enumerate() {
        lines.push((if index == 0 { "Open at" } else { "" }, address));
    }
    facts(&lines)
}

/// Returns a text such as `12 replicas and 1.20 GiB to move, 12.0 s at 100 MiB/s (assumed)`.
pub fn moves(plan: &NodePlan) -> String {
    if plan.moves == 0 {
        return "no replica to move".into();
    }
    let how = if plan.rate_is_measured { "measured" } else { "assumed" };
    format!(
        "{} and {} to move, {} at {}/s ({how})",
        count(plan.moves, "replica"),
        Amount(plan.bytes_to_move),
        age(move_ms(plan)),
        Amount(plan.bytes_per_second)
    )
}

/// Returns the expected duration of all moves, in milliseconds.
pub fn move_ms(plan: &NodePlan) -> u64 {
    plan.bytes_to_move.saturating_mul(1000).checked_div(plan.bytes_per_second).unwrap_or(0)
}

/// Describes the data that is lost when a node is removed with `--force`.
pub fn losses(plan: &NodePlan) -> String {
    let mut parts = Vec::new();
    if !plan.groups_lost.is_empty() {
        parts.push(format!(
            "LOST: the only copy of {}; parts of {} will read as zeros",
            count(plan.groups_lost.len() as u64, "group"),
            if plan.volumes_lost.is_empty() { "no volume".into() } else { join(&plan.volumes_lost) }
        ));
    }
    if plan.groups_in_doubt > 0 {
        let groups = count(plan.groups_in_doubt, "group");
        parts.push(format!(
            "AT RISK: {groups} may lose writes, because no other live node surely has a complete copy"
        ));
    }
    if parts.is_empty() {
        "nothing is lost: every group has another complete copy on a live node".into()
    } else {
        parts.join("; ")
    }
}

/// A store that is fuller than this is reported as nearly full, in percent.
const NEARFULL_PERCENT: u32 = 85;

/// Describes the risk of full stores after all moves.
fn space_risk(plan: &NodePlan) -> String {
    let (replicas, bytes) = (plan.replicas_without_room, Amount(plan.bytes_without_room));
    if replicas > 0 {
        format!("no store has room for {}: {bytes} of space are missing", count(replicas, "replica"))
    } else if plan.fullest_percent > NEARFULL_PERCENT {
        format!("{} will have a store that is {} % full", plan.fullest_node, plan.fullest_percent)
    } else {
        "none".into()
    }
}

/// Describes the expected effect of a change.
pub fn plan(plan: &NodePlan) -> String {
    let risk = match (plan.groups_stopped, plan.groups_at_risk) {
        _ if !plan.groups_lost.is_empty() || plan.groups_in_doubt > 0 => losses(plan),
        (0, 0) => space_risk(plan),
        (0, at_risk) => format!("one more failure stops the I/O of {}", count(at_risk, "group")),
        (stopped, _) => format!("the I/O of {} stops while the node is down", count(stopped, "group")),
    };
    let verdict = match &plan.refusal {
        None => "would be accepted".into(),
        Some(detail) => format!("would be refused, error {}: {}", detail.code, detail.message),
    };
    facts(&[
        ("Node", plan.name.clone()),
        ("Groups", format!("replica of {}, primary of {}", plan.groups, plan.primary_groups)),
        ("Moves", moves(plan)),
        ("Risk", risk),
        ("Result", verdict),
        ("Changed", "nothing: dry run".into()),
    ])
}

/// Describes the progress of a node's removal.
pub fn progress(node: &NodeStatus, groups: &GroupCounts) -> String {
    let left = node.member_groups + node.learner_groups;
    match left {
        0 => "no replica left; the node leaves when it is no voter and no volume is attached there".into(),
        left => format!("{} left; resync: {}", count(left, "replica"), resync(groups)),
    }
}

pub fn findings(findings: &[Finding]) -> String {
    if findings.is_empty() {
        return String::from("healthy: no findings\n");
    }
    let rows = findings.iter().map(|finding| {
        vec![
            finding.severity.clone(),
            finding.code.clone(),
            finding.object.clone(),
            format!("{}; {}", finding.message, finding.remedy),
        ]
    });
    table(&[Text("SEVERITY"), Text("CODE"), Text("OBJECT"), Text("MESSAGE")], rows)
}

pub fn events(reply: &ListEventsReply) -> String {
    let row = |event: &Event| {
        vec![time(event.unix_ms), event.kind.clone(), event.seen_by.clone(), event.message.clone()]
    };
    let columns = [Text("TIME"), Text("EVENT"), Text("SEEN BY"), Text("MESSAGE")];
    let mut text = match reply.events.is_empty() {
        true => String::from("no events\n"),
        false => table(&columns, reply.events.iter().map(row)),
    };
    for node in &reply.silent_nodes {
        text += &format!("note: node {node} does not answer; its events are missing\n");
    }
    if reply.left_out > 0 {
        text += &format!("note: {} older events are only in the logs of the nodes\n", reply.left_out);
    }
    text
}
