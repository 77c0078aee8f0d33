//! Schedules the scrubs of the groups that this node leads, and records their results in the cluster state.
//!
//! The data plane runs the scrubs: see `replication::primary::scrub`.
//!
//! Each control process orders scrubs from its data process, and looks once a second for groups that are due.
//! Scrubs are chosen by the cluster state and the node's own clock, without asking the Raft leader.
//! If a process dies during a scrub, the group's next primary orders the scrub again from the start.
//!
//! The cluster state keeps, for each group:
//! - when the last light scrub and the last deep scrub ended;
//! - the findings of the last scrubs;
//! - the pages that scrubs, reads and copies could not repair;
//! - the request for a scrub, if there is one.
//!
//! The data process repeats a result until its order is withdrawn.
//! Orders are numbered, so each result counts once.
//!
//! Invariants
//! - A node commits at most one command a second for all scrubs that ended on it.
//! - Each group has its own moment in every interval, by its number in the pool, so scrubs are spread evenly.
//!
//! Limits
//! - Learners are not scrubbed, because resync compares them anyway.
//! - Two nodes may scrub groups on the same device at the same time.
//!   With three replicas a device reads up to three times the configured rate.
//! - Each command makes a new version of the map, which all data processes receive.
//!
//! Rejected: times in the store's checkpoint. They would be lost with a device and when a group moves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use xsan_control_core::state::command::{Command, EndScrubs, RecordDamage, milliseconds};
use xsan_control_core::state::scrub::{GroupScrubs, ScrubEnd};
use xsan_control_core::state::{ClusterState, Settings};
use xsan_control_core::timing::{SCRUB_AHEAD_MAX, SCRUB_REPEAT, SCRUB_TICK};
use xsan_control_raft::clock::unix_ms;
use xsan_control_raft::handle::RaftHandle;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{GroupId, NodeId};
use xsan_protocol::map::{Pool, add_lost_pages};
use xsan_protocol::proto::link_message::Body;
use xsan_protocol::proto::{GroupDamage, ScrubOrder, ScrubOrders};

use crate::data_process::Link;

/// How many scrubs are ordered at the same time. Further ones follow when these have ended.
const ORDERS_MAX: usize = 1024;

/// The scheduling loop, and the orders that the data process received last.
pub struct Scrubs {
    handle: RaftHandle,
    link: Arc<Link>,
    sent: Option<(u64, ScrubOrders)>,
}

impl Scrubs {
    pub const fn new(handle: RaftHandle, link: Arc<Link>) -> Self {
        Self { handle, link, sent: None }
    }

    /// Never returns.
    pub async fn run(mut self) {
        loop {
            tokio::time::sleep(SCRUB_TICK).await;
            self.tick().await;
        }
    }

    async fn tick(&mut self) {
        let Some(connection) = self.link.connection() else { return };
        let state = self.handle.state();
        let orders = orders(&state, self.handle.node(), unix_ms());
        if self.sent.as_ref() != Some(&(connection, orders.clone()))
            && self.link.tell(Body::ScrubOrders(orders.clone()))
        {
            self.sent = Some((connection, orders));
        }
        let status = self.link.status().unwrap_or_default();
        let ends = status.scrubs_ended.into_iter().filter_map(|report| ScrubEnd::try_from(report).ok());
        let ends: Vec<ScrubEnd> = ends.filter(|end| is_unrecorded(&state, end)).collect();
        let groups = changed_damage(&state, &status.damage, &ends);
        if !groups.is_empty()
            && let Err(error) = self.handle.propose(Command::RecordDamage(RecordDamage { groups })).await
        {
            // The data process repeats the ends of the scrubs too.
            return tracing::warn!(code = error.code().number(), "cannot record damaged pages yet: {error}");
        }
        if !ends.is_empty() {
            let count = ends.len();
            let command = Command::EndScrubs(EndScrubs {
                unix_ms: unix_ms(),
                scrubs: ends.iter().map(Into::into).collect(),
            });
            if let Err(error) = self.handle.propose(command).await {
                tracing::warn!(
                    count,
                    code = error.code().number(),
                    "cannot record the results of scrubs yet: {error}"
                );
            }
        }
    }
}

/// Returns the new records of damage. Findings add to a record. Only a deep scrub of all data replaces it.
fn changed_damage(state: &ClusterState, found: &[GroupDamage], ends: &[ScrubEnd]) -> Vec<GroupDamage> {
    if state.feature_level() < FeatureLevel::GUARDS {
        return Vec::new();
    }
    let scrubbed = ends.iter().filter(|end| end.deep && !end.findings.is_partial);
    let mut records = BTreeMap::from_iter(scrubbed.map(|end| (end.group, Vec::new())));
    for GroupDamage { group, blocks } in found {
        let record = records
            .entry(GroupId(*group))
            .or_insert_with(|| state.histories().damage(GroupId(*group)).to_vec());
        blocks.iter().for_each(|pages| add_lost_pages(record, *pages));
    }
    records.retain(|group, blocks| {
        state.map().groups.contains_key(group) && state.histories().damage(*group) != *blocks
    });
    records.into_iter().map(|(group, blocks)| GroupDamage { group: group.0, blocks }).collect()
}

/// Whether the cluster state does not contain this result yet.
fn is_unrecorded(state: &ClusterState, end: &ScrubEnd) -> bool {
    let scrubs = state.histories().scrubs(end.group);
    let periodic = GroupScrubs { request: None, ..scrubs };
    scrubs.order_number(end.deep) == end.number || periodic.order_number(end.deep) == end.number
}

/// Returns the scrubs that are due on `node`: requested ones first, then those that have waited longest.
pub fn orders(state: &ClusterState, node: NodeId, now_unix_ms: u64) -> ScrubOrders {
    let settings = state.settings();
    let led = state.groups().filter(|(_, group)| group.primary == Some(node));
    let mut due: Vec<(u64, ScrubOrder)> = led
        .filter_map(|(pool, group)| {
            // The record of damage ends by itself, after the pages were overwritten or a replica has brought them back.
            let repeat =
                if state.histories().damage(group.id).is_empty() { Duration::MAX } else { SCRUB_REPEAT };
            let settings =
                Settings { deep_scrub_interval: settings.deep_scrub_interval.min(repeat), ..settings };
            due(&settings, pool, group.id, &state.histories().scrubs(group.id), now_unix_ms)
        })
        .collect();
    due.sort_unstable_by_key(|(since, order)| (*since, order.group));
    due.truncate(ORDERS_MAX);
    let orders = due.into_iter().map(|(_, order)| order).collect();
    let weight = |weight| if state.feature_level() >= FeatureLevel::POLICIES { weight } else { 0 };
    ScrubOrders {
        bytes_per_second: settings.scrub_bytes_per_second,
        orders,
        rebuild_weight: weight(settings.rebuild_weight),
        scrub_weight: weight(settings.scrub_weight),
        deep_interval_seconds: settings.deep_scrub_interval.as_secs(),
    }
}

/// Returns the order of a group that is due, and when it became due. A requested scrub has time 0.
fn due(
    settings: &Settings,
    pool: &Pool,
    group: GroupId,
    scrubs: &GroupScrubs,
    now_unix_ms: u64,
) -> Option<(u64, ScrubOrder)> {
    let order = |deep| ScrubOrder { group: group.0, deep, number: scrubs.order_number(deep) };
    if let Some(request) = scrubs.request {
        return Some((0, order(request.deep)));
    }
    let due_at = |last: u64, interval: Duration| {
        if is_ahead(last, now_unix_ms) {
            return 0;
        }
        let interval = milliseconds(interval);
        // Each group has its own moment in every interval, so that the scrubs of a pool stay evenly spread.
        let moment = u128::from(interval) * u128::from(group.index()) / u128::from(pool.group_count);
        let moment = u64::try_from(moment).expect("the moment is within the interval");
        let begun = last.saturating_add(interval - moment) / interval;
        begun.saturating_mul(interval).saturating_add(moment)
    };
    // A primary retries repairs by itself, but forgets them in a restart.
    let repeat =
        if pool.code.is_some() && scrubs.unrepaired_pages() > 0 { SCRUB_REPEAT } else { Duration::MAX };
    let kinds = [
        (true, scrubs.deep_unix_ms, settings.deep_scrub_interval.min(repeat)),
        (false, scrubs.light_unix_ms, settings.scrub_interval),
    ];
    kinds
        .into_iter()
        .filter(|(_, _, interval)| !interval.is_zero())
        .map(|(deep, last, interval)| (due_at(last, interval).max(1), order(deep)))
        .find(|(since, _)| *since <= now_unix_ms)
}

/// Whether the time is so far ahead that it came from a wrong clock.
///
/// Each node records the time of its own clock, and the cluster state does not check it.
fn is_ahead(last: u64, now_unix_ms: u64) -> bool {
    last > now_unix_ms.saturating_add(milliseconds(SCRUB_AHEAD_MAX))
}

/// Whether the last scrub of the group is older than twice its interval.
pub fn is_overdue(settings: &Settings, scrubs: &GroupScrubs, now_unix_ms: u64) -> bool {
    let late = |last: u64, interval: Duration| {
        let twice = milliseconds(interval).saturating_mul(2);
        let is_late = is_ahead(last, now_unix_ms) || now_unix_ms.saturating_sub(last) > twice;
        !interval.is_zero() && last != 0 && is_late
    };
    late(scrubs.light_unix_ms, settings.scrub_interval)
        || late(scrubs.deep_unix_ms, settings.deep_scrub_interval)
}

#[cfg(test)]
mod tests;
