//! `xsan-cli scrub`: start and cancel scrubs of groups, and show their results.

use clap::Subcommand;
use serde_json::json;
use xsan_client::ControlClient;
use xsan_client::view::json;
use xsan_client::view::scrub::{StatusView, total};
use xsan_common::config::size::Amount;
use xsan_protocol::ids::{GroupId, PoolId};
use xsan_protocol::proto::{
    GroupScrub, ScrubFindings, ScrubResult, ScrubStatusReply, StartScrubRequest, StopScrubRequest,
};

use super::cluster::show;
use crate::failure::Failure;
use crate::text::{Number, Text, count, facts, join, table, time};

#[derive(Clone, Debug, Subcommand)]
pub enum ScrubCommand {
    /// Start a scrub now, in the background
    #[command(
        after_help = "Examples:\n  xsan-cli scrub start --deep\n  xsan-cli scrub start --deep --volume vm-1\n  \
        xsan-cli scrub start --group 1.17"
    )]
    Start {
        /// Also read every page of every replica and fragment
        #[arg(long)]
        deep: bool,
        /// Scrub only this group, for example 1.17, which is group 17 of pool 1
        #[arg(long, value_parser = group)]
        group: Option<u32>,
        /// Scrub only the groups that can contain data of this volume
        #[arg(long, conflicts_with = "group")]
        volume: Option<String>,
        /// Scrub every group [default]
        #[arg(long, conflicts_with_all = ["group", "volume"])]
        all: bool,
    },
    /// Show running and requested scrubs, and the results of the last ones
    #[command(after_help = "Example:\n  xsan-cli scrub status")]
    Status,
    /// Cancel requested scrubs. Regular scrubs continue
    #[command(after_help = "Example:\n  xsan-cli scrub stop")]
    Stop,
}

/// Reports a text that is not a valid group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("is not a group; write for example 1.17 for group 17 of pool 1")]
pub struct GroupError;

fn group(text: &str) -> Result<u32, GroupError> {
    let Some((pool, index)) = text.split_once('.') else { return text.parse().map_err(|_| GroupError) };
    let (pool, index): (u16, u16) =
        (pool.parse().map_err(|_| GroupError)?, index.parse().map_err(|_| GroupError)?);
    Ok(GroupId::new(PoolId(pool), index).0)
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: ScrubCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        ScrubCommand::Start { deep, group, volume, all: _ } => {
            let groups = client.start_scrub(StartScrubRequest { deep, group, volume }).await?.groups;
            let kind = if deep { "deep scrub" } else { "scrub" };
            let text = format!(
                "started a {kind} of {}; xsan-cli scrub status shows the progress",
                count(groups, "group")
            );
            Ok(if as_json { format!("{:#}", json!({ "groups": groups, "deep": deep })) } else { text })
        }
        ScrubCommand::Stop => {
            let groups = client.stop_scrub(StopScrubRequest {}).await?.groups;
            let text = match groups {
                0 => String::from("no scrub was requested; regular scrubs continue"),
                groups => format!(
                    "cancelled the requested scrubs of {}; regular scrubs continue",
                    count(groups, "group")
                ),
            };
            Ok(if as_json { format!("{:#}", json!({ "groups": groups })) } else { text })
        }
        ScrubCommand::Status => {
            let status = client.scrub_status().await?;
            Ok(if as_json { json(StatusView::of(&status)) } else { show_status(&status) })
        }
    }
}

fn found(result: &ScrubResult) -> ScrubFindings {
    result.findings.unwrap_or_default()
}

/// Returns the last scrubs of a group, the newest first.
fn results(group: &GroupScrub) -> impl Iterator<Item = &ScrubResult> {
    group.last_light.iter().chain(&group.last_deep)
}

fn has_findings(found: &ScrubFindings) -> bool {
    found.damaged_pages > 0 || found.lost_pages > 0 || found.differences > 0
}

fn oldest(groups: &[GroupScrub], when: impl Fn(&GroupScrub) -> u64) -> Option<u64> {
    groups.iter().map(when).filter(|unix_ms| *unix_ms > 0).min()
}

pub fn show_status(status: &ScrubStatusReply) -> String {
    let groups = &status.groups;
    let running: Vec<_> = groups.iter().filter(|group| group.running).collect();
    let requested = groups.iter().filter(|group| group.wish.is_some()).count() as u64;
    let scrubbed = groups.iter().filter(|group| results(group).next().is_some()).count();
    let describe_run = |group: &&GroupScrub| {
        let (kind, so_far) =
            (if group.running_deep { "deep, " } else { "" }, group.so_far.unwrap_or_default());
        format!("{} on {} ({kind}{} read)", GroupId(group.group), group.node, Amount(so_far.bytes))
    };
    let when = |unix_ms: Option<u64>| unix_ms.map_or_else(|| "never".to_owned(), time);
    let sum = total(groups);
    let mut lines = show::scrub_settings(&status.settings.unwrap_or_default());
    lines.extend([
        (
            "Running",
            if running.is_empty() { "nothing".into() } else { join(running.iter().map(describe_run)) },
        ),
        ("Read rate", format!("{}/s", Amount(status.bytes_per_second))),
        (
            "Requested",
            if requested == 0 { "nothing".into() } else { format!("{} left", count(requested, "group")) },
        ),
        ("Scrubbed", format!("{scrubbed} of {}", count(groups.len() as u64, "group"))),
        ("Oldest scrub", when(oldest(groups, |group| group.light_unix_ms))),
        ("Oldest deep scrub", when(oldest(groups, |group| group.deep_unix_ms))),
        (
            "Found",
            format!(
                "{} damaged, {} repaired, {} lost, {} different",
                count(sum.damaged_pages, "page"),
                sum.mended_pages,
                sum.lost_pages,
                count(sum.differences, "unit")
            ),
        ),
    ]);
    let mut text = facts(&lines);
    let row_of = |group| results(group).filter_map(|result| row(group, result));
    let rows: Vec<Vec<String>> = groups.iter().flat_map(row_of).collect();
    if !rows.is_empty() {
        let columns = [
            Text("GROUP"),
            Text("KIND"),
            Text("ENDED"),
            Number("DAMAGED"),
            Number("REPAIRED"),
            Number("LOST"),
            Number("DIFFERENT"),
            Number("REBUILT"),
        ];
        text.push('\n');
        text += &table(&columns, rows);
    }
    text
}

/// Returns the table row of a scrub, if it has findings.
fn row(group: &GroupScrub, last: &ScrubResult) -> Option<Vec<String>> {
    let found = Some(found(last)).filter(has_findings)?;
    Some(vec![
        GroupId(group.group).to_string(),
        if last.deep { "deep".into() } else { "light".into() },
        time(last.unix_ms),
        found.damaged_pages.to_string(),
        found.mended_pages.to_string(),
        found.lost_pages.to_string(),
        found.differences.to_string(),
        found.rebuilt_replicas.to_string(),
    ])
}

#[cfg(test)]
mod tests {
    use xsan_protocol::proto::{ClusterSettings, ScrubWish};

    use super::*;

    fn status() -> ScrubStatusReply {
        let last = |lost_pages| ScrubResult {
            deep: true,
            unix_ms: 1_795_235_400_000,
            findings: Some(ScrubFindings {
                damaged_pages: 2 * lost_pages,
                mended_pages: lost_pages,
                lost_pages,
                ..Default::default()
            }),
        };
        let group = |group: u32, lost| GroupScrub {
            group: 1 << 16 | group,
            light_unix_ms: 1_795_235_400_000,
            deep_unix_ms: 1_795_235_400_000 - u64::from(group),
            last_deep: Some(last(lost)),
            found: last(lost).findings,
            ..GroupScrub::default()
        };
        let wish = Some(ScrubWish { deep: true, unix_ms: 5 });
        let so_far = Some(ScrubFindings { bytes: 3 << 20, ..Default::default() });
        let running = GroupScrub {
            wish,
            running: true,
            running_deep: true,
            node: "node-002".into(),
            so_far,
            ..GroupScrub::default()
        };
        ScrubStatusReply {
            settings: Some(ClusterSettings {
                down_out_interval_ms: 600_000,
                scrub_bytes_per_second: 50 << 20,
                scrub_interval_ms: 86_400_000,
                deep_scrub_interval_ms: 0,
                demote_slow_nodes: false,
                fill_limit_percent: 90,
                rebuild_weight: 1,
                scrub_weight: 1,
                home_delay_ms: 3_600_000,
                link_trust_delay_ms: 30_000,
                guest_restart_delay_ms: 0,
                group_count_delay_ms: Some(3_600_000),
                blocks_public_access: false,
                unblocks_new_buckets: false,
            }),
            bytes_per_second: 12 << 20,
            groups: vec![GroupScrub { group: 1 << 16, ..running }, group(1, 0), group(2, 1)],
        }
    }

    #[test]
    fn the_status_shows_running_requested_and_finished_scrubs() {
        let shown = show_status(&status());
        assert_eq!(
            shown.lines().collect::<Vec<_>>(),
            [
                "Scrub              every 24 h (scrub-interval)",
                "Deep scrub         only on request (deep-scrub-interval)",
                "Scrub rate         50 MiB/s for each shard (scrub-rate)",
                "Running            1.0 on node-002 (deep, 3 MiB read)",
                "Read rate          12 MiB/s",
                "Requested          1 group left",
                "Scrubbed           2 of 3 groups",
                "Oldest scrub       2026-11-21 04:30:00 UTC",
                "Oldest deep scrub  2026-11-21 04:29:59 UTC",
                "Found              2 pages damaged, 1 repaired, 1 lost, 0 units different",
                "",
                "GROUP  KIND  ENDED                    DAMAGED  REPAIRED  LOST  DIFFERENT  REBUILT",
                "1.2    deep  2026-11-21 04:30:00 UTC        2         1     1          0        0",
            ]
        );
    }

    #[test]
    fn the_json_status_is_complete() {
        let value = xsan_client::view::value(StatusView::of(&status()));
        assert_eq!((&value["wished"], &value["bytes_per_second"]), (&json!(1), &json!(12 << 20)));
        assert_eq!(value["groups"][0]["running"]["node"], "node-002");
        assert_eq!(value["groups"][2]["last_deep"]["findings"]["lost_pages"], 1);
        assert_eq!(
            (&value["groups"][2]["found"]["lost_pages"], &value["found"]["lost_pages"]),
            (&json!(1), &json!(1))
        );
        assert_eq!(value["groups"][1]["running"], serde_json::Value::Null);
        assert_eq!(value["settings"]["deep_scrub_interval_ms"], 0);
    }
}
