//! Text output of `xsan-cli cluster`: pure functions of the cluster's replies.

use xsan_client::view::cluster::{health, resync_ms_left};
use xsan_client::view::health::severity_of;
use xsan_client::view::node::node_name;
use xsan_common::config::size::Amount;
use xsan_common::logging::output::escape;
use xsan_protocol::health::{Check, Severity};
use xsan_protocol::proto::{ClusterSettings, ClusterStatusReply, Finding, GroupCounts, NodeStatus};

use crate::cli::node::show::nodes;
use crate::cli::{bucket, fs};
use crate::text::{self, age, count, facts, join, space};

/// Maximum number of findings in `cluster status`. Damage may be found in hundreds of groups.
const FINDINGS_SHOWN: usize = 10;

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
    let lack = if groups.lacking_fragments == 0 { "lack replicas" } else { "lack replicas or fragments" };
    let what = match word {
        "inactive" => format!("{} without enough replicas, so their I/O has stopped", part(groups.inactive)),
        "degraded" if groups.at_risk > 0 => {
            let at_risk = groups.at_risk;
            format!("{} {lack}; one more failure stops the I/O of {at_risk}", part(groups.degraded))
        }
        "degraded" if errors.is_empty() => {
            format!("{} {lack}, but all I/O continues", part(groups.degraded))
        }
        "degraded" => format!("{} {lack}", part(groups.degraded)),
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
        (
            "Space",
            match status.saved_bytes {
                0 => space(status.used_bytes, status.capacity_bytes),
                saved => format!(
                    "{}; compression and packed snapshots save {}",
                    space(status.used_bytes, status.capacity_bytes),
                    Amount(saved)
                ),
            },
        ),
    ];
    if status.fragment_bytes > 0 {
        lines.push(("Fragments", format!("{} of the used space", Amount(status.fragment_bytes))));
    }
    for (index, usable) in status.usable.iter().enumerate() {
        let (name, or) = if index == 0 { ("Room for", "") } else { ("", "or ") };
        lines.push((name, format!("{or}{} as {}", Amount(usable.free_bytes), usable.layout)));
    }
    if groups.total > 0 {
        let parts = [
            (groups.healthy, "complete"),
            (groups.degraded, "degraded"),
            (groups.inactive, "inactive"),
            (groups.resyncing, "resyncing"),
            (groups.at_risk, "at risk"),
            (groups.lacking_fragments, "short of fragments"),
            (groups.cold_unavailable, "with unreadable cold data"),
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
    lines.push(("Access", super::secure::summary(status.security.as_ref())));
    let mut text = facts(&lines);
    text.push('\n');
    text += &nodes(&status.nodes);
    text += &bucket::stores(&status.object_stores);
    text += &fs::file_systems(&status.file_systems);
    text += &worse_than_info(&status.findings);
    text
}

/// Returns one line for each warning and error.
fn worse_than_info(findings: &[Finding]) -> String {
    let is_worse = |finding: &&Finding| severity_of(finding) != Severity::Info;
    let worse: Vec<_> = findings.iter().filter(is_worse).collect();
    let line = |Finding { severity, code, object, message, .. }: &Finding| {
        format!("{}\n", escape(&format!("{severity} {code}: {object}: {message}")))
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

/// Describes the progress of all resyncs.
pub fn resync(groups: &GroupCounts) -> String {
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
    if settings.link_trust_delay_ms > 0 {
        let seconds = settings.link_trust_delay_ms / 1000;
        lines.push(("Links", format!("are used again {seconds} s after their repair (link-trust-delay)")));
    }
    if settings.guest_restart_delay_ms > 0 {
        let seconds = settings.guest_restart_delay_ms / 1000;
        lines.push((
            "Guests",
            format!("restart elsewhere after {seconds} s, if protected (guest-restart-delay)"),
        ));
    }
    if settings.home_delay_ms > 0 {
        let seconds = settings.home_delay_ms / 1000;
        lines.push(("Homes", format!("follow their writers after {seconds} s (home-delay)")));
    }
    lines.extend(settings.group_count_delay_ms.map(|ms| match ms {
        0 => ("Pools", "keep their number of groups (group-count-delay)".to_owned()),
        ms => ("Pools", format!("get the groups that they need after {} s (group-count-delay)", ms / 1000)),
    }));
    if settings.blocks_public_access {
        lines.push(("Buckets", "are never public (public-access)".to_owned()));
    } else if settings.unblocks_new_buckets {
        lines.push(("Buckets", "begin without a block of public access (public-access)".to_owned()));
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
